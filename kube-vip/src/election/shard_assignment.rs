//! Assigns Service Leases to hosts. No I/O.
//!
//! Each host decides independently, from the current holders and the eligible hosts. If their views differ, a Lease
//! moves late or once more; the API server still guarantees a single holder.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use kube_vip_kubernetes::Participation;

use crate::plan;

/// A Lease's name and holder.
pub(super) type Held<'a> = (&'a str, Option<&'a str>);

/// Decides whether `host` takes, waits for or leaves each of the Leases over which Service addresses are sharded. The
/// shards are spread evenly over the `eligible` hosts, with as few moves as possible.
pub(super) fn shard_participations<'a>(
    host: &str,
    eligible: &BTreeSet<&'a str>,
    leases: &[Held<'a>],
) -> Vec<Participation> {
    let targets = target_hosts(eligible, leases);
    // Caches, for each holder, the host that each shard would go to if that holder failed.
    let mut targets_after_failure = BTreeMap::new();

    let mut participations = Vec::new();
    for (index, &(_name, holder)) in leases.iter().enumerate() {
        // If another host holds the shard and should keep it, what matters is who takes over when that host fails.
        let mut target = targets[index];
        if let Some(holder) = holder
            && holder != host
            && target == Some(holder)
        {
            let failover_targets = targets_after_failure
                .entry(holder)
                .or_insert_with(|| target_hosts_without(holder, eligible, leases));
            target = failover_targets[index];
        }

        // Without a target, no host but perhaps the holder is eligible. All compete then, so that a free shard still
        // gets a holder.
        let should_compete = target.is_none_or(|target| target == host);
        participations.push(participation(host, holder, should_compete));
    }
    participations
}

/// The host that should hold each Lease once the host `failed` is gone.
fn target_hosts_without<'a>(
    failed: &str,
    eligible: &BTreeSet<&'a str>,
    leases: &[Held<'a>],
) -> Vec<Option<&'a str>> {
    let mut others = eligible.clone();
    others.remove(failed);
    target_hosts(&others, leases)
}

/// Decides whether `host` competes for the Lease of a single Service, given its name and holder. If it should not, it
/// releases a Lease that it holds, and otherwise gives others a head start.
///
/// Among the `eligible` hosts, those in `pod_nodes`, which have the Service's Pods, are preferred.
pub(super) fn service_lease_participation<'a>(
    host: &str,
    eligible: &BTreeSet<&'a str>,
    (lease, holder): Held<'a>,
    pod_nodes: Option<&BTreeSet<String>>,
) -> Participation {
    // The holder releases the Lease if it is not eligible, or if it has no Pod while an eligible host has one.
    if holder == Some(host) {
        let should_yield_to_pod =
            !has_pod(pod_nodes, host) && eligible.iter().any(|other| has_pod(pod_nodes, other));
        let is_suited = !should_yield_to_pod && eligible.contains(host);
        // If no host is eligible, a release would leave the Lease without a holder.
        let should_compete = is_suited || eligible.is_empty();
        return participation(host, holder, should_compete);
    }

    // Only one successor competes without delay when the Lease becomes free, to avoid conflicting API writes. If none
    // is eligible, all hosts do.
    let others = eligible.iter().copied().filter(|other| Some(*other) != holder);
    let successor =
        others.max_by_key(|other| (has_pod(pod_nodes, other), tie_breaker(lease, other)));
    let should_compete = successor.is_none_or(|successor| successor == host);
    participation(host, holder, should_compete)
}

fn has_pod(pod_nodes: Option<&BTreeSet<String>>, host: &str) -> bool {
    pod_nodes.is_some_and(|hosts| hosts.contains(host))
}

/// Turns the decision whether `host` should compete for a Lease into an action. If it should not, it releases a Lease
/// that it holds, and otherwise gives the other hosts a head start.
fn participation(host: &str, holder: Option<&str>, should_compete: bool) -> Participation {
    if should_compete {
        Participation::Takes
    } else if holder == Some(host) {
        Participation::Leaves
    } else {
        Participation::Waits
    }
}

/// The host that should hold each of the `leases`, so that they are spread evenly over the `eligible` hosts with few
/// moves. The entries are `None` if no host is eligible.
fn target_hosts<'a>(eligible: &BTreeSet<&'a str>, leases: &[Held<'a>]) -> Vec<Option<&'a str>> {
    let mut lease_counts: BTreeMap<&str, usize> = eligible.iter().map(|host| (*host, 0)).collect();

    // Eligible holders keep their Leases.
    let mut targets = Vec::new();
    for (_name, holder) in leases {
        let target = holder.filter(|holder| eligible.contains(holder));
        if let Some(host) = target {
            *lease_counts.entry(host).or_default() += 1;
        }
        targets.push(target);
    }

    // Each other Lease goes to the host with the fewest.
    for (target, (name, _holder)) in targets.iter_mut().zip(leases) {
        if target.is_none()
            && let Some(host) = least_loaded(&lease_counts, name)
        {
            *target = Some(host);
            *lease_counts.entry(host).or_default() += 1;
        }
    }

    // Leases move from the most to the least loaded host until the counts are even.
    while let Some((from, to)) = find_imbalance(&lease_counts) {
        move_one_lease(&mut targets, leases, from, to);
        *lease_counts.entry(from).or_default() -= 1;
        *lease_counts.entry(to).or_default() += 1;
    }
    targets
}

/// Reassigns one Lease from the host `from` to the host `to`. `targets` has the host of each of the `leases`. A hash
/// selects the Lease, so that all hosts choose the same one.
fn move_one_lease<'a>(
    targets: &mut [Option<&'a str>],
    leases: &[Held<'a>],
    from: &'a str,
    to: &'a str,
) {
    let movable = targets.iter_mut().zip(leases).filter(|(target, _)| **target == Some(from));
    let chosen = movable.max_by_key(|(_, (name, _holder))| tie_breaker(name, to));
    if let Some((target, _)) = chosen {
        *target = Some(to);
    }
}

/// The host with the fewest Leases. A hash of `lease` and the host breaks a tie.
fn least_loaded<'a>(lease_counts: &BTreeMap<&'a str, usize>, lease: &str) -> Option<&'a str> {
    let (host, _) = lease_counts
        .iter()
        .min_by_key(|(host, count)| (**count, Reverse(tie_breaker(lease, host))))?;
    Some(host)
}

/// The most and the least loaded host, if they differ by at least two Leases.
fn find_imbalance<'a>(lease_counts: &BTreeMap<&'a str, usize>) -> Option<(&'a str, &'a str)> {
    let (&most, &largest) = lease_counts.iter().max_by_key(|(_, count)| **count)?;
    let (&least, &smallest) = lease_counts.iter().min_by_key(|(_, count)| **count)?;
    if largest >= smallest + 2 { Some((most, least)) } else { None }
}

/// Pseudo-random tie-breaker that is identical on all hosts.
fn tie_breaker(lease: &str, host: &str) -> u64 {
    plan::seed(format!("{lease} {host}").as_bytes())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HOSTS: [&str; 6] = ["n1", "n2", "n3", "n4", "n5", "n6"];
    const LEASES: [&str; 12] = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"];

    type Holders = Vec<Option<&'static str>>;

    fn held(holders: &Holders) -> Vec<Held<'static>> {
        LEASES.into_iter().zip(holders.iter().copied()).collect()
    }

    /// The non-holder that would acquire a Lease. Asserts that there is at most one.
    fn taker(able: &BTreeSet<&'static str>, holders: &Holders, at: usize) -> Option<&'static str> {
        let takes = |host: &&&str| {
            holders[at] != Some(**host)
                && shard_participations(host, able, &held(holders))[at] == Participation::Takes
        };
        let takers: Vec<_> = able.iter().filter(takes).collect();
        assert!(takers.len() <= 1, "{takers:?} race for {}", LEASES[at]);
        takers.first().map(|host| **host)
    }

    /// Runs one round on all hosts, and returns how many Leases moved.
    fn turn(able: &BTreeSet<&'static str>, holders: &mut Holders) -> usize {
        let before = holders.clone();
        for (at, holder) in before.iter().enumerate() {
            let stays = holder.is_some_and(|host| {
                shard_participations(host, able, &held(&before))[at] != Participation::Leaves
            });
            if !stays {
                holders[at] = taker(able, &before, at);
            }
        }
        before.iter().zip(holders.iter()).filter(|(old, new)| old != new).count()
    }

    fn shares(able: &BTreeSet<&'static str>, holders: &Holders) -> (usize, usize) {
        let has = |host: &&str| holders.iter().filter(|it| **it == Some(*host)).count();
        let all: Vec<_> = able.iter().map(has).collect();
        (all.iter().min().copied().unwrap(), all.iter().max().copied().unwrap())
    }

    fn holders() -> impl Strategy<Value = Holders> {
        let holder =
            prop_oneof![1 => Just(None), 4 => prop::sample::select(&HOSTS[..]).prop_map(Some)];
        prop::collection::vec(holder, 1..LEASES.len())
    }

    fn able() -> impl Strategy<Value = BTreeSet<&'static str>> {
        prop::sample::subsequence(&HOSTS[..], 1..=HOSTS.len())
            .prop_map(|it| it.into_iter().collect())
    }

    proptest! {
        #[test]
        fn one_round_balances_the_shards_and_the_next_moves_none(mut holders in holders(), able in able()) {
            turn(&able, &mut holders);
            prop_assert!(holders.iter().all(|it| it.is_some_and(|host| able.contains(host))));
            let (least, most) = shares(&able, &holders);
            prop_assert!(most - least <= 1, "{holders:?}");
            prop_assert_eq!(turn(&able, &mut holders), 0);
        }

        #[test]
        fn only_the_shards_of_a_lost_host_move(
            mut holders in holders(),
            able in able().prop_filter("at least one host remains", |able| able.len() > 1),
            lost in any::<prop::sample::Index>(),
        ) {
            turn(&able, &mut holders);
            let lost = *lost.get(&able.iter().copied().collect::<Vec<_>>());
            let before = holders.clone();
            let mut left = able.clone();
            left.remove(lost);
            for at in 0..before.len() {
                if before[at] == Some(lost) {
                    // The successor is chosen before the hosts notice the holder's failure.
                    holders[at] = taker(&able, &before, at);
                    prop_assert!(holders[at].is_some_and(|host| left.contains(host)));
                }
            }
            prop_assert_eq!(turn(&left, &mut holders), 0);
            // When the host returns, at most its share of the Leases moves.
            prop_assert!(turn(&able, &mut holders) <= holders.len().div_ceil(able.len()));
        }
    }

    #[test]
    fn a_host_that_avoids_ownership_releases_shards_that_others_can_take() {
        let leases = [("a", Some("n1")), ("b", None)];
        let others = BTreeSet::from(["n2"]);
        assert_eq!(
            shard_participations("n1", &others, &leases),
            [Participation::Leaves, Participation::Waits]
        );
        assert_eq!(
            shard_participations("n2", &others, &leases),
            [Participation::Takes, Participation::Takes]
        );
        assert_eq!(
            shard_participations("n1", &BTreeSet::new(), &leases),
            [Participation::Takes, Participation::Takes]
        );
        assert_eq!(
            service_lease_participation("n1", &others, ("a", Some("n1")), None),
            Participation::Leaves
        );
        assert_eq!(
            service_lease_participation("n1", &BTreeSet::new(), ("a", Some("n1")), None),
            Participation::Takes
        );
    }

    #[test]
    fn a_service_lease_prefers_a_host_near_the_service() {
        let able = BTreeSet::from(["n1", "n2"]);
        let near = BTreeSet::from(["n2".to_owned()]);
        let of = |host, near| service_lease_participation(host, &able, ("a", Some("n1")), near);
        assert_eq!(
            [of("n1", Some(&near)), of("n2", Some(&near))],
            [Participation::Leaves, Participation::Takes]
        );
        let away = BTreeSet::from(["n9".to_owned()]);
        assert_eq!([of("n1", Some(&away)), of("n2", Some(&away))], [Participation::Takes; 2]);
        assert_eq!([of("n1", None), of("n2", None)], [Participation::Takes; 2]);
    }

    #[test]
    fn service_leases_have_one_candidate_each_and_spread_evenly() {
        let able = BTreeSet::from(["n1", "n2", "n3"]);
        for (holder, takers) in [(None, &["n1", "n2", "n3"][..]), (Some("n1"), &["n2", "n3"])] {
            let mut taken: BTreeMap<_, usize> = BTreeMap::new();
            for number in 0..300 {
                let name = format!("kubevip-s{number}");
                let takes = |host: &&&str| {
                    service_lease_participation(host, &able, (name.as_str(), holder), None)
                        == Participation::Takes
                };
                let all: Vec<_> = takers.iter().filter(takes).collect();
                assert_eq!(all.len(), 1, "{all:?} race for {name}");
                *taken.entry(*all[0]).or_insert(0) += 1;
            }
            let even = 300 / takers.len();
            assert!(taken.values().all(|has| has.abs_diff(even) < even / 3), "{taken:?}");
        }
    }
}
