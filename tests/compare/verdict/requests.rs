//! New connections succeed where the reference's have succeeded for the margin.

use super::admission::is_denied;
use super::bounds::{PROXY_SYNC, eligible_nodes};
use super::excuses::Excuse;
use super::{Class, Difference, Finding, MARGIN, Symptom, describe};
use crate::plan::Mode;
use crate::plan::sequence::{Node, Protocol};
use crate::plan::settings;
use crate::plan::state::{Role, Service, State, Target};
use crate::record::{Exchange, Flow, Outage, Record, Traffic};
use crate::time::{Millis, Span};

/// How long a silent node's Pods keep their clients with session affinity.
const AFFINITY_HOLD: Millis = 2000;

pub(super) fn judge(record: &Record) -> Vec<Finding> {
    let mut findings = Vec::new();
    for flow in record.ours.iter().filter(|flow| !flow.traffic.is_session()) {
        if is_denied(record, flow) {
            continue;
        }

        // On either side, a fixed port can keep alive the conntrack entry of an allowed failure. That shows
        // only once its connections go through kube-proxy.
        let mut is_trapped = false;

        for exchange in &flow.exchanges {
            let Err(error) = &exchange.outcome else {
                let earlier = Span::at(exchange.span.from - MARGIN);
                is_trapped &= !record.may_use_kube_proxy(flow.target, earlier);
                continue;
            };
            let Ok(mut class) = classify(record, flow, exchange) else {
                is_trapped |= flow.traffic == Traffic::FixedPortTcp;
                continue;
            };
            if is_trapped && record.may_use_kube_proxy(flow.target, exchange.span) {
                class = Class::Uncompared;
            }

            findings.push(Finding {
                symptom: Symptom::RequestFailed,
                class,
                at: exchange.span.from,
                detail: format!("{}: {error}", describe(flow)),
            });
        }
    }
    findings
}

/// Classifies the failure of a request, unless it was allowed to fail.
pub(super) fn classify(record: &Record, flow: &Flow, exchange: &Exchange) -> Result<Class, Excuse> {
    let target = flow.target;
    let span = Span::at(exchange.span.from).widen(0, exchange.span.length().min(250));
    if !is_announced(record, target, record.with_lag(span)) {
        return Err(Excuse::Announcement);
    }
    if !is_servable(record, flow, record.with_table_lag(target, span)) {
        return Err(Excuse::Change);
    }

    let mut outages: Vec<&Outage> = record.link_outages(span).collect();
    outages.retain(|outage| record.concerns(outage, target, span));
    if outages.iter().any(|outage| is_within_bounds(record, outage, flow, span)) {
        return Err(Excuse::Fault);
    }
    if outages.is_empty()
        && let Some(margin) = record.reference_margin(target, span)
        && !reference_succeeds(record, flow, span.widen(margin, margin))
    {
        return Err(Excuse::Reference);
    }

    let has_missed_change = record.agent_is_away(record.with_lag(span))
        && !is_servable(record, flow, record.with_agent_lag(span));
    if has_missed_change || record.has_unnoticed_pod(span) {
        return Ok(Class::Listed(Difference::AbsentAgent));
    }

    // kube-proxy learns an address from the status, which may have waited for that agent.
    let before_sync = span.widen(PROXY_SYNC, 0);
    if record.may_use_kube_proxy(target, span)
        && record.agent_is_away(before_sync)
        && !is_servable(record, flow, record.with_agent_lag(before_sync))
    {
        return Ok(Class::Listed(Difference::AbsentAgent));
    }
    if target.client.place.node().is_some_and(|node| record.has_missed_return(node, span)) {
        return Ok(Class::Listed(Difference::AbsentAgent));
    }
    if target.client.place.is_external() {
        if record.lacks_route(target, span) {
            return Ok(Class::Listed(Difference::WithdrawnRoute));
        }
        if !has_entry_node(record, target, span) {
            return Ok(Class::Listed(Difference::Failover));
        }
        // A silence has had its bound, so a late move excuses nothing.
        if !record.has_only_silences()
            && let Some(class) = record.class_of_move(target, span)
        {
            return Ok(class);
        }
    }

    if !outages.is_empty() {
        // The reference's kube-proxy keeps using a silent node too.
        if stays_with_kube_proxy(record, flow, span) {
            return Err(Excuse::Reference);
        }
        if record.may_use_absent_agent([target.client.place.node(), None], span)
            || is_sought_on_silent_node(record, flow, span, &outages)
        {
            return Ok(Class::Listed(Difference::AbsentAgent));
        }
    }
    Ok(Class::Timing)
}

/// Whether a Pod's node without an agent looks for the datagram's session on a silent node, which its last table still
/// names. That counts only while kube-proxy loses datagrams to the silent node too.
fn is_sought_on_silent_node(record: &Record, flow: &Flow, span: Span, outages: &[&Outage]) -> bool {
    let mut nodes = Vec::new();
    for state in record.states(record.with_agent_lag(span)) {
        let service = state.service_at(flow.target, Protocol::Udp);
        nodes.extend(
            service.iter().flat_map(|service| service.active_endpoints()).map(|pod| pod.slot.node),
        );
    }

    let has_silent_node = outages
        .iter()
        .any(|outage| outage.fault.kind.silences_node() && nodes.contains(&outage.fault.node));
    let lacks_agent =
        nodes.iter().any(|node| record.agent_absences(*node).any(|absence| absence.overlaps(span)));

    flow.traffic.protocol() == Protocol::Udp
        && has_silent_node
        && lacks_agent
        && !reference_succeeds(record, flow, span.widen(MARGIN, MARGIN))
}

/// Whether kube-proxy chooses the Pod even while a node is silent.
fn stays_with_kube_proxy(record: &Record, flow: &Flow, span: Span) -> bool {
    let states = record.states(record.with_lag(span));
    let needs_proxy = states.iter().any(|state| {
        state.has(settings::ANNOUNCE_ONLY)
            || state.has(settings::LOCAL)
            || state.get("sessionAffinity").is_some()
    });
    record.may_use_kube_proxy(flow.target, span)
        && (needs_proxy || !flow.target.client.place.is_external())
}

/// Whether every new connection should succeed in this state.
pub(crate) fn can_serve(mode: Mode, state: &State, target: Target, protocol: Protocol) -> bool {
    let Some(service) = state.service_at(target, protocol) else { return false };

    // As with Go kube-vip, kube-proxy serves policy Local only if the address follows the Pods.
    let is_proxied = !mode.has_bpf() || service.has(settings::ANNOUNCE_ONLY);
    let is_shared = state.has(settings::SHARED_ADDRESS) && state.service(Role::Neighbour).is_some();
    let needs_local_pod =
        is_proxied && service.has(settings::LOCAL) && target.client.place.is_external();
    if needs_local_pod && (is_shared || !follows_pods(mode, service)) {
        return false;
    }

    service.admits(target.client.place)
        && !service.has(settings::CLOSED_TARGET_PORT)
        && service.active_endpoints().next().is_some()
        && service.active_endpoints().all(|pod| pod.is_running)
}

fn follows_pods(mode: Mode, service: Service<'_>) -> bool {
    mode == Mode::Bgp
        || mode.elects_per_service()
        || service.get("forcePerServiceElection").is_some()
}

/// False if the Service has Pods, but all nodes that may announce it are excluded or faulty.
pub(super) fn has_entry_node(record: &Record, target: Target, span: Span) -> bool {
    for state in record.states(record.with_lag(span)) {
        // A shared address follows the rules of either Service.
        for service in state.services().filter(|it| it.address() == target.frontend.address) {
            if service.usable_endpoints().next().is_none() {
                continue;
            }

            let is_restricted =
                follows_pods(record.mode, service) || service.get("nodes").is_some();
            let nodes = if is_restricted { eligible_nodes(service) } else { Node::all() };
            if nodes.into_iter().all(|node| record.has_withdrawn(node, span)) {
                return false;
            }
        }
    }
    true
}

/// Whether the target's address needs no new owner or route in `span`, which takes longer than a table.
pub(super) fn is_announced(record: &Record, target: Target, span: Span) -> bool {
    record.states(span).iter().all(|state| {
        let Some(service) = state.service(target.frontend.role) else { return false };
        let has_address =
            service.frontends().iter().any(|it| it.address == target.frontend.address)
                && service.families().contains(&target.client.family);

        // On a link, an address outlasts its endpoints by longer than a round.
        let needs_endpoints = record.mode == Mode::Bgp
            || follows_pods(record.mode, service) && service.has(settings::LOCAL);
        has_address && (!needs_endpoints || service.usable_endpoints().next().is_some())
    })
}

/// Whether a request succeeds whichever of the states in `span` the nodes act on.
pub(super) fn is_servable(record: &Record, flow: &Flow, span: Span) -> bool {
    let states = record.states(span);
    let latest = states[states.len() - 1];

    // A renamed port has no endpoints until its EndpointSlices follow.
    if states.iter().any(|state| state.get("portName") != latest.get("portName")) {
        return false;
    }

    states.iter().all(|state| {
        let Some(service) = state.service(flow.target.frontend.role) else { return false };

        // A fixed port continues its UDP flow, which may be with a terminating Pod.
        let pods_remain = if flow.traffic == Traffic::FixedPortUdp {
            service.usable_endpoints().all(|pod| latest.runs(pod.serial))
        } else {
            service.active_endpoints().all(|pod| latest.runs(pod.serial))
        };
        pods_remain && can_serve(record.mode, state, flow.target, flow.traffic.protocol())
    })
}

fn is_within_bounds(record: &Record, outage: &Outage, flow: &Flow, span: Span) -> bool {
    let node = outage.fault.node;
    let has_other_pod = record.states(record.with_lag(span)).iter().all(|state| {
        state.service(flow.target.frontend.role).is_some_and(|service| {
            service.endpoints().any(|pod| pod.slot.node != node && service.is_ready(pod))
        })
    });

    !has_other_pod
        || may_wait_for(record, flow, node, span)
        || is_held_by_affinity(record, outage, flow, span)
        || flow.target.client.place.node() == Some(node)
        || record.is_failing_over(outage, flow.target, span)
}

/// Whether session affinity keeps the client with its Pod on the faulty node. The reference's has another Pod by chance.
fn is_held_by_affinity(record: &Record, outage: &Outage, flow: &Flow, span: Span) -> bool {
    let states = record.states(record.with_lag(span));
    let has_affinity = states.iter().any(|state| state.get("sessionAffinity").is_some());
    let hold = Span::at(outage.span.from).widen(0, AFFINITY_HOLD + MARGIN);
    if !has_affinity || !hold.overlaps(span) {
        return false;
    }

    // A client without a session goes where its hash leads.
    let Some((_, reply)) = flow.replies().take_while(|(at, _)| *at <= span.from).last() else {
        return true;
    };
    let latest = states[states.len() - 1];
    let still_serves = latest.service(flow.target.frontend.role).is_some_and(|service| {
        service.active_endpoints().any(|pod| pod.serial == reply.pod.serial)
    });
    !still_serves || record.pod(reply.pod).is_none_or(|pod| pod.slot.node == outage.fault.node)
}

/// Whether a request from a fixed port may continue a flow that waits for the node.
fn may_wait_for(record: &Record, flow: &Flow, node: Node, span: Span) -> bool {
    if flow.traffic.has_fixed_port() && record.may_use_kube_proxy(flow.target, span) {
        return true;
    }
    if flow.traffic != Traffic::FixedPortUdp {
        return false;
    }

    // A session also gets a new Pod when the Service changes.
    let Some((at, reply)) = flow.replies().take_while(|(at, _)| *at <= span.from).last() else {
        return true;
    };
    record.pod(reply.pod).is_none_or(|pod| pod.slot.node == node)
        || record.states(record.with_lag(Span::new(at, span.to))).len() > 1
}

fn reference_succeeds(record: &Record, ours: &Flow, span: Span) -> bool {
    let flows = record.reference.iter();
    let same = flows.filter(|flow| flow.target == ours.target && flow.traffic == ours.traffic);
    let exchanges: Vec<&Exchange> =
        same.flat_map(|flow| &flow.exchanges).filter(|it| span.overlaps(it.span)).collect();

    !exchanges.is_empty() && exchanges.iter().all(|exchange| exchange.outcome.is_ok())
}

/// One target of each Service whose admitted external clients all failed at the end of the round.
pub(crate) fn lasting_failures(record: &Record) -> Vec<Target> {
    let state = &record.changes[record.changes.len() - 1].state;
    let mut targets = Vec::new();

    for flow in record.ours.iter().filter(|flow| flow.traffic == Traffic::TcpRequests) {
        if is_denied(record, flow) {
            continue;
        }

        let place = flow.target.client.place;
        let Some(service) = state.service_at(flow.target, Protocol::Tcp) else { continue };

        let mut latest = flow.exchanges.iter().rev().take(4);
        if place.is_external() && service.admits(place) && latest.all(|it| it.outcome.is_err()) {
            targets.push(flow.target);
        }
    }

    targets.dedup_by_key(|target| target.frontend.role);
    targets
}
