//! The optional features. Each is a folder that implements [`Feature`]; its pure part is in the plan crate.

mod datapath;
pub mod dhcp;
pub mod egress;
mod events;
mod follow_pods;
mod interface;
pub mod mirror;
mod pod_redirects;
mod pools;
mod slow_start;
pub mod sublinks;
pub mod upnp;
mod vip_routes;
pub mod wireguard;

use std::collections::BTreeMap;

use anyhow::Result;
use tokio::sync::watch;

use self::interface::Registration;
pub(crate) use self::interface::{Applied, ClusterAccess, Feature, Gauge, PoolInputs, Startup};

macro_rules! registrations {
    ($($group:ident: [$($name:ident),*]),*) => { &[$($($name::REGISTRATION),*),*] };
}

pub(crate) const ALL: &[Registration] = kube_vip_plan::all_features!(registrations);

pub(crate) fn start(mut startup: Startup<'_>) -> Result<Vec<Box<dyn Feature>>> {
    let mut features = Vec::new();
    for registration in ALL {
        if let Some(feature) = (registration.start)(&mut startup)? {
            features.push(feature);
        }
    }
    Ok(features)
}

/// Stores the value, but notifies the receivers only if it differs from the old one. Returns whether it does.
fn send_if_changed<T: PartialEq>(sender: &watch::Sender<T>, new: T) -> bool {
    sender.send_if_modified(|value| {
        let old = std::mem::replace(value, new);
        old != *value
    })
}

fn insert_or_remove<T>(map: &mut BTreeMap<String, T>, key: String, value: Option<T>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}
