//! What Kubernetes Services should say whose addresses this host owns, or owned last.

use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_base::{CowMap, Symbol};
use kube_vip_kubernetes::services::{Ingress, Name, Wanted};

use super::speaker::{speaks_for, speaks_for_all};
use super::vips::{Vips, is_owned};
use crate::config::Service;
use crate::view::View;

/// What a Service should say.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// It.
    pub service: Arc<Service>,
    /// Clients find it at its addresses. Otherwise only what is true stays.
    pub served: bool,
    /// This host's id, where it is the one that answers.
    pub host: Option<Symbol>,
}

impl Wanted for Status {
    fn name(&self) -> &Name {
        &self.service.name
    }

    fn host(&self) -> Option<Symbol> {
        self.host
    }

    fn ingress(&self) -> Vec<Ingress> {
        let Service { vips, ports, true_status, .. } = &*self.service;
        if !self.served {
            return true_status.clone().unwrap_or_default();
        }
        let place = |vip: &IpAddr| Ingress { place: vip.to_string().into(), ports: ports.clone() };
        vips.iter().map(place).collect()
    }
}

pub(super) fn plan(view: &View, vips: &Vips) -> CowMap<Name, Status> {
    let services = view.config.services.values();
    services.filter_map(|it| Some((it.name.clone(), of(view, vips, it)?))).collect()
}

/// What one Service should say, where that is for this host to tell.
pub(super) fn of(view: &View, vips: &Vips, service: &Arc<Service>) -> Option<Status> {
    let is_here = service.vips.iter().any(|vip| is_owned(vips, vip));
    let is_cleared = || service.true_status.is_some() && speaks_for(view, service);
    let host = || is_here.then(|| Symbol::from(&view.config.local_peer.id));
    let served = is_here || speaks_for_all(view, service);
    (served || is_cleared()).then(|| Status { service: Arc::clone(service), served, host: host() })
}
