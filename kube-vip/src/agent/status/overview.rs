//! Selects a bounded part of the status, so that the status page stays cheap with many Services.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::services::services;
use super::{Snapshot, frontends, vips};
use crate::config::{Protocol, ServiceCondition};
use crate::plan::{ForwardingPath, Frontend};
use crate::sources::kubernetes::UNKNOWN_NODE;
use crate::status::diagnosis::{NOT_READY, diagnose};
use crate::status::{Finding, Overview, Severity, Status, Topic};

const MAX_ROWS: usize = 50;

/// The first VIPs and frontends whose name or address contains `search`.
pub(in super::super) fn overview(snapshot: &Snapshot, search: &str) -> Overview {
    let (planned, search) = (&snapshot.desired.dataplane, search.trim().to_lowercase());
    let has_address = |address: &IpAddr| search.is_empty() || address.to_string().contains(&search);
    let ports = planned
        .frontends
        .iter()
        .filter(|(port, it)| has_address(&port.0) || it.name.to_lowercase().contains(&search));
    let frontends = frontends(snapshot, ports.take(MAX_ROWS));
    let listed: BTreeSet<_> = frontends.iter().map(|it| it.address).collect();
    let addresses = planned.vips.iter().filter(|(it, _)| listed.contains(it) || has_address(it));
    Overview {
        status: Status {
            vips: vips(snapshot, addresses.take(MAX_ROWS)),
            frontends,
            ..snapshot.head()
        },
        findings: Finding::rank(findings(snapshot)),
        total_vips: snapshot.config.vips.len(),
        total_frontends: planned.frontends.len(),
    }
}

/// Diagnoses the entries that may have a problem.
pub(in super::super) fn findings(snapshot: &Snapshot) -> Vec<Finding> {
    let planned = &snapshot.desired.dataplane;
    let contested =
        planned.vips.iter().filter(|(address, _)| snapshot.conflicts.contains_key(address));
    let unowned = planned.vips.iter().filter(|(_, vip)| vip.owner.is_none());
    let mut counts = BTreeMap::new();
    let with_conditions = snapshot.config.services.values().filter(|service| {
        let reasons = Vec::from_iter(service.troubles.iter().map(|condition| condition.reason));
        !reasons.is_empty()
            && *counts.entry(reasons).and_modify(|count| *count += 1).or_insert(1) <= MAX_ROWS
    });
    let is_proxied_here = |vip: &IpAddr| {
        let mut ports = planned
            .frontends
            .starting_at(&(*vip, 0, Protocol::Tcp))
            .take_while(|(port, _)| port.0 == *vip)
            .peekable();
        planned.vips.get(vip).is_some_and(|it| it.grant.is_some())
            && (ports.peek().is_none() || ports.any(|(_, it)| it.delegated.is_some()))
    };
    let proxied = snapshot
        .config
        .services
        .values()
        .filter(|it| it.troubles.is_empty() && it.vips.iter().any(is_proxied_here));
    let mut with_problems = services(snapshot, with_conditions);
    let proxied = proxied.flat_map(|it| services(snapshot, std::iter::once(it)));
    let failing = proxied.filter(|service| {
        let mut reasons = service.troubles.iter().map(|problem| &problem.reason);
        reasons.any(|reason| service.policy == "Local" || reason != ServiceCondition::DELEGATED)
    });
    with_problems.extend(failing.take(MAX_ROWS));
    let mut found =
        diagnose(&Status {
            vips: vips(snapshot, contested.chain(unowned.take(MAX_ROWS))),
            services: with_problems,
            // The first frontend shows whether anything needs balancing.
            frontends: frontends(
                snapshot,
                planned.frontends.iter().take(1).chain(
                    planned.frontends.iter().filter(|(_, it)| is_degraded(it)).take(MAX_ROWS),
                ),
            ),
            ..snapshot.head()
        });
    found.extend(
        snapshot
            .failures
            .iter()
            .map(|it| Topic::Agent.error(it, "the agent retries; its log has details")),
    );
    for problem in snapshot.view.dead_links().problems(&snapshot.view.links) {
        let (evidence, fix) = problem.split_once("; ").unwrap_or((&problem, ""));
        // The status has it as a plain warning.
        found.retain(|finding| finding.evidence != evidence);
        found.push(Topic::Link.error(evidence, fix));
    }
    found.extend(snapshot.connections.problems());
    found.extend(super::blocked_replies(snapshot).take(MAX_ROWS).map(|(_, finding)| finding));
    let unknown_node = snapshot.config.notices.iter().find(|it| it.starts_with(UNKNOWN_NODE));
    for error in snapshot.lease_error.iter().chain(unknown_node) {
        let (evidence, fix) = error.split_once("; ").unwrap_or((error, ""));
        found.push(Topic::Configuration.error(evidence, fix));
    }
    if found.iter().any(|it| it.severity == Severity::Error && it.check < Topic::Service) {
        found.retain(|finding| finding.evidence != NOT_READY);
    }
    found
}

fn is_degraded(frontend: &Frontend) -> bool {
    frontend.all_down
        || frontend
            .backends
            .values()
            .any(|it| it.excluded || matches!(it.way, ForwardingPath::None(_)))
}
