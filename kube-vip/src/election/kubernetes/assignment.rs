//! Decides which Service Leases this host acquires, waits for or releases.

use std::collections::BTreeMap;

use kube_vip_kubernetes::Participation;
use kube_vip_kubernetes::lease::LeaseName;
use tokio::time::Instant;

use super::ElectionStore;
use super::candidacy::LeaseKey;
use super::incumbents::Incumbents;
use super::locality::{DedicatedLeases, Locality};
use super::rebalance::Rebalancer;
use crate::election::Placement;
use crate::plan::{MoveCost, MoveCosts};

#[derive(Default)]
pub(super) struct Assignment {
    pub(super) dedicated: DedicatedLeases,
    pub(super) placement: Placement,
    /// `None` until they are known.
    pub(super) costs: Option<MoveCosts>,
    pub(super) rebalancer: Option<Rebalancer>,
    pub(super) incumbents: Incumbents,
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
                .participations(&self.dedicated, &self.placement, &holder)
                .into_iter()
                .collect(),
            None => {
                self.dedicated.keys().map(|lease| (lease.clone(), Participation::Takes)).collect()
            }
        };

        self.cancel_costly_moves(store, &mut participations);

        for (lease, locality) in &self.dedicated {
            if let Some(forced) = self.forced_participation(store.node(), lease, locality, &holder)
            {
                participations.insert(lease.clone(), forced);
            }
        }
        participations
    }

    /// What `host` must do with the Lease of a single Service or pool, whatever the rebalancer has decided. `None` if
    /// that decision stands. `holder` returns a Lease's current holder.
    fn forced_participation(
        &self,
        host: &str,
        lease: &LeaseName,
        locality: &Locality,
        holder: impl Fn(&LeaseName) -> Option<String>,
    ) -> Option<Participation> {
        if !self.is_eligible(host, locality) {
            // Like Go kube-vip, release it even if no node can take over: holding it would serve no client.
            return Some(Participation::Leaves);
        }

        // If an edit has just moved addresses to this Lease, it is reserved for the node that already has them. The
        // other nodes stay out until that node holds it.
        let reserved_for = self.reserved_for(lease, locality)?;
        if reserved_for == host {
            Some(Participation::Takes)
        } else if holder(lease).as_deref() != Some(reserved_for) {
            Some(Participation::Leaves)
        } else {
            None
        }
    }

    /// Keeps the Leases that this host would leave only for better placement, if moving them would end connections.
    fn cancel_costly_moves(
        &self,
        store: &ElectionStore,
        participations: &mut BTreeMap<LeaseName, Participation>,
    ) {
        for (lease, participation) in participations {
            let is_optional_move =
                *participation == Participation::Leaves && self.is_move_optional(lease);
            if is_optional_move && self.move_may_end_connections(&store.key(lease.clone())) {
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
        !rebalancer.is_last_resort() && self.dedicated.contains_key(lease)
    }

    /// Whether a move of the Lease may end connections.
    pub(super) fn move_may_end_connections(&self, lease: &LeaseKey) -> bool {
        self.costs.as_ref().is_none_or(|costs| costs.contains_key(lease))
    }

    /// Whether `node` may hold a Lease: the Lease's node rules admit it, and it has a Pod if one is required.
    fn is_eligible(&self, node: &str, locality: &Locality) -> bool {
        let pods = locality.pod_nodes(&self.placement, Some(node));
        locality.score(node).is_some() && pods.is_none_or(|pods| !pods.excludes(node))
    }

    /// The node for which `lease` is briefly reserved, because an edit has just moved addresses that it owns to that
    /// Lease. `None` if there is none, or if it must not keep them.
    fn reserved_for(&self, lease: &LeaseName, locality: &Locality) -> Option<&str> {
        let node = self.incumbents.get(lease, Instant::now())?;

        // If the node rules prefer another node, the addresses move there at once, unless a Service could lose
        // connections.
        let yields_to_preferred_node =
            self.are_service_moves_free() && locality.prefers_other(node);
        if !self.is_eligible(node, locality) || yields_to_preferred_node {
            return None;
        }
        Some(node)
    }

    /// Whether it is known that no move of a Lease would end a Service's connections.
    fn are_service_moves_free(&self) -> bool {
        let Some(costs) = &self.costs else { return false };
        costs.values().all(|cost| *cost == MoveCost::ControlPlane)
    }
}
