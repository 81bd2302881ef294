//! Sizes of the maps.

use super::LoadBalancer;

/// Sizes of the maps, fixed while the agent runs, and what the programs are for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Ports of VIPs.
    pub frontends: u32,
    /// Backends over all frontends.
    pub backends: u32,
    /// Connections delivered on this host, per address family.
    pub flows: u32,
    /// Those among them whose client has not yet proved that it exists; they have room of their own.
    pub half_open: u32,
    /// Connections translated on this host, per address family.
    pub nat: u32,
    /// There is an IPv6 VIP, or may be one without another configuration.
    pub ipv6: bool,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            frontends: 1024,
            backends: 8192,
            flows: 65536,
            half_open: 65536,
            nat: 65536,
            ipv6: true,
        }
    }
}

/// How many entries of each map the load balancers fill.
pub(crate) struct Needs {
    pub(crate) frontends: usize,
    pub(crate) backends: usize,
}

impl Needs {
    /// Counts every load balancer once per address it is reached at; `own` is the number of the hosts' addresses.
    pub(crate) fn of(vips: usize, own: usize, load_balancers: &[LoadBalancer]) -> Self {
        let mut needs = Self { frontends: 0, backends: 0 };
        for lb in load_balancers {
            let addresses = if lb.bind_to_vip { vips } else { own.max(2) };
            needs.frontends += addresses;
            needs.backends += addresses * lb.backends.len();
        }
        needs
    }
}

/// The size of a map for that many entries: a change builds the new ones beside the old ones.
pub(crate) fn room_for(needed: usize) -> u32 {
    let room = needed.saturating_mul(2).checked_next_power_of_two();
    room.and_then(|room| u32::try_from(room).ok()).unwrap_or(u32::MAX)
}
