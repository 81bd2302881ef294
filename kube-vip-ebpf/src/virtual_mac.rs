//! Frames for a VIP that has its own MAC address, as one leased by DHCP has.
//!
//! The owner rewrites their destination MAC to the uplink's, so every stage sees an ordinary VIP and no macvlan needs
//! a program. Only TC does this, because there `pkt_type` identifies them at no cost to the fast path.

use core::mem::offset_of;

use aya_ebpf::programs::TcContext;
use kube_vip_common::vip::VIRTUAL_MAC;
use network_types::eth::EthHdr;
use network_types::ip::{Ipv4Hdr, Ipv6Hdr};

use crate::family::{Family as _, Ipv6Address, V4, V6};
use crate::hook::{Hook as _, Tc};
use crate::{ethertype, maps, ownership};

/// The bits of a word that [`mac_bits`] fills.
const MAC_MASK: u64 = mac_bits([0xff; 6]);

/// Handles a frame for a VIP that has its own MAC address, as one leased by DHCP does. If this host owns the VIP, the
/// frame is readdressed to the uplink's MAC address, so that later stages see an ordinary VIP.
///
/// Returns whether that has succeeded, or `None` if the frame is not for such a VIP or cannot be accessed. If this host
/// does not own the VIP, the frame must stay untouched: it may be for the macvlan of a program that has taken over.
#[inline(always)]
pub(crate) fn readdress(ctx: &mut TcContext) -> Option<bool> {
    const IP_OFFSET: usize = size_of::<EthHdr>();

    let tc = Tc(ctx.skb.skb);
    let address = match tc.protocol() {
        ethertype::IPV4 => {
            let destination = ctx.load::<u32>(IP_OFFSET + offset_of!(Ipv4Hdr, dst_addr)).ok()?;
            V4::address(destination.to_ne_bytes())
        }
        ethertype::IPV6 => {
            let destination = ctx.load::<u128>(IP_OFFSET + offset_of!(Ipv6Hdr, dst_addr)).ok()?;
            V6::address(Ipv6Address::from_octets(&destination.to_ne_bytes()))
        }
        _ => return None,
    };

    let vip = maps::vip(&address).filter(|vip| vip.flags & VIRTUAL_MAC != 0)?;
    if !is_destination(ctx, maps::vip_mac(&address, tc.ifindex())?) {
        return None;
    }
    if !ownership::owned(vip) {
        return Some(false);
    }

    // Replace the destination MAC address, which is the first six bytes of the frame's first word.
    let other_bytes = ctx.load::<u64>(0).ok()? & !MAC_MASK;
    let first_word = other_bytes | mac_bits(maps::own_mac(tc.ifindex())?);
    ctx.store(0, &first_word, 0).ok()?;
    // The kernel has already classified the frame as another host's, so its packet type must change too.
    Some(tc.set_for_host())
}

/// Whether `mac` is the frame's destination MAC address.
#[inline(always)]
pub(crate) fn is_destination(ctx: &TcContext, mac: [u8; 6]) -> bool {
    let mac = mac_bits(mac);
    ctx.load::<u64>(0).is_ok_and(|first_word| first_word & MAC_MASK == mac)
}

/// Puts a MAC address into the first six bytes of a word. The verifier refuses misaligned access to six bytes on the
/// stack.
#[inline(always)]
const fn mac_bits([a, b, c, d, e, f]: [u8; 6]) -> u64 {
    u64::from_ne_bytes([a, b, c, d, e, f, 0, 0])
}
