//! Kubernetes Services, as the status has them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// A Kubernetes Service of type LoadBalancer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceStatus {
    /// Its namespace.
    pub namespace: String,
    /// Its name in there.
    pub name: String,
    /// Where clients find it; nowhere while it is not served.
    pub addresses: Vec<IpAddr>,
    /// Id of the host that owns them, where that is known.
    pub owner: Option<String>,
    /// Whether this host announces any of them, where routers learn of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub announced: Option<bool>,
    /// What is open there, like `80/tcp`.
    pub ports: Vec<String>,
    /// Its `externalTrafficPolicy`.
    pub policy: String,
    /// How many Pods serve it, by node.
    pub pods: BTreeMap<String, usize>,
    /// Packets that arrived for it on this host.
    pub packets: u64,
    /// What keeps it from being served as it asks.
    pub troubles: Vec<TroubleStatus>,
}

/// What keeps a Service from being served as it asks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TroubleStatus {
    /// One word for programs, like `PortTaken`.
    pub reason: String,
    /// What is wrong and what to do.
    pub text: String,
}
