//! Derives the next policy from the last one and the listed objects. Performs no I/O.
//!
//! No webhook validates the objects, so an invalid one keeps its last valid version. So does a deleted object of
//! MetalLB, until [`Definitions::forget_deleted`] confirms that it did not vanish with an uninstallation.

use std::collections::{BTreeMap, BTreeSet};

use kube_vip_types::pools::conflict;
use serde::Deserialize as _;

use super::listing::{Kind, Listing, Listings, Object};
use super::metallb::{self, Components, Spec};
use super::{Definitions, NamedPool, ObjectProblem, Policy, native};

const MAX_FORMER_POOLS: usize = 64;
/// The object name of a problem that concerns all objects of a kind.
const WHOLE_KIND: &str = "";

/// Computes the address pools and announcements in force (the policy) from the listed objects. An
/// invalid object is reported, and keeps its version from the `last` policy. `metallb` is MetalLB's
/// namespace, if its objects are read.
pub(super) fn next(last: &Policy, listings: &Listings, metallb: Option<&str>) -> Policy {
    let mut builder = Builder { listings, problems: BTreeSet::new() };
    let mut policy = last.clone();
    // Definitions from MetalLB's objects are dropped once those are no longer read.
    if metallb.is_none() {
        policy.definitions = policy.definitions.without_metallb();
    }

    let keys = config_map_keys(listings).unwrap_or_default();
    builder.update_pools(&mut policy.definitions.pools, &keys);
    policy.definitions.remember_former(&last.definitions);
    if listings.is_listed(Kind::ConfigMap) {
        policy.by_namespace = keys.into();
    }
    // At this point `problems` concerns only the pools.
    policy.has_all_pools = builder.problems.is_empty()
        && listings.is_listed(Kind::ConfigMap)
        && listings.of(Kind::AddressPool).next().is_some();

    builder.update_announcements(&mut policy.definitions);
    builder.report_unreadable_kinds(metallb.is_some());
    if let Some(namespace) = metallb {
        builder.report_missing_pools(&policy, namespace);
    }

    update_labels(&mut policy, listings);
    let metallb = metallb.map(|_| Components::new(listings, last.metallb.as_ref()));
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

fn config_map_keys(listings: &Listings) -> Option<BTreeMap<String, String>> {
    let (_, config_map) = listings.of(Kind::ConfigMap).next()?;
    BTreeMap::deserialize(&config_map.content).ok()
}

impl Definitions {
    /// Keeps only the ConfigMap's pools and the former ones.
    fn without_metallb(self) -> Self {
        let pools = self.pools.into_iter().filter(|(_, pool)| !pool.is_metallb);
        Self { pools: pools.collect(), former: self.former, ..Self::default() }
    }

    /// Updates the list of former pools: ConfigMap pools that were deleted or given other ranges,
    /// whose addresses may still be in use. Adds those that have gone since `last` at the front,
    /// and drops those whose ranges are back.
    fn remember_former(&mut self, last: &Self) {
        let is_gone = |old: &NamedPool| self.pools.values().all(|pool| pool.ranges != old.ranges);
        let gone = last.pools.iter().filter(|(_, old)| !old.is_metallb && is_gone(old));
        self.former.retain(|(_, old)| is_gone(old));
        self.former.splice(..0, gone.map(|(name, old)| (name.clone(), old.clone())));
        self.former.truncate(MAX_FORMER_POOLS);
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
    /// Updates `pools` from MetalLB's `IPAddressPool` objects and the ConfigMap's `keys`. An
    /// invalid or conflicting pool is reported, and keeps its last valid version.
    fn update_pools(
        &mut self,
        pools: &mut BTreeMap<String, NamedPool>,
        keys: &BTreeMap<String, String>,
    ) {
        let listings = self.listings;
        let mut native_pools = BTreeMap::new();
        for (key, text) in keys {
            if let Some(name) = key.strip_prefix(native::PREFIX) {
                native_pools.insert(name, text);
            }
        }
        if listings.is_listed(Kind::ConfigMap) {
            pools.retain(|name, pool| pool.is_metallb || native_pools.contains_key(name.as_str()));
        }

        let mut changed =
            self.read(Kind::AddressPool, pools, |spec, object| metallb::pool(spec, &object.labels));
        for (name, text) in native_pools {
            match native::parse(name, text) {
                Ok(pool) => changed.push((name, pool)),
                Err(error) => self.refuse(Kind::ConfigMap, name, &error, pools.contains_key(name)),
            }
        }
        changed.retain(|(name, pool)| pools.get(*name) != Some(pool));

        // A deleted MetalLB pool is kept for now, but without automatic assignment. It is dropped if
        // a new pool overlaps it, as after a rename.
        pools.retain(|name, pool| {
            let is_deleted = pool.is_metallb && listings.is_absent(Kind::AddressPool, name);
            if !is_deleted {
                return true;
            }

            pool.auto_assign = false;
            let is_replaced = changed.iter().any(|(_, new)| new.overlaps(pool));
            !is_replaced
        });

        self.refuse_conflicts(pools, &mut changed);
        update(pools, changed);
    }

    /// Reports and removes the `changed` pools that conflict with another pool.
    fn refuse_conflicts(
        &mut self,
        pools: &BTreeMap<String, NamedPool>,
        changed: &mut Vec<(&str, NamedPool)>,
    ) {
        while let Some((index, error)) = conflict(pools, changed) {
            let (name, pool) = changed.remove(index);
            let kind = if pool.is_metallb { Kind::AddressPool } else { Kind::ConfigMap };
            let has_valid_version =
                pools.get(name).is_some_and(|last| last.is_metallb == pool.is_metallb);
            self.refuse(kind, name, &error, has_valid_version);
        }
    }

    /// Updates the BGP peers and the advertisements from MetalLB's valid objects. Communities and
    /// BFD profiles are read first, because the others refer to them.
    fn update_announcements(&mut self, Definitions { peers, l2, bgp, .. }: &mut Definitions) {
        let listings = self.listings;

        let communities =
            self.read(Kind::Community, &BTreeMap::new(), |spec, _| metallb::aliases(spec));
        let aliases = communities.into_iter().flat_map(|(_, aliases)| aliases).collect();
        let profiles =
            self.read(Kind::BfdProfile, &BTreeMap::new(), |spec, _| metallb::bfd_profile(spec));
        let profiles = profiles.into_iter().collect();

        let valid =
            self.read(Kind::BgpPeer, peers, |spec, _| metallb::peer(spec, listings, &profiles));
        update(peers, valid);

        let valid = self.read(Kind::L2Advertisement, l2, |spec, _| metallb::l2(spec, listings));
        update(l2, valid);

        let valid = self
            .read(Kind::BgpAdvertisement, bgp, |spec, _| metallb::bgp(spec, listings, &aliases));
        update(bgp, valid);
    }

    /// Translates the objects of a kind, returns the valid ones, and reports the others. `last` has
    /// the last valid versions, and only affects the report's wording.
    fn read<T>(
        &mut self,
        kind: Kind,
        last: &BTreeMap<String, T>,
        translate: impl Fn(&mut Spec, &Object) -> Result<T, String>,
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
                Err(error) => self.refuse(kind, name, &error, last.contains_key(name)),
            }
        }
        valid
    }

    /// Reports an object that cannot be used. `has_valid_version` means that an earlier valid version stays
    /// in force. For the ConfigMap, `name` is that of the pool.
    fn refuse(&mut self, kind: Kind, name: &str, error: &str, has_valid_version: bool) {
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
        let Listings(all) = self.listings;
        for (kind, listing) in all {
            let alike = all.iter().filter(|(_, other)| *other == listing);
            let alike: Vec<Kind> = alike.map(|(kind, _)| *kind).collect();
            if alike.first() != Some(kind) {
                continue;
            }

            let names: Vec<String> = alike.into_iter().map(resource_name).collect();
            let names = names.join(", ");
            let text = match listing {
                Listing::Objects(_) => continue,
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
            let is_refused = *listing != Listing::NotInstalled;
            self.report(*kind, WHOLE_KIND, is_refused, text);
        }
    }

    /// Reports that MetalLB's namespace has no pool, and that the cloud provider's ConfigMap keys
    /// are not used beside MetalLB's objects.
    fn report_missing_pools(&mut self, policy: &Policy, namespace: &str) {
        let kind = Kind::AddressPool;
        if self.listings.is_listed(kind) && self.listings.of(kind).next().is_none() {
            let is_kept = policy.pools().any(|(_, pool)| pool.is_metallb);
            let rest = if is_kept {
                " left, so Services keep their addresses and announcements; restore the peers and advertisements, \
                 then all pools together"
            } else {
                "; create one, or set metallb_namespace"
            };
            let text = format!("namespace {namespace} has no IPAddressPool{rest}");
            self.report(kind, WHOLE_KIND, /* is_refused */ false, text);
        }

        if let Some((key, _)) = policy.by_namespace.valid().next() {
            let text = format!(
                "with metallb_enable, no address is allocated from {key}; rename the key to pool-NAME"
            );
            self.report(Kind::ConfigMap, WHOLE_KIND, /* is_refused */ false, text);
        }
    }
}

/// The name of a kind as kubectl takes it, such as `bgppeers.metallb.io` or `nodes`.
fn resource_name(kind: Kind) -> String {
    let resource = kind.resource();
    let name = format!("{}.{}", resource.plural, resource.group);
    name.trim_end_matches('.').to_owned()
}

fn update<T>(all: &mut BTreeMap<String, T>, valid: Vec<(&str, T)>) {
    all.extend(valid.into_iter().map(|(name, value)| (name.to_owned(), value)));
}
