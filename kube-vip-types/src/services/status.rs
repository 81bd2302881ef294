//! A Service's load balancer status.

use std::net::IpAddr;

use kube_vip_base::Symbol;
use serde::{Deserialize, Serialize};

use super::Name;
use crate::format;

/// An entry of a Service's status.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub struct Ingress {
    /// An IP address in canonical form, or a DNS name.
    pub place: Box<str>,
    pub ports: Vec<IngressPort>,
}

/// A port in a Service's status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub struct IngressPort {
    pub port: u16,
    /// `TCP`, `UDP` or `SCTP`.
    #[serde(with = "format::text")]
    pub protocol: Symbol,
}

impl Ingress {
    /// Returns this entry's IP address; `None` if it has a DNS name instead.
    pub fn address(&self) -> Option<IpAddr> {
        let address_or_dns_name = &self.place;
        address_or_dns_name.parse().ok()
    }
}

/// The desired status of a Service. It is rendered on demand, since there may be thousands.
pub trait Wanted: Clone + Eq + Send + Sync + 'static {
    fn name(&self) -> &Name;

    /// The Service's UID. `None` matches any Service of that name.
    fn uid(&self) -> Option<&str> {
        None
    }

    /// The node that owns the Service's addresses. `None` leaves the annotation unchanged.
    fn host(&self) -> Option<Symbol>;

    /// The desired `status.loadBalancer.ingress`.
    fn ingress(&self) -> Vec<Ingress>;

    /// Whether this entry of the status gets `ipMode: Proxy`.
    ///
    /// That mode tells Kubernetes that the address belongs to another device, which forwards the traffic to the
    /// cluster. kube-proxy then lets traffic for the address go to that device, instead of intercepting it.
    fn is_proxied(&self, _: &Ingress) -> bool {
        false
    }

    /// Further annotations, without their prefix. `None` removes one.
    fn annotations(&self) -> Vec<(&'static str, Option<String>)> {
        Vec::new()
    }
}
