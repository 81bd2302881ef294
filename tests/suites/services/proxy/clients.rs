//! Clients that need their packets to reach netfilter unchanged.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{Connection, Host, Server, Services, eventually};
use serde_json::json;
use socket2::{Domain, Protocol, Socket, Type};

use super::super::{NODES, TIMEOUT, VISITOR, WEB, addresses, annotated, visit};
use super::{expect_served, switch_on};

/// Runs a Pod on each node, and waits until kube-vip balances over them.
fn serve(cluster: &mut Services, more: &str) -> Result<()> {
    for node in NODES {
        cluster.run_pod(node, "web")?;
    }
    cluster.serve_with(
        "web",
        "web",
        &annotated(&WEB),
        &format!("ipFamilyPolicy: PreferDualStack{more}"),
    )?;
    addresses().into_iter().try_for_each(|address| cluster.expect_all_pods(address))
}

/// How many of 30 connections from a Pod's process that Pod answers itself.
fn own_answers(pod: &Host, target: SocketAddr) -> Result<usize> {
    let answers = pod.run(&[VISITOR, "tcp", &target.to_string(), "30"])?;
    ensure!(!answers.contains("error"), "{answers}");
    Ok(answers.matches(&format!("ok {} ", pod.name())).count())
}

/// Redirects only the connections whose destination is still the VIP.
fn start_sidecar(pod: &Host) -> Result<Server> {
    let [v4, v6] = WEB;
    let table = format!(
        "table inet mesh {{ chain out {{ type nat hook output priority -100; \
         ip daddr {v4} tcp dport 80 redirect to :15001; ip6 daddr {v6} tcp dport 80 redirect to :15001; }}; }}"
    );
    pod.run(&["nft", &table])?;
    Server::start(pod, &["127.0.0.1:15001".parse()?, "[::1]:15001".parse()?])
}

pub(super) fn sidecar(cluster: &mut Services) -> Result<()> {
    serve(cluster, "")?;
    let pod = cluster.pods()[0].host();
    let _sidecar = start_sidecar(pod)?;

    for address in addresses() {
        ensure!(own_answers(pod, (address, 80).into())? == 30, "the sidecar missed {address}");
    }
    Ok(())
}

pub(super) fn redirected_by_setting(cluster: &mut Services) -> Result<()> {
    serve(cluster, "")?;
    cluster.start_agent("n1", &[("svc_redirect_pods", "true")])?;
    cluster.agent("n1").wait_ready()?;
    ensure!(cluster.agent("n1").log().contains("service proxy detected"));

    let pod = cluster.pods()[0].host();
    let _sidecar = start_sidecar(pod)?;
    eventually(TIMEOUT, "redirected sockets", || {
        ensure!(own_answers(pod, (addresses()[0], 80).into())? < 30);
        Ok(())
    })
}

pub(super) fn prefer_same_node(cluster: &mut Services) -> Result<()> {
    serve(cluster, ", trafficDistribution: PreferSameNode")?;
    eventually(TIMEOUT, "only local answers", || {
        let count = own_answers(cluster.pods()[0].host(), (addresses()[0], 80).into())?;
        ensure!(count == 30, "{count} of 30");
        Ok(())
    })
}

/// It has no route to the Pods.
pub(super) fn container_on_the_lan(cluster: &mut Services) -> Result<()> {
    serve(cluster, "")?;
    let wire = cluster.lab.wire().clone();
    cluster.run_pod_with("n1", "other", |_, container| {
        wire.shell(&format!(
            "ip link add guest type veth peer name eth0 netns {}; ip link set guest master br0 up",
            container.holder()
        ))?;
        container.shell(&format!(
            "ip link set lo up; ip addr add {} dev lo; ip addr add {} dev lo
             ethtool -K eth0 tx off; ip link set eth0 up; ip addr add 10.77.0.90/24 dev eth0",
            container.v4(),
            container.v6()
        ))?;
        Ok(())
    })?;
    visit(cluster.pods()[3].host(), "tcp", addresses()[0], 5)
}

pub(super) fn reordered_fragments(cluster: &mut Services) -> Result<()> {
    cluster.run_pod("n2", "web")?;
    cluster.serve("web", "web", &annotated(&WEB))?;
    switch_on(cluster, "web", "announce-only")?;
    expect_served(cluster, WEB[0], 80)?;

    let vip = WEB[0].parse()?;
    eventually(TIMEOUT, "an answer", || cluster.lab.host("c1").in_net(|| ask_in_reverse(vip)))
}

/// Sends the payload before the UDP header, as two fragments.
fn ask_in_reverse(vip: Ipv4Addr) -> Result<()> {
    const IPPROTO_RAW: i32 = 255;
    const MORE_FRAGMENTS: u8 = 0x20;

    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;
    let [high, low] = socket.local_addr()?.port().to_be_bytes();
    let udp_header = [high, low, 0, 80, 0, 11, 0, 0];

    // The kernel fills in the length, checksum and source; see raw(7).
    let raw = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(IPPROTO_RAW)))?;
    for (flags, offset, content) in [(0, 1, &b"who"[..]), (MORE_FRAGMENTS, 0, &udp_header)] {
        let header = [0x45, 0, 0, 0, high, low, flags, offset, 64, 17, 0, 0, 0, 0, 0, 0];
        let packet = [&header[..], &vip.octets(), content].concat();
        raw.send_to(&packet, &SocketAddr::from((vip, 0)).into())?;
    }

    socket.recv(&mut [0; 100])?;
    Ok(())
}

/// As when MetalLB is removed, long after the agents have started.
pub(super) fn opened_under_a_predecessor(cluster: &mut Services) -> Result<()> {
    const ADDRESS: &str = "10.77.0.140";
    const PATH: &str = "/api/v1/namespaces/default/services/old";

    serve(cluster, "")?;
    let owner = cluster.lab.host(&cluster.lab.owner_of(addresses()[0])?);
    let client = cluster.lab.host("c1");
    client.shell(&format!("ip route add {ADDRESS} via {}", owner.v4()))?;

    let metadata = format!(
        "annotations: {{kube-vip.io/ignore: 'true', kube-vip.io/loadbalancerIPs: {ADDRESS}}}"
    );
    cluster.serve("old", "web", &metadata)?;
    cluster
        .admin
        .set_status(PATH, &json!({ "loadBalancer": { "ingress": [{ "ip": ADDRESS }] } }))?;
    expect_served(cluster, ADDRESS, 80)?;
    let mut connection = Connection::open(client, SocketAddr::new(ADDRESS.parse()?, 80))?;

    for announce_only in ["true", "false"] {
        let annotations =
            json!({ "kube-vip.io/ignore": null, "kube-vip.io/announce-only": announce_only });
        cluster.admin.merge(PATH, &json!({ "metadata": { "annotations": annotations } }))?;
        cluster.expect_owner(ADDRESS)?;
        connection.who()?;
    }
    cluster.expect_all_pods(ADDRESS.parse()?)?;

    // Unknown segments are reset only once the table has settled.
    sleep(Duration::from_secs(3));
    connection.who().map(drop)
}
