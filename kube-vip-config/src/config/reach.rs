//! Where an address is announced, beyond its one interface and its host routes.

use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use kube_vip_base::CowMap;

use super::{Config, FeatureOptions, Route};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reach {
    /// The other interfaces on which its owner answers.
    pub interfaces: Vec<String>,
    /// The shorter prefixes that this node announces for it.
    pub aggregates: Vec<(IpNet, Route)>,
}

/// Has only the addresses whose reach is not the default.
pub type Reaches = CowMap<IpAddr, Arc<Reach>>;

impl FeatureOptions {
    /// Returns each address's [`Reach`]: the further interfaces on which it is answered, and the aggregate routes that
    /// cover it. Addresses with neither are left out.
    pub fn reaches(&self) -> Reaches {
        self.data.get().cloned().unwrap_or_default()
    }

    /// Sets each address's [`Reach`]: the further interfaces on which it is answered, and the aggregate routes that
    /// cover it. Addresses with neither need no entry.
    pub fn set_reaches(&mut self, reaches: Reaches) {
        // `data` holds one value of each type.
        self.data.set(reaches);
    }
}

impl Config {
    /// The additional announcements of an address: further interfaces on which it is answered, and aggregate routes
    /// (shorter prefixes) that cover it. Most addresses have neither.
    pub fn reach_of(&self, address: &IpAddr) -> &Reach {
        static DEFAULT: Reach = Reach { interfaces: Vec::new(), aggregates: Vec::new() };
        let by_address = self.features.data.get::<Reaches>();
        let reach = by_address.and_then(|by_address| by_address.get(address));
        reach.map_or(&DEFAULT, Arc::as_ref)
    }

    /// Whether the rules of an address's pool let this node announce it to no router: neither as a host route, nor as
    /// part of an aggregate route.
    pub fn lacks_router_for(&self, address: &IpAddr) -> bool {
        // Without a list of routes from the pool's rules, the address is announced in the default way.
        let Some(host_routes) = self.routes_of(address) else { return false };
        host_routes.is_empty() && self.reach_of(address).aggregates.is_empty()
    }

    /// Whether a VIP is announced in two ways: by its owner with ARP or NDP, and as a route, also by other nodes. That
    /// happens if the rules of its address pool add routes. It never applies to a VIP that Pods use for egress.
    pub fn is_also_anycast(&self, address: &IpAddr) -> bool {
        let has_pool_routes = self.routes_of(address).is_some();
        has_pool_routes && self.vips.get(address).is_some_and(|vip| !vip.is_routed() && !vip.egress)
    }
}
