//! Checks this host's name against the cluster's Nodes.

use std::net::IpAddr;

use kube_vip_kubernetes::nodes::Nodes;

/// The message for a host whose `name` is not among the Nodes. `addresses` are this host's. A new
/// cluster has no Nodes yet, which is no error.
pub(super) fn error(name: &str, nodes: &Nodes, addresses: &[IpAddr]) -> Option<String> {
    if nodes.is_empty() || nodes.contains_key(name) {
        return None;
    }

    let own = nodes
        .iter()
        .find(|(_, node)| node.addresses.iter().any(|address| addresses.contains(address)));
    let remedy = match own {
        Some((own, _)) => format!("set vip_nodename to {own}, which has this host's address"),
        None => "unless the node is still joining, set vip_nodename to its name".to_owned(),
    };
    Some(format!("this host's Node object was not found under the name {name}; {remedy}"))
}
