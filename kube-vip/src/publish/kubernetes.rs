//! The Kubernetes API in the status.

use serde::{Deserialize, Serialize};

/// The way to the Kubernetes API, as the status tells it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KubernetesStatus {
    /// Where the API server is, once anything says so.
    pub server: Option<String>,
    /// The Lease that says who owns the VIPs, with its namespace, where one does.
    pub lease: Option<String>,
    /// What was asked since the start.
    pub requests: Vec<RequestStatus>,
    /// The watched resources.
    #[serde(default)]
    pub watches: Vec<WatchStatus>,
}

/// Whether the agent's view of a resource is current.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchStatus {
    /// `services`, `endpointslices`, `leases` …
    pub resource: String,
    /// Time since the watch failed; 0 while the view is current.
    pub stale_seconds: u64,
    /// Why it is stale.
    pub error: Option<String>,
}

/// Requests of one kind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestStatus {
    /// `get`, `list`, `watch`, `create`, `update`, `patch` or `delete`.
    pub verb: String,
    /// What it was about.
    pub resource: String,
    /// The HTTP status of the answer; none where there was no answer.
    pub code: Option<u16>,
    /// How many.
    pub count: u64,
}
