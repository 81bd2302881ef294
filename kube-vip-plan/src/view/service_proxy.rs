//! What this node leaves to its service proxy. It is stored like the observations in `transient`.

use std::collections::BTreeMap;

use super::View;
use crate::config::TransportAddr;

/// The ports whose firewall rules work only with the proxy's NAT, each with a description of one such rule.
pub type ProxyPorts = BTreeMap<TransportAddr, String>;

#[derive(Debug, Default, PartialEq, Eq)]
struct RedirectsPods(bool);

#[derive(Debug, Default, PartialEq, Eq)]
struct ExpectsServices(bool);

impl View {
    /// Whether this node expects to balance new Services itself, instead of leaving them all to the service proxy, such
    /// as kube-proxy.
    pub(crate) fn expects_services(&self) -> bool {
        self.config.features.data.get::<ExpectsServices>() == Some(&ExpectsServices(true))
    }

    /// Records whether this node will balance new Services itself, instead of leaving them all to the service proxy.
    pub fn set_expects_services(&mut self, expects: bool) {
        if expects != self.expects_services() {
            self.store_by_type(ExpectsServices(expects));
        }
    }

    pub fn proxy_ports(&self) -> &ProxyPorts {
        static NONE: ProxyPorts = ProxyPorts::new();
        self.config.features.data.get().unwrap_or(&NONE)
    }

    /// Records the ports that must be left to the service proxy, because their firewall rules work only with its NAT.
    pub fn set_proxy_ports(&mut self, ports: &ProxyPorts) {
        if ports != self.proxy_ports() {
            self.store_by_type(ports.clone());
        }
    }

    /// Whether the connections that local Pods make to a VIP are redirected to a backend at the socket, even where a
    /// service proxy runs.
    pub fn redirects_pods(&self) -> bool {
        self.config.features.data.get::<RedirectsPods>() == Some(&RedirectsPods(true))
    }

    /// Records whether the Pods' connections are balanced at their sockets even where a service proxy runs.
    pub fn set_redirects_pods(&mut self, redirects: bool) {
        if redirects != self.redirects_pods() {
            self.store_by_type(RedirectsPods(redirects));
        }
    }
}
