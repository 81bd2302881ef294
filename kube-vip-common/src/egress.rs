//! Source ports for egress, and the values of its maps.
//!
//! A **block** is the 256 ports that share their high byte. Each block of a VIP belongs to at most one node, so a
//! reply's destination port identifies the node that translated the connection.

use crate::assert_size;

/// Maximum number of Services with egress.
pub const MAX_SERVICES: usize = 1024;

/// Returns the number of the block of 256 ports that contains `port`.
#[inline(always)]
pub const fn block(port: u16) -> u8 {
    (port >> 8) as u8
}

/// Whether Pods' outgoing connections may take their source ports from this block of 256 ports. The blocks with system
/// ports (RFC 6335 §6) or Kubernetes' default node ports are excluded.
#[inline(always)]
pub const fn is_usable(block_number: u8) -> bool {
    block_number >= block(1024) && (block_number < block(30000) || block_number > block(32767))
}

/// The entry of [`Tunnels`] for protocols without ports. No node can claim this block.
pub const PORTLESS: u8 = block(30000);

/// The `skb->priority` of a reply that nftables relays to another node. It matches no qdisc class, and its low bits
/// mean best effort.
pub const RELAYED_PRIORITY: u32 = 0x6b80;

/// Value of `RELAYED`: where nftables has last relayed a flow's reply.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct Relayed {
    /// The hash of the flow, its interface and the current second.
    pub key: u64,
    /// The destination and source MAC addresses.
    pub link: [u32; 3],
    pub pad: u32,
}

/// Value of `EGRESS_TUNNELS`; the key is a VIP.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tunnels {
    /// An index into `NODES` up to [`FAR`](crate::node::FAR) for each block, or 0 if its replies go up to the kernel.
    pub nodes: [u8; 256],
}

/// Value of `FAR_TUNNELS`: the whole indices, for a VIP whose [`Tunnels`] have no room for some.
pub type FarTunnels = [u16; 256];

assert_size!(Tunnels: 256, Relayed: 24);
