//! Services that kube-vip cannot balance are announced all the same.

use anyhow::Result;
use lab::{Server, Services};

use super::{create, expect_served, with_rules};

/// As Cilium's Gateway. A REDIRECT on each node stands in for its programs.
pub(super) fn placeholder(cluster: &mut Services) -> Result<()> {
    let servers = cluster.lab.nodes().map(|node| Server::on_port(node, 9000));
    let _servers = servers.collect::<Result<Vec<_>>>()?;

    create(cluster, "gateway", "10.77.0.120", "ports: [{name: port-80, port: 80}]")?;
    cluster.admin.apply(
        "{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4, metadata: \
         {name: gateway, namespace: default, labels: {kubernetes.io/service-name: gateway}}, \
         ports: [{port: 9999}], endpoints: [{addresses: [192.0.2.192]}]}",
    )?;

    let redirect = "chain in { type nat hook prerouting priority -150; \
                    ip daddr 10.77.0.120 tcp dport 80 redirect to :9000; }";
    with_rules(cluster, redirect, || expect_served(cluster, "10.77.0.120", 80))?;
    cluster.expect_event("gateway", "LeftToKubeProxy", "none of its port names")
}

/// 70 ports on each of 60 addresses, which is far less work for kube-proxy than 4,200 on one.
pub(super) fn too_many_ports(cluster: &mut Services) -> Result<()> {
    cluster.run_pod("n2", "web")?;
    let addresses = Vec::from_iter((20..80).map(|host| format!("10.77.0.{host}")));
    let ports = Vec::from_iter(
        (1..=70).map(|port| format!("{{name: p{port}, port: {port}, targetPort: 8080}}")),
    );

    let spec = format!("selector: {{app: web}}, ports: [{}]", ports.join(","));
    create(cluster, "wide", &addresses.join(","), &spec)?;

    expect_served(cluster, "10.77.0.20", 1)?;
    expect_served(cluster, "10.77.0.79", 70)?;
    cluster.expect_event("wide", "TooMany", "left to the service proxy")
}
