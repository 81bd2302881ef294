//! Bounds a host's background traffic in a large cluster.
//!
//! Clients reach the backends through **entry hosts**: the owners of VIPs, or all hosts if VIPs are routed. Those must
//! know their peers well, and be known to them. Any other pair of hosts only prepares for a failover.

use std::collections::{BTreeSet, HashSet};
use std::net::IpAddr;
use std::time::Duration;

use super::nodes::watched_peers;
use crate::view::{View, VipRole};

/// The most peers that an entry host checks per interval.
const ENTRY_HOST_CHECKS_PER_INTERVAL: usize = 250;
/// The most peers that any other host checks per interval.
const CHECKS_PER_INTERVAL: usize = 10;

/// Checks that become due together start in batches, at the entry hosts' rate.
const BATCH_SIZE: usize = 25;
const BATCH_INTERVAL: Duration = Duration::from_millis(100);

/// The factors by which the intervals between checks of peers are longer than in a small cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pace {
    /// The number of peers; 0 in a small cluster.
    peer_count_if_large: usize,
    /// This is an entry host.
    receives_clients: bool,
    /// The addresses of the other owners.
    owners: BTreeSet<IpAddr>,
}

impl Pace {
    /// Describes a host's place in the cluster, which decides how often it checks its `peers`. `receives_clients` says
    /// whether clients send their packets to this host, and `owners` has the addresses of the other hosts that own
    /// VIPs.
    ///
    /// If all peers can be checked in one interval, the cluster counts as small, and the other arguments are ignored.
    pub fn new(peers: usize, receives_clients: bool, owners: BTreeSet<IpAddr>) -> Self {
        if peers <= CHECKS_PER_INTERVAL {
            Self::default()
        } else {
            Self { peer_count_if_large: peers, receives_clients, owners }
        }
    }

    /// Computes how much this host slows its checks of peers, to bound its background traffic in a large cluster. That
    /// depends on the number of peers, on whether this host receives the clients' packets, and on which peers own VIPs.
    pub fn of(view: &View) -> Self {
        let peers = watched_peers(view).count();
        // If all peers can be checked within one interval, nothing needs to be slowed.
        if peers <= CHECKS_PER_INTERVAL {
            return Self::default();
        }

        let mut owner_ids = HashSet::new();
        let vip_roles = &view.standings;
        for role in vip_roles.values() {
            if let VipRole::Follower { owner: Some(owner) } = role {
                owner_ids.insert(owner.as_str());
            }
        }

        let owners = owner_ids.into_iter().filter_map(|id| view.config.remote_peer(id));
        let addresses = owners.flat_map(|owner| &owner.addresses).copied().collect();
        let receives_clients = is_entry(view);
        Self::new(peers, receives_clients, addresses)
    }

    /// Whether the cluster is so small that no host needs to slow its checks of peers.
    pub fn is_small(&self) -> bool {
        // The count is stored only for a large cluster, and is 0 otherwise.
        self.peer_count_if_large == 0
    }

    /// Whether this host checks all its peers at the highest rate. Every host of a small cluster does; in a large one,
    /// only a host that clients send to.
    pub fn is_attentive(&self) -> bool {
        self.is_small() || self.receives_clients
    }

    pub fn is_owner(&self, peer: &IpAddr) -> bool {
        self.owners.contains(peer)
    }

    /// The factor by which the interval between checks of `peer` is lengthened. The owner of a VIP is the entry point
    /// of the clients' traffic, so it gets the smallest factor.
    pub fn factor(&self, peer: &IpAddr) -> u32 {
        if self.is_owner(peer) { self.entry_factor() } else { self.usual_factor() }
    }

    /// The factor by which the interval between checks is lengthened for a peer that owns no VIP. It is the smallest
    /// factor if the cluster is small or this host receives the clients' traffic, and larger otherwise.
    pub fn usual_factor(&self) -> u32 {
        let needs_highest_rate = self.is_attentive();
        if needs_highest_rate {
            self.entry_factor()
        } else {
            self.peer_count_if_large.div_ceil(CHECKS_PER_INTERVAL) as u32
        }
    }

    /// The smallest factor by which the interval between health checks of peers is lengthened. It applies if this host
    /// or the checked peer is an entry host, which receives the clients' traffic. It is 1 up to 250 peers.
    pub fn entry_factor(&self) -> u32 {
        self.peer_count_if_large.div_ceil(ENTRY_HOST_CHECKS_PER_INTERVAL).max(1) as u32
    }

    /// How long a task should sleep after each pass over all peers, so that in a large cluster it handles their packets
    /// in batches. It is zero while the intervals between checks are not lengthened, and grows with the cluster.
    pub fn pause(&self) -> Duration {
        const PAUSE_PER_EXTRA_INTERVAL: Duration = Duration::from_millis(5);

        let smallest_slowdown = self.entry_factor();
        PAUSE_PER_EXTRA_INTERVAL * (smallest_slowdown - 1)
    }

    /// The delay of the check at `index`, of many that became due together.
    pub fn stagger(index: usize) -> Duration {
        BATCH_INTERVAL * (index / BATCH_SIZE) as u32
    }
}

/// Whether this host is an entry point for the traffic of clients on other hosts. It is if it owns a VIP, or if VIPs
/// are announced by routes, since routers may then send their packets to any host.
pub fn is_entry(view: &View) -> bool {
    let roles_by_vip = &view.standings;
    view.config.routing.is_some()
        || roles_by_vip.values().any(|role| matches!(role, VipRole::Owner { .. }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_of_checks_is_bounded() {
        let [owner, other] = [1, 2].map(|host| IpAddr::from([10, 0, 0, host]));
        let factors = |peers, is_entry| {
            let pace = Pace::new(peers, is_entry, [owner].into());
            [pace.factor(&owner), pace.factor(&other)]
        };
        assert_eq!(factors(10, false), [1, 1]);
        assert_eq!(factors(59, false), [1, 6]);
        assert_eq!(factors(250, true), [1, 1]);
        assert_eq!(factors(4999, false), [20, 500]);
        assert_eq!(factors(4999, true), [20, 20]);
    }
}
