//! The faults that scenarios inject.

use self::Fault::{
    ApiCut, ApiDown, ApiSlow, Deafness, Drain, Freeze, Kill, OneWay, Partition, PortFiltered,
    PowerLoss,
};
use super::clients::Clients;
use super::host::Kind;
use super::world::World;
use crate::clock::{MS, SECOND};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    ApiDown,
    ApiSlow,
    ApiCut,
    PortFiltered,
    PowerLoss,
    Kill,
    Freeze,
    Drain,
    Partition,
    Deafness,
    /// Nothing passes from this host to the next, or in the other direction.
    OneWay(bool),
}

/// The faults that leave the link whole.
pub(super) const HOST_FAULTS: [Fault; 8] =
    [ApiDown, ApiSlow, ApiCut, PortFiltered, PowerLoss, Kill, Freeze, Drain];

/// Begins or ends a fault of one host.
pub(super) fn set(world: &mut World, fault: Fault, host: usize, is_on: bool) {
    world.note(|| format!("{fault:?} n{host} {}", if is_on { "begins" } else { "ends" }));
    let (network, next) = (&mut world.network, (host + 1) % world.hosts.len());
    match fault {
        ApiDown => network.is_api_down = is_on,
        ApiSlow => world.latency = if is_on { 20 * SECOND } else { 0 },
        ApiCut => toggle(&mut network.without_api, host, is_on),
        PortFiltered => toggle(&mut network.without_port, host, is_on),
        Partition => toggle(&mut network.apart, host, is_on),
        Deafness => toggle(&mut network.deaf, host, is_on),
        OneWay(is_outgoing) => {
            toggle(&mut network.cuts, if is_outgoing { (host, next) } else { (next, host) }, is_on);
        }
        PowerLoss if is_on => world.hosts[host].lose_power(),
        Kill if is_on => world.hosts[host].stop(),
        PowerLoss | Kill if world.hosts[host].agent.is_none() => world.start_after(host, 0),
        PowerLoss | Kill => {}
        Freeze if is_on => {
            let until = world.time + world.rng.between(100 * MS, 30 * SECOND);
            let frozen = &mut world.hosts[host].frozen_until;
            *frozen = if *frozen > world.time { *frozen } else { until };
        }
        Freeze => {}
        Drain => world.set_eligible(host, !is_on),
    }
}

fn toggle<T: Ord>(set: &mut std::collections::BTreeSet<T>, item: T, is_on: bool) {
    if is_on {
        set.insert(item)
    } else {
        set.remove(&item)
    };
}

pub(super) fn ensure(condition: bool, violation: impl FnOnce() -> String) -> Result<(), String> {
    if condition { Ok(()) } else { Err(violation()) }
}

/// Injects overlapping faults, half of them at the owner, then ends them and expects one recorded owner.
pub(super) fn disturb(world: &mut World, faults: &[Fault]) -> Result<(), String> {
    let mut active: Vec<(Fault, usize)> = Vec::new();
    world.is_rough = true;
    for _ in 0..20 {
        if world.rng.between(0, 4) < active.len() as u64 {
            let (fault, host) = active.remove(world.rng.between(0, active.len() as u64) as usize);
            set(world, fault, host, false);
        } else {
            let any = world.rng.between(0, world.hosts.len() as u64) as usize;
            let host = world.clients.owner.filter(|_| world.rng.permille(500)).unwrap_or(any);
            let fault = faults[world.rng.between(0, faults.len() as u64) as usize];
            // Beyond the guarantee: a paused Go agent's release, and a majority that is apart from the API server's
            // side. A router sees both owners then, and the clients of an isolating link do when it heals.
            let (network, voters) = (&world.network, &world.delegates);
            let apart = network.apart.intersection(voters).count();
            let needs_majority = network.is_routed || network.is_isolating;
            let is_excluded = fault == Freeze && world.hosts[host].kind == Kind::Go
                || fault == Partition && needs_majority && 2 * (apart + 1) > voters.len();
            if !is_excluded {
                set(world, fault, host, true);
                active.push((fault, host));
            }
        }
        let longest = if world.rng.permille(300) { SECOND } else { 30 * SECOND };
        let pause = world.rng.between(MS, longest);
        world.run_for(pause);
    }
    active.into_iter().for_each(|(fault, host)| set(world, fault, host, false));
    world.is_rough = false;
    world.run_for(80 * SECOND);
    let before = world.clients.clone();
    world.run_for(20 * SECOND);
    let (after, holder) = (&world.clients, world.lease.as_ref().map(|(_, record)| &record.holder));
    let counts = |it: &Clients| (it.downtime, it.moves, it.total_overlap);
    ensure(counts(after) == counts(&before), || {
        format!("no stable owner: {before:?}, then {after:?}")
    })?;
    let owner = after.owner.map(|owner| &world.hosts[owner].name);
    ensure(owner == holder, || format!("{owner:?} answers, but the Lease names {holder:?}"))
}
