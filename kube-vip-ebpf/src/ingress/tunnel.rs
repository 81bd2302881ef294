//! To a peer behind a router: the packet as it is, mark included, inside another one between the
//! two hosts (RFC 2003 for IPv4, RFC 2473 for IPv6). No state.
//!
//! Nothing goes back to the peer it came from: what comes out of a tunnel is believed to be an agent's,
//! and of those only second chance sends any on, which leaves out who sent it.
//!
//! The outer header says nothing about congestion: what RFC 6040 §4.3 calls compatibility mode, in
//! which the other end has nothing to carry over.

use kube_vip_common::mark;
use kube_vip_common::node::{LINK, THIS_NODE};
use kube_vip_common::stats::Reason;
use network_types::eth::EthHdr;
use network_types::tcp::TcpHdr;
use network_types::udp::UdpHdr;

use super::forward::{self, Onward};
use super::{Refusal, Verdict};
use crate::count;
use crate::family::{Family, protocol};
use crate::frame::Cursor;
use crate::hook::{Headroom, Hook};
use crate::maps::NODES;
use crate::packet::{Packet, length};

stage!(run[tunnel4, tunnel6, tc_tunnel4, tc_tunnel6] = raw(stage));

#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, word: u64) -> u64 {
    let ctx = packet.context();
    let verdict = handle::<F>(packet, Onward::unpack(word));
    verdict.unwrap_or_else(|| forward::dropped(ctx, Reason::TunnelFailed, [0; 6])).pack()
}

/// Nothing where the packet is not what the caller saw, or there is no room for the outer header.
#[inline(always)]
fn handle<F: Family>(
    packet: &mut Packet<'_, impl Hook>,
    Onward { slot, position }: Onward,
) -> Option<Verdict> {
    let ctx = packet.context();
    let mut cursor = Cursor::new(packet);
    let ethernet = cursor.take::<EthHdr>()?;
    let ip = cursor.take::<F::Header>()?;
    let (here, peer) = (NODES.get(THIS_NODE.into())?, NODES.get(slot.node().into())?);
    let hop = F::hop(peer);
    // A fragment goes where its first went, and the way there may have changed.
    if hop.way == LINK || hop.ifindex == 0 {
        return Some(forward::dropped(ctx, Reason::NoNextHop, ethernet.src_addr));
    }
    let (inner, room) = (F::length(ip), size_of::<F::Header>() as u32);
    if wire_length::<F>(ctx, ip, cursor)? + room > hop.mtu {
        // Not fragmented, whatever the sender allows: it does that better, being told (RFC 2003
        // §5.1, RFC 2473 §7.1).
        return Some(Verdict::Refuse(Refusal::TooBig(hop.mtu.saturating_sub(room) as u16)));
    }
    let ether_type = ethernet.ether_type;
    F::set_ttl(ctx, ip, mark::ttl(position));
    count::sent(ctx, slot.backend(), length(ctx, inner));

    packet.adjust_head(if F::IS_V4 { Headroom::Tunnel4 } else { Headroom::Tunnel6 })?;
    let mut cursor = Cursor::new(packet);
    let ethernet = cursor.take::<EthHdr>()?;
    let outer = cursor.take::<F::Header>()?;
    // Field by field: a whole one would be put together on the stack, where the verifier wants words
    // to be aligned.
    ethernet.dst_addr = hop.mac.octets;
    ethernet.src_addr = hop.source_mac.octets;
    ethernet.ether_type = ether_type;
    F::write(outer, F::of_node(here), F::of_node(peer), F::ENCAPSULATED, inner as u16);
    count::reason(Reason::Tunnelled);
    Some(forward::out(ctx, hop))
}

/// The length of the IP packet, or of its longest segment if it is a GSO packet.
#[inline(always)]
fn wire_length<F: Family>(ctx: impl Hook, ip: &F::Header, mut cursor: Cursor<'_>) -> Option<u32> {
    let payload = ctx.segment_size();
    if payload == 0 {
        return Some(F::length(ip));
    }
    let transport = match F::payload(ctx, ip, &mut cursor).protocol()? {
        protocol::TCP => usize::from(cursor.peek::<TcpHdr>()?.doff()) * 4,
        _ => size_of::<UdpHdr>(),
    };
    Some((cursor.offset(ctx) - size_of::<EthHdr>() + transport) as u32 + payload)
}
