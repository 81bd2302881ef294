//! Counts the addresses in use in each pool.

use std::collections::BTreeSet;
use std::net::IpAddr;

use kube_vip_types::pools::{Family, Pool};
use serde::{Deserialize, Serialize};

use super::policy::Policy;

/// The usage of one pool's addresses of one IP version.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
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

impl Policy {
    pub fn usage(&self, used: &BTreeSet<IpAddr>) -> Vec<PoolUsage> {
        let named =
            self.pools().map(|(name, it)| (name, &it.ranges[..], it.is_metallb, it.auto_assign));
        let by_namespace = self.by_namespace.valid();
        let by_namespace = by_namespace
            .map(|(key, it)| (key, std::slice::from_ref(it), false, self.metallb.is_none()));
        let all = named.chain(by_namespace).flat_map(|(name, ranges, is_metallb, auto_assign)| {
            let sum = |count: &dyn Fn(&Pool) -> u64| {
                ranges.iter().map(count).fold(0, u64::saturating_add)
            };
            [Family::V4, Family::V6].map(|family| PoolUsage {
                name: name.to_owned(),
                source: if is_metallb { "IPAddressPool" } else { "ConfigMap" }.to_owned(),
                family: family.to_string(),
                used: sum(&|range| range.count(family, used)),
                size: sum(&|range| range.size(family)),
                auto_assign,
            })
        });
        all.filter(|usage| usage.size > 0).collect()
    }
}
