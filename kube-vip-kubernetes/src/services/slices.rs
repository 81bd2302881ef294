//! Indexes EndpointSlices by Service, with a change log so that readers can handle Pod churn incrementally.
//!
//! Tenants can create arbitrary slices, so the cache is bounded, and holds only what LoadBalancer Services use. Other
//! slices are cached by name only, to be relisted when needed.

use std::collections::hash_map::DefaultHasher;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::hash::{Hash as _, Hasher as _};
use std::sync::Arc;

use kube::ResourceExt as _;

use super::endpoints::Omission;
use super::{Name, Port, Service, Services, Slice, name_of};
use crate::cache::{Cache, Cached};
use crate::objects::EndpointSlice;

/// The label that names a slice's Service.
pub(super) const SERVICE: &str = "kubernetes.io/service-name";

const CHANGE_LOG_LENGTH: usize = 256;

/// The limit on cached endpoints and ports per namespace: about 10,000 Services with 100 Pods each.
const MAX_NAMESPACE_ENTRIES: usize = 1 << 20;

/// Kubernetes puts up to 100 endpoints in each slice.
const MAX_SLICES_PER_SERVICE: usize = 1024;

/// EndpointSlices indexed by Service.
#[derive(Clone, Debug, Default)]
pub struct Slices {
    by_service: BTreeMap<Name, Vec<Arc<Slice>>>,
    /// The Service of each slice whose name does not follow Kubernetes' `SERVICE-SUFFIX` pattern.
    misnamed: BTreeMap<Name, Name>,
    /// The number of cached endpoints and ports per namespace.
    entry_counts: HashMap<Arc<str>, usize>,
    /// The Services whose slices changed recently, newest last.
    change_log: VecDeque<Name>,
    changes: u64,
}

/// Marks a slice whose content was dropped because it has no Service of type LoadBalancer.
const NO_SERVICE: Omission = Omission::Unasked(None);

/// Marks a slice whose content was dropped because it exceeds a cache limit.
const OVER_QUOTA: Omission = Omission::Room;

/// A slice with its Service's name, and the Service itself if it is of type LoadBalancer.
#[derive(Debug, PartialEq)]
pub(crate) struct SliceWithService {
    service_name: Arc<str>,
    service: Option<Arc<Service>>,
    slice: Slice,
}

impl Cached for SliceWithService {
    type Object = EndpointSlice;
    type Name = Name;

    fn name(object: &EndpointSlice) -> Name {
        name_of(object)
    }

    /// Converts an EndpointSlice, along with its Service's name; `None` if it has no Service label
    /// or no IP addresses.
    fn read(object: &EndpointSlice) -> Option<Self> {
        let service_name = service(object)?.into();
        // FQDN slices contain no IP addresses.
        if object.address_type.as_deref() == Some("FQDN") {
            return None;
        }
        Some(Self { service_name, service: object.service.clone(), slice: Slice::read(object) })
    }
}

/// The name of the slice's Service.
pub(super) fn service(object: &EndpointSlice) -> Option<&str> {
    object.labels().get(SERVICE).map(String::as_str)
}

impl Slices {
    /// The slices of a Service.
    pub fn of(&self, service: &Name) -> &[Arc<Slice>] {
        self.by_service.get(service).map_or(&[], Vec::as_slice)
    }

    pub fn iter(&self) -> impl Iterator<Item = &Arc<Slice>> {
        self.by_service.values().flatten()
    }

    /// All slices, each with its Service's name.
    pub(crate) fn with_services(&self) -> impl Iterator<Item = (&Name, &Slice)> {
        self.by_service
            .iter()
            .flat_map(|(name, slices)| slices.iter().map(move |slice| (name, &**slice)))
    }

    /// The change counter, for [`Self::changed_since`].
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// The Services whose slices changed since the counter was `changes`. `None` if the change log is too short.
    pub fn changed_since(&self, changes: u64) -> Option<impl Iterator<Item = &Name>> {
        let missed = usize::try_from(self.changes.checked_sub(changes)?).ok()?;
        let first_missed = self.change_log.len().checked_sub(missed)?;
        Some(self.change_log.range(first_missed..))
    }

    /// Adds a slice to a Service, or replaces the one of the same name. Updates the namespace's
    /// total of cached endpoints and ports, and the change log.
    pub fn add(&mut self, service: Name, slice: Slice) {
        let entry_count = self.entry_counts.entry(Arc::clone(&service.namespace)).or_default();
        *entry_count += slice.size();

        let slices = self.by_service.entry(service.clone()).or_default();
        match slices.iter_mut().find(|existing| existing.name == slice.name) {
            Some(existing) => {
                *entry_count -= existing.size();
                *existing = Arc::new(slice);
            }
            None => {
                // A deletion gives only the slice's name, which normally starts with its Service's. If it does not,
                // remember the Service.
                if !possible_service_names(&slice.name).any(|name| *name == *service.name) {
                    let name = Name { name: (*slice.name).into(), ..service.clone() };
                    self.misnamed.insert(name, service.clone());
                }
                // Most Services have a single slice.
                slices.reserve_exact(1);
                slices.push(Arc::new(slice));
            }
        }

        self.record_change(service);
    }

    /// Removes a slice by name, and returns whether it existed. Its Service is normally a prefix of
    /// that name; the exceptions are in `misnamed`.
    pub fn remove(&mut self, namespace: &str, name: &str) -> bool {
        let slice_name = Name { namespace: namespace.into(), name: name.into() };
        if let Some(service) = self.misnamed.remove(&slice_name)
            && self.remove_from(service, name)
        {
            return true;
        }

        for service in possible_service_names(name) {
            let service = Name { namespace: namespace.into(), name: service.into() };
            if self.remove_from(service, name) {
                return true;
            }
        }
        false
    }

    /// Removes a slice of this Service, and returns whether it existed.
    fn remove_from(&mut self, service: Name, name: &str) -> bool {
        let Some(slices) = self.by_service.get_mut(&service) else { return false };
        let Some(index) = slices.iter().position(|slice| *slice.name == *name) else {
            return false;
        };

        let slice = slices.remove(index);
        if slices.is_empty() {
            self.by_service.remove(&service);
        }
        self.release_quota(&service.namespace, &slice);
        self.record_change(service);
        true
    }

    fn entry_count(&self, namespace: &str) -> usize {
        self.entry_counts.get(namespace).copied().unwrap_or_default()
    }

    /// Subtracts a slice's endpoints and ports from its namespace's total, which the cache limit
    /// applies to.
    fn release_quota(&mut self, namespace: &str, slice: &Slice) {
        if let Some(entry_count) = self.entry_counts.get_mut(namespace) {
            *entry_count -= slice.size();
            if *entry_count == 0 {
                self.entry_counts.remove(namespace);
            }
        }
    }

    fn record_change(&mut self, service: Name) {
        self.changes += 1;
        if self.change_log.len() == CHANGE_LOG_LENGTH {
            self.change_log.pop_front();
        }
        self.change_log.push_back(service);
    }

    /// Reduces a slice to what should be cached: only the ports that its Service uses. Without a LoadBalancer Service,
    /// or beyond the cache limits, only a placeholder with its name remains. The slice's field `lacks` records why
    /// something was dropped.
    fn trim(&self, service_name: &Name, service: Option<&Service>, mut slice: Slice) -> Slice {
        let Some(service) = service else { return slice.placeholder(NO_SERVICE) };

        // Before trimming, `lacks` is set only on a slice that is invalid.
        let is_valid = slice.lacks.is_none();
        if is_valid {
            let has_kept_all_ports = slice.retain_ports(&service.ports);
            if !has_kept_all_ports {
                // `Unasked` marks that unused ports were dropped. The hash tells later whether the Service's ports have
                // changed.
                slice.lacks = Some(Omission::Unasked(Some(hash_ports(&service.ports))));
            }
        }

        if self.has_room_for(service_name, &slice) { slice } else { slice.placeholder(OVER_QUOTA) }
    }

    /// Whether `slice` fits within the limits on endpoints and ports per namespace, and on slices per Service. Its own
    /// earlier version does not count.
    fn has_room_for(&self, service_name: &Name, slice: &Slice) -> bool {
        let mut other_entries = self.entry_count(&service_name.namespace);
        let mut other_slices = 0;
        for existing in self.of(service_name) {
            // Only the name is cached of a slice that did not fit earlier, so it does not count.
            let is_over_quota = existing.lacks == Some(OVER_QUOTA);
            if existing.name == slice.name {
                other_entries -= existing.size();
            } else if !is_over_quota {
                other_slices += 1;
            }
        }

        other_entries + slice.size() <= MAX_NAMESPACE_ENTRIES
            && other_slices < MAX_SLICES_PER_SERVICE
    }

    /// Frees unused slices, and returns the Services whose slices must be listed again. `retry_over_limit` includes
    /// slices that exceeded a cache limit and may fit now.
    pub(super) fn free_unused_and_find_incomplete(
        &mut self,
        services: &Services,
        retry_over_limit: bool,
    ) -> Vec<Name> {
        let all: Vec<Name> = self.by_service.keys().cloned().collect();
        self.free_unused_and_find_incomplete_among(&all, services, retry_over_limit)
    }

    /// Checks the cached slices of each Service in `names`. If the Service is no longer in `services`, its slices are
    /// replaced with empty placeholders to free memory.
    ///
    /// Returns the Services whose slices are incomplete and must be listed again. `retry_over_limit` includes slices
    /// that exceeded a cache limit and may fit now.
    pub(super) fn free_unused_and_find_incomplete_among(
        &mut self,
        names: &[Name],
        services: &Services,
        retry_over_limit: bool,
    ) -> Vec<Name> {
        let mut incomplete = Vec::new();
        let mut unused = Vec::new();
        for name in names {
            if let Some(service) = services.get(name) {
                if self.needs_relist(name, service, retry_over_limit) {
                    incomplete.push(name.clone());
                }
            } else if self.of(name).iter().any(|slice| slice.size() > 0) {
                unused.push(name.clone());
            }
        }

        for name in unused {
            self.replace_with_placeholders(name);
        }
        incomplete
    }

    /// Whether the Service's slices must be listed again. The cache drops the ports that a Service does not use, so
    /// that is necessary once the Service's ports have changed.
    ///
    /// With `retry_over_limit`, it is also necessary for slices that did not fit into the cache, if their namespace is
    /// less than half full.
    fn needs_relist(&self, name: &Name, service: &Service, retry_over_limit: bool) -> bool {
        let cached_slices = self.of(name);
        cached_slices.iter().any(|slice| match &slice.lacks {
            // Unused ports were dropped. The hash is that of the Service's ports at that time, or `None` if the Service
            // was unknown.
            Some(Omission::Unasked(ports_hash)) => *ports_hash != Some(hash_ports(&service.ports)),
            // The slice did not fit.
            Some(Omission::Room) => {
                retry_over_limit && self.entry_count(&name.namespace) < MAX_NAMESPACE_ENTRIES / 2
            }
            // The slice is invalid, or complete.
            Some(Omission::Sense(_)) | None => false,
        })
    }

    /// Frees the slices of a Service that no longer needs them. Their names are kept, so that they
    /// can be listed again if it does.
    fn replace_with_placeholders(&mut self, service: Name) {
        let Some(mut slices) = self.by_service.remove(&service) else { return };
        for slice in &mut slices {
            self.release_quota(&service.namespace, slice);
            *slice = Arc::new(slice.placeholder(NO_SERVICE));
        }
        self.by_service.insert(service, slices);
    }
}

/// The Service names from which Kubernetes could have generated this slice name.
fn possible_service_names(slice: &str) -> impl Iterator<Item = &str> {
    slice.rmatch_indices('-').map(|(end, _)| &slice[..end]).chain([slice])
}

/// A hash of the ports' names and protocols, to detect that a Service's ports have changed since
/// its slices were trimmed.
fn hash_ports(ports: &[Port]) -> u64 {
    let mut hasher = DefaultHasher::new();
    for Port { name, protocol, .. } in ports {
        (name, protocol).hash(&mut hasher);
    }
    hasher.finish()
}

impl Cache<SliceWithService> for Slices {
    /// Adds a slice from a list response, after trimming it to what its Service uses.
    fn add(&mut self, Name { namespace, .. }: Name, cached: SliceWithService) {
        let service = Name { namespace, name: cached.service_name };
        let slice = self.trim(&service, cached.service.as_deref(), cached.slice);
        // This calls the inherent method of `Slices`, so it is no recursion.
        self.add(service, slice);
    }

    /// Inserts, replaces or removes a slice, after trimming it to what its Service uses. Returns
    /// whether the cache changed.
    fn set(
        &mut self,
        Name { namespace, name: slice_name }: Name,
        incoming: Option<SliceWithService>,
    ) -> bool {
        let Some(incoming) = incoming else { return self.remove(&namespace, &slice_name) };
        let service_name = Name { namespace, name: incoming.service_name };
        let slice = self.trim(&service_name, incoming.service.as_deref(), incoming.slice);

        // Look for an earlier version among the Service's cached slices.
        match self.of(&service_name).iter().find(|existing| existing.name == slice.name) {
            Some(existing) if **existing == slice => return false,
            Some(_) => {}
            // The slice may have moved from another Service.
            None => {
                self.remove(&service_name.namespace, &slice_name);
            }
        }
        self.add(service_name, slice);
        true
    }

    /// Rebuilds the map to save memory, because inserting in sorted order leaves a B-tree's nodes half empty.
    fn pack(&mut self) {
        self.by_service = std::mem::take(&mut self.by_service).into_iter().collect();
    }

    /// Prepares this freshly listed cache to replace the `old` one, and returns whether their slices differ. The change
    /// counter (`changes`) continues from the old cache's.
    fn supersede(&mut self, old: Self) -> bool {
        let slices_differ = self.by_service != old.by_service;
        // The change log does not span a relist.
        self.change_log.clear();
        self.changes = old.changes + u64::from(slices_differ);
        slices_differ
    }
}

#[cfg(test)]
mod tests {
    use super::super::Backend;
    use super::*;

    fn of(service: &str) -> Name {
        Name { namespace: "shop".into(), name: service.into() }
    }

    fn labelled(service: &str, slice: &str, ports: usize) -> (Name, Option<SliceWithService>) {
        let port = |number: usize| port(&number.to_string());
        let ports: Vec<Port> = (0..ports).map(port).collect();
        let asks = Service { ports: ports.clone(), ..Service::default() };
        let slice = Slice { name: slice.into(), ports, ..Slice::default() };
        let name = of(&slice.name);
        (
            name,
            Some(SliceWithService {
                service_name: service.into(),
                service: Some(asks.into()),
                slice,
            }),
        )
    }

    fn port(name: &str) -> Port {
        Port { name: name.into(), protocol: "TCP".into(), port: 80 }
    }

    fn changed(slices: &Slices, since: u64) -> Option<Vec<&str>> {
        Some(slices.changed_since(since)?.map(|it| &*it.name).collect())
    }

    #[test]
    fn a_bounded_log_records_which_services_changed() {
        let mut slices = Slices::default();
        let mut set = |(name, cached)| {
            let before = slices.changes();
            let is_new = slices.set(name, cached);
            let changed = changed(&slices, before).unwrap().join(" ");
            assert_eq!(is_new, !changed.is_empty());
            changed
        };
        assert_eq!(set(labelled("a", "1", 1)), "a");
        assert_eq!(set(labelled("a", "2", 1)), "a");
        assert_eq!(set(labelled("a", "2", 1)), "");
        assert_eq!(set(labelled("a", "2", 2)), "a");
        assert_eq!(set(labelled("b", "2", 2)), "a b", "it has become another Service's");
        assert_eq!(set((of("1"), None)), "a");
        assert_eq!(set((of("1"), None)), "");
        assert_eq!((slices.of(&of("a")).len(), slices.of(&of("b")).len()), (0, 1));
        assert_eq!(changed(&slices, 0).unwrap().len(), 6);
        assert_eq!(changed(&slices, 99), None);
        for number in 0..CHANGE_LOG_LENGTH {
            slices.set(of("2"), labelled("b", "2", number + 3).1);
        }
        assert_eq!(changed(&slices, 0), None, "that is too long ago");
    }

    #[test]
    fn a_relist_reports_a_change_without_details() {
        let list = |ports| {
            let mut slices = Slices::default();
            let (name, cached) = labelled("a", "1", ports);
            Cache::add(&mut slices, name, cached.unwrap());
            slices
        };
        let (first, mut same, mut other) = (list(1), list(1), list(2));
        let seen = first.changes();
        assert!(!same.supersede(first));
        assert_eq!(changed(&same, seen), Some(Vec::new()));
        assert!(other.supersede(same));
        assert_eq!(changed(&other, seen), None);
        assert_eq!(changed(&other, other.changes()), Some(Vec::new()));
    }

    /// Services with ports of these names.
    fn asking(services: &[(&str, &[&str])]) -> Services {
        let service = |(name, ports): &(&str, &[&str])| {
            let ports = ports.iter().map(|it| port(it)).collect();
            (of(name), Arc::new(Service { ports, ..Service::default() }))
        };
        services.iter().map(service).collect()
    }

    #[test]
    fn slices_are_kept_only_for_known_services() {
        let mut slices = Slices::default();
        let set = |slices: &mut Slices, services: &Services| {
            for service in ["a", "b"] {
                let (name, cached) = labelled(service, service, 3);
                let service = services.get(&of(service)).cloned();
                slices.set(name, cached.map(|cached| SliceWithService { service, ..cached }));
            }
        };
        let cached = |slices: &Slices| ["a", "b"].map(|it| slices.of(&of(it))[0].ports.len());
        let one = asking(&[("a", &["0"])]);
        set(&mut slices, &one);
        assert_eq!(
            (cached(&slices), slices.free_unused_and_find_incomplete(&one, false)),
            ([1, 0], Vec::new())
        );
        // Service `a` gains a port, and Service `b` is created.
        let two = asking(&[("a", &["0", "2"]), ("b", &["1"])]);
        assert_eq!(slices.free_unused_and_find_incomplete(&two, false), ["a", "b"].map(of));
        set(&mut slices, &two);
        assert_eq!(
            (cached(&slices), slices.free_unused_and_find_incomplete(&two, false)),
            ([2, 1], Vec::new())
        );
        let three = asking(&[("a", &["0", "2"])]);
        assert_eq!(
            (slices.free_unused_and_find_incomplete(&three, false), cached(&slices)),
            (Vec::new(), [2, 0])
        );
        assert_eq!(slices.entry_counts.values().sum::<usize>(), 2);
        assert!(slices.remove("shop", "a") && slices.remove("shop", "b"));
        assert!(slices.entry_counts.is_empty());
    }

    #[test]
    fn slice_limits_and_errors_are_per_namespace() {
        let services = asking(&[("a", &["0"]), ("b", &["0"])]);
        let mut slices = Slices::default();
        let backend = |number: u32| Backend {
            address: std::net::Ipv4Addr::from(number).into(),
            port: 80,
            weight: 1,
            node: None,
        };
        let backends: Arc<[Backend]> = (0..MAX_NAMESPACE_ENTRIES as u32 / 2).map(backend).collect();
        let mut set = |service: &str, name: &str, size: usize| {
            let (_, mut cached) = labelled(service, name, 1);
            cached.as_mut().unwrap().slice.backends = backends[..size].into();
            slices.set(of(name), cached);
            let lacks = slices.of(&of(service)).iter().filter(|it| it.lacks == Some(OVER_QUOTA));
            (lacks.count(), slices.free_unused_and_find_incomplete(&services, true).len())
        };
        let half = MAX_NAMESPACE_ENTRIES / 2;
        assert_eq!(set("a", "1", half - 1), (0, 0));
        assert_eq!(set("a", "2", half), (1, 0), "one more is one too many");
        assert_eq!(set("b", "3", half - 1), (0, 0), "a smaller one has room");
        assert_eq!(set("b", "3", 1), (0, 0));
        assert_eq!(set("a", "1", 1), (1, 1), "there may be room again");
        for number in 0..2 * MAX_SLICES_PER_SERVICE {
            set("b", &format!("b{number}"), 1);
        }
        assert_eq!(["b0", "b2000"].map(|it| set("b", it, 1).0), [MAX_SLICES_PER_SERVICE + 1; 2]);
    }
}
