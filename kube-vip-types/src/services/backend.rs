//! A backend of a load balancer.

use std::net::IpAddr;

use kube_vip_base::Symbol;

/// A server behind a load balancer; its identity is address and port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backend {
    pub address: IpAddr,
    pub port: u16,
    /// The relative share of new connections; 0 gets none.
    pub weight: u16,
    /// The ID of the host that runs the backend, if `address` is not one of that host's own.
    pub node: Option<Symbol>,
}

impl Backend {
    /// Whether this backend is only a placeholder for a Kubernetes endpoint that is neither ready nor draining. Port 0
    /// with weight 0 marks such a placeholder.
    pub fn is_unready(&self) -> bool {
        self.port == 0 && self.weight == 0
    }
}
