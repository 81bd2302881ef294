//! The XDP hook: frames as they were on the wire.

use aya_ebpf::bindings::xdp_md;
use aya_ebpf::helpers::generated::{bpf_xdp_adjust_head, bpf_xdp_adjust_tail};

use super::{ChecksumChange, Frame, Headroom, Hook, Raw, field};

/// The context of an XDP program.
#[derive(Clone, Copy)]
pub struct Xdp(pub(crate) *mut xdp_md);

impl Frame for Xdp {
    #[inline(always)]
    fn raw(self) -> Raw {
        Raw::Xdp(self.0)
    }
}

impl Hook for Xdp {
    #[inline(always)]
    fn ifindex(self) -> u32 {
        field!(self.0, ingress_ifindex)
    }

    #[inline(always)]
    fn received_length(self) -> u64 {
        self.linear_length()
    }

    #[inline(always)]
    fn update_checksum(self, check: &mut [u8; 2], change: ChecksumChange) {
        *check = change.apply(*check);
    }

    /// Resizes a frame of `from` bytes to the `to` bytes of a reply. Fails unless all of them are then directly
    /// accessible.
    ///
    /// Minimum kernel: 5.8 to grow.
    #[inline(always)]
    unsafe fn resize_for_reply(self, from: u64, to: u64) -> Option<()> {
        let delta = to as i64 - from as i64;
        // SAFETY: the context is the program's own, and the caller holds no reference into the frame.
        if delta != 0 && unsafe { bpf_xdp_adjust_tail(self.0, delta as i32) } != 0 {
            return None;
        }
        (self.linear_length() == to).then_some(())
    }

    /// Adds or removes bytes at the start of the frame. The helper moves the start, so a negative offset adds bytes.
    #[inline(always)]
    unsafe fn adjust_head(self, room: Headroom) -> Option<()> {
        // SAFETY: the context is the program's own, and the caller holds no reference into the frame.
        (unsafe { bpf_xdp_adjust_head(self.0, -room.bytes()) } == 0).then_some(())
    }
}
