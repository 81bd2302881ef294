//! `VIPS`: addresses that are ours to judge. The key is an [`Address`](crate::address::Address).

use crate::assert_size;

/// Value of `VIPS`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Vip {
    /// Any of [`VIRTUAL`], [`HELD`], [`SERVED`], [`OWN`], [`GUARDED`], [`ROUTED`], [`CEDED`], [`VIRTUAL_MAC`], [`EGRESS`].
    pub flags: u32,
    /// Index into `LEASES`.
    pub lease: u32,
    /// Index into `NODES` of the owner; 0 while it is not known, [`ANYONE`] where it may be a host that
    /// has none.
    pub owner: u32,
}

/// It moves between hosts: ARP, neighbour discovery, the fence and the RSTs are ours.
pub const VIRTUAL: u32 = 1;
/// It is a local address of this host: what has no frontend goes up to the kernel.
pub const HELD: u32 = 2;
/// Backends listen on it here: a direct connection to one must not meet the remains of a balanced one.
pub const SERVED: u32 = 4;

/// An address of this host that other agents know it by: their probes and tunnels end here.
pub const OWN: u32 = 8;

/// It is there for its frontends: nobody reaches anything else of this host by it.
pub const GUARDED: u32 = 16;

/// Routers send its packets to any host: it has no lease here, and no ARP or neighbour discovery is answered for it.
pub const ROUTED: u32 = 32;

/// Set by the programs when another program on this host claims the VIP. Ignored while an agent runs.
pub const CEDED: u32 = 64;
/// Its MAC address in `VIP_MACS` moves with it, and the uplink below handles its frames.
pub const VIRTUAL_MAC: u32 = 128;
/// Pods connect from it, so replies go up to conntrack on any host.
pub const EGRESS: u32 = 256;

/// Any host may own it: whoever speaks for it is believed.
pub const ANYONE: u32 = u32::MAX;

assert_size!(Vip: 12);
