//! The fence: drops outgoing ARP and neighbour discovery for VIPs that this host does not currently own.
//!
//! It covers every sender, such as an agent that resumes after a stall or the kernel resolving a next hop. See
//! [`abandoned`] for its behaviour without an agent.

use aya_ebpf::programs::TcContext;
use kube_vip_common::mark::AGENT_PRIORITY;
use kube_vip_common::stats::Reason;
use kube_vip_common::vip::VIRTUAL;
use network_types::arp::ArpHdr;
use network_types::ip::Ipv6Hdr;

use super::Action;
use crate::abandoned::{self, ClaimSource};
use crate::family::{Family, Halves, V4, V6, protocol};
use crate::frame::{Both, Cursor};
use crate::{count, maps};

const ROUTER_SOLICITATION: u8 = 133;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// The Solicited flag of a neighbour advertisement (RFC 4861 §4.4).
const SOLICITED: u8 = 0x40;

/// Result of `bpf_get_socket_uid` for packets without a socket (Linux `DEFAULT_OVERFLOWUID`).
const NO_SOCKET: u32 = 65534;

/// Drops an outgoing ARP packet whose sender address is a VIP that this host may not claim. The ARP header is at offset
/// `network`.
#[inline(never)]
pub(super) fn arp(ctx: TcContext, network: usize) -> Action {
    let mut cursor = Cursor::read(&ctx);
    // The mask proves to the verifier that the offset is small.
    cursor.skip(network & 0xff);
    let Some(arp) = cursor.take::<ArpHdr>() else {
        return Action::Next;
    };

    // The result is not needed: the call updates the agent liveness state that other paths read.
    abandoned::accepts_all_claims();
    check_claim::<V4>(arp.spa, claim_source(&ctx), Reason::ArpFenced)
}

/// Whether the packet is an ND message that can update neighbour caches.
#[inline(always)]
pub(super) fn is_discovery(cursor: &Cursor<'_, false>) -> bool {
    let packet = cursor.peek::<Both<Ipv6Hdr, u8>>();
    packet.is_some_and(|Both(ip, kind)| {
        ip.next_hdr == protocol::ICMPV6
            && matches!(kind, ROUTER_SOLICITATION | SOLICITATION | ADVERTISEMENT)
    })
}

/// Drops an outgoing IPv6 neighbour discovery message that claims a VIP which this host may not claim: an advertisement
/// for the VIP, or any message with the VIP as its source. The IPv6 header is at offset `network`.
#[inline(never)]
pub(super) fn discovery(ctx: TcContext, network: usize) -> Action {
    let mut cursor = Cursor::read(&ctx);
    // The mask proves to the verifier that the offset is small.
    cursor.skip(network & 0xff);
    let (Some(ip), Some(icmp)) = (cursor.take::<Ipv6Hdr>(), cursor.take::<[u8; 8]>()) else {
        return Action::Next;
    };

    // `icmp` is the start of the ICMPv6 message: byte 0 is its type, and byte 4 has an advertisement's flags.
    let mut claim_source = claim_source(&ctx);
    if claim_source == ClaimSource::Process
        && (icmp[0] != ADVERTISEMENT || icmp[4] & SOLICITED != 0)
    {
        // The kernel sends solicitations and solicited advertisements through an internal socket, so they appear to
        // come from a process.
        claim_source = ClaimSource::Kernel;
    }

    if icmp[0] == ADVERTISEMENT
        && let Some(target) = cursor.take::<[u8; 16]>()
        && check_claim::<V6>(Halves::of(target), claim_source, Reason::NdFenced) == Action::Drop
    {
        return Action::Drop;
    }
    check_claim::<V6>(V6::source(ip), claim_source, Reason::NdFenced)
}

/// Tells who has sent an outgoing packet. The agent marks its socket with a priority, and the kernel's own packets have
/// no socket.
#[inline(always)]
fn claim_source(ctx: &TcContext) -> ClaimSource {
    // SAFETY: the context is valid for the program's whole run.
    let priority = unsafe { (&raw const (*ctx.skb.skb).priority).read_volatile() };
    match priority {
        AGENT_PRIORITY => ClaimSource::Agent,
        _ if ctx.get_socket_uid() == NO_SOCKET => ClaimSource::Kernel,
        _ => ClaimSource::Process,
    }
}

/// Drops an ARP or neighbour discovery packet whose `sender` address is a VIP that this host may not announce, and
/// counts the drop for `reason`.
#[inline(always)]
fn check_claim<F: Family>(sender: F::Bytes, claim_source: ClaimSource, reason: Reason) -> Action {
    let address = F::address(sender);
    match maps::vip(&address).filter(|vip| vip.flags & VIRTUAL != 0) {
        Some(vip) if !abandoned::allows_claim(&address, vip, claim_source) => {
            count::reason(reason);
            Action::Drop
        }
        _ => Action::Next,
    }
}
