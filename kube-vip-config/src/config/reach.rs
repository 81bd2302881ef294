//! Where an address is announced, beyond its one interface and its host routes.

use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use kube_vip_base::CowMap;

use super::{Config, FeatureOptions, Route};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Reach {
    /// The other interfaces on which its owner answers.
    pub interfaces: Vec<String>,
    /// The shorter prefixes that this node announces for it.
    pub aggregates: Vec<(IpNet, Route)>,
}

/// Has only the addresses whose reach is not the default.
pub type Reaches = CowMap<IpAddr, Arc<Reach>>;

impl FeatureOptions {
    pub fn reaches(&self) -> Reaches {
        self.data.get().cloned().unwrap_or_default()
    }

    pub fn set_reaches(&mut self, reaches: Reaches) {
        self.data.set(reaches);
    }
}

impl Config {
    pub fn reach_of(&self, address: &IpAddr) -> &Reach {
        static DEFAULT: Reach = Reach { interfaces: Vec::new(), aggregates: Vec::new() };
        let reach = self.features.data.get::<Reaches>().and_then(|all| all.get(address));
        reach.map_or(&DEFAULT, Arc::as_ref)
    }

    /// Whether a pool's rules leave this node no router for an address.
    pub fn lacks_router_for(&self, address: &IpAddr) -> bool {
        self.routes_of(address).is_some_and(<[_]>::is_empty)
            && self.reach_of(address).aggregates.is_empty()
    }

    /// Whether an address that is on a link also has routes from nodes that do not own it.
    pub fn is_also_anycast(&self, address: &IpAddr) -> bool {
        self.routes_of(address).is_some()
            && self.vips.get(address).is_some_and(|vip| !vip.is_routed() && !vip.egress)
    }
}
