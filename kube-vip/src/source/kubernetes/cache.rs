//! What Services came to last time. When one of them changes the others stay what they are, which spares all that
//! comes after from looking at them.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use kube_vip_kubernetes::services::{Lack, Name, Service, Slice};

use super::ports::backends;
use crate::config::{self, LoadBalancer, Protocol, TransportAddr};
use crate::host::memory::pack;

/// All of them.
#[derive(Default)]
pub(super) struct Memory {
    services: BTreeMap<Name, Remembered>,
    /// Room for so many more backends. Nothing where some Service goes without: any change may make room for it.
    spare: Option<usize>,
}

/// A Service, who served it, and what they came to.
pub(super) struct Remembered {
    pub(super) service: Arc<Service>,
    pub(super) slices: Box<[Arc<Slice>]>,
    pub(super) balancers: Box<[Arc<LoadBalancer>]>,
    /// What is said of it; nothing where it has to be looked at each time, as something is wrong or hangs on
    /// more than the Service itself.
    pub(super) told: Option<Arc<config::Service>>,
}

impl Remembered {
    /// Whether it came from this Service with these slices, and from no others.
    pub(super) fn is_of(&self, service: &Arc<Service>, slices: &[Arc<Slice>]) -> bool {
        Arc::ptr_eq(&self.service, service)
            && self.slices.len() == slices.len()
            && self.slices.iter().zip(slices).all(|(old, new)| Arc::ptr_eq(old, new))
    }
}

impl Memory {
    /// What a Service came to last time.
    pub(super) fn of(&self, name: &Name) -> Option<&Remembered> {
        self.services.get(name)
    }

    /// Takes up what has changed, and forgets all but these Services. There is room for `spare` more backends.
    pub(super) fn learn(
        &mut self,
        changed: Vec<(Name, Remembered)>,
        ours: &[(&Name, &Arc<Service>)],
        spare: Option<usize>,
    ) {
        let are_most = 2 * changed.len() > self.services.len();
        self.services.extend(changed);
        if are_most {
            pack(&mut self.services);
        }
        if self.services.len() > ours.len() {
            let ours: HashSet<&Name> = ours.iter().map(|(name, _)| *name).collect();
            self.services.retain(|name, _| ours.contains(name));
        }
        self.spare = spare;
    }

    /// Takes out what is remembered of these Services.
    pub(super) fn split_off<'a>(&mut self, names: impl Iterator<Item = &'a Name>) -> Self {
        let services = names.filter_map(|name| self.services.remove_entry(name)).collect();
        Self { services, spare: None }
    }

    /// Takes it back; they have so many `backends` now at most.
    pub(super) fn merge(&mut self, part: Self, backends: usize) {
        self.services.extend(part.services);
        self.spare = self.spare.and_then(|spare| spare.checked_sub(backends));
    }

    /// What the ports of a Service come to with other slices. Nothing where more than that would change: one that
    /// nobody serves has no address, for one.
    pub(super) fn follow(
        &mut self,
        name: &Name,
        slices: &[Arc<Slice>],
    ) -> Option<Vec<(TransportAddr, Arc<LoadBalancer>)>> {
        // It is none that this agent serves.
        let Some(known) = self.services.get_mut(name) else { return Some(Vec::new()) };
        let told = known.told.as_ref()?;
        let is_balanced = |it: &Arc<LoadBalancer>| it.protocol != Protocol::Sctp;
        if !slices.iter().any(|it| it.serves()) || !known.balancers.iter().all(is_balanced) {
            return None;
        }
        // A slice that is left out is a trouble of its Service.
        if slices.iter().any(|it| matches!(it.lacks, Some(Lack::Sense(_) | Lack::Room))) {
            return None;
        }
        let (mut changed, mut balancers) = (Vec::new(), known.balancers.clone());
        let mut spare = self.spare?;
        for (port, balancer) in known.service.ports.iter().zip(&mut balancers) {
            let backends = backends(port, slices);
            if backends == balancer.backends {
                continue;
            }
            spare = (spare + balancer.backends.len()).checked_sub(backends.len())?;
            *balancer = Arc::new(LoadBalancer { backends, ..LoadBalancer::clone(balancer) });
            let place = |vip| ((vip, balancer.port, balancer.protocol), Arc::clone(balancer));
            changed.extend(told.vips.iter().copied().map(place));
        }
        self.spare = Some(spare);
        (known.slices, known.balancers) = (slices.into(), balancers);
        Some(changed)
    }
}
