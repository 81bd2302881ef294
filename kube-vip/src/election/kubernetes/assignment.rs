//! Decides which Service Leases this host acquires, waits for or releases.

use std::collections::BTreeMap;

use kube_vip_kubernetes::Participation;
use kube_vip_kubernetes::lease::LeaseName;
use tokio::time::Instant;

use super::ElectionStore;
use super::candidacy::Key;
use super::incumbents::Incumbents;
use super::locality::{Locality, OwnLeases};
use super::rebalance::Rebalancer;
use crate::election::Placement;
use crate::plan::{MoveCost, MoveCosts};

#[derive(Default)]
pub(super) struct Assignment {
    pub(super) own: OwnLeases,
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
        let mut participations: BTreeMap<_, _> = match &mut self.rebalancer {
            Some(rebalancer) => {
                rebalancer.participations(&self.own, &self.placement, &holder).into_iter().collect()
            }
            None => self.own.keys().map(|lease| (lease.clone(), Participation::Takes)).collect(),
        };

        self.cancel_costly_moves(store, &mut participations);

        let host = store.node();
        for (lease, locality) in &self.own {
            if !self.is_eligible(host, locality) {
                // Like Go kube-vip, release it even if no node can take over: holding it would serve no client.
                participations.insert(lease.clone(), Participation::Leaves);
                continue;
            }

            // If an edit has moved addresses to this Lease, the node that already has them gets it, and all others stay
            // out.
            let Some(incumbent) = self.incumbent(lease, locality) else { continue };
            if incumbent == host {
                participations.insert(lease.clone(), Participation::Takes);
            } else if holder(lease).as_deref() != Some(incumbent) {
                participations.insert(lease.clone(), Participation::Leaves);
            }
        }
        participations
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
            if is_optional_move && self.has_cost(&store.key(lease.clone())) {
                *participation = Participation::Takes;
            }
        }
    }

    /// Whether giving up `lease` can be skipped. That is so if this node is merely cordoned, or if a Service's own
    /// Lease would move to its preferred node or towards its Pods.
    ///
    /// Moves that spread the shared Leases are not optional, because `svc_leases` asks for them.
    fn is_move_optional(&self, lease: &LeaseName) -> bool {
        let Some(rebalancer) = &self.rebalancer else { return false };
        if rebalancer.is_only_cordoned() {
            return true;
        }
        !rebalancer.is_spared() && self.own.contains_key(lease)
    }

    /// Whether a move of the Lease may end connections.
    pub(super) fn has_cost(&self, lease: &Key) -> bool {
        self.costs.as_ref().is_none_or(|costs| costs.contains_key(lease))
    }

    /// Whether the node may keep the Lease.
    fn is_eligible(&self, node: &str, locality: &Locality) -> bool {
        let pods = locality.pod_nodes(&self.placement, Some(node));
        locality.score(node).is_some() && pods.is_none_or(|pods| !pods.excludes(node))
    }

    /// The node for which `lease` is briefly reserved, because an edit has just moved addresses that it owns to that
    /// Lease. `None` if there is none, or if it must not keep them.
    fn incumbent(&self, lease: &LeaseName, locality: &Locality) -> Option<&str> {
        let node = self.incumbents.get(lease, Instant::now())?;

        // A new preference applies at once unless some Service has connections to lose.
        let yields_to_preferred_node =
            self.are_service_moves_free() && locality.prefers_other(node);
        if !self.is_eligible(node, locality) || yields_to_preferred_node {
            return None;
        }
        Some(node)
    }

    fn are_service_moves_free(&self) -> bool {
        let Some(costs) = &self.costs else { return false };
        costs.values().all(|cost| *cost == MoveCost::ControlPlane)
    }
}
