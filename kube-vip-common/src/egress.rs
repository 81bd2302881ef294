//! Source ports for egress, and the value of `EGRESS_TUNNELS`.
//!
//! A **block** is the 256 ports that share their high byte. Each block of a VIP belongs to at most one node, so a
//! reply's destination port identifies the node that translated the connection.

use crate::assert_size;

/// Maximum number of Services with egress.
pub const MAX_SERVICES: usize = 1024;

#[inline(always)]
pub const fn block(port: u16) -> u8 {
    (port >> 8) as u8
}

/// Excludes the system ports (RFC 6335 §6) and Kubernetes' default node ports.
#[inline(always)]
pub const fn is_usable(number: u8) -> bool {
    number >= block(1024) && (number < block(30000) || number > block(32767))
}

/// Value of `EGRESS_TUNNELS`; the key is a VIP.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tunnels {
    /// An index into `NODES` for each block, or 0 if its replies go up to the kernel.
    pub nodes: [u8; 256],
}

assert_size!(Tunnels: 256);
