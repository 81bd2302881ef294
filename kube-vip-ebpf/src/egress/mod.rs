//! The TC egress program: fences ARP and neighbour discovery, and restores the VIP as the source of replies.

use aya_ebpf::programs::TcContext;
use kube_vip_common::filter::BACKENDS;
use network_types::eth::EthHdr;

use crate::family::{self, Family, V4, V6};
use crate::frame::Cursor;
use crate::hook::Tc;
use crate::maps::FILTER;
use crate::{device, ethertype, loopback};

pub mod clamp;
pub mod error;
mod fast;
mod fence;
mod fragments;
mod reply;
mod reset;
pub mod slow_path;

/// Return value of the egress program, valid for both TCX and clsact in direct-action mode.
#[repr(i32)]
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Continue with the next program (`TCX_NEXT`, `TC_ACT_UNSPEC`).
    Next = -1,
    /// `TCX_DROP`, `TC_ACT_SHOT`.
    Drop = 2,
}

impl Action {
    /// Decodes the return value of a global function.
    #[inline(always)]
    const fn from_number(number: i32) -> Self {
        if number == Self::Drop as i32 { Self::Drop } else { Self::Next }
    }
}

/// Selects the slow-path global functions for an IP version.
trait SlowPath {
    /// Clamps the MSS of a SYN-ACK.
    fn clamp_mss(ctx: &TcContext);
    /// Decides whether to drop a backend's RST-ACK, whose source has been rewritten, so that the client retries.
    fn handle_reset(ctx: &TcContext, backend_id: u32) -> Action;
    /// Handles any IP packet whose header is at `ip_offset`.
    fn run_slow_path(ctx: &TcContext, ip_offset: usize) -> Action;
}

impl SlowPath for V4 {
    #[inline(always)]
    fn clamp_mss(ctx: &TcContext) {
        clamp::clamp4(ctx.skb.skb);
    }

    /// Decides whether to drop an outgoing IPv4 RST with which a backend refuses a connection, so that the client
    /// retries.
    #[inline(always)]
    fn handle_reset(ctx: &TcContext, backend_id: u32) -> Action {
        Action::from_number(reset::reset_leaving4(ctx.skb.skb, backend_id))
    }

    /// Restores the VIP in an outgoing IPv4 packet that the fast paths cannot parse, such as a fragment. Its IP header
    /// is at `ip_offset`. The first call handles a backend's reply, and the second an ICMP error.
    #[inline(always)]
    fn run_slow_path(ctx: &TcContext, ip_offset: usize) -> Action {
        let mut verdict = slow_path::unusual_reply4(ctx.skb.skb, ip_offset as u64);
        if verdict == slow_path::IS_ICMP {
            verdict = error::error_leaving4(ctx.skb.skb, ip_offset as u64);
        }
        Action::from_number(verdict)
    }
}

impl SlowPath for V6 {
    #[inline(always)]
    fn clamp_mss(ctx: &TcContext) {
        clamp::clamp6(ctx.skb.skb);
    }

    /// Decides whether to drop an outgoing IPv6 RST with which a backend refuses a connection, so that the client
    /// retries.
    #[inline(always)]
    fn handle_reset(ctx: &TcContext, backend_id: u32) -> Action {
        Action::from_number(reset::reset_leaving6(ctx.skb.skb, backend_id))
    }

    /// Restores the VIP in an outgoing IPv6 packet that the fast paths cannot parse, such as a fragment. Its IP header
    /// is at `ip_offset`. The first call handles a backend's reply, and the second an ICMP error.
    #[inline(always)]
    fn run_slow_path(ctx: &TcContext, ip_offset: usize) -> Action {
        let mut verdict = slow_path::unusual_reply6(ctx.skb.skb, ip_offset as u64);
        if verdict == slow_path::IS_ICMP {
            verdict = error::error_leaving6(ctx.skb.skb, ip_offset as u64);
        }
        Action::from_number(verdict)
    }
}

/// Whether a local backend may have this address and port. The bitmap rules out most packets, but has false positives.
#[inline(always)]
fn may_be_backend<F: Family>(address: F::Bytes, port: u16) -> bool {
    FILTER.get(BACKENDS).is_some_and(|filter| F::filter_bit(address).with_port(port).is_set(filter))
}

/// The context by value, for a function that is not inlined.
#[inline(always)]
fn reborrow(ctx: &TcContext) -> TcContext {
    TcContext::new(ctx.skb.skb)
}

/// Handles an outgoing frame that has VLAN tags in its data: finds the payload behind them, and calls the handler for
/// its protocol.
#[inline(always)]
fn handle_tagged(ctx: &TcContext) -> Action {
    // Parse the tags. The low byte of the result is the kind of payload, and the higher bits are its offset.
    let kind_and_offset = slow_path::behind_tags(ctx.skb.skb);
    // The handlers mask the offset, to prove to the verifier that it is small. Without `black_box`, LLVM would remove
    // those masks as redundant.
    let payload_offset = core::hint::black_box((kind_and_offset >> 8) as usize);

    match kind_and_offset & 0xff {
        slow_path::IPV4 => V4::run_slow_path(ctx, payload_offset),
        slow_path::IPV6 if family::has_v6() => V6::run_slow_path(ctx, payload_offset),
        slow_path::DISCOVERY => fence::check_discovery(reborrow(ctx), payload_offset),
        slow_path::ARP => fence::check_arp(reborrow(ctx), payload_offset),
        _ => Action::Next,
    }
}

/// Entry point: processes one outgoing packet, and unless that is dropped, mirrors it if configured.
#[inline(always)]
pub fn handle(ctx: &TcContext) -> Action {
    let action = process(ctx);
    if action == Action::Next {
        device::mirror(ctx);
    }
    action
}

/// Decides on an outgoing frame. Backends' replies get the VIP as their source, and ARP and neighbour discovery for
/// VIPs that this host does not own are dropped. It tries the fast path, and otherwise selects a handler by protocol.
#[inline(always)]
fn process(ctx: &TcContext) -> Action {
    // On devices such as WireGuard, the IP header is at offset 0.
    if device::lacks_ethernet(ctx) {
        return match Tc(ctx.skb.skb).protocol() {
            ethertype::IPV4 => V4::run_slow_path(ctx, 0),
            ethertype::IPV6 if family::has_v6() => V6::run_slow_path(ctx, 0),
            _ => Action::Next,
        };
    }

    if let Some(action) = fast::handle(ctx) {
        return action;
    }

    let mut cursor = Cursor::read_only(ctx);
    let Some(ethernet) = cursor.take::<EthHdr>() else {
        return Action::Next;
    };
    match ethernet.ether_type {
        ethertype::IPV4 => reply::handle::<V4>(ctx, cursor),
        ethertype::IPV6 if !family::has_v6() => Action::Next,
        ethertype::IPV6 if fence::is_discovery(&cursor) => {
            fence::check_discovery(reborrow(ctx), size_of::<EthHdr>())
        }
        ethertype::IPV6 => reply::handle::<V6>(ctx, cursor),
        ethertype::ARP => fence::check_arp(reborrow(ctx), size_of::<EthHdr>()),
        // The agent sends such frames in order to have this host receive them.
        loopback::ETHERTYPE => loopback::redirect_to_ingress(ctx),
        other if ethertype::is_tag(other) => handle_tagged(ctx),
        _ => Action::Next,
    }
}
