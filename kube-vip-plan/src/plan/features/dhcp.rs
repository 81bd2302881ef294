//! Plans the annotations of Services with a leased address. Clients are planned with their links, in `sublinks`.

use kube_vip_kubernetes::services::Name;

use super::{Feature, changed_keys};
use crate::config::Service;
use crate::plan::{Extras, Status};
use crate::view::View;

pub(super) struct Planner;

impl Feature for Planner {
    fn extend_status(&self, view: &View, service: &Service, extras: &mut Extras) {
        extras.annotations.extend(
            view.config.network.annotations.get(&service.name).into_iter().flatten().cloned(),
        );
    }

    fn annotations(&self, status: &Status) -> Vec<(&'static str, Option<String>)> {
        let all = status.extras.iter().flat_map(|extras| &extras.annotations);
        all.map(|(name, value)| (*name, Some(value.clone()))).collect()
    }

    fn changed_services<'a>(&self, old: &'a View, new: &'a View) -> Option<Vec<&'a Name>> {
        Some(
            changed_keys(&old.config.network.annotations, &new.config.network.annotations)
                .collect(),
        )
    }
}
