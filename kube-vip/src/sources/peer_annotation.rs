//! The Node annotation through which agents discover each other.

use std::net::IpAddr;

use ipnet::IpNet;
use kube_vip_kubernetes::annotation::{PEER, SERVICES_PEER};
use kube_vip_kubernetes::nodes::Node;
use kube_vip_quorum::transport::PublicKey;
use serde::{Deserialize, Serialize};

/// The annotation's JSON value. Unknown fields are ignored for forward compatibility.
#[derive(Serialize, Deserialize)]
pub(crate) struct PeerAnnotation {
    pub(crate) port: u16,
    pub(crate) key: PublicKey,
    #[serde(default = "one", skip_serializing_if = "is_one")]
    pub(crate) leases: u32,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) addresses: Vec<IpAddr>,
    /// The Node's internal addresses, as they were before the kubelet reported a VIP instead.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) internal: Vec<IpAddr>,
    /// The node's subnets, and its routers as single addresses. Whichever agent admits a Service needs them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) networks: Vec<IpNet>,
    /// The key that signs its claims to Leases; `None` if it sends none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) claims: Option<String>,
}

fn one() -> u32 {
    1
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde requires a reference")]
fn is_one(number: &u32) -> bool {
    *number == 1
}

/// The number of Service Leases that the node's agent uses; `None` without a valid annotation.
pub(crate) fn services_leases(node: &Node) -> Option<u32> {
    let annotation: PeerAnnotation = serde_json::from_str(node.peers.get(SERVICES_PEER)?).ok()?;
    Some(annotation.leases)
}

/// Returns the addresses on additional interfaces that a node's agent has published in its Node annotation. The
/// annotation of the agent for Services is preferred. Returns `None` if there is no valid one.
pub(crate) fn link_addresses(node: &Node) -> Option<Vec<IpAddr>> {
    let mut texts = [SERVICES_PEER, PEER].into_iter().filter_map(|key| node.peers.get(key));
    let annotation = texts.find_map(|text| serde_json::from_str::<PeerAnnotation>(text).ok())?;
    Some(annotation.addresses)
}

/// The subnets and routers that a node's agent for Services has published.
pub(crate) fn networks(node: &Node) -> Vec<IpNet> {
    let Some(text) = node.peers.get(SERVICES_PEER) else { return Vec::new() };
    serde_json::from_str::<PeerAnnotation>(text).map(|parsed| parsed.networks).unwrap_or_default()
}

/// Returns the Node's internal addresses as its agent has saved them in an annotation, before the kubelet reported a
/// VIP instead. The list is empty without a valid annotation.
pub(crate) fn node_addresses(node: &Node) -> Vec<IpAddr> {
    let agent_annotations = &node.peers;
    let Some(text) = agent_annotations.get(SERVICES_PEER) else { return Vec::new() };
    serde_json::from_str::<PeerAnnotation>(text).map(|parsed| parsed.internal).unwrap_or_default()
}
