//! Runs the balancer at TC ingress: makes a socket buffer look like a frame, and translates the verdict.

use core::hint::cold_path;
use core::mem::offset_of;

use aya_ebpf::bindings::{__sk_buff, TC_ACT_OK, TC_ACT_REDIRECT, TC_ACT_SHOT, TC_ACT_UNSPEC};
use aya_ebpf::helpers::generated::bpf_skb_change_head;
use aya_ebpf::programs::TcContext;
use kube_vip_common::filter::{ADDRESSES, Bit};
use kube_vip_common::stats::Reason;
use network_types::eth::EthHdr;
use network_types::ip::{Ipv4Hdr, Ipv6Hdr};
use network_types::tcp::TcpHdr;
use network_types::udp::UdpHdr;

use crate::family::{Family, V4, V6, protocol};
use crate::frame::Cursor;
use crate::hook::{Frame as _, Hook as _, Tc};
use crate::ingress::{self, Action};
use crate::maps::FILTER;
use crate::packet::Packet;
use crate::{bridge_port, count, device, ethertype, helpers, loopback, side_device, virtual_mac};

/// Bytes that are made linear where the length of the headers is not obvious.
const MAX_HEADERS: usize = 512;

/// Results of [`tc_prepare`].
const SKIP: u32 = 0;
const READY: u32 = 1;

/// Runs the balancer on one packet at TC ingress. The result means the same to TCX and to clsact with direct action.
#[inline(always)]
pub fn handle(ctx: &mut TcContext) -> i32 {
    // The balancer keeps its pending changes in the control block, so remove what earlier layers have left there.
    Tc(ctx.skb.skb).clear_control_block();
    // An unusual buffer is first made to look like a plain Ethernet frame. It is skipped if it is not for the balancer,
    // such as a frame for a VLAN device above this one.
    if needs_preparation(ctx) {
        cold_path();
        if tc_prepare(ctx.skb.skb) == SKIP {
            return TC_ACT_UNSPEC;
        }
    }

    let action = ingress::handle(&mut Packet::tc(ctx));
    finish(ctx, action)
}

/// Whether [`tc_prepare`] may have work to do: the frame has a tag or another MAC address, is not linear, is mirrored,
/// may lack an Ethernet header, or may be from a device other than an uplink. This saves most packets a call, which
/// costs a fifth as much as forwarding.
#[inline(always)]
fn needs_preparation(ctx: &TcContext) -> bool {
    let tc = Tc(ctx.skb.skb);
    tc.has_tag_or_other_mac()
        || tc.linear_length() < tc.received_length()
        || device::mirror_target(ctx).is_some()
        || device::may_lack_ethernet(ctx)
        || side_device::exists()
}

/// Makes the buffer look like a plain Ethernet frame with linear headers, and mirrors it if configured. Returns
/// [`READY`], or [`SKIP`] if the balancer must not see it.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn tc_prepare(skb: *mut __sk_buff) -> u32 {
    let mut ctx = TcContext::new(skb);
    let tc = Tc(skb);

    if tc.has_tag_or_other_mac() {
        // The agent sends test packets to this host, which must not be balanced. They always have a VLAN tag, so
        // untagged packets are spared this check.
        if loopback::is_looped_back(&ctx) {
            return SKIP;
        }

        bridge_port::untag(&mut ctx);
        device::mirror(&ctx);

        // A frame for a VIP's own MAC address is readdressed to this host. `Some(false)` means that this host does not
        // own that VIP, or could not change the packet type. `None` means that the frame is for no such VIP.
        if tc.is_for_other_mac() && virtual_mac::readdress(&mut ctx) == Some(false) {
            return SKIP;
        }
        // A VLAN or macvlan device above this one runs the balancer itself.
        if device::is_for_upper_uplink(tc) {
            return SKIP;
        }
    } else {
        device::mirror(&ctx);
    }

    // On devices other than uplinks, only packets for a VIP or a backend of this host are handled.
    if side_device::exists() && !side_device::admit(&ctx) {
        return SKIP;
    }

    if device::lacks_ethernet(&ctx) {
        if add_ethernet(&mut ctx).is_none() {
            return SKIP;
        }
        tc.note_added_ethernet();
    }

    // The balancer can only access the linear part of the buffer directly.
    if tc.linear_length() < tc.received_length() && !has_linear_headers(&ctx) {
        Packet::tc(&mut ctx).pull(MAX_HEADERS);
    }
    READY
}

/// Translates the balancer's `action` into a TC return code, and applies the pending changes to the packet.
#[inline(always)]
fn finish(ctx: &mut TcContext, action: Action) -> i32 {
    let tc = Tc(ctx.skb.skb);
    // `TC_ACT_UNSPEC` continues with the next TC program, and `TC_ACT_OK` ends the chain. On a device without Ethernet,
    // such as WireGuard, we have added an Ethernet header. The kernel skips it, but later programs would misread it, so
    // the chain must end.
    let verdict = match action {
        Action::Drop => return TC_ACT_SHOT,
        // `Next` is an unrelated packet, which has no pending changes. `Pass` is one that the balancer has handled.
        Action::Next if tc.has_added_ethernet() => return TC_ACT_OK,
        Action::Next => return TC_ACT_UNSPEC,
        Action::Pass if tc.has_added_ethernet() => {
            // Mark the packet as handled by the balancer. On a WireGuard device, nftables must tell it from a packet
            // that the remote end has addressed directly to a backend.
            tc.mark_as_own();
            TC_ACT_OK
        }
        Action::Pass => TC_ACT_UNSPEC,
        Action::Redirect => TC_ACT_REDIRECT,
        Action::Transmit => helpers::redirect(tc.ifindex()) as i32,
    };

    if Tc::commit(ctx).is_none() {
        cold_path();
        count::reason(Reason::RewriteFailed);
        return TC_ACT_SHOT;
    }
    verdict
}

/// Whether this is TCP or UDP with all headers in the linear part. Pulling more would copy payload.
#[inline(always)]
fn has_linear_headers(ctx: &TcContext) -> bool {
    let mut cursor = Cursor::read_only(ctx);
    match cursor.take::<EthHdr>().map_or(0, |ethernet| ethernet.ether_type) {
        ethertype::IPV4 => check_transport_header::<V4>(cursor).is_some(),
        ethertype::IPV6 => check_transport_header::<V6>(cursor).is_some(),
        _ => false,
    }
}

/// Returns `Some` if the cursor can reach a complete TCP or UDP header, behind an IP header without options and at most
/// one tunnel header.
#[inline(always)]
fn check_transport_header<F: Family>(mut cursor: Cursor<'_, false>) -> Option<()> {
    // The cursor is read-only (`false`). IPv4 options and IPv4 fragments end the check.
    let mut next_protocol = F::protocol_if_no_options(cursor.take()?)?;
    if next_protocol == F::ENCAPSULATED {
        next_protocol = F::protocol_if_no_options(cursor.take()?)?;
    }

    match next_protocol {
        protocol::TCP => cursor.take::<TcpHdr>().map(drop),
        protocol::UDP => cursor.take::<UdpHdr>().map(drop),
        _ => None,
    }
}

/// Puts an Ethernet header with zero addresses before an IP packet, if its destination is in the bitmap of our
/// addresses. Returns `None` for any other packet, or on failure.
///
/// A redirect to a device without Ethernet removes the header again (net/core/filter.c, `__bpf_redirect_no_mac`).
#[inline(always)]
fn add_ethernet(ctx: &mut TcContext) -> Option<()> {
    let ether_type = Tc(ctx.skb.skb).protocol();
    let destination_bit = match ether_type {
        ethertype::IPV4 => {
            let destination = ctx.load::<u32>(offset_of!(Ipv4Hdr, dst_addr)).ok()?;
            V4::filter_bit(destination.to_ne_bytes())
        }
        ethertype::IPV6 => {
            let [high, low] = ctx.load(offset_of!(Ipv6Hdr, dst_addr)).ok()?;
            Bit::of_v6(high, low)
        }
        _ => return None,
    };
    if !destination_bit.is_set(FILTER.get(ADDRESSES)?) {
        return None;
    }

    // SAFETY: the context is the program's own; `&mut` ends every borrow of the frame.
    if unsafe { bpf_skb_change_head(ctx.skb.skb, size_of::<EthHdr>() as u32, 0) } != 0 {
        return None;
    }

    Cursor::new(&mut Packet::tc(ctx)).take::<EthHdr>()?.ether_type = ether_type;
    Some(())
}
