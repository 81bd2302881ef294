//! What the fast path does for connections, delivery through netfilter does too.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::{Burst, Connection, Services, ask_by_datagram, eventually};
use serde_json::json;

use super::{
    COUNT, TIMEOUT, VIP4, VIP6, annotate, expect_path, expect_served, on_all_nodes, serve,
    set_datapath,
};

pub(super) fn open(cluster: &Services) -> Result<Vec<Connection>> {
    let mut connections = Vec::new();
    for vip in [VIP4, VIP6] {
        let report = cluster.client.connect(Burst::new((vip, 80), COUNT).hold())?;
        report.expect_all(COUNT)?;
        connections.extend(report.held.into_iter().map(|(_, connection)| connection));
    }
    Ok(connections)
}

pub(super) fn expect_open(connections: &mut [Connection]) -> Result<()> {
    for connection in connections {
        connection.upload(20_000)?;
        connection.download(20_000)?;
    }
    Ok(())
}

pub(super) fn changes_of_path(cluster: &mut Services) -> Result<()> {
    serve(cluster, &["n1", "n1", "n2"])?;
    expect_path(cluster, "netfilter", "vip_datapath")?;

    let (_, metrics) = cluster.lab.host("n1").page(([127, 0, 0, 1], 2112).into(), "/metrics")?;
    let series = metrics.lines().find(|line| line.starts_with("kube_vip_service_datapath"));
    ensure!(series.is_some_and(|line| line.contains("netfilter")), "{series:?}");

    let mut connections = open(cluster)?;
    annotate(cluster, "datapath", "auto")?;
    for path in ["fast", "netfilter"] {
        set_datapath(cluster, path)?;
        expect_path(cluster, path, "")?;
        connections.extend(open(cluster)?);
        expect_open(&mut connections).context(path)?;
    }

    let draining = cluster.pods()[0].name().to_owned();
    cluster.drain_pod(&draining)?;
    eventually(TIMEOUT, "the Pod's drain", || {
        let report = cluster.client.connect(Burst::new((VIP4, 80), COUNT))?;
        ensure!(!report.by_host.contains_key(&draining));
        Ok(())
    })?;

    cluster.agent("n1").restart()?;
    cluster.agent("n1").wait_ready()?;
    expect_open(&mut connections).context("after a restart")
}

/// Both Pods are on one node, whose conntrack must not keep a repeated SYN with the first.
pub(super) fn refusing_pod(cluster: &mut Services) -> Result<()> {
    serve(cluster, &["n2", "n2"])?;
    let name = cluster.pods()[0].name().to_owned();
    let address = cluster.pods()[0].host().v4().to_string();
    cluster.set_listening(&name, false)?;

    let burst = Burst::new((VIP4, 80), COUNT).timeout(Duration::from_secs(10));
    cluster.client.connect(burst)?.expect_all(COUNT)?;
    cluster.expect_event("web", "ConnectionsFail", &address)
}

/// The SYNs to a dead Pod must neither capture later connections from their ports, nor count against its successor.
pub(super) fn dead_pod(cluster: &mut Services) -> Result<()> {
    /// The kernel gives up on a neighbour after three seconds, and then sends an ICMP error for each waiting packet.
    const ARP_TIMEOUT: Duration = Duration::from_secs(4);

    // These ports are outside the ephemeral range, so no earlier burst has a flow from them.
    let burst = || Burst::new((VIP4, 80), COUNT).ports(5100..=5099 + COUNT as u16).at_once(COUNT);

    serve(cluster, &["n2"])?;
    let old_pod = cluster.pods()[0].host().clone();
    let new_pod = cluster.run_pod("n2", "spare")?;

    old_pod.shell("ip link set eth0 down")?;
    cluster.lab.host("n2").shell(&format!("ip neighbour flush to {}", old_pod.v4()))?;
    let report = cluster.client.connect(burst().timeout(Duration::from_millis(100)))?;
    ensure!(report.answers() == 0, "{report}");

    // Adding or removing a Pod's device could change the bridge's address, which discards the waiting SYNs.
    relabel(cluster, old_pod.name(), "gone")?;
    cluster.agent("n2").wait_until("the Pod's removal", |status| {
        !status["frontends"].to_string().contains(&format!("\"{}\"", old_pod.v4()))
    })?;
    relabel(cluster, &new_pod, "web")?;
    std::thread::sleep(ARP_TIMEOUT);

    let status = cluster.status_of("n2")?;
    for frontend in status["frontends"].as_array().context("no frontends")? {
        let refusals = &frontend["backends"][0]["connections"]["handshakes"]["refused"];
        ensure!(refusals.as_u64().unwrap_or(0) == 0, "the new Pod is blamed: {frontend}");
    }

    cluster.client.connect(burst())?.expect_all(COUNT)
}

fn relabel(cluster: &Services, pod: &str, app: &str) -> Result<()> {
    let change = json!({ "metadata": { "labels": { "app": app } } });
    cluster.admin.merge(&format!("/api/v1/namespaces/default/pods/{pod}"), &change)
}

pub(super) fn sessions(cluster: &mut Services) -> Result<()> {
    /// Outside the ephemeral range, so that no earlier burst has a flow from it.
    const SOURCE_PORT: u16 = 5001;

    serve(cluster, &["n1", "n1"])?;
    let client = cluster.lab.host("c1").clone();
    let ask = || ask_by_datagram(&client, (VIP4, 80).into(), SOURCE_PORT);
    let connect = || Connection::open(&client, (VIP4, 80).into())?.who();

    // The table gives this client the Pod `first`, so only its sessions can keep it with the other one.
    let affinity = json!({ "spec": { "sessionAffinity": "ClientIP" } });
    cluster.admin.merge("/api/v1/namespaces/default/services/web", &affinity)?;
    eventually(TIMEOUT, "session affinity", || {
        ensure!(cluster.client.connect(Burst::new((VIP4, 80), COUNT))?.by_host.len() == 1);
        Ok(())
    })?;

    for (protocol, visit) in [("TCP", &connect as &dyn Fn() -> _), ("UDP", &ask)] {
        let first = visit()?.host;
        cluster.set_ready(&first, false)?;
        eventually(TIMEOUT, "another Pod", || {
            ensure!(visit()?.host != first, "{protocol} stays with the unready Pod");
            Ok(())
        })?;

        // Sessions are dated in whole seconds.
        std::thread::sleep(Duration::from_secs(2));
        visit()?;

        cluster.set_ready(&first, true)?;
        for _ in 0..10 {
            ensure!(visit()?.host != first, "{protocol} has left its Pod");
            std::thread::sleep(Duration::from_millis(200));
        }
    }
    Ok(())
}

/// Administrators save the whole ruleset, and load it again later.
pub(super) fn reloaded_ruleset(cluster: &mut Services) -> Result<()> {
    serve(cluster, &["n1", "n2"])?;
    let mut connections = open(cluster)?;

    for (vip, family) in [(VIP4, "ip"), (VIP6, "ip6")] {
        let table = format!("table {family} kube-vip-default.delivery");
        let reload = format!("(echo delete {table}; nft list {table}) | nft -f -");

        for commands in [reload, format!("nft flush {table}"), format!("nft delete {table}")] {
            on_all_nodes(cluster, &commands)?;
            eventually(TIMEOUT, &commands, || expect_served(cluster, vip))?;
        }
    }
    expect_open(&mut connections)
}

pub(super) fn death_of_the_owner(cluster: &mut Services) -> Result<()> {
    let owner = cluster.server.holder("plndr-svcs-lock")?.context("no owner")?;
    let standby = if owner == "n1" { "n2" } else { "n1" };
    serve(cluster, &[standby])?;
    let mut connections = open(cluster)?;

    cluster.lab.unplug(&owner)?;
    cluster.owner_other_than(VIP4, &owner)?;
    expect_open(&mut connections)?;

    cluster.agent(standby).stop()?;
    let node = cluster.lab.host(standby);
    node.shell(&format!("'{}' cleanup", lab::program()?.display()))?;
    let tables = node.shell("nft list tables")?;
    ensure!(!tables.contains("kube-vip"), "{tables}");
    Ok(())
}

pub(super) fn rollback(cluster: &mut Services, released: &Path) -> Result<()> {
    serve(cluster, &["n1", "n2"])?;
    let mut connections = open(cluster)?;

    for program in [released, &lab::program()?] {
        for node in ["n1", "n2"] {
            let agent = cluster.agent(node);
            agent.replace_program(program);
            agent.restart()?;
            agent.wait_ready()?;
            connections.extend(open(cluster)?);
            expect_open(&mut connections).with_context(|| program.display().to_string())?;
        }
    }
    Ok(())
}
