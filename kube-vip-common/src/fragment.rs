//! `FRAGS`: records how a packet's first fragment was handled, so that later fragments, which have no ports, can
//! follow it.

use crate::address::Address;
use crate::assert_size;

/// Key of `FRAGS`: the fields that all fragments of a packet share (RFC 791 §3.2, RFC 8200 §4.5).
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct FragmentKey {
    /// Source address before rewriting.
    pub source: Address,
    /// Destination address before rewriting.
    pub destination: Address,
    /// Identification field, not byte-swapped. For IPv4 it includes the protocol.
    pub id: u32,
    /// [`ARRIVED`] or [`LEFT`].
    pub direction: u32,
}

/// Direction: ingress.
pub const ARRIVED: u32 = 0;
/// Direction: egress.
pub const LEFT: u32 = 1;

/// Value of `FRAGS`: the verdict and rewritten headers of the first fragment.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fate {
    /// Packed verdict of the eBPF program.
    pub verdict: u64,
    pub source: Address,
    pub destination: Address,
    /// Destination and source MAC addresses, as native-endian words.
    pub link: [u32; 3],
    /// TTL or hop limit.
    pub ttl: u32,
}

/// Capacity of `FRAGS`. An entry is needed only from a packet's first fragment to its last: seconds at most.
pub const FRAGMENTS: usize = 8192;

assert_size!(FragmentKey: 40, Fate: 56);
