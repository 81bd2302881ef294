//! Abstracts over XDP and TC ingress, so that the balancer is written once.
//!
//! A [`Hook`] is a copyable handle to a packet's metadata. Its bytes are reached only through the unique
//! [`Packet`](crate::packet::Packet).

mod tc;
mod xdp;

use aya_ebpf::bindings::{__sk_buff, xdp_md};
use kube_vip_common::checksum::{self, Sum};

pub use self::tc::Tc;
pub use self::xdp::Xdp;

/// A context in the type that a global function must declare for it.
pub enum Raw {
    Xdp(*mut xdp_md),
    Tc(*mut __sk_buff),
}

/// Reads a field of a context. Volatile, because LLVM would otherwise read it before a call and pass the
/// number on, and the verifier would no longer know it as a packet pointer.
macro_rules! field {
    ($context:expr, $($field:tt)+) => {
        // SAFETY: the context is valid for the program's whole run.
        unsafe { (&raw const (*$context).$($field)+).read_volatile() }
    };
}
use field;

/// The bounds of a frame's linear part.
pub trait Frame: Copy {
    /// Whether IPv6 extension headers are walked in place. By default a global function does it, which the
    /// verifier checks only once, but which needs a stack frame.
    const INLINES_EXTENSIONS: bool = false;

    /// The context pointer.
    fn raw(self) -> Raw;

    /// The address of the first byte.
    #[inline(always)]
    fn start(self) -> usize {
        match self.raw() {
            Raw::Xdp(ctx) => field!(ctx, data) as usize,
            Raw::Tc(ctx) => field!(ctx, data) as usize,
        }
    }

    /// The address after the last byte that can be accessed directly.
    #[inline(always)]
    fn end(self) -> usize {
        match self.raw() {
            Raw::Xdp(ctx) => field!(ctx, data_end) as usize,
            Raw::Tc(ctx) => field!(ctx, data_end) as usize,
        }
    }

    /// The number of bytes that can be accessed directly.
    #[inline(always)]
    fn linear_length(self) -> u64 {
        (self.end() - self.start()) as u64
    }
}

/// A change of the data that a TCP or UDP checksum covers.
#[derive(Clone, Copy)]
pub struct ChecksumChange {
    /// Checksum delta of the pseudo-header.
    pub addresses: Sum,
    /// Checksum delta of the transport header.
    pub ports: Sum,
    /// A result of zero is sent as all ones (RFC 768).
    pub is_udp: bool,
    /// The checksum may cover the pseudo-header alone; see [`Hook::may_be_partial`].
    pub may_be_partial: bool,
}

impl ChecksumChange {
    /// Returns the checksum `check` updated by both deltas. It must be complete, which means that it is not offloaded.
    #[inline(always)]
    fn apply(self, check: [u8; 2]) -> [u8; 2] {
        let new = self.addresses.join(self.ports).update(u16::from_ne_bytes(check));
        // UDP sends a result of 0 as 0xffff.
        if self.is_udp { checksum::udp(new) } else { new }.to_ne_bytes()
    }

    /// Splits this change for a checksum that may be complete or partial (offloaded). Returns a value to store in place
    /// of `check`, and a pseudo-header delta for one call of `bpf_l4_csum_replace`.
    ///
    /// The stored value is `check - ports / 2`, and the helper's delta is `addresses + ports / 2`. Only the helper
    /// knows the kind of checksum, and this gives the right result for both:
    ///
    /// * It subtracts the delta from a complete checksum, which gives `check - addresses - ports`.
    /// * It adds the delta to a partial one, which gives `check + addresses`. That kind does not cover the ports.
    #[inline(always)]
    pub(crate) fn split(self, check: [u8; 2]) -> ([u8; 2], Sum) {
        let half_of_ports_delta = self.half_of_ports_delta();
        let direct_change = Self { addresses: Sum::default(), ports: half_of_ports_delta, ..self };

        let check_to_store = direct_change.apply(check);
        let helper_delta = self.addresses.join(half_of_ports_delta);
        (check_to_store, helper_delta)
    }

    /// Returns half of the ports' checksum delta. [`Self::split`] applies it in two halves that add up or cancel out.
    #[inline(always)]
    fn half_of_ports_delta(self) -> Sum {
        // `checksum` folds the sum to 16 bits but also complements it, which `!` undoes.
        let sum = u32::from(!self.ports.checksum());
        // In one's complement, a 16-bit rotation to the right divides by two.
        Sum::default().add(sum >> 1 | (sum & 1) << 15)
    }
}

/// A change of length between the Ethernet header and the IP header.
#[derive(Clone, Copy)]
pub enum Headroom {
    /// Adds this many bytes, or removes them if negative.
    Bytes(i32),
    /// Adds an outer IPv4 header.
    Tunnel4,
    /// Adds an outer IPv6 header.
    Tunnel6,
}

impl Headroom {
    /// Returns the number of bytes to add; for a tunnel, that is the size of the outer IP header.
    #[inline(always)]
    const fn bytes(self) -> i32 {
        match self {
            Self::Bytes(bytes) => bytes,
            Self::Tunnel4 => 20,
            Self::Tunnel6 => 40,
        }
    }
}

/// An ingress attach point. The default methods suit a frame without offloads.
pub trait Hook: Frame {
    /// The receiving interface. For native XDP on a bond, that is one of its ports.
    fn ifindex(self) -> u32;

    /// Whether the packet has arrived on a device other than an uplink, such as a second card or a container bridge.
    /// Only the TC hook runs on such side devices, so the default is false.
    #[inline(always)]
    fn is_from_side_device(self) -> bool {
        false
    }

    /// The number of bytes that the frame is known to have.
    fn received_length(self) -> u64;

    /// The number of GSO segments, at least 1.
    #[inline(always)]
    fn segments(self) -> u64 {
        1
    }

    /// Payload bytes per segment, or 0 if this is not a GSO packet.
    #[inline(always)]
    fn segment_size(self) -> u32 {
        0
    }

    /// Whether the kernel has accepted the destination MAC address as its own. That may be one of several, as on a bond
    /// in mode `balance-alb`. The default is false, for XDP, which runs before the kernel decides.
    #[inline(always)]
    fn is_for_host(self) -> bool {
        false
    }

    /// Whether a TCP or UDP checksum may be partial: it covers only the pseudo-header, and offloading completes it
    /// later. The default is false, for XDP, which sees frames as they were on the wire.
    #[inline(always)]
    fn may_be_partial(self, _check: [u8; 2], _pseudo_header: Sum) -> bool {
        false
    }

    /// Updates the TCP or UDP checksum at `check`, at the latest when the program ends.
    fn update_checksum(self, check: &mut [u8; 2], change: ChecksumChange);

    /// Reports a change that no checksum in the packet cancels out. The kernel may hold a sum of the whole
    /// packet (`CHECKSUM_COMPLETE`).
    #[inline(always)]
    fn update_packet_sum(self, _change: Sum) {}

    /// Marks an ARP or ND reply as ours for the egress fence, if it will pass it.
    #[inline(always)]
    fn mark_as_own(self) {}

    /// See [`Packet::pull`](crate::packet::Packet::pull).
    ///
    /// # Safety
    ///
    /// No reference into the frame may exist.
    #[inline(always)]
    unsafe fn pull(self, _bytes: u32) {}

    /// See [`Packet::resize_for_reply`](crate::packet::Packet::resize_for_reply); `from` is the length now.
    ///
    /// # Safety
    ///
    /// No reference into the frame may exist.
    unsafe fn resize_for_reply(self, from: u64, to: u64) -> Option<()>;

    /// See [`Packet::adjust_head`](crate::packet::Packet::adjust_head).
    ///
    /// # Safety
    ///
    /// No reference into the frame may exist.
    unsafe fn adjust_head(self, room: Headroom) -> Option<()>;
}
