//! Reads the UPnP annotations, and plans the searches for a gateway and the external addresses in Service statuses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use kube_vip_config::instance::tag;
use kube_vip_config::text::words;
use kube_vip_types::services::{Ingress, IngressPort, Name, Port, Service};

use super::annotation::parse;
use super::{Feature, Inputs, changed_keys, warn};
use crate::config::{self, Announce, Config, FeatureData, ServiceCondition, is_network};
use crate::plan::vips::{self, Vips};
use crate::plan::{Desired, Extras, Status, is_unassigned};
use crate::view::View;

const EXTERNAL_ADDRESS: &str = "upnp-external-ip";

/// Writing this also corrects the `ipMode` that an earlier version has left.
const EXTERNAL_PORTS: &str = "upnp-external-ports";

const DEFAULT_LEASE: Duration = Duration::from_hours(1);

/// A tenant must not make the agent flood the gateway with renewals.
const MIN_LEASE: Duration = Duration::from_secs(10);

/// What a gateway forwards to VIPs. The driver publishes it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortForwards {
    /// The addresses for which a port may be open.
    pub recorded: BTreeSet<IpAddr>,
    /// Those that no Service uses, but that are needed to close their ports; each with its named interface.
    pub retained: BTreeMap<IpAddr, Option<String>>,
    /// The ports at each Service's external address.
    pub ports: BTreeMap<Name, Vec<IngressPort>>,
}

impl PortForwards {
    pub fn of(config: &Config) -> &Self {
        Self::stored_in(&config.features.data)
    }

    /// The UPnP port forwards that are stored in `data`, or an empty value if there are none.
    fn stored_in(data: &FeatureData) -> &Self {
        static NONE: PortForwards = PortForwards {
            recorded: BTreeSet::new(),
            retained: BTreeMap::new(),
            ports: BTreeMap::new(),
        };
        data.get().unwrap_or(&NONE)
    }

    /// Records the ports that a Service's status lists for the UPnP gateway's address, unless the Service's ports are
    /// known already. After a failover, those stand in until this host has asked the gateway which ports it forwards.
    fn adopt_ports_from_status(&mut self, name: &Name, service: &Service, gateway_address: IpAddr) {
        let mut entries = service.ingress.iter();
        if let Some(entry) = entries.find(|entry| entry.address() == Some(gateway_address)) {
            self.ports.entry(name.clone()).or_insert_with(|| entry.ports.clone());
        }
    }
}

pub(super) struct Planner;

impl Feature for Planner {
    fn is_requested(&self, service: &Service) -> bool {
        service.annotations.is_on("forwardUPNP")
    }

    /// Invents a Service for each former VIP that still has ports open on the gateway. The Service makes the address a
    /// VIP again for a moment, because a gateway may delete a mapping only at the request of its target.
    fn placeholders(&self, inputs: Inputs<'_>) -> Vec<(String, Service)> {
        let retained = &PortForwards::stored_in(inputs.published).retained;
        retained
            .iter()
            .map(|(address, interface)| placeholder(inputs, address, interface.as_deref()))
            .collect()
    }

    /// Adds the UPnP request of each annotated Service to `config`, together with the port forwards that the UPnP
    /// driver has last reported. If UPnP is unavailable, each of those Services gets a warning instead.
    fn configure(&self, requested: &[(&Name, &Service)], inputs: Inputs<'_>, config: &mut Config) {
        let is_available = inputs.settings.upnp && inputs.settings.announce == Announce::Link;
        let driver_reports = inputs.published;
        let mut forwards = PortForwards::stored_in(driver_reports).clone();

        for &(name, service) in requested {
            if !is_available {
                let text =
                    "kube-vip.io/forwardUPNP has no effect; it needs enable_upnp=true and ARP mode";
                warn(config, name, ServiceCondition::new("AnnotationUnclear", text.to_owned()));
                continue;
            }

            let (lease_duration, warning) = port_forward_duration(service);
            if let Some(warning) = warning {
                warn(config, name, warning);
            }

            // This is the gateway's address that the Service's status has published so far.
            let gateway_address = self.external_address(service);
            let request = config::Upnp { lease: lease_duration, published: gateway_address };
            Arc::make_mut(&mut config.network).upnp.insert(name.clone(), request);

            // After a failover, the status also supplies the forwarded ports, until this host has asked the gateway.
            if let Some(gateway_address) = gateway_address {
                forwards.adopt_ports_from_status(name, service, gateway_address);
            }
        }

        // `data` holds one value of each type, so this replaces the stored `PortForwards`.
        Arc::make_mut(&mut config.features).data.set(forwards);
    }

    /// Finds the UPnP gateway's external address among the ingress entries of a Service's status.
    ///
    /// An annotation normally says which entry it is. The Go version of kube-vip writes none, so without it the last
    /// IPv4 address after the VIP is taken, if the Service requests UPnP.
    fn external_address(&self, service: &Service) -> Option<IpAddr> {
        let annotation = service.annotations.get(EXTERNAL_ADDRESS);
        let annotated = annotation.and_then(|text| text.parse::<IpAddr>().ok());

        // The first IPv4 address is the VIP.
        let addresses = service.ingress.iter().filter_map(Ingress::address);
        let mut candidates = addresses.filter(IpAddr::is_ipv4).skip(1);
        match annotated {
            Some(annotated) => candidates.find(|address| *address == annotated),
            None if self.is_requested(service) => candidates.last(),
            None => None,
        }
    }

    fn plan(&self, view: &View, desired: &mut Desired) {
        desired.network.upnp = plan_gateway_searches(view, &desired.dataplane.vips);
    }

    /// Adds to a Service's status the external address of its UPnP gateway, and the ports that the gateway forwards.
    /// Nothing is published while either is missing.
    fn extend_status(&self, view: &View, service: &config::Service, extras: &mut Extras) {
        let Some(upnp) = view.config.network.upnp.get(&service.name) else { return };
        // The gateway's external address is an IPv4 address, so it can lead only to an IPv4 VIP.
        if !service.vips.iter().any(IpAddr::is_ipv4) {
            return;
        }

        // All ports count as forwarded until it is known which ones are.
        let mut ports = service.ports.clone();
        if let Some(forwarded) = PortForwards::of(&view.config).ports.get(&service.name) {
            ports.retain(|port| forwarded.contains(port));
        }

        // There is no entry until the gateway has been asked, and the address in the status is kept meanwhile. An entry
        // of `None` means that the gateway has given no address.
        let address_in_status = upnp.published;
        let address =
            view.external_addresses.get(&service.name).copied().unwrap_or(address_in_status);
        extras.external = match address {
            Some(address) if !ports.is_empty() => Some((address, ports)),
            _ => None,
        };
    }

    /// The annotations that publish the UPnP gateway's address and forwarded ports. `None` removes an annotation.
    fn annotations(&self, status: &Status) -> Vec<(&'static str, Option<String>)> {
        let Some((address, ports)) = status.gateway_entry() else {
            return vec![(EXTERNAL_ADDRESS, None), (EXTERNAL_PORTS, None)];
        };

        let ports: Vec<_> =
            ports.iter().map(|port| format!("{}/{}", port.port, port.protocol)).collect();
        vec![(EXTERNAL_ADDRESS, Some(address.to_string())), (EXTERNAL_PORTS, Some(ports.join(",")))]
    }

    /// The Services whose UPnP request, external address or forwarded ports differ between the two views.
    fn changed_services<'a>(&self, old: &'a View, new: &'a View) -> Option<Vec<&'a Name>> {
        let requests = changed_keys(&old.config.network.upnp, &new.config.network.upnp);
        let addresses = changed_keys(&old.external_addresses, &new.external_addresses);
        let ports = changed_keys(
            &PortForwards::of(&old.config).ports,
            &PortForwards::of(&new.config).ports,
        );

        Some(requests.chain(addresses).chain(ports).collect())
    }
}

/// Invents a Service, with its name, whose only purpose is to keep `address` a VIP until the UPnP gateway's port
/// forwards to it are deleted. Its single port is a dummy.
fn placeholder(inputs: Inputs<'_>, address: &IpAddr, interface: Option<&str>) -> (String, Service) {
    let address = address.to_string();
    let mut annotations =
        vec![("loadbalancerIPs", address.as_str()), ("allow-reconcile-without-endpoints", "true")];
    if let Some(interface) = interface {
        annotations.push(("serviceInterface", interface));
    }

    let service = Service {
        annotations: annotations.into_iter().collect(),
        class: Some(inputs.settings.class.name.clone()),
        policy: "Cluster".into(),
        ports: vec![Port { protocol: "TCP".into(), port: 1, ..Port::default() }],
        ..Service::default()
    };

    // The dot marks it as a placeholder.
    let address_hash = tag(&address);
    (format!("retained.{address_hash:08x}"), service)
}

/// Reads how long a Service's UPnP port forwards are leased for. An invalid annotation gives the default, as in the Go
/// version of kube-vip, together with a warning. Zero is exempt from the minimum.
fn port_forward_duration(service: &Service) -> (Duration, Option<ServiceCondition>) {
    let expected = "a duration like 30m, so 1h is used";
    match parse(service, "upnp-lease-duration", expected, words::milliseconds) {
        Ok(Some(0)) => (Duration::ZERO, None),
        Ok(Some(time)) => (Duration::from_millis(time).max(MIN_LEASE), None),
        Ok(None) => (DEFAULT_LEASE, None),
        Err(warning) => (DEFAULT_LEASE, Some(warning)),
    }
}

/// For each VIP that this host serves, and that has or should have ports open on a UPnP gateway, the interface index
/// and source address with which to search for that gateway.
fn plan_gateway_searches(view: &View, vips: &Vips) -> BTreeMap<IpAddr, (u32, IpAddr)> {
    let services =
        view.config.network.upnp.keys().filter_map(|name| view.config.services.get(name));
    let requested_vips = services.flat_map(|service| &service.vips);
    let vips_with_open_ports = &PortForwards::of(&view.config).recorded;

    let mut searches = BTreeMap::new();
    for vip in requested_vips.chain(vips_with_open_ports) {
        if is_served_here(view, vips, vip)
            && let Some(link) = vips::main_link(view, vip)
        {
            // The node's own address in the VIP's subnet is preferred, because `enable_service_security` drops the
            // replies to a VIP.
            let node_net = link.addresses.iter().find(|net| is_network(net) && net.contains(vip));
            let source = node_net.map_or(*vip, IpNet::addr);
            searches.insert(*vip, (link.index, source));
        }
    }
    searches
}

/// Whether this host owns a VIP, and is ready to receive its traffic.
fn is_served_here(view: &View, vips: &Vips, vip: &IpAddr) -> bool {
    let Some(planned) = vips.get(vip) else { return false };
    let is_owner = planned.grant.is_some();
    let is_on_interface = planned.held;

    // The VIP must be on its interface, unless it is left off on purpose. Among very many VIPs, the eBPF programs serve
    // some without that.
    is_owner && (is_on_interface || is_unassigned(view, vip))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leases_are_go_durations() {
        for (text, seconds, warns) in
            [("1h30m", 5400, false), ("0", 0, false), ("1ms", 10, false), ("-1h", 3600, true)]
        {
            let annotations = [("upnp-lease-duration", text)].into_iter().collect();
            let (lease, warning) =
                port_forward_duration(&Service { annotations, ..Service::default() });
            assert_eq!((lease, warning.is_some()), (Duration::from_secs(seconds), warns), "{text}");
        }
    }
}
