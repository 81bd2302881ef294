//! Finds the NetworkPolicies that admit a Service's clients only because kube-proxy gives them a node's address.

use std::net::IpAddr;

use anyhow::Result;
use ipnet::IpNet;
use kube_vip_kubernetes::Client;
use kube_vip_kubernetes::inspect::{Query, items, list, selects, text};
use serde_json::Value;

pub(in crate::tools) struct NetworkPolicies {
    /// Those that restrict incoming connections.
    policies: Vec<Value>,
    /// The nodes' addresses, and their Pod ranges, from which overlay devices get theirs.
    node_networks: Vec<IpNet>,
}

impl NetworkPolicies {
    /// Fetches the ingress NetworkPolicies, and the nodes' addresses and Pod networks to compare them with. `scope` is
    /// empty for all namespaces, or else `namespaces/NAME/`.
    pub(in crate::tools) async fn read(client: &Client, scope: &str) -> Result<Self> {
        let path = format!("/apis/networking.k8s.io/v1/{scope}networkpolicies");
        let mut policies = list(client, &path, Query::All).await?;
        policies
            .retain(|policy| items(&policy["spec"]["policyTypes"]).any(|kind| kind == "Ingress"));

        let mut node_networks = Vec::new();
        for node in list(client, "/api/v1/nodes", Query::All).await? {
            node_networks.extend(items(&node["spec"]["podCIDRs"]).filter_map(network));
            for entry in items(&node["status"]["addresses"]) {
                node_networks.extend(text(&entry["address"]).parse::<IpAddr>().map(IpNet::from));
            }
        }
        Ok(Self { policies, node_networks })
    }

    /// Finds a NetworkPolicy that admits the nodes' addresses to a port of the Service's Pods, while no policy opens
    /// that port to everyone. Returns its name.
    pub(super) async fn admitting_nodes(
        &self,
        client: &Client,
        service: &Value,
    ) -> Result<Option<&str>> {
        let namespace = text(&service["metadata"]["namespace"]);
        let mut policies: Vec<_> = self.policies.iter().collect();
        policies.retain(|policy| policy["metadata"]["namespace"] == namespace);
        // With the traffic policy `Local`, the Pods already see their clients' addresses instead of the nodes'.
        if policies.is_empty() || service["spec"]["externalTrafficPolicy"] == "Local" {
            return Ok(None);
        }

        let Some(labels) = pod_labels(client, service).await? else { return Ok(None) };
        policies.retain(|policy| selects(&policy["spec"]["podSelector"], &labels));

        let mut ports = items(&service["spec"]["ports"]);
        Ok(ports.find_map(|port| self.policy_admitting_nodes(&policies, port)))
    }

    /// The name of a policy that admits nodes to a Service's port; `None` if none does, or if one admits everyone.
    fn policy_admitting_nodes<'a>(&self, policies: &[&'a Value], port: &Value) -> Option<&'a str> {
        let mut found = None;
        for policy in policies {
            for rule in items(&policy["spec"]["ingress"]).filter(|rule| may_cover(rule, port)) {
                let blocks: Vec<IpNet> = items(&rule["from"])
                    .filter_map(|peer| network(&peer["ipBlock"]["cidr"]))
                    .collect();
                let admits_everyone =
                    rule["from"].is_null() || blocks.iter().any(|block| block.prefix_len() == 0);
                if admits_everyone {
                    return None;
                }
                if blocks.iter().any(|block| self.overlaps_nodes(block)) {
                    found = Some(text(&policy["metadata"]["name"]));
                }
            }
        }
        found
    }

    fn overlaps_nodes(&self, block: &IpNet) -> bool {
        self.node_networks.iter().any(|network| block.contains(network) || network.contains(block))
    }
}

/// The labels of one of the Service's Pods, or its selector if it has no Pod. `None` if it has no selector.
async fn pod_labels(client: &Client, service: &Value) -> Result<Option<Value>> {
    let Some(selector) = service["spec"]["selector"].as_object() else { return Ok(None) };
    let terms: Vec<_> =
        selector.iter().map(|(key, value)| format!("{key}={}", text(value))).collect();

    let path = format!("/api/v1/namespaces/{}/pods", text(&service["metadata"]["namespace"]));
    let pods = list(client, &path, Query::Labels(&terms.join(","))).await?;

    let labels = match pods.first() {
        Some(pod) => pod["metadata"]["labels"].clone(),
        None => Value::Object(selector.clone()),
    };
    Ok(Some(labels))
}

/// Whether a NetworkPolicy's ingress rule may apply to a Service's port. Port names are not resolved, so a named port
/// on either side counts as a match.
fn may_cover(rule: &Value, port: &Value) -> bool {
    // A rule without ports applies to all.
    if rule["ports"].is_null() {
        return true;
    }

    let mut entries = items(&rule["ports"]).filter(|entry| entry["protocol"] == port["protocol"]);
    entries.any(|entry| match (entry["port"].as_u64(), port["targetPort"].as_u64()) {
        (Some(first), Some(target)) => {
            let last = entry["endPort"].as_u64().unwrap_or(first);
            (first..=last).contains(&target)
        }
        _ => true,
    })
}

fn network(value: &Value) -> Option<IpNet> {
    text(value).parse().ok()
}
