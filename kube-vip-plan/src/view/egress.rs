//! The observations that egress needs: this node's selected Pods, and the source ports of all nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use kube_vip_types::pods::ClusterNetworks;
use kube_vip_types::services::Name;

use super::Mac;

/// The local Pods of Services with egress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EgressPods {
    /// `None` until the Pods have been listed.
    pub pods: Option<Vec<EgressPod>>,
    /// The discovered Pod and Service networks.
    pub networks: ClusterNetworks,
    /// Why the list is missing or outdated.
    pub error: Option<String>,
}

/// A selected Pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EgressPod {
    /// The Pod's UID and restart count, which change whenever it gets a new network namespace.
    pub sandbox: (String, i64),
    /// The Services that select it, oldest first.
    pub services: Vec<Name>,
    /// The Pod's addresses, each with its MAC address and the host's interface index once they are confirmed.
    pub addresses: BTreeMap<IpAddr, Option<(Mac, u32)>>,
}

impl EgressPod {
    /// Whether a Service selects it, and it may be connecting from an address that the kubelet has not reported.
    pub fn awaits_address(&self) -> bool {
        !self.services.is_empty() && self.addresses.is_empty()
    }
}

/// A set of [port blocks](kube_vip_common::egress).
pub type Blocks = BTreeSet<u8>;

/// The port blocks of all nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EgressPorts {
    /// By node name; `None` until they have been read. Every agent that relays replies has an entry.
    pub claims: Option<BTreeMap<String, PortClaim>>,
    /// Why this node's claim is not up to date.
    pub error: Option<String>,
}

/// The port blocks of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortClaim {
    /// The node's eBPF programs can send and receive replies through a tunnel.
    pub tunnels: bool,
    /// The blocks for new connections, by VIP.
    pub active: BTreeMap<IpAddr, Blocks>,
    /// The blocks that are released when their last connection has ended.
    pub draining: BTreeMap<IpAddr, Blocks>,
}

impl PortClaim {
    /// All blocks of 256 source ports that this claim holds on an egress VIP: those used for new connections (active),
    /// and those only kept until their connections end (draining).
    pub fn blocks(&self, vip: &IpAddr) -> Blocks {
        let active = self.active.get(vip).into_iter().flatten();
        let draining = self.draining.get(vip).into_iter().flatten();
        active.chain(draining).copied().collect()
    }
}
