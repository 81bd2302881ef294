//! Status of the Kubernetes API connection.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::feature_reports::FeatureReports;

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
    #[serde(default)]
    pub outage: OutageStatus,
    #[serde(flatten)]
    pub features: FeatureReports,
}

/// Whether the API server is unreachable, and what that does to ownership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutageStatus {
    /// For how long the agent has run without the API server; `None` while it answers.
    pub seconds: Option<u64>,
    /// The Leases under which this host answers without renewing them.
    pub kept_leases: usize,
    /// `None` without Lease election.
    pub rule: Option<OutageRule>,
    /// Why a weaker rule applies than the settings allow, as "cause; remedy".
    pub reason: Option<String>,
    /// The Leases that do not fail over within a second, because a move would end connections.
    #[serde(default)]
    pub failover_delays: Vec<FailoverDelay>,
    /// Set during an outage that the other agents may not share.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<OutageScope>,
}

/// The sign that an outage may affect only this host. The other agents then take over its addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OutageScope {
    /// This host hears no other agent, and owns no address.
    CutOff,
    /// Another agent reaches the API server.
    Partial,
}

/// How long the owner of a Lease may be silent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverDelay {
    /// `NAMESPACE/NAME`.
    pub lease: String,
    pub seconds: u64,
    /// One Service whose connections a move would end, or the control plane. `None` if only the owner knows.
    pub protects: Option<String>,
}

impl fmt::Display for FailoverDelay {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The failover is delayed on purpose, to spare the connections that it would end.
        let Self { lease, seconds, protects: protected_service } = self;
        write!(out, "Lease {lease} fails over after {seconds} s, because a move ends connections")?;
        match protected_service {
            Some(target) => write!(out, " to {target}"),
            None => out.write_str(" on its owner"),
        }
    }
}

/// What decides ownership while Leases cannot be renewed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OutageRule {
    /// The only agent keeps its addresses.
    Alone,
    /// Addresses are kept, and taken over within a second unless they have a [`FailoverDelay`].
    Link,
    /// Addresses are kept while most agents hear each other, and taken over after the lease duration.
    Majority,
    /// Ownership ends with the Lease.
    Strict,
}

impl OutageStatus {
    /// Describes for the user what happens to the VIPs while the API server is unreachable. Returns `None` if no rule
    /// for that is known.
    pub(crate) fn effect(&self) -> Option<&'static str> {
        // Under the `Link` rule, the only reason that is ever given is a node that does not answer pings.
        let has_node_without_ping = self.reason.is_some();
        Some(match self.rule? {
            OutageRule::Alone => "addresses are kept (no other agent)",
            // Under `Link`, agents take over from an owner that is silent on the addresses' link. Without ping, they
            // notice that later.
            OutageRule::Link if has_node_without_ping => {
                "addresses are kept, but failover takes 4 s"
            }
            // Some Leases have a failover delay of their own, so no single time applies.
            OutageRule::Link if !self.failover_delays.is_empty() => {
                "addresses are kept, and fail over"
            }
            OutageRule::Link => "addresses are kept, and fail over within a second",
            OutageRule::Majority => "addresses are kept while most agents hear each other",
            OutageRule::Strict => "addresses end with their Lease",
        })
    }

    /// Describes a current outage.
    pub(crate) fn summary(&self) -> Option<String> {
        let effect = match self.scope {
            Some(OutageScope::CutOff) => {
                Some("this host hears no other agent, and owns no address")
            }
            Some(OutageScope::Partial) => Some("addresses go to the agents that still reach it"),
            None => self.effect(),
        };

        let effect = effect.map(|effect| format!(": {effect}")).unwrap_or_default();
        Some(format!("running without the API server for {} s{effect}", self.seconds?))
    }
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
