//! Bounds a host's background traffic in a large cluster.
//!
//! Clients reach the backends through **entry hosts**: the owners of VIPs, or all hosts if VIPs are routed. Those must
//! know their peers well, and be known to them. Any other pair of hosts only prepares for a failover.

use std::collections::{BTreeSet, HashSet};
use std::net::IpAddr;
use std::time::Duration;

use super::nodes::watched_peers;
use crate::view::{View, VipRole};

/// The most peers that are checked per interval: by an entry host, and by any other.
const PER_INTERVAL_AT_ENTRY: usize = 250;
const PER_INTERVAL: usize = 10;

/// Checks that become due together start in batches, at the entry hosts' rate.
const BATCH_SIZE: usize = 25;
const BATCH_INTERVAL: Duration = Duration::from_millis(100);

/// The factors by which the intervals between checks of peers are longer than in a small cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pace {
    /// 0 in a small cluster.
    peers: usize,
    is_entry: bool,
    /// The addresses of the other owners.
    owners: BTreeSet<IpAddr>,
}

impl Pace {
    pub fn new(peers: usize, is_entry: bool, owners: BTreeSet<IpAddr>) -> Self {
        if peers <= PER_INTERVAL { Self::default() } else { Self { peers, is_entry, owners } }
    }

    /// The pace for this host's number of peers, its own role, and the current owners of VIPs.
    pub fn of(view: &View) -> Self {
        let peers = watched_peers(view).count();
        if peers <= PER_INTERVAL {
            return Self::default();
        }

        let mut owner_ids = HashSet::new();
        for role in view.standings.values() {
            if let VipRole::Follower { owner: Some(owner) } = role {
                owner_ids.insert(owner.as_str());
            }
        }

        let owners = owner_ids.into_iter().filter_map(|id| view.config.remote_peer(id));
        let addresses = owners.flat_map(|owner| &owner.addresses).copied().collect();
        Self::new(peers, is_entry(view), addresses)
    }

    /// Whether all peers are checked at the usual intervals, on all hosts.
    pub fn is_small(&self) -> bool {
        self.peers == 0
    }

    /// Whether this host checks all its peers as often as it may.
    pub fn is_attentive(&self) -> bool {
        self.is_small() || self.is_entry
    }

    pub fn is_owner(&self, peer: &IpAddr) -> bool {
        self.owners.contains(peer)
    }

    pub fn factor(&self, peer: &IpAddr) -> u32 {
        if self.is_owner(peer) { self.entry_factor() } else { self.usual_factor() }
    }

    /// The factor for peers that own nothing.
    pub fn usual_factor(&self) -> u32 {
        if self.is_attentive() {
            self.entry_factor()
        } else {
            self.peers.div_ceil(PER_INTERVAL) as u32
        }
    }

    /// The factor between an entry host and any other.
    pub fn entry_factor(&self) -> u32 {
        self.peers.div_ceil(PER_INTERVAL_AT_ENTRY).max(1) as u32
    }

    /// The least time between two passes over all peers, which would otherwise follow each packet.
    pub fn pause(&self) -> Duration {
        Duration::from_millis(5) * (self.entry_factor() - 1)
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
