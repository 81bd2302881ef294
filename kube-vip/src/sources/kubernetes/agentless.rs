//! Finds the nodes that need no probes, because they run no agent.

use std::collections::BTreeSet;

use kube_vip_kubernetes::nodes::Nodes;

use super::link_addresses::LinkAddresses;

/// Up to this size all nodes are probed, which also finds agents that cannot annotate their Node.
const MAX_PROBED_NODES: usize = 32;

/// Replaces [`MAX_PROBED_NODES`] while no agent has annotated its Node, which suggests that none is permitted to.
const MAX_PROBED_NODES_IF_UNANNOTATED: usize = 250;

/// Returns the nodes that are assumed to run no kube-vip agent, and so need no liveness probes.
///
/// An agent annotates its Node, and `annotated_nodes` lists those nodes. In a small cluster the result is empty, so
/// that probes also find the agents that lack permission to write the annotation.
pub(super) fn nodes(
    own_node: &str,
    nodes: &Nodes,
    annotated_nodes: &LinkAddresses,
) -> BTreeSet<String> {
    // If no Node is annotated, probably no agent has that permission, so a larger cluster is still probed in full.
    let max_probed =
        if annotated_nodes.is_empty() { MAX_PROBED_NODES_IF_UNANNOTATED } else { MAX_PROBED_NODES };
    if nodes.len() <= max_probed {
        return BTreeSet::new();
    }

    nodes
        .keys()
        .filter(|name| *name != own_node && !annotated_nodes.contains_key(*name))
        .cloned()
        .collect()
}

#[cfg(test)]
mod tests {
    use kube_vip_kubernetes::nodes::Node;

    use super::*;

    #[test]
    fn only_a_large_cluster_relies_on_annotations() {
        let count = |size: usize, annotated: &[&str]| {
            let all = (0..size).map(|number| (number.to_string(), Node::default())).collect();
            let published = annotated.iter().map(|name| ((*name).to_owned(), Vec::new())).collect();
            nodes("0", &all, &published).len()
        };
        assert_eq!(count(32, &["1"]), 0);
        assert_eq!(count(33, &["1"]), 31);
        assert_eq!(count(250, &[]), 0);
        assert_eq!(count(251, &[]), 250);
    }
}
