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
    evaluated: Option<(BTreeSet<NodeId>, BTreeSet<String>)>,
    /// A readiness proposal is in flight.
    proposed: bool,
}

#[derive(Clone, Debug, Default)]
struct HostReports {
    life: u64,
    /// All changes up to this sequence number have been received.
    received_until: u64,
    newest: u64,
    results: BTreeMap<String, CheckResult>,
}

impl HealthAggregator {
    pub fn new(tenure: LeaderTerm) -> Self {
        Self { tenure, ..Self::default() }
    }

    pub fn tenure(&self) -> LeaderTerm {
        self.tenure
    }

    /// Merges a host's report and returns the sequence number to acknowledge.
    pub fn take(&mut self, node: NodeId, report: &HealthReport) -> u64 {
        let host = self.hosts.entry(node).or_default();
        // A new session ID means that the host has restarted, or resends all its results.
        if host.life != report.life {
            *host = HostReports { life: report.life, ..HostReports::default() };
            self.evaluated = None;
        }
        if host.newest < report.newest {
            host.newest = report.newest;
            self.evaluated = None;
        }

        // Reports may be reordered. Skip known changes, and ignore a report after a gap; the host resends it.
        if report.after > host.received_until {
            return host.received_until;
        }

        let new_changes = report.changes.range((Excluded(host.received_until), Unbounded));
        for (number, (backend, result)) in new_changes {
            match result {
                Some(result) => host.results.insert(backend.clone(), *result),
                None => host.results.remove(backend),
            };
            host.received_until = *number;
            self.evaluated = None;
        }

        // Sequence numbers of removed backends are skipped for a leader that never knew them.
        if host.received_until < report.until {
            host.received_until = report.until;
            self.evaluated = None;
        }
        host.received_until
    }

    /// Computes the changes to `unready` from the reports of the `alive` hosts. The caller must propose them, and
    /// call [`HealthAggregator::settled`] once the proposal is committed or has failed.
    pub fn judge(&mut self, alive: BTreeSet<NodeId>, unready: &BTreeSet<String>) -> Verdicts {
        let is_evaluated = self.evaluated.as_ref().is_some_and(|(last_alive, last_unready)| {
            *last_alive == alive && last_unready == unready
        });
        if self.proposed || is_evaluated {
            return Verdicts::new();
        }

        let changes = self.changes(&alive, unready);
        self.proposed = !changes.is_empty();
        self.evaluated = if self.proposed { None } else { Some((alive, unready.clone())) };
        changes
    }

    /// The backends whose readiness differs from `unready`, by the majority of the `alive` hosts.
    fn changes(&self, alive: &BTreeSet<NodeId>, unready: &BTreeSet<String>) -> Verdicts {
        let known = alive.iter().filter_map(|node| self.hosts.get(node));
        let up_to_date: Vec<_> = known.filter(|host| host.received_until == host.newest).collect();
        // A host whose reports are incomplete counts as undecided about every backend.
        let incomplete_hosts = alive.len() - up_to_date.len();

        // Only backends that are unready or reported down can change state.
        let results = up_to_date.iter().flat_map(|host| &host.results);
        let down = results.filter(|(_, result)| **result == CheckResult::Down);
        let doubtful: BTreeSet<_> = down.map(|(backend, _)| backend).chain(unready).collect();

        let mut changes = Verdicts::new();
        for backend in doubtful {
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
        self.proposed = false;
    }
}
