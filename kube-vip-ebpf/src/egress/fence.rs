//! The fence: no ARP and no neighbour discovery leaves in the name of a VIP that is not owned now,
//! whoever sends it: an agent thawed in the middle of its burst, the kernel resolving a next hop. What is left of
//! that without an agent is said in [`abandoned`].

use aya_ebpf::programs::TcContext;
use kube_vip_common::mark::AGENT_PRIORITY;
use kube_vip_common::stats::Reason;
use kube_vip_common::vip::VIRTUAL;
use network_types::arp::ArpHdr;
use network_types::ip::Ipv6Hdr;

use super::Action;
use crate::abandoned::{self, Speaker};
use crate::family::{Family, Halves, V4, V6, protocol};
use crate::frame::{Both, Cursor};
use crate::{count, maps};

const ROUTER_SOLICITATION: u8 = 133;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// Flag of an advertisement that answers somebody (RFC 4861 §4.4).
const SOLICITED: u8 = 0x40;

/// What `bpf_get_socket_uid` says of packets without a socket (Linux `DEFAULT_OVERFLOWUID`).
const NO_SOCKET: u32 = 65534;

/// ARP of any kind with a VIP as sender, `network` bytes into the frame.
#[inline(never)]
pub(super) fn arp(ctx: TcContext, network: usize) -> Action {
    let mut cursor = Cursor::read(&ctx);
    cursor.skip(network & 0xff);
    let Some(arp) = cursor.take::<ArpHdr>() else {
        return Action::Next;
    };
    abandoned::believes_all();
    judge::<V4>(arp.spa, speaker(&ctx), Reason::ArpFenced)
}

/// Whether the packet is one of the messages that name a sender or target for caches.
#[inline(always)]
pub(super) fn is_discovery(cursor: &Cursor<'_, false>) -> bool {
    let packet = cursor.peek::<Both<Ipv6Hdr, u8>>();
    packet.is_some_and(|Both(ip, kind)| {
        ip.next_hdr == protocol::ICMPV6
            && matches!(kind, ROUTER_SOLICITATION | SOLICITATION | ADVERTISEMENT)
    })
}

/// Neighbour advertisements for a VIP; solicitations, of routers too, that a VIP sends.
#[inline(never)]
pub(super) fn discovery(ctx: TcContext, network: usize) -> Action {
    let mut cursor = Cursor::read(&ctx);
    cursor.skip(network & 0xff);
    let (Some(ip), Some(head)) = (cursor.take::<Ipv6Hdr>(), cursor.take::<[u8; 8]>()) else {
        return Action::Next;
    };
    let mut speaker = speaker(&ctx);
    if speaker == Speaker::Process && (head[0] != ADVERTISEMENT || head[4] & SOLICITED != 0) {
        // The kernel has a socket for these.
        speaker = Speaker::Kernel;
    }
    if head[0] == ADVERTISEMENT
        && let Some(target) = cursor.take::<[u8; 16]>()
        && judge::<V6>(Halves::of(target), speaker, Reason::NdFenced) == Action::Drop
    {
        return Action::Drop;
    }
    judge::<V6>(V6::source(ip), speaker, Reason::NdFenced)
}

/// Who sends it.
#[inline(always)]
fn speaker(ctx: &TcContext) -> Speaker {
    // SAFETY: the context is valid for the program's whole run.
    let priority = unsafe { (&raw const (*ctx.skb.skb).priority).read_volatile() };
    match priority {
        AGENT_PRIORITY => Speaker::Agent,
        _ if ctx.get_socket_uid() == NO_SOCKET => Speaker::Kernel,
        _ => Speaker::Process,
    }
}

#[inline(always)]
fn judge<F: Family>(sender: F::Bytes, speaker: Speaker, reason: Reason) -> Action {
    let address = F::address(sender);
    match maps::vip(&address).filter(|vip| vip.flags & VIRTUAL != 0) {
        Some(vip) if !abandoned::lets_speak(&address, vip, speaker) => {
            count::reason(reason);
            Action::Drop
        }
        _ => Action::Next,
    }
}
