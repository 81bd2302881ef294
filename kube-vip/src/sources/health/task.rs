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

/// Probes one backend and publishes its health, until the task is aborted. `start_index` is this
/// check's index among those that start together.
pub(super) async fn run(
    check: Check,
    health: Health,
    start_index: u32,
    healths: watch::Sender<Healths>,
    unreachable: watch::Sender<BTreeSet<Check>>,
    probe_permits: Arc<Semaphore>,
    in_progress: Arc<RwLock<()>>,
) {
    let how = &check.how;
    // The check of an API server holds its connection open between probes, to notice at once when the server stops.
    let holds_connection = how.held;
    let mut prober = Prober::new(&check);
    let mut state = State::new(how, health, start_index);

    loop {
        let was_closed_while_idle = wait_for_turn(&mut state.schedule, &mut prober).await;
        let Ok(_permit) = probe_permits.acquire().await else { return };

        // When the agent exits, it waits for the read locks on `in_progress`. A probe keeps its lock until its
        // connection is closed, but only if that is expected to happen soon.
        let is_known_healthy = state.health.sure && state.health.error.is_none();
        let delays_exit = is_known_healthy && !holds_connection;
        let exit_guard = delays_exit.then_some(Arc::clone(&in_progress).read_owned().await);

        let started = Instant::now();
        let had_connection = prober.has_open_connection();
        let outcome = prober.probe().await;
        prober.hold_until_closed(exit_guard);

        let is_refused =
            holds_connection && matches!(outcome, Outcome::Failed { is_refused: true, .. });
        let failed_without_refusal = matches!(outcome, Outcome::Failed { is_refused: false, .. });
        let failed_to_connect = matches!(outcome, Outcome::Failed { is_unreachable: true, .. });

        // A server that is shutting down may accept one more connection and close it without responding. A periodic
        // probe can run into that before the loss of the held connection is noticed.
        let was_closed_during_probe =
            had_connection && !prober.has_open_connection() && started.elapsed() < how.timeout;
        let was_closed = was_closed_while_idle || was_closed_during_probe;
        let is_server_stopping = was_closed && failed_without_refusal;
        state.schedule.probed(started, is_refused || is_server_stopping);

        let before = state.health.clone();
        let is_conclusive = state.record_error(&check, outcome);
        if !is_conclusive {
            continue;
        }
        state.update_health(how, &before, started, is_refused);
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

/// Stores the new health of `check` in `healths`, and lists the check in `unreachable` while its backend is down and
/// accepts no connections. Wakes the receivers only for a change that matters.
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
        has_new_reachability || is_significant_change(check, before, after)
    });
}

/// Waits until the next probe is due. If the prober keeps a connection open and the server closes it, the probe is
/// brought forward. Returns whether that has happened.
async fn wait_for_turn(schedule: &mut Schedule, prober: &mut Prober) -> bool {
    let was_closed = tokio::select! {
        () = sleep_until(schedule.next()) => false,
        () = prober.wait_for_close() => true,
    };

    if was_closed {
        schedule.on_connection_closed(Instant::now());
        sleep_until(schedule.next()).await;
    } else {
        schedule.reset_backoff();
    }
    was_closed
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
    /// Schedules the first probe. `start_index` is the check's index among those that start together.
    fn new(how: &HealthCheck, health: Health, start_index: u32) -> Self {
        // A check that holds its connection open is for an API server, which all nodes should not probe together.
        let delay = if how.held { random_delay_within(how.period) } else { STAGGER * start_index };
        let first_probe = Instant::now() + delay;
        Self {
            threshold: Threshold::new(health.up, how.fall, how.rise),
            health,
            schedule: Schedule::new(how.period, first_probe),
            first_probe,
            local_error: None,
        }
    }

    /// Stores a probe's error, or clears the last one if the probe has passed.
    ///
    /// Returns false if the outcome must be ignored: a problem on this host has prevented the probe, and there is an
    /// earlier result to keep.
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

    /// Marks the backend up or down after the probe that began at `started`. Also sets `health.sure` once there are
    /// enough results to rely on.
    fn update_health(
        &mut self,
        how: &HealthCheck,
        before: &Health,
        started: Instant,
        is_refused: bool,
    ) {
        let passed = self.health.error.is_none();

        // In HAProxy, even a new backend needs `rise` successes once it has failed. Checks with its timing do the same.
        let needs_rise = passed && before.error.is_some() && is_period_from_end(how);

        // The thresholds do not apply to a new backend, which may still be starting. That ends with its first success,
        // or when it still fails after `PROBATION`.
        if is_on_probation(how, &self.health) && !needs_rise {
            self.threshold = Threshold::new(passed, how.fall, how.rise);
            self.health.up = passed;
            self.health.sure = passed || started > self.first_probe + PROBATION;
            return;
        }

        // From here on, the state is reliable after any success, or once it has changed.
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

    /// Schedules the next probe with the period that suits the backend's new state. A check that holds its connection
    /// open between probes keeps its schedule.
    fn reschedule(&mut self, check: &Check, started: Instant) {
        let how = &check.how;
        if how.held {
            return;
        }

        let from = if is_period_from_end(how) { Instant::now() } else { started };
        self.schedule = Schedule::new(how.period, from + period(check, &self.health));
    }
}

fn is_period_from_end(how: &HealthCheck) -> bool {
    how.options.as_ref().is_some_and(|options| options.is_period_from_end)
}

/// Whether a backend is so new that each probe result applies at once, without the `rise` and `fall` thresholds.
///
/// That lasts until its state is reliable (`sure`). A check that holds its connection open starts as up instead, and
/// always applies the thresholds.
fn is_on_probation(how: &HealthCheck, health: &Health) -> bool {
    !health.sure && !how.held
}

/// Whether the receivers must be woken: the backend has gone up or down, has got its first result, or has ended its
/// probation, so that the thresholds now apply.
fn is_significant_change(check: &Check, before: &Health, after: &Health) -> bool {
    before.up != after.up
        || before.is_pending() != after.is_pending()
        || is_on_probation(&check.how, before) != is_on_probation(&check.how, after)
}

/// Returns the time until the next probe. It is capped while there are too few results to rely on (`!health.sure`).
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
        // The last result contradicts the state, so the backend may be about to go up or down.
        _ => options.fast_period.unwrap_or(how.period),
    }
}

/// Logs that the backend has gone up or down. A new backend whose first probe passes is not logged.
fn log_change(check: &Check, before: &Health, health: &Health, is_refused: bool) {
    let was_up = before.up || before.is_pending();
    if health.up == was_up {
        return;
    }

    // During a new backend's probation, one result is enough to change its state.
    let took_one_probe = is_on_probation(&check.how, before);
    match &health.error {
        Some(error) if is_refused => warn!(%error, "backend is down: {check} was refused"),
        Some(error) if took_one_probe => warn!(%error, "backend is down: {check} failed"),
        Some(error) => warn!(%error, "backend is down: {check} failed {} times", check.how.fall),
        None if took_one_probe => info!("backend is up: {check} succeeded"),
        None => info!("backend is up: {check} succeeded {} times", check.how.rise),
    }
}

/// Returns a random duration that is shorter than `period`.
fn random_delay_within(period: Duration) -> Duration {
    const RANDOM_BITS: u32 = 24;

    let random = RandomState::new().hash_one(0) >> (u64::BITS - RANDOM_BITS);
    let fraction = random as f64 / f64::from(1_u32 << RANDOM_BITS);
    period.mul_f64(fraction)
}
