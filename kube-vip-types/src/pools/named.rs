//! A named pool, and how its addresses are announced.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use kube_vip_bgp::Community;
use serde::{Deserialize, Serialize};

use super::{Labels, Pool, Selector};

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct NamedPool {
    pub is_metallb: bool,
    /// In the order of allocation.
    pub ranges: Vec<Pool>,
    pub auto_assign: bool,
    /// Lowest first; pools without one come last.
    pub priority: Option<u32>,
    pub services: Selector,
    /// If there are any, the addresses are nodes' own, and Services may use only these ports.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub node_ports: BTreeSet<u16>,
    pub namespaces: BTreeSet<String>,
    pub namespace_selector: Selector,
    pub labels: Labels,
    pub advertisements: Vec<Advertisement>,
}

/// One way in which a pool's addresses are announced.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct Advertisement {
    /// `None` is the agent's mode.
    pub method: Option<Method>,
    pub services: Selector,
    pub nodes: Selector,
    /// The weights of a node's matching selectors add up.
    pub preferred: Vec<(u32, Selector)>,
    pub failback_seconds: Option<u32>,
    /// Empty allows any.
    pub interfaces: Vec<String>,
    /// Names or addresses; empty means all.
    pub routers: Vec<String>,
    pub communities: Communities,
    pub local_pref: Option<u32>,
    /// An aggregate was requested, for IPv4 and for IPv6.
    pub aggregates: [bool; 2],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Method {
    Arp,
    Bgp,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(try_from = "Vec<String>", into = "Vec<String>")]
pub struct Communities(pub Vec<Community>);

impl NamedPool {
    /// Whether an address belongs to this pool.
    ///
    /// A range may have reserved addresses, such as those ending in .0 or .255, which are never allocated. They still
    /// belong to a pool of kube-vip's own, since a Service may already have one. They do not belong to a MetalLB pool.
    pub fn contains(&self, address: IpAddr) -> bool {
        if self.is_metallb {
            self.ranges.iter().any(|range| range.contains(address))
        } else {
            // `spans` only compares with the bounds of the range.
            self.ranges.iter().any(|range| range.spans(address))
        }
    }

    /// Whether the pool is meant for particular Services, and so precedes those for all.
    pub fn is_dedicated(&self) -> bool {
        self.priority.is_some()
            || !self.namespaces.is_empty()
            || !self.namespace_selector.is_empty()
            || !self.services.is_empty()
    }

    pub fn has_node_addresses(&self) -> bool {
        !self.node_ports.is_empty()
    }

    pub fn overlaps(&self, other: &Self) -> bool {
        self.ranges.iter().any(|range| other.ranges.iter().any(|theirs| theirs.overlaps(range)))
    }
}

impl TryFrom<Vec<String>> for Communities {
    type Error = String;

    fn try_from(words: Vec<String>) -> Result<Self, String> {
        Community::list(&words.join(",")).map(Self)
    }
}

impl From<Communities> for Vec<String> {
    fn from(Communities(all): Communities) -> Self {
        all.iter().map(ToString::to_string).collect()
    }
}

/// Finds the first of the `changed` address pools whose name or addresses collide with another pool, and returns its
/// index and the reason. The other pools are the earlier ones in `changed`, and the `existing` ones that it does not
/// replace.
pub fn conflict(
    existing: &BTreeMap<String, NamedPool>,
    changed: &[(&str, NamedPool)],
) -> Option<(usize, String)> {
    // A changed pool replaces an existing one of the same name if both are MetalLB's, or both are kube-vip's own.
    let mut accepted = Vec::new();
    for (name, old) in existing {
        let is_replaced = changed
            .iter()
            .any(|(new_name, new)| new_name == name && new.is_metallb == old.is_metallb);
        if !is_replaced {
            accepted.push((name.as_str(), old));
        }
    }

    for (index, (name, pool)) in changed.iter().enumerate() {
        for (other_name, other) in &accepted {
            if other_name == name {
                return Some((index, "another pool has this name".into()));
            }
            if other.overlaps(pool) {
                return Some((index, format!("it overlaps pool {other_name}")));
            }
        }
        accepted.push((name, pool));
    }
    None
}
