//! A port that is gone for a moment keeps its connections.

use std::net::SocketAddr;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lab::clients::Clients;
use lab::{Attempt, Services, ask_by_datagram, eventually};
use serde_json::json;

use super::{SETTLE_TIME, TIMEOUT, WEB, expect_served, other_node, patch, serve_on_all_nodes, web};

const PATH: &str = "/api/v1/namespaces/default/services/web";

/// Outside the ephemeral range, so that no earlier burst has a flow from it.
const SESSION_PORT: u16 = 5002;

pub(super) fn mistyped_port(cluster: &mut Services) -> Result<()> {
    serve_on_all_nodes(cluster)?;
    let clients = Clients::start(&cluster.client, &web(), 80)?;

    let mistyped = json!([{ "name": "web", "port": 81, "targetPort": 8080 }]);
    patch(cluster, &json!({ "spec": { "ports": mistyped } }))?;
    eventually(TIMEOUT, "a refusal", || {
        let attempt = Attempt::to(cluster.client.host(), (web()[0], 80).into(), SETTLE_TIME)?;
        ensure!(attempt == Attempt::Refused, "{attempt:?}");
        Ok(())
    })?;

    sleep(SETTLE_TIME);
    clients.expect_unbroken()
}

/// The Pod is replaced while the Service lacks its address, so kube-proxy keeps that address's conntrack entries.
pub(super) fn returning_address(cluster: &mut Services) -> Result<()> {
    let target = SocketAddr::new(web()[0], 80);

    let old_pod = cluster.run_pod("n2", "web")?;
    let metadata = format!("annotations: {{kube-vip.io/loadbalancerIPs: {}}}", WEB[0]);
    cluster.serve_with("web", "web", &metadata, "ipFamilies: [IPv4]")?;
    expect_session_at(cluster, target, &old_pod)?;

    // The owner deletes the entry at once. Until kube-proxy drops the address too, the next datagram restores it.
    patch(cluster, &json!({ "spec": { "type": "ClusterIP" } }))?;
    let start = Instant::now();
    while start.elapsed() < SETTLE_TIME {
        let _ = ask_by_datagram(cluster.client.host(), target, SESSION_PORT);
    }

    cluster.end_pod(&old_pod)?;
    let new_pod = cluster.run_pod("n2", "web")?;
    // kube-proxy cleans up after this change of endpoints, and then no more.
    sleep(SETTLE_TIME);

    patch(cluster, &json!({ "spec": { "type": "LoadBalancer" } }))?;
    expect_session_at(cluster, target, &new_pod)
}

/// A Pod sends before its Service has an address, from a node that neither owns the address nor has an endpoint.
pub(super) fn datagrams_before_the_status(cluster: &mut Services) -> Result<()> {
    let owner = serve_on_all_nodes(cluster)?;
    let other = other_node(&owner);
    cluster.end_pods(other)?;
    cluster.run_pod(other, "client")?;
    let client = cluster.pods().last().context("no Pod")?.host();

    // These kube-proxies know only the IPv4 Pod range, so with policy Local they drop all IPv6 clients on that node.
    let target = SocketAddr::new(web()[0], 80);

    // kube-proxy cleans up after the change of endpoints, and then no more.
    patch(cluster, &json!({ "spec": { "type": "ClusterIP" } }))?;
    sleep(SETTLE_TIME);
    ensure!(ask_by_datagram(client, target, SESSION_PORT).is_err(), "{target} still answers");

    // A reply before kube-proxy has its rules would exempt the flow from them. So wait until the datagram has left the
    // neighbour queue, and send no other until the rules exist.
    sleep(SETTLE_TIME);
    let spec = json!({ "type": "LoadBalancer", "externalTrafficPolicy": "Local" });
    patch(cluster, &json!({ "spec": spec }))?;
    cluster.expect_ingress("web", &WEB)?;
    sleep(SETTLE_TIME);

    // Each attempt refreshes the conntrack entry, so a stale one does not expire.
    eventually(TIMEOUT, "an answer", || ask_by_datagram(client, target, SESSION_PORT))?;
    Ok(())
}

/// Sends from one port until `pod` answers. Each attempt refreshes the conntrack entry, so a stale one does not expire.
fn expect_session_at(cluster: &Services, target: SocketAddr, pod: &str) -> Result<()> {
    eventually(TIMEOUT, "the session's Pod", || {
        let answer = ask_by_datagram(cluster.client.host(), target, SESSION_PORT)?;
        ensure!(answer.host == pod, "{} has answered", answer.host);
        Ok(())
    })
}

pub(super) fn replaced_service(cluster: &mut Services) -> Result<()> {
    serve_on_all_nodes(cluster)?;
    let metadata = format!("annotations: {{kube-vip.io/loadbalancerIPs: '{}'}}", WEB.join(","));

    let clients = Clients::start(&cluster.client, &web(), 80)?;
    cluster.admin.delete(PATH)?;
    sleep(Duration::from_millis(200));
    cluster.serve("web", "web", &metadata)?;
    expect_served(cluster)?;
    clients.expect_unbroken().context("recreated")?;

    cluster.serve("web-next", "web", &metadata)?;
    cluster.expect_event("web-next", "PortTaken", &format!("TCP port 80 of {}", WEB[0]))?;
    let clients = Clients::start(&cluster.client, &web(), 80)?;
    cluster.admin.delete(PATH)?;
    cluster.expect_ingress("web-next", &WEB)?;
    sleep(SETTLE_TIME);
    clients.expect_unbroken().context("handed to a waiting Service")
}
