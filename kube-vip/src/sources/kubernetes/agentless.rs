//! Finds the nodes that need no probes, because they run no agent.

use std::collections::BTreeSet;

use kube_vip_kubernetes::nodes::Nodes;

use super::link_addresses::LinkAddresses;

/// Up to this size all nodes are probed, which also finds agents that cannot annotate their Node.
const SMALL_CLUSTER: usize = 32;

/// Replaces [`SMALL_CLUSTER`] while no agent has annotated its Node, which suggests that none is permitted to.
const UNANNOTATED_CLUSTER: usize = 250;

/// Returns the nodes that are assumed to run no kube-vip agent, and so need no liveness probes.
///
/// An agent annotates its Node, and `annotated` lists those nodes. In a small cluster the result is empty, so that
/// probes also find the agents that lack permission to write the annotation.
pub(super) fn nodes(own_node: &str, nodes: &Nodes, annotated: &LinkAddresses) -> BTreeSet<String> {
    let max_probed = if annotated.is_empty() { UNANNOTATED_CLUSTER } else { SMALL_CLUSTER };
    if nodes.len() <= max_probed {
        return BTreeSet::new();
    }

    nodes
        .keys()
        .filter(|name| *name != own_node && !annotated.contains_key(*name))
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
