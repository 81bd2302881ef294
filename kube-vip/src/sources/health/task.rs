//! Probes one backend, and turns the results into its state.

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{RwLock, Semaphore, watch};
use tokio::time::{Instant, sleep_until};
use tracing::{info, warn};

use super::schedule::Schedule;
use super::threshold::Change;
use super::{Healths, Outcome, Prober, Threshold};
use crate::config::HealthCheck;
use crate::view::{Check, Health};

/// Separates the first probes of checks that start together.
const STAGGER: Duration = Duration::from_micros(500);

/// For this long, a backend that has never passed needs only one success: it may be starting along with the agent.
const PROBATION: Duration = Duration::from_secs(5);
const PROBATION_PERIOD: Duration = Duration::from_millis(500);

/// Probes one backend and publishes its health, until the task is aborted. `position` is this
/// check's index among those that start together.
pub(super) async fn run(
    check: Check,
    health: Health,
    position: u32,
    healths: watch::Sender<Healths>,
    unreachable: watch::Sender<BTreeSet<Check>>,
    slots: Arc<Semaphore>,
    in_progress: Arc<RwLock<()>>,
) {
    let how = &check.how;
    let mut prober = Prober::new(&check);
    let mut state = State::new(how, health, position);

    loop {
        let was_closed_while_idle = wait_for_turn(&mut state.schedule, &mut prober).await;
        let Ok(_permit) = slots.acquire().await else { return };

        // A shutdown waits only for the probes that are expected to end soon.
        let delays_shutdown = state.health.sure && state.health.error.is_none() && !how.held;
        let shutdown_guard = delays_shutdown.then_some(Arc::clone(&in_progress).read_owned().await);

        let started = Instant::now();
        let had_connection = prober.has_open_connection();
        let outcome = prober.probe().await;
        prober.hold_until_closed(shutdown_guard);

        let is_refused = how.held && matches!(outcome, Outcome::Failed { is_refused: true, .. });
        let failed_without_refusal = matches!(outcome, Outcome::Failed { is_refused: false, .. });
        let failed_to_connect = matches!(outcome, Outcome::Failed { is_unreachable: true, .. });

        // A server that is shutting down may accept one more connection and close it without responding. A periodic
        // probe can run into that before the loss of the held connection is noticed.
        let was_closed_during_probe =
            had_connection && !prober.has_open_connection() && started.elapsed() < how.timeout;
        let was_closed = was_closed_while_idle || was_closed_during_probe;
        let is_shutting_down = was_closed && failed_without_refusal;
        state.schedule.probed(started, is_refused || is_shutting_down);

        let before = state.health.clone();
        let is_conclusive = state.record_error(&check, outcome);
        if !is_conclusive {
            continue;
        }
        state.update_health(how, started, is_refused);
        state.reschedule(&check, started);
        log_change(&check, &before, &state.health, is_refused);

        let transition = Transition { before: &before, after: &state.health, failed_to_connect };
        publish(&check, &transition, &healths, &unreachable);
    }
}

/// What a conclusive probe has done to a check's health.
struct Transition<'a> {
    before: &'a Health,
    after: &'a Health,
    failed_to_connect: bool,
}

/// Stores the new health and reachability of `check`, and wakes the receivers only for a change that matters.
fn publish(
    check: &Check,
    transition: &Transition<'_>,
    healths: &watch::Sender<Healths>,
    unreachable: &watch::Sender<BTreeSet<Check>>,
) {
    let Transition { before, after, failed_to_connect } = *transition;

    healths.send_if_modified(|healths| {
        let Some(published) = healths.get_mut(check) else { return false };
        published.clone_from(after);

        let has_new_reachability = unreachable.send_if_modified(|checks| {
            if failed_to_connect && !after.up {
                checks.insert(check.clone())
            } else {
                checks.remove(check)
            }
        });
        has_new_reachability || has_new_state(check, before, after)
    });
}

/// Waits until the next probe is due. Returns whether the server has closed the held connection.
async fn wait_for_turn(schedule: &mut Schedule, prober: &mut Prober) -> bool {
    let is_lost = tokio::select! {
        () = sleep_until(schedule.next()) => false,
        () = prober.wait_for_close() => true,
    };

    if is_lost {
        schedule.on_connection_closed(Instant::now());
        sleep_until(schedule.next()).await;
    } else {
        schedule.reset_backoff();
    }
    is_lost
}

/// What a task keeps between its probes.
struct State {
    health: Health,
    threshold: Threshold,
    schedule: Schedule,
    first_probe: Instant,
    /// Why the last probe could not run. It is logged only once.
    local_error: Option<String>,
}

impl State {
    fn new(how: &HealthCheck, health: Health, position: u32) -> Self {
        let delay = if how.held { phase(how.period) } else { STAGGER * position };
        let first_probe = Instant::now() + delay;
        Self {
            threshold: Threshold::new(health.up, how.fall, how.rise),
            health,
            schedule: Schedule::new(how.period, first_probe),
            first_probe,
            local_error: None,
        }
    }

    /// Stores a probe's error, or clears the last one. Returns false if the outcome does not count.
    fn record_error(&mut self, check: &Check, outcome: Outcome) -> bool {
        self.health.error = match outcome {
            Outcome::Passed => None,
            Outcome::Failed { error, .. } => Some(error),
            Outcome::CouldNotRun(error) if self.health.is_pending() => Some(error),
            Outcome::CouldNotRun(error) => {
                if self.local_error.as_ref() != Some(&error) {
                    warn!(%error, "{check} could not run; keeping its last result");
                    self.local_error = Some(error);
                }
                return false;
            }
        };
        self.local_error = None;
        true
    }

    /// Marks the backend up or down after the probe that began at `started`.
    fn update_health(&mut self, how: &HealthCheck, started: Instant, is_refused: bool) {
        let passed = self.health.error.is_none();
        // During probation, each result applies at once, without the thresholds.
        if !self.health.sure && !how.held {
            self.threshold = Threshold::new(passed, how.fall, how.rise);
            self.health.up = passed;
            self.health.sure = passed || started > self.first_probe + PROBATION;
            return;
        }

        self.health.sure |= passed;
        let change =
            if is_refused { self.threshold.force_down() } else { self.threshold.record(passed) };
        let Some(change) = change else { return };

        self.health.up = change == Change::Up;
        self.health.sure = true;
        self.health.since = Instant::now();
        if self.health.up {
            self.schedule.recovered();
        }
    }

    /// Applies the period for the backend's new state. A held check keeps its schedule.
    fn reschedule(&mut self, check: &Check, started: Instant) {
        let how = &check.how;
        if how.held {
            return;
        }

        let is_from_end = how.options.as_ref().is_some_and(|options| options.is_period_from_end);
        let from = if is_from_end { Instant::now() } else { started };
        self.schedule = Schedule::new(how.period, from + period(check, &self.health));
    }
}

fn has_new_state(check: &Check, before: &Health, after: &Health) -> bool {
    before.up != after.up
        || before.is_pending() != after.is_pending()
        || (before.sure != after.sure && !check.how.held)
}

fn period(check: &Check, health: &Health) -> Duration {
    let period = period_after(&check.how, health.up, health.error.is_none());
    if health.sure { period } else { period.min(PROBATION_PERIOD) }
}

/// The time until the next check, given the backend's state and its last result.
pub(crate) fn period_after(how: &HealthCheck, is_up: bool, has_passed: bool) -> Duration {
    let Some(options) = &how.options else {
        return how.period;
    };

    match (is_up, has_passed) {
        (true, true) => how.period,
        (false, false) => options.down_period.unwrap_or(how.period),
        _ => options.fast_period.unwrap_or(how.period),
    }
}

fn log_change(check: &Check, before: &Health, health: &Health, is_refused: bool) {
    let was_up = before.up || before.is_pending();
    if health.up == was_up {
        return;
    }

    let is_first = !before.sure && !check.how.held;
    match &health.error {
        Some(error) if is_refused => warn!(%error, "backend is down: {check} was refused"),
        Some(error) if is_first => warn!(%error, "backend is down: {check} failed"),
        Some(error) => warn!(%error, "backend is down: {check} failed {} times", check.how.fall),
        None if is_first => info!("backend is up: {check} succeeded"),
        None => info!("backend is up: {check} succeeded {} times", check.how.rise),
    }
}

/// A random part of the period, so that all nodes do not probe an API server together.
fn phase(period: Duration) -> Duration {
    let random = RandomState::new().hash_one(0) >> 40;
    period.mul_f64(random as f64 / f64::from(1 << 24))
}
