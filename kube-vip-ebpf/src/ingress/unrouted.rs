//! Serves the clients to which a backend's host has no route.
//!
//! That host returns their packets to the owner, which leaves them to its service proxy. The proxy hides the client,
//! so the replies come back through the owner. With policy Local, the owner uses a Pod of its own instead.
//!
//! The numbers are the attempt numbers, or positions, in the TTL mark:
//!
//! ```text
//! client ─> owner ── 0 ──> host without a route ── 1 ──> owner ─> service proxy
//! ```
//!
//! Each step raises the position, so a packet cannot circle.

use kube_vip_common::address::Address;
use kube_vip_common::backend::NO_BACKEND;
use kube_vip_common::frontend::{FrontendKey, PROXY_CAN_SERVE};
use kube_vip_common::hash::FlowHash;
use kube_vip_common::mark::{DELIVERED_TTL, LAST};
use kube_vip_common::node::THIS_NODE;
use kube_vip_common::source;
use kube_vip_common::stats::Reason;
use network_types::eth::EthHdr;

use super::second_chance::{self, NO_NODE, is_owner, reporter, send_back, send_to_peer};
use super::verdict::{ADMIT_FLOW, STAGE_MASK};
use super::{
    Action, BackendChoice, FIRST_ATTEMPT, Verdict, is_for_other_host, locate, netfilter, pick,
    source_ranges, visit,
};
use crate::family::{Family, Ports};
use crate::frame::{Key as _, address_words, octets};
use crate::hook::Hook;
use crate::maps::{self, UNROUTED};
use crate::packet::Packet;
use crate::{budget, count};

stage!(steer[unrouted4, unrouted6, tc_unrouted4, tc_unrouted6] = raw(stage));
stage!(proxy[proxy4, proxy6, tc_proxy4, tc_proxy6] = chosen(leave_to_proxy));

/// The attempt number with which the owner gets a packet back.
pub(super) const RETURNED_TO_OWNER: u8 = 1;

/// What the owner can give a returned flow to.
const NO_SERVER: u32 = 0;
const SERVICE_PROXY: u32 = 1;
const LOCAL_BACKEND: u32 = 2;

/// Diverts a forwarded packet whose backend's host has no route to the client. That host sends it back to the VIP's
/// owner, which gives it to its service proxy. This stage runs on both hosts.
///
/// `verdict` is the packed verdict on the first packet of a flow, or on a segment of an unknown connection. It is
/// usually returned unchanged.
#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, verdict: u64) -> u64 {
    let choice = BackendChoice::unpack(verdict);
    if !choice.is_from_peer() || !maps::has_service_proxy() {
        return verdict;
    }
    // The last argument says whether the packet starts a flow.
    handle::<F>(packet, choice, verdict & STAGE_MASK == ADMIT_FLOW).map_or(verdict, Verdict::pack)
}

/// Handles a packet that a peer has forwarded, in case the backend's host has no route to the client and so cannot
/// reply. Returns `None` to continue as usual. `is_new` says that the packet starts a flow.
///
/// The backend's host sends such a packet back to the VIP's owner. The owner then gives the flow to its service proxy,
/// or to a backend of its own. If it has neither, or has no route to the client itself, it sends the packet to the
/// backend's host again, with the attempt number `LAST` in its TTL, which forbids further forwarding.
#[inline(always)]
fn handle<F: Family>(
    packet: &mut Packet<'_, impl Hook>,
    choice: BackendChoice,
    is_new: bool,
) -> Option<Verdict> {
    let ctx = packet.context();
    let (ethernet, ip, transport) = locate::headers::<F>(packet)?;
    let ports = transport.ports;

    if is_for_other_host(ctx, ethernet) {
        return None;
    }

    let sender = visit::sender_node(ethernet);
    // Either host may send the packet back to its sender. `attempt` is the count that its TTL will then encode.
    let attempt = if choice.slot.node() == THIS_NODE {
        // This is the backend's host. It keeps the packet (`?`) unless it lacks a route or must return it anyway.
        return_attempt::<F>(ip, ports, choice, sender, is_new)?
    } else if is_new && is_returned(ethernet, choice) {
        // This is the owner, and the backend's host has returned a new flow.
        let [key_high, key_low, key_port] = F::frontend_key(F::destination(ip), ports);
        let server_kind =
            if lacks_route::<F>(ip) { NO_SERVER } else { own_server(key_high, key_low, key_port) };
        match server_kind {
            SERVICE_PROXY => return Some(Verdict::leave_to_proxy(choice)),
            // The usual stages select a local backend.
            LOCAL_BACKEND => return None,
            // The backend's host gets the flow after all, and counts and reports the client's failure.
            _ => LAST,
        }
    } else {
        return None;
    };

    let verdict = send_back::<F>(ctx, ethernet, ip, sender, attempt)?;
    // This is counted like any packet that is passed on to another candidate host.
    count::reason(Reason::SecondChance);
    Some(verdict)
}

/// Decides whether the backend's host sends a packet back to the VIP's owner, mainly because it has no route to the
/// client. Returns `None` if this host keeps the packet.
///
/// Otherwise the result is the forwarding count to encode in the TTL. `RETURNED_TO_OWNER` lets the owner choose another
/// server, and `LAST` forbids further forwarding. `sender` is the peer that has forwarded the packet, and `is_new` says
/// that it starts a flow.
#[inline(always)]
fn return_attempt<F: Family>(
    ip: &F::Header,
    ports: Ports,
    choice: BackendChoice,
    sender: u16,
    is_new: bool,
) -> Option<u8> {
    // If this host is the owner itself, it keeps the packet: a peer without eBPF programs would route it here again.
    if is_owner::<F>(ip) {
        return None;
    }

    // Only a packet from a peer has an attempt number.
    let attempt = choice.attempt?;
    // The packet has been to another host before, so it normally stays here.
    if attempt != FIRST_ATTEMPT {
        // The exception is a segment whose connection neither host has found. It needs a reset, which this host cannot
        // send without a route, so the owner must.
        let needs_reset =
            !is_new && attempt == second_chance::RETURNED_TO_SENDER && lacks_route::<F>(ip);
        return needs_reset.then_some(LAST);
    }

    // A peer may have reported that it has this connection. If that peer is the sender, the packet goes back to it. A
    // later stage forwards to any other. The rank identifies a host, which may have several node indices.
    let reporting_node = if is_new { NO_NODE } else { reporter::<F>(ip, ports) };
    if reporting_node != NO_NODE {
        return (visit::rank_of(reporting_node) == visit::rank_of(sender))
            .then_some(RETURNED_TO_OWNER);
    }

    let [key_high, key_low, key_port] = F::frontend_key(F::destination(ip), ports);
    if !lacks_route::<F>(ip) {
        // A connection that began before this host got its route may be with the owner's service proxy.
        let may_be_proxied = !is_new && has_returned_flows(key_high, key_low, key_port) != 0;
        return may_be_proxied.then_some(RETURNED_TO_OWNER);
    }

    let [client_high, client_low] = address_words(&F::address(F::source(ip)).octets);
    // Record that this frontend has a client without a route, for the agent and for `has_returned_flows`. The result is
    // not needed; `black_box` keeps LLVM from discarding it.
    core::hint::black_box(note_unrouted(key_high, key_low, key_port, client_high, client_low));
    Some(RETURNED_TO_OWNER)
}

/// Whether the backend's host has sent this packet back, because it has no route to the client.
#[inline(always)]
fn is_returned(ethernet: &EthHdr, choice: BackendChoice) -> bool {
    // A host may have several entries in `NODES`, but they all have the same `rank`.
    let sender_rank = visit::rank_of(visit::sender_node(ethernet));
    // That host puts a fixed forwarding count into the TTL.
    choice.attempt == Some(RETURNED_TO_OWNER)
        && maps::node(choice.slot).is_some_and(|node| node.rank == sender_rank)
}

/// Gives a flow to this host's service proxy, such as kube-proxy, because the backend's host has no route to the client
/// and has sent the packet back. The flow is recorded with its destination unchanged, and its first packet passes to
/// the kernel.
///
/// A datagram whose session is on another host goes there instead, and the source ranges still apply. `None` drops the
/// packet.
#[inline(always)]
fn leave_to_proxy<F: Family>(
    packet: &mut Packet<'_, impl Hook>,
    choice: BackendChoice,
) -> Option<Verdict> {
    let ctx = packet.context();
    let (ethernet, ip, transport) = locate::headers::<F>(packet)?;
    let ports = transport.ports;

    // If the table has selected other hosts for this flow before, one of them may have reported that it has this UDP
    // session. The datagram goes there, unless that host is unreachable or has just sent it. The forwarding count
    // `LAST` ends its path there.
    if transport.is_udp() && choice.slot.has_history() {
        let reporter = reporter::<F>(ip, ports);
        let sender_rank = visit::rank_of(visit::sender_node(ethernet));
        if visit::can_visit::<F>(ip, reporter, sender_rank) {
            // This counts the packets that have followed a peer's report.
            count::reason(Reason::StrayLed);
            return send_to_peer::<F>(ctx, ethernet, ip, reporter, LAST);
        }
    }

    if let Some(verdict) = source_ranges::drop_if_excluded::<F>(ctx, ethernet, ip, ports) {
        return Some(verdict);
    }
    // The flow's record needs room in the flow tables.
    if !budget::reserve_entry(F::FLOW_GROUP) {
        count::reason(Reason::FlowTableGrowing);
        return None;
    }

    // Replace the TTL with which the peer has marked the packet.
    F::set_ttl(ctx, ip, DELIVERED_TTL);
    let flow = F::tuple(F::source(ip), F::destination(ip), ports);
    let mut proxy_record = F::new_record(F::destination(ip), ports.destination, NO_BACKEND);
    if netfilter::record_flow::<F>(&flow, &mut proxy_record).is_none() {
        count::reason(Reason::FlowTableFull);
        return None;
    }
    Some(Verdict::done(Action::Pass))
}

/// Whether this host has no route to the packet's source.
#[inline(always)]
pub(super) fn lacks_route<F: Family>(ip: &F::Header) -> bool {
    let [high, low] = address_words(&F::address(F::source(ip)).octets);
    // The agent lists the networks without a route among the frontends' source ranges, under a reserved frontend id.
    is_unrouted(source::unrouted_id(F::IS_V4), high, low) != 0
}

// Global functions, which the verifier checks only once.

/// Returns what can serve a flow on this host after the backend's host has sent it back: the [`SERVICE_PROXY`], a
/// [`LOCAL_BACKEND`], or [`NO_SERVER`]. The arguments are the three words of the frontend's key.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn own_server(key_high: u64, key_low: u64, key_port: u64) -> u32 {
    match maps::frontend([key_high, key_low, key_port]) {
        Some(frontend) if frontend.flags & PROXY_CAN_SERVE != 0 => SERVICE_PROXY,
        // Any hash will do, since this only asks whether there is a local backend.
        Some(frontend) if pick::local_slot(frontend, FlowHash::new(0)).is_some() => LOCAL_BACKEND,
        _ => NO_SERVER,
    }
}

/// Returns 1 if the address with the halves `high` and `low` is in one of the networks without a route, which the agent
/// lists in `SOURCE_RANGES` under `id`. `bpf_fib_lookup` would need no list, but is only for GPL programs.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn is_unrouted(id: u32, high: u64, low: u64) -> u32 {
    u32::from(
        maps::lacks_routes()
            && maps::source_ranges_cover(id, [high, low], source_ranges::SINGLE_ADDRESS_PREFIX),
    )
}

/// Returns 1 if this host has sent flows of a frontend back to the VIP's owner, for lack of a route to their clients.
/// The arguments are the frontend's key.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn has_returned_flows(key_high: u64, key_low: u64, key_port: u64) -> u32 {
    UNROUTED.get_ptr(FrontendKey::from_words([key_high, key_low, key_port])).is_some().into()
}

/// Records in `UNROUTED` that a frontend has a client to which this host has no route. The frontend's key and the
/// client's address are passed as words. Returns 1 on success, and 0 if the map is full.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn note_unrouted(
    key_high: u64,
    key_low: u64,
    key_port: u64,
    client_high: u64,
    client_low: u64,
) -> u32 {
    let client = Address { octets: octets([client_high, client_low]) };
    UNROUTED
        .insert(FrontendKey::from_words([key_high, key_low, key_port]), client, 0)
        .is_ok()
        .into()
}
