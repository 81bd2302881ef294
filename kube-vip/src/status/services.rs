//! Status of Kubernetes Services.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// A Kubernetes Service of type LoadBalancer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceStatus {
    pub namespace: String,
    pub name: String,
    /// The Service's VIPs; empty while it is not served.
    pub addresses: Vec<IpAddr>,
    /// ID of the host that owns the VIPs, if known.
    pub owner: Option<String>,
    /// Whether this host announces a route to any of the VIPs; `None` unless they are routed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub announced: Option<bool>,
    /// Ports such as `80/tcp`.
    pub ports: Vec<String>,
    /// The Service's `externalTrafficPolicy`.
    pub policy: String,
    /// Number of backend Pods per node.
    pub pods: BTreeMap<String, usize>,
    /// Packets received on this host.
    pub packets: u64,
    /// Problems that affect the Service.
    pub troubles: Vec<ServiceProblem>,
}

/// A problem that keeps a Service from being served as specified.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceProblem {
    /// Machine-readable reason, such as `PortTaken`.
    pub reason: String,
    /// Description and remedy.
    pub text: String,
}
