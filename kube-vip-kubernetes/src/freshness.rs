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
}

impl Freshness {
    /// The watched resources, each with its longest current interruption.
    pub fn resources(&self) -> BTreeMap<String, Option<Stale>> {
        let mut resources = BTreeMap::<_, Option<Stale>>::new();
        for watch in lock(&self.0).iter().filter_map(Weak::upgrade) {
            let State { resource: Some(resource), failure } = &*lock(&watch) else { continue };
            let stale = failure.clone().map(|(at, error)| Stale { duration: at.elapsed(), error });
            let worst = resources.entry(resource.clone()).or_default();
            *worst = worst.take().max(stale.filter(|it| it.duration >= GRACE));
        }
        resources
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

    /// Wraps the watch's client, because no watcher event tells that the server has accepted the watch.
    pub(crate) fn observe(&self, client: Client) -> Client {
        let (tracker, namespace) = (self.clone(), client.default_namespace().to_owned());
        let send = move |request: Request<Body>| {
            let (tracker, client) = (tracker.clone(), client.clone());
            async move {
                let kind = Kind::of(request.method(), request.uri());
                let response = client.send(request).await?;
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
