//! Deletes what the agents have written to the API. The Leases that Go kube-vip shares always stay.

use kube::api::{DeleteParams, ListParams};
use kube_vip_types::Installation;
use kube_vip_types::store::{
    BALANCERS_STORE, DHCP_STORE, EGRESS_STORE, POOLS_STORE, REGISTRY, SERVICE_STORES,
};
use serde_json::{Value, json};

use super::agents::{Agent, Role};
use super::cluster::{Cluster, NODES, name_of, namespace_of};
use super::{Outcome, Outcomes, Result, Target, UninstallError, daemon_set};
use crate::annotation::PEER;

const COORDINATION: &str = "/apis/coordination.k8s.io/v1";

/// Deletes the Node annotations and Leases that the uninstalled agents (the `target`) have written,
/// except those that other agents still use. `outcomes` are the results of cleaning the nodes.
/// Returns a line for the user about each Lease, and fails if the DaemonSet exists again.
pub(super) async fn remove(
    cluster: &Cluster,
    target: &Target,
    outcomes: &Outcomes,
) -> Result<Vec<String>> {
    // An installation is a set of Service agents, and determines the names of their annotation and Leases.
    let installation = match &target.identity.role {
        Role::ControlPlane => None,
        Role::Services => Some(Installation::default()),
        Role::Installation(name) => match Installation::new(name) {
            Ok(installation) => Some(installation),
            // No installation can have this name. It only named the agents' state on each node, so there are no
            // annotations or Leases under it.
            Err(_) => return Ok(Vec::new()),
        },
    };

    let agents = Agent::list(cluster).await?;
    if daemon_set::is_installed(cluster, target).await? {
        return Err(UninstallError::Installed);
    }

    let shared_nodes = nodes_of_other_agents(target, &agents, outcomes);
    let annotation_key =
        installation.as_ref().map_or(PEER.to_owned(), Installation::peer_annotation);
    remove_node_annotation(cluster, &annotation_key, &shared_nodes).await?;

    // Control-plane agents share their Lease with Go kube-vip, so it stays.
    let Some(installation) = installation else { return Ok(Vec::new()) };

    // Any other agent keeps all Leases in use. The message names one node as an example.
    let example_shared_node = shared_nodes.first().copied();
    remove_leases(cluster, &installation, example_shared_node).await
}

/// Removes the annotation `key` from all Nodes but `kept_nodes`.
async fn remove_node_annotation(cluster: &Cluster, key: &str, kept_nodes: &[&str]) -> Result<()> {
    let removal = json!({ "metadata": { "annotations": { key: null } } });
    for node in cluster.list(NODES, ListParams::default()).await? {
        let name = name_of(&node);
        let is_annotated = node["metadata"]["annotations"].get(key).is_some();
        if is_annotated && !kept_nodes.contains(&name) {
            cluster.merge(NODES, name, &removal).await?;
        }
    }
    Ok(())
}

/// The nodes where agents outside the uninstalled DaemonSet may have the same role (control plane, Services, or a named
/// installation), and so still need its Node annotation and Leases. Go kube-vip does not count.
fn nodes_of_other_agents<'a>(
    target: &Target,
    agents: &'a [Agent],
    outcomes: &'a Outcomes,
) -> Vec<&'a str> {
    let mut nodes = Vec::new();
    for (node, outcome) in outcomes {
        // `InUse` means that the cleanup found another agent there with the same instance name.
        if matches!(outcome, Outcome::InUse(_)) {
            nodes.push(node.as_str());
        }
    }

    for agent in agents {
        // A Pod without our liveness probe may be Go kube-vip. That is certain if its node was cleaned under the same
        // instance name, because one of our agents would have blocked the cleanup with its lock.
        let is_go_kube_vip = !agent.has_our_liveness_probe
            && agent.identity.instance == target.instance()
            && outcomes.get(agent.node()) == Some(&Outcome::Cleaned);
        let is_being_uninstalled = agent.belongs_to(target);
        if agent.identity.role == target.identity.role && !is_being_uninstalled && !is_go_kube_vip {
            nodes.push(agent.node());
        }
    }
    nodes
}

/// Deletes the installation's Leases, and returns a line for the user about each. All are kept if
/// another agent still needs them, on `shared_node`. So is one that records state outside the
/// cluster, such as DHCP leases.
async fn remove_leases(
    cluster: &Cluster,
    installation: &Installation,
    shared_node: Option<&str>,
) -> Result<Vec<String>> {
    // The settings that chose the Leases' namespaces may be gone, so search all namespaces but that of the kubelets.
    let selection = ListParams::default().fields("metadata.namespace!=kube-node-lease");
    let mut leases = cluster.list(&format!("{COORDINATION}/leases"), selection).await?;
    leases.retain(|lease| owns_lease(installation, name_of(lease)));

    let mut lines = Vec::new();
    for lease in &leases {
        let namespace = namespace_of(lease);
        let name = name_of(lease);
        if let Some(node) = shared_node {
            lines.push(format!("kept the Lease {namespace}/{name} for another agent on {node}"));
        } else if let Some(content) = external_state(installation, lease) {
            lines.push(format!("kept the Lease {namespace}/{name}, which lists {content}"));
        } else {
            let path = format!("{COORDINATION}/namespaces/{namespace}/leases");
            cluster.delete(&path, name, &DeleteParams::default()).await?;
            lines.push(format!("deleted the Lease {namespace}/{name}"));
        }
    }
    Ok(lines)
}

/// Whether the Lease with this name belongs to the installation alone, either for an election or as
/// a store for shared records.
fn owns_lease(installation: &Installation, lease: &str) -> bool {
    let is_services_lease =
        lease.strip_prefix(&installation.services_lease()).is_some_and(is_services_lease_suffix);
    if is_services_lease || lease == installation.allocator_lease() {
        return true;
    }

    // Only agents for Services use the store of other load balancers, so it always belongs to the installation. A named
    // installation also has its own copy of each other store. Without a name, those are shared with other agents.
    let mut stores = vec![BALANCERS_STORE];
    if installation.name().is_some() {
        stores.extend([REGISTRY, DHCP_STORE, EGRESS_STORE, POOLS_STORE]);
        stores.extend(SERVICE_STORES.iter().map(|(store, _)| *store));
    }
    // `installation.store` returns the name of the store's Lease in this installation.
    stores.iter().any(|store| installation.store(store) == lease)
}

/// Whether `suffix` can follow the Services Lease's name in a Lease of the same installation: it is
/// empty, `-N-of-M` or `-pool-X`. Any other suffix may belong to an installation with a longer
/// name.
fn is_services_lease_suffix(suffix: &str) -> bool {
    match suffix.split('-').collect::<Vec<_>>()[..] {
        [""] | ["", "pool", _, ..] => true,
        ["", index, "of", count] => index.parse::<u32>().is_ok() && count.parse::<u32>().is_ok(),
        _ => false,
    }
}

/// Describes the state outside the cluster that a Lease records, such as DHCP leases; `None` if it
/// records none. A later installation needs that record to renew or release the state.
fn external_state(installation: &Installation, lease: &Value) -> Option<&'static str> {
    // Records are stored as annotations, so a Lease without any is empty.
    let _records = lease["metadata"].get("annotations")?;

    // Each entry has the default name of a Lease with such records, and a description for the user. The list of other
    // load balancers is left out, because nothing in it must be renewed or released.
    let mut stores = vec![(DHCP_STORE, "DHCP leases")];
    stores.extend(SERVICE_STORES.iter().filter(|(store, _)| *store != BALANCERS_STORE));
    // `installation.store` turns a default name into the one that this installation uses.
    let found = stores.into_iter().find(|(store, _)| installation.store(store) == name_of(lease));
    found.map(|(_, content)| content)
}
