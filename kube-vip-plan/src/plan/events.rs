//! Selects the Services for which this host emits events: those it owns, and unowned ones for which it is the
//! reporter.

use std::sync::Arc;

use kube_vip_base::CowMap;
use kube_vip_types::services::Name;

use super::reporter::{is_anycast_reporter, is_reporter};
use super::vips::{Vips, is_owned};
use crate::config::Service;
use crate::view::View;

/// The Services whose Kubernetes events this host emits, by name.
pub(super) fn plan(view: &View, vips: &Vips) -> CowMap<Name, Arc<Service>> {
    let services = view.config.services.values();
    let event_services = services.filter(|service| emits_events(view, vips, service));
    event_services.map(|service| (service.name.clone(), Arc::clone(service))).collect()
}

/// Whether this host emits the Kubernetes events of a Service.
///
/// The owner of any of its VIPs does. A Service has no single owner if it is anycast, or if none of its VIPs has an
/// interface. One chosen host, the reporter, then emits them; in the latter case only if there are problems to report.
pub(super) fn emits_events(view: &View, vips: &Vips, service: &Service) -> bool {
    if service.vips.iter().any(|vip| is_owned(vips, vip)) || is_anycast_reporter(view, service) {
        return true;
    }

    let has_interface = service.vips.iter().any(|vip| view.config.interface_of(vip).is_some());
    !has_interface && !service.troubles.is_empty() && is_reporter(view, service)
}
