//! The cached form of a Service of type LoadBalancer.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use kube_vip_base::Symbol;
use serde::{Deserialize, Serialize};

use super::{Annotations, Ingress, Time};
use crate::format;

/// A Service of type LoadBalancer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct Service {
    /// Distinguishes the Service from a deleted one of the same name.
    #[serde(with = "format::text")]
    pub uid: Arc<str>,
    pub created: Option<Time>,
    /// Annotations for kube-vip.
    pub annotations: Annotations,
    /// The names of unrecognized `kube-vip.io/` annotations.
    pub unknown: Box<[Box<str>]>,
    /// Its `loadBalancerClass`.
    pub class: Option<String>,
    /// Its `loadBalancerIP`.
    pub address: Option<String>,
    /// `status.loadBalancer.ingress`.
    pub ingress: Vec<Ingress>,
    /// Its `externalTrafficPolicy`.
    #[serde(with = "format::text")]
    pub policy: Symbol,
    /// The `ClientIP` session affinity timeout; `None` without affinity.
    pub client_affinity: Option<Duration>,
    /// `loadBalancerSourceRanges`: the allowed client networks. Empty allows all.
    pub source_ranges: Vec<String>,
    pub ports: Vec<Port>,
    /// Its `ipFamilies`.
    pub families: Families,
    /// Its Pod selector.
    pub selector: Box<[(String, String)]>,
}

impl Service {
    /// Whether `kube-vip.io/loadbalancerIPs` is set.
    pub fn has_own_addresses(&self) -> bool {
        self.annotations.get("loadbalancerIPs").is_some_and(|text| !text.trim().is_empty())
    }

    /// Whether a node serves this Service's addresses even while no Pod is ready. The `egress` annotation implies that,
    /// because Pods may need their egress address to become ready.
    pub fn is_served_without_endpoints(&self) -> bool {
        self.annotations.is_on("allow-reconcile-without-endpoints")
            || self.annotations.is_on("egress")
    }
}

/// A set of IP versions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct Families {
    pub ipv4: bool,
    pub ipv6: bool,
}

impl Families {
    /// This set, or `other` if it is empty.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        if self.ipv4 || self.ipv6 { self } else { other }
    }

    /// The unspecified address of each version.
    pub fn wildcards(self) -> impl Iterator<Item = IpAddr> {
        let ipv4 = self.ipv4.then_some(Ipv4Addr::UNSPECIFIED.into());
        let ipv6 = self.ipv6.then_some(Ipv6Addr::UNSPECIFIED.into());
        ipv4.into_iter().chain(ipv6)
    }
}

/// A Service port, or its target port in an EndpointSlice.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct Port {
    /// May be empty if the Service has only one port.
    pub name: Box<str>,
    /// `TCP`, `UDP` or `SCTP`.
    #[serde(with = "format::text")]
    pub protocol: Symbol,
    pub port: u16,
}
