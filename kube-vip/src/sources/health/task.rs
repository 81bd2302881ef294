//! Probes one backend, and turns the results into its state.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedRwLockReadGuard, RwLock, Semaphore, watch};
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

/// Probes one backend and publishes its health in `healths` and `unreachable`, until the task is aborted.
///
/// `health` is the initial state, and `start_index` this check's index among those that start together. `probe_permits`
/// limits the concurrent probes of all checks. Probes hold a read lock on `in_progress`, which delays the agent's exit.
pub(super) async fn run(
    check: Check,
    health: Health,
    start_index: u32,
    healths: watch::Sender<Healths>,
    unreachable: watch::Sender<BTreeSet<Check>>,
    probe_permits: Arc<Semaphore>,
    in_progress: Arc<RwLock<()>>,
) {
    let settings = &check.how;
    let mut prober = Prober::new(&check);
    let mut state = State::new(settings, health, start_index);

    loop {
        // A check may keep its connection open between probes. If the server closes it, the wait ends early.
        let was_closed_while_idle = wait_for_turn(&mut state.schedule, &mut prober).await;
        let Ok(_permit) = probe_permits.acquire().await else { return };
        // The settings and the health tell whether this probe will end soon enough for the agent to wait for it.
        let exit_guard = delay_exit(&in_progress, settings, &state.health).await;

        let ProbeReport {
            started,
            outcome,
            has_server_stopped,
            is_server_stopping,
            failed_to_connect,
        } = run_probe(&mut prober, settings, was_closed_while_idle, exit_guard).await;
        // Schedule the next probe, sooner if the server may be restarting. `reschedule` below can replace this schedule
        // once the backend's new state is known.
        let may_be_restarting = has_server_stopped || is_server_stopping;
        state.schedule.schedule_next(started, may_be_restarting);

        let before = state.health.clone();
        // A probe is inconclusive if a problem on this host has prevented it.
        let is_conclusive = state.record_outcome(&check, outcome);
        if !is_conclusive {
            continue;
        }
        state.update_health(settings, &before, started, has_server_stopped);
        state.reschedule(&check, started);

        log_change(&check, &before, &state.health, has_server_stopped);
        let transition = Transition { before: &before, after: &state.health, failed_to_connect };
        publish(&check, &transition, &healths, &unreachable);
    }
}

/// Takes a read lock on `in_progress`, which keeps the agent from exiting in the middle of a probe. Once the agent is
/// exiting, it holds the write lock, so no new probe gets past this call.
///
/// Returns the lock only if the probe's connection is expected to close soon: the backend is healthy, and the check
/// does not keep its connection open. Otherwise the agent need not wait for the probe.
async fn delay_exit(
    in_progress: &Arc<RwLock<()>>,
    settings: &HealthCheck,
    health: &Health,
) -> Option<OwnedRwLockReadGuard<()>> {
    let has_enough_results = health.sure;
    let is_known_healthy = has_enough_results && health.error.is_none();
    let holds_connection = settings.held;

    let guard = Arc::clone(in_progress).read_owned().await;
    (is_known_healthy && !holds_connection).then_some(guard)
}

/// The outcome of a probe, and what it shows about the server.
struct ProbeReport {
    started: Instant,
    outcome: Outcome,
    /// The server has refused the connection. This is set only for a check that holds its connection open.
    has_server_stopped: bool,
    /// The server has closed the held connection, and then failed the probe without refusing it.
    is_server_stopping: bool,
    failed_to_connect: bool,
}

/// Probes a backend once, and looks for signs that the server has stopped or is stopping. `exit_guard` is kept until
/// the probe's connection is closed.
///
/// The check of an API server holds its connection open between probes, to notice at once when the server stops.
/// `was_closed_while_idle` says that the server has closed it since the last probe.
async fn run_probe(
    prober: &mut Prober,
    settings: &HealthCheck,
    was_closed_while_idle: bool,
    exit_guard: Option<OwnedRwLockReadGuard<()>>,
) -> ProbeReport {
    let started = Instant::now();
    let had_connection = prober.has_open_connection();
    let outcome = prober.probe().await;
    prober.hold_until_closed(exit_guard);

    // Only for a check that holds its connection does one refusal mean that the server has stopped. Other checks count
    // it as an ordinary failure.
    let holds_connection = settings.held;
    let has_server_stopped =
        holds_connection && matches!(outcome, Outcome::Failed { is_refused: true, .. });
    let failed_without_refusal = matches!(outcome, Outcome::Failed { is_refused: false, .. });
    let failed_to_connect = matches!(outcome, Outcome::Failed { is_unreachable: true, .. });

    // A server that is shutting down may accept one more connection and close it without responding. A periodic probe
    // can run into that before the loss of the held connection is noticed.
    let has_lost_connection = had_connection && !prober.has_open_connection();
    // If the probe has timed out, this host has dropped the connection itself.
    let was_closed_during_probe = has_lost_connection && started.elapsed() < settings.timeout;
    let was_closed = was_closed_while_idle || was_closed_during_probe;
    // A server that refuses connections is no longer stopping: it has stopped.
    let is_server_stopping = was_closed && failed_without_refusal;

    ProbeReport { started, outcome, has_server_stopped, is_server_stopping, failed_to_connect }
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
    fn new(settings: &HealthCheck, health: Health, start_index: u32) -> Self {
        // A check that holds its connection open is for an API server, which all nodes should not probe together.
        let holds_connection = settings.held;
        let delay = if holds_connection {
            settings.period.mul_f64(fastrand::f64())
        } else {
            STAGGER * start_index
        };
        let first_probe = Instant::now() + delay;

        Self {
            threshold: Threshold::new(health.up, settings.fall, settings.rise),
            health,
            schedule: Schedule::new(settings.period, first_probe),
            first_probe,
            local_error: None,
        }
    }

    /// Stores a probe's error, or clears the last one if the probe has passed.
    ///
    /// Returns false if the outcome must be ignored: a problem on this host has prevented the probe, and there is an
    /// earlier result to keep.
    fn record_outcome(&mut self, check: &Check, outcome: Outcome) -> bool {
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

    /// Marks the backend up or down after the probe that began at `started`, whose error is already in `self.health`.
    /// `before` is the health before that probe.
    ///
    /// Also sets `health.sure` once there are enough results to rely on the state. `has_server_stopped` overrides the
    /// `fall` threshold.
    fn update_health(
        &mut self,
        settings: &HealthCheck,
        before: &Health,
        started: Instant,
        has_server_stopped: bool,
    ) {
        let passed = self.health.error.is_none();

        // One option makes a check behave like HAProxy's, in two ways. The period counts from the end of each probe.
        // And a new backend that has failed needs `rise` successes instead of one.
        let imitates_haproxy = is_period_from_end(settings);
        let needs_rise = imitates_haproxy && passed && before.error.is_some();

        if is_on_probation(settings, &self.health) && !needs_rise {
            // A new backend may still be starting, so each result applies at once. This probation ends with the
            // backend's first success, or when it still fails after `PROBATION`.
            self.threshold = Threshold::new(passed, settings.fall, settings.rise);
            self.health.up = passed;
            self.health.sure = passed || started > self.first_probe + PROBATION;
        } else {
            self.apply_thresholds(passed, has_server_stopped);
        }
    }

    /// Counts a probe's result towards the `rise` or `fall` threshold, and marks the backend up or down once that is
    /// reached. With `has_server_stopped`, it is down at once.
    ///
    /// The state counts as reliable (`sure`) after any success, or once it has changed.
    fn apply_thresholds(&mut self, passed: bool, has_server_stopped: bool) {
        self.health.sure |= passed;
        let change = if has_server_stopped {
            self.threshold.force_down()
        } else {
            self.threshold.record(passed)
        };
        let Some(change) = change else { return };

        self.health.up = change == Change::Up;
        self.health.sure = true;
        self.health.since = Instant::now();
        if self.health.up {
            self.schedule.end_fast_probing();
        }
    }

    /// Schedules the next probe with the period that suits the backend's new state. A check that holds its connection
    /// open between probes keeps its schedule.
    fn reschedule(&mut self, check: &Check, started: Instant) {
        let settings = &check.how;
        let holds_connection = settings.held;
        if holds_connection {
            return;
        }

        // The period counts from the start of the probe or, as in HAProxy, from its end.
        let period_start = if is_period_from_end(settings) { Instant::now() } else { started };
        // The backend's state decides when the next probe runs. The schedule's base period stays the configured one.
        let next_probe = period_start + period_for_state(check, &self.health);
        self.schedule = Schedule::new(settings.period, next_probe);
    }
}

fn is_period_from_end(settings: &HealthCheck) -> bool {
    settings.options.as_ref().is_some_and(|options| options.is_period_from_end)
}

/// Whether a backend is so new that each probe result applies at once, without the `rise` and `fall` thresholds.
///
/// That lasts until there are enough results to rely on its state. A check that holds its connection open has no
/// probation: its backend starts as up, and the thresholds apply from the first probe.
fn is_on_probation(settings: &HealthCheck, health: &Health) -> bool {
    let has_enough_results = health.sure;
    let holds_connection = settings.held;
    !has_enough_results && !holds_connection
}

/// Whether the receivers must be woken: the backend has gone up or down, has got its first result, or has ended its
/// probation. That is the initial phase, in which one probe is enough to change its state.
fn is_significant_change(check: &Check, before: &Health, after: &Health) -> bool {
    let settings = &check.how;
    before.up != after.up
        || before.is_pending() != after.is_pending()
        || is_on_probation(settings, before) != is_on_probation(settings, after)
}

/// Returns the time until the next probe. It is capped while there are too few results to rely on (`!health.sure`).
fn period_for_state(check: &Check, health: &Health) -> Duration {
    let period = period_after(&check.how, health.up, health.error.is_none());
    if health.sure { period } else { period.min(PROBATION_PERIOD) }
}

/// The time until the next check, given the backend's state and its last result.
pub(crate) fn period_after(settings: &HealthCheck, is_up: bool, has_passed: bool) -> Duration {
    let Some(options) = &settings.options else {
        return settings.period;
    };

    match (is_up, has_passed) {
        (true, true) => settings.period,
        (false, false) => options.down_period.unwrap_or(settings.period),
        // The last result contradicts the state, so the backend may be about to go up or down.
        _ => options.fast_period.unwrap_or(settings.period),
    }
}

/// Logs that the backend has gone up or down. A new backend whose first probe passes is not logged.
fn log_change(check: &Check, before: &Health, after: &Health, has_server_stopped: bool) {
    let was_up = before.up || before.is_pending();
    if after.up == was_up {
        return;
    }

    // During a new backend's probation, one result is enough to change its state.
    let took_one_probe = is_on_probation(&check.how, before);
    match &after.error {
        Some(error) if has_server_stopped => warn!(%error, "backend is down: {check} was refused"),
        Some(error) if took_one_probe => warn!(%error, "backend is down: {check} failed"),
        Some(error) => warn!(%error, "backend is down: {check} failed {} times", check.how.fall),
        None if took_one_probe => info!("backend is up: {check} succeeded"),
        None => info!("backend is up: {check} succeeded {} times", check.how.rise),
    }
}
