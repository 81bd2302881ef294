//! `SOURCE_RANGES`: the client CIDRs allowed to use a restricted frontend.
//!
//! This is an LPM trie (Linux `Documentation/bpf/map_lpm_trie.rst`) keyed by frontend id and address, so one lookup
//! covers any number of ranges.

use crate::assert_size;

/// Key data of `SOURCE_RANGES`; [`bits`] gives its prefix length.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Source {
    /// Id of the frontend.
    pub frontend: u32,
    /// Network address of a range, or the client address in a lookup. IPv4 is mapped.
    pub address: [u8; 16],
}

assert_size!(Source: 20);

/// Maximum number of ranges across all frontends.
pub const RANGES: usize = 1 << 18;

/// Returns the reserved frontend id under which `SOURCE_RANGES` lists the networks to which this host has no route.
///
/// Each IP version has its own id, because an IPv6 prefix can cover the IPv4-mapped addresses.
#[inline(always)]
pub const fn unrouted_id(is_ipv4: bool) -> u32 {
    if is_ipv4 { u32::MAX } else { u32::MAX - 1 }
}

/// Converts the prefix length of a CIDR to that of its key in the `SOURCE_RANGES` trie. A key is a 32-bit id followed
/// by an IPv6 address, in which IPv4 addresses are mapped.
#[inline(always)]
pub const fn bits(is_ipv4: bool, prefix_length: u32) -> u32 {
    /// Length of the IPv4-mapped prefix `::ffff:0:0/96`.
    const MAPPED: u32 = 96;
    // Three terms: the id, the mapping prefix of an IPv4 address, and the CIDR's own prefix.
    u32::BITS + if is_ipv4 { MAPPED } else { 0 } + prefix_length
}
