//! Named pools: who gets their addresses, and how and from which nodes they are announced.
//!
//! ```text
//! ConfigMap ───────── native ──┐
//!                              ├── accept ──> Policy ──> allocator, configuration source
//! MetalLB's objects ─ metallb ─┘
//! ```
//!
//! `listing` watches the objects, `task` runs the pure steps, and `record` shares the last valid state.

mod accept;
mod listing;
mod metallb;
pub(super) mod record;
mod task;
#[cfg(test)]
pub(super) mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
pub use kube_vip_types::pools::{
    Advertisement, Communities, Labels, Method, NamedPool, Selector, check_pools,
};
use kube_vip_types::pools::{Family, Pool, native, quote};
use serde::{Deserialize, Serialize};

pub use self::listing::Kind;
pub use self::metallb::{BgpPeer, Components};
pub use self::task::{PolicyWatch, Sources};
use super::config_map::Pools;

/// How to let Services use a node's own address.
pub const NODE_ADDRESS_REMEDY: &str = "list the allowed ports in the pool's field nodeAddressPorts, or \
                                       in an IPAddressPool's annotation kube-vip.io/node-address-ports";

/// The pools in force, and the cluster state that their selectors need.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct Policy {
    pub definitions: Definitions,
    pub problems: BTreeSet<ObjectProblem>,
    /// `None` unless MetalLB's objects are read, and its allocation rules apply.
    pub metallb: Option<Components>,
    /// The labels of each object, for the kinds that some selector reads.
    pub labels: BTreeMap<Kind, BTreeMap<String, Labels>>,
    /// The ConfigMap's keys for Go kube-vip's cloud provider.
    pub(super) by_namespace: Pools,
    /// False while some pool is invalid or unreadable: an address outside all others may belong to it.
    pub(super) has_all_pools: bool,
    /// False for saved state.
    #[serde(skip)]
    pub(super) is_current: bool,
}

/// The last valid version of each object. Its JSON is a [stored format](record).
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct Definitions {
    /// No two overlap.
    pub pools: BTreeMap<String, NamedPool>,
    pub peers: BTreeMap<String, BgpPeer>,
    /// Pools of the ConfigMap that were deleted or given other addresses, the latest first.
    former: Vec<(String, NamedPool)>,
    l2: BTreeMap<String, metallb::Binding>,
    bgp: BTreeMap<String, metallb::Binding>,
}

/// Why an object is not in force as written.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub struct ObjectProblem {
    pub kind: Kind,
    /// Empty if all objects of the kind are affected.
    pub name: String,
    /// Empty if the object does not exist.
    uid: String,
    /// Nothing of this version is in force.
    pub is_refused: bool,
    /// "Problem; remedy".
    text: String,
}

impl Policy {
    /// Computes the policy from a ConfigMap's `data` alone.
    pub fn from_config_map(data: &serde_json::Value) -> Self {
        // Pretend that a list has returned just this ConfigMap. Its name and UID do not matter.
        let object =
            listing::Object { uid: String::new(), labels: Labels::new(), content: data.clone() };
        let listing = listing::Listing::Objects([(String::new(), object)].into());
        let listings = listing::Listings([(Kind::ConfigMap, listing)].into());
        let previous_policy = Self::default();
        let metallb_namespace = None;
        accept::next(&previous_policy, &listings, metallb_namespace)
    }

    /// The named pools that share an address with any pool of `other`.
    pub fn pools_overlapping(&self, other: &Self) -> Vec<&str> {
        let named = other.pools().flat_map(|(_, pool)| &pool.ranges);
        let by_namespace = other.by_namespace.valid_pools().map(|(_, range)| range);
        let ranges = named.chain(by_namespace).cloned().collect();
        let others = NamedPool { ranges, ..NamedPool::default() };

        self.pools().filter(|(_, pool)| pool.overlaps(&others)).map(|(name, _)| name).collect()
    }

    /// Whether the administrator has defined pools, which then limit the addresses of Services. An invalid pool counts,
    /// so that a typo allows nothing new.
    pub fn is_in_use(&self) -> bool {
        let has_invalid_pool = self
            .problems
            .iter()
            .any(|problem| problem.kind == Kind::ConfigMap && problem.is_refused);
        (self.metallb.is_some() && !self.has_lost_pools())
            || !self.definitions.pools.is_empty()
            || !self.by_namespace.is_empty()
            || has_invalid_pool
    }

    /// Whether `address` is in a named pool, or in a range that the cloud provider's keys give to `namespace`.
    pub fn offers(&self, namespace: &str, address: IpAddr) -> bool {
        self.pool_of(address).is_some() || self.by_namespace.offers(namespace, address)
    }

    /// Whether the cloud provider's key `allow-share-NAMESPACE`, or the global one, is true.
    pub fn allows_sharing(&self, namespace: &str) -> bool {
        self.by_namespace.allows_sharing(namespace)
    }

    pub fn pool_of(&self, address: IpAddr) -> Option<(&str, &NamedPool)> {
        self.pools().find(|(_, pool)| pool.contains(address))
    }

    /// The deleted or changed pool that `address` came from, if that pool had its own announcement
    /// settings. An address that outlives its pool must not be announced more widely than before.
    pub fn former_pool_of(&self, address: IpAddr) -> Option<(&str, &NamedPool)> {
        let (name, pool) =
            self.definitions.former.iter().find(|(_, pool)| pool.contains(address))?;
        (pool.advertisements != [Advertisement::default()]).then_some((name, pool))
    }

    pub(super) fn pools(&self) -> impl Iterator<Item = (&str, &NamedPool)> {
        self.definitions.pools.iter().map(|(name, pool)| (name.as_str(), pool))
    }

    /// How a pool's addresses are announced: its own advertisements, followed by those of MetalLB's
    /// objects that apply to it.
    pub fn advertisements<'a>(
        &'a self,
        (name, pool): (&'a str, &'a NamedPool),
    ) -> impl Iterator<Item = &'a Advertisement> {
        let bound = self.definitions.bindings().filter(move |binding| binding.covers(name, pool));
        pool.advertisements.iter().chain(bound.map(|binding| &binding.advertisement))
    }

    /// The prefix that one of [`Self::advertisements`] announces for an address: a host route, or
    /// the configured aggregate. As in MetalLB, there is none if the aggregate is larger than the
    /// address's range in its pool.
    pub fn prefix(&self, advertisement: &Advertisement, address: IpAddr) -> Option<IpNet> {
        // The settings per IP version are arrays with IPv4 first.
        let version_index = usize::from(address.is_ipv6());
        let is_aggregated = advertisement.aggregates[version_index];
        if !is_aggregated {
            return Some(address.into());
        }

        // The length is stored with the `BGPAdvertisement` (its "binding") that this advertisement came from.
        let length = self.definitions.bgp_binding_of(advertisement)?.prefix_lengths[version_index]?;
        let aggregate = IpNet::new(address, length).ok()?.trunc();

        let (_, pool) = self.pool_of(address)?;
        let range = pool.ranges.iter().find(|range| range.spans(address))?;
        // A longer prefix is a smaller network.
        let fits_in_range = range.shortest_prefix()? <= aggregate.prefix_len();
        fits_in_range.then_some(aggregate)
    }

    /// The ports that Services may use at an address, if its pool declares it a node's own.
    pub fn node_ports(&self, address: IpAddr) -> Option<&BTreeSet<u16>> {
        let (_, pool) = self.pool_of(address).or_else(|| self.former_pool_of(address))?;
        pool.has_node_addresses().then_some(&pool.node_ports)
    }

    /// Whether the labels of the object `name` match `selector`; `None` if they are needed but not
    /// known yet.
    pub fn matches(&self, selector: &Selector, kind: Kind, name: &str) -> Option<bool> {
        if selector.is_empty() {
            return Some(true);
        }
        Some(selector.matches(self.labels.get(&kind)?.get(name)?))
    }

    /// Whether Services in `namespace` may use a pool. A pool that names and selects no namespaces
    /// admits all. `None` if the Namespace's labels are needed but not known yet.
    pub fn admits(&self, pool: &NamedPool, namespace: &str) -> Option<bool> {
        if pool.namespaces.contains(namespace) {
            Some(true)
        } else if pool.namespace_selector.is_empty() {
            Some(pool.namespaces.is_empty())
        } else {
            self.matches(&pool.namespace_selector, Kind::Namespace, namespace)
        }
    }

    pub fn has_ipv6(&self) -> bool {
        self.pools().flat_map(|(_, pool)| &pool.ranges).any(|range| range.size(Family::V6) > 0)
    }

    /// Whether MetalLB's pools and their CRD were gone before any agent saw them.
    pub fn has_lost_pools(&self) -> bool {
        // Pools that an agent has seen are remembered, so they would still be among `self.pools()`.
        self.metallb.as_ref().is_some_and(|metallb| metallb.lacks_crds)
            && self.pools().all(|(_, pool)| !pool.is_metallb)
    }
}

impl Definitions {
    fn bindings(&self) -> impl Iterator<Item = &metallb::Binding> {
        self.l2.values().chain(self.bgp.values())
    }

    /// The `BGPAdvertisement` that contains this very `advertisement`. They are compared by their address in memory,
    /// because equal advertisements may have different prefix lengths.
    fn bgp_binding_of(&self, advertisement: &Advertisement) -> Option<&metallb::Binding> {
        self.bgp
            .values()
            .find(|binding| std::ptr::eq(&raw const binding.advertisement, advertisement))
    }

    /// Returns all advertisements: those inside the pools, including deleted pools (`former`), and those from MetalLB's
    /// `L2Advertisement` and `BGPAdvertisement` objects (`bindings`).
    fn advertisements(&self) -> impl Iterator<Item = &Advertisement> {
        let former = self.former.iter().map(|(_, pool)| pool);
        let inline = self.pools.values().chain(former).flat_map(|pool| &pool.advertisements);
        inline.chain(self.bindings().map(|binding| &binding.advertisement))
    }

    /// The kinds of object whose labels must be watched, because a selector in these definitions refers to them. The
    /// Nodes are included if there is any BGP peer.
    fn selected_kinds(&self) -> Vec<Kind> {
        let selects_nodes = self.advertisements().any(|advertisement| {
            !advertisement.nodes.is_empty() || !advertisement.preferred.is_empty()
        });

        let mut kinds = Vec::new();
        if selects_nodes || !self.peers.is_empty() {
            kinds.push(Kind::Node);
        }
        if self.advertisements().any(|advertisement| !advertisement.services.is_empty()) {
            kinds.push(Kind::Service);
        }
        if self.pools.values().any(|pool| !pool.namespace_selector.is_empty()) {
            kinds.push(Kind::Namespace);
        }
        kinds
    }
}

impl fmt::Display for ObjectProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name.as_str() {
            "" => f.write_str(&self.text),
            name => write!(f, "{} {name}: {}", self.kind.name(), self.text),
        }
    }
}
