//! Exclusive access to an arriving packet.

use core::marker::PhantomData;

use aya_ebpf::programs::{TcContext, XdpContext};
use network_types::eth::EthHdr;

use crate::hook::{Headroom, Hook, Tc, Xdp};

/// The right to change a packet's bytes and length, like `&mut [u8]`. Headers borrow from it, so none can alias
/// another or outlive a change of length.
pub struct Packet<'a, H> {
    hook: H,
    bytes: PhantomData<&'a mut [u8]>,
}

impl<'a> Packet<'a, Xdp> {
    /// The packet of an XDP program.
    #[inline(always)]
    pub fn xdp(ctx: &'a mut XdpContext) -> Self {
        Self { hook: Xdp(ctx.ctx), bytes: PhantomData }
    }
}

impl<'a> Packet<'a, Tc> {
    /// The packet of a TC program.
    #[inline(always)]
    pub fn tc(ctx: &'a mut TcContext) -> Self {
        Self { hook: Tc(ctx.skb.skb), bytes: PhantomData }
    }
}

impl<H: Hook> Packet<'_, H> {
    /// The packet's metadata, which stays available while headers are borrowed.
    #[inline(always)]
    pub fn context(&self) -> H {
        self.hook
    }

    /// Lends the packet by value to a function that is not inlined, so that the context stays in a register.
    #[inline(always)]
    pub fn reborrow(&mut self) -> Packet<'_, H> {
        Packet { hook: self.hook, bytes: PhantomData }
    }

    /// Makes the first `bytes` directly accessible, as far as the frame has them and memory allows.
    #[inline(always)]
    pub fn pull(&mut self, bytes: usize) {
        // SAFETY: `&mut` ends every borrow of the frame.
        unsafe { self.hook.pull(bytes as u32) }
    }

    /// Prepares the frame to be overwritten with a reply of `reply_length` bytes, whose checksums the caller computes
    /// in full. Fails if the packet is shorter than `ip_length`, the length that its IP header claims.
    #[inline(always)]
    pub fn resize_for_reply(&mut self, ip_length: u32, reply_length: u64) -> Option<()> {
        // SAFETY: `&mut` ends every borrow of the frame.
        unsafe { self.hook.resize_for_reply(frame_length(self.hook, ip_length), reply_length) }
    }

    /// Adds or removes bytes before the IP header. The caller must write the Ethernet header again.
    #[inline(always)]
    pub fn adjust_head(&mut self, room: Headroom) -> Option<()> {
        // SAFETY: `&mut` ends every borrow of the frame.
        unsafe { self.hook.adjust_head(room) }
    }
}

/// The length of the frame, given the length that its IP header claims: XDP sees only the first of several buffers.
#[inline(always)]
pub fn frame_length(ctx: impl Hook, claimed: u32) -> u64 {
    ctx.received_length().max(u64::from(claimed) + size_of::<EthHdr>() as u64)
}
