//! Decides which Service Leases this host acquires, waits for or releases.

use std::collections::BTreeMap;

use kube_vip_kubernetes::Participation;
use kube_vip_kubernetes::lease::LeaseName;
use tokio::time::Instant;

use super::ElectionStore;
use super::candidacy::LeaseKey;
use super::incumbents::Incumbents;
use super::locality::{DedicatedLeases, NodeConstraints};
use super::rebalance::Rebalancer;
use crate::election::Placement;
use crate::plan::{MoveCost, MoveCosts};

#[derive(Default)]
pub(super) struct Assignment {
    pub(super) dedicated_leases: DedicatedLeases,
    pub(super) placement: Placement,
    /// `None` until they are known.
    pub(super) costs: Option<MoveCosts>,
    pub(super) rebalancer: Option<Rebalancer>,
    pub(super) previous_owners: Incumbents,
}

impl Assignment {
    /// Decides for each Service Lease whether this host takes it, gives others a head start, or leaves it. `holder`
    /// returns a Lease's current holder.
    pub(super) fn participations(
        &mut self,
        store: &ElectionStore,
        holder: impl Fn(&LeaseName) -> Option<String>,
    ) -> BTreeMap<LeaseName, Participation> {
        // The rebalancer spreads the Leases over the nodes. Without one, this host competes for all of them.
        let mut participations: BTreeMap<_, _> = match &mut self.rebalancer {
            Some(rebalancer) => rebalancer
                .participations(&self.dedicated_leases, &self.placement, &holder)
                .into_iter()
                .collect(),
            None => self
                .dedicated_leases
                .keys()
                .map(|lease| (lease.clone(), Participation::Takes))
                .collect(),
        };

        self.cancel_costly_moves(store, &mut participations);

        // The Lease of a single Service or pool may override that: it can exclude this host, or be reserved for the
        // node that already has its addresses.
        for (lease, constraints) in &self.dedicated_leases {
            if let Some(forced) =
                self.forced_participation(store.node(), lease, constraints, &holder)
            {
                participations.insert(lease.clone(), forced);
            }
        }
        participations
    }

    /// Overrides the rebalancer's decision for the Lease of a single Service or pool: `host` must compete for it
    /// (`Takes`), or must stay out of its election (`Leaves`). Returns `None` if there is no override. `holder` returns
    /// a Lease's current holder.
    fn forced_participation(
        &self,
        host: &str,
        lease: &LeaseName,
        constraints: &NodeConstraints,
        holder: impl Fn(&LeaseName) -> Option<String>,
    ) -> Option<Participation> {
        if !self.is_eligible(host, constraints) {
            // The Lease's node rules exclude this host, or it lacks a required Pod. Like Go kube-vip, release the Lease
            // even if no node can take over: holding it would serve no client.
            return Some(Participation::Leaves);
        }

        // If a configuration change has just moved addresses to this Lease, the Lease is reserved for the node that
        // already has them. The other nodes stay out until that node holds it.
        let reserved_for = self.reserved_for(lease, constraints)?;
        if reserved_for == host {
            Some(Participation::Takes)
        } else if holder(lease).as_deref() != Some(reserved_for) {
            Some(Participation::Leaves)
        } else {
            None
        }
    }

    /// Cancels each planned release of a Lease that is optional and may end connections. `store` maps a Lease's name to
    /// the key under which the cost of a move is recorded.
    fn cancel_costly_moves(
        &self,
        store: &ElectionStore,
        participations: &mut BTreeMap<LeaseName, Participation>,
    ) {
        for (lease, participation) in participations {
            let is_optional_move =
                *participation == Participation::Leaves && self.is_move_optional(lease);
            if is_optional_move && self.move_may_end_connections(&store.key(lease.clone())) {
                // `Takes` means competing for the Lease, so a holder keeps it.
                *participation = Participation::Takes;
            }
        }
    }

    /// Whether this host may keep `lease` although the rebalancer would move it. A node that is merely cordoned may
    /// keep any Lease, and one that should avoid owning addresses for another reason may keep none.
    ///
    /// An ordinary node may keep the Lease of a single Service or pool, but no shard, because `svc_leases` asks for
    /// those to be spread.
    fn is_move_optional(&self, lease: &LeaseName) -> bool {
        let Some(rebalancer) = &self.rebalancer else { return false };
        if rebalancer.is_only_cordoned() {
            return true;
        }
        !rebalancer.is_last_resort() && self.dedicated_leases.contains_key(lease)
    }

    /// Whether a move of the Lease may end connections.
    pub(super) fn move_may_end_connections(&self, lease: &LeaseKey) -> bool {
        // `costs` lists the Leases with connections that exist only on the owner. Until it is known, any may have some.
        self.costs.as_ref().is_none_or(|costs| costs.contains_key(lease))
    }

    /// Whether `node` may hold a Lease: the Lease's node rules admit it, and it has a Pod if one is required.
    fn is_eligible(&self, node: &str, constraints: &NodeConstraints) -> bool {
        // Judge `node` as if it were the holder, whose Pod may count even while it is terminating.
        let pods = constraints.pod_nodes(&self.placement, Some(node));
        let is_admitted_by_rules = constraints.score(node).is_some();
        let lacks_required_pod = pods.is_some_and(|pods| pods.excludes(node));
        is_admitted_by_rules && !lacks_required_pod
    }

    /// The node for which `lease` is briefly reserved. When an edit moves addresses to another Lease, their owner gets
    /// that Lease first, so that they stay on its node.
    ///
    /// Returns `None` without such an edit, or if the Lease's `constraints` call for another node.
    fn reserved_for(&self, lease: &LeaseName, constraints: &NodeConstraints) -> Option<&str> {
        let node = self.previous_owners.get(lease, Instant::now())?;

        // If the node rules prefer another node, the addresses move there at once, unless a Service could lose
        // connections.
        let yields_to_preferred_node =
            self.do_connections_survive_moves() && constraints.prefers_other(node);
        if !self.is_eligible(node, constraints) || yields_to_preferred_node {
            return None;
        }
        Some(node)
    }

    /// Whether it is known that no move of a Lease would end a Service's connections.
    fn do_connections_survive_moves(&self) -> bool {
        let Some(costs) = &self.costs else { return false };
        // Each entry names what a move would disconnect: either a Service's port or the control plane.
        costs.values().all(|cost| *cost == MoveCost::ControlPlane)
    }
}
