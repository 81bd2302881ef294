//! Cluster-wide backend readiness by majority vote. No I/O.
//!
//! Each host runs health checks and reports the results ([`HealthReporter`]). The leader aggregates them
//! ([`HealthAggregator`]) and commits changes to the Raft log, from which all hosts build their tables. Grants do not
//! depend on this.
//!
//! A backend is identified by its health check key, such as `tcp://10.1.0.1:80`, so identical checks on different
//! hosts are counted together.

mod aggregator;
mod reporter;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

pub use kube_vip_types::quorum::CheckResult;
use serde::{Deserialize, Serialize};

pub use aggregator::HealthAggregator;
pub use reporter::HealthReporter;

/// Backend readiness by health check key.
pub type Verdicts = BTreeMap<String, bool>;

/// A health report: the changes since the last one that the leader acknowledged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthReport {
    /// Session ID, which changes on a restart or full resync. The leader then discards the host's earlier reports.
    pub life: u64,
    /// The last sequence number that the leader acknowledged.
    pub after: u64,
    /// This report covers all changes up to this sequence number.
    pub until: u64,
    /// The host's newest sequence number, which may be beyond this report.
    pub newest: u64,
    /// Backend key and result, by sequence number. `None` means that the check was removed.
    pub changes: BTreeMap<u64, (String, Option<CheckResult>)>,
}

impl HealthReport {
    /// Whether this report and all earlier ones are empty, because the host has never had a health check result.
    pub fn is_empty(&self) -> bool {
        // Changes are numbered from 1.
        let newest_sequence_number = self.newest;
        newest_sequence_number == 0
    }
}

/// Number of live hosts with each health check result for one backend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Count {
    pub up: usize,
    pub down: usize,
    /// Hosts that are undecided or have not reported yet.
    pub unsure: usize,
}

impl Count {
    /// Decides a backend's readiness from these counts: it is ready unless more than half of the hosts report it down.
    /// Returns `was_ready` while undecided hosts could change the result.
    pub fn is_ready(self, was_ready: bool) -> bool {
        let all = self.up + self.down + self.unsure;
        let has_majority_down = 2 * self.down > all;
        let may_get_majority_down = 2 * (self.down + self.unsure) > all;
        if has_majority_down {
            false
        } else if may_get_majority_down {
            was_ready
        } else {
            true
        }
    }

    fn add(&mut self, result: CheckResult) {
        match result {
            CheckResult::Up => self.up += 1,
            CheckResult::Unsure => self.unsure += 1,
            CheckResult::Down => self.down += 1,
        }
    }
}
