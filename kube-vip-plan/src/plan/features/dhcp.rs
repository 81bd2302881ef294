//! Plans the annotations of Services with a leased address. Clients are planned with their links, in `sublinks`.

use kube_vip_types::services::Name;

use super::{Feature, changed_keys};
use crate::config::Service;
use crate::plan::{Extras, Status};
use crate::view::View;

pub(super) struct Planner;

impl Feature for Planner {
    fn extend_status(&self, view: &View, service: &Service, extras: &mut Extras) {
        if let Some(annotations) = view.config.network.annotations.get(&service.name) {
            extras.annotations.extend_from_slice(annotations);
        }
    }

    fn annotations(&self, status: &Status) -> Vec<(&'static str, Option<String>)> {
        let Some(extras) = &status.extras else { return Vec::new() };
        extras.annotations.iter().map(|(name, value)| (*name, Some(value.clone()))).collect()
    }

    fn changed_services<'a>(&self, old: &'a View, new: &'a View) -> Option<Vec<&'a Name>> {
        let names = changed_keys(&old.config.network.annotations, &new.config.network.annotations);
        Some(names.collect())
    }
}
