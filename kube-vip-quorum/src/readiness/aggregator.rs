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
    last_stable_input: Option<(BTreeSet<NodeId>, BTreeSet<String>)>,
    is_proposal_pending: bool,
}

#[derive(Clone, Debug, Default)]
struct HostReports {
    session_id: u64,
    /// All changes up to this sequence number have been received.
    received_until: u64,
    /// The highest sequence number that the host has announced.
    announced_until: u64,
    results: BTreeMap<String, CheckResult>,
}

impl HealthAggregator {
    pub fn new(tenure: LeaderTerm) -> Self {
        Self { tenure, ..Self::default() }
    }

    pub fn tenure(&self) -> LeaderTerm {
        self.tenure
    }

    /// Merges a host's health report, and returns the sequence number to acknowledge.
    ///
    /// A host numbers the changes of its check results. A report has those in the range `after + 1..=until`.
    pub fn take(&mut self, node: NodeId, report: &HealthReport) -> u64 {
        let host = self.hosts.entry(node).or_default();
        // A new session ID means that the host has restarted, or resends all its results.
        let session_id = report.life;
        if host.session_id != session_id {
            *host = HostReports { session_id, ..HostReports::default() };
            self.last_stable_input = None;
        }

        // The host may have more changes than fit into one report.
        if host.announced_until < report.newest {
            host.announced_until = report.newest;
            self.last_stable_input = None;
        }

        // Reports may be reordered. Ignore one that arrives early; the host sends its changes again.
        let has_gap = report.after > host.received_until;
        if has_gap {
            return host.received_until;
        }

        let new_changes = report.changes.range((Excluded(host.received_until), Unbounded));
        for (number, (backend, result)) in new_changes {
            match result {
                Some(result) => host.results.insert(backend.clone(), *result),
                None => host.results.remove(backend),
            };
            host.received_until = *number;
            self.last_stable_input = None;
        }

        // The range may end with numbers that have no change, because the host omits those that are obsolete.
        if host.received_until < report.until {
            host.received_until = report.until;
            self.last_stable_input = None;
        }
        host.received_until
    }

    /// Returns the backends whose readiness must change, by the reports of the `alive` hosts. `unready_backends` has
    /// the health check keys of those that are excluded now.
    ///
    /// The caller must propose the changes, and call [`HealthAggregator::settled`] once the proposal is committed or has
    /// failed. Until then, the result is empty.
    pub fn judge(
        &mut self,
        alive: BTreeSet<NodeId>,
        unready_backends: &BTreeSet<String>,
    ) -> Verdicts {
        if self.is_proposal_pending {
            return Verdicts::new();
        }
        // The same input led to no change last time, and no report has brought anything new since.
        if let Some((last_alive, last_unready)) = &self.last_stable_input
            && *last_alive == alive
            && last_unready == unready_backends
        {
            return Verdicts::new();
        }

        let changes = self.changes(&alive, unready_backends);
        if changes.is_empty() {
            self.last_stable_input = Some((alive, unready_backends.clone()));
        } else {
            self.last_stable_input = None;
            self.is_proposal_pending = true;
        }
        changes
    }

    /// Counts the `alive` hosts' health check results, and returns each backend whose readiness must change, with its
    /// new state. `unready` has the backends that are not ready now.
    fn changes(&self, alive: &BTreeSet<NodeId>, unready: &BTreeSet<String>) -> Verdicts {
        let known = alive.iter().filter_map(|node| self.hosts.get(node));
        let up_to_date: Vec<_> =
            known.filter(|host| host.received_until == host.announced_until).collect();
        // A host whose reports are incomplete counts as undecided about every backend.
        let incomplete_hosts = alive.len() - up_to_date.len();

        // Only backends that are unready or reported down can change state.
        let results = up_to_date.iter().flat_map(|host| &host.results);
        let down = results.filter(|(_, result)| **result == CheckResult::Down);
        let candidates: BTreeSet<_> = down.map(|(backend, _)| backend).chain(unready).collect();

        let mut changes = Verdicts::new();
        for backend in candidates {
            let mut count = Count { unsure: incomplete_hosts, ..Count::default() };
            for result in up_to_date.iter().filter_map(|host| host.results.get(backend)) {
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

    /// Records that the last proposal was committed or has failed.
    pub fn settled(&mut self) {
        self.is_proposal_pending = false;
    }
}
