//! Services in unusual network topologies.

use anyhow::{Result, ensure};
use lab::{Burst, Client, Lab, Server, Services, Topology, eventually, who_has};
use serde_json::json;

use super::workloads::{By, apply, at, expect_hosts};
use super::{NODES, TIMEOUT, annotated};

#[test]
fn services_are_served_in_unusual_networks() -> Result<()> {
    let lab = Lab::new(&Topology::bridge(3, 2)?.and("x1")?)?;
    lab.side_network(&["n1", "n2", "n3", "c2"])?;
    lab.nodes().try_for_each(|node| node.run(&["hostname", "localhost"]).map(drop))?;
    Services::start_in(lab, &[("svc_election", "true")])?.cases(&[
        ("an address outside the nodes' subnet", other_subnet),
        ("a subnet that only one node is in", subnet_of_one_node),
        ("an interface without an address", unnumbered_interface),
        ("Pods in the network of hosts not named as their Nodes", host_network),
        ("the address on kube-ipvs0 of every node", ipvs_device),
        ("a Node that registers again, with an ExternalIP", returning_node),
        ("a Pod on a node without an agent", node_without_agent),
    ])
}

/// The router has a second subnet on the nodes' link.
fn other_subnet(cluster: &mut Services) -> Result<()> {
    cluster.lab.host("c1").shell("ip route add 10.120.50.32/28 dev eth0")?;
    NODES.iter().try_for_each(|node| cluster.run_pod(node, "web").map(drop))?;
    cluster.serve("subnet", "web", &annotated(&["10.120.50.33"]))?;
    cluster.expect_all_pods("10.120.50.33".parse()?)
}

fn on_interface(address: &str, interface: &str) -> String {
    format!(
        "annotations: {{kube-vip.io/loadbalancerIPs: {address}, \
         kube-vip.io/serviceInterface: {interface}}}"
    )
}

/// Waits until c2, on the second network, is answered by this Pod.
fn expect_from_side(cluster: &Services, address: &str, pod: &str) -> Result<()> {
    let client = Client::start(cluster.lab.host("c2"))?;
    eventually(TIMEOUT / 2, "answers on the second network", || {
        let report = client.connect(Burst::new(at(address, 80), 20).timeout(TIMEOUT / 60))?;
        report.expect_all(20)?;
        ensure!(report.by_host.keys().eq([pod]), "{:?}", report.by_host);
        Ok(())
    })
}

/// c2 is also the router between both networks.
fn subnet_of_one_node(cluster: &mut Services) -> Result<()> {
    let router = cluster.lab.host("c2").v4();
    for node in ["n1", "n2"] {
        let line = format!("ip addr flush dev eth1; ip route add 10.77.200.0/24 via {router}");
        cluster.lab.host(node).shell(&line)?;
    }
    let pod = cluster.run_pod("n1", "web")?;
    cluster.serve("far", "web", &on_interface("10.77.200.110", "auto"))?;
    expect_from_side(cluster, "10.77.200.110", &pod)
}

/// Replies leave by the default route.
fn unnumbered_interface(cluster: &mut Services) -> Result<()> {
    let router = cluster.lab.host("c2").v4();
    for node in cluster.lab.nodes() {
        let line = format!("ip addr flush dev eth1; ip route replace 10.77.200.0/24 via {router}");
        node.shell(&line)?;
    }
    let pod = cluster.run_pod("n2", "web")?;
    cluster.serve("unnumbered", "web", &on_interface("10.77.200.111", "eth1"))?;
    expect_from_side(cluster, "10.77.200.111", &pod)
}

fn host_network(cluster: &mut Services) -> Result<()> {
    let mut servers = Vec::new();
    let mut endpoints = Vec::new();
    for node in cluster.lab.nodes() {
        servers.push(Server::on_port(node, 8443)?);
        endpoints.push(json!({ "addresses": [node.v4()], "nodeName": node.name() }));
    }
    apply(
        cluster,
        "ingress",
        "10.77.0.115",
        "externalTrafficPolicy: Local, ports: [{port: 8443}]",
    )?;
    cluster.admin.apply(&format!(
        "{{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4, metadata: \
         {{name: ingress, namespace: default, labels: {{kubernetes.io/service-name: ingress}}}}, \
         endpoints: {}, ports: [{{name: \"\", port: 8443}}]}}",
        json!(endpoints)
    ))?;
    let target = at("10.77.0.115", 8443);
    expect_hosts(cluster, By::Tcp, target, &NODES)?;
    cluster.client.connect(Burst::new(target, 30))?.expect_client(cluster.lab.host("c1").v4())
}

/// What kube-proxy's ipvs mode does to a node, without `strictARP`.
fn ipvs_device(cluster: &mut Services) -> Result<()> {
    const ADDRESS: &str = "10.77.0.112";
    NODES.iter().try_for_each(|node| cluster.run_pod(node, "web").map(drop))?;
    cluster.serve("ipvs", "web", &annotated(&[ADDRESS]))?;
    cluster.expect_ingress("ipvs", &[ADDRESS])?;
    let line =
        format!("ip link add kube-ipvs0 type bridge; ip addr add {ADDRESS}/32 dev kube-ipvs0");
    cluster.lab.nodes().try_for_each(|node| node.shell(&line).map(drop))?;
    cluster.expect_all_pods(ADDRESS.parse()?)?;
    let owner = cluster.lab.owner_of(ADDRESS.parse()?)?;
    ensure!(cluster.agent(&owner).stop()?.success());
    cluster.agent(&owner).restart()?;
    cluster.agent(&owner).wait_ready()?;
    cluster.expect_all_pods(ADDRESS.parse()?)?;
    let answers = who_has(cluster.lab.host("c1"), ADDRESS.parse()?)?;
    ensure!(answers.len() == 1, "{answers:?} answer");
    Ok(())
}

fn returning_node(cluster: &mut Services) -> Result<()> {
    let first = cluster.run_pod("n1", "web")?;
    cluster.serve("nodes", "web", &annotated(&["10.77.0.113"]))?;
    let node = cluster.lab.host("n3").clone();
    cluster.server.forget(&node)?;
    expect_hosts(cluster, By::Tcp, at("10.77.0.113", 80), &[&first])?;
    cluster.server.register(&node, true)?;
    let addresses = json!([
        { "type": "ExternalIP", "address": "203.0.113.3" },
        { "type": "InternalIP", "address": node.v4() },
        { "type": "InternalIP", "address": node.v6() },
    ]);
    cluster.admin.set_status("/api/v1/nodes/n3", &json!({ "addresses": addresses }))?;
    cluster.run_pod("n3", "web")?;
    cluster.expect_all_pods("10.77.0.113".parse()?)
}

fn node_without_agent(cluster: &mut Services) -> Result<()> {
    ensure!(cluster.agent("n3").stop()?.success());
    cluster.agent("n3").cli(&["cleanup", "--all"])?;
    let pod = cluster.run_pod("n3", "web")?;
    cluster.serve("worker", "web", &annotated(&["10.77.0.114"]))?;
    expect_hosts(cluster, By::Tcp, at("10.77.0.114", 80), &[&pod])
}
