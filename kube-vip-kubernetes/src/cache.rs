//! Watches API objects of one kind, and caches only the fields that are needed.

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

use crate::client::{Access, ResponseTooLarge};
use crate::relist;
use crate::saved::format::Format;
use crate::saved::{Registration, Spec};

/// Objects per list page, which bounds the number of full objects in memory.
const PAGE_SIZE: u32 = 250;

/// The page size used after a response has exceeded the size limit.
pub(crate) const SMALL_PAGE_SIZE: u32 = 16;

/// The cached form of an API object.
pub(crate) trait Cached: PartialEq + Sized + Send + Sync + 'static {
    /// The full API object.
    type Object: kube::Resource + Clone + DeserializeOwned + Debug + Send + 'static;
    /// The cache key.
    type Name: Ord + Send + Sync + 'static;

    fn name(object: &Self::Object) -> Self::Name;

    /// `None` if the object is irrelevant and should not be cached.
    fn read(object: &Self::Object) -> Option<Self>;
}

/// Lets readers share cached objects.
impl<K: Cached> Cached for Arc<K> {
    type Object = K::Object;
    type Name = K::Name;

    fn name(object: &K::Object) -> K::Name {
        K::name(object)
    }

    fn read(object: &K::Object) -> Option<Self> {
        K::read(object).map(Self::new)
    }
}

/// A collection of cached objects.
pub(crate) trait Cache<K: Cached>: Default + Send + Sync + 'static {
    /// Adds an object from a list response, in which names are unique.
    fn add(&mut self, name: K::Name, cached: K);

    /// Inserts `Some` or removes on `None`, and returns whether the cache changed.
    fn set(&mut self, name: K::Name, cached: Option<K>) -> bool;

    /// Compacts the cache after a list, because sorted insertion leaves a B-tree half empty.
    fn pack(&mut self);

    /// Prepares this cache to replace `before` after a relist, and returns whether they differ.
    fn supersede(&mut self, before: Self) -> bool;
}

impl<K: Cached> Cache<K> for BTreeMap<K::Name, K> {
    fn add(&mut self, name: K::Name, cached: K) {
        self.insert(name, cached);
    }

    /// Inserts the object, or removes it if `cached` is `None`. Returns whether the cache changed.
    fn set(&mut self, name: K::Name, cached: Option<K>) -> bool {
        match cached {
            Some(cached) if self.get(&name) == Some(&cached) => false,
            Some(cached) => {
                self.insert(name, cached);
                true
            }
            None => self.remove(&name).is_some(),
        }
    }

    /// Rebuilds the map to save memory, because inserting in sorted order leaves a B-tree's nodes half empty.
    fn pack(&mut self) {
        *self = std::mem::take(self).into_iter().collect();
    }

    /// Returns whether this newly listed cache differs from `before`, which it replaces. There is no state to carry
    /// over.
    fn supersede(&mut self, before: Self) -> bool {
        *self != before
    }
}

/// For readers that process changes incrementally.
impl<K: Cached<Name: Clone> + Clone + Eq> Cache<K> for CowMap<K::Name, K> {
    fn add(&mut self, name: K::Name, cached: K) {
        self.insert(name, cached);
    }

    /// Inserts the object, or removes it if `cached` is `None`. Returns whether the cache changed.
    fn set(&mut self, name: K::Name, cached: Option<K>) -> bool {
        // This calls the map's inherent method, so it is no recursion.
        Self::set(self, &name, cached)
    }

    fn pack(&mut self) {}

    /// Prepares this freshly listed cache to replace `before`, and returns whether they differ. It
    /// applies only the differences to `before`, so that unchanged objects stay shared with
    /// readers.
    fn supersede(&mut self, before: Self) -> bool {
        // Start again from `before`, and turn that into the listed content.
        let listed = std::mem::replace(self, before.clone());
        for Change { key, new, .. } in before.changes(&listed) {
            Self::set(self, key, new.cloned());
        }
        !self.ptr_eq(&before)
    }
}

/// For a watch of a single object.
impl<K: Cached<Name = ()>> Cache<K> for Option<K> {
    /// Stores the object. This cache holds only one, so its key is `()`.
    fn add(&mut self, (): (), cached: K) {
        *self = Some(cached);
    }

    /// Replaces or removes the cache's only object, whose key is `()`. Returns whether the cache changed.
    fn set(&mut self, (): (), cached: Option<K>) -> bool {
        let previous = std::mem::replace(self, cached);
        previous != *self
    }

    fn pack(&mut self) {}

    /// Returns whether this newly listed cache differs from `before`, which it replaces. There is no state to carry
    /// over.
    fn supersede(&mut self, before: Self) -> bool {
        *self != before
    }
}

/// Selects the object with that name; a rule with `resourceNames` allows such a watch.
pub(crate) fn select_by_name(name: &str) -> watcher::Config {
    watcher::Config::default().fields(&format!("metadata.name={name}"))
}

/// Watches objects until all receivers are dropped. The value is `None` before the first list, and is retained during
/// API outages. `what` names the resource in the log.
pub(crate) fn follow<K: Cached, S: Cache<K>>(
    server: Access,
    what: &'static str,
    api: impl Fn(Client) -> Api<K::Object> + Send + Sync + 'static,
    config: watcher::Config,
) -> watch::Receiver<Option<S>> {
    from_events::<K, S>(what, events(server, api, config))
}

/// Watches objects like [`follow`], and also keeps the cache in the [saved state](crate::saved),
/// from which it can be restored after a restart.
pub(crate) fn follow_saved<K: Cached, S: Cache<K> + Clone>(
    server: Access,
    what: &'static str,
    (spec, format): (Spec, Format<S>),
    api: impl Fn(Client) -> Api<K::Object> + Send + Sync + 'static,
    config: watcher::Config,
) -> watch::Receiver<Option<S>> {
    let (reflector, receiver) = Reflector::saved(what, &server, spec, format);
    reflect::<K, S>(reflector, events(server, api, config));
    receiver
}

/// Like [`follow`], for a caller that filters the [`events`].
pub(crate) fn from_events<K: Cached, S: Cache<K>>(
    what: &'static str,
    events: impl Stream<Item = Result<Event<K::Object>, String>> + Send + 'static,
) -> watch::Receiver<Option<S>> {
    let (reflector, receiver) = Reflector::new(what);
    reflect::<K, S>(reflector, events);
    receiver
}

/// Spawns a task that applies `events` to the reflector's cache until all receivers are dropped.
pub(crate) fn reflect<K: Cached, S: Cache<K>>(
    mut reflector: Reflector<S>,
    events: impl Stream<Item = Result<Event<K::Object>, String>> + Send + 'static,
) {
    tokio::spawn(async move {
        let mut events = pin!(events);
        loop {
            tokio::select! {
                () = reflector.cache.closed() => return,
                event = events.next() => match event {
                    Some(event) => reflector.handle::<K>(event),
                    None => return,
                }
            }
        }
    });
}

/// An endless stream of watch events for the objects that `api` and `config` select. The watch restarts after each
/// error, and lists with smaller pages once a response has exceeded the size limit.
pub(crate) fn events<O>(
    server: Access,
    api: impl Fn(Client) -> Api<O> + Send + Sync + 'static,
    config: watcher::Config,
) -> impl Stream<Item = Result<Event<O>, String>> + Send
where
    O: kube::Resource + Clone + DeserializeOwned + Debug + Send + 'static,
{
    let page_size = Arc::new(AtomicU32::new(PAGE_SIZE));
    relist::watch(server, relist::Connection::Shared, move |client| {
        let page_size = Arc::clone(&page_size);
        let config = config.clone().page_size(page_size.load(Ordering::Relaxed));

        watcher(api(client), config).inspect(move |event| {
            if event.as_ref().is_err_and(ResponseTooLarge::has_caused) {
                page_size.store(SMALL_PAGE_SIZE, Ordering::Relaxed);
            }
        })
    })
}

/// Applies watch events to a cache.
pub(crate) struct Reflector<S> {
    pub(crate) cache: watch::Sender<Option<S>>,
    what: &'static str,
    /// The list in progress.
    partial_list: Option<S>,
    /// The last logged error.
    last_error: Option<String>,
    registration: Registration,
}

impl<S> Reflector<S> {
    pub(crate) fn new(what: &'static str) -> (Self, watch::Receiver<Option<S>>) {
        let (cache, receiver) = watch::channel(None);
        let registration = Registration::default();
        (Self { cache, what, partial_list: None, last_error: None, registration }, receiver)
    }

    /// A reflector whose cache is part of the [saved state](crate::saved).
    pub(crate) fn saved(
        what: &'static str,
        server: &Access,
        spec: Spec,
        format: Format<S>,
    ) -> (Self, watch::Receiver<Option<S>>)
    where
        S: Clone + Send + Sync + 'static,
    {
        let (mut reflector, receiver) = Self::new(what);
        reflector.registration = server.saved().register(spec, format, &reflector.cache);
        (reflector, receiver)
    }

    /// Whether a list that will replace the cache is in progress.
    pub(crate) fn is_listing(&self) -> bool {
        self.partial_list.is_some()
    }

    /// Applies a watch event to the cache, and logs when the watch fails or recovers. Changes and completed lists are
    /// also reported to the saved state, which keeps a copy of the cache for restarts.
    pub(crate) fn handle<K: Cached>(&mut self, event: Result<Event<K::Object>, String>)
    where
        S: Cache<K>,
    {
        let what = self.what;
        let event = match event {
            Ok(event) => event,
            Err(error) => {
                if self.last_error.as_ref() != Some(&error) {
                    warn!(%error, "failed to watch {what}; the cache may be stale");
                    self.last_error = Some(error);
                }
                return;
            }
        };

        // `Init` precedes the list request, so it does not indicate recovery.
        let starts_list = matches!(event, Event::Init);
        if !starts_list && self.last_error.take().is_some() {
            info!("resumed watching {what}");
        }

        let completes_list = matches!(event, Event::InitDone);
        let has_changed = self
            .cache
            .send_if_modified(|cache| apply::<K, S>(cache, &mut self.partial_list, event));
        if has_changed {
            self.registration.changed();
        }
        if completes_list {
            self.registration.listed();
        }
    }
}

/// Applies a watch event to `cache`, and returns whether the cache has changed. The objects of a list are collected in
/// `partial_list`, which replaces the cache only once the list is complete.
fn apply<K: Cached, S: Cache<K>>(
    cache: &mut Option<S>,
    partial_list: &mut Option<S>,
    event: Event<K::Object>,
) -> bool {
    match event {
        Event::Init => {
            *partial_list = Some(S::default());
            false
        }
        Event::InitApply(object) => {
            if let Some(cached) = K::read(&object) {
                partial_list.get_or_insert_default().add(K::name(&object), cached);
            }
            false
        }
        Event::InitDone => {
            let mut complete_list = partial_list.take().unwrap_or_default();
            // Compact the list. `supersede` reuses the old cache's unchanged objects, and returns whether the two
            // differ.
            complete_list.pack();

            let changed = match cache.take() {
                Some(old_cache) => complete_list.supersede(old_cache),
                None => true,
            };
            *cache = Some(complete_list);
            changed
        }
        Event::Apply(object) => {
            cache.get_or_insert_default().set(K::name(&object), K::read(&object))
        }
        Event::Delete(object) => {
            cache.as_mut().is_some_and(|cache| cache.set(K::name(&object), None))
        }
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

    impl Cached for Text {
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
    fn a_list_replaces_the_cache_only_when_complete() {
        let (mut known, mut listed): (Option<Texts>, _) = (None, None);
        let mut take = |event| {
            let changed = apply::<Text, _>(&mut known, &mut listed, event);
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
        assert_eq!(take(Event::Apply(object("b", None))), changed("c1"), "no longer relevant");
        assert_eq!(take(Event::Delete(of("b", "1"))), unchanged("c1"));
        take(Event::Init);
        assert_eq!(take(Event::InitApply(of("d", "1"))), unchanged("c1"));
        assert_eq!(take(Event::InitDone), changed("d1"));
        take(Event::Init);
        take(Event::InitApply(of("d", "1")));
        assert_eq!(take(Event::InitDone), unchanged("d1"));
    }

    #[test]
    fn an_empty_list_initialises_the_cache() {
        let (mut known, mut listed): (Option<Texts>, _) = (None, None);
        apply::<Text, _>(&mut known, &mut listed, Event::Init);
        assert!(apply::<Text, _>(&mut known, &mut listed, Event::InitDone));
        assert_eq!(known, Some(BTreeMap::new()));
    }
}
