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

use super::{Action, Chosen, Verdict, deliver, flooded, is_for_other_host, transport};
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
/// as the backend will see it; 0 keeps the recorded or original one. Returns `None` if parsing fails.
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
        return Some(Verdict::done(flooded()));
    }

    let flow = F::tuple(F::source(ip), F::destination(ip), transport.ports);
    let id = chosen.slot.backend();
    let backend = BACKENDS.get(id)?;
    let mut endpoint = F::endpoint(F::bytes(&backend.address), backend.port, id);

    if record_flow::<F>(&flow, &mut endpoint, port).is_some() {
        let bytes = length(ctx, F::length(ip));
        return Some(deliver::to::<F>(ctx, ip, transport, &endpoint, bytes, chosen));
    }
    // Another flow may have the reply tuple, so look for a substitute port.
    if port == 0 {
        return Some(Verdict::client_port(chosen, 0));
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

/// Records both directions of a new `flow` to the backend in `endpoint`, as half-open. Returns `None` if an insert
/// fails, or another flow already has the 5-tuple of the replies.
///
/// The backend sees a substitute for the client's port if that collides with another flow; this sets it in `endpoint`.
/// `requested_port` is the port to use, or 0 to keep the recorded or original one.
#[inline(always)]
fn record_flow<F: Family>(
    flow: &F::Tuple,
    endpoint: &mut F::Endpoint,
    requested_port: u16,
) -> Option<()> {
    let (client, _, ports) = F::tuple_parts(flow);

    let is_first_attempt = flow_cache::is_new_handshake::<F>(flow);
    let established = maps::inlined(F::flows(), flow);
    // This is a port only if the record has the same backend, and otherwise `OTHER_BACKEND` or `NO_RECORD`.
    let established_port = recorded_port::<F>(established.as_deref(), endpoint);
    let has_reusable_record = established_port < OTHER_BACKEND && ports.protocol != protocol::UDP;

    let is_substituted = requested_port != 0 && requested_port != ports.source;
    // Without a given port, keep that of an earlier record for the same backend.
    if requested_port != 0 {
        *endpoint.client_port() = if is_substituted { requested_port } else { 0 };
    } else if has_reusable_record {
        *endpoint.client_port() = established_port as u16;
    } else if !is_first_attempt {
        let half_open_port =
            recorded_port::<F>(maps::inlined(F::half(), flow).as_deref(), endpoint);
        if half_open_port < OTHER_BACKEND {
            *endpoint.client_port() = half_open_port as u16;
        }
    }

    let reply = record::reply_tuple::<F>(client, ports, endpoint);
    // `owns_reply` is `None` if no established flow has the reply tuple, and otherwise says whether it is this flow.
    let owns_reply =
        maps::inlined(F::replies(), &reply).map(|origin| reclaim_if_own::<F>(origin, flow, &reply));
    if has_reusable_record
        && owns_reply == Some(true)
        && let Some(established) = established
    {
        // An unexpected SYN must not break the established connection; the backend decides which is valid (RFC 5961
        // §4).
        *established.flags() &= !STATE;
        *established.stamp() = 0;
        *endpoint.client_port() = established_port as u16;
        handshake::count(backend_id::<F>(endpoint), handshake::OPENED);
        return Some(());
    }

    // The new flow replaces the established one.
    if established_port != NO_RECORD {
        record::remove_flow::<F>(flow);
    }
    match owns_reply {
        Some(false) => return None,
        Some(true) if ports.protocol == protocol::UDP => {
            // The flow must be confirmed again by a new reply.
            let _ = F::replies().remove(&reply);
        }
        _ => {}
    }

    // The reply tuple must not belong to a connection that goes directly to the backend, or to a half-open flow.
    if direct_flows::has_reply::<F>(&reply)
        || !reserve::<F>(flow, &reply, backend_id::<F>(endpoint))
    {
        return None;
    }
    if is_substituted {
        count::reason(Reason::PortChanged);
    }

    if ports.protocol == protocol::UDP {
        *endpoint.stamp() = maps::clock();
    } else if F::translation(flow).is_some() {
        // The NAT entry of an earlier connection from the same port would capture the handshake's last ACK.
        F::nat_remove(flow);
    }

    // The flow cache can hold a handshake in place of the half-open table.
    if is_first_attempt && flow_cache::add_handshake::<F>(flow, endpoint) {
        return Some(());
    }
    flow_cache::refer_to_table::<F>(flow);
    F::half().insert(flow, endpoint, 0).ok()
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
fn backend_id<F: Family>(record: &F::Endpoint) -> u32 {
    let (_, _, id) = F::parts(record);
    id
}

/// Reserves the 5-tuple of the backend's replies for `flow`, by inserting their record into the half-open table, and
/// counts the handshake. Returns false if another flow has that tuple.
#[inline(always)]
fn reserve<F: Family>(flow: &F::Tuple, reply: &F::Tuple, backend: u32) -> bool {
    let (_, vip, ports) = F::tuple_parts(flow);
    // The reply record holds what replies are rewritten to: the VIP, its port and the client's original port.
    let mut origin = F::endpoint(vip, ports.destination, backend);
    *origin.client_port() = original_port::<F>(flow, reply);
    let origin = &origin;

    if F::half().insert(reply, origin, maps::NO_EXIST).is_ok() {
        handshake::count(backend_id::<F>(origin), handshake::OPENED);
        return true;
    }

    // The tuple is taken, but perhaps by an earlier attempt of the same flow.
    let is_reused = maps::change(F::half(), reply, |origin| {
        let is_ours = reclaim_if_own::<F>(origin, flow, reply);
        if is_ours {
            handshake::count(backend_id::<F>(origin), handshake::of_repeated_syn(origin.marks()));
        }
        is_ours
    });
    is_reused == Some(true)
}

/// Whether the reply record `origin` belongs to `flow`. If so, this clears its flag [`DIRECT`], which says that the
/// client has since connected directly to the backend, because it now connects to the VIP again.
#[inline(always)]
fn reclaim_if_own<F: Family>(origin: &mut F::Endpoint, flow: &F::Tuple, reply: &F::Tuple) -> bool {
    let is_ours = is_origin::<F>(origin, flow, reply);
    if is_ours {
        *origin.flags() &= !DIRECT;
    }
    is_ours
}

/// Whether `origin`, the record for the backend's `reply` tuple, belongs to `flow`: it restores that flow's VIP, port
/// and client port.
#[inline(always)]
fn is_origin<F: Family>(origin: &F::Endpoint, flow: &F::Tuple, reply: &F::Tuple) -> bool {
    let (_, vip, ports) = F::tuple_parts(flow);
    let (address, port, _) = F::parts(origin);

    address == vip
        && port == ports.destination
        && origin.substitute_port() == original_port::<F>(flow, reply)
}

/// The client's original port if it was substituted, otherwise 0.
#[inline(always)]
fn original_port<F: Family>(flow: &F::Tuple, reply: &F::Tuple) -> u16 {
    let (_, _, ports) = F::tuple_parts(flow);
    let (_, _, reply_ports) = F::tuple_parts(reply);
    if reply_ports.destination == ports.source { 0 } else { ports.source }
}
