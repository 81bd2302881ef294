//! Divides a VIP's port blocks evenly among the nodes with its Pods.
//!
//! A node takes only free blocks and releases only idle ones, so scaling breaks no connection.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::view::{Blocks, PortClaim};

/// One block in this many stays free, so that a Pod on another node need not wait.
const RESERVE_DIVISOR: usize = 8;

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

/// Computes this node's next claim on the source ports of its egress VIPs, in blocks of 256 ports. Active blocks are
/// used for new connections, and draining ones are only kept until their connections end.
///
/// `own` and `others` are the current claims of this node and of the others. `idle` lists the draining blocks that have
/// no connections left.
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
        // If another node claims one of this node's blocks too, this node gives way.
        let taken: Blocks = others.iter().flat_map(|claim| claim.blocks(vip)).collect();
        let mut held = &own.blocks(vip) - &taken;

        // A VIP is in `demand` while this node has Pods that connect from it.
        if let Some(usable) = demand.vips.get(vip) {
            let other_users = others.iter().filter(|claim| claim.active.contains_key(vip)).count();
            let active = choose_active_blocks(usable, &held, &taken, other_users + 1);
            held.retain(|block| !active.contains(block));
            // The entry is written even without blocks: the other nodes then count this one as a user, and free some.
            next.active.insert(*vip, active);
        }

        // The remaining blocks drain, and are released when they have finished.
        let draining = without_drained_blocks(held, own.draining.get(vip), idle.get(vip));
        if !draining.is_empty() {
            next.draining.insert(*vip, draining);
        }
    }
    next
}

/// Removes from `blocks` those that were `draining` already, and are `idle` because their last connection has ended.
fn without_drained_blocks(
    mut blocks: Blocks,
    draining: Option<&Blocks>,
    idle: Option<&Blocks>,
) -> Blocks {
    if let Some(draining) = draining
        && let Some(idle) = idle
    {
        for drained in draining.intersection(idle) {
            blocks.remove(drained);
        }
    }
    blocks
}

/// Chooses the blocks of source ports that this node uses for new connections, as one of `users` nodes that divide the
/// `usable` blocks. `held` are its own blocks, and `taken` those of the other nodes.
///
/// It keeps what it holds and adds free blocks, until it has its fair share.
fn choose_active_blocks(usable: &Blocks, held: &Blocks, taken: &Blocks, users: usize) -> Blocks {
    // Some blocks stay free, so that a node that gets its first Pod need not wait for another to release any.
    let reserve = usable.len() / RESERVE_DIVISOR;
    let fair_share = ((usable.len() - reserve) / users).max(1);

    let free = &(usable - taken) - held;
    let mut available_count = free.len().saturating_sub(reserve);
    let has_no_blocks = held.is_disjoint(usable);
    if has_no_blocks {
        // A node without blocks may draw on the reserve. It takes only a fraction of what is free, to leave some
        // for the next such node.
        available_count = available_count.max(free.len().div_ceil(RESERVE_DIVISOR));
    }

    let kept = held.intersection(usable);
    let added = free.iter().take(available_count);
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
