//! Chooses who translates a frontend's packets for this host's backends: the eBPF programs, or netfilter.
//!
//! With netfilter, the host's firewall sees what it sees under kube-proxy. Each host decides
//! for itself, because its peers forward the same packets either way.

mod rules;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use kube_vip_config::settings::Datapath;

use self::rules::Translation;
use super::{ForwardingPath, Frontend, nat};
use crate::config::{LoadBalancer, TransportAddr};
use crate::view::View;
use crate::view::firewall::{Firewall, Rule};

/// Calico creates it only in its eBPF mode.
pub(super) const CALICO_EBPF_DEVICE: &str = "bpfin.cali";

/// Devices of the network plugins whose eBPF programs take Pods' replies around netfilter.
const EBPF_PLUGIN_DEVICES: [&str; 2] = ["cilium_host", CALICO_EBPF_DEVICE];

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Delivery {
    pub uses_netfilter: bool,
    /// `None` if nothing speaks against the fast path.
    pub reason: Option<String>,
    forwards_only_marked: bool,
}

impl Delivery {
    fn fast(reason: String) -> Self {
        Self { reason: Some(reason), ..Self::default() }
    }

    fn through_netfilter(reason: String) -> Self {
        Self { uses_netfilter: true, reason: Some(reason), ..Self::default() }
    }

    /// Whether the port's new connections must get kube-proxy's packet mark, because they pass through netfilter and
    /// the firewall forwards only marked packets.
    ///
    /// kube-proxy does not mark the connections of a Service with `externalTrafficPolicy: Local`, which preserves the
    /// client IP, so this is false for such a port.
    pub fn needs_proxy_mark(&self, service_port: &LoadBalancer) -> bool {
        self.uses_netfilter && self.forwards_only_marked && !nat::preserves_client_ip(service_port)
    }
}

/// The datapaths that annotations ask for, by `NAMESPACE/NAME`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RequestedDatapaths(pub(super) Arc<BTreeMap<String, Datapath>>);

/// All that the choice depends on, apart from the frontend. The default always chooses the fast path.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeliveryPolicy {
    firewall: Arc<Firewall>,
    setting: Datapath,
    requested_datapaths: RequestedDatapaths,
    has_kube_proxy: bool,
    own_addresses: Vec<IpAddr>,
}

impl DeliveryPolicy {
    /// Collects the settings and firewall rules that decide whether the eBPF programs or netfilter translate a
    /// frontend's packets on this host.
    pub fn of(view: &View) -> Self {
        // There is a choice only if the eBPF programs run, and are able to hand packets to netfilter.
        if view.uses_nftables() || !can_hand_to_netfilter(view) {
            return Self::default();
        }

        let mut policy = Self {
            setting: view.datapath(),
            requested_datapaths: requested_datapaths(view).cloned().unwrap_or_default(),
            ..Self::default()
        };
        if let Some(firewall) = view.firewall() {
            policy.firewall = Arc::clone(firewall);
            policy.has_kube_proxy = has_kube_proxy(view, firewall);
            // These are needed only to tell which firewall rules a backend's packets meet.
            policy.own_addresses.clone_from(&view.config.local_peer.addresses);
        }
        policy
    }

    /// Chooses whether the eBPF programs (the fast path) or netfilter translate a frontend's packets: as the user has
    /// requested, or else as the firewall rules need.
    ///
    /// It ignores whether the frontend is currently left to the service proxy.
    pub fn choose(&self, port: &TransportAddr, frontend: &Frontend) -> Delivery {
        let (mut datapath, mut setting) = self.requested_datapath(frontend);
        // An annotation must not skip the rules that only the fast path meets.
        if datapath != self.setting
            && self.firewall.rules.iter().any(|rule| self.needs_fast_path(rule, port, frontend))
        {
            (datapath, setting) = (self.setting, "vip_datapath");
        }
        let is_service = service_name(frontend).is_some();

        match datapath {
            Datapath::Fast => Delivery::fast(format!("{setting} is fast")),
            // Only Services can be forced through netfilter. For the control plane, a firewall rule that accepts all
            // translated connections would open the API server to every client.
            Datapath::Netfilter if is_service => Delivery {
                // Whether the host's firewall forwards only the packets that have kube-proxy's mark.
                forwards_only_marked: self.forwards_only_marked(port),
                ..Delivery::through_netfilter(format!("{setting} is netfilter"))
            },
            _ => self.choose_by_firewall(port, frontend),
        }
    }

    /// Whether kube-proxy runs on this node, and the frontend is a Service's whose datapath is `auto`. That means that
    /// the user has not chosen between eBPF and netfilter.
    pub fn is_automatic_beside_proxy(&self, frontend: &Frontend) -> bool {
        self.has_kube_proxy && self.is_automatic_for_service(frontend)
    }

    /// Whether the frontend is a Service's, and its datapath is `auto`: the user has not chosen between eBPF and
    /// netfilter.
    pub fn is_automatic_for_service(&self, frontend: &Frontend) -> bool {
        let (datapath, _) = self.requested_datapath(frontend);
        service_name(frontend).is_some() && datapath == Datapath::Auto
    }

    /// Whether the user has chosen the fast path for the frontend.
    pub fn is_fast_requested(&self, frontend: &Frontend) -> bool {
        matches!(self.requested_datapath(frontend), (Datapath::Fast, _))
    }

    /// Whether a rule of this host may drop some of the frontend's clients on purpose.
    pub fn may_ban_clients(&self, port: &TransportAddr, frontend: &Frontend) -> bool {
        let translations = self.translations(port, frontend);
        self.firewall
            .rules
            .iter()
            .any(|rule| translations.iter().any(|translation| translation.rule_bans_clients(rule)))
    }

    /// Whether `rule` restricts who may reach a backend, and has that effect only if the eBPF programs translate the
    /// frontend's packets (the fast path). With netfilter's NAT, the packets would miss the rule.
    pub fn needs_fast_path(&self, rule: &Rule, port: &TransportAddr, frontend: &Frontend) -> bool {
        let nats_to_backends = self.translations(port, frontend);
        nats_to_backends.iter().any(|translation| translation.rule_restricts_backend(rule))
    }

    /// Whether the frontend has a backend in this host's own network namespace, such as a `hostNetwork` Pod or the API
    /// server. Connections to it pass the firewall's input chains instead of its forward chains.
    pub fn has_host_network_pod(&self, port: &TransportAddr, frontend: &Frontend) -> bool {
        self.translations(port, frontend).iter().any(|translation| translation.is_backend_on_host)
    }

    /// The datapath that the user has requested for a frontend, and the name of the setting that requests it: the
    /// Service's annotation if that is stricter, or else the global setting.
    fn requested_datapath(&self, frontend: &Frontend) -> (Datapath, &'static str) {
        let RequestedDatapaths(by_service) = &self.requested_datapaths;
        match service_name(frontend).and_then(|name| by_service.get(name)) {
            Some(datapath) if self.setting != Datapath::Netfilter => {
                (*datapath, "kube-vip.io/datapath")
            }
            _ => (self.setting, "vip_datapath"),
        }
    }

    /// Whether the firewall drops all forwarded packets of the VIP's IP version that lack kube-proxy's packet mark. A
    /// rule that "closes forwarding" drops everything that kube-proxy's chain has not accepted.
    fn forwards_only_marked(&self, (vip, ..): &TransportAddr) -> bool {
        self.firewall.rules.iter().any(|rule| rule.has_family_of(*vip) && rule.closes_forwarding())
    }

    /// Chooses whether the eBPF programs or netfilter translate a frontend's packets, so that the host's firewall rules
    /// keep their effect. The eBPF programs are the default.
    fn choose_by_firewall(&self, port: &TransportAddr, frontend: &Frontend) -> Delivery {
        // A Service needs netfilter only for rules that expect to see its VIP, as they do under kube-proxy. Without
        // kube-proxy, there are no such rules.
        let is_service = service_name(frontend).is_some();
        if is_service && !self.has_kube_proxy {
            return Delivery::default();
        }
        // If the rules are unknown, send a Service's packets through netfilter, as kube-proxy does. This fallback does
        // not apply to the control plane.
        if is_service && let Some(error) = &self.firewall.error {
            return Delivery::through_netfilter(format!("the firewall cannot be read: {error}"));
        }
        if self.firewall.rules.is_empty() {
            return Delivery::default();
        }

        rules::choose(&self.firewall.rules, &self.translations(port, frontend), is_service)
    }

    /// The destination NATs that firewall rules are checked against: one from the frontend to each local backend. If no
    /// backend is local, the first remote one serves as an example.
    fn translations(&self, port: &TransportAddr, frontend: &Frontend) -> Vec<Translation> {
        let (vip, port_number, protocol) = *port;
        let mut backends = frontend.served_by().into_owned();
        // A backend at the frontend's own address is only a placeholder for the service proxy, and involves no NAT.
        backends.remove(&SocketAddr::new(vip, port_number));

        let mut addresses = Vec::new();
        for (address, backend) in &backends {
            if backend.way == ForwardingPath::Here {
                addresses.push(address);
            }
        }
        if addresses.is_empty()
            && let Some(first_remote) = backends.keys().next()
        {
            addresses.push(first_remote);
        }

        // A frontend without a Service is taken to be the control plane's. Its backends are API servers, which always
        // run in their host's network namespace.
        let is_control_plane = service_name(frontend).is_none();
        let mut translations = Vec::new();
        for address in addresses {
            translations.push(Translation {
                frontend: *port,
                backend: (address.ip(), address.port(), protocol),
                is_backend_on_host: is_control_plane || self.own_addresses.contains(&address.ip()),
            });
        }
        translations
    }
}

/// Whether the eBPF programs can hand packets to netfilter. They do so by setting `skb->priority`, which has another
/// meaning on WireGuard and other devices without Ethernet.
fn can_hand_to_netfilter(view: &View) -> bool {
    view.config.wireguard.is_none() && view.uplinks().all(|link| !link.lacks_ethernet)
}

/// Whether kube-proxy runs on this node, and no eBPF network plugin takes the Pods' replies around netfilter.
fn has_kube_proxy(view: &View, firewall: &Firewall) -> bool {
    // The firewall alone cannot tell, because its reload may have flushed the rules of kube-proxy.
    let runs_proxy = firewall.has_kube_proxy || view.has_service_proxy;
    let has_ebpf_plugin = EBPF_PLUGIN_DEVICES.iter().any(|name| view.links.contains_key(*name));
    runs_proxy && !has_ebpf_plugin
}

/// Whether a Service port, which is named `namespace/name:port`, skips the firewall: `vip_datapath` is `fast`, and the
/// Service asks for nothing stricter.
pub(super) fn skips_firewall(view: &View, port_name: &str) -> bool {
    let service = port_name.split(':').next().unwrap_or_default();
    view.datapath() == Datapath::Fast
        && requested_datapaths(view)
            .is_none_or(|RequestedDatapaths(all)| !all.contains_key(service))
}

/// The datapaths that Services ask for with the annotation `kube-vip.io/datapath`; `None` if no Service does.
pub(super) fn requested_datapaths(view: &View) -> Option<&RequestedDatapaths> {
    view.config.features.data.get::<RequestedDatapaths>()
}

/// `NAMESPACE/NAME`; `None` for the control plane.
pub fn service_name(frontend: &Frontend) -> Option<&str> {
    frontend.name.split(':').next().filter(|name| name.contains('/'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Protocol;

    #[test]
    fn the_setting_forces_only_services_through_netfilter() {
        let policy = DeliveryPolicy { setting: Datapath::Netfilter, ..DeliveryPolicy::default() };
        let port = ([10, 0, 0, 100].into(), 6443, Protocol::Tcp);

        for (name, expected) in [("default/web:https", true), ("control plane", false)] {
            let frontend = Frontend { name: name.into(), ..Frontend::default() };
            assert_eq!(policy.choose(&port, &frontend).uses_netfilter, expected, "{name}");
        }
    }
}
