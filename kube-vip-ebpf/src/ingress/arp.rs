//! ARP (RFC 826, RFC 5227) for VIPs. These programs answer instead of the kernel.

use kube_vip_common::address::Address;
use kube_vip_common::event::ARP_CONFLICT;
use kube_vip_common::stats::Reason;
use kube_vip_common::vip::VIRTUAL;
use network_types::arp::ArpHdr;
use network_types::eth::EthHdr;

use super::{Action, nd};
use crate::family::{Family as _, V4};
use crate::frame::Cursor;
use crate::hook::Hook;
use crate::packet::Packet;
use crate::{abandoned, count, event, maps, ownership};

global! {
    /// Runs this stage as a global function.
    pub fn run[arp, tc_arp](packet) { handle(packet) as u64 }
}

/// Hardware type Ethernet, protocol IPv4, six and four bytes (RFC 826).
const ETHERNET_IPV4: ([u8; 2], [u8; 2], u8, u8) = ([0, 1], [8, 0], 6, 4);
const REQUEST: [u8; 2] = [0, 1];
const REPLY: [u8; 2] = [0, 2];

/// Handles an incoming ARP packet that concerns a VIP. Reports an announcement of the VIP by a host that does not own it.
/// Turns a request for the VIP into its reply if this host owns it, and otherwise drops the request.
#[inline(always)]
fn handle(packet: &mut Packet<'_, impl Hook>) -> Action {
    let ctx = packet.context();
    let mut cursor = Cursor::new(packet);
    let (Some(ethernet), Some(arp)) = (cursor.take::<EthHdr>(), cursor.take::<ArpHdr>()) else {
        return Action::Next;
    };
    if (arp.htype, arp.ptype, arp.hlen, arp.plen) != ETHERNET_IPV4 {
        return Action::Next;
    }

    // While the agent is gone, other hosts may claim our VIPs. This call also records whether it is gone, so it runs
    // for every ARP packet.
    let accepts_all_claims = abandoned::accepts_all_claims();

    // Any ARP packet with a VIP as sender address claims it: a reply, an announcement (RFC 5227 §1.1) or a request. The
    // map also has fixed host addresses. Only those with the flag `VIRTUAL` are VIPs.
    if let Some(vip) = maps::vip(&V4::address(arp.spa)).filter(|vip| vip.flags & VIRTUAL != 0) {
        // ARP shares this check of the sender with IPv6 neighbour discovery.
        if accepts_all_claims || nd::may_claim(vip, arp.sha) {
            return Action::Next;
        }
        event::conflict(ctx, ARP_CONFLICT, Address::from_v4(arp.spa), arp.sha);
        return nd::refuse_claim(vip);
    }

    if arp.oper != REQUEST {
        return Action::Next;
    }
    let Some(vip) = maps::vip(&V4::address(arp.tpa)).filter(|vip| vip.flags & VIRTUAL != 0) else {
        return Action::Next;
    };
    // The kernel answers instead if the VIP is tied to one interface, or another program may have taken it over.
    if abandoned::defers_to_kernel(vip) {
        return Action::Next;
    }

    let own_mac = maps::vip_mac(&V4::address(arp.tpa), ctx.ifindex());
    let is_owner = ownership::owned(vip);
    // ARP probes (sender 0.0.0.0, RFC 5227 §2.1.1) are answered too, so that other hosts' duplicate address detection
    // works.
    if is_owner && let Some(own_mac) = own_mac {
        turn_into_reply(ethernet, arp, &own_mac);
        count::reason(Reason::ArpAnswered);
        // Our egress program blocks other programs' claims to a VIP, so mark this reply as ours.
        ctx.mark_as_own();
        return Action::Transmit;
    }

    count::reason(Reason::ArpSwallowed);
    Action::Drop
}

/// Rewrites an ARP request in place into the reply that the requested address is at `own_mac`.
#[inline(always)]
fn turn_into_reply(ethernet: &mut EthHdr, arp: &mut ArpHdr, own_mac: &[u8; 6]) {
    arp.oper = REPLY;

    // The sender's hardware and protocol addresses (`sha`, `spa`) become the target's (`tha`, `tpa`).
    let address = arp.tpa;
    arp.tha = arp.sha;
    arp.tpa = arp.spa;
    arp.sha = *own_mac;
    arp.spa = address;

    ethernet.dst_addr = arp.tha;
    ethernet.src_addr = *own_mac;
}
