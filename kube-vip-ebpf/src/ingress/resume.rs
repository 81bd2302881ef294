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

/// Delivers a datagram whose session is on this host. Otherwise it goes to NAT, starts a flow, or is forwarded. `None`
/// if the headers cannot be parsed.
#[inline(always)]
fn handle<F: Family>(packet: &mut Packet<'_, impl Hook>, chosen: Chosen) -> Option<Verdict> {
    let ctx = packet.context();
    let (ethernet, ip, transport) = transport::headers::<F>(packet)?;
    // Only datagrams get here. The test spares the verifier the other protocols.
    if !transport.is_udp() {
        return None;
    }
    let flow = F::tuple(F::source(ip), F::destination(ip), transport.ports);

    // A session that this host cannot answer must not keep its client from an owner that can.
    if !unrouted::lacks_route::<F>(ip)
        && let Some(endpoint) = local_session::<F>(&flow)
    {
        // Conntrack may have forgotten the session sooner.
        if endpoint.marks() & UNTRANSLATED != 0 {
            netfilter::attach(ctx, ethernet, netfilter::label_of::<F>(&endpoint));
        }

        let bytes = length(ctx, F::length(ip));
        return Some(deliver::to::<F>(ctx, ip, transport, &endpoint, bytes, chosen));
    }

    // If a peer has sent the datagram, a NAT entry here is only a replica.
    if !chosen.from_agent()
        && F::translation(&flow).is_some_and(|entry| !nat::is_over::<F>(entry, &transport))
    {
        // This verdict leads to the NAT stage.
        return Some(Verdict::stray(chosen));
    }

    if chosen.is_ours() {
        return Some(Verdict::open(chosen));
    }
    if let Some(verdict) = visit::to_reporter::<F>(ctx, ethernet, ip, transport.ports, chosen) {
        return Some(verdict);
    }
    Some(forward::handle::<F>(ctx, ethernet, ip, chosen, false))
}

/// The backend of the datagram's session; `None` if there is no session, or it has timed out or lost its backend.
/// Refreshes an established record, and confirms a half-open one that was answered or has lasted.
#[inline(always)]
fn local_session<F: Family>(flow: &F::Tuple) -> Option<F::Endpoint> {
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
        if deliver::is_over(now, endpoint.seen()) && deliver::is_over(now, last_reply) {
            return None;
        }
        maps::change(F::flows(), flow, |flow| record::touch(flow, now));
        return Some(endpoint);
    }

    let reply_record = maps::in_place(F::half(), &reply)?;
    let start_time = endpoint.seen();
    if start_time != 0
        && deliver::is_over(now, start_time)
        && deliver::is_over(now, reply_record.seen())
    {
        return None;
    }

    let is_confirmed =
        reply_record.answer() != 0 || now.wrapping_sub(start_time) >= ONE_WAY_SECONDS;
    if is_confirmed && budget::spend_confirmed(F::FLOW_GROUP) {
        // The datagram is delivered even if the insert fails.
        record::confirm::<F>(flow, &mut endpoint, &reply, Some(reply_record));
    }
    Some(endpoint)
}

#[inline(always)]
fn has_backend<F: Family>(flow: &F::Tuple, endpoint: &F::Endpoint) -> bool {
    if endpoint.marks() & UNTRANSLATED != 0 {
        return netfilter::label_of::<F>(endpoint) != 0;
    }
    deliver::is_in_service::<F>(endpoint) || is_left_to_kernel::<F>(flow, endpoint)
}

/// Whether the flow is delivered unchanged, as for the service proxy. Conntrack then knows its Pod, so it continues
/// when the proxy gets no more new flows.
#[inline(always)]
fn is_left_to_kernel<F: Family>(flow: &F::Tuple, endpoint: &F::Endpoint) -> bool {
    let (_, vip, ports) = F::tuple_parts(flow);
    let (address, port, _) = F::parts(endpoint);
    address == vip && port == ports.destination
}
