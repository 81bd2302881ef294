//! Events about this host's Node and about Services: `kubectl describe` shows them there.
//!
//! Recording an event never blocks. Events that the API server rejects are dropped; an RBAC denial is logged once.

mod queue;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::api::events::v1::{Event as Object, EventSeries};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::Api;
use kube::api::{Patch, PatchParams, PostParams};
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{debug, info, warn};

use self::queue::{Next, Queue};
use crate::client::{Access, LazyClient};
use crate::services::Name;

/// How long a failed write is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(300);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// How long a namespace's events are dropped after an RBAC denial.
const DENIED_BACKOFF: Duration = Duration::from_secs(60);
/// A repeat within this time increments the count of the existing event.
const SERIES_WINDOW: SignedDuration = SignedDuration::from_mins(10);
/// A series is updated on every repeat up to this count, then once per [`SERIES_INTERVAL`].
const SERIES_BURST: i32 = 10;
const SERIES_INTERVAL: SignedDuration = SignedDuration::from_mins(1);
/// Beyond this many series, the least recently seen one ends early.
const MAX_SERIES: usize = 512;

/// The namespace for events about cluster-scoped objects.
const NAMESPACE: &str = "default";

/// The API server refuses longer notes.
const MAX_NOTE_BYTES: usize = 1024;

/// The API server's length limit for `reportingInstance`.
const MAX_INSTANCE_BYTES: usize = 128;

/// The object that an event refers to.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Subject {
    /// This host's Node.
    Node,
    Service {
        name: Name,
        /// Distinguishes the Service from a deleted one of the same name.
        uid: Arc<str>,
    },
}

/// A Kubernetes event to record.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Event {
    pub about: Subject,
    /// Selects the type `Warning` instead of `Normal`.
    pub warning: bool,
    /// A machine-readable reason, such as `VirtualIPTaken`.
    pub reason: &'static str,
    /// The action taken, as one word.
    pub action: &'static str,
    /// The human-readable message.
    pub note: String,
}

/// A handle to the task that writes events.
#[derive(Debug)]
pub struct Events {
    sender: Sender,
    task: JoinHandle<()>,
}

/// The sending end of the queue. Dropping it lets the writer drain the queue and exit.
#[derive(Debug)]
struct Sender(Arc<SharedQueue>);

impl Drop for Sender {
    fn drop(&mut self) {
        self.0.queue.lock().close();
        self.0.notify.notify_one();
    }
}

/// The queue shared by the sender and the writer task.
#[derive(Debug)]
struct SharedQueue {
    queue: Mutex<Queue>,
    /// Wakes the writer for a new event or for shutdown.
    notify: Notify,
}

impl SharedQueue {
    /// Waits for a new event, for shutdown, or until the `deadline` if there is one.
    async fn wait_for_change(&self, deadline: Option<Instant>) {
        tokio::select! {
            () = self.notify.notified() => {}
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {}
        }
    }
}

impl Events {
    /// Starts the writer, with `node` as the reporting instance.
    pub fn start(server: Access, node: &str) -> Self {
        let shared =
            Arc::new(SharedQueue { queue: Mutex::new(Queue::new()), notify: Notify::new() });
        let writer = Writer {
            server: LazyClient::new(server),
            node: node.to_owned(),
            series: HashMap::new(),
            denied: HashMap::new(),
        };
        let task = tokio::spawn(writer.run(Arc::clone(&shared)));
        Self { sender: Sender(shared), task }
    }

    /// Queues an event; false if its namespace's queue is full. Frequent events about one object are rate-limited,
    /// but the latest is always kept.
    pub fn tell(&self, event: Event) -> bool {
        let Sender(shared) = &self.sender;
        let was_queued = shared.queue.lock().push(event, Instant::now());
        shared.notify.notify_one();
        was_queued
    }

    /// Flushes the queue, waiting at most `time_limit`.
    pub async fn stop(self, time_limit: Duration) {
        let Self { sender, mut task } = self;
        drop(sender);
        if timeout(time_limit, &mut task).await.is_err() {
            task.abort();
        }
    }
}

struct Writer {
    server: LazyClient,
    node: String,
    series: HashMap<Event, Series>,
    /// The time of the last RBAC denial, by namespace.
    denied: HashMap<String, Instant>,
}

/// An event that was written already.
struct Series {
    name: String,
    count: i32,
    written: Timestamp,
    seen: Timestamp,
}

impl Series {
    /// Counts a repeat of the event, and writes the new count to its Event object. After [`SERIES_BURST`] occurrences,
    /// the count is written only once per [`SERIES_INTERVAL`].
    async fn count_repeat(&mut self, api: &Api<Object>, now: Timestamp) -> kube::Result<()> {
        self.seen = now;
        let is_frequent = self.count >= SERIES_BURST;
        if is_frequent && now.duration_since(self.written) < SERIES_INTERVAL {
            self.count += 1;
            return Ok(());
        }

        let series = EventSeries { count: self.count + 1, last_observed_time: MicroTime(now) };
        let patch = Patch::Merge(json!({ "series": series }));
        api.patch(&self.name, &PatchParams::default(), &patch).await?;

        self.count = series.count;
        self.written = now;
        Ok(())
    }
}

impl Writer {
    /// Writes queued events until the queue is closed and empty. Drops the events of a namespace in
    /// which RBAC has recently denied a write.
    async fn run(mut self, shared: Arc<SharedQueue>) {
        loop {
            let next = shared.queue.lock().next(Instant::now());
            match next {
                Next::Event(event) if self.was_recently_denied(event.namespace()) => {}
                Next::Event(event) => self.write_with_retries(&event).await,
                Next::WaitUntil(deadline) => shared.wait_for_change(deadline).await,
                Next::End => return,
            }
        }
    }

    fn was_recently_denied(&self, namespace: &str) -> bool {
        self.denied.get(namespace).is_some_and(|denied_at| denied_at.elapsed() < DENIED_BACKOFF)
    }

    /// Writes an event, and retries temporary failures with a new client for up to [`RETRY_TIMEOUT`]. After that, or
    /// after a permanent failure, the event is dropped.
    async fn write_with_retries(&mut self, event: &Event) {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        while let Err(error) = self.write(event).await {
            // Drop the API client, so that the next attempt builds a new one.
            self.server.renew();
            self.record_if_denied(event, &error);
            if is_permanent(&error) || Instant::now() >= deadline {
                break;
            }

            debug!(%error, "failed to write an event; retrying");
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Creates an Event object. If an equal event was written recently, increments the count in
    /// that object's `series` instead.
    async fn write(&mut self, event: &Event) -> kube::Result<()> {
        let api: Api<Object> = Api::namespaced(self.server.client().await?, event.namespace());
        let now = Timestamp::now();
        self.series.retain(|_, series| now.duration_since(series.seen) < SERIES_WINDOW);

        if let Some(series) = self.series.get_mut(event) {
            match series.count_repeat(&api, now).await {
                // The API server deletes Event objects after a while, so a new one is needed.
                Err(kube::Error::Api(status)) if status.code == 404 => {}
                result => return result,
            }
        }

        let object = to_api_object(&self.node, event, now);
        let name = object.metadata.name.clone().unwrap_or_default();
        api.create(&PostParams::default(), &object).await?;

        if self.denied.remove(event.namespace()).is_some() {
            info!("resumed writing events");
        }
        self.start_series(event, name, now);
        Ok(())
    }

    /// Remembers that `event` was written as the object `name`, so that repeats can be counted
    /// there. At the size limit, forgets the event that was seen least recently.
    fn start_series(&mut self, event: &Event, name: String, now: Timestamp) {
        if self.series.len() >= MAX_SERIES {
            let oldest = self.series.values().map(|series| series.seen).min();
            self.series.retain(|_, series| Some(series.seen) != oldest);
        }
        self.series.insert(event.clone(), Series { name, count: 1, written: now, seen: now });
    }

    /// If `error` is an RBAC denial, records its time for the event's namespace. Logs it unless a denial is recorded
    /// already.
    fn record_if_denied(&mut self, event: &Event, error: &kube::Error) {
        let kube::Error::Api(status) = error else { return };
        if status.code == 403 {
            if self.denied.is_empty() {
                warn!(
                    error = %status.message,
                    "failed to write events; continuing without them: missing RBAC verbs create \
                     and patch for events in the API group events.k8s.io, which `kube-vip manifest \
                     rbac --features events` grants"
                );
            }
            self.denied.insert(event.namespace().to_owned(), Instant::now());
        }
    }
}

/// Whether the API server would refuse a retry too.
fn is_permanent(error: &kube::Error) -> bool {
    let kube::Error::Api(status) = error else { return false };
    (400..500).contains(&status.code) && status.code != 429
}

impl Event {
    /// The namespace that the event is written to.
    fn namespace(&self) -> &str {
        match &self.about {
            Subject::Node => NAMESPACE,
            Subject::Service { name, .. } => &name.namespace,
        }
    }
}

/// Writes a single Warning event about the object `regarding`, without queueing or retries. It is
/// meant for objects other than this host's Node and Services.
pub(crate) async fn warn_about(
    client: kube::Client,
    node: &str,
    regarding: ObjectReference,
    reason: &'static str,
    note: String,
) -> kube::Result<()> {
    let namespace = regarding.namespace.as_deref().unwrap_or(NAMESPACE);
    let api = Api::<Object>::namespaced(client, namespace);

    // Build an event about the Node, and then replace its metadata and subject.
    let event = Event { about: Subject::Node, warning: true, reason, action: "Configure", note };
    let mut object = to_api_object(node, &event, Timestamp::now());
    object.metadata =
        ObjectMeta { generate_name: Some("kube-vip-".to_owned()), ..ObjectMeta::default() };
    object.regarding = Some(regarding);

    api.create(&PostParams::default(), &object).await.map(drop)
}

/// Truncates to a byte limit, at a character boundary.
fn truncate(text: &str, max_bytes: usize) -> &str {
    &text[..text.floor_char_boundary(max_bytes)]
}

/// The API object for an event that `node` reports.
fn to_api_object(node: &str, event: &Event, now: Timestamp) -> Object {
    let (kind, name, uid) = match &event.about {
        // Use the name as the UID, as the kubelet does and `kubectl describe node` expects.
        Subject::Node => ("Node", node, node),
        Subject::Service { name, uid } => ("Service", &*name.name, &**uid),
    };
    let namespace = match &event.about {
        Subject::Node => None,
        Subject::Service { name, .. } => Some(name.namespace.to_string()),
    };

    Object {
        metadata: ObjectMeta {
            name: Some(format!("{name}.{:x}", now.as_nanosecond())),
            namespace: Some(event.namespace().to_owned()),
            ..ObjectMeta::default()
        },
        type_: Some(if event.warning { "Warning" } else { "Normal" }.to_owned()),
        reason: Some(event.reason.to_owned()),
        action: Some(event.action.to_owned()),
        note: Some(truncate(&event.note, MAX_NOTE_BYTES).to_owned()),
        event_time: Some(MicroTime(now)),
        reporting_controller: Some("kube-vip".to_owned()),
        reporting_instance: Some(truncate(node, MAX_INSTANCE_BYTES).to_owned()),
        regarding: Some(ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some(kind.to_owned()),
            name: Some(name.to_owned()),
            namespace,
            uid: Some(uid.to_owned()),
            ..ObjectReference::default()
        }),
        ..Object::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_is_in_the_namespace_of_its_subject() {
        let name = Name { namespace: "shop".into(), name: "web".into() };
        let service = Subject::Service { name, uid: "1-2".into() };
        for (about, place, regarding) in [
            (Subject::Node, "default", ["Node", "", "n1", "n1"]),
            (service, "shop", ["Service", "shop", "web", "1-2"]),
        ] {
            let (reason, action, note) = ("Told", "Tell", "ä".repeat(MAX_NOTE_BYTES));
            let event = Event { about, warning: true, reason, action, note };
            let object = to_api_object("n1", &event, Timestamp::UNIX_EPOCH);
            assert_eq!(object.metadata.namespace.as_deref(), Some(place));
            let to = object.regarding.unwrap();
            let to = [to.kind, to.namespace, to.name, to.uid].map(Option::unwrap_or_default);
            assert_eq!(to, regarding);
            assert_eq!(object.note.unwrap().len(), MAX_NOTE_BYTES, "the note is truncated");
            let object = to_api_object(&"n".repeat(253), &event, Timestamp::UNIX_EPOCH);
            assert_eq!(
                object.reporting_instance.unwrap().len(),
                MAX_INSTANCE_BYTES,
                "the name is truncated"
            );
        }
    }

    #[test]
    fn only_the_latest_series_are_kept() {
        let server = LazyClient::new(Access::new(crate::client::ClientOptions::default()));
        let mut writer =
            Writer { server, node: String::new(), series: HashMap::new(), denied: HashMap::new() };

        for second in 0..1000 {
            let note = second.to_string();
            let event =
                Event { about: Subject::Node, warning: false, reason: "", action: "", note };
            writer.start_series(&event, String::new(), Timestamp::constant(second, 0));
        }

        assert_eq!(writer.series.len(), MAX_SERIES);
        assert!(writer.series.values().all(|series| series.seen.as_second() > 400));
    }
}
