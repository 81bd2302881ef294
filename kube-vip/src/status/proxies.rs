//! Status of the HTTP proxies.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::model::{BackendState, HealthStatus};

/// An HTTP port that is proxied.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ProxyStatus {
    pub name: String,
    /// Listen address; unspecified means all local addresses.
    pub address: IpAddr,
    /// Port clients connect to.
    pub port: u16,
    /// Whether this host is listening. On a VIP, only the owner does.
    pub listening: bool,
    /// Open client connections.
    pub connections: u64,
    /// Requests since the proxy started listening.
    pub requests: u64,
    /// Requests that no backend answered.
    pub failed: u64,
    pub backends: Vec<ProxyBackendStatus>,
}

/// A server behind a proxy.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ProxyBackendStatus {
    pub url: String,
    pub address: SocketAddr,
    pub state: BackendState,
    /// Why the backend is not ready.
    pub reason: Option<String>,
    /// The local health check result; `None` without checks.
    pub health: Option<HealthStatus>,
    pub weight: u16,
    /// Fraction of requests, 0 to 1.
    pub share: f64,
}
