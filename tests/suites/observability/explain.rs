//! `kube-vip explain` predicts the backend of a connection.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::{
    BACKEND_PORT, Balancer, Cluster, Connection, Host, Lab, Server, Topology, Transport, VIPS,
    backends, is_brief,
};
use serde_json::Value;

/// Port 80, served by three nodes and by x1, which has no agent.
fn cluster(test: impl FnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
    let lab = Lab::new(&Topology::bridge(3, 1)?.and("x1")?)?;
    let _server = Server::on_port(lab.host("x1"), BACKEND_PORT)?;
    let all = ["n1", "n2", "n3", "x1"].map(|name| lab.host(name));
    let balancers = [Balancer::new("web", Transport::Tcp, 80, backends(all, BACKEND_PORT))];
    Cluster::start(lab, &balancers)?.explain(test)
}

fn explained(
    cluster: &mut Cluster,
    node: &str,
    client: SocketAddr,
    vip: SocketAddr,
) -> Result<Value> {
    let (client, vip) = (client.to_string(), vip.to_string());
    let text = cluster.agents.on(node).cli(&["explain", "tcp", &client, &vip, "-o", "json"])?;
    serde_json::from_str(&text).with_context(|| format!("no JSON: {text}"))
}

/// The backend host that an explanation predicts.
fn server<'a>(cluster: &'a Cluster, prediction: &Value) -> Result<&'a Host> {
    let address = match prediction["way"]["kind"].as_str() {
        Some("delivered") => &prediction["way"]["backend"],
        Some("translated") => &prediction["way"]["destination"],
        Some("forwarded") => &prediction["frontend"]["backend"]["address"],
        _ => anyhow::bail!("no backend: {prediction:#}"),
    };
    let address: SocketAddr = address.as_str().context("no address")?.parse()?;
    let mut hosts = ["n1", "n2", "n3", "x1"].iter().map(|name| cluster.host(name));
    let found = hosts.find(|host| host.address_like(address.ip()) == address.ip());
    found.with_context(|| format!("no host has {address}"))
}

/// n1's packet counter for each frontend.
fn packets(cluster: &mut Cluster) -> Result<Vec<Value>> {
    let status = cluster.agents.on("n1").status()?;
    let frontends = status["frontends"].as_array().context("no frontends")?;
    Ok(frontends.iter().map(|frontend| frontend["packets"].clone()).collect())
}

#[test]
fn explain_predicts_the_backend() -> Result<()> {
    cluster(|cluster| {
        let client = cluster.host("c1").clone();
        let (mut kinds, mut tried) = (BTreeSet::new(), BTreeSet::new());
        for (vip, port) in
            VIPS.into_iter().flat_map(|vip| (41000..41008).map(move |port| (vip, port)))
        {
            let (vip, from) =
                (SocketAddr::new(vip, 80), SocketAddr::new(client.address_like(vip), port));
            // Retry, since the previous connection's last packets may still change the counters.
            let mut counted = 0;
            let prediction = loop {
                let before = packets(cluster)?;
                let prediction = explained(cluster, "n1", from, vip)?;
                if packets(cluster)? == before {
                    break prediction;
                }
                counted += 1;
                ensure!(counted < 20, "explain changes the packet counters");
            };
            ensure!(prediction["record"].is_null(), "there is no connection yet: {prediction:#}");
            let kind = prediction["way"]["kind"].as_str().unwrap_or_default();
            kinds.insert(kind.to_owned());
            if !tried.insert((vip, kind.to_owned())) && is_brief() {
                continue;
            }

            let expected = server(cluster, &prediction)?.name().to_owned();
            let timeout = Duration::from_secs(5);
            let mut connection = Connection::open_from(&client, vip, Some(from), timeout)?;
            let who = connection.who()?;
            ensure!(who.host == expected, "{from} got to {}: {prediction:#}", who.host);

            // The flow is now recorded, and its path is unchanged.
            let next = explained(cluster, "n1", from, vip)?;
            ensure!(next["way"] == prediction["way"], "{next:#}\nbefore:\n{prediction:#}");
            let (there, record) = match kind {
                "forwarded" => (explained(cluster, &expected, from, vip)?, "delivered"),
                _ => (next, kind),
            };
            ensure!(there["record"][record].is_string(), "no flow record: {there:#}");
            connection.echo("and it goes on")?;
        }
        ensure!(kinds.len() == 3, "some ways were not taken: {kinds:?}");
        Ok(())
    })
}

#[test]
fn other_packets_are_explained_in_words() -> Result<()> {
    cluster(|cluster| {
        let agent = cluster.agents.on("n1");
        for (arguments, expected) in [
            (
                ["tcp", "10.77.0.201:41000", "10.77.0.100:80"],
                "frontend  web: 4 backends, 4093 slots",
            ),
            (["tcp", "10.77.0.201:41000", "10.77.0.100:22"], "for a local listener or kube-proxy"),
            (["icmp", "10.77.0.201", "10.77.0.100"], "answered here (echo_answered"),
            (["icmp", "fd77::201", "fd77::100"], "answered here (echo_answered"),
            (["udp", "10.77.0.201:41000", "10.77.0.50:53"], "is not a VIP of this agent"),
        ] {
            let text = agent.cli(&[&["explain"], &arguments[..]].concat())?;
            println!("{text}");
            ensure!(text.contains(expected), "no {expected:?}: {text}");
        }
        for (arguments, expected) in [
            (["tcp", "10.77.0.11:41000", "10.77.0.100:80"], "is this host itself"),
            (["tcp", "10.77.0.201", "10.77.0.100:80"], "e.g. 10.77.0.201:40000"),
        ] {
            let error = agent.cli(&[&["explain"], &arguments[..]].concat());
            let error = format!("{:#}", error.expect_err("it cannot be explained"));
            ensure!(error.contains(expected), "no {expected:?}: {error}");
        }
        Ok(())
    })
}
