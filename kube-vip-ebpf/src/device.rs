//! Properties of the device that a packet passes; see [`kube_vip_common::device`].

use aya_ebpf::programs::TcContext;
use kube_vip_common::device::{HAS_UPPER_UPLINK, NO_ETHERNET};

use crate::frame::{Cursor, Word};
use crate::hook::{Hook as _, Tc};
use crate::{ethertype, maps};

/// Whether the frame begins with its IP header, as on WireGuard, tun and IPIP devices.
#[inline(always)]
pub(crate) fn lacks_ethernet(ctx: &TcContext) -> bool {
    may_lack_ethernet(ctx) && maps::device_flags(Tc(ctx.skb.skb).ifindex()) & NO_ETHERNET != 0
}

/// Whether the frame may begin with its IP header: its first four bits are the IP version, or it is too short to tell.
/// Most MAC addresses do not begin like that, so this test saves a map lookup.
#[inline(always)]
pub(crate) fn may_lack_ethernet(ctx: &TcContext) -> bool {
    let version = if Tc(ctx.skb.skb).protocol() == ethertype::IPV6 { 6 } else { 4 };
    Cursor::read_only(ctx).peek::<Word>().is_none_or(|[first, ..]| first >> 4 == version)
}

/// Whether the frame is left to an uplink above this one, so that it is not balanced twice.
#[inline(always)]
pub(crate) fn is_for_upper_uplink(ctx: Tc) -> bool {
    ctx.may_be_for_upper_device() && maps::device_flags(ctx.ifindex()) & HAS_UPPER_UPLINK != 0
}

/// Copies the frame if its device is mirrored. The helper invalidates packet pointers.
#[inline(always)]
pub(crate) fn mirror(ctx: &TcContext) {
    if let Some(target) = mirror_target(ctx) {
        let _ = ctx.clone_redirect(target, 0);
    }
}

#[inline(always)]
pub(crate) fn mirror_target(ctx: &TcContext) -> Option<u32> {
    let mirror = maps::MIRROR.get(0)?;
    (mirror.source == Tc(ctx.skb.skb).ifindex()).then_some(mirror.target)
}
