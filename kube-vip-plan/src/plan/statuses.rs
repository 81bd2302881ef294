//! Plans the statuses of Services whose VIPs this host owns, and of unserved ones for which it is the reporter.

use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_base::{CowMap, Symbol};
use kube_vip_types::services::{Ingress, IngressPort, Name, Wanted};

use super::features;
use super::reporter::{is_anycast_reporter, is_reporter};
use super::vips::{Vips, is_owned};
use crate::config::{Config, Service};
use crate::view::View;

/// The desired status of a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    pub service: Arc<Service>,
    /// Publish the Service's VIPs. If false, write [`Service::true_status`].
    pub served: bool,
    /// This host's id, if it owns one of the VIPs.
    pub host: Option<Symbol>,
    /// The results of features, which few Services have.
    pub extras: Option<Arc<Extras>>,
}

/// A Service's results from optional features.
#[derive(Debug, PartialEq, Eq)]
pub struct Extras {
    pub(super) annotations: Vec<(&'static str, String)>,
    /// A gateway's address, and the ports that it forwards.
    pub(super) external: Option<(IpAddr, Vec<IngressPort>)>,
}

impl Status {
    /// The external address of the Service's UPnP gateway, with the ports that it forwards. Returns `None` if there is
    /// none, or if it equals one of the VIPs, which the status lists already.
    pub(super) fn gateway_entry(&self) -> Option<&(IpAddr, Vec<IngressPort>)> {
        let extras = self.extras.as_ref()?;
        extras.external.as_ref().filter(|(address, _)| !self.service.vips.contains(address))
    }
}

impl Wanted for Status {
    fn name(&self) -> &Name {
        &self.service.name
    }

    fn uid(&self) -> Option<&str> {
        Some(&self.service.uid)
    }

    fn host(&self) -> Option<Symbol> {
        self.host
    }

    /// The entries for `status.loadBalancer.ingress`. A served Service gets its VIPs, followed by the external address
    /// of its UPnP gateway, if any.
    ///
    /// A Service that is not served may have an outdated status. The configuration then has its corrected entries.
    fn ingress(&self) -> Vec<Ingress> {
        let Service { vips, ports, true_status: corrected_ingress, .. } = &*self.service;
        if !self.served {
            return corrected_ingress.clone().unwrap_or_default();
        }

        // An entry's `place` is its IP address or host name.
        let of_vips = vips.iter().map(|vip| (*vip, ports.clone()));
        let entries = of_vips.chain(self.gateway_entry().cloned());
        entries
            .map(|(address, ports)| Ingress { place: address.to_string().into(), ports })
            .collect()
    }

    /// Whether the entry is the external address of a UPnP gateway. The gateway passes that traffic on to the VIP, so
    /// the service proxy must not capture it.
    fn is_proxied(&self, entry: &Ingress) -> bool {
        self.gateway_entry().is_some_and(|(address, _)| entry.address() == Some(*address))
    }

    fn annotations(&self) -> Vec<(&'static str, Option<String>)> {
        features::ALL.iter().flat_map(|feature| feature.annotations(self)).collect()
    }
}

/// The desired status of each Service whose status this host must write, by name.
pub(super) fn plan(view: &View, vips: &Vips) -> CowMap<Name, Status> {
    let statuses = view.config.services.values().filter_map(|service| {
        let status = plan_one(view, vips, service)?;
        Some((service.name.clone(), status))
    });
    statuses.collect()
}

/// A Service's desired status; `None` if another host must write it.
///
/// The owner of one of its VIPs writes it. For a Service that all hosts announce, or that none serves, one host is
/// chosen to do so: the reporter.
pub(super) fn plan_one(view: &View, vips: &Vips, service: &Arc<Service>) -> Option<Status> {
    let owns_vip = service.vips.iter().any(|vip| is_owned(vips, vip));
    // An anycast Service has no owner, since all hosts announce it. So its reporter is the one that publishes its VIPs.
    let publishes_vips = owns_vip || is_anycast_reporter(view, service);

    // A Service that is not served may have an outdated status. This is `None` if the status is right already.
    let corrected_ingress = service.true_status.as_ref();
    let must_write = publishes_vips || (corrected_ingress.is_some() && is_reporter(view, service));
    if !must_write {
        return None;
    }

    let has_address =
        publishes_vips || corrected_ingress.is_some_and(|ingress| !ingress.is_empty());
    Some(Status {
        service: Arc::clone(service),
        served: publishes_vips,
        host: owns_vip.then(|| Symbol::from(&view.config.local_peer.id)),
        // What features such as DHCP and UPnP add to the status.
        extras: if has_address { feature_results(view, service) } else { None },
    })
}

/// Collects what optional features, such as DHCP and UPnP, add to a Service's status: annotations and an external
/// address. Returns `None` if they add nothing.
fn feature_results(view: &View, service: &Service) -> Option<Arc<Extras>> {
    let mut extras = Extras { annotations: Vec::new(), external: None };
    for feature in features::ALL {
        feature.extend_status(view, service, &mut extras);
    }

    if extras.external.is_none() && extras.annotations.is_empty() {
        return None;
    }
    Some(Arc::new(extras))
}

/// Builds the warning for a Service with `externalTrafficPolicy: Local` whose VIP cannot move to its Pods' node,
/// because another Service shares the address. Returns `None` if no other Service does.
pub fn shared_address(config: &Config, name: &Name) -> Option<String> {
    let vips = &config.services.get(name)?.vips;
    let mut others = config.services.values().filter(|service| service.name != *name);
    let other = others.find(|service| service.vips.iter().any(|vip| vips.contains(vip)))?;

    Some(format!(
        "policy Local drops the traffic, because the address is shared with {} and its owner has no Pod of this \
         Service; use policy Cluster, another address, or the same node for both",
        other.name
    ))
}
