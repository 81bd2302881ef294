//! Builds incremental health reports for the leader.

use std::collections::BTreeMap;

use super::{CheckResult, HealthReport};
use crate::cluster::LeaderTerm;

/// Maximum changes per report, about 20 KiB.
const MAX_CHANGES: usize = 256;

/// Local health check results with sequence numbers. Each report holds the unacknowledged changes, so lost ones are
/// resent and a new leader receives all.
#[derive(Clone, Debug)]
pub struct HealthReporter {
    /// The sequence number of the newest change.
    last_number: u64,
    /// The newest change of each backend.
    latest_changes: BTreeMap<String, Change>,
    /// ID of the reporting session with `leader`.
    session_id: u64,
    leader: LeaderTerm,
    last_acknowledged_number: u64,
}

/// A change of one backend's check result.
#[derive(Clone, Copy, Debug)]
struct Change {
    number: u64,
    /// `None` if the check was removed.
    result: Option<CheckResult>,
}

/// Increment between session IDs. Odd, so that IDs do not repeat, and large, to avoid those of other processes on
/// this host.
const SESSION_ID_STEP: u64 = 0x9e37_79b9_7f4a_7c15;

impl HealthReporter {
    /// `session_id` is a random session ID that distinguishes this process from earlier ones.
    pub fn new(session_id: u64) -> Self {
        Self {
            last_number: 0,
            latest_changes: BTreeMap::new(),
            session_id,
            leader: LeaderTerm::default(),
            last_acknowledged_number: 0,
        }
    }

    /// Replaces the health check results that this host sees with `results`. Records each difference as a numbered
    /// change for the next report to the leader. Returns true if anything has changed.
    pub fn see(&mut self, results: &BTreeMap<String, CheckResult>) -> bool {
        let previous_number = self.last_number;

        for (backend, change) in &mut self.latest_changes {
            let is_newly_removed = change.result.is_some() && !results.contains_key(backend);
            if is_newly_removed {
                self.last_number += 1;
                *change = Change { number: self.last_number, result: None };
            }
        }

        for (backend, &result) in results {
            let previous_result = self.latest_changes.get(backend).and_then(|change| change.result);
            if previous_result != Some(result) {
                self.last_number += 1;
                let change = Change { number: self.last_number, result: Some(result) };
                self.latest_changes.insert(backend.clone(), change);
            }
        }
        self.last_number != previous_number
    }

    /// Builds the next health report for `leader`, with the news: the oldest `MAX_CHANGES` changes of check results
    /// that it has not acknowledged. A new leader has acknowledged none, so a new session starts for it.
    pub fn news(&mut self, leader: LeaderTerm) -> HealthReport {
        if leader != self.leader {
            self.start_session(leader);
        }

        let unacknowledged = self.unacknowledged_changes();

        // The report covers every sequence number before the first change that does not fit. Some of these numbers
        // have no change, because obsolete ones are not kept.
        let last_covered_number = match unacknowledged.keys().nth(MAX_CHANGES) {
            Some(first_omitted) => first_omitted - 1,
            None => self.last_number,
        };

        let mut changes = BTreeMap::new();
        for (number, (backend, result)) in unacknowledged.into_iter().take(MAX_CHANGES) {
            changes.insert(number, (backend.clone(), result));
        }
        HealthReport {
            life: self.session_id,
            after: self.last_acknowledged_number,
            until: last_covered_number,
            newest: self.last_number,
            changes,
        }
    }

    /// The backend and result of each change that the leader has not acknowledged, by sequence number.
    fn unacknowledged_changes(&self) -> BTreeMap<u64, (&String, Option<CheckResult>)> {
        let mut changes = BTreeMap::new();
        if self.last_acknowledged_number >= self.last_number {
            return changes;
        }

        for (backend, change) in &self.latest_changes {
            if change.number > self.last_acknowledged_number {
                changes.insert(change.number, (backend, change.result));
            }
        }
        changes
    }

    /// Records what the leader has heard: in its response to `report`, it acknowledges the changes up to the sequence
    /// number `acknowledged`.
    pub fn heard(&mut self, report: &HealthReport, acknowledged: u64) {
        let report_session_id = report.life;
        let is_current_session = report_session_id == self.session_id;
        if !is_current_session {
            return;
        }

        // If the leader acknowledges less than before, a delayed report from before this host's restart has replaced
        // its state. That state may list backends which this process does not know, so start over.
        let previously_acknowledged = report.after;
        if acknowledged < previously_acknowledged {
            self.start_session(self.leader);
            return;
        }

        // Responses may be reordered.
        self.last_acknowledged_number = self.last_acknowledged_number.max(acknowledged);

        // The removal of a check can be forgotten once the leader has acknowledged it.
        self.latest_changes.retain(|_, change| {
            let is_removal = change.result.is_none();
            !is_removal || change.number > self.last_acknowledged_number
        });
    }

    /// Starts a new session, so that the leader discards its state for this host and receives all results.
    fn start_session(&mut self, leader: LeaderTerm) {
        // The step is large, to avoid the IDs of other processes on this host.
        self.session_id = self.session_id.wrapping_add(SESSION_ID_STEP);
        self.leader = leader;
        self.last_acknowledged_number = 0;
        // The leader starts from nothing, so it need not hear of removed checks.
        self.latest_changes.retain(|_, change| change.result.is_some());
    }
}
