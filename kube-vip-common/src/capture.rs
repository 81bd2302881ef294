//! The maps of `kube-vip capture`.

use crate::assert_size;
use crate::stats::Reason;

/// Bytes kept of each frame: enough for a VLAN tag, an IPv6 tunnel and the longest TCP header.
pub const SNAP_LENGTH: usize = 160;

/// Value of `CAPTURE`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CaptureControl {
    /// When capturing stops unless renewed, in nanoseconds of `CLOCK_BOOTTIME`; 0 while it is off.
    pub until: u64,
    /// Unless 0, only frames that contain these four bytes at an even offset are sent. The reader filters exactly.
    pub pattern: u32,
    /// Always 0.
    pub pad: u32,
}

/// The start of a frame.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CapturedFrame {
    /// The length of the whole frame.
    pub length: u32,
    /// The number of valid bytes in `bytes`.
    pub captured: u32,
    pub bytes: [u8; SNAP_LENGTH],
}

/// A record of the ring buffer `CAPTURED`, and the per-CPU value of `CAPTURE_DRAFT`.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CapturedPacket {
    /// Nanoseconds of `CLOCK_BOOTTIME`.
    pub time: u64,
    /// One bit for each [`Reason`] that the packet was counted for.
    pub reasons: u64,
    /// The number of records that this CPU has lost to a full ring buffer.
    pub lost: u64,
    pub ifindex: u32,
    /// An `xdp_action`.
    pub action: u32,
    /// The frame as it arrived, and after rewriting.
    pub frames: [CapturedFrame; 2],
}

const _: () = assert!(Reason::ALL.len() <= u64::BITS as usize);
assert_size!(CaptureControl: 16, CapturedPacket: 368);
