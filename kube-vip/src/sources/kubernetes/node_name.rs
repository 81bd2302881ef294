//! Checks this host's name against the cluster's Nodes.

use std::net::IpAddr;

use kube_vip_kubernetes::nodes::Nodes;

/// Returns an error message if no Node has this host's `name`. It suggests the Node that has one of this host's
/// `addresses`, if there is one. A new cluster has no Nodes yet, which is no error.
pub(super) fn error(name: &str, nodes: &Nodes, addresses: &[IpAddr]) -> Option<String> {
    if nodes.is_empty() || nodes.contains_key(name) {
        return None;
    }

    let same_address = nodes
        .iter()
        .find(|(_, node)| node.addresses.iter().any(|address| addresses.contains(address)));
    let remedy = match same_address {
        Some((node_name, _)) => {
            format!("set vip_nodename to {node_name}, which has this host's address")
        }
        None => "unless the node is still joining, set vip_nodename to its name".to_owned(),
    };
    Some(format!("this host's Node object was not found under the name {name}; {remedy}"))
}
