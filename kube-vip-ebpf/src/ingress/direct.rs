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
/// This applies a substitute that the connection already has. Otherwise it checks a new connection for a collision, and
/// remembers its ports. Returns `None` if the packet passes unchanged.
#[inline(always)]
fn handle<F: Family>(packet: &mut Packet<'_, impl Hook>) -> Option<Verdict> {
    let ctx = packet.context();
    let (_, ip, mut transport) = transport::headers::<F>(packet)?;

    let port = substitute_port::<F>(ip, &transport);
    if port != 0 {
        transport.set_source(ctx, port);
        return Some(Verdict::done(Action::Pass));
    }

    if transport.begins() {
        let reply = F::tuple(F::destination(ip), F::source(ip), transport.ports.reversed());
        match take_reply_tuple::<F>(&reply) {
            Tuple::Free => {}
            Tuple::Closing | Tuple::SameFlow => return None,
            Tuple::InUse => return Some(Verdict::DIRECT_PORT),
        }
    }

    // A balanced SCTP association could not move to another port.
    if !transport.is_sctp() {
        direct_flows::note::<F>(
            F::source(ip),
            F::destination(ip),
            transport.ports,
            event(&transport),
        );
    }
    None
}

/// Classifies a client's packet by what it does to its connection. Every UDP datagram counts as opening one.
#[inline(always)]
fn event(transport: &Transport<'_>) -> Event {
    if transport.begins() {
        Event::Opens
    } else if transport.signs.rst {
        Event::Resets
    } else if transport.signs.fin {
        Event::Closes
    } else {
        Event::Continues
    }
}

/// Returns the source port that replaces the client's own in this direct connection to a backend, or 0 if there is
/// none. [`direct_port`](super::direct_port) assigns one after a collision with a balanced flow. Also updates the
/// timestamp or TCP state of the connection's record.
#[inline(always)]
fn substitute_port<F: Family>(ip: &F::Header, transport: &Transport<'_>) -> u16 {
    let flow = F::tuple(F::source(ip), F::destination(ip), transport.ports);
    let Some(record) = maps::in_place_mut(F::flows(), &flow) else { return 0 };
    if record.marks() & DIRECT == 0 {
        return 0;
    }
    if !has_reply_record::<F>(&flow, record) {
        let _ = F::flows().remove(&flow);
        return 0;
    }

    if transport.is_udp() {
        record::touch(record, maps::clock());
    } else if transport.opens {
        *record.flags() &= !STATE;
    } else {
        record::apply_close(record, record::flag_bits(transport.signs), CLIENT_DONE, maps::clock());
    }
    record.substitute_port()
}

/// Whether the record for the backend's replies still belongs to `flow`, a direct connection whose client port is
/// replaced by the one in `record`. Another flow may have taken that port while the connection was idle or closed.
#[inline(never)]
fn has_reply_record<F: Family>(flow: &F::Tuple, record: &F::Endpoint) -> bool {
    let (client, backend, ports) = F::tuple_parts(flow);
    let reply = record::reply_tuple::<F>(client, ports, record);

    maps::in_place(F::replies(), &reply).is_some_and(|origin| {
        let (address, ..) = F::parts(origin);
        address == backend && origin.substitute_port() == ports.source
    })
}

/// What balanced flows do with a reply tuple.
#[repr(u32)]
enum Tuple {
    Free,
    /// The backend's SYN-ACK will tell when the balanced connection is gone.
    Closing,
    InUse,
    /// The records are this flow's own. It was left to the service proxy, at a VIP that has been removed since.
    SameFlow,
}

/// Tries to free the 5-tuple of a backend's replies for a new direct connection, by removing the records of a balanced
/// flow that has finished with it. If that TCP connection may still be alive, its records are only marked, and the
/// backend's SYN-ACK removes them.
#[inline(never)]
fn take_reply_tuple<F: Family>(reply: &F::Tuple) -> Tuple {
    let origin = maps::in_place(F::replies(), reply).or_else(|| maps::in_place(F::half(), reply));
    let Some(origin) = origin else { return Tuple::Free };

    let (backend, client, ports) = F::tuple_parts(reply);
    let (vip, vip_port, _) = F::parts(origin);
    if vip == backend && vip_port == ports.source && origin.substitute_port() == 0 {
        return Tuple::SameFlow;
    }

    let balanced_flow = record::flow_tuple::<F>(client, ports, origin);
    let state = balanced_state::<F>(&balanced_flow, reply, origin);
    if state == State::Open {
        return Tuple::InUse;
    }

    // A reset or half-open connection waits for the SYN-ACK, because a reset may be forged. A closed one cannot wait: a
    // backend in TIME-WAIT may answer with an ACK, which the client must see and reset (RFC 9293 §3.5.1).
    if ports.protocol == protocol::TCP
        && (state == State::Reset || maps::in_place(F::half(), reply).is_some())
    {
        record::mark_direct::<F>(reply);
        return Tuple::Closing;
    }

    // Only the reply records must go. An idle UDP flow's own record needs no removal, and one that has moved to another
    // backend must stay.
    let _ = F::replies().remove(reply);
    let _ = F::half().remove(reply);
    if state == State::Closed || ports.protocol == protocol::SCTP {
        record::forget::<F>(&balanced_flow, reply);
    }
    count::reason(Reason::FlowReplaced);
    Tuple::Free
}

#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
enum State {
    Open,
    Reset,
    /// Both ends have sent a FIN.
    Closed,
    /// It is idle, unconfirmed or with another backend.
    Absent,
}

/// Returns whether the balanced `flow` still uses the backend's `reply` tuple, whose record is `origin`. A flow that is
/// idle, unconfirmed or with another backend counts as `Absent`.
#[inline(always)]
fn balanced_state<F: Family>(flow: &F::Tuple, reply: &F::Tuple, origin: &F::Endpoint) -> State {
    let (backend, _, ports) = F::tuple_parts(reply);
    let mut record = maps::in_place(F::flows(), flow);
    if record.is_none() && ports.protocol == protocol::UDP {
        record = maps::in_place(F::half(), flow);
    }
    let Some(record) = record else { return State::Absent };

    let (address, port, _) = F::parts(record);
    // The client's tuple now belongs to a flow to another backend.
    if address != backend || port != ports.source {
        return State::Absent;
    }

    let now = maps::clock();
    match ports.protocol {
        // Without the reset flag, `is_over` means that both sides have sent a FIN.
        protocol::TCP if flow::is_over(record.marks() & !RESET) => State::Closed,
        protocol::TCP if record.marks() & RESET != 0 => State::Reset,
        protocol::TCP => State::Open,
        // A UDP flow is open until both directions have been idle for the timeout.
        protocol::UDP if !deliver::is_over(now, record.seen()) => State::Open,
        protocol::UDP if !deliver::is_over(now, origin.seen()) => State::Open,
        // SCTP ports cannot be rewritten, because its checksum covers them (RFC 9260 §6.8).
        _ => State::Absent,
    }
}
