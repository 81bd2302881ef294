//! Watches that restart after any error, with reloaded credentials and a full list.
//!
//! Resuming instead would miss changes after etcd is restored from a backup, which rewinds resource versions.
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

const MIN_BACKOFF: Duration = Duration::from_secs(1);

const MAX_BACKOFF: Duration = Duration::from_secs(10);

/// The limit while the server does not respond. Such attempts cost it nothing, and its return is noticed sooner.
const MAX_UNREACHABLE_BACKOFF: Duration = Duration::from_secs(2);

/// A watch that lasts this long resets the backoff.
const STABLE_AFTER: Duration = Duration::from_secs(60);

type Events<T> = Pin<Box<dyn Stream<Item = watcher::Result<T>> + Send>>;

pub(crate) enum Connection {
    Shared,
    /// For Leases, whose renewals must not wait behind a large list.
    Dedicated,
}

struct RestartingWatch<B, T> {
    server: Access,
    connection: Connection,
    tracker: Tracker,
    start_watch: B,
    events: Option<Events<T>>,
    started_at: Instant,
    backoff: Duration,
}

/// An endless stream of the events of the watch that `start_watch` creates. Each error is yielded as text and recorded
/// in the server's freshness tracker, and the watch then restarts after a backoff.
pub(crate) fn watch<B, S, T>(
    server: Access,
    connection: Connection,
    start_watch: B,
) -> impl Stream<Item = Result<T, String>> + Send
where
    B: Fn(Client) -> S + Send + Sync,
    S: Stream<Item = watcher::Result<T>> + Send + 'static,
    T: Send,
{
    let started_at = Instant::now();
    let tracker = server.freshness().track();
    let state = RestartingWatch {
        server,
        connection,
        tracker,
        start_watch,
        events: None,
        started_at,
        backoff: Duration::ZERO,
    };

    unfold(state, async |mut state| {
        let event = state.next().await.inspect_err(|error| state.tracker.failed(error));
        Some((event, state))
    })
}

impl<B, S, T> RestartingWatch<B, T>
where
    B: Fn(Client) -> S,
    S: Stream<Item = watcher::Result<T>> + Send + 'static,
{
    /// Returns the next event, and first starts a new watch if none is running. An error ends the watch. The backoff
    /// before the restart is then capped if the server never responded, and reset if the watch had run for long.
    async fn next(&mut self) -> Result<T, String> {
        let events = match &mut self.events {
            Some(events) => events,
            None => {
                let events = self.restart().await?;
                self.events.insert(events)
            }
        };
        let error = match events.next().await {
            Some(Ok(event)) => return Ok(event),
            Some(Err(error)) => error::of_watch(&error),
            None => "the watch has ended".to_owned(),
        };

        self.events = None;
        let has_server_responded = self.tracker.take_has_response();
        if !has_server_responded {
            self.backoff = self.backoff.min(MAX_UNREACHABLE_BACKOFF);
        }
        if self.started_at.elapsed() > STABLE_AFTER {
            self.backoff = MIN_BACKOFF;
        }
        Err(error)
    }

    /// Waits for the backoff, and begins a watch with reloaded credentials.
    async fn restart(&mut self) -> Result<Events<T>, String> {
        // The backoff counts from the start of the last watch, which may have waited long for a silent server.
        let remaining_backoff = self.backoff.saturating_sub(self.started_at.elapsed());
        // Some wait always remains. This is zero before the first watch, whose backoff is zero, and `MIN_BACKOFF`
        // afterwards.
        let shortest_wait = self.backoff.min(MIN_BACKOFF);
        sleep(remaining_backoff.max(shortest_wait)).await;

        self.started_at = Instant::now();
        self.backoff = (self.backoff * 2).clamp(MIN_BACKOFF, MAX_BACKOFF);

        // `look` loads the current client configuration.
        let config = self.server.look().await.map_err(|error| error.to_string())?;
        let client = match self.connection {
            Connection::Shared => self.server.shared_client(config),
            Connection::Dedicated => self.server.client(config),
        };
        let client = client.map_err(|error| error::of_request(&error))?;

        // Wrap the client, so that its responses tell the tracker whether the watch is working.
        let tracked_client = self.tracker.observe(client);
        Ok(Box::pin((self.start_watch)(tracked_client)))
    }
}

/// Logs the restarts of a watch.
#[derive(Debug, Default)]
pub(crate) struct Restarts {
    last: Option<Instant>,
    /// Consecutive restarts.
    count: u32,
}

impl Restarts {
    /// Logs a restart of the watch of `what`. Each series of restarts gets one warning, at its second restart. The
    /// others are debug messages.
    pub(crate) fn note(&mut self, what: impl Display, error: &str) {
        let is_first_in_a_row =
            self.last.replace(Instant::now()).is_none_or(|last| last.elapsed() > STABLE_AFTER);
        self.count = if is_first_in_a_row { 1 } else { self.count.saturating_add(1) };
        match self.count {
            2 => warn!(%error, "failed to watch {what}; updates may be delayed"),
            _ => debug!(%error, "restarting the watch of {what}"),
        }
    }
}
