//! Runs periodic health checks against backends.
//!
//! Each distinct check has one task. A backend gets no connections before its first result, unless the previous agent
//! left a verdict. Local problems (no file descriptors, an unreadable CA file, CPU starvation) count as neither success
//! nor failure.
//!
//! A `held` check is for API servers. It starts as up, and keeps its connection open between probes. It probes early
//! when the server closes the connection, and marks the backend down as soon as a connection is refused.

pub(crate) mod api_server;
mod connect;
mod databases;
mod dialogue;
mod http;
mod probe;
mod processes;
pub(crate) mod saved;
mod schedule;
mod stream;
mod task;
mod threshold;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{RwLock, Semaphore, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};

pub(crate) use self::connect::half_open;
#[cfg(feature = "testing")]
pub(crate) use self::http::status as http_status;
pub(crate) use self::probe::{Outcome, Prober};
use self::saved::Verdicts;
pub(crate) use self::task::period_after;
pub(crate) use self::threshold::Threshold;
use crate::view::{Check, Health};

/// Each probe needs a socket, and the agent has about a thousand file descriptors. If thousands of backends hang at
/// once, probes are delayed.
const MAX_CONCURRENT_PROBES: usize = 512;

/// How long a shutdown waits for the probes in progress.
const FINISH_TIMEOUT: Duration = Duration::from_secs(1);

/// The current result of each health check.
pub(crate) type Healths = BTreeMap<Check, Health>;

/// The running checks.
pub(crate) struct Checks {
    healths: watch::Sender<Healths>,
    /// Changes only while `healths` is locked, whose receivers are notified.
    unreachable: watch::Sender<BTreeSet<Check>>,
    probe_permits: Arc<Semaphore>,
    /// Each probe holds a read lock.
    in_progress: Arc<RwLock<()>>,
    tasks: BTreeMap<Check, AbortHandle>,
}

impl Default for Checks {
    fn default() -> Self {
        let probe_permits = Arc::new(Semaphore::new(MAX_CONCURRENT_PROBES));
        Self {
            healths: watch::Sender::default(),
            unreachable: watch::Sender::default(),
            probe_permits,
            in_progress: Arc::default(),
            tasks: BTreeMap::new(),
        }
    }
}

impl Checks {
    pub(crate) fn subscribe(&self) -> watch::Receiver<Healths> {
        self.healths.subscribe()
    }

    /// The checks whose backend is down because it accepts no connections.
    pub(crate) fn unreachable(&self) -> BTreeSet<Check> {
        self.unreachable.borrow().clone()
    }

    /// Stops all health checks. First waits up to [`FINISH_TIMEOUT`] for the probes in progress, which each hold a read
    /// lock, because servers log a connection that breaks off.
    pub(crate) async fn finish(self) {
        let in_progress = Arc::clone(&self.in_progress);
        let _blocks_new_probes = timeout(FINISH_TIMEOUT, in_progress.write()).await;
        drop(self);
    }

    /// Starts and stops tasks so that exactly the `wanted` health checks run. On return, each of them has a state.
    /// `saved` has the results that the previous agent left behind.
    pub(crate) fn set(&mut self, wanted: &BTreeSet<Check>, saved: &Verdicts) {
        let now = Instant::now();
        for (_, task) in self.tasks.extract_if(.., |check, _| !wanted.contains(check)) {
            task.abort();
        }

        // `send_if_modified` serves as a lock here, so that a new task cannot publish before its entry exists.
        let sender = self.healths.clone();
        sender.send_if_modified(|healths| {
            // A new check may continue from the result of one that it replaces.
            let ended: Healths =
                healths.extract_if(.., |check, _| !wanted.contains(check)).collect();
            let earlier_results = EarlierResults::new(&ended, saved);

            let added: Vec<_> =
                wanted.iter().filter(|check| !self.tasks.contains_key(check)).collect();
            // A new check is listed as unreachable if the one that it replaces could not connect to its backend.
            self.unreachable.send_modify(|checks| update_unreachable(checks, wanted, &added));

            // The index staggers the first probes of the new checks.
            for (start_index, check) in (0..).zip(added) {
                let health = earlier_results.initial_health(check, now);
                self.spawn_task(check, health.clone(), start_index);
                healths.insert(check.clone(), health);
            }

            // Do not wake the receivers. Each task does that when it has a result.
            false
        });
    }

    /// Starts the task that runs `check`, from the state `health`. `start_index` numbers the checks that start
    /// together, to stagger their first probes.
    fn spawn_task(&mut self, check: &Check, health: Health, start_index: u32) {
        let task = task::run(
            check.clone(),
            health,
            start_index,
            self.healths.clone(),
            self.unreachable.clone(),
            Arc::clone(&self.probe_permits),
            Arc::clone(&self.in_progress),
        );
        self.tasks.insert(check.clone(), tokio::spawn(task).abort_handle());
    }
}

/// The earlier results from which new checks start.
struct EarlierResults<'a> {
    /// The checks that have just ended, by [`Check::question`].
    ended: BTreeMap<String, &'a Health>,
    /// Whether each backend has passed all of its checks that have just ended.
    was_up: BTreeMap<SocketAddr, bool>,
    saved: &'a Verdicts,
}

impl<'a> EarlierResults<'a> {
    /// Indexes the last results of the checks that have just `ended`, by what they probed and by their backend. `saved`
    /// has the verdicts that the previous agent on this host has written to disk.
    fn new(ended: &'a Healths, saved: &'a Verdicts) -> Self {
        let mut results = Self { ended: BTreeMap::new(), was_up: BTreeMap::new(), saved };
        for (check, health) in ended {
            // `question` returns a text that identifies what the check probes, regardless of its timing.
            let probe_key = check.question();
            results.ended.insert(probe_key, health);

            // A backend was up only if all of its checks passed.
            let was_up = results.was_up.entry(check.backend).or_insert(true);
            *was_up &= health.up;
        }
        results
    }

    /// Returns the state in which a new health check starts. It continues from a check that has just ended and probed
    /// the same thing, or else from the result that the previous agent has saved.
    ///
    /// Without either, the backend starts as down. There are two exceptions: an API server, and a backend whose old
    /// checks were all passing when they ended.
    fn initial_health(&self, check: &Check, now: Instant) -> Health {
        // The key identifies what is probed, so a match means that only the timing or thresholds have changed.
        let probe_key = check.question();
        if let Some(health) = self.ended.get(&probe_key) {
            return Health::clone(health);
        }

        // An API server counts as up until a probe fails. Only its check holds the connection open between probes.
        let presumed_up = Health::unknown(now);
        let holds_connection = check.how.held;
        if holds_connection {
            return presumed_up;
        }

        // The previous agent saved only reliable (`sure`) verdicts, with an error if the backend was down.
        if let Some(error) = self.saved.get(&probe_key) {
            return Health { up: error.is_none(), sure: true, error: error.clone(), ..presumed_up };
        }

        // A backend whose check is edited stays in use until the first result, unless some old check failed it.
        let was_up = self.was_up.get(&check.backend) == Some(&true);
        Health { up: was_up, ..presumed_up }
    }
}

/// Updates the set of checks whose backend is `unreachable`, after the configured checks have changed to `wanted`.
///
/// Checks that are no longer wanted leave the set. An `added` check joins it if it probes the same thing as a check
/// that has left. [`Check::question`] returns a key for what a check probes.
fn update_unreachable(
    unreachable: &mut BTreeSet<Check>,
    wanted: &BTreeSet<Check>,
    added: &[&Check],
) {
    let ended = unreachable.extract_if(.., |check| !wanted.contains(check));
    let ended_probe_keys: BTreeSet<String> = ended.map(|check| check.question()).collect();

    for &check in added {
        if ended_probe_keys.contains(&check.question()) {
            unreachable.insert(check.clone());
        }
    }
}

impl Drop for Checks {
    fn drop(&mut self) {
        for task in self.tasks.values() {
            task.abort();
        }
    }
}

#[cfg(test)]
mod tests;
