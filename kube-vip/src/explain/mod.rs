//! What this host would do with a client's packet, and why: the [dry run](crate::dataplane::DryRun) of the
//! kernel program, with the names that the agent has for everything.

mod packet;
mod simulation;
mod text;

use std::net::SocketAddr;

use kube_vip_common::stats::Reason;
use serde::Serialize;

pub use self::packet::{Packet, Protocol};
pub use self::simulation::explain;
use crate::publish::BackendWay;

/// What becomes of a packet, stage by stage.
/// As JSON it is what `kube-vip explain -o json` prints, as text what people see.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Explanation {
    /// Id of the host that was asked.
    pub host: String,
    /// The interface at which the packet arrives.
    pub interface: String,
    /// What it is.
    pub protocol: Protocol,
    /// The same, for people.
    pub packet: &'static str,
    /// Who sends it.
    pub client: SocketAddr,
    /// Where to.
    pub destination: SocketAddr,
    /// Who answers for the destination; none where it is no virtual address.
    pub owner: Option<Owner>,
    /// The balanced port; none where it is not balanced.
    pub frontend: Option<Frontend>,
    /// What is on record of the connection.
    pub record: Option<Record>,
    /// What becomes of the packet.
    pub way: Decision,
    /// What would have been counted.
    #[serde(serialize_with = "names")]
    pub counters: Vec<Reason>,
}

/// The owner of a virtual address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Owner {
    /// Its id, where it is known.
    pub host: Option<String>,
    /// It is the host that was asked.
    pub here: bool,
    /// All hosts answer for it, and routers choose among them.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub everyone: bool,
    /// Time until its lease ends; none where it does not.
    pub remaining_ms: Option<u64>,
}

/// A balanced port, and where its table leads the connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Frontend {
    /// Its name in the configuration.
    pub name: String,
    /// How many serve it.
    pub backends: usize,
    /// Slots of its table.
    pub slots: u32,
    /// The connection's.
    pub slot: u32,
    /// Who is in that slot.
    pub backend: Option<Backend>,
    /// The client stays with that one by its session affinity; the table has another one there.
    pub stays: bool,
}

/// A server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Backend {
    /// Where it listens.
    pub address: SocketAddr,
    /// Id of the host it runs on, where that takes part.
    pub host: Option<String>,
    /// How packets get there from here.
    pub way: Option<BackendWay>,
}

/// Where a connection is that has begun already.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Record {
    /// Here, at that backend.
    Delivered(SocketAddr),
    /// The same; its client has yet to answer the backend.
    HalfOpen(SocketAddr),
    /// Here, which translates it to that address.
    Translated(SocketAddr),
    /// At that host, which has said so.
    Elsewhere(String),
}

/// What becomes of a packet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Decision {
    /// To a backend on this host.
    Delivered {
        /// The destination that the packet gets.
        backend: SocketAddr,
        /// The source that it gets, where the client's port is taken there.
        client: Option<SocketAddr>,
    },
    /// To another host that takes part.
    Forwarded {
        /// Its id, or else its address.
        host: Option<String>,
        /// The Ethernet address of the next hop.
        mac: String,
        /// The interface it leaves through.
        interface: String,
        /// It travels inside another packet.
        tunnel: bool,
    },
    /// Both addresses are rewritten, and it goes out again.
    Translated {
        /// The source that it gets.
        source: SocketAddr,
        /// The destination that it gets.
        destination: SocketAddr,
        /// The interface it leaves through.
        interface: String,
    },
    /// This host answers it itself.
    Answered,
    /// Up to the kernel, as it is.
    Passed,
    /// It ends here.
    Dropped,
}

fn names<S: serde::Serializer>(reasons: &[Reason], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(reasons.iter().map(|reason| reason.name()))
}
