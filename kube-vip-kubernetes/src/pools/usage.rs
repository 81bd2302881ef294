//! Counts the addresses in use in each pool.

use std::collections::BTreeSet;
use std::net::IpAddr;

use kube_vip_types::pools::{Family, Pool};
use serde::{Deserialize, Serialize};

use super::policy::Policy;

/// The usage of one pool's addresses of one IP version.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct PoolUsage {
    pub name: String,
    /// `ConfigMap` or `IPAddressPool`.
    pub source: String,
    /// `IPv4` or `IPv6`.
    pub family: String,
    /// The addresses that some Service has in its status.
    pub used: u64,
    /// Saturates for large IPv6 pools.
    pub size: u64,
    /// Services get its addresses without asking for them.
    pub auto_assign: bool,
}

/// What [`Policy::usage`] needs of a named pool or a namespace's pool.
struct PoolRanges<'a> {
    name: &'a str,
    ranges: &'a [Pool],
    is_metallb: bool,
    auto_assign: bool,
}

impl Policy {
    /// The size of each pool and how many of the `used` addresses it has, per IP version.
    pub fn usage(&self, used: &BTreeSet<IpAddr>) -> Vec<PoolUsage> {
        let mut usages = Vec::new();
        for PoolRanges { name, ranges, is_metallb, auto_assign } in self.all_pool_ranges() {
            let source = if is_metallb { "IPAddressPool" } else { "ConfigMap" };
            for family in [Family::V4, Family::V6] {
                let sizes = ranges.iter().map(|range| range.size(family));
                let size = sizes.fold(0, u64::saturating_add);
                if size == 0 {
                    continue;
                }

                let counts = ranges.iter().map(|range| range.count(family, used));
                usages.push(PoolUsage {
                    name: name.to_owned(),
                    source: source.to_owned(),
                    family: family.to_string(),
                    used: counts.fold(0, u64::saturating_add),
                    size,
                    auto_assign,
                });
            }
        }
        usages
    }

    /// Returns the named pools, followed by the ConfigMap's pools per namespace. The pools per namespace assign no
    /// addresses if kube-vip is configured to use MetalLB's objects.
    fn all_pool_ranges(&self) -> impl Iterator<Item = PoolRanges<'_>> {
        let named = self.pools().map(|(name, pool)| PoolRanges {
            name,
            ranges: &pool.ranges,
            is_metallb: pool.is_metallb,
            auto_assign: pool.auto_assign,
        });
        let by_namespace = self.by_namespace.valid_pools().map(move |(key, pool)| PoolRanges {
            name: key,
            ranges: std::slice::from_ref(pool),
            is_metallb: false,
            auto_assign: self.metallb.is_none(),
        });

        named.chain(by_namespace)
    }
}
