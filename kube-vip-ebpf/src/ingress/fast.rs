//! The fast path: [`balance`](super::balance) for [plain](crate::plain) packets in the usual situations.
//!
//! In any other it returns `None`, before it has changed or counted anything. Fields are read again from the packet
//! where they are needed, because only four registers survive a map lookup.

use core::hint::cold_path;

use kube_vip_common::filter::TRANSPORT;
use kube_vip_common::flow::{CLIENT_DONE, STATE, has_ended};
use kube_vip_common::frontend::{CLIENT_AFFINITY, Frontend};
use kube_vip_common::hash::FlowHash;
use kube_vip_common::mark::{self, DELIVERED_TTL};
use kube_vip_common::nat::TcpFlags;
use kube_vip_common::node::{LINK, NAT, THIS_NODE};
use kube_vip_common::table::Slot;
use network_types::eth::EthHdr;

use super::forward::Target;
use super::transport::Transport;
use super::{
    Action, BackendChoice, FIRST_ATTEMPT, TransportOffset, TunnelTarget, Verdict, agent, capture,
    deliver, forward, loops, pick, trace, visit,
};
use crate::family::{self, Family, Ports, Record, V4, V6, protocol};
use crate::frame::{self, Cursor, HeaderPair, is_same_mac};
use crate::hook::Hook;
use crate::maps::{self, FILTER};
use crate::packet::{Packet, frame_length};
use crate::plain::{self, ACK, FIN, FLAGS, Headers, RST, SYN, decline, is_udp, or_decline, ports};
use crate::{abandoned, count, ethertype, flow_cache, record, relay_cache};

/// The ingress fast path: balances an IPv4 or IPv6 packet whose headers have fixed offsets. Returns `None` to leave the
/// packet to the general path. `decline` returns that value, and `or_decline!` works like `?`.
#[inline(always)]
pub(super) fn handle(packet: &mut Packet<'_, impl Hook>) -> Option<Verdict> {
    let ctx = packet.context();
    // The IPv4 layout is the shorter one, so it also serves to read the EtherType.
    let headers = or_decline!(Cursor::new(packet).take::<Headers<V4>>());
    let HeaderPair(ethernet, _) = headers;
    if ethernet.ether_type == ethertype::IPV4 {
        return balance::<V4>(ctx, headers);
    }

    if !family::has_v6() || ethernet.ether_type != ethertype::IPV6 {
        return decline();
    }
    balance::<V6>(ctx, or_decline!(Cursor::new(packet).take()))
}

/// Balances a TCP or UDP packet on the fast path. It passes an unrelated packet, forwards one whose Maglev slot is on a
/// peer, and delivers one of an established flow. For others, the verdict names the next processing stage.
///
/// Returns `None` to leave the packet to the general path. `decline` returns that value, and `or_decline!` works like
/// `?`.
#[inline(always)]
fn balance<F: Family>(ctx: impl Hook, headers: &mut Headers<F>) -> Option<Verdict> {
    let HeaderPair(ethernet, HeaderPair(ip, transport)) = headers;
    // Only TCP and UDP without IP options, extension headers or fragmentation qualify.
    if !plain::is_plain::<F>(ip) {
        return decline();
    }

    // A bitmap of hashed addresses and ports rules out most unrelated packets.
    let filter = or_decline!(FILTER.get(TRANSPORT));
    let address_bit = F::filter_bit(F::destination(ip));
    if !address_bit.is_set(filter)
        && !address_bit.with_port(ports::<F>(ip, transport).destination).is_set(filter)
    {
        return Some(Verdict::done(Action::Next));
    }
    // Only the general path captures and traces packets.
    if capture::is_on() || trace::is_on() {
        return decline();
    }

    let Some(frontend) =
        maps::cached_frontend(F::frontend_key(F::destination(ip), ports::<F>(ip, transport)))
    else {
        cold_path();
        // Without a cached frontend, the fast path can only relay a reply to a Pod's outgoing connection.
        return relay_cache::relay::<F>(ctx, headers).map(|()| Verdict::done(Action::Transmit));
    };
    if frontend.flags & CLIENT_AFFINITY != 0 {
        cold_path();
        return with_affinity::<F>(ip, transport);
    }

    // Peers give forwarded packets a TTL from a reserved range. Of the TTLs in or near that range, the fast path takes
    // only one case: a known peer has forwarded the packet for the first time. The general path checks the rest for
    // routing loops.
    let slot = if loops::is_near_reserved_ttl(F::ttl(ip)) {
        if !has_first_attempt_ttl::<F>(ip) || !agent::is_from_peer::<F>(ethernet, ip) {
            return decline();
        }
        // The peer has selected this host, so an established flow needs no slot.
        Slot::NONE
    } else {
        // A new flow can show that another program has replaced the agent, which the general path checks. In this
        // condition, a packet that is not UDP is a SYN.
        if (is_udp::<F>(ip) || transport[FLAGS] & SYN != 0)
            && abandoned::must_check_routes(!is_udp::<F>(ip))
        {
            return decline();
        }

        let slot = pick::slot_inlined(frontend, hash::<F>(frontend, ip, transport))?;
        // Peers have higher indices than this host, and an empty slot has 0.
        if slot.node() > THIS_NODE {
            return forward::<F>(ctx, ethernet, ip, frontend, slot);
        }
        slot
    };

    // Look for an established flow: first in the cache, which has only open TCP connections, and then in the table. For
    // UDP, `transport[FLAGS]` is arbitrary, which does not matter because the cache has no UDP flows.
    let flow = F::tuple(F::source(ip), F::destination(ip), ports::<F>(ip, transport));
    if transport[FLAGS] & (SYN | FIN | RST) == 0
        && let Some(flow_record) = flow_cache::find_connection::<F>(&flow)
    {
        let backend = rewrite::<F>(ctx, ip, transport, protocol::TCP, &flow_record);
        return Some(count_and_pass::<F>(ctx, ip, frontend, backend));
    }
    if !is_syn::<F>(ip, transport)
        && let Some(flow_record) = maps::get_inlined(F::flows(), &flow)
    {
        return deliver::<F>(ctx, ip, transport, frontend, &flow, flow_record);
    }

    cold_path();
    count::frontend(ctx, frontend.id, frame_length(ctx, F::total_length(ip)));
    Some(verdict_without_flow::<F>(ip, transport, frontend, &flow, slot))
}

/// Returns the verdict for a fast-path packet that this host must handle, but that matches no established flow. A SYN
/// goes on to create its flow, and any other packet to the stages that search the other tables.
///
/// `slot` is the Maglev slot of a client's packet. That of a peer's packet has not been looked up yet.
#[inline(always)]
fn verdict_without_flow<F: Family>(
    ip: &F::Header,
    transport: &plain::Transport,
    frontend: &Frontend,
    flow: &F::Tuple,
    slot: Slot,
) -> Verdict {
    // A peer sets this reserved TTL when it forwards a client's packet.
    let choice = if has_first_attempt_ttl::<F>(ip) {
        BackendChoice::new(
            frontend.flags,
            pick::slot(*frontend, hash::<F>(frontend, ip, transport)),
            Some(FIRST_ATTEMPT),
        )
    } else {
        BackendChoice::new(frontend.flags, slot, None)
    };

    if !is_syn::<F>(ip, transport) {
        // UDP has no SYN, so a datagram may also start a flow. A TCP segment may belong to a NAT or half-open flow.
        return if is_udp::<F>(ip) {
            Verdict::find_udp_session(choice)
        } else {
            Verdict::try_nat_flow(choice)
        };
    }

    // A local backend without source ranges, rate limit or missing routes needs no admission stage. `interval` is the
    // rate limit's time between new flows.
    let is_admitted = choice.slot.node() == THIS_NODE
        && !choice.has_source_ranges
        && frontend.interval == 0
        && !maps::lacks_routes();
    let verdict = if is_admitted {
        Verdict::create_flow(choice, Verdict::KEEP_PORT)
    } else {
        Verdict::admit_flow(choice)
    };

    // If the slot has named other hosts before, the record of an earlier, closed connection may name another backend.
    if choice.slot.has_history() {
        record::remove_if_closed::<F>(flow);
    }
    verdict
}

/// Sends a packet for a frontend with session affinity straight to the stage that selects its backend,
/// [`balance`](super::balance).
///
/// Returns `None` if the packet needs one of the general path's earlier checks. Those detect a routing loop by its TTL,
/// and detect that another program has taken over a routed VIP.
#[inline(always)]
fn with_affinity<F: Family>(ip: &F::Header, transport: &plain::Transport) -> Option<Verdict> {
    /// A SYN is checked for a takeover most often, so treating each packet as one misses no check.
    const IS_SYN: bool = true;

    if loops::is_near_reserved_ttl(F::ttl(ip)) || abandoned::must_check_routes(IS_SYN) {
        return None;
    }
    Some(Verdict::select_backend(TransportOffset::plain(ports::<F>(ip, transport).protocol)))
}

#[inline(always)]
fn hash<F: Family>(frontend: &Frontend, ip: &F::Header, transport: &plain::Transport) -> FlowHash {
    F::hash_flow(frontend.seed, F::source(ip), F::destination(ip), ports::<F>(ip, transport))
}

/// Whether the packet is a TCP SYN without ACK or RST.
#[inline(always)]
fn is_syn<F: Family>(ip: &F::Header, transport: &plain::Transport) -> bool {
    // `FLAGS` is the offset of TCP's control bits. In a UDP packet, that byte is payload.
    transport[FLAGS] & (SYN | ACK | RST) == SYN && !is_udp::<F>(ip)
}

/// Whether the TTL is the one with which a peer marks a packet that it forwards for the first time.
#[inline(always)]
fn has_first_attempt_ttl<F: Family>(ip: &F::Header) -> bool {
    F::ttl(ip) == mark::ttl(FIRST_ATTEMPT)
}

/// Forwards a client's packet on the fast path to the peer that `slot` names. On the same link, this rewrites the MAC
/// addresses and marks the packet with a reserved TTL; otherwise the verdict names the NAT or tunnel stage. Returns
/// `None` (`decline`) to leave the packet to the general path.
#[inline(always)]
fn forward<F: Family>(
    ctx: impl Hook,
    ethernet: &mut EthHdr,
    ip: &mut F::Header,
    frontend: &Frontend,
    slot: Slot,
) -> Option<Verdict> {
    if slot.has_history() {
        cold_path();
        // The slot has named other hosts before. The flow may still be on this host, or a peer may have reported that
        // it has this UDP session.
        if slot.was_here() || (is_udp::<F>(ip) && visit::may_have_session_reports(frontend)) {
            return decline();
        }
    }
    // The peer would deliver the packet with `DELIVERED_TTL`, which would raise a lower TTL. The general path avoids
    // that.
    if F::ttl(ip) <= DELIVERED_TTL {
        return decline();
    }

    let node = or_decline!(maps::node(slot));
    let hop = F::hop(node);
    // Decline if the packet must leave by another interface, is not for this host's MAC address (`hop.source_mac`), or
    // comes from a client on the backend's host.
    if hop.ifindex != ctx.ifindex()
        || !is_same_mac(&ethernet.dst_addr, &hop.source_mac.octets)
        || forward::is_client_on_node::<F>(ip, node)
    {
        return decline();
    }

    if hop.way != LINK {
        cold_path();
        count::frontend(ctx, frontend.id, frame_length(ctx, F::total_length(ip)));
        return match hop.way {
            NAT => Some(Verdict::nat(BackendChoice::new(frontend.flags, slot, None))),
            _ => Some(Verdict::tunnel(TunnelTarget {
                target: Target::of(slot),
                attempt: FIRST_ATTEMPT,
            })),
        };
    }

    // The frame would go back to its sender.
    if is_same_mac(&ethernet.src_addr, &hop.mac.octets) {
        return decline();
    }

    frame::set_mac_pair(ethernet, frame::hop_mac_pair(hop));
    F::set_ttl(ctx, ip, mark::ttl(FIRST_ATTEMPT));

    let bytes = frame_length(ctx, F::total_length(ip));
    count::frontend(ctx, frontend.id, bytes);
    count::sent(ctx, slot.backend(), bytes);
    Some(Verdict::done(Action::Transmit))
}

/// Delivers a packet of the established flow with this `flow_record`, and tracks how a TCP connection closes. The
/// flow cache keeps a copy of the record while that connection is open. Returns `None` (`decline`) to leave the packet
/// to the general path.
#[inline(always)]
fn deliver<F: Family>(
    ctx: impl Hook,
    ip: &mut F::Header,
    transport: &mut plain::Transport,
    frontend: &Frontend,
    flow: &F::Tuple,
    flow_record: &mut F::FlowRecord,
) -> Option<Verdict> {
    let backend_id = if is_udp::<F>(ip) {
        // The clock counts whole seconds. So the first datagram in each second takes the general path, which refreshes
        // the record's timestamp. That path also handles a backend that is out of service.
        if maps::clock() != flow_record.timestamp() || !deliver::is_in_service::<F>(flow_record) {
            return decline();
        }
        rewrite::<F>(ctx, ip, transport, protocol::UDP, flow_record)
    } else {
        // A closing segment, or a record with FIN, RST or idle bits (`STATE`), needs an update. That update declines if
        // the connection ended seconds ago.
        if transport[FLAGS] & (FIN | RST) != 0 || flow_record.flags() & STATE != 0 {
            cold_path();
            track_close(flow_record, transport[FLAGS])?;
            flow_cache::remove_connection::<F>(flow);
        } else {
            flow_cache::add_connection::<F>(flow, flow_record);
        }
        rewrite::<F>(ctx, ip, transport, protocol::TCP, flow_record)
    };
    Some(count_and_pass::<F>(ctx, ip, frontend, backend_id))
}

/// Counts a packet that was rewritten for a local backend, and passes it to the kernel.
#[inline(always)]
fn count_and_pass<F: Family>(
    ctx: impl Hook,
    ip: &F::Header,
    frontend: &Frontend,
    backend: u32,
) -> Verdict {
    let bytes = frame_length(ctx, F::total_length(ip));
    count::frontend(ctx, frontend.id, bytes);
    count::sent(ctx, backend, bytes);
    Verdict::done(Action::Pass)
}

/// Applies a segment's TCP control `bits` to its flow record. Returns `None` (`decline`) if the connection ended so
/// long ago that the segment may belong to another one.
#[inline(always)]
fn track_close(flow_record: &mut impl Record, bits: u8) -> Option<()> {
    let now = maps::clock();
    if has_ended(flow_record.flags(), flow_record.timestamp(), now) {
        return decline();
    }

    // The record is updated with another bit layout than that of the TCP header, so convert the bits.
    let flags = TcpFlags {
        syn: bits & SYN != 0,
        ack: bits & ACK != 0,
        fin: bits & FIN != 0,
        rst: bits & RST != 0,
    };
    record::apply_segment(flow_record, record::flag_bits(flags), CLIENT_DONE, now);
    Some(())
}

/// Readdresses a fast-path packet to the backend in `flow_record`, and returns that backend's id. `protocol` is the
/// packet's own, which callers pass as a constant.
#[inline(always)]
fn rewrite<F: Family>(
    ctx: impl Hook,
    ip: &mut F::Header,
    header_bytes: &mut plain::Transport,
    protocol: u8,
    flow_record: &F::FlowRecord,
) -> u32 {
    // An offloaded checksum must be updated in another way. It is recognised by being equal to the pseudo-header's sum.
    let transport_length = F::total_length(ip).wrapping_sub(size_of::<F::Header>() as u32) as u16;
    let pseudo_header = F::pseudo(F::source(ip), F::destination(ip), protocol, transport_length);

    let ports = Ports { protocol, ..ports::<F>(ip, header_bytes) };
    let transport = Transport::plain(ctx, pseudo_header, ports, header_bytes);
    // The last argument says whether a peer has forwarded the packet, as its reserved TTL shows.
    deliver::rewrite::<F>(ctx, ip, transport, flow_record, has_first_attempt_ttl::<F>(ip))
}
