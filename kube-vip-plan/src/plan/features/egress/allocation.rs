//! Divides a VIP's port blocks evenly among the nodes with its Pods.
//!
//! A node takes only free blocks and releases only idle ones, so scaling breaks no connection.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::view::{Blocks, PortClaim};

/// One block in this many stays free, so that a Pod on another node need not wait.
const RESERVE: usize = 8;

/// What this node needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Demand {
    /// The VIPs of its Pods, each with the blocks that egress may use.
    pub vips: BTreeMap<IpAddr, Blocks>,
    /// All nodes of the cluster; empty if no Service has egress.
    pub nodes: BTreeSet<String>,
    /// See [`PortClaim::tunnels`].
    pub tunnels: bool,
}

/// The next claim of a node. `idle` are draining blocks without connections.
pub fn allocate(
    demand: &Demand,
    own: &PortClaim,
    others: &[PortClaim],
    idle: &BTreeMap<IpAddr, Blocks>,
) -> PortClaim {
    let mut next = PortClaim { tunnels: demand.tunnels, ..PortClaim::default() };
    let vips: BTreeSet<_> =
        demand.vips.keys().chain(own.active.keys()).chain(own.draining.keys()).collect();

    for vip in vips {
        // This node's blocks drain, unless another node has them or they stay active.
        let taken: Blocks = others.iter().flat_map(|claim| claim.blocks(vip)).collect();
        let mut to_drain = &own.blocks(vip) - &taken;

        if let Some(usable) = demand.vips.get(vip) {
            let users = 1 + others.iter().filter(|claim| claim.active.contains_key(vip)).count();
            let active = share(usable, &to_drain, &taken, users);
            to_drain = &to_drain - &active;
            // Even an empty entry makes the other nodes shrink.
            next.active.insert(*vip, active);
        }

        // Blocks that have finished draining are released.
        if let Some(idle) = idle.get(vip)
            && let Some(draining) = own.draining.get(vip)
        {
            to_drain = &to_drain - &(idle & draining);
        }
        if !to_drain.is_empty() {
            next.draining.insert(*vip, to_drain);
        }
    }
    next
}

/// The blocks that this node uses for new connections, as one of `users` nodes. `held` are its own blocks, and `taken`
/// those of the other nodes.
fn share(usable: &Blocks, held: &Blocks, taken: &Blocks, users: usize) -> Blocks {
    let reserve = usable.len() / RESERVE;
    let fair_share = ((usable.len() - reserve) / users).max(1);

    let free = &(usable - taken) - held;
    let mut max_added = free.len().saturating_sub(reserve);
    let has_no_blocks = held.is_disjoint(usable);
    if has_no_blocks {
        // Such a node may draw on the reserve.
        max_added = max_added.max(free.len().div_ceil(RESERVE));
    }

    let kept = held.intersection(usable);
    let added = free.iter().take(max_added);
    kept.chain(added).take(fair_share).copied().collect()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use proptest::prelude::*;

    use super::*;

    const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

    fn step(claims: &mut Vec<PortClaim>, node: usize, has_pods: bool, is_idle: bool) {
        let demand = Demand {
            vips: has_pods.then(|| (VIP, (0..240).collect())).into_iter().collect(),
            ..Demand::default()
        };
        let own = claims.remove(node);
        let idle = is_idle.then(|| (VIP, (0..240).collect())).into_iter().collect();
        let next = allocate(&demand, &own, claims, &idle);
        let in_use = if is_idle {
            own.active.get(&VIP).cloned().unwrap_or_default()
        } else {
            own.blocks(&VIP)
        };
        assert!(in_use.is_subset(&next.blocks(&VIP)));
        assert!(claims.iter().all(|it| it.blocks(&VIP).is_disjoint(&next.blocks(&VIP))));
        claims.insert(node, next);
    }

    #[test]
    fn sixteen_nodes_start_without_waiting_for_a_busy_one() {
        let mut claims = vec![PortClaim::default(); 17];
        (0..34).for_each(|it| step(&mut claims, it / 2, true, false));
        assert!(claims.iter().all(|it| !it.active[&VIP].is_empty()));
    }

    proptest! {
        #[test]
        fn claims_stay_disjoint_and_become_even(
            steps in prop::collection::vec((0..7_usize, any::<bool>(), any::<bool>()), 0..40),
        ) {
            let mut claims = vec![PortClaim::default(); 7];
            for (node, has_pods, is_idle) in steps {
                step(&mut claims, node, has_pods, is_idle);
            }
            (0..28).for_each(|it| step(&mut claims, it % 7, it % 7 < 5, true));
            let sizes: Vec<_> = claims.iter().map(|it| it.blocks(&VIP).len()).collect();
            prop_assert_eq!(sizes, [42, 42, 42, 42, 42, 0, 0]);
        }
    }
}
