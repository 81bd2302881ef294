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
    large_cluster_peers: usize,
    /// This is an entry host.
    receives_clients: bool,
    /// The addresses of the other owners.
    owners: BTreeSet<IpAddr>,
}

impl Pace {
    /// Computes how much a host with this number of `peers` slows its checks of them. `is_entry` says whether clients
    /// send to this host, and `owners` has the addresses of the other hosts that own VIPs.
    ///
    /// If all peers can be checked in one interval, nothing is slowed, and the roles do not matter.
    pub fn new(peers: usize, is_entry: bool, owners: BTreeSet<IpAddr>) -> Self {
        if peers <= CHECKS_PER_INTERVAL {
            Self::default()
        } else {
            Self { large_cluster_peers: peers, receives_clients: is_entry, owners }
        }
    }

    /// Computes how much this host slows its checks of peers, to bound its background traffic in a large cluster. That
    /// depends on the number of peers, on whether clients send to this host, and on which peers own VIPs.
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
        self.large_cluster_peers == 0
    }

    /// Whether this host checks all its peers at the highest rate. Every host of a small cluster does; in a large one,
    /// only a host that clients send to.
    pub fn is_attentive(&self) -> bool {
        self.is_small() || self.receives_clients
    }

    pub fn is_owner(&self, peer: &IpAddr) -> bool {
        self.owners.contains(peer)
    }

    /// The factor by which the interval between checks of `peer` is lengthened. The owner of a VIP receives the
    /// clients' traffic, so it is checked at the highest rate.
    pub fn factor(&self, peer: &IpAddr) -> u32 {
        if self.is_owner(peer) { self.entry_factor() } else { self.usual_factor() }
    }

    /// The factor by which the interval between checks is lengthened for a peer that owns no VIP. It is larger if
    /// neither host receives the clients' traffic.
    pub fn usual_factor(&self) -> u32 {
        if self.is_attentive() {
            self.entry_factor()
        } else {
            self.large_cluster_peers.div_ceil(CHECKS_PER_INTERVAL) as u32
        }
    }

    /// The factor by which the interval between checks is lengthened if one of the two hosts is an entry host, which
    /// receives the clients' traffic. It is 1 while such a host can check all its peers in one interval.
    pub fn entry_factor(&self) -> u32 {
        self.large_cluster_peers.div_ceil(ENTRY_HOST_CHECKS_PER_INTERVAL).max(1) as u32
    }

    /// How long a task should sleep after each pass over all peers, so that in a large cluster it handles their packets
    /// in batches. It is zero while the intervals between checks are not lengthened, and grows with the cluster.
    pub fn pause(&self) -> Duration {
        let extra_intervals = self.entry_factor() - 1;
        Duration::from_millis(5) * extra_intervals
    }

    /// The delay of the check at `index`, of many that became due together.
    pub fn stagger(index: usize) -> Duration {
        BATCH_INTERVAL * (index / BATCH_SIZE) as u32
    }
}

/// Whether clients on other hosts send to this one.
pub fn is_entry(view: &View) -> bool {
    view.config.routing.is_some()
        || view.standings.values().any(|role| matches!(role, VipRole::Owner { .. }))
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
