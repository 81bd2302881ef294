//! Derives the next policy from the last one and the listed objects. Performs no I/O.
//!
//! No webhook validates the objects, so an invalid one keeps its last valid version. So does a deleted object of
//! MetalLB, until [`Definitions::forget_deleted`] confirms that it did not vanish with an uninstallation.

use std::collections::{BTreeMap, BTreeSet};

use kube_vip_types::pools::conflict;
use serde::Deserialize as _;

use super::listing::{Kind, Listing, Listings, Object};
use super::metallb::{self, BfdTimers, Components, Spec};
use super::{Definitions, NamedPool, ObjectProblem, Policy, native};

const MAX_FORMER_POOLS: usize = 64;
/// The object name of a problem that concerns all objects of a kind.
const WHOLE_KIND: &str = "";

/// Computes the address pools and announcements in force (the policy) from the listed objects. An
/// invalid object is reported, and keeps its version from the `last` policy. `metallb_namespace` is
/// `None` unless MetalLB's objects are read.
pub(super) fn next(last: &Policy, listings: &Listings, metallb_namespace: Option<&str>) -> Policy {
    let mut builder = Builder { listings, problems: BTreeSet::new() };
    let mut policy = last.clone();
    let reads_metallb = metallb_namespace.is_some();
    if !reads_metallb {
        policy.definitions = policy.definitions.without_metallb();
    }

    // The ConfigMap defines both named pools and pools per namespace.
    let config_map = config_map_data(listings).unwrap_or_default();
    builder.update_pools(&mut policy.definitions.pools, &config_map);
    // Addresses from deleted pools may still be in use, so remember their ranges.
    policy.definitions.remember_former_pools(&last.definitions);
    // If the ConfigMap could not be listed, the last pools per namespace stay.
    if listings.is_listed(Kind::ConfigMap) {
        policy.by_namespace = config_map.into();
    }

    // `has_all_pools` says that no pool is invalid or unreadable. At this point `problems` concerns only the pools. The
    // flag is also false if there is no MetalLB pool (`AddressPool`) at all.
    policy.has_all_pools = builder.problems.is_empty()
        && listings.is_listed(Kind::ConfigMap)
        && listings.has_any(Kind::AddressPool);

    builder.update_announcements(&mut policy.definitions);
    builder.report_unreadable_kinds(reads_metallb);
    if let Some(namespace) = metallb_namespace {
        builder.report_missing_pools(&policy, namespace);
        builder.report_unused_namespace_pools(&policy);
    }

    // Copy the labels that selectors refer to, and note which of MetalLB's components are running.
    update_labels(&mut policy, listings);
    let metallb = reads_metallb.then(|| Components::new(listings, last.metallb.as_ref()));
    Policy { problems: builder.problems, metallb, is_current: true, ..policy }
}

/// Copies the labels that selectors refer to, for each kind that has been listed.
fn update_labels(policy: &mut Policy, listings: &Listings) {
    for kind in [Kind::Node, Kind::Namespace, Kind::Service] {
        if listings.is_listed(kind) {
            let labels =
                listings.of(kind).map(|(name, object)| (name.to_owned(), object.labels.clone()));
            policy.labels.insert(kind, labels.collect());
        }
    }
}

fn config_map_data(listings: &Listings) -> Option<BTreeMap<String, String>> {
    let (_, config_map) = listings.of(Kind::ConfigMap).next()?;
    BTreeMap::deserialize(&config_map.content).ok()
}

/// The values of the ConfigMap's `pool-NAME` keys, by `NAME`.
fn named_pool_texts(config_map: &BTreeMap<String, String>) -> BTreeMap<&str, &str> {
    let mut texts = BTreeMap::new();
    for (key, text) in config_map {
        if let Some(name) = key.strip_prefix(native::PREFIX) {
            texts.insert(name, text.as_str());
        }
    }
    texts
}

/// Turns off automatic assignment for the `pools` whose MetalLB object was deleted. They are kept for now, since the
/// deletion may be part of an uninstallation, unless a `changed` pool overlaps them, as after a rename.
fn retire_deleted_metallb_pools(
    pools: &mut BTreeMap<String, NamedPool>,
    changed: &[(&str, NamedPool)],
    listings: &Listings,
) {
    pools.retain(|name, pool| {
        let is_deleted = pool.is_metallb && listings.is_absent(Kind::AddressPool, name);
        if !is_deleted {
            return true;
        }

        pool.auto_assign = false;
        let is_replaced = changed.iter().any(|(_, new)| new.overlaps(pool));
        !is_replaced
    });
}

impl Definitions {
    /// Drops everything that came from MetalLB. The ConfigMap's pools stay, including its deleted ones (`former`).
    fn without_metallb(self) -> Self {
        let pools = self.pools.into_iter().filter(|(_, pool)| !pool.is_metallb);
        Self { pools: pools.collect(), former: self.former, ..Self::default() }
    }

    /// Updates the list of former pools: ConfigMap pools that were deleted or given other ranges,
    /// whose addresses may still be in use. Adds those that have gone since `last` at the front,
    /// and drops those whose ranges are back.
    fn remember_former_pools(&mut self, last: &Self) {
        let is_gone = |old: &NamedPool| self.pools.values().all(|pool| pool.ranges != old.ranges);

        let mut former = Vec::new();
        for (name, old) in &last.pools {
            if !old.is_metallb && is_gone(old) {
                former.push((name.clone(), old.clone()));
            }
        }
        former.extend(self.former.drain(..).filter(|(_, old)| is_gone(old)));

        former.truncate(MAX_FORMER_POOLS);
        self.former = former;
    }

    /// Drops the objects of one kind that no longer exist. Returns whether there were any.
    pub(super) fn forget_deleted(&mut self, kind: Kind, listings: &Listings) -> bool {
        let is_absent = |name: &str| listings.is_absent(kind, name);
        let count = match kind {
            Kind::AddressPool => {
                self.pools.extract_if(.., |name, pool| pool.is_metallb && is_absent(name)).count()
            }
            Kind::L2Advertisement => self.l2.extract_if(.., |name, _| is_absent(name)).count(),
            Kind::BgpAdvertisement => self.bgp.extract_if(.., |name, _| is_absent(name)).count(),
            Kind::BgpPeer => self.peers.extract_if(.., |name, _| is_absent(name)).count(),
            _ => 0,
        };
        count > 0
    }
}

struct Builder<'a> {
    listings: &'a Listings,
    problems: BTreeSet<ObjectProblem>,
}

impl<'a> Builder<'a> {
    /// Updates the named `pools` from MetalLB's `IPAddressPool` objects and the ConfigMap's data. An
    /// invalid or conflicting pool is reported, and keeps its last valid version.
    fn update_pools(
        &mut self,
        pools: &mut BTreeMap<String, NamedPool>,
        config_map: &BTreeMap<String, String>,
    ) {
        // Drop the pools whose key was removed from the ConfigMap. Skip this if the ConfigMap could not be listed.
        let pool_texts = named_pool_texts(config_map);
        if self.listings.is_listed(Kind::ConfigMap) {
            pools.retain(|name, pool| pool.is_metallb || pool_texts.contains_key(name.as_str()));
        }

        // Parse the pools of both sources, and keep those that differ from their last version. `translate_all` reads
        // `pools` only to report whether an invalid object has a valid earlier version.
        let mut changed = self.translate_all(Kind::AddressPool, pools, |spec, object| {
            metallb::pool(spec, &object.labels)
        });
        for (name, text) in pool_texts {
            match native::parse(name, text) {
                Ok(pool) => changed.push((name, pool)),
                Err(error) => {
                    let has_valid_version = pools.contains_key(name);
                    self.report_invalid(Kind::ConfigMap, name, &error, has_valid_version);
                }
            }
        }
        changed.retain(|(name, pool)| pools.get(*name) != Some(pool));

        // A deleted MetalLB pool stops assigning automatically, but stays for now, in case MetalLB is being
        // uninstalled. It is dropped at once only if a changed pool overlaps it.
        retire_deleted_metallb_pools(pools, &changed, self.listings);
        self.remove_conflicting(pools, &mut changed);
        insert_all(pools, changed);
    }

    /// Reports and removes the `changed` pools that conflict with another pool. `pools` has the last valid version of
    /// each pool.
    fn remove_conflicting(
        &mut self,
        pools: &BTreeMap<String, NamedPool>,
        changed: &mut Vec<(&str, NamedPool)>,
    ) {
        while let Some((index, error)) = conflict(pools, changed) {
            let (name, pool) = changed.remove(index);
            let kind = if pool.is_metallb { Kind::AddressPool } else { Kind::ConfigMap };
            // A pool of the same name from the other source (MetalLB or the ConfigMap) is no earlier version of this
            // one.
            let has_valid_version =
                pools.get(name).is_some_and(|last| last.is_metallb == pool.is_metallb);
            self.report_invalid(kind, name, &error, has_valid_version);
        }
    }

    /// Updates the BGP peers and the advertisements from MetalLB's valid objects, and reports the invalid ones.
    /// Communities and BFD profiles are read first, because the others refer to them.
    fn update_announcements(&mut self, definitions: &mut Definitions) {
        let listings = self.listings;
        let Definitions { peers, l2, bgp, .. } = definitions;

        let aliases = self.community_aliases();
        let profiles = self.bfd_profiles();

        // Each map has the last valid versions, which `translate_all` reads only to word its reports. Valid objects
        // overwrite their entry. Invalid and deleted ones keep theirs.
        let valid_peers = self.translate_all(Kind::BgpPeer, peers, |spec, _| {
            metallb::peer(spec, listings, &profiles)
        });
        insert_all(peers, valid_peers);

        let valid_l2 =
            self.translate_all(Kind::L2Advertisement, l2, |spec, _| metallb::l2(spec, listings));
        insert_all(l2, valid_l2);

        let valid_bgp = self.translate_all(Kind::BgpAdvertisement, bgp, |spec, _| {
            metallb::bgp(spec, listings, &aliases)
        });
        insert_all(bgp, valid_bgp);
    }

    /// The BGP communities that MetalLB's `Community` objects define, by name. Invalid objects are reported.
    fn community_aliases(&mut self) -> BTreeMap<String, String> {
        let no_last_versions = BTreeMap::new();
        let objects = self
            .translate_all(Kind::Community, &no_last_versions, |spec, _| metallb::aliases(spec));
        objects.into_iter().flat_map(|(_, aliases)| aliases).collect()
    }

    /// The timers of MetalLB's `BFDProfile` objects, by name. Invalid objects are reported.
    fn bfd_profiles(&mut self) -> BTreeMap<&'a str, BfdTimers> {
        let no_last_versions = BTreeMap::new();
        let profiles = self.translate_all(Kind::BfdProfile, &no_last_versions, |spec, _| {
            metallb::bfd_profile(spec)
        });
        profiles.into_iter().collect()
    }

    /// Runs `translate` on each MetalLB object of a kind, and returns the valid results by name. Warnings and invalid
    /// objects are reported. `last` has the last valid versions, and only affects the report's wording.
    fn translate_all<T>(
        &mut self,
        kind: Kind,
        last: &BTreeMap<String, T>,
        translate: impl Fn(&mut Spec, &Object) -> anyhow::Result<T>,
    ) -> Vec<(&'a str, T)> {
        let mut valid = Vec::new();
        for (name, object) in self.listings.of(kind) {
            match Spec::read(object, |spec| translate(spec, object)) {
                Ok((translated, warnings)) => {
                    valid.push((name, translated));
                    for warning in warnings {
                        self.report(kind, name, /* is_refused */ false, warning);
                    }
                }
                Err(error) => {
                    self.report_invalid(kind, name, &error.to_string(), last.contains_key(name));
                }
            }
        }
        valid
    }

    /// Reports an object that cannot be used. `has_valid_version` means that an earlier valid version stays
    /// in force. For the ConfigMap, `name` is that of the pool.
    fn report_invalid(&mut self, kind: Kind, name: &str, error: &str, has_valid_version: bool) {
        let effect =
            if has_valid_version { "its last valid version applies" } else { "it is not used" };
        let text = format!("{error}; correct it, until then {effect}");

        if kind == Kind::ConfigMap
            && let Some((config_map, _)) = self.listings.of(kind).next()
        {
            let text = format!("pool {name}: {text}");
            self.report(kind, config_map, /* is_refused */ true, text);
        } else {
            self.report(kind, name, /* is_refused */ true, text);
        }
    }

    /// Records a problem of the object `name`. `is_refused` means that none of its current version
    /// applies; otherwise it is only a warning.
    fn report(&mut self, kind: Kind, name: &str, is_refused: bool, text: String) {
        let object = self.listings.get(kind, name);
        let uid = object.map(|object| object.uid.clone()).unwrap_or_default();
        self.problems.insert(ObjectProblem { kind, name: name.to_owned(), uid, is_refused, text });
    }

    /// Reports the kinds of object that cannot be listed, with a remedy. Kinds that fail in the
    /// same way share one report, under the first of them.
    fn report_unreadable_kinds(&mut self, reads_metallb: bool) {
        let listings = self.listings;
        for (kind, listing) in &listings.0 {
            // A `listing` is the result of one list request: objects, or a failure. Group the kinds with an equal
            // result.
            let kinds = listings.kinds_with(listing);
            if kinds.first() != Some(kind) {
                continue;
            }

            // There is no text for a successful list.
            if let Some(text) = describe_list_failure(listing, &kinds, reads_metallb) {
                // The failure is an error, except for a missing CRD: the last known objects then stay in force.
                let is_error = *listing != Listing::NotInstalled;
                self.report(*kind, /* object name */ WHOLE_KIND, is_error, text);
            }
        }
    }

    /// Warns if MetalLB's `namespace` has no `IPAddressPool`. The remedy depends on whether deleted ones still apply.
    fn report_missing_pools(&mut self, policy: &Policy, namespace: &str) {
        let kind = Kind::AddressPool;
        if !self.listings.is_listed(kind) || self.listings.has_any(kind) {
            return;
        }

        let keeps_deleted_pools = policy.pools().any(|(_, pool)| pool.is_metallb);
        let text = if keeps_deleted_pools {
            format!(
                "namespace {namespace} has no IPAddressPool left, so Services keep their addresses and \
                 announcements; restore the peers and advertisements, then all pools together"
            )
        } else {
            format!(
                "namespace {namespace} has no IPAddressPool; create one, or set metallb_namespace"
            )
        };
        self.report(kind, WHOLE_KIND, /* is_refused */ false, text);
    }

    /// Warns if the ConfigMap has a `cidr-*` or `range-*` pool, since those are not used beside MetalLB's objects.
    fn report_unused_namespace_pools(&mut self, policy: &Policy) {
        if let Some((key, _)) = policy.by_namespace.valid_pools().next() {
            let text = format!(
                "with metallb_enable, no address is allocated from {key}; rename the key to pool-NAME"
            );
            self.report(Kind::ConfigMap, WHOLE_KIND, /* is_refused */ false, text);
        }
    }
}

/// Explains why `kinds` cannot be listed, with a remedy where one is known; `None` if their `listing` has succeeded.
fn describe_list_failure(listing: &Listing, kinds: &[Kind], reads_metallb: bool) -> Option<String> {
    let names: Vec<String> = kinds.iter().copied().map(resource_name).collect();
    let names = names.join(", ");

    let text = match listing {
        Listing::Objects(_) => return None,
        Listing::NotInstalled => format!(
            "no CRD for {names}, so the last known objects apply; install MetalLB's CRDs and \
             objects, or define the pools in the ConfigMap and unset metallb_enable"
        ),
        Listing::Forbidden => format!(
            "no RBAC permission to list and watch {names}; kube-vip manifest rbac {} | kubectl apply -f -",
            if reads_metallb { "--metallb" } else { "--pools" }
        ),
        Listing::Failed(error) => format!("failed to list {names}: {error}"),
    };
    Some(text)
}

/// The name of a kind as kubectl takes it, such as `bgppeers.metallb.io` or `nodes`.
fn resource_name(kind: Kind) -> String {
    let resource = kind.resource();
    let name = format!("{}.{}", resource.plural, resource.group);
    name.trim_end_matches('.').to_owned()
}

fn insert_all<T>(all: &mut BTreeMap<String, T>, valid: Vec<(&str, T)>) {
    all.extend(valid.into_iter().map(|(name, value)| (name.to_owned(), value)));
}
