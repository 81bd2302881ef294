//! Replies to connections that Pods have opened from a VIP. nftables translates or relays them, but cannot tunnel.

use kube_vip_common::stats::Reason;
use kube_vip_common::table::Slot;
use kube_vip_common::vip::EGRESS;
use kube_vip_common::{egress, mark, node};
use network_types::eth::EthHdr;

use super::forward::Target;
use super::{Action, TunnelTarget, Verdict, error, is_for_other_host, transport};
use crate::family::{Family, protocol};
use crate::frame::Cursor;
use crate::hook::Hook;
use crate::packet::Packet;
use crate::{count, maps};

stage!(run[egress_reply4, egress_reply6, tc_egress_reply4, tc_egress_reply6] = raw(stage));

/// Handles a reply to a Pod's outgoing connection, and returns a packed [`Verdict`]. Any other packet keeps the verdict
/// `NO_FRONTEND`, so that the next stage gets it. The stage needs no argument.
#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, _: u64) -> u64 {
    handle::<F>(packet).unwrap_or(Verdict::NO_FRONTEND).pack()
}

/// Handles a reply to a connection that a Pod has opened with a VIP as its source. Each node owns blocks of 256 source
/// ports, so the destination port identifies the node that has the connection.
///
/// The reply is encapsulated if that node is reached by a tunnel. Otherwise it passes up to the kernel's nftables.
/// Returns `None` if the packet cannot be such a reply.
#[inline(always)]
fn handle<F: Family>(packet: &mut Packet<'_, impl Hook>) -> Option<Verdict> {
    let ctx = packet.context();
    let mut cursor = Cursor::new(packet);
    let ethernet = cursor.take::<EthHdr>()?;
    let ip = cursor.take::<F::Header>()?;

    let address = F::address(F::destination(ip));
    if maps::vip(&address)?.flags & EGRESS == 0 || is_for_other_host(ctx, ethernet) {
        return None;
    }

    let protocol = F::skip_to_payload(ctx, ip, &mut cursor).protocol()?;
    let block = reply_block::<F>(ctx, &mut cursor, protocol)?;
    // A packet that came out of a tunnel never enters another, even while hosts disagree about who owns a block.
    if !node::is_tunnelled(&ethernet.src_addr)
        && let Some(node) = maps::egress_tunnel(&address, block)
    {
        // The reply is for a node, not for a backend, so it has no slot.
        let target = Target::via(node, Slot::NONE);
        // The packet gets a reserved TTL that counts the forwarding attempts. `mark::entry` gives the initial count.
        let attempt = mark::entry(F::ttl(ip));
        return Some(Verdict::tunnel(TunnelTarget { target, attempt }));
    }

    count::reason(Reason::PassedUp);
    Some(Verdict::done(Action::Pass))
}

/// Returns the port block of a reply to a Pod's outgoing connection, which identifies the node that has the connection.
/// Returns `None` if the packet cannot be such a reply.
///
/// A block is the high byte of a port or an ICMP echo identifier. For an ICMP error, it comes from the quoted packet.
/// Protocols without ports share the block `PORTLESS`.
#[inline(always)]
fn reply_block<F: Family>(ctx: impl Hook, cursor: &mut Cursor<'_>, protocol: u8) -> Option<u8> {
    /// Ports below this are system ports (RFC 6335 §6).
    const FIRST_USER_PORT: u16 = 1024;
    const ECHO_REPLY_V4: u8 = 0;
    const ECHO_REPLY_V6: u8 = 129;

    if has_ports(protocol) {
        let transport = transport::parse(cursor, protocol)?;
        let port = transport.ports.destination;
        // Source ports are normally taken from the blocks that nodes can own. UDP protocols such as NTP may keep their
        // system port instead.
        let is_egress_port = egress::is_usable(egress::block(port))
            || (protocol == protocol::UDP && port < FIRST_USER_PORT);
        return (is_egress_port && !transport.opens_connection).then_some(egress::block(port));
    }
    if protocol != F::ICMP {
        return Some(egress::PORTLESS);
    }

    if error::is_icmp_error::<F>(cursor) {
        return quoted_block::<F>(ctx, cursor);
    }

    // Any other ICMP message must be an echo reply, whose identifier takes the place of a port.
    let [icmp_type, _, _, _, identifier_block, ..] = cursor.take::<[u8; 8]>()?;
    let echo_reply = if F::IS_V4 { ECHO_REPLY_V4 } else { ECHO_REPLY_V6 };
    (*icmp_type == echo_reply && egress::is_usable(*identifier_block)).then_some(*identifier_block)
}

/// Returns the port block of the packet that the ICMP error at the cursor quotes: the high byte of its source port or
/// echo identifier, or `PORTLESS` for a protocol that has neither.
///
/// Returns `None` if the quotation is truncated, or cannot be from a Pod.
#[inline(always)]
fn quoted_block<F: Family>(ctx: impl Hook, cursor: &mut Cursor<'_>) -> Option<u8> {
    const ICMP_HEADER_BYTES: usize = 8;

    cursor.skip(ICMP_HEADER_BYTES);
    let quoted = cursor.take::<F::Header>()?;
    let protocol = F::skip_to_payload(ctx, quoted, cursor).protocol()?;

    // The quoted packet was sent from the VIP, so the Pod's port is its source port, in the first two bytes.
    let [port_block, _, _, _, identifier_block, ..] = cursor.take::<[u8; 8]>()?;

    let block = if protocol == F::ICMP {
        *identifier_block
    } else if has_ports(protocol) {
        *port_block
    } else {
        return Some(egress::PORTLESS);
    };
    // That block number is reserved, so no Pod's port or identifier is in it.
    (block != egress::PORTLESS).then_some(block)
}

#[inline(always)]
fn has_ports(protocol: u8) -> bool {
    matches!(protocol, protocol::TCP | protocol::UDP | protocol::SCTP)
}
