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
    /// The newest change of each backend; `None` if its check was removed.
    latest_changes: BTreeMap<String, (u64, Option<CheckResult>)>,
    /// ID of the reporting session with `leader`.
    session_id: u64,
    leader: LeaderTerm,
    acknowledged: u64,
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
            acknowledged: 0,
        }
    }

    /// Replaces this host's health check results, and records each difference as a numbered change for the next report
    /// to the leader. Returns true if anything has changed.
    pub fn see(&mut self, results: &BTreeMap<String, CheckResult>) -> bool {
        let before = self.last_number;
        // Each removed check, and then each new result, gets the next sequence number.
        for (backend, (number, result)) in &mut self.latest_changes {
            if result.is_some() && !results.contains_key(backend) {
                self.last_number += 1;
                *number = self.last_number;
                *result = None;
            }
        }

        for (backend, result) in results {
            if self.latest_changes.get(backend).is_none_or(|(_, last)| *last != Some(*result)) {
                self.last_number += 1;
                self.latest_changes.insert(backend.clone(), (self.last_number, Some(*result)));
            }
        }
        self.last_number != before
    }

    /// Builds the next report for `leader`: the oldest `MAX_CHANGES` changes of check results that it has not
    /// acknowledged. A new leader has acknowledged none.
    pub fn news(&mut self, leader: LeaderTerm) -> HealthReport {
        if leader != self.leader {
            self.start_session(leader);
        }

        let mut unacknowledged = BTreeMap::new();
        if self.acknowledged < self.last_number {
            for (backend, (number, result)) in &self.latest_changes {
                if *number > self.acknowledged {
                    unacknowledged.insert(*number, (backend, *result));
                }
            }
        }

        // The report covers every sequence number before the first change that does not fit. Some of these numbers
        // have no change, because obsolete ones are not kept.
        let last_covered = match unacknowledged.keys().nth(MAX_CHANGES) {
            Some(first_omitted) => first_omitted - 1,
            None => self.last_number,
        };

        let mut changes = BTreeMap::new();
        for (number, (backend, result)) in unacknowledged.into_iter().take(MAX_CHANGES) {
            changes.insert(number, (backend.clone(), result));
        }
        HealthReport {
            life: self.session_id,
            after: self.acknowledged,
            until: last_covered,
            newest: self.last_number,
            changes,
        }
    }

    /// Handles the leader's response to `report`, which acknowledges the changes up to sequence number `acknowledged`.
    pub fn heard(&mut self, report: &HealthReport, acknowledged: u64) {
        let is_current_session = report.life == self.session_id;
        if !is_current_session {
            return;
        }

        // If the leader acknowledges less than before, a delayed report from an earlier process has replaced its state
        // for this host. That state may have backends that this process will never report as removed, so start over.
        let previously_acknowledged = report.after;
        if acknowledged < previously_acknowledged {
            self.start_session(self.leader);
            return;
        }

        // Responses may be reordered.
        self.acknowledged = self.acknowledged.max(acknowledged);

        // The removal of a check can be forgotten once the leader has acknowledged it.
        self.latest_changes.retain(|_, (number, result)| {
            let is_removal = result.is_none();
            !is_removal || *number > self.acknowledged
        });
    }

    /// Starts a new session, so that the leader discards its state for this host and receives all results.
    fn start_session(&mut self, leader: LeaderTerm) {
        self.session_id = self.session_id.wrapping_add(SESSION_ID_STEP);
        self.leader = leader;
        self.acknowledged = 0;
        self.latest_changes.retain(|_, (_, result)| result.is_some());
    }
}
