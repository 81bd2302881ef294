//! The optional features. Each is a folder that implements [`Feature`]; its pure part is in the plan crate.

mod datapath;
pub(crate) mod dhcp;
pub(crate) mod egress;
mod events;
mod follow_pods;
mod interface;
pub(crate) mod mirror;
mod node_protection;
mod pod_redirects;
mod pools;
mod slow_start;
pub(crate) mod sublinks;
pub(crate) mod upnp;
mod vip_routes;
pub(crate) mod wireguard;

use anyhow::Result;

use self::interface::Registration;
pub(crate) use self::interface::{Applied, ClusterAccess, Feature, Gauge, PoolInputs, Startup};

macro_rules! registrations {
    ($($group:ident: [$($name:ident),*]),*) => { &[$($($name::REGISTRATION),*),*] };
}

pub(crate) const ALL: &[Registration] = kube_vip_plan::all_features!(registrations);

/// Starts all optional features, and returns those that this agent can use.
pub(crate) fn start(mut startup: Startup<'_>) -> Result<Vec<Box<dyn Feature>>> {
    let mut features = Vec::new();
    for registration in ALL {
        if let Some(feature) = (registration.start)(&mut startup)? {
            features.push(feature);
        }
    }
    Ok(features)
}
