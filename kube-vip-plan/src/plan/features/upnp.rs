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
        Self::find(&config.features.data)
    }

    fn find(data: &FeatureData) -> &Self {
        static NONE: PortForwards = PortForwards {
            recorded: BTreeSet::new(),
            retained: BTreeMap::new(),
            ports: BTreeMap::new(),
        };
        data.get().unwrap_or(&NONE)
    }
}

pub(super) struct Planner;

impl Feature for Planner {
    fn is_requested(&self, service: &Service) -> bool {
        service.annotations.is_on("forwardUPNP")
    }

    fn placeholders(&self, inputs: Inputs<'_>) -> Vec<(String, Service)> {
        let retained = &PortForwards::find(inputs.published).retained;
        retained
            .iter()
            .map(|(address, interface)| placeholder(inputs, address, interface.as_deref()))
            .collect()
    }

    fn configure(&self, requested: &[(&Name, &Service)], inputs: Inputs<'_>, config: &mut Config) {
        let mut forwards = PortForwards::find(inputs.published).clone();
        for &(name, service) in requested {
            if !inputs.settings.upnp || inputs.settings.announce != Announce::Link {
                let text =
                    "kube-vip.io/forwardUPNP has no effect; it needs enable_upnp=true and ARP mode";
                warn(config, name, ServiceCondition::new("AnnotationUnclear", text.to_owned()));
                continue;
            }

            let (lease, warning) = lease(service);
            if let Some(warning) = warning {
                warn(config, name, warning);
            }

            let published = self.external_address(service);
            let request = config::Upnp { lease, published };
            Arc::make_mut(&mut config.network).upnp.insert(name.clone(), request);

            // A new owner keeps the ports in the status until it has asked the gateway.
            if published.is_some()
                && let Some(entry) =
                    service.ingress.iter().find(|entry| entry.address() == published)
            {
                forwards.ports.entry(name.clone()).or_insert_with(|| entry.ports.clone());
            }
        }

        Arc::make_mut(&mut config.features).data.set(forwards);
    }

    /// Finds the gateway's address in the Service's status. Go kube-vip writes no annotation for it.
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
        desired.network.upnp = searches(view, &desired.dataplane.vips);
    }

    fn extend_status(&self, view: &View, service: &config::Service, extras: &mut Extras) {
        let Some(upnp) = view.config.network.upnp.get(&service.name) else { return };
        if !service.vips.iter().any(IpAddr::is_ipv4) {
            return;
        }

        let mut ports = service.ports.clone();
        if let Some(mapped) = PortForwards::of(&view.config).ports.get(&service.name) {
            ports.retain(|port| mapped.contains(port));
        }

        // The address in the status stands until the gateway has been asked.
        let gateway_answer = view.external_addresses.get(&service.name).copied();
        let address = gateway_answer.unwrap_or(upnp.published);
        extras.external = match address {
            Some(address) if !ports.is_empty() => Some((address, ports)),
            _ => None,
        };
    }

    fn annotations(&self, status: &Status) -> Vec<(&'static str, Option<String>)> {
        let Some((address, ports)) = status.external() else {
            return vec![(EXTERNAL_ADDRESS, None), (EXTERNAL_PORTS, None)];
        };

        let ports: Vec<_> =
            ports.iter().map(|port| format!("{}/{}", port.port, port.protocol)).collect();
        vec![(EXTERNAL_ADDRESS, Some(address.to_string())), (EXTERNAL_PORTS, Some(ports.join(",")))]
    }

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

/// The name and definition of a Service that keeps a retained address.
fn placeholder(inputs: Inputs<'_>, address: &IpAddr, interface: Option<&str>) -> (String, Service) {
    let address = address.to_string();
    let annotations =
        [("loadbalancerIPs", &*address), ("allow-reconcile-without-endpoints", "true")];
    let interface = interface.map(|name| ("serviceInterface", name));

    let service = Service {
        annotations: annotations.into_iter().chain(interface).collect(),
        class: Some(inputs.settings.class.name.clone()),
        policy: "Cluster".into(),
        ports: vec![Port { protocol: "TCP".into(), port: 1, ..Port::default() }],
        ..Service::default()
    };

    // No real Service has a dot in its name.
    (format!("retained.{:08x}", tag(&address)), service)
}

/// As in Go kube-vip, an invalid duration gives the default.
fn lease(service: &Service) -> (Duration, Option<ServiceCondition>) {
    let expected = "a duration like 30m, so 1h is used";
    match parse(service, "upnp-lease-duration", expected, words::milliseconds) {
        Ok(Some(0)) => (Duration::ZERO, None),
        Ok(Some(time)) => (Duration::from_millis(time).max(MIN_LEASE), None),
        Ok(None) => (DEFAULT_LEASE, None),
        Err(warning) => (DEFAULT_LEASE, Some(warning)),
    }
}

/// For each VIP with UPnP that this host serves, the interface index and source address of its gateway searches.
///
/// Searches use the node's own address if it has one there, because `enable_service_security` drops replies to a VIP.
fn searches(view: &View, vips: &Vips) -> BTreeMap<IpAddr, (u32, IpAddr)> {
    let services =
        view.config.network.upnp.keys().filter_map(|name| view.config.services.get(name));
    let requested = services.flat_map(|service| &service.vips);
    let recorded = &PortForwards::of(&view.config).recorded;

    let mut searches = BTreeMap::new();
    for vip in requested.chain(recorded) {
        let Some(planned) = vips.get(vip) else { continue };
        let is_served = planned.grant.is_some() && (planned.held || is_unassigned(view, vip));

        if is_served && let Some(link) = vips::link(view, vip) {
            let own = link.addresses.iter().find(|net| is_network(net) && net.contains(vip));
            let source = own.map_or(*vip, IpNet::addr);
            searches.insert(*vip, (link.index, source));
        }
    }
    searches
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
            let (lease, warning) = lease(&Service { annotations, ..Service::default() });
            assert_eq!((lease, warning.is_some()), (Duration::from_secs(seconds), warns), "{text}");
        }
    }
}
