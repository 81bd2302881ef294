//! Explains how this host would handle a packet: a [dry run](crate::drivers::dataplane::DryRun) of the eBPF
//! program, annotated with names from the agent's status.

mod packet;
mod simulation;
mod text;

use std::net::SocketAddr;

use kube_vip_common::stats::Reason;
use serde::Serialize;

pub(crate) use self::packet::{Packet, Protocol};
pub(crate) use self::simulation::explain;
use crate::status::BackendPath;

/// A packet's path, stage by stage, as `kube-vip explain` prints it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Explanation {
    /// ID of the host that ran the simulation.
    pub host: String,
    /// The interface at which the packet arrives.
    pub interface: String,
    pub protocol: Protocol,
    /// The packet type, such as "a SYN".
    pub packet: &'static str,
    pub client: SocketAddr,
    pub destination: SocketAddr,
    /// `None` if the destination is not a VIP.
    pub owner: Option<Owner>,
    /// `None` if the port is not balanced.
    pub frontend: Option<Frontend>,
    /// The connection's flow table entry, if any.
    pub record: Option<Record>,
    /// The forwarding decision.
    pub way: Decision,
    /// The counters that the packet would increment.
    #[serde(serialize_with = "names")]
    pub counters: Vec<Reason>,
}

/// The owner of a virtual address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Owner {
    /// The owner's ID, if known.
    pub host: Option<String>,
    /// This host is the owner.
    pub here: bool,
    /// All hosts answer for the VIP, and routers choose among them.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub everyone: bool,
    /// Time until the lease expires; `None` if it never does.
    pub remaining_ms: Option<u64>,
}

/// A balanced port and the result of its Maglev lookup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Frontend {
    pub name: String,
    /// Number of backends that receive new connections.
    pub backends: usize,
    /// Size of the Maglev table.
    pub slots: u32,
    /// The slot that the connection hashes to.
    pub slot: u32,
    /// The selected backend.
    pub backend: Option<Backend>,
    /// Session affinity overrides the slot's backend.
    pub stays: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Backend {
    pub address: SocketAddr,
    /// ID of the backend's host, if that runs an agent.
    pub host: Option<String>,
    /// Forwarding mode from this host.
    pub way: Option<BackendPath>,
}

/// The flow table entry of an existing connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Record {
    /// Established with this local backend.
    Delivered(SocketAddr),
    /// Handshake in progress with this local backend.
    HalfOpen(SocketAddr),
    /// NAT flow to this backend.
    Translated(SocketAddr),
    /// The named peer has reported that it holds the connection.
    Elsewhere(String),
}

/// The forwarding decision for a packet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub(crate) enum Decision {
    /// Delivered to a backend on this host.
    Delivered {
        /// The rewritten destination.
        backend: SocketAddr,
        /// The rewritten source, if the client's port collides with another flow.
        client: Option<SocketAddr>,
    },
    /// Forwarded to a peer.
    Forwarded {
        /// The peer's ID, or its address if the ID is unknown.
        host: Option<String>,
        /// The Ethernet address of the next hop.
        mac: String,
        /// The outgoing interface.
        interface: String,
        /// The packet is encapsulated.
        tunnel: bool,
    },
    /// Forwarded with source and destination NAT.
    Translated {
        /// The rewritten source.
        source: SocketAddr,
        /// The rewritten destination.
        destination: SocketAddr,
        /// The outgoing interface.
        interface: String,
    },
    /// Answered by the eBPF program.
    Answered,
    /// Passed to the kernel unchanged.
    Passed,
    Dropped,
}

fn names<S: serde::Serializer>(reasons: &[Reason], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(reasons.iter().map(|reason| reason.name()))
}
