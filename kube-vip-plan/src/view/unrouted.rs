//! The networks to which this host has no route. They are stored like the observations in `transient`.

use std::sync::Arc;

use ipnet::IpNet;

use super::View;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct UnroutedNetworks(Arc<[IpNet]>);

impl View {
    /// The networks to which this host has no route.
    pub fn unrouted_networks(&self) -> &[IpNet] {
        match self.config.features.data.get() {
            Some(UnroutedNetworks(networks)) => networks,
            None => &[],
        }
    }

    /// Stores the networks to which this host has no route. They matter only if a service proxy such as kube-proxy runs
    /// here, so the stored list is empty otherwise. IPv6 networks are left out unless IPv6 is in use.
    pub fn set_unrouted_networks(&mut self, unrouted: &[IpNet]) {
        let mut networks = Vec::new();
        for network in unrouted {
            if self.has_service_proxy && (network.addr().is_ipv4() || self.config.limits.ipv6) {
                networks.push(*network);
            }
        }

        if networks != self.unrouted_networks() {
            self.store_by_type(UnroutedNetworks(networks.into()));
        }
    }
}
