//! With the README's installation, a tenant gets only what the pool offers, and exposes nothing of the nodes.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{Attempt, Connection, Reader, Server, Services, ask_by_datagram, eventually};
use serde_json::json;

use super::{
    TIMEOUT, expect_finding, expect_served, install, on_one_link, serve, set_pool, without_agents,
};

const POOL: &str = "10.77.0.110-10.77.0.119,fd77::110-fd77::119";
const WEB: [&str; 2] = ["10.77.0.110", "fd77::110"];

#[test]
fn a_tenant_gets_only_what_the_pool_offers() -> Result<()> {
    let mut cluster = without_agents(on_one_link()?)?;
    install(
        &mut cluster,
        &format!("kube-vip manifest install --pool {POOL} | kubectl apply -f -"),
    )?;
    cluster.cases(&[
        ("addresses outside the pool", outside_the_pool),
        ("another namespace's address", other_namespace),
        ("the node's own ports", ports_of_the_node),
    ])
}

fn at(addresses: &str) -> String {
    format!("kube-vip.io/loadbalancerIPs: '{addresses}'")
}

fn outside_the_pool(cluster: &mut Services) -> Result<()> {
    cluster.run_pod("n1", "web")?;
    for (name, address) in [("far", "192.0.2.7"), ("near", "10.77.0.130"), ("six", "2001:db8::7")] {
        serve(cluster, name, &at(address))?;
        cluster.expect_event(name, "AddressRefused", "use an address from a pool")?;
        ensure!(cluster.ingress(name)?.is_empty(), "{name} has an address");
    }

    // An address that a Service has once got stays.
    set_pool(cluster, "extra", "10.77.0.130")?;
    expect_served(cluster, "near", "10.77.0.130")?;
    set_pool(cluster, "extra", "10.77.0.131")?;
    let warning = "10.77.0.130 is in no pool of namespace default, so the Service would be refused";
    expect_finding(cluster, warning)?;
    let administrator = Reader::administrator(cluster.lab.host("c1"), &cluster.server)?;
    let report = administrator.types(&format!("kube-vip preflight --pool {POOL} || true"))?;
    ensure!(report.contains(warning), "{report}");
    for node in cluster.node_names() {
        cluster.agent(&node).restart()?;
        cluster.agent(&node).wait_ready()?;
    }
    expect_served(cluster, "near", "10.77.0.130")?;

    let allow = |networks: Option<&str>| {
        let change =
            json!({ "metadata": { "annotations": { "kube-vip.io/allowed-networks": networks } } });
        cluster.admin.merge("/api/v1/namespaces/default", &change)
    };
    allow(Some("192.0.2.0/24,10.77.0.130/32"))?;
    cluster.expect_status("far", &["192.0.2.7"])?;
    allow(None)
}

fn other_namespace(cluster: &mut Services) -> Result<()> {
    const HOLDER: &str = "/api/v1/namespaces/kube-public/services/holder";

    cluster.run_pod("n1", "web")?;
    cluster.admin.apply(&format!(
        "{{apiVersion: v1, kind: Service, spec: {{type: LoadBalancer, ports: [{{port: 443}}]}}, \
         metadata: {{name: holder, namespace: kube-public, annotations: {{{}}}}}}}",
        at(WEB[0])
    ))?;
    eventually(TIMEOUT, "the holder's status", || {
        ensure!(cluster.admin.get(HOLDER)?["status"].to_string().contains(WEB[0]));
        Ok(())
    })?;

    let key = "kube-vip.io/allow-shared-ip: shop";
    for (name, more) in [("guest", key), ("sender", "kube-vip.io/egress: 'true'")] {
        serve(cluster, name, &format!("{}, {more}", at(WEB[0])))?;
        cluster.expect_event(name, "AddressRefused", "belongs to Service kube-public/holder")?;
        ensure!(cluster.ingress(name)?.is_empty(), "{name} has the address");
    }
    cluster.admin.delete("/api/v1/namespaces/default/services/sender")?;

    let consent = |key: Option<&str>| {
        cluster.admin.merge(
            HOLDER,
            &json!({ "metadata": { "annotations": { "metallb.io/allow-shared-ip": key } } }),
        )
    };
    consent(Some("shop"))?;
    expect_served(cluster, "guest", WEB[0])?;

    consent(None)?;
    expect_finding(cluster, "SharedWithoutConsent")?;
    expect_served(cluster, "guest", WEB[0])?;
    cluster.admin.delete(HOLDER)
}

fn ports_of_the_node(cluster: &mut Services) -> Result<()> {
    const SSH: u16 = 22;
    const HOST_PORT: u16 = 8443;
    const NODE_PORT: u16 = 30080;

    cluster.run_pod("n1", "web")?;
    cluster.serve("web", "web", &format!("annotations: {{{}}}", at(&WEB.join(","))))?;
    let client = cluster.lab.host("c1");
    // A new owner drops what may be a reply to its predecessor, so allow for a retransmission.
    let attempt = |target: SocketAddr| Attempt::to(client, target, Duration::from_secs(2));

    for vip in WEB.map(str::parse::<IpAddr>) {
        let vip = vip?;
        cluster.expect_all_pods(vip)?;
        let node = cluster.lab.host(&cluster.lab.owner_of(vip)?);
        let any: IpAddr = if vip.is_ipv4() { "0.0.0.0" } else { "::" }.parse()?;
        let _server = Server::start(node, &[(any, SSH).into(), (any, NODE_PORT).into()])?;
        Connection::open(client, (node.address_like(vip), SSH).into())?.who()?;

        for port in [SSH, 2113] {
            ensure!(attempt((vip, port).into())? == Attempt::Refused, "port {port} of {vip}");
        }
        ensure!(attempt((vip, NODE_PORT).into())? == Attempt::Silence, "a node port of {vip}");
        ensure!(ask_by_datagram(client, (vip, SSH).into(), 5000).is_err(), "UDP at {vip}");
        client.shell(&format!("ping -c1 -W5 {vip}"))?;

        // Host ports and externalIPs are translated before they would reach the node.
        let family = if vip.is_ipv4() { "ip" } else { "ip6" };
        let target = SocketAddr::new(node.address_like(vip), SSH);
        node.shell(&format!(
            "nft 'add table {family} ports; add chain {family} ports in {{ type nat hook prerouting priority -100; }}; \
             add rule {family} ports in tcp dport {HOST_PORT} dnat to {target}'"
        ))?;
        Connection::open(client, (vip, HOST_PORT).into())?.who()?;

        node.shell(&format!("nft delete table {family} kube-vip-default.protection"))?;
        eventually(TIMEOUT, "the restored rules", || {
            ensure!(attempt((vip, SSH).into())? == Attempt::Refused);
            Ok(())
        })?;
    }
    Ok(())
}
