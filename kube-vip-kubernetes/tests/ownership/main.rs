//! Service addresses under changing Services, election modes and faults, in virtual time.
//!
//! `KUBE_VIP_SIM_SCHEDULES` sets the number of random schedules (2,000); `KUBE_VIP_SIM_SEED` traces one of them.

mod agent;
mod api;
#[path = "../simulation/clock.rs"]
mod clock;
mod config;
mod port;
#[path = "../../../kube-vip-quorum/tests/simulation/rng.rs"]
mod rng;
mod scenarios;
mod server;
mod succession;
mod world;

use std::env;
use std::net::IpAddr;

use agent::Version;
use clock::{MS, SECOND};
use config::Mode;
use server::{Service, lease_of};
use world::{NODES, World};

const LONGEST_FAULT: u64 = 45 * SECOND;
/// A late request, then a Lease's expiry, then that of a claim whose Lease was deleted.
const RECOVERY: u64 = 70 * SECOND;

fn address(number: u8) -> IpAddr {
    [10, 0, 0, number].into()
}

fn number(variable: &str) -> Option<u64> {
    let value = env::var(variable).ok()?;
    Some(value.parse().unwrap_or_else(|_| panic!("{variable}: {value:?} is not a number")))
}

/// `modes` are the old and the new mode of a rolling update, which may be rolled back on any node.
fn schedule(world: &mut World, version: Version, modes: [Mode; 2]) -> Result<(), String> {
    const NAMES: [char; 3] = ['a', 'b', 'c'];
    (world.is_lossy, world.collects) = (world.rng.permille(700), world.rng.permille(500));
    (0..NODES).for_each(|node| world.start(node, version, modes[0]));
    for _ in 0..30 {
        let rng = &mut world.rng;
        let (node, name, mode) =
            (rng.between(0, NODES as u64) as usize, rng.pick(&NAMES), rng.pick(&modes));
        let until = world.time + rng.between(MS, LONGEST_FAULT);
        let longest_pause = rng.pick(&[50 * MS, SECOND, 15 * SECOND]);
        let pause = rng.between(0, longest_pause);
        match rng.between(0, 18) {
            0..=4 => {
                let addresses = rng
                    .pick(&[&[1][..], &[1], &[2], &[1, 2], &[]])
                    .iter()
                    .copied()
                    .map(address)
                    .collect();
                let (forced, lease) =
                    (rng.permille(500), rng.permille(150).then(|| rng.pick(&NAMES)));
                world.apply(Service { name, addresses, forced, lease });
            }
            5 | 6 => world.delete(name),
            7..=10 => world.start(node, version, mode),
            11 => world.stop(node)?,
            12 => world.kill(node),
            13 => world.nodes[node].cut_until = until,
            14 if world.nodes[node].frozen_until < world.time => {
                world.nodes[node].frozen_until = until;
            }
            15 => world.nodes[node].silent_until = [until; 2],
            16 => world.nodes[node].silent_until[rng.pick(&[0, 1])] = until,
            // As when a namespace is deleted. The released rule does not claim to survive that.
            _ if version == Version::Current => {
                let lease = if rng.permille(800) { lease_of(name) } else { mode.shared().first };
                world.delete_lease(lease);
            }
            _ => {}
        }
        world.run(pause)?;
    }
    // The modes may stay mixed, and nodes down.
    world.is_lossy = false;
    world.start(0, version, modes[1]);
    let faults = world
        .nodes
        .iter()
        .flat_map(|it| it.silent_until.into_iter().chain([it.cut_until, it.frozen_until]));
    world.run(faults.fold(world.time, u64::max) - world.time + RECOVERY)?;
    expect_owners(world)
}

fn expect_owners(world: &World) -> Result<(), String> {
    for address in [1, 2].map(address) {
        let is_wanted = world.server.services.iter().any(|it| it.addresses.contains(&address));
        let owners = world.owners(&address).count();
        if owners != usize::from(is_wanted) {
            return Err(format!(
                "{owners} owners of {address} after recovery:\n{}",
                world.server.registry.1
            ));
        }
    }
    Ok(())
}

#[test]
fn random_schedules_never_have_two_owners_and_recover() {
    let only = number("KUBE_VIP_SIM_SEED");
    let last = only.or_else(|| number("KUBE_VIP_SIM_SCHEDULES")).unwrap_or(2000);
    let mut writes = 0;
    for seed in only.unwrap_or(1)..=last {
        let mut world = World::new(seed);
        world.traces = only.is_some();
        let modes = [(); 2].map(|()| {
            if world.rng.permille(400) { Mode::PerService } else { world.rng.pick(&Mode::ALL) }
        });
        if let Err(violation) = schedule(&mut world, Version::Current, modes) {
            panic!("{modes:?}: {violation}\nKUBE_VIP_SIM_SEED={seed} prints the trace");
        }
        writes += world.server.registry.0;
    }
    println!("{writes} registry writes");
}

#[test]
fn random_schedules_find_two_owners_under_the_released_rule() {
    for modes in [[Mode::PerService; 2], [Mode::Shared(1), Mode::PerService]] {
        let results =
            (1..=100).map(|seed| schedule(&mut World::new(seed), Version::Released, modes));
        let overlaps =
            results.filter_map(Result::err).filter(|it| it.starts_with("two owners")).count();
        println!("{modes:?}: {overlaps} of 100 schedules overlap");
        assert!(overlaps > 0);
    }
}
