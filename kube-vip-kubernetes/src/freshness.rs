//! Tracks which watches are interrupted, so that the agent can report a stale view.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use http::{Request, Response};
use kube::Client;
use kube::client::Body;
use parking_lot::Mutex;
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

impl State {
    /// The latest error of a watch that has never listed its objects.
    fn error_before_first_list(&self) -> Option<String> {
        let (_, error) = self.failure.as_ref()?;
        // The first successful list sets `resource`.
        let has_never_listed = self.resource.is_none();
        has_never_listed.then(|| error.clone())
    }

    /// Why this watch's objects may be outdated, or `None` if they still count as current. Objects restored from saved
    /// state are always stale, with `error_before_first_list` as the reason. Others are stale once the watch has failed
    /// for [`GRACE`].
    fn staleness(&self, error_before_first_list: Option<&str>) -> Option<Stale> {
        if let Some((restored_at, _age_when_restored)) = self.restored {
            let error = error_before_first_list.unwrap_or("no list yet").to_owned();
            return Some(Stale { duration: restored_at.elapsed(), error });
        }

        let (failing_since, error) = self.failure.as_ref()?;
        let duration = failing_since.elapsed();
        (duration >= GRACE).then(|| Stale { duration, error: error.clone() })
    }
}

impl Freshness {
    /// For each watched resource, why its cache may be outdated, or `None` if it is current. If a
    /// resource has several watches, the longest interruption is reported.
    pub fn resources(&self) -> BTreeMap<String, Option<Stale>> {
        let watches = self.watches();
        // Objects that were restored from disk are stale until their watch lists them. It is not known which watch that
        // is, because a watch has no resource name before its first list. So report the error of any such watch as the
        // reason.
        let error_before_first_list =
            watches.iter().find_map(|watch| watch.lock().error_before_first_list());

        let mut resources = BTreeMap::<_, Option<Stale>>::new();
        for watch in &watches {
            let state = watch.lock();
            let Some(resource) = &state.resource else { continue };
            let stale = state.staleness(error_before_first_list.as_deref());

            // `None` is less than any `Stale`, and those compare by their duration first.
            let longest = resources.entry(resource.clone()).or_default();
            *longest = longest.take().max(stale);
        }
        resources
    }

    /// Returns how long ago the [saved state](crate::saved) was written, or `None` if no cache uses restored objects
    /// any more. If several do, the most recently written counts.
    pub fn saved_age(&self) -> Option<Duration> {
        let restored = self.watches().into_iter().filter_map(|watch| watch.lock().restored);
        restored
            .map(|(restored_at, age_at_restore)| {
                age_at_restore.saturating_add(restored_at.elapsed())
            })
            .min()
    }

    fn watches(&self) -> Vec<Arc<Mutex<State>>> {
        self.0.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// Reports a resource as restored from saved state for as long as the result lives.
    pub(crate) fn track_saved(&self, resource: &str, age: Duration) -> Tracker {
        let tracker = self.track();
        *tracker.0.lock() = State {
            resource: Some(resource.to_owned()),
            restored: Some((Instant::now(), age)),
            ..State::default()
        };
        tracker
    }

    /// Tracks a watch for as long as the result lives.
    pub(crate) fn track(&self) -> Tracker {
        let state = Arc::default();
        let mut watches = self.0.lock();
        watches.retain(|watch| watch.strong_count() > 0);
        watches.push(Arc::downgrade(&state));
        Tracker(state)
    }
}

/// The state of one watch.
#[derive(Clone)]
pub(crate) struct Tracker(Arc<Mutex<State>>);

impl Tracker {
    /// Records that the watch has failed with `error`. Repeated failures keep the time of the
    /// first.
    pub(crate) fn failed(&self, error: &str) {
        let mut state = self.0.lock();
        let (_, latest) = state.failure.get_or_insert_with(|| (Instant::now(), String::new()));
        error.clone_into(latest);
    }

    /// Whether the server has responded, even with an error, since the last call.
    pub(crate) fn take_has_response(&self) -> bool {
        std::mem::take(&mut self.0.lock().has_response)
    }

    /// Wraps the watch's client so that its responses update this tracker. That is needed because
    /// no watcher event tells that the server has accepted the watch.
    pub(crate) fn observe(&self, client: Client) -> Client {
        let tracker = self.clone();
        let namespace = client.default_namespace().to_owned();
        let service = service_fn(move |request| tracker.clone().send(client.clone(), request));
        Client::new(service, namespace)
    }

    /// Forwards a request to `client`, and records whether the server has responded and accepted
    /// it.
    async fn send(self, client: Client, request: Request<Body>) -> kube::Result<Response<Body>> {
        let kind = Kind::of(request.method(), request.uri());
        let response = client.send(request).await?;

        self.0.lock().has_response = true;
        if response.status().is_success() {
            self.succeeded(kind);
        }
        Ok(response)
    }

    /// Records a successful request. The first list clears a recorded failure; later, only an accepted watch request
    /// does, since a list alone does not keep the cache current.
    fn succeeded(&self, kind: Kind) {
        let mut state = self.0.lock();
        // A watch begins with a list, so that is its first successful request.
        let previous_resource = state.resource.replace(kind.resource);
        let is_first_list = previous_resource.is_none();
        if is_first_list || kind.verb == "watch" {
            state.failure = None;
        }
    }
}
