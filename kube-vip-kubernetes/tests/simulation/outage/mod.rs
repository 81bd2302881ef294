//! Simulates ownership without the API server, and judges it by what clients see.
//!
//! `KUBE_VIP_SIM_SCHEDULES` sets the number of schedules per scenario (40); `KUBE_VIP_SIM_SEED` traces one of them.

mod clients;
mod faults;
mod hiccups;
mod host;
mod keeping;
mod large_group;
mod network;
mod world;

use self::clients::Clients;
use self::faults::Fault::{
    ApiCut, ApiDown, ApiSlow, Deafness, Drain, Freeze, Kill, OneWay, Partition, PortFiltered,
    PowerLoss,
};
use self::faults::{HOST_FAULTS, disturb, ensure, set};
use self::host::Kind;
use self::network::Network;
use self::world::{Mutation, World};
use crate::clock::{MS, SECOND};
use crate::number;
use crate::rng::Rng;

#[derive(Clone, Copy)]
struct Run {
    seed: u64,
    mutation: Option<Mutation>,
    traces: bool,
    /// Fewer than the hosts, for the rules of a large group.
    delegates: Option<usize>,
}

type Scenario = fn(Run) -> Result<(), String>;

impl Run {
    fn new(seed: u64) -> Self {
        Self { seed, mutation: None, traces: false, delegates: None }
    }

    /// A cluster whose first owner is serving.
    fn start(self, kinds: &[Kind], network: Network) -> World {
        let mut world = World::new(self.seed, kinds, network, self.delegates);
        (world.mutation, world.traces) = (self.mutation, self.traces);
        world.run_for(10 * SECOND);
        let phase = world.rng.between(0, 2 * SECOND);
        world.run_for(phase);
        let owner = world.clients.owner;
        world.clients = Clients::default();
        world.clients.owner = owner;
        world
    }

    /// Two to five current agents, beside a limited number of delegates.
    fn agents(self) -> Vec<Kind> {
        vec![Kind::Current; self.delegates.unwrap_or(0) + 2 + self.seed as usize % 4]
    }
}

fn expect_overlap_within(world: &World, limit: u64) -> Result<(), String> {
    let (length, end) = world.clients.longest_overlap;
    let total = world.clients.total_overlap;
    ensure(length <= limit && (limit > 0 || total == 0), || {
        format!(
            "two owners for {} ms, until {} ms ({} ms in all)",
            length / MS,
            end / MS,
            total / MS
        )
    })
}

fn whole_link(run: Run) -> Result<(), String> {
    let mut world = run.start(&run.agents(), Network::default());
    let result = disturb(&mut world, &HOST_FAULTS);
    expect_overlap_within(&world, 0).and(result)
}

fn partitioned_link(run: Run) -> Result<(), String> {
    let network = Network { is_proxied: run.seed % 3 == 1, ..Network::default() };
    let mut world = run.start(&run.agents(), network);
    let result = disturb(&mut world, &[&HOST_FAULTS[..], &[Partition; 4]].concat());
    expect_overlap_within(&world, 1100 * MS).and(result)
}

/// Every second agent is replaced by one without the failover delay.
fn partitioned_versions(run: Run) -> Result<(), String> {
    let network = Network { is_proxied: run.seed % 3 == 1, ..Network::default() };
    let mut world = run.start(&run.agents(), network);
    for host in (0..world.hosts.len()).step_by(2) {
        world.hosts[host].lacks_delay = true;
        world.start_after(host, 0);
        world.run_for(5 * SECOND);
    }

    let result = disturb(&mut world, &[&HOST_FAULTS[..], &[Partition; 4]].concat());
    expect_overlap_within(&world, 1100 * MS).and(result)
}

fn one_way_link(run: Run) -> Result<(), String> {
    let mut world = run.start(&run.agents(), Network::default());
    let faults = [ApiDown, ApiCut, Drain, OneWay(run.seed % 8 < 4)];
    // Cuts in both directions between two hosts that clients still reach are beyond the guarantee.
    let faults = if world.hosts.len() == 2 { &faults[..3] } else { &faults };
    let fixed = world.hosts.len() == 2;
    set(&mut world, OneWay(run.seed % 8 < 4), 0, fixed);
    world.run_for(20 * SECOND);
    set(&mut world, OneWay(run.seed % 8 < 4), 0, false);
    expect_overlap_within(&world, 0)?;
    let result = disturb(&mut world, faults);
    expect_overlap_within(&world, 3 * SECOND).and(result)
}

/// Without a link that decides, a majority does.
fn no_link(run: Run) -> Result<(), String> {
    let is_routed = run.seed % 8 < 4;
    let mut world = run.start(
        &run.agents(),
        Network { is_routed, is_isolating: !is_routed, ..Network::default() },
    );
    let result =
        disturb(&mut world, &[ApiDown, ApiSlow, ApiCut, PowerLoss, Kill, Freeze, Drain, Partition]);
    expect_overlap_within(&world, 0).and(result)
}

/// A successor is cut off at about the moment at which it takes over a routed address.
fn partition_during_takeover(run: Run) -> Result<(), String> {
    let network = Network { is_routed: true, ..Network::default() };
    let mut world = run.start(&[Kind::Current; 3], network);
    set(&mut world, ApiDown, 0, true);
    world.run_for(20 * SECOND);
    let owner = world.clients.owner.ok_or("no owner")?;
    set(&mut world, Drain, owner, true);
    let delay = world.rng.between(0, 250 * MS);
    world.run_for(delay);
    set(&mut world, Partition, (owner + 1 + run.seed as usize % 2) % 3, true);
    world.run_for(60 * SECOND);
    ensure(world.clients.downtime < 20 * SECOND, || format!("{:?}", world.clients))?;
    expect_overlap_within(&world, 0)
}

fn older_release(run: Run) -> Result<(), String> {
    let mut world = run.start(&[&run.agents()[1..], &[Kind::Strict]].concat(), Network::default());
    let result = disturb(&mut world, &[&HOST_FAULTS[..], &[Partition, OneWay(true)]].concat());
    expect_overlap_within(&world, 0).and(result)
}

/// A Go standby takes an expired Lease without asking.
fn go_standby(run: Run) -> Result<(), String> {
    let mut world = run.start(&[&run.agents()[1..], &[Kind::Go]].concat(), Network::default());
    let result = disturb(&mut world, &[ApiDown, ApiCut, PortFiltered, PowerLoss, Kill, Freeze]);
    expect_overlap_within(&world, 3500 * MS).and(result)
}

fn api_outage_changes_nothing(run: Run) -> Result<(), String> {
    let network = Network {
        is_routed: run.seed % 3 == 1,
        is_isolating: run.seed % 3 == 2,
        ..Network::default()
    };
    let mut world = run.start(&run.agents()[run.seed as usize / 4 % 2..], network);
    for fault in [ApiDown, ApiSlow] {
        for is_on in [true, false] {
            set(&mut world, fault, 0, is_on);
            let length = world.rng.between(SECOND, 200 * SECOND);
            world.run_for(length);
        }
    }
    let clients = &world.clients;
    ensure((clients.downtime, clients.moves) == (0, 0), || format!("clients noticed: {clients:?}"))
}

fn failover_takes_under_a_second(run: Run) -> Result<(), String> {
    let mut world = run.start(&run.agents(), Network::default());
    set(&mut world, ApiDown, 0, run.seed % 8 < 4);
    let delay = world.rng.between(0, 2) * 30 * SECOND;
    world.run_for(delay);
    let owner = world.clients.owner.ok_or("no owner")?;
    set(&mut world, PowerLoss, owner, true);
    world.run_for(60 * SECOND);
    set(&mut world, PowerLoss, owner, false);
    set(&mut world, ApiDown, 0, false);
    world.run_for(60 * SECOND);
    let clients = &world.clients;
    ensure(clients.downtime < SECOND && clients.moves == 1, || {
        format!("slow or repeated: {clients:?}")
    })?;
    expect_overlap_within(&world, 0)
}

/// Every agent verifies every message, so a burst from all of them would delay the claim that matters.
fn quiet_failover(run: Run, eligible: usize) -> Result<(), String> {
    const AGENTS: usize = 40;
    let mut world = run.start(&[Kind::Current; AGENTS], Network::default());
    let owner = world.clients.owner.ok_or("no owner")?;
    for offset in eligible + 1..AGENTS {
        set(&mut world, Drain, (owner + offset) % AGENTS, true);
    }
    world.run_for(SECOND);
    set(&mut world, PowerLoss, owner, true);
    world.messages = 0;
    world.run_for(1500 * MS);
    let (messages, clients) = (world.messages, &world.clients);
    ensure(clients.downtime < SECOND && clients.moves == 1, || format!("{clients:?}"))?;
    ensure(messages < 2 * AGENTS, || format!("{messages} messages"))?;
    expect_overlap_within(&world, 0)
}

/// A follower that was cut off returns after the last probe of one of its checks.
fn return_during_a_check(run: Run) -> Result<(), String> {
    let mut world = run.start(&run.agents(), Network::default());
    let follower = (world.clients.owner.ok_or("no owner")? + 1) % world.hosts.len();
    let cut_off = |world: &mut World, is_on| {
        [Partition, Deafness].into_iter().for_each(|fault| set(world, fault, follower, is_on));
    };
    cut_off(&mut world, true);
    world.run_for(20 * SECOND);
    let (checks, end) = (world.checks, world.time + 5 * SECOND);
    while world.checks == checks {
        ensure(world.time < end, || "the link is not checked".to_owned())?;
        world.run_for(MS);
    }
    world.run_for(60 * MS);
    cut_off(&mut world, false);
    world.hear_link(follower);
    world.run_for(20 * SECOND);
    let clients = &world.clients;
    ensure((clients.downtime, clients.moves) == (0, 0), || format!("clients noticed: {clients:?}"))
}

/// The owner is cut off for a moment after its agent was killed, so it cannot yield when it returns.
fn silence_without_agent(run: Run) -> Result<(), String> {
    let mut world = run.start(&run.agents(), Network::default());
    set(&mut world, ApiDown, 0, run.seed % 8 < 4);
    world.run_for(20 * SECOND);
    let owner = world.clients.owner.ok_or("no owner")?;

    set(&mut world, Kill, owner, true);
    let delay = world.rng.between(2500 * MS, 4 * SECOND);
    world.run_for(delay);
    set(&mut world, Partition, owner, true);
    world.run_for(900 * MS);
    set(&mut world, Partition, owner, false);
    world.run_for(30 * SECOND);

    ensure(world.clients.moves == 1, || format!("no single move: {:?}", world.clients))?;
    expect_overlap_within(&world, 0)
}

/// The owner's agent is killed while its host is cut off, which no successor can know.
fn return_without_agent(run: Run) -> Result<(), String> {
    let mut world = run.start(&run.agents(), Network::default());
    set(&mut world, ApiDown, 0, run.seed % 8 < 4);
    world.run_for(20 * SECOND);
    let owner = world.clients.owner.ok_or("no owner")?;

    set(&mut world, Partition, owner, true);
    set(&mut world, Kill, owner, true);
    let silence = world.rng.between(900 * MS, 5 * SECOND);
    world.run_for(silence);
    set(&mut world, Partition, owner, false);
    world.run_for(30 * SECOND);

    let clients = &world.clients;
    ensure(clients.total_overlap < 2 * SECOND, || format!("two owners: {clients:?}"))?;
    ensure(clients.downtime < 5 * SECOND, || format!("no owner: {clients:?}"))
}

/// The owner's agent stops while requests hang, and then its successor loses power.
fn handover_then_failover(run: Run) -> Result<(), String> {
    let mut world = run.start(&[Kind::Current; 3], Network::default());
    let leaver = world.clients.owner.ok_or("no owner")?;
    set(&mut world, ApiSlow, 0, true);
    set(&mut world, Drain, leaver, true);
    world.run_for(SECOND);
    let handover = world.clients.downtime;
    ensure(handover < 250 * MS, || format!("the handover took {} ms", handover / MS))?;
    set(&mut world, Kill, leaver, true);
    set(&mut world, ApiDown, 0, true);
    let delay = world.rng.between(0, 3 * SECOND);
    world.run_for(delay);
    let owner = world.clients.owner.ok_or("no successor")?;
    set(&mut world, PowerLoss, owner, true);
    world.run_for(10 * SECOND);
    let failover = world.clients.downtime - handover;
    ensure(failover < SECOND, || format!("the failover took {} ms", failover / MS))?;
    expect_overlap_within(&world, 0)
}

/// One successor sees the release in the record, and writes slowly. The other misses it, and takes over by the link.
fn contested_handover(run: Run) -> Result<(), String> {
    let mut world = run.start(&[Kind::Current; 3], Network::default());
    let leaver = world.clients.owner.ok_or("no owner")?;
    let uninformed = (leaver + 1 + run.seed as usize % 2) % 3;
    set(&mut world, ApiCut, uninformed, true);
    set(&mut world, Drain, leaver, true);
    world.run_for(MS);
    world.backlog = 250 * MS;
    world.run_for(200 * MS);
    set(&mut world, ApiCut, uninformed, false);
    world.run_for(10 * SECOND);
    let clients = &world.clients;
    ensure(clients.downtime < 400 * MS, || format!("both yielded: {clients:?}"))?;
    expect_overlap_within(&world, 0)
}

/// Owners die or leave while all agents are late in sending and reading their messages.
fn starved_successors(run: Run) -> Result<(), String> {
    let network = Network { is_routed: run.seed % 5 == 4, ..Network::default() };
    let mut world = run.start(&[Kind::Current; 8], network);
    world.hosts.iter_mut().for_each(|host| host.is_starved = true);
    set(&mut world, ApiDown, 0, run.seed % 4 < 2);
    let uninformed = world.rng.between(0, 8) as usize;
    set(&mut world, ApiCut, uninformed, true);
    for fault in [PowerLoss, Drain, Drain] {
        world.run_for(20 * SECOND);
        let owner = (0..8).find(|it| world.hosts[*it].answers(world.time)).ok_or("no owner")?;
        set(&mut world, fault, owner, true);
    }
    world.run_for(20 * SECOND);
    expect_overlap_within(&world, 0)?;
    let limit = if world.network.is_routed { 30 * SECOND } else { 15 * SECOND };
    ensure(world.clients.downtime < limit, || format!("{:?}", world.clients))
}

/// Runs the same faults against the strict rule. One of them hits the owner, and one any host.
fn never_less_available(run: Run) -> Result<(), String> {
    let all = [&HOST_FAULTS[..], &[Partition, Deafness, OneWay(true), OneWay(false)]].concat();
    let [strict, current] = [Kind::Strict, Kind::Current].map(|kind| {
        let mut rng = Rng(run.seed);
        let network = Network {
            is_routed: rng.permille(150),
            is_isolating: rng.permille(150),
            ..Network::default()
        };
        let mut world = run.start(&vec![kind; run.agents().len()], network);
        let (owner, hosts) = (world.clients.owner.unwrap_or(0), world.hosts.len() as u64);
        let mut faults = [owner, (owner + rng.between(0, hosts) as usize) % hosts as usize]
            .map(|host| (all[rng.between(0, all.len() as u64) as usize], host));
        faults.rotate_left(rng.between(0, 2) as usize);
        for is_on in [true, false] {
            for (fault, host) in faults {
                world.rng = Rng(rng.next());
                set(&mut world, fault, host, is_on);
            }
            world.run_for(60 * SECOND);
        }
        world.clients.downtime
    });
    // The runs differ in the phase of the renewals, and so of a request that must time out after an outage.
    let tolerance = if strict > 30 * SECOND { 7 * SECOND } else { 3 * SECOND };
    ensure(current <= strict + tolerance, || {
        format!("down for {} ms instead of {}", current / MS, strict / MS)
    })
}

fn check(scenario: Scenario) {
    if let Some(seed) = number("KUBE_VIP_SIM_SEED") {
        return scenario(Run { traces: true, ..Run::new(seed) }).unwrap();
    }
    let seeds = 1..=crate::schedules(40);
    let failures: Vec<_> = seeds
        .filter_map(|seed| {
            let violation = scenario(Run::new(seed)).err()?;
            Some(format!("KUBE_VIP_SIM_SEED={seed}: {violation}"))
        })
        .take(5)
        .collect();
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn no_client_sees_two_owners_while_the_link_is_whole() {
    check(whole_link);
}

#[test]
fn overlap_after_a_partition_is_brief() {
    check(partitioned_link);
}

#[test]
fn overlap_among_mixed_versions_is_brief() {
    check(partitioned_versions);
}

#[test]
fn overlap_on_a_one_way_link_is_brief() {
    check(one_way_link);
}

#[test]
fn a_majority_decides_without_a_link() {
    check(no_link);
    check(partition_during_takeover);
}

#[test]
fn an_older_release_restores_the_strict_rule() {
    check(older_release);
}

#[test]
fn an_owner_yields_to_a_go_standby() {
    check(go_standby);
}

#[test]
fn an_api_outage_neither_interrupts_nor_moves_an_address() {
    check(api_outage_changes_nothing);
}

#[test]
fn a_dead_owner_is_replaced_within_a_second() {
    check(failover_takes_under_a_second);
}

#[test]
fn few_agents_of_a_large_cluster_speak_during_a_failover() {
    for (seed, eligible) in (1..).zip([39, 39, 39, 10, 10, 1, 1, 1]) {
        assert_eq!(quiet_failover(Run::new(seed), eligible), Ok(()), "seed {seed}");
    }
}

#[test]
fn a_returning_host_takes_nothing_from_a_live_owner() {
    check(return_during_a_check);
}

#[test]
fn a_silent_owner_without_an_agent_keeps_its_term() {
    check(silence_without_agent);
}

#[test]
fn a_successor_concedes_to_an_owner_that_returns_without_its_agent() {
    check(return_without_agent);
}

#[test]
fn successors_wait_for_neither_the_record_nor_a_stopped_agent() {
    check(handover_then_failover);
}

#[test]
fn two_successors_do_not_yield_to_each_other() {
    check(contested_handover);
}

#[test]
fn successors_without_enough_cpu_never_answer_together() {
    check(starved_successors);
}

#[test]
fn no_fault_costs_more_than_under_the_strict_rule() {
    check(never_less_available);
}

#[test]
fn rare_schedules_have_one_owner() {
    let schedules: [(&str, Scenario, u64); 5] = [
        ("a late write of a lost epoch", no_link, 321),
        ("a veto against taking a released Lease", no_link, 393),
        ("a killed agent that had taken a released Lease", whole_link, 748),
        ("a frozen owner that only a third agent has heard", whole_link, 2498),
        ("a Go agent that renews first after an outage", go_standby, 825),
    ];
    for (name, scenario, seed) in schedules {
        assert_eq!(scenario(Run::new(seed)), Ok(()), "{name}");
    }
}

#[test]
fn broken_variants_are_caught() {
    let variants: [(Mutation, Scenario); 9] = [
        (Mutation::LinkNotAsked, whole_link),
        (Mutation::ClaimsIgnored, partitioned_link),
        (Mutation::DeafnessIgnored, never_less_available),
        (Mutation::LinkNotVerified, no_link),
        (Mutation::DeadlineIgnored, whole_link),
        (Mutation::WithdrawalForgotten, whole_link),
        (Mutation::BacklogIgnored, starved_successors),
        (Mutation::StrangersTrusted, hiccups::standby_among_strangers),
        (Mutation::DelayIgnored, hiccups::short_silences),
    ];
    for (mutation, scenario) in variants {
        let run = |seed| scenario(Run { mutation: Some(mutation), ..Run::new(seed) }).err();
        let violation = (1..=200).find_map(run);
        println!("{mutation:?}: {violation:?}");
        assert!(violation.is_some(), "{mutation:?} was not noticed");
    }
}
