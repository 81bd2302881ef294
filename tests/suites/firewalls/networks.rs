//! Setups that work under kube-proxy because only the owner talks to the clients.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lab::{Burst, Server, Services, eventually};
use serde_json::json;

use super::delivery::expect_open;
use super::{
    COUNT, TIMEOUT, VIP4, VIP6, addresses, annotate, await_kube_proxy, expect_path, expect_served,
    owner_and_standby, serve,
};

const REMOTE4: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 7));
const REMOTE6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 7));

/// No SYN is repeated within this time.
const FIRST_ATTEMPT: Duration = Duration::from_millis(950);

pub(super) fn missing_route(cluster: &mut Services) -> Result<()> {
    let [owner, standby] = owner_and_standby(cluster)?;
    serve(cluster, &[standby])?;
    await_kube_proxy(cluster)?;

    let client = cluster.lab.host("c1");
    let routes = format!(
        "ip route add {REMOTE4} via {}; ip route add {REMOTE6} via {}",
        client.v4(),
        client.v6()
    );
    client.shell(&format!("ip address add {REMOTE4} dev lo; ip address add {REMOTE6} dev lo"))?;
    cluster.lab.host(owner).shell(&routes)?;

    let burst = |vip, source| Burst::new((vip, 80), COUNT).source(source).timeout(FIRST_ATTEMPT);
    let remote_clients = [(VIP4, REMOTE4), (VIP6, REMOTE6)];
    await_route_change();

    let mut connections = Vec::new();
    for (vip, source) in remote_clients {
        cluster.client.send(burst(vip, source))?.expect_all(COUNT)?;
        let report = cluster.client.connect(burst(vip, source).hold())?;
        report.expect_all(COUNT)?;
        connections.extend(report.held.into_iter().map(|(_, connection)| connection));
    }
    expect_open(&mut connections)?;

    // The Pod still sees the clients that it can answer.
    cluster.expect_event("web", "ProxyFallback", "has no default route")?;
    expect_path(cluster, "proxy", &format!("to which {standby} has no route"))?;
    expect_served(cluster, VIP4)?;
    expect_served(cluster, VIP6)?;

    cluster.lab.host(standby).shell(&routes)?;
    for (vip, source) in remote_clients {
        eventually(TIMEOUT, "direct replies", || {
            let report = cluster.client.connect(burst(vip, source))?;
            report.expect_all(COUNT)?;
            report.expect_client(source)
        })?;
    }
    expect_open(&mut connections)?;
    expect_path(cluster, "fast", "null")?;

    lost_route(cluster, owner, standby).context("a lost route")?;
    missing_route_with_policy_local(cluster, owner).context("policy Local")
}

fn lost_route(cluster: &Services, owner: &str, node: &str) -> Result<()> {
    let socket = cluster.lab.host("c1").in_net(|| Ok(UdpSocket::bind((REMOTE4, 5003))?))?;
    socket.set_read_timeout(Some(Duration::from_millis(500)))?;
    let ask = || {
        socket.send_to(b"?", (VIP4, 80))?;
        socket.recv(&mut [0; 512])?;
        Ok(())
    };
    eventually(TIMEOUT, "a session", || ask().and(ask()))?;

    cluster
        .lab
        .host(node)
        .shell(&format!("ip route delete {REMOTE4}; ip route delete {REMOTE6}"))?;
    eventually(TIMEOUT, "the session's next reply", ask)?;

    // A session that began while no node had a route is served once the owner has one.
    let client = cluster.lab.host("c1");
    let owner = cluster.lab.host(owner);
    owner.shell(&format!("ip route delete {REMOTE4}"))?;

    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(7) {
        ensure!(ask().is_err(), "a reply has arrived without a route");
    }
    owner.shell(&format!("ip route add {REMOTE4} via {}", client.v4()))?;
    eventually(TIMEOUT, "a reply through the owner", ask)
}

fn missing_route_with_policy_local(cluster: &mut Services, owner: &str) -> Result<()> {
    const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 0, 112));

    cluster.run_pod(owner, "web")?;
    let metadata = format!("annotations: {{kube-vip.io/loadbalancerIPs: {VIP}}}");
    cluster.serve_with("direct", "web", &metadata, "externalTrafficPolicy: Local")?;
    cluster.expect_all_pods(VIP)?;

    let burst = || Burst::new((VIP, 80), COUNT).source(REMOTE4).timeout(FIRST_ATTEMPT);
    for report in [cluster.client.send(burst())?, cluster.client.connect(burst())?] {
        report.expect_all(COUNT)?;
        report.expect_client(REMOTE4)?;
    }
    Ok(())
}

/// No report shows when an agent has read its routes, and a client would no longer be the first.
fn await_route_change() {
    sleep(Duration::from_secs(3));
}

/// Such a fabric moves an address to each port that sends from it.
pub(super) fn learning_fabric(cluster: &mut Services) -> Result<()> {
    let [_, standby] = owner_and_standby(cluster)?;
    cluster.run_pod("n1", "web")?;
    cluster.run_pod("n2", "web")?;
    cluster.serve("web", "web", &addresses())?;
    annotate(cluster, "announce-only", "true")?;
    expect_path(cluster, "proxy", "")?;
    await_kube_proxy(cluster)?;

    let wire = cluster.lab.wire();
    let counters = format!(
        "table netdev fabric {{ chain learn {{ type filter hook ingress device {standby} priority 0; \
         ip saddr {VIP4} counter; ip6 saddr {VIP6} counter; }}; }}"
    );
    wire.run(&["nft", &counters])?;

    // Longer than the interval of any probe.
    for vip in [VIP4, VIP6] {
        cluster.client.connect(Burst::new((vip, 80), COUNT))?.expect_all(COUNT)?;
        cluster.client.send(Burst::new((vip, 80), COUNT))?.expect_all(COUNT)?;
        sleep(Duration::from_secs(3));
    }

    let counted = wire.shell("nft list table netdev fabric; nft delete table netdev fabric")?;
    ensure!(counted.matches("packets 0 ").count() == 2, "{standby} sent from a VIP: {counted}");
    Ok(())
}

/// As with passive FTP, a client uses its second port later than its first, and a Pod has joined meanwhile.
pub(super) fn session_on_several_ports(cluster: &mut Services) -> Result<()> {
    const DATA_PORT: u16 = 2121;

    let clients: Vec<IpAddr> = (70..90).map(|host| [10, 77, 0, host].into()).collect();
    for client in &clients {
        cluster.lab.host("c1").shell(&format!("ip address add {client}/32 dev eth0"))?;
    }

    let mut servers = Vec::new();
    for node in ["n1", "n2", "n2"] {
        cluster.run_pod(node, "web")?;
        servers.push(Server::on_port(cluster.pods()[servers.len()].host(), DATA_PORT)?);
    }
    let latecomer = cluster.pods()[2].name().to_owned();
    cluster.set_ready(&latecomer, false)?;

    let spec =
        "ipFamilyPolicy: PreferDualStack, externalTrafficPolicy: Local, sessionAffinity: ClientIP";
    cluster.serve_with("web", "web", &addresses(), spec)?;
    let mut ports = cluster.service("web")?["spec"]["ports"].take();
    ports[1]["targetPort"] = DATA_PORT.into();
    let change = json!({ "spec": { "ports": ports } });
    cluster.admin.merge("/api/v1/namespaces/default/services/web", &change)?;
    await_kube_proxy(cluster)?;
    await_pods(cluster, &json!({ "n1": 1, "n2": 1 }))?;

    let burst = |client: &IpAddr| Burst::new((VIP4, 80), 1).source(*client);
    let mut first = Vec::new();
    for client in &clients {
        let report = cluster.client.connect(burst(client))?;
        report.expect_all(1)?;
        first.push(report.by_host);
    }
    ensure!(first.iter().any(|pod| *pod != first[0]), "all clients have one Pod");

    cluster.set_ready(&latecomer, true)?;
    await_pods(cluster, &json!({ "n1": 1, "n2": 2 }))?;
    for (client, first) in clients.iter().zip(first) {
        let second = cluster.client.send(burst(client))?.by_host;
        ensure!(second == first, "{client} has reached {first:?} and then {second:?}");
    }
    Ok(())
}

fn await_pods(cluster: &Services, expected: &serde_json::Value) -> Result<()> {
    eventually(TIMEOUT, "the ready Pods", || {
        for agent in &cluster.agents {
            let pods = agent.status()?["services"][0]["pods"].take();
            ensure!(pods == *expected, "{pods}");
        }
        Ok(())
    })
}

pub(super) fn absent_standby(cluster: &mut Services) -> Result<()> {
    let [owner, standby] = owner_and_standby(cluster)?;
    serve(cluster, &["n1", "n2"])?;
    cluster.agent(standby).process().kill()?;

    eventually(2 * TIMEOUT, "the report of the absence", || {
        let peers = cluster.status_of(owner)?["peers"].to_string();
        ensure!(peers.contains("is not running"), "{peers}");
        Ok(())
    })?;
    cluster.expect_all_pods(VIP4)?;
    sleep(Duration::from_secs(2));
    expect_served(cluster, VIP4)?;
    expect_served(cluster, VIP6)
}
