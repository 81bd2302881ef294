//! An address stays on its node unless it has to move, because a move ends connections through kube-proxy.

use std::thread::sleep;

use anyhow::{Context as _, Result, ensure};
use lab::clients::Clients;
use lab::{Services, has_bpf};
use serde_json::json;

use super::{
    SETTLE_TIME, WEB, annotation, leave_to_proxy, other_node, patch, serve_on_all_nodes, web,
};

pub(super) fn new_lease(cluster: &mut Services) -> Result<()> {
    let owner = serve_through_proxy(cluster)?;
    let clients = Clients::start(&cluster.client, &web(), 80)?;

    // Left to the usual order, this node would take the new Lease.
    let preference = format!("kubernetes.io/hostname={}", other_node(&owner));
    patch(cluster, &annotation("preferred-nodes", &preference))?;
    patch(cluster, &annotation("failback-seconds", "3"))?;
    patch(cluster, &annotation("leaseName", "renamed"))?;
    sleep(2 * SETTLE_TIME);

    clients.expect_unbroken()?;
    expect_owner(cluster, &owner)
}

/// The older Service brings its Lease along, which another node holds.
pub(super) fn older_service_joins(cluster: &mut Services) -> Result<()> {
    const OLDER: &str = "/api/v1/namespaces/default/services/older";
    cluster.admin.apply(
        "{apiVersion: v1, kind: Service, metadata: {name: older, namespace: default}, \
         spec: {type: LoadBalancer, selector: {app: web}, ports: [{port: 81, targetPort: 8080}]}}",
    )?;
    let owner = serve_through_proxy(cluster)?;

    let preference = format!("kubernetes.io/hostname={}", other_node(&owner));
    cluster.admin.merge(OLDER, &annotation("preferred-nodes", &preference))?;
    cluster.admin.merge(OLDER, &annotation("loadbalancerIPs", "10.77.0.111"))?;
    cluster.owner_other_than("10.77.0.111".parse()?, &owner).context("the older Service")?;
    let clients = Clients::start(&cluster.client, &web(), 80)?;

    cluster.admin.merge(OLDER, &annotation("loadbalancerIPs", WEB[0]))?;
    cluster.expect_ingress("older", &WEB[..1])?;
    sleep(SETTLE_TIME);

    clients.expect_unbroken()?;
    expect_owner(cluster, &owner)
}

/// Kubernetes sets this taint whenever a kubelet is unready.
pub(super) fn taint(cluster: &mut Services) -> Result<()> {
    let owner = serve_through_proxy(cluster)?;
    let clients = Clients::start(&cluster.client, &web(), 80)?;

    let node = format!("/api/v1/nodes/{owner}");
    let taint = json!({ "key": "node.kubernetes.io/not-ready", "effect": "NoExecute" });
    cluster.admin.merge(&node, &json!({ "spec": { "taints": [taint] } }))?;
    sleep(SETTLE_TIME);
    cluster.admin.merge(&node, &json!({ "spec": { "taints": null } }))?;

    clients.expect_unbroken()
}

fn serve_through_proxy(cluster: &mut Services) -> Result<String> {
    let owner = serve_on_all_nodes(cluster)?;
    if has_bpf() {
        leave_to_proxy(cluster)?;
        sleep(SETTLE_TIME);
    }
    Ok(owner)
}

fn expect_owner(cluster: &Services, owner: &str) -> Result<()> {
    for address in web() {
        let current = cluster.lab.owner_of(address)?;
        ensure!(current == owner, "{address} has moved from {owner} to {current}");
    }
    Ok(())
}
