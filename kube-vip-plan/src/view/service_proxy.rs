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
    /// Whether this node will balance new Services, instead of leaving them all to the proxy.
    pub(crate) fn expects_services(&self) -> bool {
        self.config.features.data.get() == Some(&ExpectsServices(true))
    }

    /// Records whether this node will balance new Services itself, instead of leaving them all to the service proxy.
    #[doc(hidden)]
    pub fn set_expects_services(&mut self, expects: bool) {
        if expects != self.expects_services() {
            self.set_observation(ExpectsServices(expects));
        }
    }

    pub fn proxy_ports(&self) -> &ProxyPorts {
        static NONE: ProxyPorts = ProxyPorts::new();
        self.config.features.data.get().unwrap_or(&NONE)
    }

    /// Records the ports that must be left to the service proxy, because their firewall rules work only with its NAT.
    pub fn set_proxy_ports(&mut self, ports: &ProxyPorts) {
        if ports != self.proxy_ports() {
            self.set_observation(ports.clone());
        }
    }

    /// Whether Pods are balanced at their sockets even where a service proxy runs.
    pub fn redirects_pods(&self) -> bool {
        self.config.features.data.get() == Some(&RedirectsPods(true))
    }

    /// Records whether the Pods' connections are balanced at their sockets even where a service proxy runs.
    pub fn set_redirects_pods(&mut self, redirects: bool) {
        if redirects != self.redirects_pods() {
            self.set_observation(RedirectsPods(redirects));
        }
    }
}
