//! Short faults of nodes and of etcd move no address whose connections would end.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::clients::Clients;
use lab::{
    Client, ControlPlane, Kubernetes, Lab, OwnerPoller, Server, Services, VIPS, eventually,
    expect_one_answer,
};

use super::restarts::{PORT, wildcards};
use super::silence::silence;
use super::{
    LONG_LEASE, SETTLE_TIME, SinglePod, TIMEOUT, annotation, leave_to_proxy, other_node, patch,
    serve_on_all_nodes, serve_single_pod, web,
};
use crate::services::sessions::Sessions;

const HICCUP: Duration = Duration::from_millis(1500);

#[test]
fn the_control_planes_address_outlasts_hiccups() -> Result<()> {
    let settings = [&LONG_LEASE[..], &[("svc_enable", "false")]].concat();
    ControlPlane::start(&settings)?.explain(|plane| {
        let first = plane.owner()?;
        expect_delay(plane, "the control plane")?;
        plane.etcd().back_up()?;

        let gap = plane.stage("the owner dies", |plane| {
            plane.lab.unplug(&first)?;
            plane.agent(&first).process().kill()
        })?;
        ensure!(gap < Duration::from_secs(10), "replaced only after {gap:?}");

        // A second pin keeps the programs attached after the cleanup, as a busy kernel does for a while.
        let host = plane.lab.host(&first).clone();
        host.shell("ln /sys/fs/bpf/kube-vip/*/v1/ingress/tcx-* /sys/fs/bpf/held")?;
        plane.agent(&first).cli(&["cleanup", "--all"])?;
        plane.lab.plug_in(&first)?;
        plane.owner_other_than(&first)?;
        host.shell("rm /sys/fs/bpf/held")?;

        plane.agent(&first).restart()?;
        let owner = plane.owner_other_than(&first)?;
        expect_delay(plane, "the control plane")?;

        let _server = Server::start(plane.lab.host(&owner), &wildcards())?;
        let client = Client::start(plane.lab.host("c1"))?;
        let clients = Clients::start(&client, &VIPS, PORT)?;
        disturb(plane, &owner)?;
        plane.lab.limit_pings(Some(1))?;
        sleep(SETTLE_TIME);
        clients.expect_unbroken().context("the owner's hiccups")?;
        plane.lab.limit_pings(None)?;

        let clients = Clients::start(&client, &VIPS, PORT)?;
        plane.etcd().process().freeze()?;
        sleep(Duration::from_secs(8));
        plane.etcd().process().thaw()?;
        sleep(2 * SETTLE_TIME);
        clients.expect_unbroken().context("a stall of etcd")?;

        restore_etcd(plane, &owner)?;
        ensure!(!plane.agent(&first).log().contains("the same name"), "a false namesake");
        Ok(())
    })
}

#[test]
fn the_control_planes_address_outlasts_a_failed_switch() -> Result<()> {
    let timings = [("vip_leaseduration", "15"), ("vip_renewdeadline", "10")];
    ControlPlane::start(&[&timings[..], &[("svc_enable", "false")]].concat())?.explain(|plane| {
        let owner = plane.owner()?;
        let standbys = plane.others(&owner);
        expect_delay(plane, "the control plane")?;

        for loses_carrier in [true, false] {
            fail_switch(&plane.lab, &owner, &standbys, loses_carrier)?;
            sleep(3 * SETTLE_TIME);
            ensure!(plane.owner()? == owner, "a move; carriers were lost: {loses_carrier}");
        }

        plane.agent(&owner).restart()?;
        plane.agent(&owner).wait_until("ownership", |status| status["vips"][0]["owned"] == true)?;
        pause(plane, &owner)?;
        ensure!(plane.owner()? == owner, "a move after a pause that followed a restart");
        Ok(())
    })
}

/// All ports fail for longer than the failover delay, and the owner's returns last.
fn fail_switch(lab: &Lab, owner: &str, standbys: &[String], loses_carrier: bool) -> Result<()> {
    let fail = if loses_carrier { Lab::unplug } else { Lab::isolate };
    for node in standbys {
        fail(lab, node)?;
    }
    fail(lab, owner)?;
    sleep(Duration::from_millis(4500));

    for node in standbys {
        lab.plug_in(node)?;
        if !loses_carrier {
            lab.wire().shell(&format!(
                "nft 'flush chain netdev faults ingress_{node}; flush chain netdev faults egress_{node}'"
            ))?;
        }
    }
    sleep(HICCUP / 2);
    lab.plug_in(owner)?;
    lab.heal()
}

/// The backup names an earlier owner. The API servers keep running, so that the agents have no other reason to move.
fn restore_etcd(plane: &mut ControlPlane, owner: &str) -> Result<()> {
    let gap = plane.stage("etcd is restored", |plane| {
        plane.etcd().restore()?;
        let current = plane.owner()?;
        ensure!(current == owner, "the address has moved from {owner} to {current}");
        Ok(())
    })?;
    ensure!(gap < SETTLE_TIME, "unanswered for {gap:?}");
    Ok(())
}

pub(super) fn owner_of_proxied_port(cluster: &mut Services) -> Result<()> {
    let owner = serve_on_all_nodes(cluster)?;
    expect_delay(cluster, "Service default/web")?;

    let clients = Clients::start(&cluster.client, &web(), 80)?;
    disturb(cluster, &owner)?;
    clients.expect_unbroken()
}

/// The port is balanced, but these connections exist only in the owner's kernel.
pub(super) fn owner_with_local_connections(cluster: &mut Services) -> Result<()> {
    let owner = serve_on_all_nodes(cluster)?;
    leave_to_proxy(cluster)?;
    let clients = Clients::start(&cluster.client, &web(), 80)?;
    patch(cluster, &annotation("announce-only", "false"))?;
    sleep(SETTLE_TIME);

    pause(cluster, &owner)?;
    clients.expect_unbroken().context("connections that kube-proxy has kept")?;
    eventually(TIMEOUT, "the end of the failover delay", || {
        let status = cluster.agent(&owner).cli(&["status"])?;
        ensure!(!status.contains("fails over after"), "{status}");
        Ok(())
    })?;

    let sessions = Sessions::open(cluster.lab.host(&owner), &web().map(|vip| (vip, 80).into()))?;
    sleep(SETTLE_TIME);
    pause(cluster, &owner)?;
    sessions.expect_kept().context("the owner's own UDP sessions")
}

/// A standby and a client lose their shared uplink.
pub(super) fn standby_with_stranger(cluster: &mut Services) -> Result<()> {
    let owner = serve_on_all_nodes(cluster)?;
    let standby = other_node(&owner);
    cluster.expect_rule(&[standby], "link")?;
    let logged = cluster.agent(standby).log().len();

    let cut_off = [standby, "c1"];
    let hosts = cluster.lab.hosts().to_vec();
    let mut others: Vec<&str> = hosts.iter().map(lab::Host::name).collect();
    others.retain(|host| !cut_off.contains(host));

    // The standby hears the client's requests for the address.
    let poller = OwnerPoller::start(cluster.lab.host("c1"), web()[0])?;
    cluster.lab.partition(&cut_off, &others)?;
    sleep(HICCUP);
    cluster.lab.heal()?;
    sleep(HICCUP);
    expect_one_answer(&poller.finish_answered()?)?;

    ensure!(!cluster.agent(standby).log()[logged..].contains("taking over"), "a takeover");
    ensure!(cluster.lab.owner_of(web()[0])? == owner, "the address has left {owner}");

    // After a longer cut the standby serves its side, and gives way when it returns.
    let logged = cluster.agent(&owner).log().len();
    cluster.lab.partition(&cut_off, &others)?;
    let takeover = cluster.owner_other_than(web()[0], &owner);
    cluster.lab.heal()?;
    takeover?;
    sleep(HICCUP);

    ensure!(!cluster.agent(&owner).log()[logged..].contains("yielding"), "{owner} was evicted");
    Ok(())
}

pub(super) fn limited_pings(cluster: &mut Services) -> Result<()> {
    let result = outlast_ping_limits(cluster);
    cluster.lab.limit_pings(None)?;
    cluster.lab.heal()?;
    result
}

fn outlast_ping_limits(cluster: &mut Services) -> Result<()> {
    let SinglePod { owner, .. } = serve_single_pod(cluster)?;
    let logged: Vec<usize> = cluster.agents.iter().map(|agent| agent.log().len()).collect();

    let clients = Clients::start(&cluster.client, &web(), 80)?;
    for per_second in [5, 1, 0] {
        cluster.lab.limit_pings(Some(per_second))?;
        sleep(SETTLE_TIME);
    }
    clients.expect_unbroken()?;
    for (agent, start) in cluster.agents.iter().zip(logged) {
        ensure!(
            !agent.log()[start..].contains("stopped answering"),
            "a healthy node was declared dead"
        );
    }

    // Only the programs can replace ping. Without them, the successor waits for the claims to lapse.
    silence(&cluster.lab, &owner)?;
    let successor = cluster.owner_other_than(web()[0], &owner)?;
    let log = cluster.agent(&successor).log();
    let decision = log.lines().rfind(|line| line.contains("taking over")).context("no takeover")?;
    ensure!(!lab::has_bpf() || decision.contains("host has stopped answering"), "{decision}");
    Ok(())
}

/// Pauses the owner as a snapshot would.
fn pause(cluster: &mut Kubernetes, owner: &str) -> Result<()> {
    cluster.lab.isolate(owner)?;
    cluster.agent(owner).process().freeze()?;
    sleep(HICCUP);
    cluster.lab.heal()?;
    cluster.agent(owner).process().thaw()?;
    sleep(SETTLE_TIME);
    Ok(())
}

/// Pauses the owner, and then takes its carrier.
fn disturb(cluster: &mut Kubernetes, owner: &str) -> Result<()> {
    pause(cluster, owner)?;

    cluster.lab.unplug(owner)?;
    sleep(HICCUP / 2);
    cluster.lab.plug_in(owner)?;
    sleep(SETTLE_TIME);
    Ok(())
}

/// Waits until all agents report the default delay, and what it protects.
fn expect_delay(cluster: &Kubernetes, target: &str) -> Result<()> {
    let line = format!("fails over after 3 s, because a move ends connections to {target}");
    for agent in &cluster.agents {
        eventually(TIMEOUT, "a failover delay", || {
            let status = agent.cli(&["status"]).unwrap_or_else(|error| format!("{error:#}"));
            ensure!(status.contains(&line), "{status}");
            Ok(())
        })?;
    }
    Ok(())
}
