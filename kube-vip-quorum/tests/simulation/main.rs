//! Deterministic simulation of `kube_vip_quorum::grant` under random faults, with virtual time and a minimal Raft.
//!
//! `KUBE_VIP_SIM_SCHEDULES` sets the number of schedules (default 400), and `KUBE_VIP_SIM_FIRST` the first seed
//! (default 1). `KUBE_VIP_SIM_SEED` runs a single seed and prints a trace.

mod host;
mod raft;
mod rng;
mod schedule;
mod world;

use std::env;

use rng::Rng;
use world::{Fault, MS, Mutation, World};

/// Time after the last fault within which every VIP must have an owner.
const MAX_RECOVERY_TIME: u64 = 2500 * MS;

fn number(variable: &str) -> Option<u64> {
    let value = env::var(variable).ok()?;
    Some(value.parse().unwrap_or_else(|_| panic!("{variable}: {value:?} is not a number")))
}

/// `KUBE_VIP_SIM_SCHEDULES`, or else `full`, of which a brief run has a fifth.
fn schedules(full: u64) -> u64 {
    let is_brief = env::var_os("KUBE_VIP_BRIEF").is_some_and(|value| !value.is_empty());
    number("KUBE_VIP_SIM_SCHEDULES").unwrap_or(if is_brief { full / 5 } else { full })
}

/// Runs one fault schedule. An error describes the violated invariant.
fn schedule(seed: u64, mutation: Option<Mutation>, trace: bool) -> (World, Result<(), String>) {
    let mut rng = Rng(seed);
    let hosts = rng.pick(&[3, 3, 4, 5]);
    let vips = rng.pick(&[1, 2, 3]);
    let mut world = World::new(rng.next(), hosts, vips, mutation);
    world.stalls = true;
    world.trace = trace.then(Vec::new);
    let end = rng.between(3000 * MS, 9000 * MS);
    for (at, fault) in schedule::random(&mut rng, hosts, end) {
        world.schedule(at, fault);
    }
    let result = check_recovery(&mut world, end);
    (world, result)
}

fn check_recovery(world: &mut World, end: u64) -> Result<(), String> {
    world.run(end)?;
    world.heal();
    // Wait for the longest downtime plus the recovery time.
    let settled = end + 1700 * MS + MAX_RECOVERY_TIME;
    world.run(settled)?;
    for step in 0..100 {
        for vip in world.vips().to_vec() {
            let owners = world.owners(vip);
            if owners.len() != 1 {
                let at = settled + step * 5 * MS;
                return Err(format!("{vip} has {} owners at {} ms", owners.len(), at / MS));
            }
        }
        world.run(settled + (step + 1) * 5 * MS)?;
    }
    Ok(())
}

#[test]
fn random_faults_never_cause_two_owners_and_ownership_recovers() {
    if let Some(seed) = number("KUBE_VIP_SIM_SEED") {
        let (world, result) = schedule(seed, None, true);
        for line in world.trace.into_iter().flatten() {
            println!("{line}");
        }
        result.unwrap();
        return;
    }
    let first = number("KUBE_VIP_SIM_FIRST").unwrap_or(1);
    for seed in first..first + schedules(400) {
        if let (_, Err(violation)) = schedule(seed, None, false) {
            panic!("{violation}; KUBE_VIP_SIM_SEED={seed} shows how");
        }
    }
}

#[test]
fn broken_variants_are_caught() {
    let variants = [
        Mutation::DeadlineIgnored,
        Mutation::LeaderNeedsNoQuorum,
        Mutation::VotersDoNotWithhold,
        Mutation::VotersForgetAtStart,
        Mutation::CountsFromTheAnswer,
    ];
    for mutation in variants {
        let caught = (1..=3000).find(|seed| {
            let (_, result) = schedule(*seed, Some(mutation), false);
            result.is_err_and(|why| why.starts_with("two owners"))
        });
        println!("{mutation:?}: two owners with seed {caught:?}");
        assert!(caught.is_some(), "{mutation:?} was not noticed");
    }
}

/// Isolates the owner, then transfers leadership within one lease. The successor has a majority but cannot reach the
/// owner.
fn succession(seed: u64, mutation: Option<Mutation>) -> Result<(), String> {
    let mut world = World::new(seed, 5, 1, mutation);
    world.run(2000 * MS)?;
    let leader = world.leader().ok_or("no leader after two seconds")?;
    let owner = (leader + 1) % 5;
    world.schedule(world.time, Fault::Move { vip: 0, to: owner });
    let cut = world.time + 500 * MS;
    world.run(cut)?;
    let length = 1500 * MS;
    let isolate = Fault::Isolate { machine: owner, inward: true, outward: true, length };
    world.schedule(cut, isolate);
    let stop = cut + world.rng.between(0, 120 * MS);
    world.schedule(stop, Fault::Stop { machine: leader, down: 5000 * MS });
    world.run(cut + 1000 * MS)
}

#[test]
fn a_named_successor_waits_for_its_predecessors_grants() {
    let broken = Some(Mutation::SuccessorMovesAtOnce);
    for seed in 1..=schedules(300) {
        succession(seed, None).unwrap_or_else(|why| panic!("seed {seed}: {why}"));
    }
    let caught = (1..=300)
        .any(|seed| succession(seed, broken).is_err_and(|why| why.starts_with("two owners")));
    assert!(caught, "a successor that moves at once was not noticed");
}

/// Sorted failover times in milliseconds after losing the owner, which is also the leader if `leader_too`.
fn outages(leader_too: bool) -> Vec<u64> {
    let mut outages: Vec<u64> = (1..=schedules(200))
        .map(|seed| {
            let mut world = World::new(seed * 7919 + u64::from(leader_too), 3, 1, None);
            let vip = world.vips()[0];
            let leader = |world: &World| world.leader().expect("a leader after two seconds");
            world.run(2000 * MS).unwrap();
            let to = if leader_too { leader(&world) } else { (leader(&world) + 1) % 3 };
            world.schedule(world.time, Fault::Move { vip: 0, to });
            let lost = world.time + 500 * MS + world.rng.between(0, 40 * MS);
            world.run(lost).unwrap();
            assert_eq!((world.owners(vip), leader(&world) == to), (vec![to], leader_too));
            world.schedule(lost, Fault::Reboot { machine: to, down: 60_000 * MS });
            while world.owners(vip).is_empty() || world.time == lost {
                world.run(world.time + MS).unwrap();
            }
            assert_ne!(world.owners(vip), [to]);
            (world.time - lost) / MS
        })
        .collect();
    outages.sort_unstable();
    outages
}

#[test]
fn lost_owner_is_replaced_in_time() {
    for leader_too in [false, true] {
        let outages = outages(leader_too);
        let at = |percent: usize| outages[(outages.len() * percent / 100).min(outages.len() - 1)];
        println!(
            "owner lost, leader {}: median {} ms, p90 {} ms, p99 {} ms, max {} ms",
            if leader_too { "too" } else { "not" },
            at(50),
            at(90),
            at(99),
            at(100)
        );
        assert!(at(50) <= 350 && at(99) <= 500);
    }
}
