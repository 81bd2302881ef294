//! `SETTINGS`: global configuration of the eBPF programs, written by the agent.

use crate::assert_size;
use crate::nat::PortRange;

/// Value of `SETTINGS`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// Any of [`LOG`], [`ALL_CLIENTS`], [`TRANSLATES`], [`REPLICATES`], [`MIGRATING_FLOWS`], [`REDIRECT_WITHOUT_AGENT`],
    /// [`LIMITS_ERRORS`], [`HAS_AFFINITIES`], [`ADDRESSES_EXPIRE`], [`PARTITIONED`], [`SKIP_UDP_SOCKETS`], [`VACATED`],
    /// [`ROUTED_VIPS`], [`ROUTES_EXPIRE`], [`UNATTENDED`].
    pub flags: u32,
    /// A reserved local TCP port without a listener, used to generate RSTs. Host order; 0 if there is none.
    pub closed_port: u16,
    /// UDP port for peer probes. Host order; 0 disables replies.
    pub probe_port: u16,
    /// Seed digest sent in probe replies; see [`crate::probe`].
    pub digest: u64,
    /// Cookie of the agent's network namespace; 0 means the initial namespace.
    pub namespace: u64,
    /// Ports reserved for SNAT from the host's address.
    pub nat_ports: PortRange,
    /// Idle timeout of UDP flows, in seconds.
    pub udp_idle: u32,
    /// Upper limit of the TCP MSS advertised to IPv4 clients; 0 disables clamping.
    pub mss4: u16,
    /// As `mss4`, over IPv6.
    pub mss6: u16,
    /// Seconds without a `CLOCK` update after which all traffic passes untouched; 0 means never.
    pub abandoned_after: u32,
}

/// Enables logging on slow paths.
pub const LOG: u32 = 1;
/// Redirect sockets in all network namespaces, not only the agent's.
pub const ALL_CLIENTS: u32 = 2;

/// NAT replies may arrive, because this host owns a VIP or recently did.
pub const TRANSLATES: u32 = 4;
/// Report NAT flow changes to the agent, which replicates them to peers for failover.
pub const REPLICATES: u32 = 8;
/// An upgrade is copying flow records from the old maps, so the newest may be missing.
pub const MIGRATING_FLOWS: u32 = 16;

/// Keep redirecting local sockets without an agent: a VIP is local, so no other host would balance them.
pub const REDIRECT_WITHOUT_AGENT: u32 = 32;

/// Rate-limit ICMP errors. Tests turn this off to count them.
pub const LIMITS_ERRORS: u32 = 64;

/// Clients may have an entry in `AFFINITIES`.
pub const HAS_AFFINITIES: u32 = 128;

/// VIPs on interfaces have a lifetime and [expire](crate::clock::EXPIRY) after the agent dies.
pub const ADDRESSES_EXPIRE: u32 = 256;

/// This host is or recently was partitioned from all peers, while routers may still send it their connections.
pub const PARTITIONED: u32 = 512;

/// Do not redirect local UDP sockets; kube-proxy handles them.
pub const SKIP_UDP_SOCKETS: u32 = 1024;

/// The agent has exited, and left no lease, address or route that attracts traffic for a VIP.
pub const VACATED: u32 = 2048;

/// VIPs are announced by BGP or a routing table.
pub const ROUTED_VIPS: u32 = 4096;

/// Routed traffic is left to the kernel [some time](crate::clock::ROUTE_EXPIRY) after the agent was killed.
pub const ROUTES_EXPIRE: u32 = 8192;

/// Set by the programs once they have found `CLOCK` stale.
pub const UNATTENDED: u32 = 16384;

/// A peer's programs run without an agent, which would report their UDP sessions.
pub const HAS_UNATTENDED_PEER: u32 = 32768;

/// The agent excludes backends that refuse connections, so their first refusal can be withheld.
pub const EXCLUDES_BACKENDS: u32 = 1 << 16;

/// Some frontend may be delivered through netfilter.
pub const USES_NETFILTER: u32 = 1 << 17;

/// `SOURCE_RANGES` lists networks to which this host has no route.
pub const LACKS_ROUTES: u32 = 1 << 18;

/// Some entry of `DEVICES` is a side device.
pub const HAS_SIDE_DEVICES: u32 = 1 << 19;

assert_size!(Settings: 40);
