//! Removes the outer header of a peer's IPIP or IP6IP6 packet.
//!
//! Other tunnels, such as IPIP overlays, may run between the hosts, so the inner packet must have the TTL mark and a
//! destination in `VIPS`. Both can be forged. Packets are therefore accepted only from peers that use tunnels, and
//! cannot reach the host's own ports (see [`unbalanced`](super::unbalanced)).

use kube_vip_common::node::{LINKED, THIS_NODE};
use kube_vip_common::stats::Reason;
use kube_vip_common::vip::OWN;
use kube_vip_common::{mark, node};
use network_types::eth::EthHdr;

use super::{Action, Verdict, is_for_other_host};
use crate::family::{Family, Ports};
use crate::frame::{Cursor, Word, hop_mac_pair, is_addressed_to_sender_of, mac_pair};
use crate::hook::{Headroom, Hook};
use crate::maps::NODES;
use crate::packet::Packet;
use crate::{count, log, maps};

stage!(run[decapsulate4, decapsulate6, tc_decapsulate4, tc_decapsulate6] = raw(stage));

#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, _: u64) -> u64 {
    let verdict = handle::<F>(packet).unwrap_or(Verdict::done(Action::Drop));
    verdict.pack()
}

/// Removes the outer IP header if the packet comes from a peer's IP-in-IP tunnel, and returns the verdict that
/// classifies the inner packet. Other tunnels' packets are left unchanged, and one that only imitates a peer's is
/// rejected. Returns `None` if parsing or resizing the frame fails.
#[inline(always)]
fn handle<F: Family>(packet: &mut Packet<'_, impl Hook>) -> Option<Verdict> {
    const NOT_OURS: Option<Verdict> = Some(Verdict::done(Action::Next));

    let ctx = packet.context();
    let mut cursor = Cursor::new(packet);
    let ethernet = cursor.take::<EthHdr>()?;
    let outer = cursor.take::<F::Header>()?;

    // The outer destination must be an address on which this host accepts tunnels (flag `OWN` in the map of our
    // addresses). Its main address is tried first, because an array lookup costs a third of a hash map lookup. At our
    // other addresses, the packet is handled like any that matches no frontend.
    if F::destination(outer) != F::node_address(NODES.get(THIS_NODE.into())?) {
        let Some(address_entry) = maps::vip(&F::address(F::destination(outer))) else {
            return NOT_OURS;
        };
        if address_entry.flags & OWN == 0 {
            return Some(Verdict::NO_FRONTEND);
        }
    }

    let Some(inner) = cursor.take::<F::Header>() else {
        return NOT_OURS;
    };
    // Other tunnels may run between the hosts. Only a peer's packets have a reserved inner TTL.
    if !looks_forwarded::<F>(outer, inner, &cursor) {
        return NOT_OURS;
    }

    // `sender` is the peer's node index, plus the flag `LINKED` if that peer is on our link and so must not use a
    // tunnel. An unknown sender gets the flag too, so that it is rejected below.
    let sender = maps::peer_at_inlined(&F::address(F::source(outer))).unwrap_or(LINKED);
    // Ignore a frame for another host's MAC address. The first test is a shortcut: it recognises the usual frame
    // without a hash map lookup.
    if !matches_reverse_path::<F>(ctx, ethernet, sender) && is_for_other_host(ctx, ethernet) {
        return NOT_OURS;
    }

    if sender & LINKED != 0 {
        return Some(reject_sender::<F>(ctx, ethernet, outer));
    }

    let destination_mac = ethernet.dst_addr;
    let ether_type = ethernet.ether_type;
    packet.adjust_head(Headroom::Bytes(-(size_of::<F::Header>() as i32)))?;
    let mut cursor = Cursor::new(packet);
    let stripped = cursor.take::<EthHdr>()?;

    // Write the Ethernet header again. Its source was the router, so it is replaced by a pseudo MAC address that tells
    // later stages which peer has sent the packet.
    stripped.dst_addr = destination_mac;
    stripped.src_addr = node::tunnelled(sender).octets;
    stripped.ether_type = ether_type;
    count::reason(Reason::Decapsulated);

    Some(Verdict::CLASSIFY)
}

/// Whether an IP-in-IP packet has the form of a peer's: no outer options or extension headers, an inner TTL in the
/// range that peers reserve, and one of our addresses as its inner destination. The cursor is behind the inner header.
#[inline(always)]
fn looks_forwarded<F: Family>(outer: &F::Header, inner: &F::Header, cursor: &Cursor<'_>) -> bool {
    // The frontend lookup comes first only because it tries an array before a hash map.
    F::protocol_if_no_options(outer) == Some(F::ENCAPSULATED)
        && mark::position(F::ttl(inner)).is_some()
        && (is_for_frontend::<F>(inner, cursor)
            || maps::vip(&F::address(F::destination(inner))).is_some())
}

/// Drops, counts and logs a tunnel packet whose sender may not use a tunnel to this host.
#[inline(always)]
fn reject_sender<F: Family>(ctx: impl Hook, ethernet: &EthHdr, outer: &F::Header) -> Verdict {
    // `OWN` marks the address at which this host accepts tunnels. A host without peers has none. Packets to any other
    // address are handled as having no frontend.
    if maps::vip(&F::address(F::destination(outer))).is_none_or(|entry| entry.flags & OWN == 0) {
        return Verdict::NO_FRONTEND;
    }

    count::reason(Reason::TunnelRefused);
    log::rare(ctx, Reason::TunnelRefused, ethernet.src_addr);
    Verdict::done(Action::Drop)
}

/// Whether a packet without options, whose ports are at the cursor, is for a frontend.
#[inline(always)]
fn is_for_frontend<F: Family>(ip: &F::Header, cursor: &Cursor<'_>) -> bool {
    let Some(protocol) = F::protocol_if_no_options(ip) else { return false };
    let Some([_, _, high, low]) = cursor.peek::<Word>() else { return false };

    let ports = Ports { source: 0, destination: u16::from_be_bytes([high, low]), protocol };
    maps::is_frontend(F::frontend_key(F::destination(ip), ports))
}

/// Whether the frame arrived on the interface and MAC address that this host uses to reach `node`.
#[inline(always)]
fn matches_reverse_path<F: Family>(ctx: impl Hook, ethernet: &EthHdr, node: u32) -> bool {
    let Some(node) = NODES.get(node) else { return false };
    let hop = F::hop(node);
    // This host is the sender in the next hop's pair of MAC addresses.
    hop.ifindex == ctx.ifindex() && is_addressed_to_sender_of(mac_pair(ethernet), hop_mac_pair(hop))
}
