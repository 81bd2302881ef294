//! Finds a datagram's session on this host when the table of established flows has not delivered it. The session may
//! be unconfirmed, kept alive only by replies, left to the service proxy, or translated by NAT.

use kube_vip_common::flow::UNTRANSLATED;

use super::{BackendChoice, Verdict, deliver, forward, nat, netfilter, transport, unrouted, visit};
use crate::family::{Family, Record as _};
use crate::hook::Hook;
use crate::packet::{Packet, frame_length};
use crate::{budget, maps, record};

stage!(run[resume4, resume6, tc_resume4, tc_resume6] = chosen(handle));

/// Seconds after which a client that still sends without an answer has a one-way session.
const ONE_WAY_SECONDS: u32 = 2;

/// Handles a UDP datagram that the table of established flows has not delivered. If its session is on this host after
/// all, it is delivered. Otherwise it goes to NAT, starts a new flow, or is forwarded to another host. Returns `None`
/// if the headers cannot be parsed.
#[inline(always)]
fn handle<F: Family>(packet: &mut Packet<'_, impl Hook>, choice: BackendChoice) -> Option<Verdict> {
    /// This function has already looked for a NAT flow.
    const WITHOUT_NAT_LOOKUP: bool = false;

    let ctx = packet.context();
    let (ethernet, ip, transport) = transport::headers::<F>(packet)?;
    // Only datagrams get here. The test spares the verifier the other protocols.
    if !transport.is_udp() {
        return None;
    }
    let flow = F::tuple(F::source(ip), F::destination(ip), transport.ports);

    // Ignore a local session if this host has no route to the client, because the VIP's owner may be able to answer.
    if !unrouted::lacks_route::<F>(ip)
        && let Some(flow_record) = refresh_local_session::<F>(&flow)
    {
        // With `UNTRANSLATED`, netfilter rewrites the destination instead of these programs. Conntrack may have
        // forgotten the session, so each datagram carries the label that tells netfilter its backend.
        if flow_record.flags() & UNTRANSLATED != 0 {
            netfilter::attach_label(ctx, ethernet, netfilter::label_of::<F>(&flow_record));
        }

        let bytes = frame_length(ctx, F::total_length(ip));
        return Some(deliver::to_backend::<F>(ctx, ip, transport, &flow_record, bytes, choice));
    }

    // Look for a live NAT flow. If a peer has sent the datagram, an entry here is only a replica of that peer's.
    if !choice.is_from_peer()
        && F::nat_entry(&flow).is_some_and(|entry| !nat::is_stale::<F>(entry, &transport))
    {
        // The stage for this verdict looks up the NAT flow again, and translates the datagram.
        return Some(Verdict::try_nat_flow(choice));
    }

    if choice.is_handled_here() {
        return Some(Verdict::admit_flow(choice));
    }

    // The table selects a peer, but a third host may have reported that it has this session. The datagram then goes
    // there.
    if let Some(verdict) = visit::to_reporter::<F>(ctx, ethernet, ip, transport.ports, choice) {
        return Some(verdict);
    }
    Some(forward::handle::<F>(ctx, ethernet, ip, choice, WITHOUT_NAT_LOOKUP))
}

/// Returns the backend of a datagram's UDP session on this host, or `None` if there is no session, or it has timed out
/// or lost its backend.
///
/// An established session is refreshed. A half-open one becomes established once the backend has answered, or the
/// client has kept sending for [`ONE_WAY_SECONDS`].
#[inline(always)]
fn refresh_local_session<F: Family>(flow: &F::Tuple) -> Option<F::FlowRecord> {
    let established = record::flow::<F>(flow);
    let is_established = established.is_some();
    let mut flow_record = established.or_else(|| record::half_open::<F>(flow))?;
    if !has_backend::<F>(flow, &flow_record) {
        return None;
    }

    let (client, _, ports) = F::tuple_parts(flow);
    let reply = record::reply_tuple::<F>(client, ports, &flow_record);
    let now = maps::clock();

    // An established record's timestamp is the time of its last datagram.
    if is_established {
        let last_reply = maps::read(F::replies(), &reply, F::FlowRecord::timestamp)?;
        if deliver::has_udp_timed_out(now, flow_record.timestamp())
            && deliver::has_udp_timed_out(now, last_reply)
        {
            return None;
        }
        maps::change(F::flows(), flow, |stored| record::touch(stored, now));
        return Some(flow_record);
    }

    // The session is half-open, so its record's timestamp is the start time, or 0 if that is unknown. It has timed out
    // if both its start and its last reply are too long ago.
    let reply_record = maps::get(F::half_open_table(), &reply)?;
    let start_time = flow_record.timestamp();
    if start_time != 0
        && deliver::has_udp_timed_out(now, start_time)
        && deliver::has_udp_timed_out(now, reply_record.timestamp())
    {
        return None;
    }

    // UDP has no ACK, but `expected_ack` is still non-zero once the backend has replied. An unknown start time counts
    // as long ago.
    let is_confirmed =
        reply_record.expected_ack() != 0 || now.wrapping_sub(start_time) >= ONE_WAY_SECONDS;
    // The table of established flows must have room.
    if is_confirmed && budget::reserve_established_entry(F::FLOW_GROUP) {
        // The datagram is delivered even if the insert fails.
        record::confirm::<F>(flow, &mut flow_record, &reply, Some(reply_record));
    }
    Some(flow_record)
}

/// Whether the backend in the `flow_record` of a UDP flow can still take its datagrams.
#[inline(always)]
fn has_backend<F: Family>(flow: &F::Tuple, flow_record: &F::FlowRecord) -> bool {
    // `UNTRANSLATED` means that these programs leave the translation to netfilter. Such a record lacks the backend's
    // address, so the backend is checked by its label, a hash that is 0 once it is out of service.
    if flow_record.flags() & UNTRANSLATED != 0 {
        return netfilter::label_of::<F>(flow_record) != 0;
    }
    // A flow that is left to a service proxy has no backend of ours to check.
    deliver::is_in_service::<F>(flow_record) || is_left_to_kernel::<F>(flow, flow_record)
}

/// Whether the flow's record leaves its destination unchanged, as it does for a service proxy such as kube-proxy.
/// Conntrack then knows the flow's Pod, so the flow continues even when that proxy gets no more new ones.
#[inline(always)]
fn is_left_to_kernel<F: Family>(flow: &F::Tuple, flow_record: &F::FlowRecord) -> bool {
    let (_, vip, ports) = F::tuple_parts(flow);
    let (address, port, _) = F::record_parts(flow_record);
    address == vip && port == ports.destination
}
