//! Placement of VIPs on hosts. No I/O.
//!
//! A VIP stays on its host unless that host stops being a candidate or a move is requested. An unplaced VIP goes to
//! its first available preferred host, or else to the host that rendezvous hashing ranks highest among those below
//! their share. Reserve hosts come last. Losing a host therefore moves only that host's VIPs, and spreads them over
//! the remaining hosts.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::cluster::{NodeId, Vip};

/// A host that can hold VIPs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidate<'a> {
    pub node: NodeId,
    /// Host name. Used for hashing, because the node ID changes when a host is replaced.
    pub name: &'a str,
    /// Relative share of the VIPs.
    pub weight: u32,
    /// The VIPs that the host can hold; `None` means all.
    pub vips: Option<&'a BTreeSet<IpAddr>>,
    /// The host gets a VIP only if no other host can take it.
    pub reserve: bool,
}

impl Candidate<'_> {
    pub fn can_hold(&self, vip: &IpAddr) -> bool {
        self.vips.is_none_or(|vips| vips.contains(vip))
    }
}

/// Returns the target host of each VIP, omitting VIPs that no candidate can hold. `holders` are the current
/// assignments, and `requested` the pending move requests.
pub fn place(
    vips: &BTreeMap<IpAddr, Vip>,
    holders: &BTreeMap<IpAddr, NodeId>,
    requested: &BTreeMap<IpAddr, NodeId>,
    candidates: &[Candidate<'_>],
) -> BTreeMap<IpAddr, NodeId> {
    // A VIP goes to the requested host, or else stays with its holder, if that host can hold it.
    let mut placed = BTreeMap::new();
    for vip in vips.keys() {
        for node in [requested.get(vip), holders.get(vip)].into_iter().flatten() {
            if can_hold(candidates, *node, vip) {
                placed.insert(*vip, *node);
                break;
            }
        }
    }

    // The other VIPs go to one of their preferred hosts, or else to the host that rendezvous hashing chooses.
    for (vip, spec) in vips {
        if placed.contains_key(vip) {
            continue;
        }

        let hosts = candidates_for(candidates, vip);
        let host = first_preferred(vip, spec, &hosts)
            .or_else(|| choose_by_hash(*vip, vips.len(), &placed, &hosts));
        if let Some(host) = host {
            placed.insert(*vip, host.node);
        }
    }
    placed
}

fn can_hold(candidates: &[Candidate<'_>], node: NodeId, vip: &IpAddr) -> bool {
    candidates.iter().any(|host| host.node == node && host.can_hold(vip))
}

/// The candidates to consider for a VIP. Reserve hosts, which are degraded and only a last resort, are left out if a
/// regular host can take it.
fn candidates_for<'a>(candidates: &[Candidate<'a>], vip: &IpAddr) -> Vec<Candidate<'a>> {
    let mut hosts = candidates.to_vec();
    if hosts.iter().any(|host| !host.reserve && host.weight > 0 && host.can_hold(vip)) {
        hosts.retain(|host| !host.reserve);
    }
    hosts
}

/// The first host in the VIP's list of preferred hosts that is a candidate and can hold it.
fn first_preferred<'c, 'a>(
    vip: &IpAddr,
    spec: &Vip,
    candidates: &'c [Candidate<'a>],
) -> Option<&'c Candidate<'a>> {
    spec.prefer
        .iter()
        .find_map(|name| candidates.iter().find(|host| host.name == name && host.can_hold(vip)))
}

/// Chooses a host for `vip` by weighted rendezvous hashing. Hosts that hold fewer VIPs in `placed` than their weighted
/// share of all `vip_count` VIPs come first.
fn choose_by_hash<'c, 'a>(
    vip: IpAddr,
    vip_count: usize,
    placed: &BTreeMap<IpAddr, NodeId>,
    candidates: &'c [Candidate<'a>],
) -> Option<&'c Candidate<'a>> {
    let total_weight: u64 = candidates.iter().map(|host| u64::from(host.weight)).sum();
    let eligible = candidates.iter().filter(|host| host.weight > 0 && host.can_hold(&vip));

    let below_share = eligible.clone().filter(|host| {
        let held = placed.values().filter(|node| **node == host.node).count() as u64;
        let share = (vip_count as u64 * u64::from(host.weight)).div_ceil(total_weight);
        held < share
    });
    let best = below_share.max_by(|a, b| compare_rank(vip, a, b));

    // Every eligible host may already have its share, for example from VIPs that prefer it.
    best.or_else(|| eligible.max_by(|a, b| compare_rank(vip, a, b)))
}

/// Of two hosts with equal scores, the one whose name sorts first ranks higher.
fn compare_rank(vip: IpAddr, a: &Candidate<'_>, b: &Candidate<'_>) -> Ordering {
    score(vip, a).total_cmp(&score(vip, b)).then_with(|| b.name.cmp(a.name))
}

/// A host's score for `vip` in weighted rendezvous hashing, where the highest score wins. With the formula
/// `-weight / ln(hash)`, each host wins a share of all addresses in proportion to its weight.
fn score(vip: IpAddr, host: &Candidate<'_>) -> f64 {
    // The top 53 bits, which an `f64` holds exactly, give a number that is uniform in (0, 1).
    let top_bits = hash_pair(vip, host.name) >> 11;
    let uniform = (top_bits as f64 + 0.5) / (1u64 << 53) as f64;
    -f64::from(host.weight) / uniform.ln()
}

/// Hashes a VIP and a host name with FNV-1a, followed by the finalizer of `MurmurHash3`.
fn hash_pair(vip: IpAddr, host_name: &str) -> u64 {
    const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const FNV_PRIME: u64 = 0x0000_0100_0000_01b3;
    const MURMUR3_FACTORS: [u64; 2] = [0xff51_afd7_ed55_8ccd, 0xc4ce_b9fe_1a85_ec53];

    let address = match vip {
        IpAddr::V4(v4) => v4.to_ipv6_mapped(),
        IpAddr::V6(v6) => v6,
    };
    let mut hash = FNV_OFFSET_BASIS;
    for byte in address.octets().iter().chain(host_name.as_bytes()) {
        hash = (hash ^ u64::from(*byte)).wrapping_mul(FNV_PRIME);
    }

    // The finalizer is needed because in FNV-1a, the last bytes barely affect the high bits.
    for factor in MURMUR3_FACTORS {
        hash = (hash ^ (hash >> 33)).wrapping_mul(factor);
    }
    hash ^ (hash >> 33)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NAMES: [&str; 6] = ["n1", "n2", "n3", "n4", "n5", "n6"];

    fn hosts(weights: &[u32]) -> Vec<Candidate<'static>> {
        let numbered = NAMES.iter().zip(weights).zip(1..);
        numbered
            .map(|((name, weight), node)| Candidate {
                node,
                name,
                weight: *weight,
                vips: None,
                reserve: false,
            })
            .collect()
    }

    fn vips(count: u8) -> BTreeMap<IpAddr, Vip> {
        (0..count).map(|n| (IpAddr::from([10, 0, 0, n]), Vip::default())).collect()
    }

    fn fresh(vips: &BTreeMap<IpAddr, Vip>, hosts: &[Candidate<'_>]) -> BTreeMap<IpAddr, NodeId> {
        place(vips, &BTreeMap::new(), &BTreeMap::new(), hosts)
    }

    #[test]
    fn vips_are_distributed_in_proportion_to_weight() {
        let placed = fresh(&vips(200), &hosts(&[1, 2, 1]));
        let of = |node| placed.values().filter(|it| **it == node).count();
        assert_eq!([of(1), of(2), of(3)], [50, 100, 50]);
    }

    #[test]
    fn hashing_alone_spreads_by_weight() {
        let hosts = hosts(&[1, 3]);
        let wins = (0..=255u8).flat_map(|a| (0..16u8).map(move |b| IpAddr::from([10, a, b, 1])));
        let wins = wins.filter(|vip| score(*vip, &hosts[1]) > score(*vip, &hosts[0])).count();
        assert!((2950..3200).contains(&wins), "{wins} of 4096, expected 3072");
    }

    #[test]
    fn preferred_hosts_apply_when_a_vip_needs_a_new_owner() {
        let mut vips = vips(1);
        let vip = IpAddr::from([10, 0, 0, 0]);
        vips.get_mut(&vip).unwrap().prefer = vec!["n9".to_owned(), "n3".to_owned()];
        let hosts = hosts(&[1, 1, 0]);
        assert_eq!(fresh(&vips, &hosts)[&vip], 3, "weight 0 takes what it is preferred for");
        let holders = BTreeMap::from([(vip, 1)]);
        let placed = place(&vips, &holders, &BTreeMap::new(), &hosts);
        assert_eq!(placed[&vip], 1, "a preference alone is no reason to move");
        let placed = place(&vips, &holders, &BTreeMap::from([(vip, 2)]), &hosts);
        assert_eq!(placed[&vip], 2, "a move request moves the VIP");
        let placed = place(&vips, &holders, &BTreeMap::from([(vip, 9)]), &hosts);
        assert_eq!(placed[&vip], 1, "unless it cannot be met");
    }

    #[test]
    fn a_vip_is_assigned_only_to_hosts_that_know_it() {
        let (mut vips, mut hosts) = (vips(2), hosts(&[1, 1, 1]));
        let [a, b] = [0, 1].map(|n| IpAddr::from([10, 0, 0, n]));
        vips.get_mut(&b).unwrap().prefer = vec!["n1".to_owned()];
        let (first, second) = (BTreeSet::from([a]), BTreeSet::from([a, b]));
        hosts[0].vips = Some(&first);
        hosts[1].vips = Some(&second);
        hosts[2].vips = Some(&first);
        assert_eq!(fresh(&vips, &hosts)[&b], 2, "a preference does not help");
        let (holders, requested) = (BTreeMap::from([(b, 1)]), BTreeMap::from([(b, 3)]));
        assert_eq!(place(&vips, &holders, &requested, &hosts)[&b], 2, "nor does a move request");
        hosts.remove(1);
        assert_eq!(fresh(&vips, &hosts).get(&b), None);
        assert!(fresh(&vips, &hosts).contains_key(&a));
    }

    #[test]
    fn a_reserve_host_gets_and_keeps_otherwise_unassignable_vips() {
        let (vips, mut hosts) = (vips(6), hosts(&[1, 1, 1, 0]));
        (hosts[0].reserve, hosts[1].reserve) = (true, true);
        assert!(fresh(&vips, &hosts).values().all(|node| *node == 3));
        hosts.remove(2);
        let placed = fresh(&vips, &hosts);
        assert!(placed.len() == 6 && placed.values().all(|node| *node <= 2), "{placed:?}");
        hosts.push(Candidate { node: 5, name: "n5", weight: 1, vips: None, reserve: false });
        assert_eq!(place(&vips, &placed, &BTreeMap::new(), &hosts), placed, "no reason to move");
    }

    proptest! {
        #[test]
        fn loss_of_a_host_moves_its_vips_and_no_others(
            count in 1u8..40,
            weights in prop::collection::vec(1u32..5, 2..6),
            lost in any::<prop::sample::Index>(),
        ) {
            let (vips, all) = (vips(count), hosts(&weights));
            let before = fresh(&vips, &all);
            let lost = all[lost.index(all.len())].node;
            let rest: Vec<_> = all.iter().copied().filter(|it| it.node != lost).collect();
            let after = place(&vips, &before, &BTreeMap::new(), &rest);
            for (vip, node) in &before {
                if *node == lost {
                    prop_assert!(after[vip] != lost);
                } else {
                    prop_assert_eq!(after[vip], *node);
                }
            }
            // No VIP moves when the host returns.
            prop_assert_eq!(place(&vips, &after, &BTreeMap::new(), &all), after);
        }

        #[test]
        fn every_vip_is_assigned_and_no_host_exceeds_its_share(
            count in 1u8..60,
            weights in prop::collection::vec(0u32..5, 1..6),
        ) {
            let (vips, hosts) = (vips(count), hosts(&weights));
            let placed = fresh(&vips, &hosts);
            let sum: u64 = weights.iter().map(|it| u64::from(*it)).sum();
            if sum == 0 {
                prop_assert!(placed.is_empty());
            } else {
                prop_assert_eq!(placed.len(), vips.len());
                for host in &hosts {
                    let has = placed.values().filter(|it| **it == host.node).count() as u64;
                    prop_assert!(has <= (u64::from(count) * u64::from(host.weight)).div_ceil(sum));
                }
            }
        }

        #[test]
        fn vips_go_to_candidates_only(
            count in 1u8..20,
            weights in prop::collection::vec(0u32..3, 0..6),
            holders in prop::collection::vec(0u64..9, 0..20),
            requested in prop::collection::vec(0u64..9, 0..20),
        ) {
            let (vips, hosts) = (vips(count), hosts(&weights));
            let of = |nodes: &[u64]| vips.keys().copied().zip(nodes.iter().copied()).collect();
            let placed = place(&vips, &of(&holders), &of(&requested), &hosts);
            let able: BTreeSet<_> = hosts.iter().map(|it| it.node).collect();
            prop_assert!(placed.values().all(|node| able.contains(node)));
        }
    }
}
