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
    /// Decides this host's action for each Service Lease. `holder` returns a Lease's current holder.
    pub(super) fn participations(
        &mut self,
        store: &ElectionStore,
        holder: impl Fn(&LeaseName) -> Option<String>,
    ) -> BTreeMap<LeaseName, Participation> {
        let mut parts: BTreeMap<_, _> = match &mut self.rebalancer {
            Some(rebalancer) => {
                rebalancer.participations(&self.own, &self.placement, &holder).into_iter().collect()
            }
            None => self.own.keys().map(|lease| (lease.clone(), Participation::Takes)).collect(),
        };

        self.cancel_costly_moves(store, &mut parts);

        let host = store.node();
        for (lease, locality) in &self.own {
            if !self.is_eligible(host, locality) {
                // Like Go kube-vip, release it even if no node can take over: holding it would serve no client.
                parts.insert(lease.clone(), Participation::Leaves);
                continue;
            }

            // A node that has the addresses already gets their new Lease, so all other nodes stay out of its way.
            let Some(incumbent) = self.incumbent(lease, locality) else { continue };
            if incumbent == host {
                parts.insert(lease.clone(), Participation::Takes);
            } else if holder(lease).as_deref() != Some(incumbent) {
                parts.insert(lease.clone(), Participation::Leaves);
            }
        }
        parts
    }

    /// An optional move is not worth the connections that it would end.
    fn cancel_costly_moves(
        &self,
        store: &ElectionStore,
        parts: &mut BTreeMap<LeaseName, Participation>,
    ) {
        for (lease, part) in parts {
            let is_optional_move = *part == Participation::Leaves && self.is_move_optional(lease);
            if is_optional_move && self.has_cost(&store.key(lease.clone())) {
                *part = Participation::Takes;
            }
        }
    }

    /// True for a cordon, a failback and a move towards the Pods. Spreading shards is what `svc_leases` asks for.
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

    /// The node that is to take a Lease because it has the addresses already.
    fn incumbent(&self, lease: &LeaseName, locality: &Locality) -> Option<&str> {
        let node = self.incumbents.get(lease, Instant::now())?;

        // A new preference applies at once unless some Service has connections to lose.
        let yields = self.are_service_moves_free() && locality.prefers_other(node);
        if !self.is_eligible(node, locality) || yields {
            return None;
        }
        Some(node)
    }

    fn are_service_moves_free(&self) -> bool {
        let Some(costs) = &self.costs else { return false };
        costs.values().all(|cost| *cost == MoveCost::ControlPlane)
    }
}
