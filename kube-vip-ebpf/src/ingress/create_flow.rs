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
    Action, BackendChoice, OVERWRITE, Verdict, deliver, drop_for_other_host, is_for_other_host,
    transport,
};
use crate::family::{Family, Record as _, protocol};
use crate::frame::is_same_mac;
use crate::hook::Hook;
use crate::maps::{self, BACKENDS, Entries as _, NODES};
use crate::packet::{Packet, frame_length};
use crate::{count, direct_flows, flow_cache, handshake, record};

stage!(run[begin4, begin6, tc_begin4, tc_begin6] = raw(stage));

/// Records a new flow and delivers its first packet. `arguments` packs the chosen backend, and the source port that it
/// is to see. Returns a packed [`Verdict`].
#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, arguments: u64) -> u64 {
    let verdict = handle::<F>(packet, BackendChoice::unpack(arguments), Verdict::port(arguments));
    verdict.unwrap_or(Verdict::done(Action::Drop)).pack()
}

/// Records a new flow to the local backend in `choice`, and delivers its first packet. Returns `None` if parsing or the
/// backend lookup fails.
///
/// On the first try, `requested_port` is [`Verdict::KEEP_PORT`]: the client's source port stays as it is, or as it was
/// recorded. If that try fails, the verdict starts a search for a free port, which calls this function with its result.
#[inline(always)]
fn handle<F: Family>(
    packet: &mut Packet<'_, impl Hook>,
    choice: BackendChoice,
    requested_port: u16,
) -> Option<Verdict> {
    let ctx = packet.context();
    let (ethernet, ip, transport) = transport::headers::<F>(packet)?;

    // The kernel would discard a frame for another host's MAC address, and the backend would seem not to answer. The
    // first test is a shortcut: it recognises the usual frame without a hash map lookup.
    if !is_for_main_uplink::<F>(ctx, ethernet) && is_for_other_host(ctx, ethernet) {
        return Some(Verdict::done(drop_for_other_host()));
    }

    let flow = F::tuple(F::source(ip), F::destination(ip), transport.ports);
    let id = choice.slot.backend();
    let backend = BACKENDS.get(id)?;
    let mut flow_record = F::new_record(F::bytes(&backend.address), backend.port, id);

    if record_flow::<F>(&flow, &mut flow_record, requested_port).is_some() {
        let bytes = frame_length(ctx, F::total_length(ip));
        return Some(deliver::to_backend::<F>(ctx, ip, transport, &flow_record, bytes, choice));
    }

    // The first try may have failed because another flow uses this client port towards the same backend.
    if requested_port == Verdict::KEEP_PORT {
        const FIRST_ROUND: u8 = 0;
        return Some(Verdict::search_client_port(choice, FIRST_ROUND));
    }

    // The port that the search has found has failed too.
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

/// Records both directions of a new `flow` to the backend in `flow_record` as half-open, or reuses the records of an
/// established connection to that backend. Returns `None` if an insert fails, or another flow already has the 5-tuple
/// of the replies.
///
/// This also stores in `flow_record` which source port the backend will see: `requested_port`, or with
/// [`Verdict::KEEP_PORT`] the one from the flow's earlier record.
#[inline(always)]
fn record_flow<F: Family>(
    flow: &F::Tuple,
    flow_record: &mut F::FlowRecord,
    requested_port: u16,
) -> Option<()> {
    let (client, _, ports) = F::tuple_parts(flow);

    // A handshake that the flow cache knows to be new has no half-open record yet.
    let is_new_to_cache = flow_cache::is_new_handshake::<F>(flow);
    let established = maps::get_inlined(F::flows(), flow);
    // The result is a port only if the established record has the same backend. Otherwise it is a sentinel above all
    // ports: `OTHER_BACKEND` or `NO_RECORD`. UDP never reuses records: its flow starts again as half-open.
    let port_or_sentinel = recorded_port::<F>(established.as_deref(), flow_record);
    let has_reusable_record = port_or_sentinel < OTHER_BACKEND && ports.protocol != protocol::UDP;

    // Choose the source port that the backend will see. In a record, 0 stands for the client's own.
    let is_port_substituted =
        requested_port != Verdict::KEEP_PORT && requested_port != ports.source;
    if requested_port != Verdict::KEEP_PORT {
        *flow_record.translated_client_port_mut() =
            if is_port_substituted { requested_port } else { 0 };
    } else if has_reusable_record {
        *flow_record.translated_client_port_mut() = port_or_sentinel as u16;
    } else if !is_new_to_cache {
        keep_half_open_port::<F>(flow, flow_record);
    }

    let reply = record::reply_tuple::<F>(client, ports, flow_record);
    // Check whether an established flow has the reply tuple (`Some`), and whether it is this flow (`true`).
    let is_own_reply_tuple = maps::get_inlined(F::replies(), &reply)
        .map(|reply_record| claim_if_same_flow::<F>(reply_record, flow, &reply));
    if has_reusable_record
        && is_own_reply_tuple == Some(true)
        && let Some(established) = established
    {
        // An unexpected SYN must not break the established connection; the backend decides which is valid (RFC 5961
        // §4).
        reopen::<F>(established);
        *flow_record.translated_client_port_mut() = port_or_sentinel as u16;
        handshake::count(backend_id::<F>(flow_record), handshake::OPENED);
        return Some(());
    }

    // Otherwise the new flow replaces the established one, if there is any.
    if port_or_sentinel != NO_RECORD {
        record::remove_flow::<F>(flow);
    }
    match is_own_reply_tuple {
        Some(false) => return None,
        Some(true) if ports.protocol == protocol::UDP => {
            // The UDP flow becomes half-open again, until the backend sends a new reply.
            let _ = F::replies().remove(&reply);
        }
        _ => {}
    }

    record_half_open::<F>(
        flow,
        &reply,
        flow_record,
        ports.protocol,
        is_new_to_cache,
        is_port_substituted,
    )
}

/// Keeps a flow's source port when the client repeats its first packet. If the half-open record of `flow` has the same
/// backend as `flow_record`, this copies the port that replaces the client's own.
#[inline(always)]
fn keep_half_open_port<F: Family>(flow: &F::Tuple, flow_record: &mut F::FlowRecord) {
    let port_or_sentinel =
        recorded_port::<F>(maps::get_inlined(F::half_open_table(), flow).as_deref(), flow_record);
    // The sentinels for "another backend" and "no record" are above all ports.
    if port_or_sentinel < OTHER_BACKEND {
        *flow_record.translated_client_port_mut() = port_or_sentinel as u16;
    }
}

/// Clears the closing and idle state of a connection's record, and its timestamp, for a new SYN with the same 5-tuple.
#[inline(always)]
pub(super) fn reopen<F: Family>(record: &mut F::FlowRecord) {
    // `STATE` masks the FIN, RST and idle bits.
    *record.flags_mut() &= !STATE;
    *record.timestamp_mut() = 0;
}

/// Inserts the half-open records of a new `flow` to the backend in `flow_record`, whose replies have the 5-tuple
/// `reply`. Returns `None` if another flow has that tuple, or an insert fails.
///
/// With `is_new_to_cache`, the record of the client's direction may go into the flow cache instead of the table.
#[inline(always)]
fn record_half_open<F: Family>(
    flow: &F::Tuple,
    reply: &F::Tuple,
    flow_record: &mut F::FlowRecord,
    protocol: u8,
    is_new_to_cache: bool,
    is_port_substituted: bool,
) -> Option<()> {
    // The reply tuple must not belong to a connection that goes directly to the backend, or to another half-open flow.
    // Reserving it inserts the record for the replies.
    if direct_flows::uses_reply_tuple::<F>(reply)
        || !reserve_reply_tuple::<F>(flow, reply, backend_id::<F>(flow_record))
    {
        return None;
    }
    if is_port_substituted {
        count::reason(Reason::PortChanged);
    }

    if protocol == protocol::UDP {
        // The idle timeout of a UDP flow starts here.
        *flow_record.timestamp_mut() = maps::clock();
    } else if F::nat_entry(flow).is_some() {
        // The NAT entry of an earlier connection from the same port would capture the handshake's last ACK.
        F::nat_remove(flow);
    }

    // The flow cache can hold a handshake in place of the half-open table.
    if is_new_to_cache && flow_cache::add_handshake::<F>(flow, flow_record) {
        return Some(());
    }
    // Otherwise leave a marker in the cache, so that a repeated SYN is not taken for a new handshake.
    flow_cache::mark_handshake_in_table::<F>(flow);
    F::half_open_table().insert(flow, flow_record, OVERWRITE).ok()
}

/// Returns the source port that the `existing` record substitutes for the client's (0 for none), if it has the same
/// backend as `new`. Otherwise returns `OTHER_BACKEND` or `NO_RECORD`, which are above all ports.
#[inline(always)]
fn recorded_port<F: Family>(existing: Option<&F::FlowRecord>, new: &F::FlowRecord) -> u32 {
    let Some(existing) = existing else { return NO_RECORD };

    let has_same_backend = F::record_parts(existing) == F::record_parts(new);
    if has_same_backend { u32::from(existing.translated_client_port()) } else { OTHER_BACKEND }
}

#[inline(always)]
pub(super) fn backend_id<F: Family>(record: &F::FlowRecord) -> u32 {
    let (_, _, id) = F::record_parts(record);
    id
}

/// Reserves the 5-tuple `reply` for `flow`, by inserting a record for the backend's replies into the half-open table.
/// Also counts the handshake. Returns false if another flow has that tuple.
#[inline(always)]
fn reserve_reply_tuple<F: Family>(flow: &F::Tuple, reply: &F::Tuple, backend: u32) -> bool {
    let (_, vip, ports) = F::tuple_parts(flow);
    // The reply record holds what replies are rewritten to: the VIP, its port and the client's original port.
    let mut reply_record = F::new_record(vip, ports.destination, backend);
    *reply_record.translated_client_port_mut() = original_port::<F>(flow, reply);
    let reply_record = &reply_record;

    if F::half_open_table().insert(reply, reply_record, maps::NO_EXIST).is_ok() {
        handshake::count(backend_id::<F>(reply_record), handshake::OPENED);
        return true;
    }

    // The tuple is taken, but perhaps by an earlier attempt of the same flow. Its record is then reused, and the SYN
    // counts as a retry.
    let is_reused = maps::change(F::half_open_table(), reply, |existing| {
        let is_same_flow = claim_if_same_flow::<F>(existing, flow, reply);
        if is_same_flow {
            handshake::count(
                backend_id::<F>(existing),
                handshake::events_of_repeated_syn(existing.flags()),
            );
        }
        is_same_flow
    });
    is_reused == Some(true)
}

/// Takes the record for the backend's `reply` tuple back into use if it belongs to `flow`, and returns whether it does.
///
/// This clears the flag [`DIRECT`]. The flag is set if the client has used this port to connect directly to the
/// backend, and would let the backend's next SYN-ACK delete the record.
#[inline(always)]
fn claim_if_same_flow<F: Family>(
    reply_record: &mut F::FlowRecord,
    flow: &F::Tuple,
    reply: &F::Tuple,
) -> bool {
    let is_same_flow = is_reply_record_of::<F>(reply_record, flow, reply);
    if is_same_flow {
        *reply_record.flags_mut() &= !DIRECT;
    }
    is_same_flow
}

/// Whether the record for the backend's `reply` tuple belongs to `flow`: it rewrites replies to come from that flow's
/// VIP and port, and to go to the client's original port.
#[inline(always)]
fn is_reply_record_of<F: Family>(
    reply_record: &F::FlowRecord,
    flow: &F::Tuple,
    reply: &F::Tuple,
) -> bool {
    let (_, vip, ports) = F::tuple_parts(flow);
    let (address, port, _) = F::record_parts(reply_record);

    address == vip
        && port == ports.destination
        && reply_record.translated_client_port() == original_port::<F>(flow, reply)
}

/// The client's original port if it was substituted, otherwise 0.
#[inline(always)]
fn original_port<F: Family>(flow: &F::Tuple, reply: &F::Tuple) -> u16 {
    let (_, _, ports) = F::tuple_parts(flow);
    let (_, _, reply_ports) = F::tuple_parts(reply);
    if reply_ports.destination == ports.source { 0 } else { ports.source }
}
