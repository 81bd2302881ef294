//! Runs periodic health checks against backends.
//!
//! Each distinct check has one task. Backends start as up, so restarting the agent drops no working backend. Local
//! problems (no file descriptors, an unreadable CA file, CPU starvation) count as neither success nor failure.
//!
//! A `held` check keeps its connection open between probes. It probes early when the server closes the connection,
//! and marks the backend down as soon as a connection is refused.

mod http;
mod probe;
mod schedule;
mod threshold;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep_until};
use tracing::{info, warn};

#[cfg(feature = "testing")]
pub(crate) use self::http::status as http_status;
pub(crate) use self::probe::{Outcome, Prober, connect};
use self::schedule::Schedule;
use self::threshold::Change;
pub(crate) use self::threshold::Threshold;
use crate::view::{Check, Health};

/// Each probe needs a socket, and the agent has about a thousand file descriptors. If thousands of backends hang at
/// once, probes are delayed.
const MAX_CONCURRENT_PROBES: usize = 512;

/// The current result of each health check.
pub type Healths = BTreeMap<Check, Health>;

/// Runs the wanted checks until all receivers are dropped. Receivers are notified when a backend goes up or down.
pub fn follow(mut wanted: watch::Receiver<BTreeSet<Check>>) -> watch::Receiver<Healths> {
    let (healths, receiver) = watch::channel(Healths::new());
    let mut watchers = Watchers {
        healths: Arc::new(healths),
        slots: Arc::new(Semaphore::new(MAX_CONCURRENT_PROBES)),
        tasks: BTreeMap::new(),
    };
    tokio::spawn(async move {
        let healths = Arc::clone(&watchers.healths);
        loop {
            let now = wanted.borrow_and_update().clone();
            watchers.want(&now);
            tokio::select! {
                () = healths.closed() => return,
                changed = wanted.changed() => if changed.is_err() { return },
            }
        }
    });
    receiver
}

struct Watchers {
    healths: Arc<watch::Sender<Healths>>,
    slots: Arc<Semaphore>,
    tasks: BTreeMap<Check, AbortHandle>,
}

impl Watchers {
    /// Starts and stops check tasks to match `wanted`.
    fn want(&mut self, wanted: &BTreeSet<Check>) {
        let mut before = BTreeMap::new();
        self.tasks.retain(|check, task| {
            let stays = wanted.contains(check);
            if !stays {
                task.abort();
                let health = self.healths.borrow().get(check).cloned();
                before.extend(health.map(|health| (probe_key(check), health)));
            }
            stays
        });
        let now = Instant::now();
        let mut new = Healths::new();
        for check in wanted.iter().filter(|check| !self.tasks.contains_key(check)) {
            // Keep the health state if only the check's timing or thresholds changed.
            let known = before.get(&probe_key(check)).cloned();
            new.insert(check.clone(), known.unwrap_or_else(|| Health::unknown(now)));
        }
        let started: Vec<_> =
            new.iter().map(|(check, health)| (check.clone(), health.up)).collect();
        self.healths.send_if_modified(|healths| {
            healths.retain(|check, _| wanted.contains(check));
            healths.extend(new);
            false
        });
        for (check, up) in started {
            let watch =
                run_check(check.clone(), up, Arc::clone(&self.healths), Arc::clone(&self.slots));
            self.tasks.insert(check, tokio::spawn(watch).abort_handle());
        }
    }
}

impl Drop for Watchers {
    fn drop(&mut self) {
        self.tasks.values().for_each(AbortHandle::abort);
    }
}

/// Identifies a check by address and probe, ignoring its timing.
fn probe_key(check: &Check) -> (std::net::SocketAddr, crate::config::Probe) {
    (check.address(), check.how.probe.clone())
}

/// Probes one backend until the task is aborted.
async fn run_check(
    check: Check,
    up: bool,
    healths: Arc<watch::Sender<Healths>>,
    slots: Arc<Semaphore>,
) {
    let mut prober = Prober::new(&check);
    let mut tally = Threshold::new(up, check.how.fall, check.how.rise);
    let mut pace = Schedule::new(check.how.period, Instant::now() + phase(check.how.period));
    let mut local_error = None;
    loop {
        let is_lost = tokio::select! {
            () = sleep_until(pace.next()) => false,
            () = prober.lost() => true,
        };
        if is_lost {
            pace.lost(Instant::now());
            sleep_until(pace.next()).await;
        } else {
            pace.kept();
        }
        let Ok(_permit) = slots.acquire().await else { return };
        let (started, was_held) = (Instant::now(), prober.is_holding());
        let outcome = prober.probe().await;
        let is_refused = check.how.held && matches!(outcome, Outcome::Refused(_));
        // A server that is shutting down may accept one more connection and close it without responding. A periodic
        // probe can run into that before the loss of the held connection is noticed.
        let is_dropped = was_held && !prober.is_holding() && started.elapsed() < check.how.timeout;
        let is_ending = (is_lost || is_dropped) && matches!(outcome, Outcome::Failed(_));
        pace.probed(started, is_refused || is_ending);
        let error = match outcome {
            Outcome::Passed => None,
            Outcome::Failed(error) | Outcome::Refused(error) => Some(error),
            Outcome::Unknown(error) => {
                if local_error.as_ref() != Some(&error) {
                    warn!(%error, "{check} could not run; keeping its last result");
                    local_error = Some(error);
                }
                continue;
            }
        };
        local_error = None;
        let change = if is_refused { tally.force_down() } else { tally.take(error.is_none()) };
        if change == Some(Change::Up) {
            pace.recovered();
        }
        match (change, &error) {
            (Some(Change::Down), Some(error)) if is_refused => {
                warn!(%error, "backend is down: {check} was refused");
            }
            (Some(Change::Down), Some(error)) => {
                warn!(%error, "backend is down: {check} failed {} times", check.how.fall);
            }
            (Some(Change::Up), _) => {
                info!("backend is up: {check} succeeded {} times", check.how.rise);
            }
            _ => {}
        }
        healths.send_if_modified(|healths| {
            let Some(health) = healths.get_mut(&check) else { return false };
            let was_unreachable = health.is_unreachable();
            health.sure |= error.is_none() || change.is_some();
            health.error = error;
            if change.is_some() {
                health.up = change == Some(Change::Up);
                health.since = Instant::now();
            }
            change.is_some() || was_unreachable != health.is_unreachable()
        });
    }
}

/// A random part of the period, so that thousands of probes do not go out together.
fn phase(period: Duration) -> Duration {
    let random = RandomState::new().hash_one(0) >> 40;
    period.mul_f64(random as f64 / f64::from(1 << 24))
}

#[cfg(test)]
mod tests;
