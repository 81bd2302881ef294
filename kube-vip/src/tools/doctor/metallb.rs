//! Checks MetalLB's objects before a migration, and its leftovers afterwards.

use std::net::IpAddr;

use anyhow::Result;
use kube_vip_kubernetes::Client;
use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::inspect::{Query, items, list, text};
use kube_vip_kubernetes::pools::policy::{NODE_ADDRESS_REMEDY, Policy, PolicyWatch, Sources};
use serde_json::Value;

use super::cluster::client;
use crate::status::{Code, Condition, Topic};

const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

/// Checks MetalLB's objects in `namespace`: whether their conversion webhook is dead, and, unless the agent is running,
/// what kube-vip would do differently with them.
pub(in crate::tools) async fn check(
    namespace: &str,
    access: &Access,
    is_running: bool,
) -> Result<Vec<Condition>> {
    // Another check reports an API server that does not answer.
    let Ok(client) = client(access).await else { return Ok(Vec::new()) };
    let mut findings = Vec::from_iter(dead_conversion_webhook(&client).await?);

    // A running agent already reports the differences in its status.
    if !is_running {
        findings.extend(find_problems(&client, namespace, access).await?);
    }
    Ok(findings)
}

/// Reads MetalLB's objects in `namespace` as the agent would. Returns a finding for each problem that kube-vip has with
/// them, and for each node address in a pool.
async fn find_problems(
    client: &Client,
    namespace: &str,
    access: &Access,
) -> Result<Vec<Condition>> {
    let nodes = list(client, "/api/v1/nodes", Query::All).await?;

    let policy = policy(namespace, access).await?;

    let problems =
        policy.problems.iter().map(|problem| Condition::from(problem).under(Topic::OtherBalancer));
    Ok(problems.chain(nodes.iter().flat_map(|node| node_address_findings(&policy, node))).collect())
}

/// Reads MetalLB's pools and their rules from `namespace`.
pub(in crate::tools) async fn policy(namespace: &str, access: &Access) -> Result<Policy> {
    let sources = Sources { metallb: Some(namespace.to_owned()), ..Sources::default() };
    let mut watch = PolicyWatch::start(access.clone(), sources);
    let policy = watch.policy.wait_for(Option::is_some).await?;
    Ok(policy.clone().unwrap_or_default())
}

/// Warns of each address of `node` that lies in a pool.
///
/// MetalLB gives such an address to a Service, but kube-vip does so only from a pool that is declared to hold node
/// addresses. The Service would thus lose its address in a migration.
fn node_address_findings(policy: &Policy, node: &Value) -> Vec<Condition> {
    let mut findings = Vec::new();
    for entry in items(&node["status"]["addresses"]) {
        let Ok(address) = text(&entry["address"]).parse::<IpAddr>() else { continue };
        let Some((pool, _)) = policy.pool_of(address) else { continue };

        // Such a pool lists the ports that Services may use on the node's address. These are no Kubernetes NodePorts.
        let pool_allows_node_addresses = policy.node_ports(address).is_some();
        if !pool_allows_node_addresses {
            let node = text(&node["metadata"]["name"]);
            findings.push(Code::WouldDiffer.condition(
                pool,
                format!(
                    "pool {pool} contains {address} of node {node}, which a Service would lose"
                ),
                format!("if one uses it, give it a pool of its own, and {NODE_ADDRESS_REMEDY}"),
            ).under(Topic::OtherBalancer));
        }
    }
    findings
}

/// The finding for MetalLB's `BGPPeer` CRD if the Service of its conversion webhook has no endpoints, as after
/// MetalLB's removal.
async fn dead_conversion_webhook(client: &Client) -> Result<Option<Condition>> {
    let crd =
        list(client, CRDS, Query::Name("bgppeers.metallb.io")).await?.pop().unwrap_or_default();
    let service = &crd["spec"]["conversion"]["webhook"]["clientConfig"]["service"];
    if service.is_null() {
        return Ok(None);
    }

    let namespace = text(&service["namespace"]);
    let path = format!("/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices");
    let label = format!("kubernetes.io/service-name={}", text(&service["name"]));
    let slices = list(client, &path, Query::Labels(&label)).await?;
    let has_endpoints = slices.iter().any(|slice| items(&slice["endpoints"]).next().is_some());
    if has_endpoints {
        return Ok(None);
    }

    Ok(Some(Code::WebhookLeftOver.condition(
        "bgppeers.metallb.io",
        "MetalLB's conversion webhook has no Pod, so v1beta1 BGPPeers cannot be read or applied",
        r#"kubectl patch crd bgppeers.metallb.io --type merge -p '{"spec":{"conversion":null}}'"#,
    )))
}
