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
    number: u64,
    newest: u64,
    sights: BTreeMap<String, CheckResult>,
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
        let heard = self.hosts.entry(node).or_default();
        if heard.life != report.life {
            *heard = HostReports { life: report.life, ..HostReports::default() };
            self.evaluated = None;
        }
        if heard.newest < report.newest {
            heard.newest = report.newest;
            self.evaluated = None;
        }
        // Reports may be reordered. Skip known changes, and ignore a report after a gap; the host resends it.
        if report.after <= heard.number {
            for (number, (backend, result)) in
                report.changes.range((Excluded(heard.number), Unbounded))
            {
                match result {
                    Some(result) => drop(heard.sights.insert(backend.clone(), *result)),
                    None => drop(heard.sights.remove(backend)),
                }
                heard.number = *number;
                self.evaluated = None;
            }
            // Sequence numbers of removed backends are skipped for a leader that never knew them.
            if heard.number < report.until {
                heard.number = report.until;
                self.evaluated = None;
            }
        }
        heard.number
    }

    /// Computes the changes to `unready` from the reports of the `alive` hosts. The caller must propose them, and
    /// call [`HealthAggregator::settled`] once the proposal is committed or has failed.
    pub fn judge(&mut self, alive: BTreeSet<NodeId>, unready: &BTreeSet<String>) -> Verdicts {
        if self.proposed
            || self.evaluated.as_ref().is_some_and(|(hosts, out)| *hosts == alive && out == unready)
        {
            return Verdicts::new();
        }
        let (reported, silent): (Vec<_>, Vec<_>) = alive
            .iter()
            .map(|node| self.hosts.get(node))
            .partition(|heard| heard.is_some_and(|heard| heard.number == heard.newest));
        let reported: Vec<_> = reported.into_iter().flatten().collect();
        let seen_down = reported.iter().flat_map(|heard| &heard.sights);
        let seen_down = seen_down.filter(|(_, result)| **result == CheckResult::Down);
        // Only backends that are unready or reported down can change state.
        let doubtful: BTreeSet<_> = seen_down.map(|(backend, _)| backend).chain(unready).collect();
        let verdict = |backend: &String| {
            let mut count = Count { unsure: silent.len(), ..Count::default() };
            let results = reported.iter().filter_map(|heard| heard.sights.get(backend));
            results.for_each(|result| count.add(*result));
            let was = !unready.contains(backend);
            let is = count.is_ready(was);
            (is != was).then(|| (backend.clone(), is))
        };
        let changes: Verdicts = doubtful.into_iter().filter_map(verdict).collect();
        self.proposed = !changes.is_empty();
        self.evaluated = (!self.proposed).then(|| (alive, unready.clone()));
        changes
    }

    /// Records that the last proposal was committed or has failed.
    pub fn settled(&mut self) {
        self.proposed = false;
    }
}
