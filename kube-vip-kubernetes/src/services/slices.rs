//! EndpointSlices by the Service that they are of, and whose have changed lately: Pods come and go all the time, and
//! whoever follows them should not have to look at all the others.
//!
//! Anybody may write slices in a namespace of theirs, so no more of them is kept than Services of type LoadBalancer ask
//! for, and not without bound. Of the others there is the name, so that they can be asked for once they matter.

use std::collections::hash_map::DefaultHasher;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::hash::{Hash as _, Hasher as _};
use std::sync::Arc;

use kube::ResourceExt as _;

use super::endpoints::Lack;
use super::{Name, Port, Service, Services, Slice};
use crate::cache::{Kept, Shelf};
use crate::objects::EndpointSlice;

/// The label that says whose slice it is.
pub(super) const SERVICE: &str = "kubernetes.io/service-name";

/// So many changes are remembered.
const REMEMBERED: usize = 256;

/// So many endpoints and ports are kept of one namespace: ten thousand Services of a hundred Pods.
const OF_NAMESPACE: usize = 1 << 20;

/// So many slices of one Service. Kubernetes puts a hundred Pods into each.
const OF_SERVICE: usize = 1024;

/// EndpointSlices by the Service that they are of.
#[derive(Clone, Debug, Default)]
pub struct Slices {
    all: BTreeMap<Name, Vec<Arc<Slice>>>,
    /// The Service of each slice that is not named after it, as Kubernetes' own are.
    misnamed: BTreeMap<Name, Name>,
    /// How much is kept of each namespace.
    amounts: HashMap<Arc<str>, usize>,
    /// Whose have changed last, the newest at the end.
    recent: VecDeque<Name>,
    changes: u64,
}

/// A slice, the name of its Service, and that itself where it is of type LoadBalancer.
#[derive(Debug, PartialEq)]
pub(crate) struct Labelled {
    name: Arc<str>,
    service: Option<Arc<Service>>,
    slice: Slice,
}

impl Kept for Labelled {
    type Object = EndpointSlice;
    type Name = Name;

    fn name(object: &EndpointSlice) -> Name {
        Name::of(object)
    }

    fn read(object: &EndpointSlice) -> Option<Self> {
        let name = service(object)?.into();
        // Names are nobody's addresses.
        let is_meant = object.address_type.as_deref() != Some("FQDN");
        let service = object.service.clone();
        is_meant.then(|| Self { name, service, slice: Slice::read(object) })
    }
}

/// The name of the Service that it is of.
pub(super) fn service(object: &EndpointSlice) -> Option<&str> {
    object.labels().get(SERVICE).map(String::as_str)
}

impl Slices {
    /// Those of a Service.
    pub fn of(&self, service: &Name) -> &[Arc<Slice>] {
        self.all.get(service).map_or(&[], Vec::as_slice)
    }

    /// All of them.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Slice>> {
        self.all.values().flatten()
    }

    /// How many changes there were so far.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// The Services whose slices are others since there were only so many changes. Nothing where that was too long
    /// ago to tell.
    pub fn changed_since(&self, changes: u64) -> Option<impl Iterator<Item = &Name>> {
        let missed = usize::try_from(self.changes.checked_sub(changes)?).ok()?;
        let known = self.recent.len().checked_sub(missed)?;
        Some(self.recent.range(known..))
    }

    /// Adds a slice, or puts it in the place of another one of its name.
    pub fn add(&mut self, service: Name, slice: Slice) {
        let amount = self.amounts.entry(Arc::clone(&service.namespace)).or_default();
        *amount += slice.amount();
        let slices = self.all.entry(service.clone()).or_default();
        match slices.iter_mut().find(|it| it.name == slice.name) {
            Some(known) => {
                *amount -= known.amount();
                *known = Arc::new(slice);
            }
            None => {
                if !named_after(&slice.name).any(|it| *it == *service.name) {
                    let name = Name { name: (*slice.name).into(), ..service.clone() };
                    self.misnamed.insert(name, service.clone());
                }
                // Most Services have one.
                slices.reserve_exact(1);
                slices.push(Arc::new(slice));
            }
        }
        self.note(service);
    }

    /// Takes a slice out, whosever it is.
    pub fn remove(&mut self, namespace: &str, name: &str) -> bool {
        let is_it = |slice: &Arc<Slice>| *slice.name == *name;
        let near = |name: &str| Name { namespace: namespace.into(), name: name.into() };
        let misnamed = self.misnamed.remove(&near(name));
        let found = misnamed.into_iter().chain(named_after(name).map(near)).find_map(|service| {
            let slices = self.all.get_mut(&service)?;
            let slice = slices.remove(slices.iter().position(is_it)?);
            let is_last = slices.is_empty();
            Some((service, slice, is_last))
        });
        let Some((service, slice, is_last)) = found else { return false };
        self.forget(namespace, &slice);
        if is_last {
            self.all.remove(&service);
        }
        self.note(service);
        true
    }

    fn forget(&mut self, namespace: &str, slice: &Slice) {
        if let Some(amount) = self.amounts.get_mut(namespace) {
            *amount -= slice.amount();
            if *amount == 0 {
                self.amounts.remove(namespace);
            }
        }
    }

    fn note(&mut self, service: Name) {
        self.changes += 1;
        if self.recent.len() == REMEMBERED {
            self.recent.pop_front();
        }
        self.recent.push_back(service);
    }

    /// As much of a slice as is to be kept.
    fn part(&self, service: &Name, asks: Option<&Service>, mut slice: Slice) -> Slice {
        let Some(asks) = asks else { return slice.without(Lack::Unasked(None)) };
        if slice.lacks.is_none() && !slice.keep(&asks.ports) {
            slice.lacks = Some(Lack::Unasked(Some(digest(&asks.ports))));
        }
        let (before, others): (Vec<_>, Vec<_>) =
            self.of(service).iter().partition(|it| it.name == slice.name);
        let others = others.iter().filter(|it| it.lacks != Some(Lack::Room)).count();
        let amount = self.amounts.get(&service.namespace).copied().unwrap_or_default()
            - before.iter().map(|it| it.amount()).sum::<usize>();
        let fits = amount + slice.amount() <= OF_NAMESPACE && others < OF_SERVICE;
        if fits { slice } else { slice.without(Lack::Room) }
    }

    /// Lets go of what no Service asks for any more. Returns the Services that ask for more than there is, and with
    /// `retry` those for whose slices there was no room and may be now.
    pub(super) fn lacking(&mut self, services: &Services, retry: bool) -> Vec<Name> {
        let all: Vec<Name> = self.all.keys().cloned().collect();
        self.lacking_of(&all, services, retry)
    }

    /// The same for some Services.
    pub(super) fn lacking_of(
        &mut self,
        names: &[Name],
        services: &Services,
        retry: bool,
    ) -> Vec<Name> {
        let (mut lacking, mut unasked) = (Vec::new(), Vec::new());
        for (name, slices) in names.iter().map(|name| (name, self.of(name))) {
            let Some(service) = services.get(name) else {
                unasked.extend(slices.iter().any(|it| it.amount() > 0).then(|| name.clone()));
                continue;
            };
            let amount = || self.amounts.get(&name.namespace).copied().unwrap_or_default();
            let lacks = |slice: &Arc<Slice>| match &slice.lacks {
                Some(Lack::Unasked(then)) => *then != Some(digest(&service.ports)),
                Some(Lack::Room) => retry && amount() < OF_NAMESPACE / 2,
                Some(Lack::Sense(_)) | None => false,
            };
            lacking.extend(slices.iter().any(lacks).then(|| name.clone()));
        }
        for name in unasked {
            let Some(mut slices) = self.all.remove(&name) else { continue };
            for slice in &mut slices {
                self.forget(&name.namespace, slice);
                *slice = Arc::new(slice.without(Lack::Unasked(None)));
            }
            self.all.insert(name, slices);
        }
        lacking
    }
}

/// The names of the Services that Kubernetes would give a slice of this name.
fn named_after(slice: &str) -> impl Iterator<Item = &str> {
    slice.rmatch_indices('-').map(|(end, _)| &slice[..end]).chain([slice])
}

fn digest(ports: &[Port]) -> u64 {
    let mut hasher = DefaultHasher::new();
    for Port { name, protocol, .. } in ports {
        (name, protocol).hash(&mut hasher);
    }
    hasher.finish()
}

impl Shelf<Labelled> for Slices {
    fn add(&mut self, Name { namespace, .. }: Name, kept: Labelled) {
        let service = Name { namespace, name: kept.name };
        let part = self.part(&service, kept.service.as_deref(), kept.slice);
        self.add(service, part);
    }

    fn set(&mut self, Name { namespace, name }: Name, kept: Option<Labelled>) -> bool {
        let Some(kept) = kept else { return self.remove(&namespace, &name) };
        let service = Name { namespace, name: kept.name };
        let slice = self.part(&service, kept.service.as_deref(), kept.slice);
        match self.of(&service).iter().find(|it| it.name == slice.name) {
            Some(known) if **known == slice => return false,
            Some(_) => {}
            // It may have been another Service's.
            None => drop(self.remove(&service.namespace, &name)),
        }
        self.add(service, slice);
        true
    }

    fn pack(&mut self) {
        self.all = std::mem::take(&mut self.all).into_iter().collect();
    }

    fn succeed(&mut self, before: Self) -> bool {
        let changed = self.all != before.all;
        // From these nobody can tell what has changed since then.
        self.recent.clear();
        self.changes = before.changes + u64::from(changed);
        changed
    }
}

#[cfg(test)]
mod tests {
    use super::super::Backend;
    use super::*;

    fn of(service: &str) -> Name {
        Name { namespace: "shop".into(), name: service.into() }
    }

    fn labelled(service: &str, slice: &str, ports: usize) -> (Name, Option<Labelled>) {
        let port = |number: usize| port(&number.to_string());
        let ports: Vec<Port> = (0..ports).map(port).collect();
        let asks = Service { ports: ports.clone(), ..Service::default() };
        let slice = Slice { name: slice.into(), ports, ..Slice::default() };
        let name = of(&slice.name);
        (name, Some(Labelled { name: service.into(), service: Some(asks.into()), slice }))
    }

    fn port(name: &str) -> Port {
        Port { name: name.into(), protocol: "TCP".into(), port: 80 }
    }

    fn changed(slices: &Slices, since: u64) -> Option<Vec<&str>> {
        Some(slices.changed_since(since)?.map(|it| &*it.name).collect())
    }

    #[test]
    fn whose_slices_have_changed_is_known_for_a_while() {
        let mut slices = Slices::default();
        let mut set = |(name, kept)| {
            let before = slices.changes();
            let is_new = slices.set(name, kept);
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
        for number in 0..REMEMBERED {
            slices.set(of("2"), labelled("b", "2", number + 3).1);
        }
        assert_eq!(changed(&slices, 0), None, "that is too long ago");
    }

    #[test]
    fn a_new_list_says_whether_anything_has_changed_but_not_what() {
        let list = |ports| {
            let mut slices = Slices::default();
            let (name, kept) = labelled("a", "1", ports);
            Shelf::add(&mut slices, name, kept.unwrap());
            slices
        };
        let (first, mut same, mut other) = (list(1), list(1), list(2));
        let seen = first.changes();
        assert!(!same.succeed(first));
        assert_eq!(changed(&same, seen), Some(Vec::new()));
        assert!(other.succeed(same));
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
    fn what_no_service_asks_for_is_not_kept_until_one_does() {
        let mut slices = Slices::default();
        let set = |slices: &mut Slices, services: &Services| {
            for service in ["a", "b"] {
                let (name, kept) = labelled(service, service, 3);
                let service = services.get(&of(service)).cloned();
                slices.set(name, kept.map(|kept| Labelled { service, ..kept }));
            }
        };
        let kept = |slices: &Slices| ["a", "b"].map(|it| slices.of(&of(it))[0].ports.len());
        let one = asking(&[("a", &["0"])]);
        set(&mut slices, &one);
        assert_eq!((kept(&slices), slices.lacking(&one, false)), ([1, 0], Vec::new()));
        // The one asks for another port, and the other for any.
        let two = asking(&[("a", &["0", "2"]), ("b", &["1"])]);
        assert_eq!(slices.lacking(&two, false), ["a", "b"].map(of));
        set(&mut slices, &two);
        assert_eq!((kept(&slices), slices.lacking(&two, false)), ([2, 1], Vec::new()));
        let three = asking(&[("a", &["0", "2"])]);
        assert_eq!((slices.lacking(&three, false), kept(&slices)), (Vec::new(), [2, 0]));
        assert_eq!(slices.amounts.values().sum::<usize>(), 2);
        assert!(slices.remove("shop", "a") && slices.remove("shop", "b"));
        assert!(slices.amounts.is_empty());
    }

    #[test]
    fn what_one_namespace_has_is_bounded_and_its_own_trouble() {
        let services = asking(&[("a", &["0"]), ("b", &["0"])]);
        let mut slices = Slices::default();
        let backend = |number: u32| Backend {
            address: std::net::Ipv4Addr::from(number).into(),
            port: 80,
            weight: 1,
            node: None,
        };
        let backends: Arc<[Backend]> = (0..OF_NAMESPACE as u32 / 2).map(backend).collect();
        let mut set = |service: &str, name: &str, size: usize| {
            let (_, mut kept) = labelled(service, name, 1);
            kept.as_mut().unwrap().slice.backends = backends[..size].into();
            slices.set(of(name), kept);
            let lacks = slices.of(&of(service)).iter().filter(|it| it.lacks == Some(Lack::Room));
            (lacks.count(), slices.lacking(&services, true).len())
        };
        let half = OF_NAMESPACE / 2;
        assert_eq!(set("a", "1", half - 1), (0, 0));
        assert_eq!(set("a", "2", half), (1, 0), "one more is one too many");
        assert_eq!(set("b", "3", half - 1), (0, 0), "a smaller one has room");
        assert_eq!(set("b", "3", 1), (0, 0));
        assert_eq!(set("a", "1", 1), (1, 1), "there may be room again");
        for number in 0..2 * OF_SERVICE {
            set("b", &format!("b{number}"), 1);
        }
        assert_eq!(["b0", "b2000"].map(|it| set("b", it, 1).0), [OF_SERVICE + 1; 2]);
    }
}
