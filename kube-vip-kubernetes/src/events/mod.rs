//! Events about this host's Node and about Services: `kubectl describe` shows them there.
//!
//! Whoever tells of something never waits for it. What the API server refuses is not told, and the log
//! says once why.

mod queue;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::api::events::v1::{Event as Object, EventSeries};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::Api;
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::json;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{debug, info, warn};

use self::queue::{Next, Queue};
use crate::client::{Access, Occasional};
use crate::services::Name;

/// One that cannot be written is tried again for so long.
const PATIENCE: Duration = Duration::from_secs(300);
/// From one try to the next.
const RETRY: Duration = Duration::from_secs(10);
/// A right that is missing is not asked for again within this time.
const DENIED: Duration = Duration::from_secs(60);
/// The same again within this time is one event with a higher count.
const SERIES: SignedDuration = SignedDuration::from_mins(10);
/// So often a count is written each time, and later once in [`PAUSE`].
const EACH: i32 = 10;
const PAUSE: SignedDuration = SignedDuration::from_mins(1);

/// Events about what belongs to no namespace are in this one.
const NAMESPACE: &str = "default";

/// The API server refuses longer notes.
const NOTE: usize = 1024;

/// The same of who tells.
const INSTANCE: usize = 128;

/// What an event is about.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Subject {
    /// This host's Node.
    Node,
    /// A Service.
    Service {
        /// Its name.
        name: Name,
        /// Tells it from an earlier one of that name.
        uid: Arc<str>,
    },
}

/// Something that has happened.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Event {
    /// Who shows it.
    pub about: Subject,
    /// Somebody should look at it.
    pub warning: bool,
    /// One word for programs, like `VirtualIPTaken`.
    pub reason: &'static str,
    /// What was done, in one word.
    pub action: &'static str,
    /// One sentence for people.
    pub note: String,
}

/// The way to them.
#[derive(Debug)]
pub struct Events {
    teller: Teller,
    task: JoinHandle<()>,
}

/// Whoever tells. There is nothing more to write once it is gone.
#[derive(Debug)]
struct Teller(Arc<Told>);

impl Drop for Teller {
    fn drop(&mut self) {
        self.0.queue().end();
        self.0.news.notify_one();
    }
}

/// What is told, and yet to be written.
#[derive(Debug)]
struct Told {
    queue: Mutex<Queue>,
    /// There is more, or the end.
    news: Notify,
}

impl Told {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Events {
    /// Events that this node tells.
    pub fn start(server: Access, node: &str) -> Self {
        let told = Arc::new(Told { queue: Mutex::new(Queue::new()), news: Notify::new() });
        let (server, node) = (Occasional::new(server), node.to_owned());
        let writer = Writer { server, node, series: HashMap::new(), denied: HashMap::new() };
        let task = tokio::spawn(writer.run(Arc::clone(&told)));
        Self { teller: Teller(told), task }
    }

    /// Tells of something. False where too much of its namespace waits already. Of what is told of one object again and
    /// again some is left out, but not the last.
    pub fn tell(&self, event: Event) -> bool {
        let Teller(told) = &self.teller;
        let is_taken = told.queue().put(event, Instant::now());
        told.news.notify_one();
        is_taken
    }

    /// Ends when all is told, or after `patience`.
    pub async fn stop(self, patience: Duration) {
        let Self { teller, mut task } = self;
        drop(teller);
        if timeout(patience, &mut task).await.is_err() {
            task.abort();
        }
    }
}

struct Writer {
    server: Occasional,
    node: String,
    series: HashMap<Event, Series>,
    /// The namespaces in which no events may be written, as of then.
    denied: HashMap<String, Instant>,
}

/// An event that was written already.
struct Series {
    name: String,
    count: i32,
    written: Timestamp,
    seen: Timestamp,
}

impl Writer {
    async fn run(mut self, told: Arc<Told>) {
        loop {
            let next = told.queue().next(Instant::now());
            let event = match next {
                Next::Event(event) => event,
                Next::End => return,
                Next::At(at) => {
                    tokio::select! {
                        () = told.news.notified() => {}
                        () = sleep_until(at.unwrap_or_else(Instant::now)), if at.is_some() => {}
                    }
                    continue;
                }
            };
            let denied = self.denied.get(event.namespace());
            if denied.is_some_and(|at| at.elapsed() < DENIED) {
                continue;
            }
            let deadline = Instant::now() + PATIENCE;
            while let Err(error) = self.write(&event).await {
                self.server.renew();
                if self.is_refused(&event, &error) || Instant::now() >= deadline {
                    break;
                }
                debug!("an event waits for the API server: {error}");
                sleep(RETRY).await;
            }
        }
    }

    async fn write(&mut self, event: &Event) -> kube::Result<()> {
        let api: Api<Object> = Api::namespaced(self.server.client().await?, event.namespace());
        let now = Timestamp::now();
        self.series.retain(|_, known| now.duration_since(known.seen) < SERIES);
        if let Some(known) = self.series.get_mut(event) {
            known.seen = now;
            if known.count >= EACH && now.duration_since(known.written) < PAUSE {
                known.count += 1;
                return Ok(());
            }
            let series = EventSeries { count: known.count + 1, last_observed_time: MicroTime(now) };
            let patch = Patch::Merge(json!({ "series": series }));
            match api.patch(&known.name, &PatchParams::default(), &patch).await {
                Ok(_) => {
                    (known.count, known.written) = (series.count, now);
                    return Ok(());
                }
                // The API server forgets events after a while.
                Err(kube::Error::Api(status)) if status.code == 404 => {}
                Err(error) => return Err(error),
            }
        }
        let object = object(&self.node, event, now);
        let name = object.metadata.name.clone().unwrap_or_default();
        api.create(&PostParams::default(), &object).await?;
        if self.denied.remove(event.namespace()).is_some() {
            info!("events are written now");
        }
        self.series.insert(event.clone(), Series { name, count: 1, written: now, seen: now });
        Ok(())
    }

    /// Whether there is no use in trying again.
    fn is_refused(&mut self, event: &Event, error: &kube::Error) -> bool {
        let kube::Error::Api(status) = error else { return false };
        if status.code == 403 {
            if self.denied.is_empty() {
                warn!(
                    "no events are written, all else goes on: this needs the verbs create and patch \
                     for events in the API group events.k8s.io, which `kube-vip manifest rbac \
                     --features events` grants ({})",
                    status.message
                );
            }
            self.denied.insert(event.namespace().to_owned(), Instant::now());
        }
        (400..500).contains(&status.code) && status.code != 429
    }
}

impl Event {
    /// Where it is written: beside what it is about.
    fn namespace(&self) -> &str {
        match &self.about {
            Subject::Node => NAMESPACE,
            Subject::Service { name, .. } => &name.namespace,
        }
    }
}

/// As much of a text as there is room for, in bytes.
fn cut(text: &str, most: usize) -> &str {
    &text[..text.floor_char_boundary(most)]
}

fn object(node: &str, event: &Event, now: Timestamp) -> Object {
    let (kind, name, uid) = match &event.about {
        // The kubelet does so too, and `kubectl describe node` looks for it.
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
        note: Some(cut(&event.note, NOTE).to_owned()),
        event_time: Some(MicroTime(now)),
        reporting_controller: Some("kube-vip".to_owned()),
        reporting_instance: Some(cut(node, INSTANCE).to_owned()),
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
    fn an_event_is_written_beside_what_it_is_about() {
        let name = Name { namespace: "shop".into(), name: "web".into() };
        let service = Subject::Service { name, uid: "1-2".into() };
        for (about, place, regarding) in [
            (Subject::Node, "default", ["Node", "", "n1", "n1"]),
            (service, "shop", ["Service", "shop", "web", "1-2"]),
        ] {
            let (reason, action, note) = ("Told", "Tell", "ä".repeat(NOTE));
            let event = Event { about, warning: true, reason, action, note };
            let object = object("n1", &event, Timestamp::UNIX_EPOCH);
            assert_eq!(object.metadata.namespace.as_deref(), Some(place));
            let to = object.regarding.unwrap();
            let to = [to.kind, to.namespace, to.name, to.uid].map(Option::unwrap_or_default);
            assert_eq!(to, regarding);
            assert_eq!(object.note.unwrap().len(), NOTE, "a longer one is refused");
            let object = self::object(&"n".repeat(253), &event, Timestamp::UNIX_EPOCH);
            assert_eq!(object.reporting_instance.unwrap().len(), INSTANCE, "as is a longer name");
        }
    }
}
