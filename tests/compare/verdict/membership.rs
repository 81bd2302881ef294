//! Nothing reaches a Pod outside its Service, or passes the source ranges.

use super::{Class, Difference, Finding, MARGIN, Symptom, describe};
use crate::plan::sequence::Protocol;
use crate::plan::state::Service;
use crate::record::{Flow, PodId, Record, Traffic};
use crate::time::Span;

/// An exchange with a Pod that it should not have reached.
struct Violation<'a> {
    flow: &'a Flow,
    pod: PodId,
    span: Span,
    symptom: Symptom,
}

pub(super) fn judge(record: &Record) -> Vec<Finding> {
    let theirs = violations(record, &record.reference);
    let mut findings = Vec::new();

    for Violation { flow, pod, span, symptom } in violations(record, &record.ours) {
        let is_shared = theirs.iter().any(|other| {
            other.symptom == symptom
                && other.flow.target.frontend == flow.target.frontend
                && other.flow.traffic.protocol() == flow.traffic.protocol()
                && other.span.overlaps(span.widen(MARGIN, MARGIN))
        });
        if is_shared {
            continue;
        }

        let ends = [flow.target.client.place.node(), record.pod(pod).map(|pod| pod.slot.node)];
        let class = if record.may_use_absent_agent(ends, span)
            && check(record, flow, pod, record.with_agent_lag(span)).is_none()
        {
            Class::Listed(Difference::AbsentAgent)
        } else if is_conntrack_leak(record, flow, span)
            || outlasts_readiness(record, flow, pod, span)
            || follows_unanswered_syn(record, flow, pod, span)
        {
            Class::Uncompared
        } else if record.pod(pod).is_none() {
            Class::Failure
        } else {
            Class::Timing
        };
        let detail = format!("{}: reached {}", describe(flow), record.pod_name(pod));
        findings.push(Finding { symptom, class, at: span.to, detail });
    }
    findings
}

/// Both sides leave a UDP session with its unready Pod while no other serves. The reference may have no such session.
fn outlasts_readiness(record: &Record, flow: &Flow, pod: PodId, span: Span) -> bool {
    if flow.traffic.protocol() == Protocol::Tcp || flow.traffic == Traffic::UdpRequests {
        return false;
    }

    let states = record.states(record.with_lag(span));
    let mut services =
        states.iter().filter_map(|state| state.service_at(flow.target, Protocol::Udp));
    services.any(|service| {
        service.usable_endpoints().next().is_none()
            && service.endpoints().any(|endpoint| endpoint.serial == pod.serial)
    })
}

/// Through kube-proxy, a fixed port keeps the conntrack entry of an unanswered SYN alive, and so reaches whichever Pod
/// gets that address next. Whether the reference has chosen the same address is a matter of chance.
fn follows_unanswered_syn(record: &Record, flow: &Flow, pod: PodId, span: Span) -> bool {
    if flow.traffic != Traffic::FixedPortTcp || !record.may_use_kube_proxy(flow.target, span) {
        return false;
    }

    let previous = flow.exchanges.iter().rfind(|exchange| exchange.span.from < span.from);
    let has_failed = previous.is_some_and(|exchange| exchange.outcome.is_err());

    let slot = record.pod(pod).map(|pod| pod.slot);
    let past = record.states(Span::new(record.span.from, span.from));
    let services = past.iter().filter_map(|state| state.service(flow.target.frontend.role));
    has_failed && services.flat_map(Service::endpoints).any(|old| Some(old.slot) == slot)
}

/// kube-proxy can keep the UDP flows of a port that was removed or had no endpoints. Whether the
/// reference has such a flow too is a matter of chance.
fn is_conntrack_leak(record: &Record, flow: &Flow, span: Span) -> bool {
    let mut replies = flow.exchanges.iter().filter(|exchange| exchange.span.overlaps(span));
    let is_masqueraded =
        replies.any(|exchange| matches!(exchange.outcome, Ok(reply) if reply.is_masqueraded));
    let is_removed = record
        .states(span)
        .iter()
        .all(|state| state.service_at(flow.target, Protocol::Udp).is_none());
    let is_proxied = is_masqueraded
        || is_removed
        || !record.mode.has_bpf()
        || !flow.target.client.place.is_external();
    if !is_proxied
        || flow.traffic.protocol() == Protocol::Tcp
        || flow.traffic == Traffic::UdpRequests
    {
        return false;
    }

    record.states(Span::new(flow.exchanges[0].span.from, span.to)).iter().any(|state| {
        let service = state.service_at(flow.target, Protocol::Udp);
        service.is_none_or(|service| service.usable_endpoints().next().is_none())
    })
}

fn violations<'a>(record: &Record, flows: &'a [Flow]) -> Vec<Violation<'a>> {
    let mut found = Vec::new();
    for flow in flows {
        // A TCP connection may outlive its Pod's membership.
        let is_connection = flow.traffic.is_session() && flow.traffic.protocol() == Protocol::Tcp;
        let count = if is_connection { 1 } else { usize::MAX };

        for exchange in flow.exchanges.iter().take(count) {
            let Ok(reply) = exchange.outcome else { continue };
            if let Some(symptom) = check(record, flow, reply.pod, record.with_lag(exchange.span)) {
                found.push(Violation { flow, pod: reply.pod, span: exchange.span, symptom });
            }
        }
    }
    found
}

/// Returns `None` if some state in `span` lets the flow reach the Pod's address.
fn check(record: &Record, flow: &Flow, id: PodId, span: Span) -> Option<Symptom> {
    let Some(pod) = record.pod(id) else { return Some(Symptom::ForeignPod) };
    let role = flow.target.frontend.role;
    let is_new = flow.traffic.protocol() == Protocol::Tcp || flow.traffic == Traffic::UdpRequests;

    let mut is_endpoint = false;
    let mut is_admitted = !is_new;
    for service in record.states(span).into_iter().filter_map(|state| state.service(role)) {
        is_admitted |= service.admits(flow.target.client.place);
        is_endpoint |= if is_new {
            service.active_endpoints().any(|endpoint| endpoint.slot == pod.slot)
        } else {
            service.usable_endpoints().any(|endpoint| endpoint.slot == pod.slot)
        };
    }
    if is_endpoint {
        return (!is_admitted).then_some(Symptom::Admitted);
    }

    let past = record.states(Span::new(record.span.from, span.to));
    let mut endpoints = past.iter().filter_map(|it| it.service(role)).flat_map(Service::endpoints);
    let was_selected = endpoints.any(|endpoint| endpoint.serial == pod.serial);
    Some(if was_selected { Symptom::StalePod } else { Symptom::ForeignPod })
}
