//! `VIPS`: the addresses that the eBPF programs handle, keyed by [`Address`](crate::address::Address).

use crate::assert_size;

/// Value of `VIPS`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Vip {
    /// [`VIRTUAL`] and the other flags of this module.
    pub flags: u32,
    /// Index into `LEASES`.
    pub lease: u32,
    /// Index into `NODES` of the owner; 0 if unknown, or [`ANYONE`] if the owner may be missing from `NODES`.
    pub owner: u32,
}

/// The address moves between hosts. The eBPF programs handle its ARP, neighbour discovery, fencing and RSTs.
pub const VIRTUAL: u32 = 1;
/// The address is assigned to this host, so packets without a frontend pass to the kernel.
pub const HELD: u32 = 2;
/// Local backends listen on the address. Direct connections to them must not match stale balanced flows.
pub const SERVED: u32 = 4;

/// The host address to which peers send probes and tunnel packets.
pub const OWN: u32 = 8;

/// Only frontends are reachable at this address, not the host's other ports.
pub const GUARDED: u32 = 16;

/// Routers send its packets to any host: it has no lease here, and no ARP or neighbour discovery is answered for it.
pub const ROUTED: u32 = 32;

/// Set by the programs when another program on this host claims the VIP. Ignored while an agent runs.
pub const CEDED: u32 = 64;
/// Its MAC address in `VIP_MACS` moves with it, and the uplink below handles its frames.
pub const VIRTUAL_MAC: u32 = 128;
/// Pods connect from it, so replies go up to conntrack on any host.
pub const EGRESS: u32 = 256;
/// Only the interface with the address may answer for it, so the owner leaves that to its kernel.
pub const CONFINED: u32 = 512;
/// The service proxy has some of its ports, so the kernel reassembles fragments that arrive out of order.
pub const PROXIED: u32 = 1024;
/// A tenant has chosen the address, so its real owner may be another host, whose ARP and ND must pass.
pub const OF_SERVICE: u32 = 2048;

/// Value of [`Vip::owner`]: accept ARP and neighbour discovery claims from any host.
pub const ANYONE: u32 = u32::MAX;

assert_size!(Vip: 12);
