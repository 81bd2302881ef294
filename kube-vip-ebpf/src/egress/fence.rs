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
use crate::family::{Family, Ipv6Address, V4, V6, protocol};
use crate::frame::{Cursor, HeaderPair};
use crate::{count, maps};

const ROUTER_SOLICITATION: u8 = 133;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// Offsets of the type, and of a neighbour advertisement's flags, in an ICMPv6 message.
const TYPE_OFFSET: usize = 0;
const FLAGS_OFFSET: usize = 4;
/// The Solicited flag of a neighbour advertisement (RFC 4861 §4.4).
const SOLICITED: u8 = 0x40;

/// Result of `bpf_get_socket_uid` for packets without a socket (Linux `DEFAULT_OVERFLOWUID`).
const NO_SOCKET: u32 = 65534;

/// Drops an outgoing ARP packet whose sender address is a VIP that this host may not claim. The ARP header is at offset
/// `arp_offset`.
#[inline(never)]
pub(super) fn check_arp(ctx: TcContext, arp_offset: usize) -> Action {
    let mut cursor = Cursor::read_only(&ctx);
    // The mask proves to the verifier that the offset is small.
    cursor.skip(arp_offset & 0xff);
    let Some(arp) = cursor.take::<ArpHdr>() else {
        return Action::Next;
    };

    // The programs must notice when the agent is gone, but the path of established flows never reads the time. So each
    // ARP packet checks the agent's heartbeat.
    abandoned::update_agent_state();
    drop_forbidden_claim::<V4>(arp.spa, identify_sender(&ctx), Reason::ArpFenced)
}

/// Whether the IPv6 packet at the cursor is a neighbour discovery message that can update neighbour caches.
#[inline(always)]
pub(super) fn is_discovery(cursor: &Cursor<'_, false>) -> bool {
    let packet = cursor.peek::<HeaderPair<Ipv6Hdr, u8>>();
    packet.is_some_and(|HeaderPair(ip, kind)| {
        ip.next_hdr == protocol::ICMPV6
            && matches!(kind, ROUTER_SOLICITATION | SOLICITATION | ADVERTISEMENT)
    })
}

/// Drops an outgoing IPv6 neighbour discovery message that claims a VIP which this host may not claim: an advertisement
/// for the VIP, or any message with the VIP as its source. The IPv6 header is at `ip_offset`.
#[inline(never)]
pub(super) fn check_discovery(ctx: TcContext, ip_offset: usize) -> Action {
    let mut cursor = Cursor::read_only(&ctx);
    // The mask proves to the verifier that the offset is small.
    cursor.skip(ip_offset & 0xff);
    let Some(ip) = cursor.take::<Ipv6Hdr>() else {
        return Action::Next;
    };
    let Some(icmp) = cursor.take::<[u8; 8]>() else {
        return Action::Next;
    };

    // Once the agent is gone, a process may take a VIP over, but the kernel may not claim a stale address. So the
    // sender must be identified. The kernel sends solicitations and solicited advertisements through an internal
    // socket, so only an unsolicited advertisement counts as a process's.
    let mut claim_source = identify_sender(&ctx);
    if claim_source == ClaimSource::Process
        && (icmp[TYPE_OFFSET] != ADVERTISEMENT || icmp[FLAGS_OFFSET] & SOLICITED != 0)
    {
        claim_source = ClaimSource::Kernel;
    }

    if icmp[TYPE_OFFSET] == ADVERTISEMENT
        && let Some(target) = cursor.take::<[u8; 16]>()
        && drop_forbidden_claim::<V6>(
            Ipv6Address::from_octets(target),
            claim_source,
            Reason::NdFenced,
        ) == Action::Drop
    {
        return Action::Drop;
    }
    drop_forbidden_claim::<V6>(V6::source(ip), claim_source, Reason::NdFenced)
}

/// Tells who has sent an outgoing packet. The agent marks its socket with a priority, and the kernel's own packets have
/// no socket.
#[inline(always)]
fn identify_sender(ctx: &TcContext) -> ClaimSource {
    // SAFETY: the context is valid for the program's whole run.
    let priority = unsafe { (&raw const (*ctx.skb.skb).priority).read_volatile() };
    match priority {
        AGENT_PRIORITY => ClaimSource::Agent,
        _ if ctx.get_socket_uid() == NO_SOCKET => ClaimSource::Kernel,
        _ => ClaimSource::Process,
    }
}

/// Drops an ARP or neighbour discovery packet whose `sender` address is a VIP that this host may not announce, and
/// counts the drop for `reason`. `claim_source` says who has sent it: the agent, another process or the kernel.
#[inline(always)]
fn drop_forbidden_claim<F: Family>(
    sender: F::Bytes,
    claim_source: ClaimSource,
    reason: Reason,
) -> Action {
    let address = F::address(sender);
    // The map also has fixed host addresses. Only those with the flag `VIRTUAL` are VIPs. `allows_claim` requires
    // ownership while the agent runs, and has the rules for its absence too.
    match maps::vip(&address).filter(|vip| vip.flags & VIRTUAL != 0) {
        Some(vip) if !abandoned::allows_claim(&address, vip, claim_source) => {
            count::reason(reason);
            Action::Drop
        }
        _ => Action::Next,
    }
}
