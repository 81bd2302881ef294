//! Aggregates the hosts' health reports on the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

use super::{CheckResult, Count, HealthReport, Verdicts};
use crate::cluster::{LeaderTerm, NodeId};

/// The health reports received in one leadership term. Until hosts have reported, the committed readiness stays in
/// effect.
#[derive(Clone, Debug, Default)]
pub struct HealthAggregator {
    tenure: LeaderTerm,
    hosts: BTreeMap<NodeId, HostReports>,
    /// Live hosts and unready backends of the last evaluation that changed nothing. A new report clears this cache.
    cached_evaluation_input: Option<(BTreeSet<NodeId>, BTreeSet<String>)>,
    is_proposal_pending: bool,
}

#[derive(Clone, Debug, Default)]
struct HostReports {
    session_id: u64,
    /// All changes up to this sequence number have been received.
    received_until: u64,
    /// The highest sequence number that the host has announced.
    highest_announced_number: u64,
    results: BTreeMap<String, CheckResult>,
}

impl HostReports {
    /// Records the report's session ID (`life`) and the highest sequence number that it announces (`newest`). Returns
    /// true if either is new.
    fn update_session(&mut self, report: &HealthReport) -> bool {
        // A new session ID means that the host has restarted, or resends all its results.
        let session_id = report.life;
        let is_new_session = self.session_id != session_id;
        if is_new_session {
            *self = Self { session_id, ..Self::default() };
        }

        // The host may have more changes than fit into one report.
        let newest_number = report.newest;
        let announces_more = newest_number > self.highest_announced_number;
        if announces_more {
            self.highest_announced_number = newest_number;
        }
        is_new_session || announces_more
    }

    /// Applies the changes of check results that have not been received before. The host numbers its changes, and a
    /// report has those in the range `after + 1..=until`.
    fn apply_changes(&mut self, report: &HealthReport) {
        // Reports may be reordered. Ignore one that arrives early; the host sends its changes again.
        let has_gap = report.after > self.received_until;
        if has_gap {
            return;
        }

        let new_changes = report.changes.range((Excluded(self.received_until), Unbounded));
        for (number, (backend, result)) in new_changes {
            match result {
                Some(result) => self.results.insert(backend.clone(), *result),
                None => self.results.remove(backend),
            };
            self.received_until = *number;
        }

        // The range may end with numbers that have no change, because the host omits those that are obsolete.
        self.received_until = self.received_until.max(report.until);
    }
}

impl HealthAggregator {
    pub fn new(tenure: LeaderTerm) -> Self {
        Self { tenure, ..Self::default() }
    }

    pub fn tenure(&self) -> LeaderTerm {
        self.tenure
    }

    /// Merges a host's incremental report of health check results. Returns the sequence number up to which all of that
    /// host's changes have been received, for the leader to acknowledge.
    pub fn take(&mut self, node: NodeId, report: &HealthReport) -> u64 {
        let host = self.hosts.entry(node).or_default();
        let has_session_changed = host.update_session(report);

        let previously_received = host.received_until;
        host.apply_changes(report);

        // Anything new invalidates the cached evaluation of the backends' readiness.
        if has_session_changed || host.received_until != previously_received {
            self.cached_evaluation_input = None;
        }
        host.received_until
    }

    /// Returns the backends whose readiness must change, by the reports of the `alive` hosts. `unready_backends` has
    /// the health check keys of those that are excluded now.
    ///
    /// The caller must propose the changes, and call [`HealthAggregator::settled`] once the proposal is committed or
    /// has failed. Until then, the result is empty.
    pub fn judge(
        &mut self,
        alive: BTreeSet<NodeId>,
        unready_backends: &BTreeSet<String>,
    ) -> Verdicts {
        if self.is_proposal_pending {
            return Verdicts::new();
        }
        // The same input led to no change last time, and no report has brought anything new since.
        if let Some((last_alive, last_unready)) = &self.cached_evaluation_input
            && *last_alive == alive
            && last_unready == unready_backends
        {
            return Verdicts::new();
        }

        let changes = self.changes(&alive, unready_backends);
        if changes.is_empty() {
            self.cached_evaluation_input = Some((alive, unready_backends.clone()));
        } else {
            self.cached_evaluation_input = None;
            self.is_proposal_pending = true;
        }
        changes
    }

    /// Counts the `alive` hosts' health check results, and returns each backend whose readiness must change, with its
    /// new state. `unready` has the backends that are not ready now.
    fn changes(&self, alive: &BTreeSet<NodeId>, unready: &BTreeSet<String>) -> Verdicts {
        // A host counts as undecided about every backend until all the changes that it has announced have arrived.
        let mut complete_reports = Vec::new();
        for node in alive {
            if let Some(host) = self.hosts.get(node)
                && host.received_until == host.highest_announced_number
            {
                complete_reports.push(&host.results);
            }
        }
        let undecided_hosts = alive.len() - complete_reports.len();

        // Only backends that are unready or reported down can change state.
        let mut candidates: BTreeSet<&String> = unready.iter().collect();
        for (backend, result) in complete_reports.iter().copied().flatten() {
            if *result == CheckResult::Down {
                candidates.insert(backend);
            }
        }

        let mut changes = Verdicts::new();
        for backend in candidates {
            let mut count = Count { unsure: undecided_hosts, ..Count::default() };
            for result in complete_reports.iter().filter_map(|results| results.get(backend)) {
                count.add(*result);
            }

            let was_ready = !unready.contains(backend);
            let is_ready = count.is_ready(was_ready);
            if is_ready != was_ready {
                changes.insert(backend.clone(), is_ready);
            }
        }
        changes
    }

    /// Marks the last proposal as settled, meaning committed or failed, so that the next one can be made.
    pub fn settled(&mut self) {
        self.is_proposal_pending = false;
    }
}
