//! Keeps a served Service where it is when an edit of its interface, VLAN, DHCP, node or egress annotations is
//! unusable.
//!
//! Defaults could expose it on a network or node that the annotation was meant to avoid, so it keeps the previous
//! values. Only a running agent knows those.

use std::collections::BTreeMap;
use std::sync::Arc;

use kube_vip_base::Change;
use kube_vip_kubernetes::services::{Name, Service, Services};

use super::claims::interfaces;
use super::{addresses, link_addresses, network, pools};
use crate::config::{ServiceCondition, VipInterface};
use crate::plan::egress;
use crate::sources::links::Links;
use crate::sources::preflight::{missing_interface, primary_name};

/// The annotations with which a mistake would end the Service.
const ANNOTATIONS: [&str; 15] = [
    "egress",
    "egress-allowed-networks",
    "egress-denied-networks",
    "egress-destination-ports",
    "egress-ipv6",
    "egress-source-ports",
    "egress-strict",
    "hwaddr",
    "loadbalancerHostname",
    "macvlanName",
    "nodes",
    "requestedIP",
    "rp_filter",
    "serviceInterface",
    "serviceVLAN",
];

#[derive(Default)]
pub(super) struct MistakenEdits {
    /// All Services, as of the last evaluation.
    last_services: Services,
    /// The edited Services as they were before the mistake.
    previous: BTreeMap<Name, Arc<Service>>,
}

/// What an edit must fit.
pub(super) struct Interfaces<'a> {
    pub(super) links: &'a Links,
    pub(super) allowed: Option<&'a [String]>,
}

impl MistakenEdits {
    /// Remembers the previous version of each served Service in which one of the [`ANNOTATIONS`] has been edited since
    /// the last call. After several edits, the oldest version is kept.
    fn record_edits(&mut self, services: &Services) {
        for Change { key: name, old, new } in self.last_services.changes(services) {
            let Some((old, new)) = old.zip(new) else { continue };
            let is_edited =
                ANNOTATIONS.iter().any(|key| old.annotations.get(key) != new.annotations.get(key));
            let is_served = !new.ingress.is_empty();
            if is_edited && is_served {
                self.previous.entry(name.clone()).or_insert_with(|| Arc::clone(old));
            }
        }

        self.last_services = services.clone();
    }

    /// Undoes the edits that have made a served Service's annotations unusable, so that a typo does not take it
    /// offline. This covers the annotations that choose its interface, VLAN, DHCP settings, nodes and egress.
    ///
    /// Changes only the agent's copy in `services`, and returns a warning for each.
    pub(super) fn revert(
        &mut self,
        services: &mut Services,
        interfaces: &Interfaces<'_>,
    ) -> Vec<(Name, ServiceCondition)> {
        self.record_edits(services);

        let mut warnings = Vec::new();
        // `self.previous` is emptied here. It gets a version back only if that repairs a mistake in the current one.
        for (name, previous) in std::mem::take(&mut self.previous) {
            let Some(service) = services.get(&name) else { continue };
            let was_recreated = service.uid != previous.uid;
            if was_recreated {
                continue;
            }
            let Err(mut mistake) = check_annotations(&name, service, interfaces) else { continue };

            let reverted = with_annotations_of(&previous, service);
            if check_annotations(&name, &reverted, interfaces).is_err() {
                continue;
            }

            mistake.text.push_str(" (the previous value applies until the agent restarts)");
            warnings.push((name.clone(), mistake));
            services.insert(name.clone(), Arc::new(reverted));
            self.previous.insert(name, previous);
        }
        warnings
    }
}

/// Returns a copy of `service` in which the [`ANNOTATIONS`] have their `previous` values. One that was absent becomes
/// empty.
fn with_annotations_of(previous: &Service, service: &Service) -> Service {
    let mut reverted = service.clone();
    for key in ANNOTATIONS {
        let value = previous.annotations.get(key);
        if value != service.annotations.get(key) {
            reverted.annotations.extend([(key, value.unwrap_or_default())]);
        }
    }
    reverted
}

/// Fails if the Service's egress, DHCP, node, VLAN or interface annotations are unusable on this host.
fn check_annotations(
    name: &Name,
    service: &Service,
    host: &Interfaces<'_>,
) -> Result<(), ServiceCondition> {
    egress::check_annotations(service)?;
    network::request::dhcp(name, service)?;
    let mut ignored_warnings = Vec::new();
    pools::annotations::node_rule(service, &mut ignored_warnings)?;

    if let Some((link, vlan)) = network::request::vlan(service)? {
        interfaces::check_name(&link, host.allowed)?;
        return check_interface_exists(&vlan.parent, service, host.links);
    }

    let requested = service.annotations.get("serviceInterface").and_then(VipInterface::read);
    if let Some(VipInterface::Named(link)) = requested {
        interfaces::check_name(&link, host.allowed)?;
        return check_interface_exists(&link, service, host.links);
    }
    Ok(())
}

/// Fails if this node is on the subnet of one of a Service's addresses, but lacks the `interface` that the Service
/// requests. On a node outside that subnet the absence is no mistake, because other nodes may have the interface.
fn check_interface_exists(
    interface: &str,
    service: &Service,
    links: &Links,
) -> Result<(), ServiceCondition> {
    if links.contains_key(interface) || primary_name(interface, links).is_some() {
        return Ok(());
    }

    for subnet in link_addresses::subnets(links) {
        if addresses::ips_in_status(service).any(|vip| subnet.contains(&vip)) {
            let why = missing_interface(interface, links);
            return Err(ServiceCondition::new("InterfaceRefused", why));
        }
    }
    Ok(())
}
