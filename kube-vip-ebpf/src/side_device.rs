//! Serves clients on devices other than uplinks, such as a second card or a bridge of containers.
//!
//! Only packets for a VIP that this host holds are balanced, since the kernel would refuse those. It routes the others.

use core::mem::offset_of;

use aya_ebpf::programs::TcContext;
use kube_vip_common::address::Address;
use kube_vip_common::device::{NO_ETHERNET, SIDE_DEVICE};
use kube_vip_common::settings::HAS_SIDE_DEVICES;
use kube_vip_common::vip::{HELD, VIRTUAL};
use network_types::eth::EthHdr;
use network_types::ip::{Ipv4Hdr, Ipv6Hdr};

use crate::ethertype;
use crate::family::{Family as _, Halves, V4, V6};
use crate::hook::{Hook as _, Tc};
use crate::maps::{self, SETTINGS};

/// Whether this host has any, which saves the others a lookup.
#[inline(always)]
pub(crate) fn exists() -> bool {
    SETTINGS.get(0).is_some_and(|settings| settings.flags & HAS_SIDE_DEVICES != 0)
}

/// Whether the balancer may handle a frame from this interface. It always may on an uplink. On a side device, such as a
/// second card or a container bridge, the frame must be for a VIP that is assigned to this host; the packet is then
/// flagged as coming from such a device.
#[inline(always)]
pub(crate) fn admit(ctx: &TcContext) -> bool {
    let tc = Tc(ctx.skb.skb);
    let flags = maps::device_flags(tc.ifindex());
    if flags & SIDE_DEVICE == 0 {
        return true;
    }
    if !tc.is_for_host() || tc.has_tag() {
        return false;
    }

    tc.note_side_device();
    let ip_offset = if flags & NO_ETHERNET == 0 { size_of::<EthHdr>() } else { 0 };
    match tc.protocol() {
        ethertype::IPV4 => ctx
            .load::<u32>(ip_offset + offset_of!(Ipv4Hdr, dst_addr))
            .is_ok_and(|address| is_held(&V4::address(address.to_ne_bytes()))),
        ethertype::IPV6 => ctx
            .load::<u128>(ip_offset + offset_of!(Ipv6Hdr, dst_addr))
            .is_ok_and(|address| is_held(&V6::address(Halves::of(&address.to_ne_bytes())))),
        _ => false,
    }
}

#[inline(always)]
fn is_held(address: &Address) -> bool {
    maps::vip(address).is_some_and(|vip| vip.flags & (VIRTUAL | HELD) == VIRTUAL | HELD)
}
