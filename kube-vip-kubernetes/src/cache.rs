//! What is kept of the API's objects of one kind: as much of each as is needed, followed by a watch.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use futures_util::{Stream, StreamExt as _};
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Api, Client};
use kube_vip_base::{Change, CowMap};
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tracing::{info, warn};

use crate::client::{Access, TooLong};
use crate::relist;

/// So many objects of a list are in memory as the API server has them, with all that is not kept.
const PAGE: u32 = 250;

/// The same where they are so large that an answer is too long.
pub(crate) const SMALL_PAGE: u32 = 16;

/// What is kept of an object.
pub(crate) trait Kept: PartialEq + Sized + Send + Sync + 'static {
    /// As the API has it.
    type Object: kube::Resource + Clone + DeserializeOwned + Debug + Send + 'static;
    /// What tells it from others of its kind.
    type Name: Ord + Send + Sync + 'static;

    fn name(object: &Self::Object) -> Self::Name;

    /// Nothing where it does not matter.
    fn read(object: &Self::Object) -> Option<Self>;
}

/// The same, where others keep some of it.
impl<K: Kept> Kept for Arc<K> {
    type Object = K::Object;
    type Name = K::Name;

    fn name(object: &K::Object) -> K::Name {
        K::name(object)
    }

    fn read(object: &K::Object) -> Option<Self> {
        K::read(object).map(Self::new)
    }
}

/// Where what is kept is put.
pub(crate) trait Shelf<K: Kept>: Default + Send + Sync + 'static {
    /// Puts one of a list there, whose names are all different.
    fn add(&mut self, name: K::Name, kept: K);

    /// Takes up an object as it is now, or that it does not matter any more. Says whether anything has changed.
    fn set(&mut self, name: K::Name, kept: Option<K>) -> bool;

    /// All of a list is there. A map that has grown in order is half empty.
    fn pack(&mut self);

    /// Takes the place of another one. Says whether there is anything else here than there.
    fn succeed(&mut self, before: Self) -> bool;
}

impl<K: Kept> Shelf<K> for BTreeMap<K::Name, K> {
    fn add(&mut self, name: K::Name, kept: K) {
        self.insert(name, kept);
    }

    fn set(&mut self, name: K::Name, kept: Option<K>) -> bool {
        match kept {
            Some(kept) if self.get(&name) == Some(&kept) => false,
            Some(kept) => {
                self.insert(name, kept);
                true
            }
            None => self.remove(&name).is_some(),
        }
    }

    fn pack(&mut self) {
        *self = std::mem::take(self).into_iter().collect();
    }

    fn succeed(&mut self, before: Self) -> bool {
        *self != before
    }
}

/// The shelf for objects whose readers ask what has changed.
impl<K: Kept<Name: Clone> + Clone + Eq> Shelf<K> for CowMap<K::Name, K> {
    fn add(&mut self, name: K::Name, kept: K) {
        self.insert(name, kept);
    }

    fn set(&mut self, name: K::Name, kept: Option<K>) -> bool {
        Self::set(self, &name, kept)
    }

    fn pack(&mut self) {}

    /// What has not changed stays the object that readers have already.
    fn succeed(&mut self, before: Self) -> bool {
        let listed = std::mem::replace(self, before.clone());
        for Change { key, new, .. } in before.changes(&listed) {
            Self::set(self, key, new.cloned());
        }
        !self.ptr_eq(&before)
    }
}

/// The shelf for a watch of one object.
impl<K: Kept<Name = ()>> Shelf<K> for Option<K> {
    fn add(&mut self, (): (), kept: K) {
        *self = Some(kept);
    }

    fn set(&mut self, (): (), kept: Option<K>) -> bool {
        std::mem::replace(self, kept) != *self
    }

    fn pack(&mut self) {}

    fn succeed(&mut self, before: Self) -> bool {
        *self != before
    }
}

/// Selects the object with that name; a rule with `resourceNames` allows such a watch.
pub(crate) fn named(name: &str) -> watcher::Config {
    watcher::Config::default().fields(&format!("metadata.name={name}"))
}

/// Follows objects until nobody listens any more. There is nothing until the API server has listed them once; while
/// it is away the last that was heard stands. `what` names them in the log.
pub(crate) fn follow<K: Kept, S: Shelf<K>>(
    server: Access,
    what: &'static str,
    api: impl Fn(Client) -> Api<K::Object> + Send + Sync + 'static,
    config: watcher::Config,
) -> watch::Receiver<Option<S>> {
    keep::<K, S>(what, events(server, api, config))
}

/// Like [`follow`], for a caller that filters the [`events`].
pub(crate) fn keep<K: Kept, S: Shelf<K>>(
    what: &'static str,
    events: impl Stream<Item = Result<Event<K::Object>, String>> + Send + 'static,
) -> watch::Receiver<Option<S>> {
    let (mut keeper, receiver) = Keeper::<S>::new(what);
    tokio::spawn(async move {
        let mut events = pin!(events);
        loop {
            tokio::select! {
                () = keeper.known.closed() => return,
                event = events.next() => match event {
                    Some(event) => keeper.hear::<K>(event),
                    None => return,
                }
            }
        }
    });
    receiver
}

/// What happens to objects, for ever.
pub(crate) fn events<O>(
    server: Access,
    api: impl Fn(Client) -> Api<O> + Send + Sync + 'static,
    config: watcher::Config,
) -> impl Stream<Item = Result<Event<O>, String>> + Send
where
    O: kube::Resource + Clone + DeserializeOwned + Debug + Send + 'static,
{
    let page = Arc::new(AtomicU32::new(PAGE));
    let next = Arc::clone(&page);
    let events = relist::watch(server, move |client| {
        watcher(api(client), config.clone().page_size(next.load(Ordering::Relaxed)))
    });
    let too_long = TooLong.to_string();
    events.inspect(move |event| {
        if event.as_ref().is_err_and(|error| *error == too_long) {
            page.store(SMALL_PAGE, Ordering::Relaxed);
        }
    })
}

/// Keeps what is heard of objects.
pub(crate) struct Keeper<S> {
    pub(crate) known: watch::Sender<Option<S>>,
    what: &'static str,
    /// A list that is not whole yet.
    listed: Option<S>,
    /// What is wrong, as the log has it already.
    trouble: Option<String>,
}

impl<S> Keeper<S> {
    pub(crate) fn new(what: &'static str) -> (Self, watch::Receiver<Option<S>>) {
        let (known, receiver) = watch::channel(None);
        (Self { known, what, listed: None, trouble: None }, receiver)
    }

    /// Whether a list has begun that is to replace everything.
    pub(crate) fn is_listing(&self) -> bool {
        self.listed.is_some()
    }

    pub(crate) fn hear<K: Kept>(&mut self, event: Result<Event<K::Object>, String>)
    where
        S: Shelf<K>,
    {
        let what = self.what;
        match event {
            Err(error) => {
                if self.trouble.as_ref() != Some(&error) {
                    warn!("the list of {what} may be old, the API server: {error}");
                    self.trouble = Some(error);
                }
            }
            Ok(event) => {
                // Each list begins with this, before it is asked for.
                let begins = matches!(event, Event::Init);
                if !begins && self.trouble.take().is_some() {
                    info!("the list of {what} is followed again");
                }
                let listed = &mut self.listed;
                self.known.send_if_modified(|known| take_in::<K, S>(known, listed, event));
            }
        }
    }
}

/// Applies an event, and says whether anything has changed. A list that has begun replaces everything
/// when it is whole.
fn take_in<K: Kept, S: Shelf<K>>(
    known: &mut Option<S>,
    listed: &mut Option<S>,
    event: Event<K::Object>,
) -> bool {
    match event {
        Event::Init => {
            *listed = Some(S::default());
            false
        }
        Event::InitApply(object) => {
            if let Some(kept) = K::read(&object) {
                listed.get_or_insert_default().add(K::name(&object), kept);
            }
            false
        }
        Event::InitDone => {
            let mut whole = listed.take().unwrap_or_default();
            whole.pack();
            let changed = known.take().is_none_or(|before| whole.succeed(before));
            *known = Some(whole);
            changed
        }
        Event::Apply(object) => {
            known.get_or_insert_default().set(K::name(&object), K::read(&object))
        }
        Event::Delete(object) => known.as_mut().is_some_and(|it| it.set(K::name(&object), None)),
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ConfigMap;
    use kube::ResourceExt as _;

    use super::*;

    #[derive(Debug, PartialEq)]
    struct Text(String);

    type Texts = BTreeMap<String, Text>;

    impl Kept for Text {
        type Object = ConfigMap;
        type Name = String;

        fn name(object: &ConfigMap) -> String {
            object.name_any()
        }

        fn read(object: &ConfigMap) -> Option<Self> {
            object.data.as_ref()?.get("text").cloned().map(Self)
        }
    }

    fn object(name: &str, text: Option<&str>) -> ConfigMap {
        let mut object = ConfigMap::default();
        object.metadata.name = Some(name.to_owned());
        object.data = text.map(|text| [("text".to_owned(), text.to_owned())].into());
        object
    }

    #[test]
    fn a_list_replaces_what_is_known_only_once_it_is_whole() {
        let (mut known, mut listed): (Option<Texts>, _) = (None, None);
        let mut take = |event| {
            let changed = take_in::<Text, _>(&mut known, &mut listed, event);
            let shown = known.iter().flatten().map(|(name, text)| format!("{name}{}", text.0));
            (shown.collect::<Vec<_>>().join(" "), changed)
        };
        let of = |name, text| object(name, Some(text));
        let unchanged = |known: &str| (known.to_owned(), false);
        let changed = |known: &str| (known.to_owned(), true);
        take(Event::Init);
        take(Event::InitApply(of("a", "1")));
        assert_eq!(take(Event::InitApply(of("b", "1"))), unchanged(""));
        assert_eq!(take(Event::InitDone), changed("a1 b1"));
        assert_eq!(take(Event::Apply(of("c", "1"))), changed("a1 b1 c1"));
        assert_eq!(take(Event::Apply(of("c", "1"))), unchanged("a1 b1 c1"));
        assert_eq!(take(Event::Delete(of("a", "1"))), changed("b1 c1"));
        assert_eq!(take(Event::Apply(object("b", None))), changed("c1"), "it matters no more");
        assert_eq!(take(Event::Delete(of("b", "1"))), unchanged("c1"));
        take(Event::Init);
        assert_eq!(take(Event::InitApply(of("d", "1"))), unchanged("c1"));
        assert_eq!(take(Event::InitDone), changed("d1"));
        take(Event::Init);
        take(Event::InitApply(of("d", "1")));
        assert_eq!(take(Event::InitDone), unchanged("d1"));
    }

    #[test]
    fn an_empty_list_is_something_to_know() {
        let (mut known, mut listed): (Option<Texts>, _) = (None, None);
        take_in::<Text, _>(&mut known, &mut listed, Event::Init);
        assert!(take_in::<Text, _>(&mut known, &mut listed, Event::InitDone));
        assert_eq!(known, Some(BTreeMap::new()));
    }
}
