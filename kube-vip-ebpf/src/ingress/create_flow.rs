//! Records a new flow in the half-open table, and delivers its first packet.
//!
//! The flow is promoted once the client shows that its address is not spoofed: by the final ACK of the TCP handshake
//! or the tag of the SCTP INIT ACK (`ingress/stray.rs`), or by a UDP packet after the first reply or
//! seconds later (`ingress/resume.rs`).
//!
//! If a connection's slot has moved to another backend, a SYN with the same tuple starts a new flow and breaks the
//! old one.

use kube_vip_common::flow::{ANSWERED, DIRECT, ENDS};
use kube_vip_common::stats::Reason;

use super::{Action, Chosen, Verdict, deliver, flooded, is_for_other_host, transport};
use crate::family::{Family, Record as _, protocol};
use crate::hook::Hook;
use crate::maps::{self, BACKENDS, Entries as _};
use crate::packet::{Packet, length};
use crate::{count, direct_flows, handshake, record};

stage!(run[begin4, begin6, tc_begin4, tc_begin6] = raw(stage));

#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, word: u64) -> u64 {
    let verdict = handle::<F>(packet, Chosen::unpack(word), Verdict::port(word));
    verdict.unwrap_or(Verdict::done(Action::Drop)).pack()
}

/// `port` is the source port towards the backend; 0 keeps the recorded or original one. `None` if parsing fails.
#[inline(always)]
fn handle<F: Family>(
    packet: &mut Packet<'_, impl Hook>,
    chosen: Chosen,
    port: u16,
) -> Option<Verdict> {
    let ctx = packet.context();
    let (ethernet, ip, transport) = transport::headers::<F>(packet)?;
    // The kernel would discard it, and the backend would seem not to answer.
    if is_for_other_host(ctx, ethernet) {
        return Some(Verdict::done(flooded()));
    }
    let flow = F::tuple(F::source(ip), F::destination(ip), transport.ports);
    let id = chosen.slot.backend();
    let backend = BACKENDS.get(id)?;
    let mut endpoint = F::endpoint(F::bytes(&backend.address), backend.port, id);
    Some(if begin::<F>(&flow, &mut endpoint, port).is_some() {
        let bytes = length(ctx, F::length(ip));
        deliver::to::<F>(ctx, ip, transport, &endpoint, bytes, chosen)
    } else if port == 0 {
        Verdict::client_port(chosen)
    } else {
        count::reason(Reason::FlowTableFull);
        Verdict::done(Action::Drop)
    })
}

/// Sentinels outside the port range: the record has another backend, or does not exist.
const OTHER: u32 = 1 << 16;
const NONE: u32 = 2 << 16;

/// Records both directions of a new flow and sets its substitute port. `None` if an insert fails or another
/// flow has the reply tuple.
#[inline(always)]
fn begin<F: Family>(flow: &F::Tuple, endpoint: &mut F::Endpoint, port: u16) -> Option<()> {
    let (client, _, ports) = F::tuple_parts(flow);
    let port_of_same = |other: &F::Endpoint| {
        let same = F::parts(other) == F::parts(endpoint);
        if same { u32::from(other.substitute_port()) } else { OTHER }
    };
    let established = maps::inlined(F::flows(), flow);
    let known = established.as_deref().map_or(NONE, port_of_same);
    let fits = known < OTHER && ports.protocol != protocol::UDP;
    let changed = port != 0 && port != ports.source;
    if port != 0 {
        *endpoint.client_port() = if changed { port } else { 0 };
    } else if fits {
        *endpoint.client_port() = known as u16;
    } else {
        let half = maps::inlined(F::half(), flow).as_deref().map_or(NONE, port_of_same);
        if half < OTHER {
            *endpoint.client_port() = half as u16;
        }
    }
    let reply = record::reply_tuple::<F>(client, ports, endpoint);
    let whole =
        maps::inlined(F::replies(), &reply).map(|origin| reclaim::<F>(origin, flow, &reply));
    if fits
        && whole == Some(true)
        && let Some(established) = established
    {
        // An unexpected SYN must not break the established connection; the backend decides which is valid (RFC 5961
        // §4).
        *established.flags() &= !ENDS;
        *established.stamp() = 0;
        *endpoint.client_port() = known as u16;
        handshake::count(F::parts(endpoint).2, handshake::OPENED);
        return Some(());
    }
    if known != NONE {
        let _ = F::flows().remove(flow);
    }
    match whole {
        Some(false) => return None,
        Some(true) if ports.protocol == protocol::UDP => {
            // The flow must be confirmed again by a new reply.
            let _ = F::replies().remove(&reply);
        }
        _ => {}
    }
    if direct_flows::has_reply::<F>(&reply) || !reserve::<F>(flow, &reply, F::parts(endpoint).2) {
        return None;
    }
    if changed {
        count::reason(Reason::PortChanged);
    }
    if ports.protocol == protocol::UDP {
        *endpoint.stamp() = maps::clock();
    } else if F::translation(flow).is_some() {
        // This earlier connection from the same port would get the handshake's last ACK.
        F::nat_remove(flow);
    }
    F::half().insert(flow, endpoint, 0).ok()
}

/// Reserves the reply tuple. Returns false if another flow has it.
#[inline(always)]
fn reserve<F: Family>(flow: &F::Tuple, reply: &F::Tuple, id: u32) -> bool {
    let (_, vip, ports) = F::tuple_parts(flow);
    let mut origin = F::endpoint(vip, ports.destination, id);
    *origin.client_port() = clients_port::<F>(flow, reply);
    let origin = &origin;
    if F::half().insert(reply, origin, maps::NO_EXIST).is_ok() {
        handshake::count(F::parts(origin).2, handshake::OPENED);
        return true;
    }
    let reuse = |origin: &mut F::Endpoint| {
        let is_ours = reclaim::<F>(origin, flow, reply);
        // After an answer this may be a retransmission. Only the next answer can tell.
        if is_ours && origin.marks() & ANSWERED == 0 {
            handshake::count(F::parts(origin).2, handshake::OPENED | handshake::RETRIED);
        }
        is_ours
    };
    maps::change(F::half(), reply, reuse) == Some(true)
}

/// Like [`is_origin`], and clears [`DIRECT`] if so, because the client connects to the VIP again.
#[inline(always)]
fn reclaim<F: Family>(origin: &mut F::Endpoint, flow: &F::Tuple, reply: &F::Tuple) -> bool {
    let is_ours = is_origin::<F>(origin, flow, reply);
    if is_ours {
        *origin.flags() &= !DIRECT;
    }
    is_ours
}

/// Whether the reply record `origin` belongs to `flow`.
#[inline(always)]
fn is_origin<F: Family>(origin: &F::Endpoint, flow: &F::Tuple, reply: &F::Tuple) -> bool {
    let (_, vip, ports) = F::tuple_parts(flow);
    let (address, port, _) = F::parts(origin);
    address == vip
        && port == ports.destination
        && origin.substitute_port() == clients_port::<F>(flow, reply)
}

/// The client's original port if it was substituted, otherwise 0.
#[inline(always)]
fn clients_port<F: Family>(flow: &F::Tuple, reply: &F::Tuple) -> u16 {
    let ((_, _, ports), (_, _, back)) = (F::tuple_parts(flow), F::tuple_parts(reply));
    if back.destination == ports.source { 0 } else { ports.source }
}
