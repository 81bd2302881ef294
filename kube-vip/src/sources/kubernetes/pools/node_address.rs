//! Services at a node's own address. They only get a status: the node has the address, and its proxy serves it.

use std::net::IpAddr;

use kube_vip_kubernetes::services::Service;

use super::Pools;
use crate::config::ServiceCondition;

impl Pools<'_> {
    /// Whether a pool declares one of the `addresses` to be a node's own.
    pub(in super::super) fn has_node_address(self, addresses: &[IpAddr]) -> bool {
        // `node_ports` returns the ports that a pool offers on a node's address. It is unrelated to Kubernetes
        // NodePorts.
        addresses.iter().any(|address| self.policy.node_ports(*address).is_some())
    }

    /// Checks whether a Service's `addresses` are those of nodes, which a pool may hand out for certain ports. If so,
    /// returns an informational condition, because kube-vip then only writes the status. Otherwise returns `None`.
    ///
    /// # Errors
    /// The Service mixes node addresses with others, or has a port that the pool does not allow.
    pub(in super::super) fn check_node_addresses(
        self,
        service: &Service,
        addresses: &[IpAddr],
    ) -> Result<Option<ServiceCondition>, ServiceCondition> {
        // `node_ports` is unrelated to Kubernetes NodePorts. If a pool declares an address to be a node's own, it
        // returns the ports that Services may use there.
        let Some(node_address) =
            addresses.iter().find(|address| self.policy.node_ports(**address).is_some())
        else {
            return Ok(None);
        };

        for address in addresses {
            let Some(allowed) = self.policy.node_ports(*address) else {
                let text = format!(
                    "{node_address} is a node's own address, and {address} is not; use two Services"
                );
                return Err(ServiceCondition::new("AddressRefused", text));
            };

            if let Some(port) = service.ports.iter().find(|port| !allowed.contains(&port.port)) {
                let text = format!(
                    "{address} is a node's own address, and its pool does not allow port {}; allow \
                     it there, or use another address",
                    port.port
                );
                return Err(ServiceCondition::new("AddressRefused", text));
            }
        }

        let text = format!(
            "{node_address} is a node's own address, so only that node's service proxy serves it"
        );
        // `waits` keeps this from being logged as a warning.
        Ok(Some(ServiceCondition { reason: "AllocatedOnly", text, waits: true }))
    }
}
