//! An address on a second card outlasts a switch port that fails with its carrier up.

use std::net::{IpAddr, Ipv4Addr};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lab::clients::Clients;
use lab::{Burst, Client, Lab, Services, Topology, eventually, has_bpf, kube_proxy_with};

use super::silence::silence;
use super::{LONG_LEASE, TIMEOUT, other_node};

const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 200, 110));
const CONNECTIONS: usize = 30;
const FAULT_TIME: Duration = Duration::from_secs(5);

#[test]
fn a_second_card_fails_over_like_the_first() -> Result<()> {
    run(true)
}

#[test]
fn a_second_card_without_addresses_fails_over_without_bpf() -> Result<()> {
    lab::without_bpf(|| run(false))
}

fn run(has_addresses: bool) -> Result<()> {
    let lab = Lab::new(&Topology::bridge(3, 2)?.and("x1")?)?;
    lab.side_network(&["n1", "n2", "n3", "c2"])?;
    lab.host("c2").shell("ip link set eth0 down")?;
    for node in lab.nodes().filter(|_| !has_addresses) {
        node.shell("ip address flush dev eth1 scope global; ip route add 10.77.200.0/24 dev eth1")?;
    }

    let client = Client::start(lab.host("c2"))?;
    Services::start_in(lab, &LONG_LEASE)?.explain(|cluster| {
        let mut proxies = Vec::new();
        for node in cluster.node_names() {
            cluster.run_pod(&node, "web")?;
            if has_bpf() {
                proxies.push(kube_proxy_with(&cluster.server, cluster.lab.host(&node), &[])?);
            }
        }
        let annotations =
            format!("kube-vip.io/loadbalancerIPs: {VIP}, kube-vip.io/serviceInterface: eth1");
        cluster.serve("web", "web", &format!("annotations: {{{annotations}}}"))?;

        let owner = settle(cluster, &client)?;
        fail_port(cluster, &client, other_node(&owner)).context("a standby's port")?;
        ensure!(settle(cluster, &client)? == owner, "the address has left {owner}");

        fail_port(cluster, &client, &owner).context("the owner's port")?;
        ensure!(settle(cluster, &client)? != owner, "the address has returned to {owner}");

        if has_bpf() { Ok(()) } else { fail_all_ports(cluster) }
    })
}

/// The Lease also has an address on the first card, and no other node would serve the second.
fn fail_all_ports(cluster: &mut Services) -> Result<()> {
    cluster.serve("first", "web", "annotations: {kube-vip.io/loadbalancerIPs: 10.77.0.110}")?;
    let first = IpAddr::from([10, 77, 0, 110]);
    cluster.expect_all_pods(first)?;

    let clients = Clients::start(&cluster.client, &[first], 80)?;
    for node in cluster.node_names() {
        cluster.lab.unplug(&format!("{node}side"))?;
    }
    sleep(FAULT_TIME);
    clients.expect_unbroken()
}

/// Waits until all Pods serve, and returns the owner.
fn settle(cluster: &mut Services, client: &Client) -> Result<String> {
    cluster.expect_all_pods_see(client, client.host().side_addresses()[0], VIP)?;
    cluster.expect_rule(&["n1", "n2", "n3"], "link")?;
    sleep(Duration::from_secs(2));
    cluster.server.holder("plndr-svcs-lock")?.context("no holder")
}

fn fail_port(cluster: &mut Services, client: &Client, node: &str) -> Result<()> {
    let mut held = lab::clients::hold(client, &[VIP], 80)?;
    let busy = has_bpf().then(|| Clients::start(client, &[VIP], 80)).transpose()?;

    silence(&cluster.lab, &format!("{node}side"))?;
    let start = Instant::now();
    eventually(TIMEOUT, "new connections", || {
        let burst = Burst::new((VIP, 80), CONNECTIONS).timeout(Duration::from_millis(300));
        client.connect(burst)?.expect_all(CONNECTIONS)
    })?;
    println!("{node}: served again after {:?}", start.elapsed());

    let agent = cluster.agent(node);
    eventually(TIMEOUT, "a diagnosis", || {
        let report =
            format!("{:#}", agent.cli(&["doctor"]).err().context("doctor finds no error")?);
        ensure!(report.contains("eth1 has a carrier, but receives nothing"), "{report}");
        ensure!(!report.contains("isolation"), "{report}");
        Ok(())
    })?;

    for (backend, connection) in &mut held {
        if has_bpf() && !backend.host.starts_with(node) {
            connection
                .echo("still open")
                .with_context(|| format!("a connection to {}", backend.host))?;
        }
    }

    // By then the path probes have given up the link too.
    sleep(FAULT_TIME.saturating_sub(start.elapsed()));
    cluster.lab.heal()?;
    busy.map_or(Ok(()), Clients::expect_unbroken)
}
