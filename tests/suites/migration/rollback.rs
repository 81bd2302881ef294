//! An agent that exits or is killed keeps no traffic from its successor.

use std::net::IpAddr;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lab::{
    Burst, Client, Host, Lab, Launch, OwnerPoller, Server, Setup, VIPS, by_quorum, eventually,
    expect_one_answer, web,
};
use nix::sys::signal::Signal;

use super::cluster::{BGP, Cluster, ONE_LEASE, TIMEOUT, Variant};

/// Below the 30 s for which peers and routers may use any data plane without an agent.
const BEFORE_EXPIRY: Duration = Duration::from_secs(20);

/// Takes a VIP as Go kube-vip does, whose first gratuitous ARP comes up to 3 s later.
fn add_address(host: &Host, vip: IpAddr) -> Result<()> {
    let suffix = if vip.is_ipv4() { "/32 dev eth0" } else { "/128 dev eth0 nodad" };
    host.shell(&format!("ip addr replace {vip}{suffix}")).map(drop)
}

fn roll_back_bgp(signal: Signal, timeout: Duration) -> Result<()> {
    Cluster::run(2, BGP, |cluster| {
        cluster.install(Variant::Bpf, &[])?;
        for node in ["n1", "n2"] {
            let process = cluster.agent(node).process();
            process.signal(signal)?;
            process.wait(TIMEOUT)?.context("the agent did not exit")?;
            cluster.start(node, Variant::NoBpf, &[])?;
        }
        cluster.replace_pods()?;
        cluster.expect_routes()?;
        cluster.expect_served(timeout)
    })
}

#[test]
fn a_bgp_successor_reaches_new_pods() -> Result<()> {
    roll_back_bgp(Signal::SIGTERM, BEFORE_EXPIRY)
}

#[test]
fn a_bgp_successor_of_a_killed_agent_reaches_new_pods() -> Result<()> {
    roll_back_bgp(Signal::SIGKILL, TIMEOUT)
}

#[test]
fn an_arp_successor_is_reached_after_an_uninstall() -> Result<()> {
    Cluster::run(2, ONE_LEASE, |cluster| {
        cluster.install(Variant::Bpf, &[])?;
        let owner = cluster.services.lab.owner_of(cluster.vips[0])?;
        let follower = if owner == "n1" { "n2" } else { "n1" };
        ensure!(cluster.agent(follower).stop()?.success());
        cluster.replace_pods()?;
        // Only kube-proxy could reach the follower's new Pod, and would hide the clients' addresses.
        let by_old_owner = eventually(BEFORE_EXPIRY, "the owner's Pod", || {
            let client = &cluster.services.client;
            cluster.vips.iter().try_for_each(|vip| {
                let report = client.connect(Burst::new((*vip, 80), 40))?;
                report.expect_all(40)?;
                report.expect_client(client.host().address_like(*vip))
            })
        });

        ensure!(cluster.agent(&owner).stop()?.success());
        let lab = &cluster.services.lab;
        for vip in &cluster.vips {
            add_address(lab.host(&owner), *vip)?;
            ensure!(lab.owner_of(*vip).context("the successor's first ARP request")? == owner);
        }
        by_old_owner.context("with a new Pod behind a data plane without an agent")?;
        cluster.replace_pods()?;
        cluster.expect_served(BEFORE_EXPIRY)?;
        let local = Client::start(cluster.services.lab.host(follower))?;
        cluster.expect_served_from(&local, BEFORE_EXPIRY)
    })
}

#[test]
fn an_exiting_owner_forwards_until_a_slow_successor_takes_over() -> Result<()> {
    const DELAY: Duration = Duration::from_millis(800);
    Cluster::run(2, ONE_LEASE, |cluster| {
        cluster.install(Variant::Bpf, &[("vip_keeponexit", "false")])?;
        let (vip, services) = (cluster.vips[0], &cluster.services);
        let owner = services.lab.owner_of(vip)?;
        let successor = if owner == "n1" { "n2" } else { "n1" };
        let mut held = eventually(TIMEOUT, "direct forwarding", || {
            let report = services.client.connect(Burst::new((vip, 80), 40).hold())?;
            report.expect_client(services.client.host().v4())?;
            Ok(report.held)
        })?;
        held.retain(|(who, _)| who.host.starts_with(successor));
        ensure!(!held.is_empty());
        let mut request = || held.iter_mut().try_for_each(|(_, it)| it.who().map(drop));

        cluster.agent(successor).process().freeze()?;
        cluster.agent(&owner).process().signal(Signal::SIGTERM)?;
        sleep(DELAY);
        request().context("before the takeover")?;
        cluster.agent(successor).process().thaw()?;
        let thawed = Instant::now();
        while cluster.agent(&owner).process().wait(DELAY / 40)?.is_none() {
            request().context("during the takeover")?;
            ensure!(thawed.elapsed() < TIMEOUT, "the owner did not exit");
        }
        ensure!(!cluster.agent(&owner).log().contains("no successor"), "it missed the takeover");
        request().context("after the takeover")
    })
}

#[test]
fn nftables_rules_fence_until_the_address_expires_and_then_admit_a_successor() -> Result<()> {
    const RULE_LIFETIME: Duration = Duration::from_secs(21);
    let lab = Lab::bridge(3, 1)?;
    let balancers = web(&lab);
    let launch = Launch::default().without_programs();
    let setup = Setup { adapt: by_quorum, launch, ..Setup::default() };
    lab::Cluster::start_as(lab, &balancers, setup)?.explain(|cluster| {
        let frozen = eventually(TIMEOUT, "an owner", || cluster.lab.owner_of(VIPS[0]))?;
        let requests = VIPS.map(|vip| OwnerPoller::start(cluster.host("c1"), vip));
        cluster.agents.on(&frozen).process().freeze()?;
        sleep(RULE_LIFETIME);
        // The thawed agent restores its addresses before it learns that it has lost them.
        cluster.agents.on(&frozen).process().thaw()?;
        sleep(Duration::from_secs(2));
        for node in ["n1", "n2", "n3"] {
            cluster.agents.on(node).process().kill()?;
        }
        sleep(RULE_LIFETIME);
        requests.into_iter().try_for_each(|it| expect_one_answer(&it?.finish()?))?;

        for vip in VIPS {
            add_address(cluster.host("n1"), vip)?;
            let _server = Server::start(cluster.host("n1"), &[(vip, 80).into()])?;
            ensure!(cluster.lab.owner_of(vip)? == "n1");
            cluster.host("c1").shell("ip neigh flush dev eth0")?;
            cluster.client.connect(Burst::new((vip, 80), 20))?.expect_all(20)?;
        }
        Ok(())
    })
}
