//! Tells which changes of Nodes require evaluating all Services again.
//!
//! Every agent that starts or stops changes its Node's annotation, just when its peers are busy with a handover.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use kube_vip_kubernetes::nodes::Node;
use kube_vip_kubernetes::services::Time;

use crate::sources::kubernetes::agentless;
use crate::sources::kubernetes::link_addresses::LinkAddresses;
use crate::sources::kubernetes::watches::Snapshot;

/// Hashes those parts of the Nodes whose change requires evaluating all Services again.
///
/// The annotations in a Node's `peers` are left out, because its agent changes them at every start and stop. Two things
/// that follow from them are hashed: which nodes run no agent, and the additional addresses that agents have
/// `published`.
pub(super) fn of_nodes(own_node: &str, snapshot: &Snapshot<'_>, published: &LinkAddresses) -> u64 {
    let mut hasher = DefaultHasher::new();
    snapshot.awaits_nodes.hash(&mut hasher);
    agentless::nodes(own_node, snapshot.nodes, published).hash(&mut hasher);

    for (name, node) in snapshot.nodes {
        // A `spared` node is excluded or cordoned, and owns addresses only as a last resort.
        let Node { addresses, ready, spared, created, control_plane, pods, peers: _ } = node;
        (name, addresses, ready, spared, control_plane, pods).hash(&mut hasher);
        created.as_ref().map(|Time(timestamp)| *timestamp).hash(&mut hasher);
        // These two flags are stored in `peers` too, but do not come from the agent.
        (node.lacks_network(), node.is_only_cordoned()).hash(&mut hasher);
        // An empty list hashes like a missing one, because both mean that there are no additional addresses.
        published.get(name).filter(|addresses| !addresses.is_empty()).hash(&mut hasher);
    }
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use kube_vip_kubernetes::annotation::SERVICES_PEER;
    use kube_vip_kubernetes::nodes::Nodes;

    use super::*;
    use crate::sources::dns::Names;

    fn digest(node: Node, published: Option<Vec<IpAddr>>) -> u64 {
        let nodes = Nodes::from([("n2".to_owned(), node)]);
        let published = published.into_iter().map(|all| ("n2".to_owned(), all)).collect();
        of_nodes("n1", &Snapshot::new(&nodes, None, &Names::new()), &published)
    }

    #[test]
    fn a_starting_agent_changes_the_digest_only_with_new_addresses() {
        let before = digest(Node::default(), None);
        let annotated =
            Node { peers: [(SERVICES_PEER, "{}".to_owned())].into(), ..Node::default() };
        let addresses = vec![IpAddr::from([192, 0, 2, 1])];

        assert_eq!(digest(annotated.clone(), Some(Vec::new())), before);
        assert_ne!(digest(annotated, Some(addresses.clone())), before);
        assert_ne!(digest(Node { addresses, ..Node::default() }, None), before);
    }
}
