//! Random hiccups under the control plane's VIP, whose connections end if it moves.
//!
//! The reference is the owner's own address, which never moves and meets the same faults.

use std::net::{Ipv4Addr, Ipv6Addr};

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum;
use lab::clients::Clients;
use lab::{Client, ControlPlane, SeededRng, Server, VIPS};

use crate::names::name;
use crate::options::Options;
use crate::time::{Millis, duration, seconds, sleep};
use crate::verdict::{MARGIN, MAX_HICCUP};

const PORT: u16 = 8080;

/// The time in which a dead owner must be replaced.
const MAX_FAILOVER: Millis = 4000;

#[derive(Clone, Copy, ValueEnum)]
enum Hiccup {
    /// The node and its agent stand still, as for a snapshot.
    Pause,
    Silence,
    Unplug,
    KillAgent,
    StallEtcd,
}

/// A fault that lasts throughout a sequence of hiccups.
#[derive(Clone, Copy, ValueEnum)]
enum Network {
    Healthy,
    Loss,
    LimitedPing,
    BlockedPing,
}

#[test]
#[ignore = "`cargo xtask compare` runs it"]
fn hiccups_move_nothing() -> Result<()> {
    let mut random = SeededRng::new(Options::from_environment()?.seed);
    compare(&mut random).context("with eBPF")?;
    lab::without_bpf(|| compare(&mut random)).context("without eBPF")
}

fn compare(random: &mut SeededRng) -> Result<()> {
    let settings =
        [("svc_enable", "false"), ("vip_leaseduration", "15"), ("vip_renewdeadline", "10")];
    ControlPlane::start(&settings)?.explain(|plane| {
        let owner = plane.owner()?;
        let addresses =
            [(Ipv4Addr::UNSPECIFIED, PORT).into(), (Ipv6Addr::UNSPECIFIED, PORT).into()];
        let _server = Server::start(plane.lab.host(&owner), &addresses)?;
        sleep(MARGIN);

        for &network in Network::value_variants() {
            plane.stage(&name(&network), |plane| run_sequence(plane, &owner, network, random))?;
        }

        sleep(MARGIN);
        let gap = plane.stage("the owner dies", |plane| plane.lab.isolate(&owner))?;
        ensure!(gap < duration(MAX_FAILOVER + MARGIN), "{owner} was replaced only after {gap:?}");
        Ok(())
    })
}

fn run_sequence(
    plane: &mut ControlPlane,
    owner: &str,
    network: Network,
    random: &mut SeededRng,
) -> Result<()> {
    let client = Client::start(plane.lab.host("c1"))?;
    let own_addresses = VIPS.map(|vip| plane.lab.host(owner).address_like(vip));
    let ours = Clients::start(&client, &VIPS, PORT)?;
    let reference = Clients::start(&client, &own_addresses, PORT)?;

    // The owner has half of the hiccups.
    let mut nodes = plane.others(owner);
    nodes.resize(2 * nodes.len(), owner.to_owned());

    let mut hiccups = Hiccup::value_variants().to_vec();
    while !hiccups.is_empty() {
        let hiccup = hiccups.swap_remove(random.below(hiccups.len()));
        let node = random.pick(&nodes);
        let length = MAX_HICCUP * (1 + random.below(10) as Millis) / 10;
        println!("{}: {} {node} for {} s", name(&network), name(&hiccup), seconds(length));

        impair(plane, owner, network)?;
        sleep(MARGIN);
        inject(plane, hiccup, node, length)?;
        plane.lab.heal()?;
    }
    plane.lab.limit_pings(None)?;
    sleep(MARGIN);

    reference.expect_unbroken().context("the reference fails too, so nothing was compared")?;
    ours.expect_unbroken()?;
    ensure!(plane.owner()? == owner, "the address has left {owner}");
    Ok(())
}

fn impair(plane: &ControlPlane, owner: &str, network: Network) -> Result<()> {
    match network {
        Network::Healthy => Ok(()),
        Network::Loss => plane.lab.lose(owner, 5),
        Network::LimitedPing => plane.lab.limit_pings(Some(1)),
        Network::BlockedPing => plane.lab.limit_pings(Some(0)),
    }
}

fn inject(plane: &mut ControlPlane, hiccup: Hiccup, node: &str, length: Millis) -> Result<()> {
    match hiccup {
        Hiccup::Pause => {
            plane.agent(node).process().freeze()?;
            inject(plane, Hiccup::Silence, node, length)?;
            plane.agent(node).process().thaw()
        }
        Hiccup::Silence => {
            plane.lab.isolate(node)?;
            sleep(length);
            plane.lab.heal()
        }
        Hiccup::Unplug => {
            plane.lab.unplug(node)?;
            sleep(length);
            plane.lab.plug_in(node)
        }
        Hiccup::KillAgent => {
            plane.agent(node).process().kill()?;
            sleep(length);
            plane.agent(node).restart()?;
            plane.agent(node).wait_ready().map(drop)
        }
        Hiccup::StallEtcd => {
            // A shorter stall would not fail the API servers' checks.
            plane.etcd().process().freeze()?;
            sleep(5000 + length);
            plane.etcd().process().thaw()
        }
    }
}
