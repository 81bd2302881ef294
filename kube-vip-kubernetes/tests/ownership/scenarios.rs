//! Fixed sequences with random timing.

use crate::agent::Version::{self, Current, Go, Released};
use crate::clock::{MS, SECOND};
use crate::config::Mode::{self, PerService, Shared};
use crate::server::{Service, lease_of};
use crate::world::{NODES, World};
use crate::{RECOVERY, address, expect_owners};

type Outcome = Result<(), String>;

const SEEDS: u64 = 20;

fn service(name: char) -> Service {
    Service { name, addresses: vec![address(1)], forced: true, lease: None }
}

/// Node 0 owns the address through Service `a`.
fn boot(world: &mut World, versions: [Version; NODES], mode: Mode) -> Outcome {
    world.apply(service('a'));
    versions.into_iter().enumerate().try_for_each(|(node, version)| {
        world.start(node, version, mode);
        world.run(3 * SECOND)
    })
}

fn replace(world: &mut World) {
    world.delete('a');
    world.apply(service('b'));
}

fn roll(world: &mut World, version: Version, mode: Mode) -> Outcome {
    [1, 0, 2].into_iter().try_for_each(|node| {
        world.stop(node)?;
        world.start(node, version, mode);
        world.run(40 * SECOND)?;
        expect_owners(world)
    })
}

fn failures(scenario: impl Fn(&mut World) -> Outcome) -> Vec<String> {
    let run = |seed| {
        let mut world = World::new(seed);
        scenario(&mut world)
            .and_then(|()| world.run(RECOVERY))
            .and_then(|()| expect_owners(&world))
            .err()
    };
    (1..=SEEDS).filter_map(run).collect()
}

#[track_caller]
fn assert_safe(scenario: impl Fn(&mut World) -> Outcome) {
    assert_eq!(failures(scenario).first(), None);
}

#[track_caller]
fn assert_fixed(scenario: impl Fn(&mut World, Version) -> Outcome) {
    let released = failures(|world| scenario(world, Released));
    assert!(released.iter().any(|it| it.starts_with("two owners")), "not reproduced: {released:?}");
    for collects in [false, true] {
        assert_safe(|world| {
            world.collects = collects;
            scenario(world, Current)
        });
    }
}

#[test]
fn both_rules_survive_a_replacement_while_the_owner_is_cut_off() {
    for version in [Released, Current] {
        assert_safe(|world| {
            boot(world, [version; NODES], PerService)?;
            world.nodes[0].cut_until = world.time + 40 * SECOND;
            replace(world);
            Ok(())
        });
    }
}

#[test]
fn rolling_update_enables_svc_election() {
    assert_fixed(|world, version| {
        boot(world, [version; NODES], Shared(1))?;
        roll(world, version, PerService)
    });
}

#[test]
fn owner_with_silent_watches_keeps_renewing() {
    assert_fixed(|world, version| {
        boot(world, [version; NODES], PerService)?;
        world.nodes[0].silent_until = [world.time + 290 * SECOND; 2];
        replace(world);
        world.run(290 * SECOND)
    });
}

#[test]
fn successor_starts_after_the_replacement() {
    assert_fixed(|world, version| {
        boot(world, [version; NODES], PerService)?;
        [1, 2].into_iter().try_for_each(|node| world.stop(node))?;
        world.nodes[0].cut_until = world.time + 40 * SECOND;
        replace(world);
        world.start(1, version, PerService);
        Ok(())
    });
}

#[test]
fn waiting_successor_is_stopped() {
    assert_fixed(|world, version| {
        boot(world, [version; NODES], PerService)?;
        world.nodes[0].cut_until = world.time + 40 * SECOND;
        replace(world);
        world.run(3 * SECOND)?;
        let lease = world.server.lease(&lease_of('b')).ok_or("no successor")?;
        world.stop(if lease.record.holder == "n1" { 1 } else { 2 })
    });
}

#[test]
fn go_agent_joins_at_a_shared_address() {
    assert_fixed(|world, version| {
        ['a', 'b'].into_iter().for_each(|name| world.apply(service(name)));
        boot(world, [version, Go, version], PerService)
    });
}

#[test]
fn every_rolling_change_of_mode_ends_without_registry_traffic() {
    for (old, new) in Mode::ALL.into_iter().flat_map(|old| Mode::ALL.map(|new| (old, new))) {
        assert_safe(|world| {
            boot(world, [Current; NODES], old)?;
            roll(world, Current, new)?;
            world.claim_requests = 0;
            world.run(60 * SECOND)?;
            assert_eq!(world.claim_requests, 0, "{old:?} to {new:?}");
            Ok(())
        });
    }
}

#[test]
fn upgrade_from_legacy_agents_may_change_the_mode() {
    let modes = [Shared(1), PerService];
    for (old, new) in modes.into_iter().flat_map(|old| modes.map(|new| (old, new))) {
        for version in [Released, Go] {
            assert_safe(|world| {
                boot(world, [version; NODES], old)?;
                roll(world, Current, new)
            });
        }
    }
}

#[test]
fn claims_from_before_a_rollback_are_not_inherited() {
    assert_safe(|world| {
        boot(world, [Current; NODES], PerService)?;
        [2, 1, 0].into_iter().try_for_each(|node| world.stop(node))?;
        boot(world, [Go; NODES], Shared(1))?;
        roll(world, Current, PerService)
    });
}

#[test]
fn failover_takes_one_read_and_one_write() {
    assert_safe(|world| {
        boot(world, [Current; NODES], Shared(1))?;
        world.run(5 * SECOND)?;
        world.kill(0);
        world.claim_requests = 0;
        world.run(16 * SECOND)?;
        assert_eq!(world.claim_requests, 2);
        expect_owners(world)
    });
}

#[test]
fn link_probe_finds_a_legacy_owner_of_a_deleted_service() {
    assert_safe(|world| {
        world.answers_probes = true;
        boot(world, [Released, Current, Current], PerService)?;
        world.nodes[0].silent_until = [world.time + 290 * SECOND; 2];
        replace(world);
        world.run(290 * SECOND)
    });
}

#[test]
fn owner_keeps_a_shared_address_when_its_oldest_service_is_deleted() {
    assert_safe(|world| {
        world.collects = true;
        boot(world, [Current; NODES], PerService)?;
        world.apply(service('b'));
        world.run(5 * SECOND)?;
        world.delete('a');
        (0..5000).try_for_each(|_| world.run(MS).and_then(|()| expect_owners(world)))
    });
}
