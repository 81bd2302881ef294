//! Caches the evaluation result of each Service. Unchanged Services keep their `Arc`s, so later stages can skip them.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use kube_vip_kubernetes::services::{Name, Omission, Service, Slice};

use super::ports::backends;
use crate::config::{self, LoadBalancer, Protocol, TransportAddr};
use crate::linux::memory::pack;

/// The cached results of all Services.
#[derive(Default)]
pub(super) struct Cache {
    services: BTreeMap<Name, CacheEntry>,
    /// Remaining backend capacity. `None` if a Service did not fit, since any change may then free capacity for it.
    spare_backends: Option<usize>,
}

/// A Service, its endpoint slices, and the load balancers derived from them.
pub(super) struct CacheEntry {
    pub(super) service: Arc<Service>,
    pub(super) slices: Box<[Arc<Slice>]>,
    pub(super) balancers: Box<[Arc<LoadBalancer>]>,
    /// The evaluated Service. `None` if it must be re-evaluated every time, because it has errors or depends on other
    /// state.
    pub(super) evaluated: Option<Arc<config::Service>>,
}

impl CacheEntry {
    /// Whether this entry was derived from exactly these objects.
    pub(super) fn is_derived_from(&self, service: &Arc<Service>, slices: &[Arc<Slice>]) -> bool {
        Arc::ptr_eq(&self.service, service) && all_ptr_eq(&self.slices, slices)
    }
}

impl Cache {
    pub(super) fn get(&self, name: &Name) -> Option<&CacheEntry> {
        self.services.get(name)
    }

    /// Stores the new cache entries of the Services that have `changed`. Evicts the entries that are not among `ours`,
    /// the Services that this agent serves.
    ///
    /// `spare_backends` is the number of backends that still fit into the eBPF maps.
    pub(super) fn store(
        &mut self,
        changed: Vec<(Name, CacheEntry)>,
        ours: &[(&Name, &Arc<Service>)],
        spare_backends: Option<usize>,
    ) {
        let most_have_changed = 2 * changed.len() > self.services.len();
        self.services.extend(changed);
        if most_have_changed {
            // Inserting many entries leaves the B-tree's nodes partly empty, so rebuild it to save memory.
            pack(&mut self.services);
        }

        // Each of `ours` has an entry, so a longer cache means that some entries are obsolete.
        if self.services.len() > ours.len() {
            let ours: HashSet<&Name> = ours.iter().map(|(name, _)| *name).collect();
            self.services.retain(|name, _| ours.contains(name));
        }

        self.spare_backends = spare_backends;
    }

    /// Moves the entries of these Services into a separate cache.
    pub(super) fn split_off<'a>(&mut self, names: impl Iterator<Item = &'a Name>) -> Self {
        let services = names.filter_map(|name| self.services.remove_entry(name)).collect();
        Self { services, spare_backends: None }
    }

    /// Moves the entries of `part`, which came from [`Self::split_off`], back into this cache. `backends` is an upper
    /// bound on the backends that they use.
    pub(super) fn merge(&mut self, part: Self, backends: usize) {
        self.services.extend(part.services);
        // Deduct them from the room in the eBPF map. `None` means that it may be full, and disables `apply_slices`.
        self.spare_backends =
            self.spare_backends.and_then(|spare_backends| spare_backends.checked_sub(backends));
    }

    /// Updates the backends of one cached Service from its new EndpointSlices, and returns the ports whose backends
    /// have changed.
    ///
    /// This is the fast path for endpoint changes. It returns `None`, and changes nothing, if the Service needs a full
    /// evaluation, for example because its last endpoint is gone.
    pub(super) fn apply_slices(
        &mut self,
        name: &Name,
        slices: &[Arc<Slice>],
    ) -> Option<Vec<(TransportAddr, Arc<LoadBalancer>)>> {
        let Some(entry) = self.services.get_mut(name) else {
            // This agent does not serve the Service.
            return Some(Vec::new());
        };
        // No result is cached for a Service that has errors or depends on other state.
        let evaluated = entry.evaluated.as_ref()?;
        if !affects_only_backends(slices, &entry.balancers) {
            return None;
        }

        // A "converted" slice comes from the legacy Endpoints API. A dual-stack Service with such a slice is left to
        // the service proxy, so a switch of API needs a full evaluation.
        let was_converted = entry.slices.iter().any(|slice| slice.is_converted());
        if was_converted != slices.iter().any(|slice| slice.is_converted()) {
            return None;
        }

        let mut changed = Vec::new();
        let mut balancers = entry.balancers.clone();
        // This is `None` if some Service did not fit into the eBPF maps. Any change may then make room for that one.
        let mut spare_backends = self.spare_backends?;
        for (port, balancer) in entry.service.ports.iter().zip(&mut balancers) {
            let backends = backends(port, slices);
            if backends == balancer.backends {
                continue;
            }

            // Backends that no longer fit need a full evaluation.
            let available = spare_backends + balancer.backends.len();
            spare_backends = available.checked_sub(backends.len())?;

            *balancer = Arc::new(LoadBalancer { backends, ..LoadBalancer::clone(balancer) });
            for vip in &evaluated.vips {
                let address = (*vip, balancer.port, balancer.protocol);
                changed.push((address, Arc::clone(balancer)));
            }
        }

        self.spare_backends = Some(spare_backends);
        entry.slices = slices.into();
        entry.balancers = balancers;
        Some(changed)
    }
}

/// Whether a Service's new EndpointSlices can be applied by just replacing the backends of its `balancers`. That is not
/// so if it has no serving endpoint left, has an SCTP port, or has a slice that was rejected.
fn affects_only_backends(slices: &[Arc<Slice>], balancers: &[Arc<LoadBalancer>]) -> bool {
    if !slices.iter().any(|slice| slice.serves()) {
        return false;
    }
    // Whether kube-vip supports an SCTP port depends on its target port, which the slices may have changed.
    if balancers.iter().any(|balancer| balancer.protocol == Protocol::Sctp) {
        return false;
    }

    // A rejected slice must be reported, which takes a full evaluation. `lacks` says why content was dropped from a
    // slice: it is invalid (`Sense`), or over quota (`Room`).
    !slices.iter().any(|slice| matches!(slice.lacks, Some(Omission::Sense(_) | Omission::Room)))
}

/// [`Arc::ptr_eq`] for lists.
pub(super) fn all_ptr_eq<T>(old: &[Arc<T>], new: &[Arc<T>]) -> bool {
    old.len() == new.len() && old.iter().zip(new).all(|(old, new)| Arc::ptr_eq(old, new))
}
