//! Replicated cluster state: members, VIP assignments and backend readiness.

mod command;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

pub use command::{Command, Refused};

/// A host's Raft node ID. It is chosen at random with each new state directory, so a host that loses its disk cannot
/// vote twice under one ID.
pub type NodeId = u64;

/// Identifies a leadership term: the Raft term and its elected leader.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct LeaderTerm {
    pub term: u64,
    pub leader: NodeId,
}

impl fmt::Display for LeaderTerm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{:x}", self.term, self.leader)
    }
}

/// A cluster member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    /// Host ID from the configuration.
    pub name: String,
    /// Addresses that peers connect to.
    pub addresses: Vec<SocketAddr>,
    /// Relative share of the VIPs. With 0, the host gets only VIPs that prefer it.
    pub weight: u32,
    /// A drained host gets no VIPs.
    #[serde(default)]
    pub drained: bool,
    /// The host's configured VIPs; it can hold no others. Stored records may have `None`, which allows all.
    #[serde(default)]
    pub vips: Option<BTreeSet<IpAddr>>,
    /// The host only votes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
}

/// Placement settings of a VIP.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vip {
    /// Names of the preferred hosts, most preferred first.
    #[serde(default)]
    pub prefer: Vec<String>,
}

/// The host that a VIP is assigned to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    pub node: NodeId,
    /// Sequence number of the assignment, increasing across all VIPs.
    pub epoch: u64,
}

/// The state that Raft replicates to all hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    pub hosts: BTreeMap<NodeId, Host>,
    pub vips: BTreeMap<IpAddr, Vip>,
    pub assignments: BTreeMap<IpAddr, Assignment>,
    /// The highest epoch that was given to any assignment.
    pub epoch: u64,
    /// Per host name, an override of the leader's peer list: `true` allows joining, `false` forbids it.
    #[serde(default)]
    pub admission: BTreeMap<String, bool>,
    /// Health check keys of the backends that all hosts exclude.
    #[serde(default)]
    pub unready: BTreeSet<String>,
}

impl Cluster {
    /// Returns the VIPs that are assigned to the host `node`, each with the epoch of its assignment.
    pub fn of(&self, node: NodeId) -> impl Iterator<Item = (IpAddr, u64)> + '_ {
        let assignments_of_node =
            self.assignments.iter().filter(move |(_, assignment)| assignment.node == node);
        assignments_of_node.map(|(vip, assignment)| (*vip, assignment.epoch))
    }

    /// Looks up a member by name.
    pub fn named(&self, name: &str) -> Option<(NodeId, &Host)> {
        self.hosts.iter().find(|(_, host)| host.name == name).map(|(node, host)| (*node, host))
    }
}
