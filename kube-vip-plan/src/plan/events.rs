//! Which Kubernetes Services this host has something to tell of: those that it owns, and those that are nobody's
//! and that it speaks for.

use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_base::CowMap;
use kube_vip_kubernetes::services::Name;

use super::reporter::{speaks_for, speaks_for_all};
use super::vips::{Vips, is_owned};
use crate::config::Service;
use crate::view::View;

pub(super) fn plan(view: &View, vips: &Vips) -> CowMap<Name, Arc<Service>> {
    let services = view.config.services.values();
    let news = services.filter(|it| tells(view, vips, it));
    news.map(|it| (it.name.clone(), Arc::clone(it))).collect()
}

pub(super) fn tells(view: &View, vips: &Vips, service: &Service) -> bool {
    let is_here = |vip: &IpAddr| view.config.interface_of(vip).is_some();
    let is_nobodys = || !service.vips.iter().any(is_here) && !service.troubles.is_empty();
    service.vips.iter().any(|vip| is_owned(vips, vip))
        || speaks_for_all(view, service)
        || is_nobodys() && speaks_for(view, service)
}
