//! Handles clients that connect directly to a local backend.
//!
//! The backend cannot tell such a connection from a balanced one with the same client port. As in conntrack, the
//! older one keeps the port and the newer one gets a substitute. The records of a finished balanced connection are
//! removed instead, or they would rewrite the backend's replies.

use kube_vip_common::flow::{self, CLIENT_DONE, DIRECT, RESET, STATE};
use kube_vip_common::stats::Reason;

use super::transport::{self, Transport};
use super::{Action, Verdict, deliver};
use crate::direct_flows::{self, Event};
use crate::family::{Family, Record as _, protocol};
use crate::hook::Hook;
use crate::maps::{self, Entries as _};
use crate::packet::Packet;
use crate::{count, record};

stage!(run[direct4, direct6, tc_direct4, tc_direct6] = raw(stage));

#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, _: u64) -> u64 {
    handle::<F>(packet).unwrap_or(Verdict::done(Action::Next)).pack()
}

/// Handles a packet that goes directly to a local backend's own address. The backend could not tell such a connection
/// from a balanced one with the same client port, so the newer one gets a substitute port.
///
/// If the connection already has a substitute port, this applies it. If a new connection collides, the verdict asks for
/// one. Otherwise `None` passes the packet unchanged.
#[inline(always)]
fn handle<F: Family>(packet: &mut Packet<'_, impl Hook>) -> Option<Verdict> {
    let ctx = packet.context();
    let (_, ip, mut transport) = transport::headers::<F>(packet)?;

    // This is 0 if the connection has no substitute port.
    let substitute_port = track_substitute_port::<F>(ip, &transport);
    if substitute_port != 0 {
        transport.set_source(ctx, substitute_port);
        return Some(Verdict::done(Action::Pass));
    }

    if transport.may_begin_flow() {
        let reply = F::tuple(F::destination(ip), F::source(ip), transport.ports.reversed());
        match try_evict_vip_flow::<F>(&reply) {
            ReplyTuple::Free => {}
            // The client keeps its port. `Closing`: the backend's SYN-ACK will delete the old flow's records.
            // `SameFlow`: the records are this connection's own.
            ReplyTuple::Closing | ReplyTuple::SameFlow => return None,
            ReplyTuple::InUse => return Some(Verdict::SUBSTITUTE_DIRECT_PORT),
        }
    }

    // Remember the ports, so that later balanced flows avoid them. SCTP flows cannot change their port, and are
    // skipped.
    if !transport.is_sctp() {
        direct_flows::note::<F>(
            F::source(ip),
            F::destination(ip),
            transport.ports,
            connection_event(&transport),
        );
    }
    None
}

/// Classifies a client's packet by what it does to its connection. Every UDP datagram counts as opening one.
#[inline(always)]
fn connection_event(transport: &Transport<'_>) -> Event {
    if transport.may_begin_flow() {
        Event::Opens
    } else if transport.tcp_flags.rst {
        Event::Resets
    } else if transport.tcp_flags.fin {
        Event::Closes
    } else {
        Event::Continues
    }
}

/// Returns the substitute source port of a client's direct connection to a backend, and updates the connection's
/// timestamp or TCP state. Returns 0 if it has no such port.
///
/// [`direct_port`](super::direct_port) assigns such a port after a collision with a balanced flow.
#[inline(always)]
fn track_substitute_port<F: Family>(ip: &F::Header, transport: &Transport<'_>) -> u16 {
    let flow = F::tuple(F::source(ip), F::destination(ip), transport.ports);
    let Some(record) = maps::get_mut(F::flows(), &flow) else { return 0 };
    if record.flags() & DIRECT == 0 {
        return 0;
    }
    // If another flow has taken the port in the meantime, the record is stale.
    if !has_reply_record::<F>(&flow, record) {
        let _ = F::flows().remove(&flow);
        return 0;
    }

    if transport.is_udp() {
        record::touch(record, maps::clock());
    } else if transport.opens_connection {
        // A new connection reuses the record, so clear the closing and idle state of the old one.
        *record.flags_mut() &= !STATE;
    } else {
        record::apply_segment(
            record,
            record::flag_bits(transport.tcp_flags),
            CLIENT_DONE,
            maps::clock(),
        );
    }
    record.translated_client_port()
}

/// Whether `flow`, a direct connection to a backend, still holds the substitute source port in its `flow_record`.
/// Another flow may have taken that port while the connection was idle or closed.
#[inline(never)]
fn has_reply_record<F: Family>(flow: &F::Tuple, flow_record: &F::FlowRecord) -> bool {
    let (client, backend, ports) = F::tuple_parts(flow);
    let reply = record::reply_tuple::<F>(client, ports, flow_record);

    // The port is still ours if the record for its replies translates them back to the client's own port.
    maps::get(F::replies(), &reply).is_some_and(|reply_record| {
        let (address, ..) = F::record_parts(reply_record);
        address == backend && reply_record.translated_client_port() == ports.source
    })
}

/// Whether a balanced flow has the 5-tuple that a direct connection needs for its replies.
#[repr(u32)]
enum ReplyTuple {
    Free,
    /// The backend's SYN-ACK will tell when the balanced connection is gone.
    Closing,
    InUse,
    /// The records are this flow's own. It was left to the service proxy, at a VIP that has been removed since.
    SameFlow,
}

/// Tries to free the 5-tuple of a backend's replies for a new direct connection, by removing the records of an earlier
/// flow to a VIP (a balanced flow) that no longer needs it. The result says whether the tuple is free, or why not.
///
/// If the balanced TCP connection may still be alive, its records only get the flag `DIRECT`, and the backend's SYN-ACK
/// removes them.
#[inline(never)]
fn try_evict_vip_flow<F: Family>(reply: &F::Tuple) -> ReplyTuple {
    let reply_record =
        maps::get(F::replies(), reply).or_else(|| maps::get(F::half_open_table(), reply));
    let Some(reply_record) = reply_record else { return ReplyTuple::Free };

    let (backend, client, ports) = F::tuple_parts(reply);
    let (vip, vip_port, _) = F::record_parts(reply_record);
    // A record that rewrites nothing belongs to this very connection.
    if vip == backend && vip_port == ports.source && reply_record.translated_client_port() == 0 {
        return ReplyTuple::SameFlow;
    }

    let balanced_flow = record::flow_tuple::<F>(client, ports, reply_record);
    let state = balanced_state::<F>(&balanced_flow, reply, reply_record);
    if state == BalancedState::Open {
        return ReplyTuple::InUse;
    }

    // A reset or half-open connection keeps its records until the backend's SYN-ACK proves that it is gone, because a
    // reset may be forged. A closed one cannot wait: a backend in TIME-WAIT may answer with an ACK, which the client
    // must see and reset (RFC 9293 §3.5.1).
    if ports.protocol == protocol::TCP
        && (state == BalancedState::Reset || maps::get(F::half_open_table(), reply).is_some())
    {
        record::mark_direct::<F>(reply);
        return ReplyTuple::Closing;
    }

    // Removing the reply records frees the tuple.
    let _ = F::replies().remove(reply);
    let _ = F::half_open_table().remove(reply);
    // The record of the client's direction goes too if the flow is closed, or is an SCTP association, which must give
    // way. In the remaining state, `Absent`, that record has timed out or belongs to a flow to another backend.
    if state == BalancedState::Closed || ports.protocol == protocol::SCTP {
        record::forget::<F>(&balanced_flow, reply);
    }
    count::reason(Reason::FlowReplaced);
    ReplyTuple::Free
}

#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
enum BalancedState {
    Open,
    Reset,
    /// Both ends have sent a FIN.
    Closed,
    /// It is idle, unconfirmed or with another backend.
    Absent,
}

/// Returns the state of `flow`, a client's flow to a VIP whose backend replies with the 5-tuple `reply`. A flow that is
/// idle, is half-open TCP, or has moved to another backend counts as `Absent`.
#[inline(always)]
fn balanced_state<F: Family>(
    flow: &F::Tuple,
    reply: &F::Tuple,
    reply_record: &F::FlowRecord,
) -> BalancedState {
    let (backend, _, ports) = F::tuple_parts(reply);
    let mut record = maps::get(F::flows(), flow);
    if record.is_none() && ports.protocol == protocol::UDP {
        record = maps::get(F::half_open_table(), flow);
    }
    let Some(record) = record else { return BalancedState::Absent };

    let (address, port, _) = F::record_parts(record);
    // The client's tuple now belongs to a flow to another backend.
    if address != backend || port != ports.source {
        return BalancedState::Absent;
    }

    let now = maps::clock();
    match ports.protocol {
        // `is_over` tests for an RST or two FINs. Masking out `RESET` leaves the test for two FINs.
        protocol::TCP if flow::is_over(record.flags() & !RESET) => BalancedState::Closed,
        protocol::TCP if record.flags() & RESET != 0 => BalancedState::Reset,
        protocol::TCP => BalancedState::Open,
        // A UDP flow is open until both directions have been idle for the timeout.
        protocol::UDP if !deliver::has_udp_timed_out(now, record.timestamp()) => {
            BalancedState::Open
        }
        protocol::UDP if !deliver::has_udp_timed_out(now, reply_record.timestamp()) => {
            BalancedState::Open
        }
        // This is a UDP flow that has timed out, or SCTP. SCTP ports cannot be rewritten (RFC 9260 §6.8), so an old
        // association must give way to a new one that needs its tuple.
        _ => BalancedState::Absent,
    }
}
