//! Selects the Services for which this host emits events: those it owns, and unowned ones for which it is the
//! reporter.

use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_base::CowMap;
use kube_vip_kubernetes::services::Name;

use super::reporter::{is_anycast_reporter, is_reporter};
use super::vips::{Vips, is_owned};
use crate::config::Service;
use crate::view::View;

pub(super) fn plan(view: &View, vips: &Vips) -> CowMap<Name, Arc<Service>> {
    let services = view.config.services.values();
    let event_services = services.filter(|it| emits_events(view, vips, it));
    event_services.map(|it| (it.name.clone(), Arc::clone(it))).collect()
}

pub(super) fn emits_events(view: &View, vips: &Vips, service: &Service) -> bool {
    let is_here = |vip: &IpAddr| view.config.interface_of(vip).is_some();
    let is_unowned = || !service.vips.iter().any(is_here) && !service.troubles.is_empty();
    service.vips.iter().any(|vip| is_owned(vips, vip))
        || is_anycast_reporter(view, service)
        || is_unowned() && is_reporter(view, service)
}
