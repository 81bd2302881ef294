//! Groups in which most agents are quiet.

use super::faults::Fault::{ApiDown, Drain, PowerLoss};
use super::faults::{ensure, set};
use super::host::Kind;
use super::network::Network;
use super::{
    Run, api_outage_changes_nothing, check, expect_overlap_within, no_link, partitioned_link,
    whole_link,
};
use crate::clock::SECOND;

fn with_three_delegates(run: Run) -> Run {
    Run { delegates: Some(3), ..run }
}

/// No delegate is eligible, as when a Service's few Pods are on other nodes.
fn quiet_successors(run: Run) -> Result<(), String> {
    let mut world = run.start(&[Kind::Current; 8], Network::default());
    world.delegates.clone().into_iter().for_each(|host| set(&mut world, Drain, host, true));
    world.run_for(5 * SECOND);
    set(&mut world, ApiDown, 0, run.seed.is_multiple_of(2));
    for _ in 0..2 {
        world.run_for(10 * SECOND);
        let (owner, before) = (world.clients.owner.ok_or("no owner")?, world.clients.clone());
        set(&mut world, PowerLoss, owner, true);
        world.run_for(10 * SECOND);
        let after = &world.clients;
        ensure(
            after.downtime < before.downtime + SECOND && after.moves == before.moves + 1,
            || format!("slow or repeated: {before:?}, then {after:?}"),
        )?;
    }
    expect_overlap_within(&world, 0)
}

/// The delegates are eligible, but prefer the others.
fn preferred_quiet_successor(run: Run) -> Result<(), String> {
    let mut world = run.start(&[Kind::Current; 12], Network::default());
    let delegates = world.delegates.clone();
    delegates.iter().for_each(|host| world.set_waiting(*host));
    let owner = world.clients.owner.ok_or("no owner")?;
    // Quiet agents of a low rank would probe the owner themselves.
    for host in (0..12).filter(|it| *it != owner && !delegates.contains(it)) {
        let probes = world.hosts[host].group().is_some_and(|it| !it.monitored().is_empty());
        set(&mut world, Drain, host, probes);
    }
    world.run_for(SECOND);
    set(&mut world, PowerLoss, owner, true);
    world.run_for(10 * SECOND);
    let clients = &world.clients;
    let is_quiet = clients.owner.is_some_and(|it| !delegates.contains(&it));
    ensure(is_quiet && clients.downtime < SECOND, || format!("{clients:?}"))
}

#[test]
fn no_client_sees_two_owners() {
    check(|run| match run.seed % 3 {
        0 => whole_link(with_three_delegates(run)),
        1 => partitioned_link(with_three_delegates(run)),
        _ => no_link(with_three_delegates(run)),
    });
}

#[test]
fn an_api_outage_neither_interrupts_nor_moves_an_address() {
    check(|run| api_outage_changes_nothing(with_three_delegates(run)));
}

#[test]
fn a_quiet_agent_takes_over_within_a_second() {
    check(|run| quiet_successors(with_three_delegates(run)));
    check(|run| preferred_quiet_successor(with_three_delegates(run)));
}

#[test]
fn only_delegates_probe_the_owner_or_report_an_api_outage() {
    const AGENTS: usize = 48;
    let run = Run { delegates: Some(5), ..Run::new(1) };
    let mut world = run.start(&[Kind::Current; AGENTS], Network::default());
    let probing = world.hosts.iter_mut().filter_map(|host| host.group());
    assert!(probing.filter(|group| !group.monitored().is_empty()).count() <= 5 + 1);
    world.messages = 0;
    set(&mut world, ApiDown, 0, true);
    world.run_for(9 * SECOND);
    // 16 a second from the quiet agents, and the heartbeats and news of the delegates and the owner.
    assert!(world.messages < 9 * (16 + 6) + 6 * 6, "{} messages", world.messages);
    assert_eq!((world.clients.downtime, world.clients.moves), (0, 0));
}
