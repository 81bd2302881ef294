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
    newest: u64,
    /// The newest change of each backend; `None` if its check was removed.
    seen: BTreeMap<String, (u64, Option<CheckResult>)>,
    /// ID of the reporting session with `leader`.
    life: u64,
    leader: LeaderTerm,
    acknowledged: u64,
}

/// Increment between session IDs. Odd, so that IDs do not repeat, and large, to avoid those of other processes on
/// this host.
const SESSION_ID_STEP: u64 = 0x9e37_79b9_7f4a_7c15;

impl HealthReporter {
    /// `life` is a random session ID that distinguishes this process from earlier ones.
    pub fn new(life: u64) -> Self {
        Self {
            newest: 0,
            seen: BTreeMap::new(),
            life,
            leader: LeaderTerm::default(),
            acknowledged: 0,
        }
    }

    /// Replaces the local results. Returns true if any changed.
    pub fn see(&mut self, results: &BTreeMap<String, CheckResult>) -> bool {
        let before = self.newest;
        // Each removed check, and then each new result, gets the next sequence number.
        for (backend, (number, result)) in &mut self.seen {
            if result.is_some() && !results.contains_key(backend) {
                self.newest += 1;
                *number = self.newest;
                *result = None;
            }
        }

        for (backend, result) in results {
            if self.seen.get(backend).is_none_or(|(_, last)| *last != Some(*result)) {
                self.newest += 1;
                self.seen.insert(backend.clone(), (self.newest, Some(*result)));
            }
        }
        self.newest != before
    }

    /// Builds the next report for `leader`.
    pub fn news(&mut self, leader: LeaderTerm) -> HealthReport {
        if leader != self.leader {
            self.start_session(leader);
        }

        let after = self.acknowledged;
        let mut unacknowledged = BTreeMap::new();
        if after < self.newest {
            for (backend, (number, result)) in &self.seen {
                if *number > after {
                    unacknowledged.insert(*number, (backend, *result));
                }
            }
        }

        // `until` also covers the sequence numbers of pruned entries, which need not be sent.
        let until = match unacknowledged.keys().nth(MAX_CHANGES) {
            Some(first_omitted) => first_omitted - 1,
            None => self.newest,
        };

        let mut changes = BTreeMap::new();
        for (number, (backend, result)) in unacknowledged.into_iter().take(MAX_CHANGES) {
            changes.insert(number, (backend.clone(), result));
        }
        HealthReport { life: self.life, after, until, newest: self.newest, changes }
    }

    /// Handles the leader's acknowledgement of `report` up to sequence number `number`.
    pub fn heard(&mut self, report: &HealthReport, number: u64) {
        if report.life != self.life {
            return;
        }

        // The acknowledgement went backwards: a delayed report from an earlier process reset the leader's state. It
        // may now include backends whose removal was already pruned here, so resync in full.
        if number < report.after {
            self.start_session(self.leader);
            return;
        }

        // Responses may be reordered.
        self.acknowledged = self.acknowledged.max(number);
        let acknowledged = self.acknowledged;
        // A removal can be forgotten once the leader has acknowledged it.
        self.seen.retain(|_, (change, result)| result.is_some() || *change > acknowledged);
    }

    /// Starts a new session, so that the leader discards its state for this host and receives all results.
    fn start_session(&mut self, leader: LeaderTerm) {
        self.life = self.life.wrapping_add(SESSION_ID_STEP);
        self.leader = leader;
        self.acknowledged = 0;
        self.seen.retain(|_, (_, result)| result.is_some());
    }
}
