//! Writes changed parts on a blocking thread, at a bounded share of its time.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::Shared;

/// Lets related changes, such as a Service and its slices, be saved together.
const BATCH_DELAY: Duration = Duration::from_millis(100);

/// Each write costs a pause of this many times its duration, within the bounds below.
const PAUSE_FACTOR: u32 = 50;
const MIN_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(60);

/// Pauses are taken only once this much is owed. A starting agent learns its peers' keys just after its first write.
const MAX_PAUSE_DEBT: Duration = Duration::from_secs(10);

const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Adds up the pauses that writes have incurred, so that a short burst of writes need not wait for them.
struct RateLimit {
    /// When the pauses would be over if they were all taken.
    owed_pauses_end_at: Instant,
}

impl RateLimit {
    /// Adds the `pause` that a write has incurred, and returns how long to sleep now. Pauses of up to `MAX_PAUSE_DEBT`
    /// in total are postponed, so that a short burst of writes is not delayed.
    fn add_pause(&mut self, pause: Duration) -> Duration {
        let now = Instant::now();
        self.owed_pauses_end_at = self.owed_pauses_end_at.max(now) + pause;
        (self.owed_pauses_end_at - now).saturating_sub(MAX_PAUSE_DEBT)
    }
}

/// Writes the changed caches to disk after each change, until saving is closed, and retries after a failure. Each write
/// is followed by a pause in proportion to its duration, which bounds the share of time spent writing.
pub(super) async fn run(shared: Arc<Shared>) {
    let mut is_failing = false;
    let mut has_api_answered = false;
    let mut rate_limit = RateLimit { owed_pauses_end_at: Instant::now() };

    loop {
        if !has_api_answered && shared.requests.has_succeeded() {
            has_api_answered = true;
            // A cache (a part of the state) may stay empty although the API server answers, as when RBAC forbids its
            // list. Save it as empty, so that a later restore does not miss it.
            mark_empty_parts_dirty(&shared);
        }

        let started = Instant::now();
        let state = Arc::clone(&shared);
        let Ok(Some(result)) = spawn_blocking(move || save_unless_closed(&state)).await else {
            // Saving has been closed, or the blocking task has failed.
            return;
        };
        let pause = (started.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE);

        log_transition(&result, is_failing);
        is_failing = result.is_err();

        if is_failing {
            sleep(pause.max(RETRY_INTERVAL)).await;
        } else {
            // A short burst of writes may postpone its pauses.
            let pause_due_now = rate_limit.add_pause(pause);
            sleep(pause_due_now).await;
            shared.changed.notified().await;
            sleep(BATCH_DELAY).await;
        }
    }
}

/// Schedules saving the required parts that have no value, as when RBAC forbids their lists. They are saved as empty,
/// because a later restore would fail if they were missing.
fn mark_empty_parts_dirty(shared: &Shared) {
    for part in shared.required_parts() {
        if part.is_empty() {
            part.mark_dirty();
        }
    }
}

/// Saves the changed caches; `None` if saving has been closed. Holds the lock while it writes, so
/// that closing waits for it.
fn save_unless_closed(shared: &Shared) -> Option<Result<(), String>> {
    let is_closed = shared.is_closed.lock();
    if *is_closed {
        return None;
    }
    Some(save(shared))
}

/// Waits for a write in progress, saves once more if `flush` is set, and prevents further writes.
pub(super) fn close(shared: &Shared, flush: bool) {
    let mut is_closed = shared.is_closed.lock();
    if flush && let Err(error) = save(shared) {
        log_failure(&error);
    }
    *is_closed = true;
}

/// Saves all changed caches, and returns the first error. It goes on after an error, so that no other cache stays
/// outdated on disk.
fn save(shared: &Shared) -> Result<(), String> {
    let results: Vec<_> = shared.parts().iter().map(|part| part.save(&*shared.storage)).collect();
    results.into_iter().collect()
}

/// Logs when saving starts to fail, and when it works again.
fn log_transition(result: &Result<(), String>, was_failing: bool) {
    match result {
        Err(error) if !was_failing => log_failure(error),
        Ok(()) if was_failing => info!("resumed saving the cluster state"),
        _ => {}
    }
}

fn log_failure(error: &str) {
    warn!(
        "failed to save the cluster state: {error}; until the directory is writable and has \
         space, a restarted agent needs the API server"
    );
}
