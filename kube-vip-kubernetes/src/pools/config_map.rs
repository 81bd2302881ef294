//! Parses the ConfigMap keys of Go kube-vip's cloud provider, and selects each namespace's pool.

use std::collections::BTreeMap;
use std::net::IpAddr;

use kube_vip_types::pools::Pool;
use serde::{Deserialize, Serialize};

use super::problem::Problem;

/// The key suffix that applies to namespaces without their own key.
const ALL: &str = "global";

/// The pools of all namespaces.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(from = "BTreeMap<String, String>", into = "BTreeMap<String, String>")]
pub(super) struct Pools {
    /// Each pool or its parse error, by ConfigMap key.
    pools: BTreeMap<String, Result<Pool, String>>,
    texts: BTreeMap<String, String>,
}

impl From<BTreeMap<String, String>> for Pools {
    /// Parses the pools in a ConfigMap's `cidr-*` and `range-*` keys. Blank values are ignored, and
    /// an invalid pool is stored as its error.
    fn from(mut texts: BTreeMap<String, String>) -> Self {
        texts.retain(|_, text| !text.trim().is_empty());
        let skips_ends = texts.get("skip-end-ips-in-cidr").is_some_and(|text| is_true(text));

        let is_pool = |key: &str| key.starts_with("cidr-") || key.starts_with("range-");
        let pools = texts.iter().filter(|(key, _)| is_pool(key));
        let pools = pools.map(|(key, text)| (key.clone(), Pool::read(text, skips_ends))).collect();
        Self { pools, texts }
    }
}

impl From<Pools> for BTreeMap<String, String> {
    fn from(pools: Pools) -> Self {
        pools.texts
    }
}

impl Pools {
    pub(super) fn valid_pools(&self) -> impl Iterator<Item = (&str, &Pool)> {
        self.pools.iter().filter_map(|(key, pool)| Some((key.as_str(), pool.as_ref().ok()?)))
    }

    /// The pool of a namespace, with its key. As in Go kube-vip, `cidr-global` takes precedence over
    /// `range-NAMESPACE`.
    pub(super) fn pool_for(&self, namespace: &str) -> Result<(&str, &Pool), Problem> {
        // The order is `cidr-NAMESPACE`, `cidr-global`, `range-NAMESPACE`, `range-global`.
        let mut candidates = ["cidr", "range"].into_iter().flat_map(|kind| keys(kind, namespace));
        match candidates.find_map(|key| self.pools.get_key_value(&key)) {
            Some((key, Ok(pool))) => Ok((key, pool)),
            Some((key, Err(error))) => {
                Err(Problem::Unreadable { key: key.clone(), what: error.clone() })
            }
            None => Err(Problem::Missing(namespace.to_owned())),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pools.is_empty()
    }

    /// Whether one of the namespace's own or the global ranges has `address`.
    pub(super) fn offers(&self, namespace: &str, address: IpAddr) -> bool {
        let mut candidates = ["cidr", "range"].into_iter().flat_map(|kind| keys(kind, namespace));
        candidates.any(|key| matches!(self.pools.get(&key), Some(Ok(pool)) if pool.spans(address)))
    }

    /// Whether the namespace's Services may share addresses.
    pub(super) fn allows_sharing(&self, namespace: &str) -> bool {
        self.text("allow-share", namespace).is_some_and(is_true)
    }

    /// The interface configured for the namespace's addresses, if any.
    pub(super) fn interface(&self, namespace: &str) -> Option<&str> {
        self.text("interface", namespace)
    }

    /// Whether allocation starts at the highest address.
    pub(super) fn is_descending(&self) -> bool {
        self.texts.get("search-order").is_some_and(|text| text.trim() == "desc")
    }

    /// Returns a namespace's value in the ConfigMap: that of the key `KIND-NAMESPACE`, or else that of the global key
    /// for `kind`.
    fn text(&self, kind: &str, namespace: &str) -> Option<&str> {
        let found = keys(kind, namespace).into_iter().find_map(|key| self.texts.get(&key));
        found.map(|text| text.trim())
    }
}

fn keys(kind: &str, namespace: &str) -> [String; 2] {
    [namespace, ALL].map(|whose| format!("{kind}-{whose}"))
}

/// Go's `strconv.ParseBool`.
fn is_true(text: &str) -> bool {
    matches!(text.trim(), "1" | "t" | "T" | "true" | "TRUE" | "True")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pools(texts: &[(&str, &str)]) -> Pools {
        let texts = texts.iter().map(|(key, text)| ((*key).to_owned(), (*text).to_owned()));
        BTreeMap::from_iter(texts).into()
    }

    #[test]
    fn networks_precede_ranges_and_namespace_pools_precede_global_ones() {
        let all = [
            ("cidr-shop", "10.0.1.0/24"),
            ("cidr-global", "10.0.2.0/24"),
            ("range-shop", "10.0.3.1-10.0.3.9"),
            ("range-global", "10.0.4.1-10.0.4.9"),
        ];
        for first in 0..all.len() {
            let pools = pools(&all[first..]);
            assert_eq!(pools.pool_for("shop").unwrap().0, all[first].0);
        }
        let missing = pools(&[("cidr-shop", "10.0.1.0/24"), ("cidr-global", " ")])
            .pool_for("other")
            .unwrap_err();
        assert_eq!(missing, Problem::Missing("other".to_owned()));
    }

    #[test]
    fn an_invalid_pool_affects_only_its_namespace() {
        let pools = pools(&[("cidr-shop", "10.0.1/24"), ("cidr-global", "10.0.2.0/24")]);
        assert!(
            matches!(pools.pool_for("shop"), Err(Problem::Unreadable { key, .. }) if key == "cidr-shop")
        );
        assert_eq!(pools.pool_for("other").unwrap().0, "cidr-global");
    }

    #[test]
    fn namespace_settings_override_global_ones() {
        let pools = pools(&[
            ("allow-share-global", "true"),
            ("allow-share-shop", "false"),
            ("interface-shop", "eth1"),
            ("search-order", "desc"),
        ]);
        assert_eq!(["shop", "other"].map(|it| pools.allows_sharing(it)), [false, true]);
        assert_eq!(["shop", "other"].map(|it| pools.interface(it)), [Some("eth1"), None]);
        assert!(pools.is_descending());
    }
}
