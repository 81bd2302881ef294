//! Finds a datagram's session on this host when the table of established flows has not delivered it. The session may
//! be unconfirmed, kept alive only by replies, left to the service proxy, or translated by NAT.

use kube_vip_common::flow::UNTRANSLATED;

use super::{Chosen, Verdict, deliver, forward, nat, netfilter, transport, unrouted, visit};
use crate::family::{Family, Record as _};
use crate::hook::Hook;
use crate::packet::{Packet, length};
use crate::{budget, maps, record};

stage!(run[resume4, resume6, tc_resume4, tc_resume6] = chosen(handle));

/// Seconds after which a client that still sends without an answer has a one-way session.
const ONE_WAY_SECONDS: u32 = 2;

/// Handles a UDP datagram that the table of established flows has not delivered. If its session is on this host after
/// all, it is delivered. Otherwise it goes to NAT, starts a new flow, or is forwarded to another host. Returns `None`
/// if the headers cannot be parsed.
#[inline(always)]
fn handle<F: Family>(packet: &mut Packet<'_, impl Hook>, chosen: Chosen) -> Option<Verdict> {
    /// This function has already looked for a NAT flow.
    const MAY_BE_TRANSLATED: bool = false;

    let ctx = packet.context();
    let (ethernet, ip, transport) = transport::headers::<F>(packet)?;
    // Only datagrams get here. The test spares the verifier the other protocols.
    if !transport.is_udp() {
        return None;
    }
    let flow = F::tuple(F::source(ip), F::destination(ip), transport.ports);

    // Ignore a local session if this host has no route to the client, because the VIP's owner may be able to answer.
    if !unrouted::lacks_route::<F>(ip)
        && let Some(endpoint) = refresh_local_session::<F>(&flow)
    {
        // If netfilter translates this flow, label the datagram with its backend. Conntrack may have forgotten it.
        if endpoint.marks() & UNTRANSLATED != 0 {
            netfilter::attach_label(ctx, ethernet, netfilter::label_of::<F>(&endpoint));
        }

        let bytes = length(ctx, F::length(ip));
        return Some(deliver::to_backend::<F>(ctx, ip, transport, &endpoint, bytes, chosen));
    }

    // Look for a live NAT flow. If a peer has sent the datagram, an entry here is only a replica of that peer's.
    if !chosen.is_from_peer()
        && F::translation(&flow).is_some_and(|entry| !nat::is_stale::<F>(entry, &transport))
    {
        // The stage for this verdict looks up the NAT flow again, and translates the datagram.
        return Some(Verdict::no_flow_record(chosen));
    }

    if chosen.is_handled_here() {
        return Some(Verdict::open(chosen));
    }

    // A host other than the slot's may have reported that it has this session.
    if let Some(verdict) = visit::to_reporter::<F>(ctx, ethernet, ip, transport.ports, chosen) {
        return Some(verdict);
    }
    Some(forward::handle::<F>(ctx, ethernet, ip, chosen, MAY_BE_TRANSLATED))
}

/// Returns the backend of a datagram's UDP session on this host, or `None` if there is no session, or it has timed out
/// or lost its backend.
///
/// An established session is refreshed. A half-open one becomes established once the backend has answered, or the
/// client has kept sending for [`ONE_WAY_SECONDS`].
#[inline(always)]
fn refresh_local_session<F: Family>(flow: &F::Tuple) -> Option<F::Endpoint> {
    let established = record::flow::<F>(flow);
    let is_established = established.is_some();
    let mut endpoint = established.or_else(|| record::half::<F>(flow))?;
    if !has_backend::<F>(flow, &endpoint) {
        return None;
    }

    let (client, _, ports) = F::tuple_parts(flow);
    let reply = record::reply_tuple::<F>(client, ports, &endpoint);
    let now = maps::clock();

    if is_established {
        let last_reply = maps::read(F::replies(), &reply, F::Endpoint::seen)?;
        if deliver::has_udp_timed_out(now, endpoint.seen())
            && deliver::has_udp_timed_out(now, last_reply)
        {
            return None;
        }
        maps::change(F::flows(), flow, |flow_record| record::touch(flow_record, now));
        return Some(endpoint);
    }

    // The session is half-open, and has timed out if both directions are idle. A start time of 0 is unknown.
    let reply_record = maps::in_place(F::half(), &reply)?;
    let start_time = endpoint.seen();
    if start_time != 0
        && deliver::has_udp_timed_out(now, start_time)
        && deliver::has_udp_timed_out(now, reply_record.seen())
    {
        return None;
    }

    // `answer` is not 0 once the backend has replied. The table of established flows must also have room.
    let is_confirmed =
        reply_record.answer() != 0 || now.wrapping_sub(start_time) >= ONE_WAY_SECONDS;
    if is_confirmed && budget::spend_confirmed(F::FLOW_GROUP) {
        // The datagram is delivered even if the insert fails.
        record::confirm::<F>(flow, &mut endpoint, &reply, Some(reply_record));
    }
    Some(endpoint)
}

/// Whether the backend in a UDP flow's record, `endpoint`, can still take its datagrams.
#[inline(always)]
fn has_backend<F: Family>(flow: &F::Tuple, endpoint: &F::Endpoint) -> bool {
    // For a flow that netfilter translates, a label of 0 means that the backend is out of service.
    if endpoint.marks() & UNTRANSLATED != 0 {
        return netfilter::label_of::<F>(endpoint) != 0;
    }
    deliver::is_in_service::<F>(endpoint) || is_left_to_kernel::<F>(flow, endpoint)
}

/// Whether the flow's record leaves its destination unchanged, as it does for a service proxy such as kube-proxy.
/// Conntrack then knows the flow's Pod, so the flow continues even when that proxy gets no more new ones.
#[inline(always)]
fn is_left_to_kernel<F: Family>(flow: &F::Tuple, endpoint: &F::Endpoint) -> bool {
    let (_, vip, ports) = F::tuple_parts(flow);
    let (address, port, _) = F::parts(endpoint);
    address == vip && port == ports.destination
}
