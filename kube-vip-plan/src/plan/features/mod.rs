//! The pure parts of the optional features.

pub mod annotation;
mod datapath;
mod dhcp;
pub mod egress;
mod mirror;
pub mod pod_redirects;
pub mod slow_start;
pub(super) mod sublinks;
pub mod upnp;
pub mod vip_routes;
pub mod wireguard;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_config::settings;
use kube_vip_types::services::{Name, Service, Services};

use super::{Desired, Extras, Status};
use crate::config::{self, Config, FeatureData, ServiceCondition};
use crate::view::View;

/// Passes the module names of all features to a macro. They build in reverse order, and otherwise act in this one. Each
/// has a `REGISTRATION` in the agent, and those that are `planned` also have a `Planner` here.
#[macro_export]
macro_rules! all_features {
    ($register:ident) => {
        $register! {
            planned: [sublinks, wireguard, mirror, egress, dhcp, upnp, datapath],
            others: [pools, vip_routes, slow_start, pod_redirects, follow_pods, node_protection]
        }
    };
}

macro_rules! planners {
    (planned: [$($name:ident),*], others: $others:tt) => { &[$(&$name::Planner),*] };
}

pub(super) const ALL: &[&dyn Feature] = all_features!(planners);

/// What features read to complete the configuration.
#[derive(Clone, Copy)]
pub struct Inputs<'a> {
    pub settings: &'a settings::Services,
    /// What the features' drivers have published.
    pub published: &'a FeatureData,
    /// The addresses of the control planes' nodes, and their VIPs.
    pub control_planes: &'a [IpAddr],
    /// The address at which Pods reach the API server.
    pub api_server: Option<IpAddr>,
}

pub(super) trait Feature {
    /// Whether the Service asks for this feature, and so is passed to [`Self::configure`]. A request counts even if its
    /// annotation is invalid, so that the feature can warn of that.
    fn is_requested(&self, _: &Service) -> bool {
        false
    }

    /// Whether the Service needs its addresses even if it has no port.
    fn needs_no_port(&self, _: &Service) -> bool {
        false
    }

    /// Returns made-up Services, each with its name, for addresses that the feature needs as VIPs although no real
    /// Service has them. Those addresses then get an owner like any other.
    fn placeholders(&self, _: Inputs<'_>) -> Vec<(String, Service)> {
        Vec::new()
    }

    /// Adds to the configuration, without visiting all its Services. `requested` has this agent's, also those that got
    /// no address.
    fn configure(&self, _requested: &[(&Name, &Service)], _: Inputs<'_>, _: &mut Config) {}

    /// An address that the feature has added to the Service's status, and that must never become a VIP.
    fn external_address(&self, _: &Service) -> Option<IpAddr> {
        None
    }

    /// Adds its part to an otherwise complete plan. This runs for every plan, so it must not visit all Services.
    fn plan(&self, _: &View, _: &mut Desired) {}

    fn extend_status(&self, _: &View, _: &config::Service, _: &mut Extras) {}

    /// The annotations to write to a Service together with its status. A value of `None` removes the annotation.
    fn annotations(&self, _: &Status) -> Vec<(&'static str, Option<String>)> {
        Vec::new()
    }

    /// The Services whose status must be planned again, because this feature's inputs differ between the two views.
    /// `None` asks for a full plan instead.
    fn changed_services<'a>(&self, _old: &'a View, _new: &'a View) -> Option<Vec<&'a Name>> {
        Some(Vec::new())
    }

    /// Whether its plan changes with a Service's endpoints.
    fn depends_on_endpoints(&self, _: &View) -> bool {
        false
    }
}

pub fn is_requested(service: &Service) -> bool {
    ALL.iter().any(|feature| feature.is_requested(service))
}

pub fn needs_no_port(service: &Service) -> bool {
    ALL.iter().any(|feature| feature.needs_no_port(service))
}

/// Returns the made-up Services of all features, each with its name. A feature uses them for addresses that it needs as
/// VIPs although no real Service has them.
pub fn placeholders(inputs: Inputs<'_>) -> impl Iterator<Item = (String, Service)> {
    ALL.iter().flat_map(move |feature| feature.placeholders(inputs))
}

/// Whether this is one of the [`placeholders`]. No real Service has a dot in its name.
pub fn is_placeholder(name: &Name) -> bool {
    name.name.contains('.')
}

/// Lets each optional feature add its settings to `config`, passing it the Services that request it.
///
/// `services` must include every Service that [requests](is_requested) a feature.
pub fn configure(services: &Services, inputs: Inputs<'_>, config: &mut Config) {
    for feature in ALL {
        let mut requested = Vec::new();
        for (name, service) in services.iter() {
            if config.services.contains_key(name) && feature.is_requested(service) {
                requested.push((name, &**service));
            }
        }

        feature.configure(&requested, inputs, config);
    }
}

pub fn external_address(service: &Service) -> Option<IpAddr> {
    ALL.iter().find_map(|feature| feature.external_address(service))
}

/// Reports a problem in a Service's events and in `status`.
fn warn(config: &mut Config, name: &Name, warning: ServiceCondition) {
    if let Some(service) = config.services.get_mut(name) {
        Arc::make_mut(service).troubles.push(warning);
    }
}

/// The keys that were added, removed or given another value.
fn changed_keys<'a, V: PartialEq>(
    old: &'a BTreeMap<Name, V>,
    new: &'a BTreeMap<Name, V>,
) -> impl Iterator<Item = &'a Name> {
    let changed =
        new.iter().filter(|(name, value)| old.get(name) != Some(value)).map(|(name, _)| name);
    let removed = old.keys().filter(|name| !new.contains_key(name));
    changed.chain(removed)
}
