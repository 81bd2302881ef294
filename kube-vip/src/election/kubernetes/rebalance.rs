//! Rebalances Service Leases across nodes, with delays that prevent flapping.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kube_vip_kubernetes::Participation;
use kube_vip_kubernetes::lease::{LeaseName, Shards};
use kube_vip_kubernetes::nodes::Node;
use tokio::time::Instant;

use super::ServiceElection;
use super::locality::{Locality, OwnLeases};
use crate::election::shard_assignment::Held;
use crate::election::{Placement, shard_assignment};
use crate::sources::peer_annotation;

/// A Lease must be surplus for this long before it is released, so that all nodes agree on its successor.
pub(super) const RELEASE_DELAY: Duration = Duration::from_secs(3);

/// A released Lease that no other node took is kept for this long.
pub(super) const REBALANCE_BACKOFF: Duration = Duration::from_secs(300);

pub(super) struct Rebalancer {
    services: ServiceElection,
    /// The time since which each held Lease has been surplus.
    excess: BTreeMap<LeaseName, Instant>,
    /// Released Leases that have no new holder yet.
    given: BTreeSet<LeaseName>,
    keeps_until: BTreeMap<LeaseName, Instant>,
}

impl Rebalancer {
    pub(super) fn new(services: ServiceElection) -> Self {
        Self {
            services,
            excess: BTreeMap::new(),
            given: BTreeSet::new(),
            keeps_until: BTreeMap::new(),
        }
    }

    pub(super) fn leases(&self) -> &Shards {
        &self.services.leases
    }

    pub(super) fn is_only_cordoned(&self) -> bool {
        self.is_own_node(Node::is_only_cordoned)
    }

    pub(super) fn is_spared(&self) -> bool {
        self.is_own_node(|node| node.spared)
    }

    fn is_own_node(&self, condition: impl Fn(&Node) -> bool) -> bool {
        let nodes = self.services.nodes.borrow();
        nodes.as_ref().and_then(|nodes| nodes.get(&self.services.node)).is_some_and(condition)
    }

    /// Decides this host's action for each Lease. `holder` returns a Lease's current holder.
    pub(super) fn participations(
        &mut self,
        own: &OwnLeases,
        placement: &Placement,
        holder: impl Fn(&LeaseName) -> Option<String>,
    ) -> Vec<(LeaseName, Participation)> {
        let able = self.eligible_nodes(&placement.peers);
        let able: BTreeSet<&str> = able.iter().map(String::as_str).collect();
        let host = self.services.node.as_str();
        let shared: Vec<_> = self.leases().names().map(|lease| (holder(&lease), lease)).collect();
        let named: Vec<_> =
            shared.iter().map(|(by, lease)| (&*lease.name, by.as_deref())).collect();
        let parts = shard_assignment::shard_participations(host, &able, &named);
        let usual = if able.contains(host) { RELEASE_DELAY } else { Duration::ZERO };
        let own = own.iter().map(|(lease, locality)| {
            let holder = holder(lease);
            let (part, delay) = service_lease_participation(
                host,
                &able,
                (&lease.name, holder.as_deref()),
                locality,
                placement,
            );
            (holder, lease.clone(), part, delay.max(usual))
        });
        let shared = shared
            .into_iter()
            .zip(parts)
            .map(|((holder, lease), part)| (holder, lease, part, usual));
        let (all, now) = (shared.chain(own).collect::<Vec<_>>(), Instant::now());
        all.into_iter()
            .map(|(holder, lease, part, delay)| {
                let part = self.settled(&lease, holder.as_deref(), part, delay, now);
                (lease, part)
            })
            .collect()
    }

    /// Debounces `part`: keeps a surplus Lease until the release delay and any backoff have passed.
    fn settled(
        &mut self,
        lease: &LeaseName,
        holder: Option<&str>,
        part: Participation,
        delay: Duration,
        now: Instant,
    ) -> Participation {
        let is_ours = holder == Some(&self.services.node);
        // A release takes time, during which the Lease still names this host.
        if holder.is_none() && self.excess.contains_key(lease) {
            self.given.insert(lease.clone());
        }
        if holder.is_some() && self.given.remove(lease) && is_ours {
            self.keeps_until.retain(|_, until| now < *until);
            self.keeps_until.insert(lease.clone(), now + REBALANCE_BACKOFF);
        }
        if part != Participation::Leaves {
            self.excess.remove(lease);
            return part;
        }
        let since = *self.excess.entry(lease.clone()).or_insert(now);
        let keeps = self.keeps_until.get(lease).is_some_and(|until| now < *until);
        if keeps || now < since + delay {
            return Participation::Takes;
        }
        Participation::Leaves
    }

    /// The nodes eligible for Leases: this one and its connected, ready peers, except those marked `spared`.
    fn eligible_nodes(&self, peers: &BTreeSet<String>) -> BTreeSet<String> {
        let ServiceElection { leases, node: host, nodes } = &self.services;
        let nodes = nodes.borrow();
        let is_there = |node: &Node| {
            node.ready && peer_annotation::services_leases(node) == Some(leases.number)
        };
        let Some(nodes) = nodes.as_ref().filter(|nodes| nodes.contains_key(host)) else {
            return [host.clone()].into();
        };
        let able = peers.iter().chain([host]).filter(|name| {
            nodes.get(*name).is_some_and(|node| !node.spared && (*name == host || is_there(node)))
        });
        able.cloned().collect()
    }
}

/// The action for the Lease of a Service or pool, and the delay of a failback.
fn service_lease_participation(
    host: &str,
    able: &BTreeSet<&str>,
    lease @ (_, holder): Held<'_>,
    locality: &Locality,
    placement: &Placement,
) -> (Participation, Duration) {
    let near = locality.pod_nodes(placement, holder).map(|it| it.nodes);
    let rank = |node: &str| {
        locality.score(node).map(|score| (near.as_ref().is_some_and(|it| it.contains(node)), score))
    };
    let best =
        able.iter().filter(|node| Some(**node) != holder).filter_map(|node| rank(node)).max();
    let is_candidate =
        |node: &&str| rank(node).is_some_and(|it| Some(it) == best || Some(*node) == holder);
    let candidates = able.iter().copied().filter(is_candidate).collect();
    // Only the eBPF programs keep connections across a handover.
    let failback = locality.failback().filter(|_| placement.forwards && best > rank(host));
    match (
        shard_assignment::service_lease_participation(host, &candidates, lease, near.as_ref()),
        failback,
    ) {
        (Participation::Takes, Some(delay)) if holder == Some(host) => {
            (Participation::Leaves, delay)
        }
        // Agents that start together have not connected yet.
        (Participation::Takes, _)
            if holder.is_none() && placement.peers.is_empty() && locality.prefers_other(host) =>
        {
            (Participation::Waits, Duration::ZERO)
        }
        (part, _) => (part, Duration::ZERO),
    }
}

#[cfg(test)]
mod tests {
    use Participation::{Leaves, Takes, Waits};
    use tokio::sync::watch;

    use super::*;

    fn lease(name: &str) -> LeaseName {
        LeaseName { namespace: "kube-system".into(), name: name.into() }
    }

    fn rebalancer() -> Rebalancer {
        Rebalancer::new(ServiceElection {
            leases: Shards { first: lease("lock"), number: 1 },
            node: "n1".into(),
            nodes: watch::channel(None).1,
        })
    }

    /// The last decision of n1, which wants to release a Lease and sees these holders in turn.
    fn decide(rebalancer: &mut Rebalancer, name: &str, holders: &[Option<&str>]) -> Participation {
        holders.iter().fold(Takes, |_, holder| {
            let wanted = if *holder == Some("n1") { Leaves } else { Waits };
            rebalancer.settled(&lease(name), *holder, wanted, Duration::ZERO, Instant::now())
        })
    }

    #[test]
    fn one_returning_lease_does_not_hold_up_the_others() {
        let mut rebalancer = rebalancer();
        assert_eq!(decide(&mut rebalancer, "web", &[Some("n1"), None, Some("n1")]), Takes);
        assert_eq!(decide(&mut rebalancer, "lock", &[Some("n1")]), Leaves);
    }

    #[test]
    fn rebalancing_pauses_only_if_a_released_lease_comes_back() {
        let decision = |holders: &[Option<&str>]| decide(&mut rebalancer(), "lock", holders);
        assert_eq!(decision(&[Some("n1"), Some("n1")]), Leaves);
        assert_eq!(decision(&[Some("n1"), None, Some("n2"), Some("n1")]), Leaves);
        assert_eq!(decision(&[Some("n1"), None, None, Some("n1")]), Takes);
    }
}
