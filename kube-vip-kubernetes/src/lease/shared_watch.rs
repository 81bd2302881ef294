//! What a host that stands for many Leases has once, not for each of them: a watch of a namespace, and
//! connections to write by. Each would cost the API server as much as the Lease itself.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use futures_util::StreamExt as _;
use futures_util::stream::{Stream, unfold};
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Api, ResourceExt as _};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinHandle;

use super::LeaseName;
use crate::client::Access;
use crate::objects::Lease;
use crate::relist::{self, Restarts};

/// So many requests are under way at once; each has a connection of its own.
const AT_ONCE: usize = 32;

/// What many Leases share. Clones are the same.
#[derive(Clone, Debug)]
pub struct Many {
    /// Each is watched for as long as anybody follows a Lease there.
    namespaces: Arc<Mutex<BTreeMap<String, Weak<Namespace>>>>,
    turns: Arc<Semaphore>,
}

impl Default for Many {
    fn default() -> Self {
        Self { namespaces: Arc::default(), turns: Arc::new(Semaphore::new(AT_ONCE)) }
    }
}

#[derive(Debug)]
struct Namespace {
    followed: Followed,
    task: JoinHandle<()>,
}

#[derive(Clone, Debug, Default)]
struct Followed(Arc<Mutex<Leases>>);

#[derive(Debug, Default)]
struct Leases {
    /// What was heard last of each that is followed; nothing before the first time.
    heard: BTreeMap<String, watch::Sender<Option<Heard>>>,
    /// All that there are have been listed.
    listed: bool,
}

/// The Lease; nothing where there is none.
type Heard = Option<Lease>;

impl Many {
    /// Waits for a turn to ask the API server, and has it until the permit is dropped.
    pub(super) async fn turn(&self) -> Option<OwnedSemaphorePermit> {
        // It is never closed.
        Arc::clone(&self.turns).acquire_owned().await.ok()
    }

    /// What that Lease says from now on, whenever it changes.
    pub(super) fn follow(
        &self,
        server: &Access,
        lease: &LeaseName,
    ) -> impl Stream<Item = Heard> + Send + use<> {
        let namespace = self.namespace(server, &lease.namespace);
        let heard = namespace.followed.follow(&lease.name);
        unfold((heard, namespace), async |(mut heard, namespace)| {
            loop {
                // Whoever follows keeps the sender.
                heard.changed().await.ok()?;
                let now = heard.borrow_and_update().clone();
                if let Some(now) = now {
                    return Some((now, (heard, namespace)));
                }
            }
        })
    }

    /// Whether who follows that Lease already need not ask what it says now.
    pub(super) fn tells(&self, lease: &LeaseName) -> bool {
        let all = self.namespaces.lock().unwrap_or_else(PoisonError::into_inner);
        let namespace = all.get(&lease.namespace).and_then(Weak::upgrade);
        namespace.is_some_and(|namespace| namespace.followed.tells(&lease.name))
    }

    fn namespace(&self, server: &Access, name: &str) -> Arc<Namespace> {
        let mut all = self.namespaces.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = all.get(name).and_then(Weak::upgrade) {
            return known;
        }
        all.retain(|_, namespace| namespace.strong_count() > 0);
        let followed = Followed::default();
        let task = tokio::spawn(listen(server.clone(), name.to_owned(), followed.clone()));
        let namespace = Arc::new(Namespace { followed, task });
        all.insert(name.to_owned(), Arc::downgrade(&namespace));
        namespace
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn listen(server: Access, namespace: String, followed: Followed) {
    let named = namespace.clone();
    let events = relist::watch(server, move |client| {
        watcher(Api::<Lease>::namespaced(client, &namespace), watcher::Config::default())
    });
    let mut events = pin!(events);
    let mut listed = BTreeSet::new();
    let mut restarts = Restarts::default();
    while let Some(event) = events.next().await {
        match event {
            Ok(event) => followed.take_in(&mut listed, event),
            Err(error) => restarts.note(format_args!("Leases in {named}"), &error),
        }
    }
}

impl Followed {
    fn lock(&self) -> MutexGuard<'_, Leases> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn follow(&self, name: &str) -> watch::Receiver<Option<Heard>> {
        let mut follower = self.lock().heard.entry(name.to_owned()).or_default().subscribe();
        if follower.borrow().is_some() {
            follower.mark_changed();
        }
        follower
    }

    /// Whether what a Lease says now is or will be told. Not to who follows it after all have been listed, as
    /// with that of a new Service: only what others follow is kept.
    fn tells(&self, name: &str) -> bool {
        let leases = self.lock();
        !leases.listed || leases.heard.get(name).is_some_and(|heard| heard.borrow().is_some())
    }

    /// `listed` are those of a list that has begun.
    fn take_in(&self, listed: &mut BTreeSet<String>, event: Event<Lease>) {
        match event {
            Event::Init => listed.clear(),
            Event::InitApply(lease) => {
                listed.insert(lease.name_any());
                self.tell(&lease.name_any(), Some(lease));
            }
            Event::InitDone => {
                let missing: Vec<_> = {
                    let mut leases = self.lock();
                    leases.listed = true;
                    leases.heard.keys().filter(|name| !listed.contains(*name)).cloned().collect()
                };
                missing.iter().for_each(|name| self.tell(name, None));
                listed.clear();
            }
            Event::Apply(lease) => self.tell(&lease.name_any(), Some(lease)),
            Event::Delete(lease) => self.tell(&lease.name_any(), None),
        }
    }

    /// Who follows it hears of it; a Lease that nobody follows any more is forgotten.
    fn tell(&self, name: &str, heard: Heard) {
        let mut leases = self.lock();
        if leases.heard.get(name).is_some_and(|told| told.send(Some(heard)).is_err()) {
            leases.heard.remove(name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease(name: &str, version: &str) -> Lease {
        let mut lease = Lease::default();
        lease.metadata.name = Some(name.to_owned());
        lease.metadata.resource_version = Some(version.to_owned());
        lease
    }

    /// The version that was heard; `-` where there is no such Lease, nothing where nothing was heard.
    fn heard(follower: &mut watch::Receiver<Option<Heard>>) -> Option<String> {
        if !follower.has_changed().unwrap() {
            return None;
        }
        let heard = follower.borrow_and_update().clone().unwrap();
        Some(heard.map_or_else(|| "-".to_owned(), |it| it.resource_version().unwrap()))
    }

    #[test]
    fn each_follower_hears_of_its_own_lease() {
        let (followed, mut listed) = (Followed::default(), BTreeSet::new());
        let (mut a, mut b) = (followed.follow("a"), followed.follow("b"));
        let mut take = |event| followed.take_in(&mut listed, event);
        take(Event::Init);
        take(Event::InitApply(lease("a", "1")));
        take(Event::InitApply(lease("other", "1")));
        assert_eq!([&mut a, &mut b].map(heard), [Some("1".to_owned()), None]);
        take(Event::InitDone);
        assert_eq!([&mut a, &mut b].map(heard), [None, Some("-".to_owned())], "it is not there");
        take(Event::Apply(lease("b", "2")));
        take(Event::Delete(lease("a", "1")));
        assert_eq!([&mut a, &mut b].map(heard), [Some("-".to_owned()), Some("2".to_owned())]);
    }

    #[test]
    fn who_follows_late_hears_what_is_kept_and_has_to_ask_for_the_rest() {
        let (followed, mut listed) = (Followed::default(), BTreeSet::new());
        let mut early = followed.follow("a");
        assert_eq!((heard(&mut early), followed.tells("a")), (None, true), "it will be told");
        followed.take_in(&mut listed, Event::Init);
        followed.take_in(&mut listed, Event::InitApply(lease("a", "1")));
        followed.take_in(&mut listed, Event::InitDone);
        assert_eq!(heard(&mut followed.follow("a")), Some("1".to_owned()));
        assert_eq!(heard(&mut followed.follow("b")), None);
        assert_eq!(["a", "b"].map(|name| followed.tells(name)), [true, false]);
    }

    #[test]
    fn what_nobody_follows_is_not_kept() {
        let followed = Followed::default();
        drop(followed.follow("a"));
        let again = followed.follow("a");
        followed.tell("a", None);
        assert_eq!(followed.lock().heard.len(), 1, "somebody else follows it still");
        drop(again);
        followed.tell("a", None);
        assert_eq!(followed.lock().heard.len(), 0);
    }
}
