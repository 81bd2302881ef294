//! An owner that cannot renew its Lease extends its own term. Its successors must know that, or find it out.

use super::faults::Fault::{ApiCut, ApiDown};
use super::faults::{ensure, set};
use super::host::Kind;
use super::network::Network;
use super::world::World;
use super::{Run, check, expect_overlap_within};
use crate::clock::{MS, SECOND};

/// Stops the API server, and runs for up to five seconds, until the owner extends its term. `meanwhile` is called every
/// millisecond.
fn run_until_kept(world: &mut World, owner: usize, meanwhile: impl Fn(&mut World)) {
    set(world, ApiDown, 0, true);
    world.run_for(SECOND);

    let confirmed_term = world.hosts[owner].fence;
    let end = world.time + 4 * SECOND;
    while world.hosts[owner].fence <= confirmed_term && world.time < end {
        meanwhile(world);
        world.run_for(MS);
    }
}

/// Freezes the owner's agent, and lets the others see its Lease expire.
fn expect_one_successor(world: &mut World, owner: usize) -> Result<(), String> {
    world.hosts[owner].frozen_until = world.time + 60 * SECOND;
    world.network.cuts.clear();
    set(world, ApiDown, 0, false);
    world.run_for(40 * SECOND);

    expect_overlap_within(world, 0)?;
    ensure(world.clients.moves == 1, || format!("no single move: {:?}", world.clients))
}

/// The owner's messages wait for their turn, and its agent freezes before it has announced that it keeps the Lease.
fn freeze_before_announcing(run: Run) -> Result<(), String> {
    let network = Network { is_routed: run.seed % 8 < 4, ..Network::default() };
    let mut world = run.start(&run.agents(), network);
    let owner = world.clients.owner.ok_or("no owner")?;

    run_until_kept(&mut world, owner, |world| {
        let now = world.hosts[owner].clock.now(world.time).boot;
        world.hosts[owner].starved_until = world.time + SECOND;
        let roster = world.roster.clone();
        world.hosts[owner].read(now, usize::MAX, &roster);
    });
    expect_one_successor(&mut world, owner)
}

/// All of the owner's messages are lost from its announcement on, and its agent freezes once it has extended its term.
fn freeze_after_lost_announcement(run: Run) -> Result<(), String> {
    let mut world = run.start(&run.agents(), Network { is_proxied: true, ..Network::default() });
    let owner = world.clients.owner.ok_or("no owner")?;

    // The renewal is overdue 4 s after the last one, which is when 10.7 s of the term are left.
    run_until_kept(&mut world, owner, |world| {
        let host = &world.hosts[owner];
        let left = host.fence.saturating_sub(host.clock.now(world.time).boot);
        if left.as_millis() < 10_750 {
            world.network.cuts.extend((0..world.hosts.len()).map(|other| (owner, other)));
        }
    });
    expect_one_successor(&mut world, owner)
}

/// Only the owner loses the API server, for a little longer than its Lease lasts, and then for good.
fn costly_owner_without_api(run: Run) -> Result<(), String> {
    let mut world = run.start(&run.agents(), Network { is_proxied: true, ..Network::default() });
    world.run_for(20 * SECOND);
    let owner = world.clients.owner.ok_or("no owner")?;

    set(&mut world, ApiCut, owner, true);
    world.run_for(17 * SECOND);
    set(&mut world, ApiCut, owner, false);
    world.run_for(30 * SECOND);
    ensure(world.clients.moves == 0, || format!("a needless move: {:?}", world.clients))?;

    set(&mut world, ApiCut, owner, true);
    world.run_for(35 * SECOND);
    let clients = &world.clients;
    ensure(clients.moves == 1 && clients.downtime < SECOND, || {
        format!("no handover: {clients:?}")
    })?;
    expect_overlap_within(&world, 0)
}

/// The owner does not hear that the other agent has the API server, so it never hands over by itself.
fn costly_owner_that_never_releases(run: Run) -> Result<(), String> {
    let network = Network { is_proxied: true, ..Network::default() };
    let mut world = run.start(&[Kind::Current; 2], network);
    let owner = world.clients.owner.ok_or("no owner")?;
    let other = 1 - owner;

    set(&mut world, ApiCut, owner, true);
    world.network.cuts.insert((other, owner));
    world.run_for(40 * SECOND);

    let holder = world.lease.as_ref().map(|(_, record)| &record.holder);
    ensure(holder == Some(&world.hosts[other].name), || format!("the Lease names {holder:?}"))
}

#[test]
fn an_owner_extends_its_term_only_after_it_has_said_so() {
    check(freeze_before_announcing);
}

#[test]
fn a_successor_waits_for_a_frozen_owner_that_still_answers() {
    check(freeze_after_lost_announcement);
}

#[test]
fn an_owner_whose_move_ends_connections_hands_over_by_itself() {
    check(costly_owner_without_api);
}

#[test]
fn an_owner_that_does_not_hand_over_loses_its_lease_all_the_same() {
    check(costly_owner_that_never_releases);
}
