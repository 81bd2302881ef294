//! Services that only kube-proxy can serve, or that depend on its NAT.

mod clients;
mod endpoints;
mod nat;

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use lab::{Connection, Services, eventually, kube_proxy_with};
use serde_json::json;

use super::{TIMEOUT, annotated};

#[test]
fn what_kube_proxy_serves_is_served() -> Result<()> {
    let cluster = Services::start(&[("per_service_election_on_demand", "true")])?;

    let mut proxies = Vec::new();
    for node in cluster.lab.nodes() {
        let flags = ["--cluster-cidr=10.244.0.0/16,fd00:10:244::/48"];
        proxies.push(kube_proxy_with(&cluster.server, node, &flags)?);
    }
    for agent in &cluster.agents {
        eventually(TIMEOUT, "the proxy's detection", || {
            ensure!(agent.log().contains("service proxy detected"));
            Ok(())
        })?;
    }

    cluster.cases(&[
        ("a placeholder endpoint", endpoints::placeholder),
        ("a sidecar", clients::sidecar),
        ("PreferSameNode", clients::prefer_same_node),
        ("a container on the LAN", clients::container_on_the_lan),
        ("reordered fragments", clients::reordered_fragments),
        ("dnsmasq with local-service", nat::local_service),
        ("a Pod behind a VPN", nat::vpn),
        ("a rule on the original destination", nat::original_destination),
        ("a segment outside the window", nat::segment_outside_the_window),
        ("TFTP", nat::tftp),
        ("a node without the clients' network", nat::node_without_the_clients_network),
        ("a route that loses replies", nat::route_that_loses_replies),
        ("a route through a dead gateway", nat::route_through_a_dead_gateway),
        ("a second card on one node", nat::second_card_on_one_node),
        ("connections of a predecessor", clients::opened_under_a_predecessor),
        ("svc_redirect_pods", clients::redirected_by_setting),
        ("too many ports", endpoints::too_many_ports),
    ])
}

/// Creates an IPv4 Service with these fields.
fn create(cluster: &Services, name: &str, address: &str, spec: &str) -> Result<()> {
    cluster.admin.apply(&format!(
        "{{apiVersion: v1, kind: Service, metadata: {{name: {name}, namespace: default, {}}}, \
         spec: {{type: LoadBalancer, allocateLoadBalancerNodePorts: false, {spec}}}}}",
        annotated(&[address])
    ))
}

fn switch_on(cluster: &Services, name: &str, annotation: &str) -> Result<()> {
    let annotations = json!({ format!("kube-vip.io/{annotation}"): "true" });
    let path = format!("/api/v1/namespaces/default/services/{name}");
    cluster.admin.merge(&path, &json!({ "metadata": { "annotations": annotations } }))
}

fn expect_served(cluster: &Services, address: &str, port: u16) -> Result<()> {
    let target = SocketAddr::new(address.parse()?, port);
    eventually(TIMEOUT, "an answer", || Connection::open(cluster.lab.host("c1"), target)?.who())?;
    Ok(())
}

/// Runs `test` while all nodes have a table with this content.
fn with_rules(cluster: &Services, content: &str, test: impl FnOnce() -> Result<()>) -> Result<()> {
    for node in cluster.lab.nodes() {
        node.run(&["nft", &format!("table ip site {{ {content}; }}")])?;
    }

    let result = test();
    for node in cluster.lab.nodes() {
        node.run(&["nft", "delete table ip site"])?;
    }
    result
}
