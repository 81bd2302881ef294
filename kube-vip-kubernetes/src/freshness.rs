//! Tracks which watches are interrupted, so that the agent can report a stale view.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use http::Request;
use kube::Client;
use kube::client::Body;
use tokio::time::Instant;
use tower::service_fn;

use crate::requests::Kind;

/// A routine relist, as after an expired resource version, takes less.
const GRACE: Duration = Duration::from_secs(3);

/// The watches of a process. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Freshness(Arc<Mutex<Vec<Weak<Mutex<State>>>>>);

/// Why the cached objects of a resource may be outdated.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stale {
    /// Time since the watch failed.
    pub duration: Duration,
    /// The latest error.
    pub error: String,
}

#[derive(Debug, Default)]
struct State {
    /// Set by the first successful list: until then, nothing is cached that could be stale.
    resource: Option<String>,
    failure: Option<(Instant, String)>,
    /// Whether the server has responded to the current attempt.
    has_response: bool,
    /// When objects were restored from saved state, and their age then.
    restored: Option<(Instant, Duration)>,
}

impl Freshness {
    /// The watched resources, each with its longest current interruption.
    pub fn resources(&self) -> BTreeMap<String, Option<Stale>> {
        let mut resources = BTreeMap::<_, Option<Stale>>::new();
        let watches = self.watches();
        // A restored resource is stale because a first list fails, and that watch has no resource yet.
        let first_list_error = watches.iter().find_map(|watch| {
            let state = lock(watch);
            Some(state.failure.as_ref().filter(|_| state.resource.is_none())?.1.clone())
        });
        for watch in &watches {
            let State { resource: Some(resource), failure, restored, .. } = &*lock(watch) else {
                continue;
            };
            let stale = match restored {
                Some((at, _)) => Some(Stale {
                    duration: at.elapsed(),
                    error: first_list_error.as_deref().unwrap_or("no list yet").to_owned(),
                }),
                None => failure
                    .clone()
                    .map(|(at, error)| Stale { duration: at.elapsed(), error })
                    .filter(|it| it.duration >= GRACE),
            };
            let worst = resources.entry(resource.clone()).or_default();
            *worst = worst.take().max(stale);
        }
        resources
    }

    /// The time since the [saved state](crate::saved) was written; `None` unless a watch still shows it.
    pub fn saved_age(&self) -> Option<Duration> {
        let restored = self.watches().into_iter().filter_map(|watch| lock(&watch).restored);
        restored.map(|(at, age)| age.saturating_add(at.elapsed())).min()
    }

    fn watches(&self) -> Vec<Arc<Mutex<State>>> {
        lock(&self.0).iter().filter_map(Weak::upgrade).collect()
    }

    /// Reports a resource as restored from saved state for as long as the result lives.
    pub(crate) fn track_saved(&self, resource: &str, age: Duration) -> Tracker {
        let tracker = self.track();
        *lock(&tracker.0) = State {
            resource: Some(resource.to_owned()),
            restored: Some((Instant::now(), age)),
            ..State::default()
        };
        tracker
    }

    /// Tracks a watch for as long as the result lives.
    pub(crate) fn track(&self) -> Tracker {
        let (state, mut watches) = (Arc::default(), lock(&self.0));
        watches.retain(|it| it.strong_count() > 0);
        watches.push(Arc::downgrade(&state));
        Tracker(state)
    }
}

/// The state of one watch.
#[derive(Clone)]
pub(crate) struct Tracker(Arc<Mutex<State>>);

impl Tracker {
    pub(crate) fn failed(&self, error: &str) {
        let failure = &mut lock(&self.0).failure;
        error.clone_into(&mut failure.get_or_insert_with(|| (Instant::now(), String::new())).1);
    }

    /// Whether the server has responded, even with an error, since the last call.
    pub(crate) fn take_has_response(&self) -> bool {
        std::mem::take(&mut lock(&self.0).has_response)
    }

    /// Wraps the watch's client, because no watcher event tells that the server has accepted the watch.
    pub(crate) fn observe(&self, client: Client) -> Client {
        let (tracker, namespace) = (self.clone(), client.default_namespace().to_owned());
        let send = move |request: Request<Body>| {
            let (tracker, client) = (tracker.clone(), client.clone());
            async move {
                let kind = Kind::of(request.method(), request.uri());
                let response = client.send(request).await?;
                lock(&tracker.0).has_response = true;
                if response.status().is_success() {
                    tracker.succeeded(kind);
                }
                Ok::<_, kube::Error>(response)
            }
        };
        Client::new(service_fn(send), namespace)
    }

    fn succeeded(&self, kind: Kind) {
        let mut state = lock(&self.0);
        if state.resource.replace(kind.resource).is_none() || kind.verb == "watch" {
            state.failure = None;
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
