//! Records a new flow in the half-open table.
//!
//! The flow is promoted once the client shows that its address is not spoofed: by the final ACK of the TCP handshake
//! or the tag of the SCTP INIT ACK (`ingress/stray.rs`), or by a UDP packet after the first reply
//! (`ingress/open.rs`).
//!
//! If a connection's slot has moved to another backend, a SYN with the same tuple starts a new flow and breaks the
//! old one.

use kube_vip_common::flow::DIRECT;
use kube_vip_common::stats::Reason;

use super::{Action, Chosen, Verdict, transport};
use crate::family::{Family, Record as _, protocol};
use crate::hook::Hook;
use crate::maps::{self, BACKENDS};
use crate::packet::Packet;
use crate::{count, record};

stage!(run[begin4, begin6, tc_begin4, tc_begin6] = raw(stage));

#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, word: u64) -> u64 {
    let verdict = handle::<F>(packet, Chosen::unpack(word), Verdict::port(word));
    verdict.unwrap_or(Verdict::Done(Action::Drop)).pack()
}

/// `port` is the source port towards the backend; 0 keeps the recorded or original one. `None` if parsing fails.
#[inline(always)]
fn handle<F: Family>(
    packet: &mut Packet<'_, impl Hook>,
    chosen: Chosen,
    port: u16,
) -> Option<Verdict> {
    let (_, ip, transport::Transport { ports, .. }) = transport::headers::<F>(packet)?;
    let flow = F::tuple(F::source(ip), F::destination(ip), ports);
    Some(if let Some(recorded) = begin::<F>(&flow, chosen.slot.backend(), port) {
        Verdict::Recorded(chosen, recorded)
    } else if port == 0 {
        Verdict::ClientPort(chosen)
    } else {
        count::reason(Reason::FlowTableFull);
        Verdict::Done(Action::Drop)
    })
}

/// Sentinels outside the port range: the record has another backend, or does not exist.
const OTHER: u32 = 1 << 16;
const NONE: u32 = 2 << 16;

/// Records both directions of a new flow and returns its substitute port, or 0. `None` if an insert fails or another
/// flow has the reply tuple.
#[inline(always)]
fn begin<F: Family>(flow: &F::Tuple, id: u32, port: u16) -> Option<u16> {
    let (client, _, ports) = F::tuple_parts(flow);
    let backend = BACKENDS.get(id)?;
    let mut endpoint = F::endpoint(F::bytes(&backend.address), backend.port, id);
    let port_of_same = |other: &F::Endpoint| {
        let same = F::parts(other) == F::parts(&endpoint);
        if same { u32::from(other.substitute_port()) } else { OTHER }
    };
    let known = maps::read(F::flows(), flow, port_of_same).unwrap_or(NONE);
    let fits = known < OTHER && ports.protocol != protocol::UDP;
    let changed = port != 0 && port != ports.source;
    if port != 0 {
        *endpoint.client_port() = if changed { port } else { 0 };
    } else if fits {
        *endpoint.client_port() = known as u16;
    } else {
        let half = maps::read(F::half(), flow, port_of_same).unwrap_or(NONE);
        if half < OTHER {
            *endpoint.client_port() = half as u16;
        }
    }
    let reply = record::reply_tuple::<F>(client, ports, &endpoint);
    let is_ours = |vip: &F::Endpoint| is_origin::<F>(vip, flow, &reply);
    let whole = maps::read(F::replies(), &reply, is_ours);
    if fits && whole == Some(true) {
        // An unexpected SYN must not break the established connection; the backend decides which is valid (RFC 5961
        // §4).
        record::clear_direct::<F>(F::replies(), &reply);
        record::reopen::<F>(flow);
        return Some(known as u16);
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
        Some(true) => record::clear_direct::<F>(F::replies(), &reply),
        None => {}
    }
    if !reserve::<F>(flow, &reply, id) {
        return None;
    }
    if changed {
        count::reason(Reason::PortChanged);
    }
    let endpoint = &endpoint;
    F::half().insert(flow, endpoint, 0).ok().map(|()| endpoint.substitute_port())
}

/// Reserves the reply tuple. Returns false if another flow has it.
#[inline(always)]
fn reserve<F: Family>(flow: &F::Tuple, reply: &F::Tuple, id: u32) -> bool {
    let (_, vip, ports) = F::tuple_parts(flow);
    let mut origin = F::endpoint(vip, ports.destination, id);
    *origin.client_port() = clients_port::<F>(flow, reply);
    let origin = &origin;
    if F::half().insert(reply, origin, maps::NO_EXIST).is_ok() {
        return true;
    }
    let renewed = maps::change(F::half(), reply, |vip| {
        let is_ours = is_origin::<F>(vip, flow, reply);
        if is_ours {
            *vip.flags() &= !DIRECT;
        }
        is_ours
    });
    renewed == Some(true)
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
