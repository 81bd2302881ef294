//! A session keeps its Pod where the reference's sessions with such a Pod do.

use super::bounds::{ONE_WAY_TIME, RESET_AFTER};
use super::requests::{has_entry_node, is_announced};
use super::{Class, Difference, Finding, MARGIN, Symptom, describe};
use crate::plan::sequence::{FaultKind, Node, Protocol};
use crate::plan::settings;
use crate::plan::state::State;
use crate::record::{Flow, PodId, Record, Reply, Traffic};
use crate::time::{Millis, Span, seconds};

/// A time in which a session did not reach its Pod.
struct Interruption<'a> {
    flow: &'a Flow,
    /// The last reply before it, with which `span` begins.
    reply: Reply,
    span: Span,
    symptom: Symptom,
    outcome: String,
}

pub(super) fn judge(record: &Record) -> Vec<Finding> {
    let theirs = interruptions(record, &record.reference);
    let mut findings = Vec::new();

    for ours in interruptions(record, &record.ours) {
        if theirs.iter().any(|other| is_same_harm(record, &ours, other)) {
            continue;
        }

        let has_witness = record.reference.iter().any(|flow| is_witness(record, &ours, flow));
        findings.push(Finding {
            symptom: ours.symptom,
            class: if has_witness { classify(record, &ours) } else { Class::Uncompared },
            at: ours.span.to,
            detail: format!(
                "{}: {}, {} s after it reached {}{}",
                describe(ours.flow),
                ours.outcome,
                seconds(ours.span.length()),
                record.pod_name(ours.reply.pod),
                if is_proxied(record, &ours) { " through kube-proxy" } else { "" },
            ),
        });
    }

    findings.extend(record.ours.iter().filter_map(|flow| missing_reset(record, flow)));
    findings
}

/// The interruptions that a load balancer could have avoided.
fn interruptions<'a>(record: &Record, flows: &'a [Flow]) -> Vec<Interruption<'a>> {
    let mut found = Vec::new();
    for flow in flows.iter().filter(|flow| flow.traffic.is_session()) {
        for (index, exchange) in flow.exchanges.iter().enumerate() {
            let Ok(reply) = exchange.outcome else { continue };
            let next = flow.exchanges.get(index + 1);
            let span = Span::new(exchange.span.to, next.map_or(record.span.to, |it| it.span.to));

            // UDP does not retransmit, and one lost datagram is no stall.
            let periods = if flow.traffic.protocol() == Protocol::Udp { 2 } else { 1 };
            let limit = periods * flow.traffic.period() + MARGIN;
            if span.length() > limit {
                let span = Span::at(span.from).widen(0, limit);
                let outcome = "no answer".to_owned();
                found.push(Interruption { flow, reply, span, symptom: Symptom::Stalled, outcome });
            }

            let (symptom, outcome) = match next.map(|next| &next.outcome) {
                Some(Ok(next)) if next.pod == reply.pod => continue,
                Some(Ok(next)) => (Symptom::UdpMoved, format!("at {}", record.pod_name(next.pod))),
                Some(Err(error)) => (Symptom::TcpLost, error.clone()),
                None if span.from >= record.span.to => continue,
                None => (Symptom::Hung, "no answer at the end".to_owned()),
            };
            found.push(Interruption { flow, reply, span, symptom, outcome });
        }
    }

    found.retain(|it| !backend_has_left(record, it, it.span) && !waits_for_link(record, it));
    found.retain(|it| !is_late_datagram(record, it));
    found
}

/// A stream is timed at its Pods. Old datagrams wait for a silent node's ARP answer, and arrive amid the new ones.
fn is_late_datagram(record: &Record, interruption: &Interruption<'_>) -> bool {
    let Interruption { flow, reply, span, symptom, .. } = *interruption;
    if flow.traffic != Traffic::OneWayUdp || symptom != Symptom::UdpMoved {
        return false;
    }

    let next_datagram = span.from + flow.traffic.period() * 3 / 2;
    let [.., late, resumed] = stays(flow, next_datagram)[..] else { return false };
    let node = record.pod(late.pod).map(|pod| pod.slot.node);
    late.since == span.to
        && resumed.pod == reply.pod
        && record.link_outages(span).any(|outage| Some(outage.fault.node) == node)
}

/// TCP ends with its Pod. UDP ends when the endpoint leaves the Service or stops serving.
fn backend_has_left(record: &Record, interruption: &Interruption<'_>, span: Span) -> bool {
    let Interruption { flow, reply, .. } = *interruption;
    if record.states(span).last().is_some_and(|state| !state.runs(reply.pod.serial)) {
        return true;
    }
    if flow.traffic.protocol() == Protocol::Tcp {
        return false;
    }

    if has_just_moved(record, interruption) {
        return true;
    }

    let slot = record.pod(reply.pod).map(|pod| pod.slot);
    let mut had_endpoint = false;
    let mut target_ports = Vec::new();
    for state in record.states(record.with_agent_lag(span)) {
        let Some(service) = state.service_at(flow.target, Protocol::Udp) else {
            if must_outlast_deletion(record, interruption) {
                continue;
            }
            return true;
        };
        if state.pod(reply.pod.serial).is_none() {
            // The session may have come by the endpoint of an earlier Pod at this address, which was then removed.
            let has_endpoint = service.usable_endpoints().any(|pod| Some(pod.slot) == slot);
            if had_endpoint && !has_endpoint {
                return true;
            }
            had_endpoint = has_endpoint;
            continue;
        }
        if service.usable_endpoints().all(|pod| pod.serial != reply.pod.serial) {
            return true;
        }
        target_ports.push((service.get("portName"), service.target_port()));
    }
    target_ports.dedup();
    target_ports.len() > 1
}

fn waits_for_link(record: &Record, interruption: &Interruption<'_>) -> bool {
    let Interruption { flow, reply, span, symptom, .. } = *interruption;
    if symptom != Symptom::Stalled {
        return false;
    }

    let ends = [flow.target.client.place.node(), record.pod(reply.pod).map(|pod| pod.slot.node)];
    record.link_outages(span).any(|outage| {
        ends.contains(&Some(outage.fault.node)) || record.is_failing_over(outage, flow.target, span)
    })
}

fn is_same_harm(record: &Record, ours: &Interruption<'_>, theirs: &Interruption<'_>) -> bool {
    // A stall does not excuse a loss.
    (ours.symptom == Symptom::Stalled || theirs.symptom != Symptom::Stalled)
        && theirs.span.overlaps(ours.span.widen(MARGIN, MARGIN))
        && is_comparable(record, ours, theirs.flow, theirs.reply.pod)
}

/// Whether this session of the reference kept such a Pod throughout our interruption.
fn is_witness(record: &Record, ours: &Interruption<'_>, flow: &Flow) -> bool {
    let before = flow.exchanges.iter().rfind(|it| it.span.to <= ours.span.from + 500);
    let after = flow.exchanges.iter().find(|it| it.span.to >= ours.span.to.min(record.span.to));

    match (before.map(|it| &it.outcome), after.map(|it| &it.outcome)) {
        (Some(Ok(before)), Some(Ok(after))) if flow.traffic.is_session() => {
            before.pod == after.pod && is_comparable(record, ours, flow, before.pod)
        }
        _ => false,
    }
}

fn is_comparable(record: &Record, ours: &Interruption<'_>, flow: &Flow, pod: PodId) -> bool {
    let target = ours.flow.target;
    if flow.target != target || flow.traffic.protocol() != ours.flow.traffic.protocol() {
        return false;
    }
    record.states(ours.span).iter().all(|state| are_alike(state, ours.reply.pod, pod))
}

fn are_alike(state: &State, one: PodId, other: PodId) -> bool {
    match (state.pod(one.serial), state.pod(other.serial)) {
        (Some(one), Some(other)) => {
            one.label == other.label
                && one.is_ready == other.is_ready
                && one.is_terminating == other.is_terminating
        }
        _ => one == other,
    }
}

fn classify(record: &Record, interruption: &Interruption<'_>) -> Class {
    let Interruption { flow, reply, span, symptom, .. } = *interruption;
    let target = flow.target;
    if port_was_deleted(record, flow, span) && !must_outlast_deletion(record, interruption) {
        return Class::Listed(Difference::DeletedPort);
    }

    let ends = [target.client.place.node(), record.pod(reply.pod).map(|pod| pod.slot.node)];
    let dead = ends.into_iter().flatten().find(|node| record.is_dead(*node, span));
    if dead.is_some_and(|node| !is_needless_reset(record, interruption, node)) {
        return Class::Listed(Difference::DeadNode);
    }

    if has_lost_its_node(record, interruption) || record.has_rebooted_owner(target, span) {
        return Class::Listed(Difference::DeadNode);
    }
    if let Some(difference) = missing_report(record, interruption) {
        return Class::Listed(difference);
    }

    let is_unanswered = matches!(symptom, Symptom::Stalled | Symptom::Hung);
    if target.client.place.is_external() {
        if symptom != Symptom::UdpMoved && record.lacks_route(target, span) {
            return Class::Listed(Difference::WithdrawnRoute);
        }
        if is_unanswered && !has_entry_node(record, target, span) {
            return Class::Listed(Difference::Failover);
        }
        if is_unanswered && awaits_announcement(record, interruption) {
            return Class::Uncompared;
        }
    }

    // Until its agent is back, a former owner keeps the address for its own processes, and its proxied UDP sessions.
    let ends_with_move =
        target.client.place.is_external() && flow.traffic.protocol() == Protocol::Tcp;
    let mut move_span = if ends_with_move { span } else { record.with_agent_lag(span) };

    // A download still arrives through the former owner for a while.
    if flow.traffic.protocol() == Protocol::Tcp {
        move_span.from = move_span.from.min(flow.exchanges[0].span.from + MARGIN);
    }

    // A move explains nothing for a connection that we balance ourselves.
    if is_proxied(record, interruption)
        && let Some(class) = record.class_of_move(target, move_span)
    {
        if class == Class::FalseFailover && !delays_failover(record, interruption) {
            return Class::Listed(Difference::Failover);
        }
        return class;
    }

    if is_deferred_cleanup(record, interruption) {
        return Class::Uncompared;
    }

    let may_be_late_reaction = backend_has_left(record, interruption, span.widen(MARGIN, 0));
    // Each side's own kube-proxy has these sessions, and ends some whenever it catches up.
    let is_left_to_node = symptom == Symptom::UdpMoved && !target.client.place.is_external();
    if is_unanswered || may_be_late_reaction || is_left_to_node {
        Class::Timing
    } else {
        Class::Failure
    }
}

/// Whether the session began before its address could be announced, which still cannot be, as without the API server.
/// It got through only while its router remembered the address's former owner.
fn awaits_announcement(record: &Record, interruption: &Interruption<'_>) -> bool {
    let Interruption { flow, span, .. } = *interruption;
    let start = flow.exchanges[0].span.from;
    let at_start = record.with_lag(Span::at(start));
    let at_stall = record.with_lag(span);

    at_stall.from <= start
        && !is_announced(record, flow.target, at_start)
        && !is_announced(record, flow.target, at_stall)
}

/// Whether a UDP session in the cluster has a conntrack entry from a time without the port. kube-proxy deletes a stale
/// one only when some Service's endpoints next change (`ConntrackCleanupRequired`), so the sides do that at other times.
fn is_deferred_cleanup(record: &Record, interruption: &Interruption<'_>) -> bool {
    let Interruption { flow, span, symptom, .. } = *interruption;
    if symptom != Symptom::UdpMoved || flow.target.client.place.is_external() {
        return false;
    }

    let Some(stay) = stays(flow, span.from).pop() else { return false };
    let states = record.states(record.with_lag(Span::new(stay.since, span.from)));
    states.iter().any(|state| state.service_at(flow.target, Protocol::Udp).is_none())
}

/// Whether the owner knew of this proxied session in time to ask for the failover delay.
fn delays_failover(record: &Record, interruption: &Interruption<'_>) -> bool {
    let flow = interruption.flow;
    let opening = flow.exchanges[0].span.widen(0, MARGIN);
    let is_young = record.link_outages(opening).next().is_some();
    !record.mode.has_bpf()
        || is_proxied(record, interruption) && !flow.target.client.place.is_pod() && !is_young
}

/// The difference that applies if the nodes could not tell each other where the session is.
fn missing_report(record: &Record, interruption: &Interruption<'_>) -> Option<Difference> {
    if !record.mode.has_bpf() {
        return None;
    }

    let has_moved = interruption.symptom == Symptom::UdpMoved;
    if has_moved && was_unreported_in_silence(record, interruption) {
        return Some(Difference::NewSession);
    }

    let lacks_agent = has_moved && returns_to_absent_agent(record, interruption)
        || is_unreported_stray(record, interruption)
        || record.has_missed_reboot(interruption.span);
    lacks_agent.then_some(Difference::AbsentAgent)
}

/// Whether the session was on a node when that rebooted. It may move again when the node returns.
fn has_lost_its_node(record: &Record, interruption: &Interruption<'_>) -> bool {
    let outages = record.link_outages(interruption.span);
    outages.filter(|outage| outage.fault.kind == FaultKind::Reboot).any(|reboot| {
        let stay = stays(interruption.flow, reboot.span.from + 100).pop();
        let pod = stay.and_then(|stay| record.pod(stay.pod));
        pod.is_some_and(|pod| pod.slot.node == reboot.fault.node)
    })
}

/// Whether a node was silent before a UDP session could be reported. The report later moves the session back.
fn was_unreported_in_silence(record: &Record, interruption: &Interruption<'_>) -> bool {
    let Interruption { flow, span, .. } = *interruption;
    if record.is_silent_during_boot(span) {
        return true;
    }

    for stay in stays(flow, span.from) {
        let confirmed = stay.since + flow.traffic.period().max(ONE_WAY_TIME);
        let unreported = Span::new(stay.since, record.report_time(confirmed));

        let mut outages = record.link_outages(Span::new(stay.since, span.to));
        if unreported.overlaps(span) && outages.any(|outage| outage.fault.kind.silences_node()) {
            return true;
        }
    }
    false
}

/// Whether a session that had left its Pod found it again, on a node that had no agent to end the flow.
fn returns_to_absent_agent(record: &Record, interruption: &Interruption<'_>) -> bool {
    let [.., first, away, back] = stays(interruption.flow, interruption.span.to)[..] else {
        return false;
    };
    let Some(pod) = record.pod(first.pod) else { return false };
    first.pod == back.pod
        && record.agent_absences(pod.slot.node).any(|absence| absence.contains(away.since))
}

/// Consecutive replies from one Pod.
#[derive(Clone, Copy)]
struct Stay {
    pod: PodId,
    since: Millis,
}

/// The Pods that a session has had up to this time.
fn stays(flow: &Flow, until: Millis) -> Vec<Stay> {
    let mut stays = Vec::new();
    for exchange in flow.exchanges.iter().take_while(|exchange| exchange.span.to <= until) {
        if let Ok(reply) = exchange.outcome {
            stays.push(Stay { pod: reply.pod, since: exchange.span.to });
        }
    }
    stays.dedup_by_key(|stay| stay.pod);
    stays
}

/// Whether the session has only just left another Pod. That move is judged, and nodes learn its cause one by one.
fn has_just_moved(record: &Record, interruption: &Interruption<'_>) -> bool {
    let [.., _, current] = stays(interruption.flow, interruption.span.from)[..] else {
        return false;
    };
    interruption.symptom == Symptom::UdpMoved
        && record.with_lag(interruption.span).contains(current.since)
}

/// Whether the session may be looked for on a silent node, because its own has no agent to report it.
fn is_unreported_stray(record: &Record, interruption: &Interruption<'_>) -> bool {
    let Some(pod) = record.pod(interruption.reply.pod) else { return false };
    let mut silences = record
        .link_outages(interruption.span)
        .filter(|outage| outage.fault.kind.silences_node() && outage.fault.node != pod.slot.node);
    interruption.symptom == Symptom::Stalled
        && silences.any(|silence| {
            record.agent_absences(pod.slot.node).any(|absence| absence.overlaps(silence.span))
        })
}

/// Whether the port was gone during the session, at or shortly before `span`.
fn port_was_deleted(record: &Record, flow: &Flow, span: Span) -> bool {
    // A session through kube-proxy can begin before the agents know that the port is back.
    let first = &flow.exchanges[0];
    let is_masqueraded = matches!(first.outcome, Ok(reply) if reply.is_masqueraded);
    let start = if is_masqueraded { record.with_lag(first.span) } else { first.span };

    let from = record.with_agent_lag(span).from.max(start.from);
    let states = record.states(Span::new(from, span.to));
    states.iter().any(|state| state.service_at(flow.target, flow.traffic.protocol()).is_none())
}

/// Whether an outside client's UDP session has changed its Pod under `announce-only`, where conntrack alone decides.
fn must_outlast_deletion(record: &Record, interruption: &Interruption<'_>) -> bool {
    let Interruption { flow, span, symptom, .. } = *interruption;
    let lifetime = record.with_lag(Span::new(flow.exchanges[0].span.from, span.to));
    let is_announce_only =
        record.states(lifetime).iter().all(|state| state.has(settings::ANNOUNCE_ONLY));

    is_announce_only && symptom == Symptom::UdpMoved && flow.target.client.place.is_external()
}

/// Whether the session goes through kube-proxy on the node that has the address.
fn is_proxied(record: &Record, interruption: &Interruption<'_>) -> bool {
    let Interruption { flow, span, .. } = *interruption;
    let place = flow.target.client.place;
    if place.is_pod() {
        // Until its own node knows a new port, a Pod reaches it through the owner.
        let states = record.states(record.with_lag(flow.exchanges[0].span));
        let protocol = flow.traffic.protocol();
        return states.iter().any(|state| state.service_at(flow.target, protocol).is_none());
    }

    let lifetime = record.with_lag(Span::new(flow.exchanges[0].span.from, span.from));
    let mut states = record.states(lifetime).into_iter();
    if !record.mode.has_bpf() {
        return true;
    }

    // A process on the owner gets the VIP as its source address, unless we redirect its socket.
    if !place.is_external() {
        return flow.traffic.protocol() == Protocol::Udp
            || record.agent_is_away(flow.exchanges[0].span)
            || states.any(|state| state.has(settings::ANNOUNCE_ONLY));
    }

    // A UDP flow stays in the conntrack table of a node that it has left, and resumes if it returns there.
    let mut earlier = flow.exchanges.iter().take_while(|exchange| exchange.span.to <= span.from);
    let was_masqueraded = earlier.any(|it| matches!(it.outcome, Ok(reply) if reply.is_masqueraded));

    // With policy Local, kube-proxy keeps the client's address too.
    was_masqueraded
        || states.any(|state| state.has(settings::ANNOUNCE_ONLY) && state.has(settings::LOCAL))
}

/// Whether an outside client has lost its connection to a silent node that has had all of the Service's Pods.
fn is_needless_reset(record: &Record, interruption: &Interruption<'_>, node: Node) -> bool {
    let Interruption { flow, span, symptom, .. } = *interruption;
    let has_rebooted = record.outages.iter().any(|outage| outage.fault.kind == FaultKind::Reboot);
    let has_all_pods = record.states(record.with_lag(span)).iter().all(|state| {
        let service = state.service_at(flow.target, Protocol::Tcp);
        service.is_some_and(|service| service.endpoints().all(|pod| pod.slot.node == node))
    });

    symptom == Symptom::TcpLost
        && flow.target.client.place.is_external()
        && has_all_pods
        && !has_rebooted
}

/// The clients of a dead node need a reset in order to reach another Pod.
fn missing_reset(record: &Record, flow: &Flow) -> Option<Finding> {
    let is_external = flow.target.client.place.is_external();
    if flow.traffic != Traffic::BusyTcp || !is_external || !record.has_capped_backoff {
        return None;
    }

    // The reset answers the next retransmission.
    let limit = RESET_AFTER + 1000 + MARGIN;
    let mut silences = record.outages.iter().filter(|it| it.fault.kind.silences_node());
    let outage = silences.find(|outage| outage.span.length() > limit)?;
    let span = Span::at(outage.span.from).widen(0, limit);

    let last = flow.exchanges.iter().rfind(|exchange| exchange.span.to <= span.to)?;
    let reply = *last.outcome.as_ref().ok()?;
    let symptom = Symptom::NotReset;
    let waiting = Interruption { flow, reply, span, symptom, outcome: String::new() };

    let has_other_pod = record.states(record.with_lag(span)).iter().all(|state| {
        let service = state.service_at(flow.target, Protocol::Tcp);
        service.is_some_and(|service| {
            service.active_endpoints().any(|pod| pod.slot.node != outage.fault.node)
        })
    });
    if record.pod(reply.pod)?.slot.node != outage.fault.node
        || !has_other_pod
        || !has_entry_node(record, flow.target, span)
        || is_proxied(record, &waiting)
    {
        return None;
    }

    let class = if record.agent_is_away(span) {
        Class::Listed(Difference::AbsentAgent)
    } else {
        Class::Timing
    };
    let detail = format!("{}: still waits for {}", describe(flow), record.pod_name(reply.pod));
    Some(Finding { symptom, class, at: span.to, detail })
}
