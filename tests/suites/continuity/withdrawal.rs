//! A Service without serving endpoints, or with changed fields, steers only new connections.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::clients::{self, Clients};
use lab::{Attempt, ROUTED_VIPS, Routed, Services, eventually, has_bpf};
use serde_json::json;

use super::{
    SETTLE_TIME, SinglePod, TIMEOUT, WEB, annotation, expect_served, kill_and_restart,
    leave_to_proxy, other_node, patch, serve_on_all_nodes, serve_single_pod, web,
};
use crate::services::sessions::Sessions;

pub(super) fn unready_pod(cluster: &mut Services) -> Result<()> {
    let SinglePod { owner, node, pod } = serve_single_pod(cluster)?;
    let clients = Clients::start(&cluster.client, &web(), 80)?;

    cluster.set_ready(&pod, false)?;
    expect_withdrawn(cluster, &owner)?;
    cluster.expect_event("web", "NoEndpoints", "only open connections continue")?;
    cluster.expect_status("web", &WEB)?;

    kill_and_restart(cluster.agent(&owner))?;
    kill_and_restart(cluster.agent(&node))?;
    sleep(SETTLE_TIME);
    expect_withdrawn(cluster, &owner)?;
    clients.expect_unbroken()?;

    cluster.set_ready(&pod, true)?;
    expect_served(cluster)
}

pub(super) fn draining_pod(cluster: &mut Services) -> Result<()> {
    let SinglePod { owner, pod, .. } = serve_single_pod(cluster)?;
    let clients = Clients::start(&cluster.client, &web(), 80)?;

    cluster.drain_pod(&pod)?;
    cluster.set_ready(&pod, false)?;
    expect_withdrawn(cluster, &owner)?;

    set_cordoned(cluster, &owner, true)?;
    let successor = cluster.owner_other_than(web()[0], &owner)?;
    set_cordoned(cluster, &owner, false)?;

    sleep(Duration::from_secs(60));
    expect_withdrawn(cluster, &successor)?;
    clients.expect_unbroken()
}

pub(super) fn deselected_pod(cluster: &mut Services) -> Result<()> {
    let owner = serve_on_all_nodes(cluster)?;
    let clients = Clients::start(&cluster.client, &web(), 80)?;

    patch(cluster, &json!({ "spec": { "selector": { "app": "typo" } } }))?;
    expect_withdrawn(cluster, &owner)?;
    sleep(SETTLE_TIME);
    kill_and_restart(cluster.agent(&owner))?;

    // The address of a Service whose Pods were deleted would be gone by then.
    sleep(Duration::from_secs(35));
    expect_withdrawn(cluster, &owner)?;
    clients.expect_unbroken()
}

pub(super) fn terminating_local_pod(cluster: &mut Services) -> Result<()> {
    let owner = serve_on_all_nodes(cluster)?;
    if has_bpf() {
        leave_to_proxy(cluster)?;
    }
    patch(cluster, &json!({ "spec": { "externalTrafficPolicy": "Local" } }))?;
    sleep(SETTLE_TIME);
    let clients = Clients::start(&cluster.client, &web(), 80)?;

    let local = cluster.pods().iter().find(|pod| pod.node().name() == owner).context("no Pod")?;
    let pod = local.name().to_owned();
    cluster.drain_pod(&pod)?;
    sleep(2 * SETTLE_TIME);
    clients.expect_unbroken()?;
    clients::hold(&cluster.client, &web(), 80).context("connecting during the drain")?;

    cluster.end_pod(&pod)?;
    cluster.owner_other_than(web()[0], &owner)?;
    Ok(())
}

pub(super) fn local_pod(cluster: &mut Services) -> Result<()> {
    let owner = serve_on_all_nodes(cluster)?;
    let clients = Clients::start(&cluster.client, &web(), 80)?;
    patch(cluster, &json!({ "spec": { "externalTrafficPolicy": "Local" } }))?;

    let local = cluster.pods().iter().find(|pod| pod.node().name() == owner).context("no Pod")?;
    cluster.set_ready(local.name(), false)?;
    cluster.owner_other_than(web()[0], &owner)?;

    for pod in cluster.pods() {
        cluster.set_ready(pod.name(), false)?;
    }
    sleep(SETTLE_TIME);
    clients.expect_unbroken()
}

pub(super) fn refused_lease(cluster: &mut Services) -> Result<()> {
    serve_on_all_nodes(cluster)?;
    let clients = Clients::start(&cluster.client, &web(), 80)?;

    patch(cluster, &annotation("leaseName", "plndr-cp-lock"))?;
    cluster.expect_event("web", "LeaseRefused", "the control plane's")?;
    expect_served(cluster)?;

    patch(cluster, &annotation("leaseName", "other"))?;
    sleep(SETTLE_TIME);
    expect_served(cluster)?;
    clients.expect_unbroken()
}

pub(super) fn edits(cluster: &mut Services) -> Result<()> {
    serve_on_all_nodes(cluster)?;
    let balanced = Clients::start(&cluster.client, &web(), 80)?;
    let redirects = redirects_to_pods(cluster)?;
    leave_to_proxy(cluster)?;
    let proxied = Clients::start(&cluster.client, &web(), 80)?;

    let with_node_address = format!("{},{}", WEB.join(","), cluster.lab.host("n1").v4());
    let ports = json!([
        { "name": "renamed", "port": 80, "targetPort": 8080 },
        { "name": "added", "port": 81, "targetPort": 8080 },
    ]);
    for change in [
        annotation("announce-only", "false"),
        json!({ "spec": { "externalTrafficPolicy": "Local" } }),
        json!({ "spec": { "loadBalancerSourceRanges": ["192.0.2.0/24", "2001:db8::/32"] } }),
        json!({ "spec": { "ports": ports } }),
        annotation("loadbalancerIPs", &with_node_address),
        annotation("loadbalancerIPs", "no address"),
    ] {
        patch(cluster, &change)?;
        sleep(Duration::from_millis(500));
    }

    cluster.expect_event("web", "AddressRefused", "invalid address")?;
    balanced.expect_unbroken().context("opened through kube-vip")?;
    proxied.expect_unbroken().context("opened through kube-proxy")?;
    ensure!(redirects_to_pods(cluster)? == redirects, "the node has sent a Pod false redirects");
    cluster.expect_status("web", &WEB)
}

fn redirects_to_pods(cluster: &Services) -> Result<Vec<String>> {
    let hosts = cluster.pods().iter().map(lab::Pod::host);
    hosts.map(|host| host.run(&["grep", "Icmp6InRedirects", "/proc/net/snmp6"])).collect()
}

pub(super) fn mistyped_annotations(cluster: &mut Services) -> Result<()> {
    let owner = serve_on_all_nodes(cluster)?;
    let clients = Clients::start(&cluster.client, &web(), 80)?;

    for (name, value) in
        [("serviceInterface", "eht0"), ("serviceVLAN", "eth0.x"), ("nodes", "a in (")]
    {
        patch(cluster, &annotation(name, value))?;
        cluster.agent(&owner).wait_until("a warning", |status| {
            let services = status["services"].to_string();
            services.contains("the previous value applies")
                && (services.contains(name) || services.contains(value))
        })?;
        ensure!(cluster.lab.owner_of(web()[0])? == owner, "{name} has moved the address");
        expect_served(cluster)?;
    }
    clients.expect_unbroken()
}

pub(super) fn cordon_with_local_client(cluster: &mut Services) -> Result<()> {
    let owner = serve_on_all_nodes(cluster)?;
    sleep(SETTLE_TIME);
    let sessions = Sessions::open(cluster.lab.host(&owner), &web().map(|vip| (vip, 80).into()))?;

    set_cordoned(cluster, &owner, true)?;
    sleep(SETTLE_TIME);
    sessions.expect_kept()?;

    drop(sessions);
    cluster.lab.owner_other_than(&owner, web()[0])?;
    set_cordoned(cluster, &owner, false)
}

pub(super) fn cordon_beside_node_without_api(cluster: &mut Services) -> Result<()> {
    let owner = serve_on_all_nodes(cluster)?;
    let outdated = other_node(&owner);
    let third = cluster.node_names().into_iter().find(|node| *node != owner && node != outdated);
    let cordoned = third.context("no third node")?;

    set_cordoned(cluster, &cordoned, true)?;
    cluster.lab.partition(&[outdated], &["x1"])?;
    cluster.agent(outdated).wait_until("an outage", |status| {
        status["kubernetes"]["outage"]["seconds"].as_u64() >= Some(3)
    })?;

    cluster.lab.unplug(&owner)?;
    let successor = cluster.owner_other_than(web()[0], &owner);

    cluster.lab.plug_in(&owner)?;
    cluster.lab.heal()?;
    set_cordoned(cluster, &cordoned, false)?;
    ensure!(successor? == cordoned, "{outdated} has taken over without the API server");
    expect_served(cluster)
}

pub(super) fn cordon_with_proxied_port(cluster: &mut Services) -> Result<()> {
    let owner = serve_on_all_nodes(cluster)?;
    leave_to_proxy(cluster)?;
    let clients = Clients::start(&cluster.client, &web(), 80)?;

    set_cordoned(cluster, &owner, true)?;
    sleep(SETTLE_TIME);
    set_cordoned(cluster, &owner, false)?;
    clients.expect_unbroken()
}

#[test]
fn a_withdrawn_route_leaves_the_frontends_in_place() -> Result<()> {
    Routed::start(3, &[])?.explain(|routed| {
        let pod = routed.cluster.run_pod("n1", "web")?;
        let metadata = "annotations: {kube-vip.io/loadbalancerIPs: '10.99.0.1,fd99::1'}";
        routed.cluster.serve("web", "web", metadata)?;
        routed.expect_paths(&ROUTED_VIPS, &["n1", "n2", "n3"])?;
        for address in ROUTED_VIPS {
            routed.cluster.expect_all_pods(address)?;
        }
        let held = clients::hold(&routed.cluster.client, &ROUTED_VIPS, 80)?;

        routed.cluster.set_ready(&pod, false)?;
        routed.expect_paths(&ROUTED_VIPS, &[])?;
        routed.cluster.run_pod("n2", "web")?;
        routed.expect_paths(&ROUTED_VIPS, &["n1", "n2", "n3"])?;

        for (backend, mut connection) in held {
            ensure!(connection.who()? == backend, "another Pod has answered");
        }
        Ok(())
    })
}

#[test]
fn routes_stay_for_an_unready_pod_if_that_is_allowed() -> Result<()> {
    Routed::start(3, &[("svc_allow_without_endpoints", "true")])?.explain(|routed| {
        let pod = routed.cluster.run_pod("n1", "web")?;
        let metadata = "annotations: {kube-vip.io/loadbalancerIPs: '10.99.0.1,fd99::1'}";
        routed.cluster.serve("web", "web", metadata)?;
        routed.expect_paths(&ROUTED_VIPS, &["n1", "n2", "n3"])?;
        for address in ROUTED_VIPS {
            routed.cluster.expect_all_pods(address)?;
        }
        let held = clients::hold(&routed.cluster.client, &ROUTED_VIPS, 80)?;

        routed.cluster.set_ready(&pod, false)?;
        sleep(SETTLE_TIME);
        for (backend, mut connection) in held {
            ensure!(connection.who()? == backend, "another Pod has answered");
        }
        Ok(())
    })
}

/// Waits until new connections are refused at addresses that `owner` answers for.
fn expect_withdrawn(cluster: &Services, owner: &str) -> Result<()> {
    for address in web() {
        eventually(TIMEOUT / 3, "a refusal by the owner", || {
            let attempt = Attempt::to(cluster.client.host(), (address, 80).into(), SETTLE_TIME)?;
            // kube-proxy refuses by ICMP, which the kernel rate-limits.
            let is_dropped = attempt == Attempt::Silence && !has_bpf();
            ensure!(attempt == Attempt::Refused || is_dropped, "{attempt:?} at {address}");
            ensure!(cluster.lab.owner_of(address)? == owner, "{address} has left {owner}");
            Ok(())
        })?;
    }
    Ok(())
}

fn set_cordoned(cluster: &Services, node: &str, is_cordoned: bool) -> Result<()> {
    let change = json!({ "spec": { "unschedulable": is_cordoned } });
    cluster.admin.merge(&format!("/api/v1/nodes/{node}"), &change)
}
