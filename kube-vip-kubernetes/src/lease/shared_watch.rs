//! Shares one watch per namespace, and a request limit, among many Lease elections. A watch and connection per Lease
//! would cost the API server as much as the Lease itself.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::{Arc, Weak};

use futures_util::StreamExt as _;
use futures_util::stream::{Stream, unfold};
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Api, ResourceExt as _};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinHandle;

use super::LeaseName;
use crate::client::Access;
use crate::objects::Lease;
use crate::relist::{self, Restarts};

const MAX_CONCURRENT_REQUESTS: usize = 32;

/// The watches and request limit shared by Lease elections. Clones share the state.
#[derive(Clone, Debug)]
pub struct SharedWatch {
    /// A namespace is watched while any of its Leases has a subscriber.
    namespaces: Arc<Mutex<BTreeMap<String, Weak<Namespace>>>>,
    request_permits: Arc<Semaphore>,
}

impl Default for SharedWatch {
    fn default() -> Self {
        Self {
            namespaces: Arc::default(),
            request_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS)),
        }
    }
}

#[derive(Debug)]
struct Namespace {
    subscriptions: Subscriptions,
    task: JoinHandle<()>,
}

#[derive(Clone, Debug, Default)]
struct Subscriptions(Arc<Mutex<Leases>>);

#[derive(Debug, Default)]
struct Leases {
    /// The latest version of each subscribed Lease; `None` before its first event.
    latest: BTreeMap<String, watch::Sender<Option<LeaseUpdate>>>,
    /// Whether the initial list is complete.
    listed: bool,
}

/// `None` if the Lease does not exist.
type LeaseUpdate = Option<Lease>;

impl SharedWatch {
    /// Waits for a permit to send an API request.
    pub(super) async fn acquire_request_permit(&self) -> Option<OwnedSemaphorePermit> {
        // The semaphore is never closed.
        Arc::clone(&self.request_permits).acquire_owned().await.ok()
    }

    /// Returns a stream of the versions of a Lease, with `None` for a missing one. The stream keeps
    /// the namespace's shared watch running.
    pub(super) fn follow(
        &self,
        server: &Access,
        lease: &LeaseName,
    ) -> impl Stream<Item = LeaseUpdate> + Send + use<> {
        let namespace = self.namespace(server, &lease.namespace);
        let latest = namespace.subscriptions.follow(&lease.name);

        // The stream's state holds `namespace` only to keep its watch running.
        unfold((latest, namespace), async |(mut latest, namespace)| {
            loop {
                // This cannot fail, because the sender lives as long as it has a subscriber.
                latest.changed().await.ok()?;
                // The value is `None` until the watch has reported on the Lease.
                let update = latest.borrow_and_update().clone();
                if let Some(update) = update {
                    return Some((update, (latest, namespace)));
                }
            }
        })
    }

    /// Whether the watch delivers the Lease's current state, so that a subscriber need not read it.
    pub(super) fn delivers(&self, lease: &LeaseName) -> bool {
        let all = self.namespaces.lock();
        let namespace = all.get(&lease.namespace).and_then(Weak::upgrade);
        namespace.is_some_and(|namespace| namespace.subscriptions.delivers(&lease.name))
    }

    /// The watch of a namespace, which is started unless it is running.
    fn namespace(&self, server: &Access, name: &str) -> Arc<Namespace> {
        let mut all = self.namespaces.lock();
        if let Some(known) = all.get(name).and_then(Weak::upgrade) {
            return known;
        }

        all.retain(|_, namespace| namespace.strong_count() > 0);
        let subscriptions = Subscriptions::default();
        let task = tokio::spawn(listen(server.clone(), name.to_owned(), subscriptions.clone()));
        let namespace = Arc::new(Namespace { subscriptions, task });
        all.insert(name.to_owned(), Arc::downgrade(&namespace));
        namespace
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Watches all Leases of a namespace, and forwards their changes to the subscribers in `subscriptions`.
async fn listen(server: Access, namespace: String, subscriptions: Subscriptions) {
    let logged_namespace = namespace.clone();
    let events = relist::watch(server, relist::Connection::Dedicated, move |client| {
        watcher(Api::<Lease>::namespaced(client, &namespace), watcher::Config::default())
    });
    let mut events = pin!(events);

    let mut listed = BTreeSet::new();
    let mut restarts = Restarts::default();
    while let Some(event) = events.next().await {
        match event {
            Ok(event) => subscriptions.apply(&mut listed, event),
            Err(error) => restarts.note(format_args!("Leases in {logged_namespace}"), &error),
        }
    }
}

impl Subscriptions {
    fn lock(&self) -> MutexGuard<'_, Leases> {
        self.0.lock()
    }

    /// Subscribes to the Lease `name`. If its state is known already, the receiver yields that
    /// first.
    fn follow(&self, name: &str) -> watch::Receiver<Option<LeaseUpdate>> {
        let mut follower = self.lock().latest.entry(name.to_owned()).or_default().subscribe();
        if follower.borrow().is_some() {
            follower.mark_changed();
        }
        follower
    }

    /// Whether the watch delivers the Lease's current state to a subscriber.
    fn delivers(&self, name: &str) -> bool {
        let leases = self.lock();
        // A list that is still running reports on every subscribed Lease. After it, only cached Leases are delivered,
        // and a new subscription, such as a new Service's, has nothing cached.
        let is_list_pending = !leases.listed;
        is_list_pending || leases.latest.get(name).is_some_and(|latest| latest.borrow().is_some())
    }

    /// Passes an event of the namespace's watch on to the subscribers of its Lease. While the watcher lists all Leases,
    /// from `Init` to `InitDone`, `listed` collects their names.
    fn apply(&self, listed: &mut BTreeSet<String>, event: Event<Lease>) {
        match event {
            Event::Init => listed.clear(),
            Event::InitApply(lease) => {
                listed.insert(lease.name_any());
                self.publish(&lease.name_any(), Some(lease));
            }
            Event::InitDone => {
                self.finish_list(listed);
                listed.clear();
            }
            Event::Apply(lease) => self.publish(&lease.name_any(), Some(lease)),
            Event::Delete(lease) => self.publish(&lease.name_any(), None),
        }
    }

    /// Records that a list of the namespace's Leases is complete, and tells the subscribers of each Lease that was not
    /// `listed` that it does not exist.
    fn finish_list(&self, listed: &BTreeSet<String>) {
        let missing: Vec<_> = {
            let mut leases = self.lock();
            leases.listed = true;
            leases.latest.keys().filter(|name| !listed.contains(*name)).cloned().collect()
        };

        for name in &missing {
            self.publish(name, None);
        }
    }

    /// Notifies the Lease's subscribers, or drops its entry if there are none.
    fn publish(&self, name: &str, latest: LeaseUpdate) {
        let mut leases = self.lock();
        let Some(sender) = leases.latest.get(name) else { return };
        if sender.send(Some(latest)).is_err() {
            leases.latest.remove(name);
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

    /// The received version: `-` if the Lease does not exist, `None` if there was no update.
    fn latest(follower: &mut watch::Receiver<Option<LeaseUpdate>>) -> Option<String> {
        if !follower.has_changed().unwrap() {
            return None;
        }
        let latest = follower.borrow_and_update().clone().unwrap();
        Some(latest.map_or_else(|| "-".to_owned(), |it| it.resource_version().unwrap()))
    }

    #[test]
    fn each_subscriber_receives_its_own_lease() {
        let (subscriptions, mut listed) = (Subscriptions::default(), BTreeSet::new());
        let (mut a, mut b) = (subscriptions.follow("a"), subscriptions.follow("b"));
        let mut take = |event| subscriptions.apply(&mut listed, event);
        take(Event::Init);
        take(Event::InitApply(lease("a", "1")));
        take(Event::InitApply(lease("other", "1")));
        assert_eq!([&mut a, &mut b].map(latest), [Some("1".to_owned()), None]);
        take(Event::InitDone);
        assert_eq!([&mut a, &mut b].map(latest), [None, Some("-".to_owned())], "it is not there");
        take(Event::Apply(lease("b", "2")));
        take(Event::Delete(lease("a", "1")));
        assert_eq!([&mut a, &mut b].map(latest), [Some("-".to_owned()), Some("2".to_owned())]);
    }

    #[test]
    fn a_late_subscriber_gets_cached_leases_and_must_read_the_rest() {
        let (subscriptions, mut listed) = (Subscriptions::default(), BTreeSet::new());
        let mut early = subscriptions.follow("a");
        assert_eq!(
            (latest(&mut early), subscriptions.delivers("a")),
            (None, true),
            "the list is pending"
        );
        subscriptions.apply(&mut listed, Event::Init);
        subscriptions.apply(&mut listed, Event::InitApply(lease("a", "1")));
        subscriptions.apply(&mut listed, Event::InitDone);
        assert_eq!(latest(&mut subscriptions.follow("a")), Some("1".to_owned()));
        assert_eq!(latest(&mut subscriptions.follow("b")), None);
        assert_eq!(["a", "b"].map(|name| subscriptions.delivers(name)), [true, false]);
    }

    #[test]
    fn leases_without_subscribers_are_not_cached() {
        let subscriptions = Subscriptions::default();
        drop(subscriptions.follow("a"));
        let again = subscriptions.follow("a");
        subscriptions.publish("a", None);
        assert_eq!(subscriptions.lock().latest.len(), 1, "one subscriber remains");
        drop(again);
        subscriptions.publish("a", None);
        assert_eq!(subscriptions.lock().latest.len(), 0);
    }
}
