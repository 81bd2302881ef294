//! The list of all conditions that the agent knows. With many Services, it has a sample of each kind.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_base::CowMap;

use super::services::services;
use super::{Snapshot, blocked_replies, frontends, vips};
use crate::config::{Protocol, Service, ServiceCondition, TransportAddr};
use crate::plan::{DataPlane, ForwardingPath, Frontend};
use crate::status::diagnosis::diagnose;
use crate::status::{Code, Condition, ServiceStatus, Status};

const SAMPLE_SIZE: usize = 50;

/// Adds the problems and notices that the agent already knows to `found`, which holds the findings of active probes, if
/// any. If two conditions describe one problem, only the more detailed one is kept.
pub(in crate::agent) fn add_conditions(found: &mut Vec<Condition>, snapshot: &Snapshot) {
    let mut known = diagnose(&status_of_likely_problems(snapshot));

    // If a probe has found a peer unreachable, its finding replaces the agent's own, because it knows the cause better.
    for probed in found.iter().filter(|condition| condition.code == Code::PeerUnreachable) {
        known.retain(|condition| {
            condition.code != probed.code || condition.subject != probed.subject
        });
    }

    found.extend(known);
    found.extend(snapshot.connections.problems());
    found.extend(blocked_replies(snapshot).take(SAMPLE_SIZE).map(|(_, condition)| condition));

    found.extend(snapshot.snapshot_age_notice());

    // Add the conditions of the host as a whole, which are summaries, unless `found` has their details already.
    let codes: BTreeSet<Code> = found.iter().map(|condition| condition.code).collect();
    for condition in snapshot.conditions.all() {
        let has_details = details_of(condition.code).iter().any(|code| codes.contains(code));
        if !has_details {
            found.push(condition.clone());
        }
    }
}

/// Maps the `code` of a host-wide summary to the codes of more detailed findings. If one of those is present, the
/// summary is redundant.
///
/// A code can be listed for itself, because the findings for single watches or interfaces use the same code as their
/// summary.
fn details_of(code: Code) -> &'static [Code] {
    match code {
        Code::EbpfNotPermitted | Code::EbpfUnavailable | Code::NothingBalances => {
            &[Code::EbpfNotPermitted, Code::EbpfUnavailable]
        }
        Code::NotAnnouncing | Code::AnnouncementFailed => {
            &[Code::BGPSessionDown, Code::BGPSessionDegraded]
        }
        Code::StaleView => &[Code::ApiUnreachable, Code::StaleView],
        Code::StrictReversePath => &[Code::StrictReversePath],
        Code::FeatureFailed => &[Code::TunnelDown, Code::DHCPFailed],
        _ => &[],
    }
}

/// Builds a reduced status for diagnosis, with only the VIPs, Services and frontends that may have a problem. Each kind
/// of problem is limited to [`SAMPLE_SIZE`] entries, except for address conflicts.
fn status_of_likely_problems(snapshot: &Snapshot) -> Status {
    let planned = &snapshot.desired.dataplane;
    let with_conflicts =
        planned.vips.iter().filter(|(address, _)| snapshot.conflicts.contains_key(address));
    let unowned = planned.vips.iter().filter(|(_, vip)| vip.owner.is_none());

    // One frontend is always included, because the diagnosis must know whether anything needs balancing.
    let first = planned.frontends.iter().take(1);
    let degraded = planned.frontends.iter().filter(|(_, frontend)| is_degraded(frontend));

    Status {
        vips: vips(snapshot, with_conflicts.chain(unowned.take(SAMPLE_SIZE))),
        services: [
            services_with_reported_problems(snapshot),
            services_failing_on_this_node(snapshot),
        ]
        .concat(),
        frontends: frontends(snapshot, first.chain(degraded.take(SAMPLE_SIZE))),
        ..snapshot.base_status()
    }
}

/// Whether any backend of `frontend` is down, excluded or unreachable.
fn is_degraded(frontend: &Frontend) -> bool {
    let mut backends = frontend.backends.values();
    frontend.all_down
        || backends
            .any(|backend| backend.excluded || matches!(backend.way, ForwardingPath::None(_)))
}

/// The status of the Services for which the configuration source has reported problems. At most [`SAMPLE_SIZE`] are
/// returned for each combination of reasons.
fn services_with_reported_problems(snapshot: &Snapshot) -> Vec<ServiceStatus> {
    let mut count_by_reasons = BTreeMap::new();
    let mut sample = Vec::new();

    for service in snapshot.config.services.values() {
        if service.troubles.is_empty() {
            continue;
        }

        let reasons = Vec::from_iter(service.troubles.iter().map(|condition| condition.reason));
        let count = count_by_reasons.entry(reasons).or_insert(0);
        *count += 1;
        if *count <= SAMPLE_SIZE {
            sample.push(service);
        }
    }
    services(snapshot, sample.into_iter())
}

/// The status of up to [`SAMPLE_SIZE`] Services that may fail on this node, although the configuration source reports
/// no problem for them.
fn services_failing_on_this_node(snapshot: &Snapshot) -> Vec<ServiceStatus> {
    let mut failing = Vec::new();
    for service in snapshot.config.services.values() {
        // Building a status is expensive, so a cheaper test comes first.
        if is_suspect(snapshot, service) {
            let statuses = services(snapshot, std::iter::once(service));
            failing.extend(statuses.into_iter().filter(may_fail));
        }
        if failing.len() == SAMPLE_SIZE {
            break;
        }
    }
    failing
}

/// Whether a Service has a problem that can make connections fail. Being left to the service proxy counts only with
/// `externalTrafficPolicy: Local`.
fn may_fail(service: &ServiceStatus) -> bool {
    // Under `Local`, the service proxy drops the traffic on a node without a Pod.
    let has_local_policy = service.policy == "Local";
    service.troubles.iter().any(|problem| {
        let is_left_to_proxy = problem.reason == ServiceCondition::DELEGATED;
        has_local_policy || !is_left_to_proxy
    })
}

/// Whether a Service may have a problem although the configuration source reports none: this host leaves it to the
/// service proxy, or all Pods of one of its ports are on nodes that have stopped answering.
fn is_suspect(snapshot: &Snapshot, service: &Service) -> bool {
    // Services with reported problems are listed separately.
    let has_reported_problems = !service.troubles.is_empty();
    if has_reported_problems {
        return false;
    }

    let planned = &snapshot.desired.dataplane;
    service
        .vips
        .iter()
        .any(|vip| is_proxied_here(planned, *vip) || has_port_on_silent_nodes(snapshot, *vip))
}

/// Whether some Service port of `vip` has all of its ready Pods on nodes that have stopped answering.
fn has_port_on_silent_nodes(snapshot: &Snapshot, vip: IpAddr) -> bool {
    let silent = snapshot.view.silent_hosts();
    if silent.is_empty() {
        return false;
    }

    for balancer in ports_of_vip(&snapshot.view.ports, vip) {
        let mut ready_pods = balancer.backends.iter().filter(|pod| pod.weight > 0);
        let are_all_silent =
            ready_pods.all(|pod| pod.node.is_some_and(|node| silent.contains_key(node.as_str())));
        if are_all_silent {
            return true;
        }
    }
    false
}

/// Whether this host owns `vip`, and leaves some or all of its ports to the service proxy.
fn is_proxied_here(planned: &DataPlane, vip: IpAddr) -> bool {
    let is_owner = planned.vips.get(&vip).is_some_and(|vip| vip.grant.is_some());
    if !is_owner {
        return false;
    }

    // If the VIP has no frontend at all, the service proxy has all of its ports.
    let mut frontends = ports_of_vip(&planned.frontends, vip).peekable();
    frontends.peek().is_none() || frontends.any(|frontend| frontend.delegated.is_some())
}

/// The values that `by_port` has for the ports of one VIP. Keys are sorted by address first, so these are adjacent.
fn ports_of_vip<T>(
    by_port: &CowMap<TransportAddr, Arc<T>>,
    vip: IpAddr,
) -> impl Iterator<Item = &Arc<T>> {
    let lowest_key = (vip, 0, Protocol::Tcp);
    let entries = by_port.starting_at(&lowest_key);
    entries.take_while(move |((address, ..), _)| *address == vip).map(|(_, value)| value)
}
