//! Grant requests and responses.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::cluster::{LeaderTerm, NodeId};

/// A VIP and the epoch of its assignment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Held {
    pub vip: IpAddr,
    pub epoch: u64,
}

/// A host's periodic request to renew its grants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrantRequest {
    pub node: NodeId,
    /// Whether the host can serve VIPs: its uplink works and it is not shutting down.
    pub fit: bool,
    /// The host is degraded, and should get a VIP only if no other host can take it.
    pub reserve: bool,
    /// Index of the last log entry that the host has applied.
    pub applied: u64,
    /// Assignments that the host has released and will never hold again.
    pub released: Vec<Held>,
}

/// Time-limited permission to own a VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Granted {
    pub held: Held,
    /// Remaining validity, in nanoseconds of the leader's clock.
    pub remaining: u64,
}

/// The leader's response to a grant request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrantResponse {
    pub tenure: LeaderTerm,
    pub granted: Vec<Granted>,
    /// Assignments that the host must release.
    pub release: Vec<Held>,
}
