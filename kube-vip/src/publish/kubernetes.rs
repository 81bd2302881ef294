//! Status of the Kubernetes API connection.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KubernetesStatus {
    /// The API server's URL, once known.
    pub server: Option<String>,
    /// `NAMESPACE/NAME` of the main Lease, with Lease election.
    pub lease: Option<String>,
    /// Request counts since startup.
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
    /// The error that made the watch fail.
    pub error: Option<String>,
}

/// The request count for one verb, resource and status code.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestStatus {
    /// `get`, `list`, `watch`, `create`, `update`, `patch` or `delete`.
    pub verb: String,
    pub resource: String,
    /// The HTTP status; `None` if there was no response.
    pub code: Option<u16>,
    pub count: u64,
}
