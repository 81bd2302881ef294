//! Records a new flow in the half-open table, and delivers its first packet.
//!
//! The flow is promoted once the client shows that its address is not spoofed: by the final ACK of the TCP handshake
//! or the tag of the SCTP INIT ACK (`ingress/stray.rs`), or by a UDP packet after the first reply or
//! seconds later (`ingress/resume.rs`).
//!
//! If a connection's slot has moved to another backend, a SYN with the same tuple starts a new flow and breaks the
//! old one.

use kube_vip_common::flow::{DIRECT, STATE};
use kube_vip_common::node::THIS_NODE;
use kube_vip_common::stats::Reason;
use network_types::eth::EthHdr;

use super::{
    Action, Chosen, OVERWRITE, Verdict, deliver, drop_flooded, is_for_other_host, transport,
};
use crate::family::{Family, Record as _, protocol};
use crate::frame::is_same_mac;
use crate::hook::Hook;
use crate::maps::{self, BACKENDS, Entries as _, NODES};
use crate::packet::{Packet, length};
use crate::{count, direct_flows, flow_cache, handshake, record};

stage!(run[begin4, begin6, tc_begin4, tc_begin6] = raw(stage));

#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, word: u64) -> u64 {
    let verdict = handle::<F>(packet, Chosen::unpack(word), Verdict::port(word));
    verdict.unwrap_or(Verdict::done(Action::Drop)).pack()
}

/// Records a new flow to the `chosen` local backend, and delivers its first packet. `port` is the client's source port
/// as the backend will see it, or [`Verdict::KEEP_PORT`] for the recorded or original one.
///
/// If the flow cannot be recorded, the verdict starts the search for a substitute port, or drops the packet if that
/// search has already supplied `port`. Returns `None` if parsing or the backend lookup fails.
#[inline(always)]
fn handle<F: Family>(
    packet: &mut Packet<'_, impl Hook>,
    chosen: Chosen,
    port: u16,
) -> Option<Verdict> {
    let ctx = packet.context();
    let (ethernet, ip, transport) = transport::headers::<F>(packet)?;

    // The kernel would discard a frame for another host's MAC address, and the backend would seem not to answer.
    if !is_for_main_uplink::<F>(ctx, ethernet) && is_for_other_host(ctx, ethernet) {
        return Some(Verdict::done(drop_flooded()));
    }

    let flow = F::tuple(F::source(ip), F::destination(ip), transport.ports);
    let id = chosen.slot.backend();
    let backend = BACKENDS.get(id)?;
    let mut endpoint = F::endpoint(F::bytes(&backend.address), backend.port, id);

    if record_flow::<F>(&flow, &mut endpoint, port).is_some() {
        let bytes = length(ctx, F::length(ip));
        return Some(deliver::to_backend::<F>(ctx, ip, transport, &endpoint, bytes, chosen));
    }

    // Another flow may have the same 5-tuple for its replies.
    if port == Verdict::KEEP_PORT {
        const FIRST_ROUND: u8 = 0;
        return Some(Verdict::client_port(chosen, FIRST_ROUND));
    }

    count::reason(Reason::FlowTableFull);
    Some(Verdict::done(Action::Drop))
}

/// Whether the frame has arrived on this host's main interface, for that interface's MAC address. This recognises the
/// usual frame without the hash lookup of [`is_for_other_host`].
#[inline(always)]
fn is_for_main_uplink<F: Family>(ctx: impl Hook, ethernet: &EthHdr) -> bool {
    let Some(node) = NODES.get(THIS_NODE.into()) else { return false };
    let hop = F::hop(node);
    hop.ifindex == ctx.ifindex() && is_same_mac(&ethernet.dst_addr, &hop.source_mac.octets)
}

/// Sentinels outside the port range: the record has another backend, or does not exist.
const OTHER_BACKEND: u32 = 1 << 16;
const NO_RECORD: u32 = 2 << 16;

/// Records both directions of a new `flow` to the backend in `endpoint` as half-open, or reuses the records of an
/// established connection to that backend. Returns `None` if an insert fails, or another flow already has the 5-tuple
/// of the replies.
///
/// This also sets the client port that the backend sees in `endpoint`: `requested_port`, or with [`Verdict::KEEP_PORT`]
/// that of the flow's earlier record.
#[inline(always)]
fn record_flow<F: Family>(
    flow: &F::Tuple,
    endpoint: &mut F::Endpoint,
    requested_port: u16,
) -> Option<()> {
    let (client, _, ports) = F::tuple_parts(flow);

    // A handshake that the flow cache knows to be new has no half-open record yet.
    let is_new_to_cache = flow_cache::is_new_handshake::<F>(flow);
    let established = maps::inlined(F::flows(), flow);
    // This is a port only if the record has the same backend, and otherwise `OTHER_BACKEND` or `NO_RECORD`.
    let established_port = recorded_port::<F>(established.as_deref(), endpoint);
    let has_reusable_record = established_port < OTHER_BACKEND && ports.protocol != protocol::UDP;

    // A client port of 0 in a record leaves the client's own unchanged.
    let is_substituted = requested_port != Verdict::KEEP_PORT && requested_port != ports.source;
    if requested_port != Verdict::KEEP_PORT {
        *endpoint.client_port() = if is_substituted { requested_port } else { 0 };
    } else if has_reusable_record {
        *endpoint.client_port() = established_port as u16;
    } else if !is_new_to_cache {
        keep_half_open_port::<F>(flow, endpoint);
    }

    let reply = record::reply_tuple::<F>(client, ports, endpoint);
    // `owns_reply` is `None` if no established flow has the reply tuple, and otherwise says whether it is this flow.
    let owns_reply = maps::inlined(F::replies(), &reply)
        .map(|reply_record| reclaim_if_own::<F>(reply_record, flow, &reply));
    if has_reusable_record
        && owns_reply == Some(true)
        && let Some(established) = established
    {
        // An unexpected SYN must not break the established connection; the backend decides which is valid (RFC 5961
        // §4).
        reopen::<F>(established);
        *endpoint.client_port() = established_port as u16;
        handshake::count(backend_id::<F>(endpoint), handshake::OPENED);
        return Some(());
    }

    // Otherwise the new flow replaces the established one, if there is any.
    if established_port != NO_RECORD {
        record::remove_flow::<F>(flow);
    }
    match owns_reply {
        Some(false) => return None,
        Some(true) if ports.protocol == protocol::UDP => {
            // The UDP flow becomes half-open again, until the backend sends a new reply.
            let _ = F::replies().remove(&reply);
        }
        _ => {}
    }

    record_half_open::<F>(flow, &reply, endpoint, ports.protocol, is_new_to_cache, is_substituted)
}

/// Copies the substitute client port from the half-open record of `flow` into `endpoint`, if both have the same
/// backend.
#[inline(always)]
fn keep_half_open_port<F: Family>(flow: &F::Tuple, endpoint: &mut F::Endpoint) {
    let half_open_port = recorded_port::<F>(maps::inlined(F::half(), flow).as_deref(), endpoint);
    if half_open_port < OTHER_BACKEND {
        *endpoint.client_port() = half_open_port as u16;
    }
}

/// Clears the closing and idle state of a connection's record, and its timestamp, for a new SYN with the same 5-tuple.
#[inline(always)]
pub(super) fn reopen<F: Family>(record: &mut F::Endpoint) {
    *record.flags() &= !STATE;
    *record.stamp() = 0;
}

/// Inserts the half-open records of a new `flow` to the backend in `endpoint`, whose replies have the 5-tuple `reply`.
/// Returns `None` if another flow has that tuple, or an insert fails.
///
/// `is_new_to_cache` says that the flow cache takes handshakes and has not seen this one. `is_substituted` says that
/// the backend sees another port than the client's own.
#[inline(always)]
fn record_half_open<F: Family>(
    flow: &F::Tuple,
    reply: &F::Tuple,
    endpoint: &mut F::Endpoint,
    protocol: u8,
    is_new_to_cache: bool,
    is_substituted: bool,
) -> Option<()> {
    // The reply tuple must not belong to a connection that goes directly to the backend, or to a half-open flow.
    if direct_flows::has_reply::<F>(reply)
        || !reserve_reply_tuple::<F>(flow, reply, backend_id::<F>(endpoint))
    {
        return None;
    }
    if is_substituted {
        count::reason(Reason::PortChanged);
    }

    if protocol == protocol::UDP {
        *endpoint.stamp() = maps::clock();
    } else if F::translation(flow).is_some() {
        // The NAT entry of an earlier connection from the same port would capture the handshake's last ACK.
        F::nat_remove(flow);
    }

    // The flow cache can hold a handshake in place of the half-open table.
    if is_new_to_cache && flow_cache::add_handshake::<F>(flow, endpoint) {
        return Some(());
    }
    flow_cache::mark_handshake_in_table::<F>(flow);
    F::half().insert(flow, endpoint, OVERWRITE).ok()
}

/// Returns the port that an existing flow `record` substitutes for the client's (0 for none), if it has the same
/// backend as `endpoint`. Otherwise returns `OTHER_BACKEND` or `NO_RECORD`, which are above all ports.
#[inline(always)]
fn recorded_port<F: Family>(record: Option<&F::Endpoint>, endpoint: &F::Endpoint) -> u32 {
    let Some(record) = record else { return NO_RECORD };

    let has_same_backend = F::parts(record) == F::parts(endpoint);
    if has_same_backend { u32::from(record.substitute_port()) } else { OTHER_BACKEND }
}

#[inline(always)]
pub(super) fn backend_id<F: Family>(record: &F::Endpoint) -> u32 {
    let (_, _, id) = F::parts(record);
    id
}

/// Reserves the 5-tuple of the backend's replies for `flow`, by inserting their record into the half-open table, and
/// counts the handshake. Returns false if another flow has that tuple.
#[inline(always)]
fn reserve_reply_tuple<F: Family>(flow: &F::Tuple, reply: &F::Tuple, backend: u32) -> bool {
    let (_, vip, ports) = F::tuple_parts(flow);
    // The reply record holds what replies are rewritten to: the VIP, its port and the client's original port.
    let mut reply_record = F::endpoint(vip, ports.destination, backend);
    *reply_record.client_port() = original_port::<F>(flow, reply);
    let reply_record = &reply_record;

    if F::half().insert(reply, reply_record, maps::NO_EXIST).is_ok() {
        handshake::count(backend_id::<F>(reply_record), handshake::OPENED);
        return true;
    }

    // The tuple is taken, but perhaps by an earlier attempt of the same flow.
    let is_reused = maps::change(F::half(), reply, |existing| {
        let is_same_flow = reclaim_if_own::<F>(existing, flow, reply);
        if is_same_flow {
            handshake::count(
                backend_id::<F>(existing),
                handshake::events_of_repeated_syn(existing.marks()),
            );
        }
        is_same_flow
    });
    is_reused == Some(true)
}

/// Returns whether the record for the backend's `reply` tuple belongs to `flow`. If so, this clears its flag
/// [`DIRECT`]: the client had connected directly to the backend in between, but is connecting to the VIP again.
#[inline(always)]
fn reclaim_if_own<F: Family>(
    reply_record: &mut F::Endpoint,
    flow: &F::Tuple,
    reply: &F::Tuple,
) -> bool {
    let is_same_flow = is_reply_record_of::<F>(reply_record, flow, reply);
    if is_same_flow {
        *reply_record.flags() &= !DIRECT;
    }
    is_same_flow
}

/// Whether the record for the backend's `reply` tuple belongs to `flow`: it restores that flow's VIP, port and client
/// port.
#[inline(always)]
fn is_reply_record_of<F: Family>(
    reply_record: &F::Endpoint,
    flow: &F::Tuple,
    reply: &F::Tuple,
) -> bool {
    let (_, vip, ports) = F::tuple_parts(flow);
    let (address, port, _) = F::parts(reply_record);

    address == vip
        && port == ports.destination
        && reply_record.substitute_port() == original_port::<F>(flow, reply)
}

/// The client's original port if it was substituted, otherwise 0.
#[inline(always)]
fn original_port<F: Family>(flow: &F::Tuple, reply: &F::Tuple) -> u16 {
    let (_, _, ports) = F::tuple_parts(flow);
    let (_, _, reply_ports) = F::tuple_parts(reply);
    if reply_ports.destination == ports.source { 0 } else { ports.source }
}
