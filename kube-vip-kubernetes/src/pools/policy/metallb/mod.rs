//! Translates MetalLB's objects. A field that cannot be honoured adds a warning, or makes its object invalid.

mod advertisement;
mod components;
mod peer;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Error, Result, anyhow, bail, ensure};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

pub(super) use self::advertisement::{Binding, aliases, bgp, l2};
pub use self::components::Components;
pub use self::peer::BgpPeer;
pub(super) use self::peer::{BfdTimers, bfd_profile, peer};
use super::listing::{NODE_PORTS, Object};
use super::{NamedPool, Pool, Selector, native, quote};

/// An object's `spec`, from which each known field is taken.
pub(super) struct Spec {
    fields: Map<String, Value>,
    warnings: Vec<String>,
}

impl Spec {
    /// Runs `translate` on a MetalLB object's `spec`, and returns its result and warnings.
    /// `translate` removes each field that it knows. Any other field that is set is an error, since
    /// it might narrow what is announced.
    pub(super) fn read<T>(
        object: &Object,
        translate: impl FnOnce(&mut Self) -> Result<T>,
    ) -> Result<(T, Vec<String>)> {
        let fields = object.content.as_object().cloned().unwrap_or_default();
        let mut spec = Self { fields, warnings: Vec::new() };
        let result = translate(&mut spec)?;

        let unset = [json!(null), json!(false), json!(""), json!([]), json!({})];
        match spec.fields.iter().find(|(_, value)| !unset.contains(value)) {
            Some((field, _)) => bail!("the field {} is not supported", quote(field)),
            None => Ok((result, spec.warnings)),
        }
    }

    /// Removes a field from the `spec` and parses it. A missing, null or empty one gives the
    /// default.
    fn take<T: DeserializeOwned + Default>(&mut self, field: &str) -> Result<T> {
        match self.fields.remove(field).filter(|value| !value.is_null() && value != "") {
            Some(value) => T::deserialize(value).map_err(|error| anyhow!("{field}: {error}")),
            None => Ok(T::default()),
        }
    }

    /// Takes a number, for which zero means unset.
    fn take_nonzero(&mut self, field: &str) -> Result<Option<u32>> {
        let number = self.take(field)?;
        Ok((number > 0).then_some(number))
    }

    fn take_selector(&mut self, field: &str) -> Result<Selector> {
        Selector::from_api(field, self.take(field)?).map_err(Error::msg)
    }

    /// Removes a field, and warns if it was set. `effect` says what happens instead. Returns
    /// whether it was set.
    fn take_unsupported(&mut self, field: &str, effect: &str) -> bool {
        let value = self.fields.remove(field);
        let is_set = value.is_some_and(|value| !value.is_null() && value != false && value != "");
        if is_set {
            self.warnings.push(format!("{field} is not supported, so {effect}"));
        }
        is_set
    }
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct ServiceAllocation {
    priority: u32,
    namespaces: BTreeSet<String>,
    namespace_selectors: Vec<LabelSelector>,
    service_selectors: Vec<LabelSelector>,
}

/// Translates an `IPAddressPool`.
pub(super) fn pool(spec: &mut Spec, labels: &BTreeMap<String, String>) -> Result<NamedPool> {
    let addresses: Vec<String> = spec.take("addresses")?;
    let mut ranges = Pool::read_each(&addresses).map_err(Error::msg)?;
    ensure!(!ranges.is_empty(), "addresses is empty");

    // MetalLB's "buggy IPs" are the addresses that look like a network or broadcast address.
    let avoids_ends: bool = spec.take("avoidBuggyIPs")?;
    for range in &mut ranges {
        range.include_ends(!avoids_ends);
    }

    let allocation: ServiceAllocation = spec.take("serviceAllocation")?;
    let node_ports = match spec.take::<Option<Value>>(NODE_PORTS)? {
        Some(value) => native::ports(&value).map_err(|error| anyhow!("{NODE_PORTS}: {error}"))?,
        None => BTreeSet::new(),
    };

    Ok(NamedPool {
        node_ports,
        is_metallb: true,
        ranges,
        auto_assign: spec.take::<Option<bool>>("autoAssign")?.unwrap_or(true),
        priority: (allocation.priority > 0).then_some(allocation.priority),
        services: Selector::from_api("serviceSelectors", allocation.service_selectors)
            .map_err(Error::msg)?,
        namespaces: allocation.namespaces,
        namespace_selector: Selector::from_api(
            "namespaceSelectors",
            allocation.namespace_selectors,
        )
        .map_err(Error::msg)?,
        labels: labels.clone(),
        advertisements: Vec::new(),
    })
}
