//! Short faults must move no address if that costs connections, and must not keep a dead owner from being replaced.

use super::faults::Fault::{ApiDown, Drain, Partition, PowerLoss};
use super::faults::{ensure, set};
use super::network::{Network, Ping};
use super::world::World;
use super::{Run, check, expect_overlap_within};
use crate::clock::{MS, SECOND};

fn proxied() -> Network {
    Network { is_proxied: true, ..Network::default() }
}

/// Cuts a host off for up to two seconds, and then lets it run.
fn silence(world: &mut World, host: usize) {
    let length = world.rng.between(100 * MS, 2 * SECOND);
    set(world, Partition, host, true);
    world.run_for(length);

    let pause = world.rng.between(SECOND, 5 * SECOND);
    set(world, Partition, host, false);
    world.run_for(pause);
}

fn expect_no_move(world: &World) -> Result<(), String> {
    ensure(world.clients.moves == 0, || format!("a needless move: {:?}", world.clients))?;
    expect_overlap_within(world, 0)
}

pub(super) fn short_silences(run: Run) -> Result<(), String> {
    let mut world = run.start(&run.agents(), proxied());
    set(&mut world, ApiDown, 0, run.seed % 8 < 4);
    for _ in 0..8 {
        let host = world.rng.between(0, world.hosts.len() as u64) as usize;
        silence(&mut world, host);
    }
    expect_no_move(&world)
}

/// The failover delay of three seconds must hold even if probes cannot tell when the silence began.
fn long_silences_of_owner(run: Run, ping: Ping) -> Result<(), String> {
    let mut world = run.start(&run.agents(), proxied());
    world.network.ping = ping;
    let owner = world.clients.owner.ok_or("no owner")?;

    for _ in 0..4 {
        // The owner renews its Lease meanwhile, or it would be deposed for lacking the API server.
        let pause = world.rng.between(15 * SECOND, 16 * SECOND);
        world.run_for(pause);

        set(&mut world, Partition, owner, true);
        world.run_for(2700 * MS);
        set(&mut world, Partition, owner, false);
    }
    world.run_for(5 * SECOND);
    expect_no_move(&world)
}

/// The second side of the link has a client, which the standby still hears.
pub(super) fn standby_among_strangers(run: Run) -> Result<(), String> {
    let mut world = run.start(&run.agents(), Network::default());
    let standby = (world.clients.owner.ok_or("no owner")? + 1) % world.hosts.len();
    for _ in 0..4 {
        silence(&mut world, standby);
    }
    expect_no_move(&world)
}

/// Without a gateway, the standby takes over on its side, and must give way when it returns.
fn long_cut_of_standby(run: Run) -> Result<(), String> {
    let network = if run.seed % 16 < 8 { proxied() } else { Network::default() };
    let mut world = run.start(&run.agents(), Network { lacks_gateway: true, ..network });
    set(&mut world, ApiDown, 0, run.seed % 8 < 4);
    let standby = (world.clients.owner.ok_or("no owner")? + 1) % world.hosts.len();
    for _ in 0..3 {
        let length = world.rng.between(5 * SECOND, 40 * SECOND);
        set(&mut world, Partition, standby, true);
        world.run_for(length);
        ensure(world.hosts[standby].answers(world.time), || "its side is not served".to_owned())?;

        set(&mut world, Partition, standby, false);
        world.run_for(10 * SECOND);
    }

    let clients = &world.clients;
    ensure((clients.moves, clients.downtime) == (0, 0), || {
        format!("a needless move: {clients:?}")
    })?;
    expect_overlap_within(&world, 300 * MS)
}

fn death(run: Run, network: Network, is_api_down: bool, limit: u64) -> Result<(), String> {
    let mut world = run.start(&run.agents(), network);
    let owner = world.clients.owner.ok_or("no owner")?;
    set(&mut world, ApiDown, 0, is_api_down);
    set(&mut world, PowerLoss, owner, true);
    world.run_for(10 * SECOND);

    let clients = &world.clients;
    ensure(clients.downtime < limit && clients.moves == 1, || format!("{clients:?}"))
}

fn restored_lease(run: Run) -> Result<(), String> {
    let mut world = run.start(&run.agents(), Network::default());
    let (_, backup) = world.lease.clone().ok_or("no Lease")?;
    let earlier = world.clients.owner.ok_or("no owner")?;
    for is_on in [true, false] {
        set(&mut world, Drain, earlier, is_on);
        world.run_for(5 * SECOND);
    }

    world.clients.moves = 0;
    world.clients.downtime = 0;
    world.lease = world.lease.take().map(|(version, _)| (version + 1, backup));
    world.run_for(20 * SECOND);

    let (_, record) = world.lease.as_ref().ok_or("no Lease")?;
    ensure(record.holder != world.hosts[earlier].name, || "the record is outdated".to_owned())?;
    ensure(world.clients.downtime == 0, || format!("a gap: {:?}", world.clients))?;
    expect_no_move(&world)
}

#[test]
fn a_silence_of_two_seconds_moves_no_proxied_address() {
    check(short_silences);
}

#[test]
fn the_failover_delay_holds_if_ping_is_limited() {
    check(|run| long_silences_of_owner(run, Ping::OncePerSecond));
}

#[test]
fn the_failover_delay_holds_if_ping_is_blocked() {
    check(|run| long_silences_of_owner(run, Ping::Blocked));
}

#[test]
fn a_standby_that_hears_only_strangers_for_a_moment_evicts_nobody() {
    check(standby_among_strangers);
}

#[test]
fn a_standby_that_returns_from_a_long_cut_evicts_nobody() {
    check(long_cut_of_standby);
}

#[test]
fn a_host_that_has_lost_its_gateway_neither_keeps_nor_takes_a_lease() {
    check(|run| {
        let mut world = run.start(&run.agents(), Network::default());
        let owner = world.clients.owner.ok_or("no owner")?;
        let cut_off = (owner + run.seed as usize % 2) % world.hosts.len();
        for host in &mut world.hosts {
            host.group().ok_or("no agent")?.set_knows_gateway(true);
        }

        set(&mut world, Partition, cut_off, true);
        world.run_for(20 * SECOND);
        for _ in 0..20 {
            world.run_for(SECOND);
            let hosts = 0..world.hosts.len();
            let owners: Vec<_> =
                hosts.filter(|host| world.hosts[*host].answers(world.time)).collect();
            ensure(owners.len() == 1 && owners != [cut_off], || format!("{owners:?} answer"))?;
        }
        Ok(())
    });
}

#[test]
fn the_dead_owner_of_a_proxied_address_is_replaced_within_four_seconds() {
    check(|run| death(run, proxied(), run.seed % 8 < 4, 4 * SECOND));
}

#[test]
fn a_successor_needs_no_gateway() {
    check(|run| {
        let network = Network { lacks_gateway: true, ..Network::default() };
        let is_api_down = run.seed % 8 < 4;
        let has_witness = !is_api_down || run.agents().len() > 2;
        death(run, network, is_api_down, if has_witness { SECOND } else { 4 * SECOND })
    });
}

#[test]
fn a_restored_lease_does_not_interrupt_its_owner() {
    check(restored_lease);
}
