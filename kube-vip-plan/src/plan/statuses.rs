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
    pub(super) fn external(&self) -> Option<&(IpAddr, Vec<IngressPort>)> {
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

    fn ingress(&self) -> Vec<Ingress> {
        let Service { vips, ports, true_status, .. } = &*self.service;
        if !self.served {
            return true_status.clone().unwrap_or_default();
        }

        let all = vips.iter().map(|vip| (*vip, ports.clone())).chain(self.external().cloned());
        all.map(|(address, ports)| Ingress { place: address.to_string().into(), ports }).collect()
    }

    fn is_proxied(&self, entry: &Ingress) -> bool {
        self.external().is_some_and(|(address, _)| entry.address() == Some(*address))
    }

    fn annotations(&self) -> Vec<(&'static str, Option<String>)> {
        features::ALL.iter().flat_map(|feature| feature.annotations(self)).collect()
    }
}

pub(super) fn plan(view: &View, vips: &Vips) -> CowMap<Name, Status> {
    let statuses = view.config.services.values().filter_map(|service| {
        let status = of(view, vips, service)?;
        Some((service.name.clone(), status))
    });
    statuses.collect()
}

/// A Service's desired status, if this host is responsible for writing it.
pub(super) fn of(view: &View, vips: &Vips, service: &Arc<Service>) -> Option<Status> {
    let is_here = service.vips.iter().any(|vip| is_owned(vips, vip));
    let served = is_here || is_anycast_reporter(view, service);
    let is_responsible = served || (service.true_status.is_some() && is_reporter(view, service));
    if !is_responsible {
        return None;
    }

    let has_address =
        served || service.true_status.as_ref().is_some_and(|ingress| !ingress.is_empty());
    Some(Status {
        service: Arc::clone(service),
        served,
        host: is_here.then(|| Symbol::from(&view.config.local_peer.id)),
        extras: if has_address { extras(view, service) } else { None },
    })
}

fn extras(view: &View, service: &Service) -> Option<Arc<Extras>> {
    let mut extras = Extras { annotations: Vec::new(), external: None };
    for feature in features::ALL {
        feature.extend_status(view, service, &mut extras);
    }

    if extras.external.is_none() && extras.annotations.is_empty() {
        return None;
    }
    Some(Arc::new(extras))
}

/// Why the address of a Service with policy Local does not follow its Pods, if another Service is the cause.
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
