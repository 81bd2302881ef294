//! `SETTINGS`: what the agent tells the programs, one element.

use crate::assert_size;
use crate::nat::PortRange;

/// Value of `SETTINGS`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// Any of [`LOG`], [`ALL_CLIENTS`], [`TRANSLATES`], [`REPLICATES`], [`TAKES_OVER`], [`LEADS_ALONE`],
    /// [`LIMITS_ERRORS`], [`HAS_AFFINITIES`], [`ADDRESSES_EXPIRE`], [`CUT_OFF`], [`LEAVES_UDP`], [`VACATED`],
    /// [`ROUTED_VIPS`], [`ROUTES_EXPIRE`], [`UNATTENDED`].
    pub flags: u32,
    /// A TCP port of this host that is taken and never answers but with RST, host order; 0 while
    /// there is none.
    pub closed_port: u16,
    /// The UDP port that other agents' probes come to, host order; 0 while none may come.
    pub probe_port: u16,
    /// What answers to probes say of the seeds, see [`crate::probe`].
    pub digest: u64,
    /// The kernel's number of the agent's network namespace; 0 stands for the initial one.
    pub namespace: u64,
    /// Ports of this host's own address that nobody else uses: for connections that are translated
    /// to come from it.
    pub nat_ports: PortRange,
    /// A UDP flow ends when nothing has come for this many seconds.
    pub udp_idle: u32,
    /// The most that clients may be told to send in a TCP segment, bytes; 0 where they are told what
    /// the backend says.
    pub mss4: u16,
    /// As `mss4`, over IPv6.
    pub mss6: u16,
    /// Everything passes once the agent has not set `CLOCK` for this many seconds; 0 where that never
    /// happens.
    pub abandoned_after: u32,
}

/// Rare paths write log lines.
pub const LOG: u32 = 1;
/// Processes of all network namespaces are led to backends, not only those of the agent's.
pub const ALL_CLIENTS: u32 = 2;

/// This host translates: it owns a VIP, or did a moment ago, so replies may come to it.
pub const TRANSLATES: u32 = 4;
/// The agent is told of translated flows, and tells other hosts: the VIP may become theirs.
pub const REPLICATES: u32 = 8;
/// Records of connections are being copied from other maps: the youngest may be missing.
pub const TAKES_OVER: u32 = 16;

/// Sockets of this host are led without an agent too: an address of theirs is held here, so nobody else would lead
/// them to a backend.
pub const LEADS_ALONE: u32 = 32;

/// ICMP errors are limited. Tests count them all.
pub const LIMITS_ERRORS: u32 = 64;

/// Clients may have an entry in `AFFINITIES`.
pub const HAS_AFFINITIES: u32 = 128;

/// VIPs that the agent puts on interfaces go by themselves [soon](crate::clock::EXPIRY) after it has ended.
pub const ADDRESSES_EXPIRE: u32 = 256;

/// This host has lost the way to all others, or had a moment ago, while routers may still send it their connections.
pub const CUT_OFF: u32 = 512;

/// UDP sockets of this host are not led to backends: kube-proxy serves them.
pub const LEAVES_UDP: u32 = 1024;

/// The agent has exited, and left no lease, address or route that attracts traffic for a VIP.
pub const VACATED: u32 = 2048;

/// VIPs are announced by BGP or a routing table.
pub const ROUTED_VIPS: u32 = 4096;

/// Routed traffic is left to the kernel [some time](crate::clock::ROUTE_EXPIRY) after the agent was killed.
pub const ROUTES_EXPIRE: u32 = 8192;

/// Set by the programs once they have found `CLOCK` stale.
pub const UNATTENDED: u32 = 16384;

assert_size!(Settings: 40);
