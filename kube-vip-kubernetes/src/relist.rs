//! Watches that begin anew, with credentials and a whole list, whenever something goes wrong.
//!
//! One that went on where it was would hear nothing of a server whose memory was restored from a
//! backup: versions there begin again from a lower one.
//!
//! Plain lists cost the API server less than streaming lists: 60 against 170 ms for 1,000 Services.

use std::fmt::Display;
use std::pin::Pin;
use std::time::Duration;

use futures_util::stream::{Stream, StreamExt as _, unfold};
use kube::Client;
use kube::runtime::watcher;
use tokio::time::{Instant, sleep};
use tracing::{debug, warn};

use crate::client::Access;
use crate::error;
use crate::freshness::Tracker;

/// Before the first new beginning, and after a watch that went well for long.
const FIRST: Duration = Duration::from_secs(1);

/// The longest time between two beginnings.
const LAST: Duration = Duration::from_secs(10);

/// A watch that has lasted for so long went well.
const LONG: Duration = Duration::from_secs(60);

type Events<T> = Pin<Box<dyn Stream<Item = watcher::Result<T>> + Send>>;

struct Watching<B, T> {
    server: Access,
    tracker: Tracker,
    begin: B,
    events: Option<Events<T>>,
    begun: Instant,
    pause: Duration,
}

/// What `begin` watches with a client, for ever. After what went wrong, it begins again.
pub(crate) fn watch<B, S, T>(
    server: Access,
    begin: B,
) -> impl Stream<Item = Result<T, String>> + Send
where
    B: Fn(Client) -> S + Send + Sync,
    S: Stream<Item = watcher::Result<T>> + Send + 'static,
    T: Send,
{
    let (begun, pause) = (Instant::now(), Duration::ZERO);
    let tracker = server.freshness().track();
    let watching = Watching { server, tracker, begin, events: None, begun, pause };
    unfold(watching, async |mut watching| {
        let event = watching.next().await.inspect_err(|error| watching.tracker.failed(error));
        Some((event, watching))
    })
}

impl<B, S, T> Watching<B, T>
where
    B: Fn(Client) -> S,
    S: Stream<Item = watcher::Result<T>> + Send + 'static,
{
    async fn next(&mut self) -> Result<T, String> {
        let events = match &mut self.events {
            Some(events) => events,
            None => {
                // The time it took to detect a silent server counts towards the backoff.
                let left = self.pause.saturating_sub(self.begun.elapsed());
                sleep(left.max(self.pause.min(FIRST))).await;
                self.begun = Instant::now();
                self.pause = (self.pause * 2).clamp(FIRST, LAST);
                let config = self.server.look().await.map_err(|error| error.to_string())?;
                let client = self.server.client(config);
                let client = client.map_err(|error| error::of_request(&error))?;
                let events = (self.begin)(self.tracker.observe(client));
                self.events.insert(Box::pin(events))
            }
        };
        let trouble = match events.next().await {
            Some(Ok(event)) => return Ok(event),
            Some(Err(error)) => error::of_watch(&error),
            None => "the watch has ended".to_owned(),
        };
        self.events = None;
        if self.begun.elapsed() > LONG {
            self.pause = FIRST;
        }
        Err(trouble)
    }
}

/// What the log has of a watch that begins anew.
#[derive(Debug, Default)]
pub(crate) struct Restarts {
    last: Option<Instant>,
    /// How many followed each other.
    count: u32,
}

impl Restarts {
    /// Says why the watch of `what` begins anew. It is a warning once: where the first new beginning has not helped.
    pub(crate) fn note(&mut self, what: impl Display, error: &str) {
        let is_new = self.last.replace(Instant::now()).is_none_or(|last| last.elapsed() > LONG);
        self.count = if is_new { 1 } else { self.count.saturating_add(1) };
        match self.count {
            2 => warn!("changes of {what} may be heard late, the API server: {error}"),
            _ => debug!("the watch of {what} begins anew: {error}"),
        }
    }
}
