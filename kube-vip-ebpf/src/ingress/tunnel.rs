//! Stateless encapsulation for peers behind a router (RFC 2003 for IPv4, RFC 2473 for IPv6). The inner packet carries
//! the TTL mark.
//!
//! This stage needs no loop check: decapsulated packets count as a peer's, and only second chance forwards those.
//!
//! The outer header has no ECN bits (compatibility mode, RFC 6040 §4.3), so the receiver has none to propagate.

use kube_vip_common::mark;
use kube_vip_common::node::{LINK, THIS_NODE};
use kube_vip_common::stats::Reason;
use network_types::eth::EthHdr;
use network_types::tcp::TcpHdr;
use network_types::udp::UdpHdr;

use super::forward::{self, TunnelTarget};
use super::{Refusal, Verdict};
use crate::count;
use crate::family::{Family, protocol};
use crate::frame::Cursor;
use crate::hook::{Headroom, Hook};
use crate::maps::NODES;
use crate::packet::{Packet, frame_length};

stage!(run[tunnel4, tunnel6, tc_tunnel4, tc_tunnel6] = raw(stage));

/// Entry point of the stage that encapsulates a packet for a peer behind a router. `word` is a packed [`TunnelTarget`],
/// and the result a packed [`Verdict`]. A failure drops the packet.
#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, word: u64) -> u64 {
    /// The frame's source is no longer known when the drop is logged.
    const NO_MAC: [u8; 6] = [0; 6];

    let ctx = packet.context();
    let verdict = handle::<F>(packet, TunnelTarget::unpack(word));
    verdict.unwrap_or_else(|| forward::drop_and_log(ctx, Reason::TunnelFailed, NO_MAC)).pack()
}

/// Encapsulates the packet in IP-in-IP and sends it to the target's node. The inner packet gets the reserved TTL that
/// marks it as forwarded, and that encodes `attempt`, the count of forwarding attempts.
///
/// A packet that is too large is refused, and one for a node without a tunnel is dropped. Returns `None` if parsing
/// fails, or there is no headroom for the outer header.
#[inline(always)]
fn handle<F: Family>(
    packet: &mut Packet<'_, impl Hook>,
    TunnelTarget { target, attempt }: TunnelTarget,
) -> Option<Verdict> {
    let ctx = packet.context();
    let mut cursor = Cursor::new(packet);
    let ethernet = cursor.take::<EthHdr>()?;
    let ip = cursor.take::<F::Header>()?;

    let this_node = NODES.get(THIS_NODE.into())?;
    let peer = NODES.get(target.node())?;
    let hop = F::hop(peer);
    // The node may be on our link (`LINK`) or unreachable, and then has no tunnel. That can happen to later fragments,
    // which reuse the first one's verdict although the path may have changed.
    if hop.way == LINK || hop.ifindex == 0 {
        return Some(forward::drop_and_log(ctx, Reason::NoNextHop, ethernet.src_addr));
    }

    let inner_length = F::total_length(ip);
    let overhead = size_of::<F::Header>() as u32;
    // A GSO packet is split before it is sent, so the MTU applies to its longest segment.
    if wire_length::<F>(ctx, ip, cursor)? + overhead > hop.mtu {
        // Never fragment, even without DF; report the MTU to the sender instead (RFC 2003 §5.1, RFC 2473 §7.1).
        return Some(Verdict::refuse(Refusal::TooBig(hop.mtu.saturating_sub(overhead) as u16)));
    }

    let ether_type = ethernet.ether_type;
    F::set_ttl(ctx, ip, mark::ttl(attempt));
    count::sent(ctx, target.backend(), frame_length(ctx, inner_length));

    packet.adjust_head(if F::IS_V4 { Headroom::Tunnel4 } else { Headroom::Tunnel6 })?;
    let mut cursor = Cursor::new(packet);
    let ethernet = cursor.take::<EthHdr>()?;
    let outer = cursor.take::<F::Header>()?;

    // Assign field by field: building the header on the stack would cause misaligned access.
    ethernet.dst_addr = hop.mac.octets;
    ethernet.src_addr = hop.source_mac.octets;
    ethernet.ether_type = ether_type;
    // Write the outer header, from this host to the peer, with the protocol number of IP-in-IP.
    F::write(
        outer,
        F::node_address(this_node),
        F::node_address(peer),
        F::ENCAPSULATED,
        inner_length as u16,
    );

    count::reason(Reason::Tunnelled);
    Some(forward::transmit(ctx, hop))
}

/// The length of the IP packet, or of its longest segment if it is a GSO packet.
#[inline(always)]
fn wire_length<F: Family>(ctx: impl Hook, ip: &F::Header, mut cursor: Cursor<'_>) -> Option<u32> {
    let segment_size = ctx.segment_size();
    if segment_size == 0 {
        return Some(F::total_length(ip));
    }

    let transport_header_length = match F::skip_to_payload(ctx, ip, &mut cursor).protocol()? {
        protocol::TCP => usize::from(cursor.peek::<TcpHdr>()?.doff()) * 4,
        _ => size_of::<UdpHdr>(),
    };
    Some((cursor.offset(ctx) - size_of::<EthHdr>() + transport_header_length) as u32 + segment_size)
}
