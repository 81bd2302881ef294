//! Simulates Lease candidates competing with each other and with a model of client-go, under random faults.
//!
//! `KUBE_VIP_SIM_SCHEDULES` sets the number of schedules (10,000); `KUBE_VIP_SIM_SEED` traces one of them.

mod client_go;
mod clock;
mod outage;
#[expect(dead_code, reason = "the quorum's simulation uses the rest")]
#[path = "../../../kube-vip-quorum/tests/simulation/rng.rs"]
mod rng;
mod world;

use std::env;

use clock::{MS, SECOND};
use rng::Rng;
use world::{Fault, Mutation, World};

/// The recovery time after the last fault: a lease duration, plus the time that a restarted client-go needs to
/// observe its expiry, plus a retry period.
const BOUND: u64 = 40 * SECOND;

fn number(variable: &str) -> Option<u64> {
    let value = env::var(variable).ok()?;
    Some(value.parse().unwrap_or_else(|_| panic!("{variable}: {value:?} is not a number")))
}

/// `KUBE_VIP_SIM_SCHEDULES`, or else `full`, of which a brief run has a fifth.
fn schedules(full: u64) -> u64 {
    let is_brief = env::var_os("KUBE_VIP_BRIEF").is_some_and(|value| !value.is_empty());
    number("KUBE_VIP_SIM_SCHEDULES").unwrap_or(if is_brief { full / 5 } else { full })
}

fn fault(rng: &mut Rng, hosts: usize) -> Fault {
    let host = rng.between(0, hosts as u64) as usize;
    let length = if rng.permille(300) { 3 * SECOND } else { 40 * SECOND };
    let length = rng.between(10 * MS, length);
    match rng.between(0, 12) {
        0..=2 => Fault::Cut { host, length },
        3 | 4 => Fault::Freeze { host, length },
        5 | 6 => Fault::Kill { host, down: length / 4 },
        7 | 8 => Fault::Release { host, length },
        9 => Fault::Away { length },
        10 => Fault::StepWall { host, by: rng.between(0, 7200) as i64 * 1_000_000 - 3_600_000_000 },
        _ => Fault::Label,
    }
}

/// One schedule; an error tells what was violated.
fn schedule(seed: u64, mutation: Option<Mutation>, trace: bool) -> (World, Result<(), String>) {
    let mut rng = Rng(seed);
    let (ours, client_go) = (rng.between(1, 4) as usize, rng.between(0, 3) as usize);
    let mut world = World::new(rng.next(), ours, client_go, mutation);
    world.trace = trace.then(Vec::new);
    let end = rng.between(100 * SECOND, 400 * SECOND);
    let mut at = 5 * SECOND;
    while at < end {
        world.fault(at, fault(&mut rng, ours + client_go));
        at += rng.between(10 * MS, 20 * SECOND);
    }
    let result = check_recovery(&mut world, end);
    (world, result)
}

fn check_recovery(world: &mut World, end: u64) -> Result<(), String> {
    world.run(end)?;
    world.heal();
    // 40 s is the longest fault.
    let settled = end + 40 * SECOND + BOUND;
    world.run(settled)?;
    for step in 1..=200 {
        let owners = world.owners();
        if owners.len() != 1 {
            return Err(format!(
                "owners {} s after the faults: {owners:?}",
                (world.time - end) / SECOND
            ));
        }
        world.run(settled + step * 100 * MS)?;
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
    let (mut changes, mut wronged) = (0, 0);
    let schedules = schedules(10_000);
    for seed in 1..=schedules {
        let (world, result) = schedule(seed, None, false);
        if let Err(violation) = result {
            panic!("{violation}; KUBE_VIP_SIM_SEED={seed} shows how");
        }
        changes += world.changes;
        wronged += world.wronged;
    }
    println!("{changes} holder changes; client-go released another host's Lease {wronged} times");
    assert!(u64::from(changes) > schedules);
}

/// Candidates that saw the deleted record wait for it to expire.
#[test]
fn deleting_the_lease_of_a_partitioned_owner_causes_no_second_owner() {
    for seed in 1..=schedules(1000) {
        let mut rng = Rng(seed);
        let mut world = World::new(rng.next(), 3, 0, None);
        world.rough = false;
        for round in 1..10 {
            let (at, host) = (round * 60 * SECOND, rng.between(0, 3) as usize);
            let length = rng.between(MS, 25 * SECOND);
            world.fault(at, Fault::Cut { host, length });
            world.fault(at + rng.between(0, 20 * SECOND), Fault::Delete);
        }
        let result = check_recovery(&mut world, 620 * SECOND);
        result.unwrap_or_else(|why| panic!("seed {seed}: {why}"));
    }
}

/// After a long pause, client-go releases a Lease that it has already lost.
#[test]
fn a_release_by_a_non_holder_is_ignored() {
    let mut wronged = 0;
    for seed in 1..=schedules(300) {
        let mut rng = Rng(seed);
        let mut world = World::new(rng.next(), 3, 1, None);
        world.rough = false;
        for round in 1..10 {
            let at = round * 80 * SECOND;
            let length = rng.between(15 * SECOND, 22 * SECOND);
            world.fault(at, Fault::Freeze { host: 3, length });
            // Let client-go acquire the Lease again.
            for host in 0..3 {
                world.fault(at + 50 * SECOND, Fault::Release { host, length: 10 * SECOND });
            }
        }
        let result = check_recovery(&mut world, 820 * SECOND);
        result.unwrap_or_else(|why| panic!("seed {seed}: {why}"));
        wronged += world.wronged;
    }
    assert!(wronged > 300, "{wronged}");
}

#[test]
fn broken_variants_are_caught() {
    let variants = [
        Mutation::DeadlineIgnored,
        Mutation::CountsFromTheAnswer,
        Mutation::TimeStandsStill,
        Mutation::WithdrawalForgotten,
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
