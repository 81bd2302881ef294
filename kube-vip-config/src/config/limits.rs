//! eBPF map capacities.

use super::LoadBalancer;

/// eBPF map capacities and IPv6 support, chosen when the programs load.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of frontends (address, port and protocol).
    pub frontends: u32,
    /// Backends over all frontends.
    pub backends: u32,
    /// Connections delivered on this host, per address family.
    pub flows: u32,
    /// Connections with an incomplete handshake, which have a separate table.
    pub half_open: u32,
    /// NAT flows on this host, per address family.
    pub nat: u32,
    /// An IPv6 VIP exists, or may appear without a configuration change.
    pub ipv6: bool,
    /// The flow tables start small and grow to their limits, instead of being allocated whole. With enough memory,
    /// they grow to a multiple of `flows`.
    pub grows: bool,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            frontends: 1024,
            backends: 8192,
            flows: 65536,
            // Connections with an incomplete handshake.
            half_open: 65536,
            // NAT flows.
            nat: 65536,
            ipv6: true,
            // The flow tables are allocated whole, instead of growing on demand.
            grows: false,
        }
    }
}

/// The number of map entries that the load balancers require.
pub(crate) struct RequiredEntries {
    pub(crate) frontends: usize,
    pub(crate) backends: usize,
}

impl RequiredEntries {
    /// Counts the frontend and backend map entries that the load balancers need. Each needs its entries once for every
    /// address that it serves: its VIPs, or else the hosts' own addresses.
    pub(crate) fn of(
        vip_count: usize,
        host_address_count: usize,
        load_balancers: &[LoadBalancer],
    ) -> Self {
        let mut required = Self { frontends: 0, backends: 0 };
        for balancer in load_balancers {
            let address_count = match &balancer.vips {
                // At least two are counted, because the configuration need not list a host's addresses.
                _ if !balancer.bind_to_vip => host_address_count.max(2),
                Some(listed_vips) => listed_vips.len(),
                None => vip_count,
            };
            required.frontends += address_count;
            required.backends += address_count * balancer.backends.len();
        }
        required
    }
}

/// The map capacity for `needed` entries: twice as many, rounded up to a power of two. It is doubled because old and
/// new entries coexist during an update.
pub(crate) fn capacity_for(needed: usize) -> u32 {
    let room = needed.saturating_mul(2).checked_next_power_of_two();
    room.and_then(|room| u32::try_from(room).ok()).unwrap_or(u32::MAX)
}
