//! Keeps `br_netfilter` from translating our packets before they reach the balancer on the bridge.
//!
//! It runs PREROUTING at the port, but skips tagged frames (`net/bridge/br_netfilter_hooks.c`, `IS_IP`). So these
//! frames get a priority tag, which belongs to no VLAN. Unlike a redirect, that leaves learning, STP and VLAN
//! filtering to the bridge. The balancer removes the tag, and the IP stack then runs PREROUTING as for any other card.

use core::mem::offset_of;

use aya_ebpf::helpers::generated::{bpf_skb_vlan_pop, bpf_skb_vlan_push};
use aya_ebpf::programs::TcContext;
use kube_vip_common::filter::ADDRESSES;
use network_types::eth::EthHdr;
use network_types::ip::{Ipv4Hdr, Ipv6Hdr};

use crate::family::{Family, Ipv6Address, V4, V6};
use crate::hook::{Hook as _, Tc};
use crate::maps::{self, FILTER};
use crate::{ethertype, virtual_mac};

/// Keeps `br_netfilter` from translating our packets at a bridge port, before they reach the balancer on the bridge.
///
/// It skips tagged frames, so this adds a priority-only VLAN tag to frames that may be for one of our addresses. The
/// caller ignores the result; the frame passes in any case.
#[inline(always)]
pub fn handle(ctx: &TcContext) -> Option<()> {
    const IP_OFFSET: usize = size_of::<EthHdr>();

    let tc = Tc(ctx.skb.skb);
    let ether_type = tc.protocol();
    if tc.has_tag() {
        return None;
    }

    match ether_type {
        ethertype::IPV4 => {
            let destination = ctx.load::<u32>(IP_OFFSET + offset_of!(Ipv4Hdr, dst_addr)).ok()?;
            tag_if_ours::<V4>(ctx, destination.to_ne_bytes())
        }
        ethertype::IPV6 => {
            let destination = ctx.load::<u128>(IP_OFFSET + offset_of!(Ipv6Hdr, dst_addr)).ok()?;
            tag_if_ours::<V6>(ctx, Ipv6Address::from_octets(&destination.to_ne_bytes()))
        }
        _ => None,
    }
}

/// Adds a priority-only VLAN tag if `destination` is in the bitmap of our addresses, and the frame is for the MAC
/// address of the bridge or the VIP. The tag keeps `br_netfilter` from translating the packet before the balancer sees
/// it.
///
/// The result does not say whether a tag was added.
#[inline(always)]
fn tag_if_ours<F: Family>(ctx: &TcContext, destination: F::Bytes) -> Option<()> {
    if !F::filter_bit(destination).is_set(FILTER.get(ADDRESSES)?) {
        return None;
    }

    // Look up the bridge that this port belongs to.
    let bridge = maps::bond_bridge_or_self(Tc(ctx.skb.skb).ifindex());
    if virtual_mac::is_destination(ctx, maps::own_mac(bridge)?)
        || virtual_mac::is_destination(ctx, maps::vip_mac(&F::address(destination), bridge)?)
    {
        // SAFETY: the context is the program's own, and no reference into the frame is held.
        unsafe { bpf_skb_vlan_push(ctx.skb.skb, ethertype::CUSTOMER_TAG, 0) };
    }
    Some(())
}

/// Removes the priority-only VLAN tag that [`handle`] has added at the bridge port. The helper invalidates packet
/// pointers.
#[inline(always)]
pub(crate) fn untag(ctx: &mut TcContext) {
    if Tc(ctx.skb.skb).has_empty_tag() {
        // SAFETY: the context is the program's own; `&mut` ends every borrow of the frame.
        unsafe { bpf_skb_vlan_pop(ctx.skb.skb) };
    }
}
