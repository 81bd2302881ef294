//! Rebalances Service Leases across nodes, with delays that prevent flapping.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kube_vip_kubernetes::Participation;
use kube_vip_kubernetes::lease::{LeaseName, Shards};
use kube_vip_kubernetes::nodes::Node;
use tokio::time::Instant;

use super::ServiceElection;
use super::locality::{DedicatedLeases, NodeConstraints};
use crate::election::shard_assignment::Held;
use crate::election::{Placement, shard_assignment};
use crate::sources::peer_annotation;

/// A decision to leave a Lease must last this long before the release, so that all nodes agree on its successor.
pub(super) const RELEASE_DELAY: Duration = Duration::from_secs(3);

/// A released Lease that no other node took is kept for this long.
pub(super) const REBALANCE_BACKOFF: Duration = Duration::from_secs(300);

/// The shorter backoff after a Lease has returned for the first time, perhaps because its successor was only starting.
const FIRST_BACKOFF: Duration = Duration::from_secs(10);

/// The action for a Lease, before it is debounced.
struct Proposal {
    lease: LeaseName,
    holder: Option<String>,
    participation: Participation,
    /// How long a proposal to leave must last: the delay of a failback, or else zero.
    release_delay: Duration,
}

pub(super) struct Rebalancer {
    services: ServiceElection,
    /// The peers that are silent or have lost the API server. Even a cordoned node is a better owner.
    pub(super) unfit_peers: BTreeSet<String>,
    /// The time since which this host has wanted to leave each Lease that it holds.
    leaving_since: BTreeMap<LeaseName, Instant>,
    /// Released Leases that have no new holder yet.
    released: BTreeSet<LeaseName>,
    /// The time until which this host keeps each Lease that has returned to it after a release.
    backoff_until: BTreeMap<LeaseName, Instant>,
}

impl Rebalancer {
    pub(super) fn new(services: ServiceElection) -> Self {
        Self {
            services,
            unfit_peers: BTreeSet::new(),
            leaving_since: BTreeMap::new(),
            released: BTreeSet::new(),
            backoff_until: BTreeMap::new(),
        }
    }

    pub(super) fn shards(&self) -> &Shards {
        &self.services.leases
    }

    /// Whether this node should avoid owning addresses for no other reason than a cordon or a `NoExecute` taint.
    pub(super) fn is_only_cordoned(&self) -> bool {
        self.own_node_satisfies(Node::is_only_cordoned)
    }

    /// Whether this node should own Service addresses only as a last resort, for example because it is cordoned.
    pub(super) fn is_last_resort(&self) -> bool {
        // Such a node is "spared" from owning addresses while another node can.
        self.own_node_satisfies(|node| node.spared)
    }

    /// Whether this host's Node satisfies `condition`; false while it is unknown.
    fn own_node_satisfies(&self, condition: impl Fn(&Node) -> bool) -> bool {
        let nodes = self.services.nodes.borrow();
        let Some(nodes) = nodes.as_ref() else { return false };
        nodes.get(&self.services.node).is_some_and(condition)
    }

    /// Decides for each Service Lease whether this host competes for it, gives others a head start, or releases it. A
    /// release is delayed, so that Leases do not flap.
    ///
    /// The Leases are the shards and the `dedicated` ones, which belong to a single Service or pool. `placement` has
    /// the Pods and the connected peers. `holder` returns a Lease's current holder.
    pub(super) fn participations(
        &mut self,
        dedicated: &DedicatedLeases,
        placement: &Placement,
        holder: impl Fn(&LeaseName) -> Option<String>,
    ) -> Vec<(LeaseName, Participation)> {
        let eligible = self.eligible_nodes(&placement.peers);
        let eligible: BTreeSet<&str> = eligible.iter().map(String::as_str).collect();
        let host = self.services.node.as_str();
        // A host that is not eligible releases its Leases at once.
        let min_release_delay =
            if eligible.contains(host) { RELEASE_DELAY } else { Duration::ZERO };

        let mut proposals = self.shard_proposals(&eligible, &holder);
        for (lease, constraints) in dedicated {
            let holder = holder(lease);
            let name_and_holder = (&*lease.name, holder.as_deref());
            let (participation, release_delay) = propose_for_dedicated_lease(
                host,
                &eligible,
                name_and_holder,
                constraints,
                placement,
            );
            proposals.push(Proposal { lease: lease.clone(), holder, participation, release_delay });
        }

        let now = Instant::now();
        let mut participations = Vec::new();
        for Proposal { lease, holder, participation, release_delay } in proposals {
            let participation = self.debounce(
                &lease,
                holder.as_deref(),
                participation,
                release_delay.max(min_release_delay),
                now,
            );
            participations.push((lease, participation));
        }
        participations
    }

    /// This host's action for each shard, so that the shards are spread evenly over the `eligible` nodes.
    fn shard_proposals(
        &self,
        eligible: &BTreeSet<&str>,
        holder: impl Fn(&LeaseName) -> Option<String>,
    ) -> Vec<Proposal> {
        let mut shards = Vec::new();
        for lease in self.shards().names() {
            let holder = holder(&lease);
            shards.push((lease, holder));
        }

        let names_and_holders: Vec<Held<'_>> =
            shards.iter().map(|(lease, holder)| (&*lease.name, holder.as_deref())).collect();
        let participations = shard_assignment::shard_participations(
            &self.services.node,
            eligible,
            &names_and_holders,
        );

        let mut proposals = Vec::new();
        for ((lease, holder), participation) in shards.into_iter().zip(participations) {
            proposals.push(Proposal {
                lease,
                holder,
                participation,
                release_delay: Duration::ZERO,
            });
        }
        proposals
    }

    /// Follows a Lease through its release by this host, given its current `holder`. If the Lease comes back because no
    /// other node took it, the next release is postponed.
    fn back_off_if_release_failed(
        &mut self,
        lease: &LeaseName,
        holder: Option<&str>,
        now: Instant,
    ) {
        if let Some(holder) = holder {
            let was_released = self.released.remove(lease);
            if was_released && holder == self.services.node {
                self.back_off(lease, now);
            }
        } else if self.leaving_since.contains_key(lease) {
            // This host wanted to leave the Lease, and it has no holder any more, so the release is complete.
            self.released.insert(lease.clone());
        }
    }

    /// Returns what this host does with a Lease now, given the `proposed` action.
    ///
    /// A proposal to release the Lease (`Leaves`) applies only once it has lasted for `delay`. It is also held back for
    /// a while after a failed release, which is one that no other node took up. Until then, this host keeps the Lease
    /// (`Takes`).
    fn debounce(
        &mut self,
        lease: &LeaseName,
        holder: Option<&str>,
        proposed: Participation,
        delay: Duration,
        now: Instant,
    ) -> Participation {
        self.back_off_if_release_failed(lease, holder, now);

        if proposed != Participation::Leaves {
            self.leaving_since.remove(lease);
            return proposed;
        }

        let leaving_since = *self.leaving_since.entry(lease.clone()).or_insert(now);
        let is_backing_off = self.backoff_until.get(lease).is_some_and(|until| now < *until);
        if is_backing_off || now < leaving_since + delay {
            return Participation::Takes;
        }
        Participation::Leaves
    }

    /// Postpones the next release of `lease`, after a release that no other node took up. The pause is longer if that
    /// has recently happened before.
    fn back_off(&mut self, lease: &LeaseName, now: Instant) {
        const RETENTION: Duration = REBALANCE_BACKOFF;

        // Remember a backoff for some time after its end, so that a repeated failure is recognised.
        self.backoff_until.retain(|_, until| now < *until + RETENTION);

        let has_failed_before = self.backoff_until.contains_key(lease);
        let backoff = if has_failed_before { REBALANCE_BACKOFF } else { FIRST_BACKOFF };
        self.backoff_until.insert(lease.clone(), now + backoff);
    }

    /// The nodes that may hold Service Leases: this one and its connected, ready peers. Left out are nodes that should
    /// own addresses only as a last resort (`spared`), such as cordoned ones, and `unfit_peers`, which are silent or
    /// have lost the API server.
    fn eligible_nodes(&self, peers: &BTreeSet<String>) -> BTreeSet<String> {
        let ServiceElection { leases, node: host, nodes } = &self.services;
        let nodes = nodes.borrow();
        // Until this host's own Node is known, it considers only itself.
        let Some(nodes) = nodes.as_ref().filter(|nodes| nodes.contains_key(host)) else {
            return [host.clone()].into();
        };

        let mut eligible = BTreeSet::new();
        for name in peers.iter().chain([host]) {
            if let Some(node) = nodes.get(name)
                && !node.spared
                && !self.unfit_peers.contains(name)
                && (name == host || is_ready_with_same_shards(node, leases))
            {
                eligible.insert(name.clone());
            }
        }
        eligible
    }
}

/// Whether a node is ready, and its agent has the same number of shards.
fn is_ready_with_same_shards(node: &Node, shards: &Shards) -> bool {
    node.ready && peer_annotation::services_leases(node) == Some(shards.number)
}

/// How well a node suits a Lease. The fields are in order of precedence.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    has_pod: bool,
    score: u32,
}

/// How well `node` suits a Lease: first by whether it has one of the Pods, then by the node rules' score. `None` if
/// those rules exclude it.
fn rank(
    node: &str,
    constraints: &NodeConstraints,
    pod_nodes: Option<&BTreeSet<String>>,
) -> Option<Rank> {
    let score = constraints.score(node)?;
    let has_pod = pod_nodes.is_some_and(|nodes| nodes.contains(node));
    Some(Rank { has_pod, score })
}

/// Decides whether `host` takes, waits for or leaves the Lease of a single Service or pool, so that the best-suited
/// node gets it.
///
/// `constraints` has the Lease's node rules, and `placement` the Pods and this node's connected peers. The returned
/// duration is how long to wait before leaving, which is zero except for a failback to a better node.
fn propose_for_dedicated_lease(
    host: &str,
    eligible: &BTreeSet<&str>,
    name_and_holder: Held<'_>,
    constraints: &NodeConstraints,
    placement: &Placement,
) -> (Participation, Duration) {
    let (_name, holder) = name_and_holder;
    let pods = constraints.pod_nodes(placement, holder);
    let pod_nodes = pods.as_ref().map(|pods| &pods.nodes);

    // Find the best rank among the nodes other than the holder. The candidates are the nodes with that rank, and the
    // holder if the Lease's node rules admit it.
    let others = eligible.iter().filter(|node| Some(**node) != holder);
    let best_other_rank = others.filter_map(|node| rank(node, constraints, pod_nodes)).max();
    let mut candidates = eligible.clone();
    candidates.retain(|&node| {
        let Some(node_rank) = rank(node, constraints, pod_nodes) else { return false };
        Some(node_rank) == best_other_rank || Some(node) == holder
    });

    // Among these, prefer the nodes with a Pod, and choose a single successor.
    let participation = shard_assignment::service_lease_participation(
        host,
        &candidates,
        name_and_holder,
        pod_nodes,
    );
    if participation != Participation::Takes {
        return (participation, Duration::ZERO);
    }

    // Fail back to a better node if the node rules ask for that. Connections survive the handover only if this node
    // forwards them itself, not through the service proxy.
    let forwards_without_proxy = placement.forwards;
    let can_hand_over = holder == Some(host) && forwards_without_proxy;
    // `None`, the rank of an excluded node, is the lowest.
    if can_hand_over
        && let Some(delay) = constraints.failback()
        && best_other_rank > rank(host, constraints, pod_nodes)
    {
        return (Participation::Leaves, delay);
    }

    // Agents that start together have not connected yet, so give a preferred node time to appear and take a free Lease.
    let has_connected_peers = !placement.peers.is_empty();
    if holder.is_none() && !has_connected_peers && constraints.prefers_other(host) {
        return (Participation::Waits, Duration::ZERO);
    }
    (Participation::Takes, Duration::ZERO)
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
            rebalancer.debounce(&lease(name), *holder, wanted, Duration::ZERO, Instant::now())
        })
    }

    #[test]
    fn one_returning_lease_does_not_hold_up_the_others() {
        let mut rebalancer = rebalancer();
        assert_eq!(decide(&mut rebalancer, "web", &[Some("n1"), None, Some("n1")]), Takes);
        assert_eq!(decide(&mut rebalancer, "lock", &[Some("n1")]), Leaves);
    }

    #[test]
    fn a_lease_that_has_come_back_once_is_soon_released_again() {
        let mut rebalancer = rebalancer();
        let start = Instant::now();

        for (second, holder, expected) in [
            (0, Some("n1"), Leaves),
            (0, None, Waits),
            (1, Some("n1"), Takes),
            (11, Some("n1"), Leaves),
            (11, None, Waits),
            (12, Some("n1"), Takes),
            (311, Some("n1"), Takes),
            (312, Some("n1"), Leaves),
        ] {
            let wanted = if holder.is_some() { Leaves } else { Waits };
            let now = start + Duration::from_secs(second);
            let participation =
                rebalancer.debounce(&lease("lock"), holder, wanted, Duration::ZERO, now);
            assert_eq!(participation, expected, "at {second} s");
        }
    }

    #[test]
    fn rebalancing_pauses_only_if_a_released_lease_comes_back() {
        let decision = |holders: &[Option<&str>]| decide(&mut rebalancer(), "lock", holders);
        assert_eq!(decision(&[Some("n1"), Some("n1")]), Leaves);
        assert_eq!(decision(&[Some("n1"), None, Some("n2"), Some("n1")]), Leaves);
        assert_eq!(decision(&[Some("n1"), None, None, Some("n1")]), Takes);
    }
}
