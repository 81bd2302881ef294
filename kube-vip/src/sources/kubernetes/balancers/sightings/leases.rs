//! What Leases show about other load balancers, and about the age of this installation.

use std::collections::BTreeSet;
use std::time::Duration;

use kube_vip_kubernetes::Installation;
use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::ownership::REGISTRY;
use kube_vip_kubernetes::pools::CLOUD_PROVIDER_LEASE;
use kube_vip_kubernetes::services::{Name, Service, Time};
use kube_vip_kubernetes::survey::Lease;

use super::super::balancer::{Balancer, KUBE_VIP_CLASS, NO_CLASS, State, class_of};
use super::{GO_LEASE, Scene};
use crate::sources::peer_annotation;

/// The field manager of the first releases, which sent no User-Agent.
const NAMELESS: &str = "unknown";

/// An installation counts as new for this long, which covers the start of its first agents.
const SETTLING_TIME: Duration = Duration::from_secs(120);

impl Scene<'_> {
    pub(super) fn live_leases(&self) -> impl Iterator<Item = (&LeaseName, &Lease, State)> {
        let all = self.survey.leases.iter().map(|(name, (lease, state))| (name, lease, *state));
        all.filter(|(_, _, state)| *state != State::Stopped)
    }

    /// The other load balancer that holds a Lease, and the classes that this shows it to take.
    pub(super) fn holder_of(
        &self,
        name: &LeaseName,
        lease: &Lease,
    ) -> Option<(Balancer, BTreeSet<String>)> {
        if name.name == CLOUD_PROVIDER_LEASE {
            let is_agent = lease.manager == "kube-vip" || lease.manager == NAMELESS;
            if is_agent {
                return None;
            }
            return Some((Balancer::CloudProvider, BTreeSet::from([NO_CLASS.to_owned()])));
        }
        if name.name.starts_with("cilium-l2announce-") {
            return Some((Balancer::Cilium, BTreeSet::new()));
        }
        if self.is_of_go(name, lease) {
            return Some((Balancer::KubeVip, self.classes_of_holder(name, lease)));
        }
        if *name == self.identity.lease {
            return None;
        }

        // The Lease of a single Service shows who serves that Service, but no class.
        if let Some(service) = self.service_with_lease(name) {
            let is_own = self.registered_lease(service).is_some();
            let writer = self.identity.foreign_writer(service).filter(Balancer::is_kube_vip)?;
            if is_own || lease.snapshot.is_legacy {
                return None;
            }
            return Some((writer, BTreeSet::new()));
        }

        // Any other Lease counts only if it is named after an installation.
        let balancer = installation_with_lease(&name.name)?;
        if balancer == self.identity.balancer() && self.is_among_own_leases(name) {
            return None;
        }

        // Of two installations, the older one takes the Services without a class.
        let is_older = self.created().is_none_or(|own| lease.created.as_ref() < Some(own));
        let classes = if is_older { self.classes_of_holder(name, lease) } else { BTreeSet::new() };
        Some((balancer, classes))
    }

    /// Whether Go kube-vip has last written this Lease for Services.
    pub(super) fn is_of_go(&self, name: &LeaseName, lease: &Lease) -> bool {
        let is_for_services = *name == self.identity.lease
            || name.name == GO_LEASE
            || self.service_with_lease(name).is_some()
            || (name.name.contains("svc") && lease.manager == "kube-vip");

        // Releases without the address registry write the same records as Go.
        let holder = &lease.snapshot.record.holder;
        let has_early_agent =
            self.cluster.nodes.get(holder).is_some_and(peer_annotation::sends_no_claims);
        let is_early_release = lease.manager == NAMELESS && has_early_agent;

        is_for_services && lease.snapshot.is_legacy && !is_early_release
    }

    pub(super) fn has_go_written_our_lease(&self) -> bool {
        let name = &self.identity.lease;
        self.survey.leases.get(name).is_some_and(|(lease, _)| self.is_of_go(name, lease))
    }

    /// Whether this is the agents' main Lease, or any in their namespace.
    fn is_among_own_leases(&self, name: &LeaseName) -> bool {
        name.namespace == self.identity.namespace || *name == self.identity.lease
    }

    /// The classes that the holder of a kube-vip Lease takes.
    fn classes_of_holder(&self, name: &LeaseName, lease: &Lease) -> BTreeSet<String> {
        let is_trusted = self.is_among_own_leases(name) || name.namespace == "kube-system";
        if !is_trusted && !self.trusts_tenants() {
            return BTreeSet::new();
        }

        let holder = lease.snapshot.record.holder.as_str();
        let candidates = match self.service_with_lease(name) {
            Some(service) => vec![service],
            None => self.cluster.services.values().map(|service| &**service).collect(),
        };

        let mut classes = BTreeSet::new();
        for service in candidates {
            let is_held_by_us = self.registered_lease(service).is_some_and(|own| own != name)
                && self.holds(service);
            let is_own_status =
                self.identity.is_named() && self.identity.foreign_writer(service).is_none();
            if service.annotations.get("vipHost") == Some(holder)
                && !is_held_by_us
                && !is_own_status
            {
                classes.insert(class_of(service).to_owned());
            }
        }

        // Without a sign of a class of its own, the holder takes both default classes.
        let defaults = BTreeSet::from([NO_CLASS, KUBE_VIP_CLASS].map(str::to_owned));
        if classes.is_subset(&defaults) {
            return defaults;
        }
        classes
    }

    fn service_with_lease(&self, lease: &LeaseName) -> Option<&Service> {
        let name = Name::new(&lease.namespace, lease.name.strip_prefix("kubevip-")?);
        self.cluster.services.get(&name).map(|service| &**service)
    }

    /// Whether this installation is new: none of its Leases in use has existed for [`SETTLING_TIME`].
    ///
    /// Only then may a Lease in any namespace, or a Service's field manager, show who takes *other* Services, because
    /// tenants can forge both.
    pub(super) fn trusts_tenants(&self) -> bool {
        let allocator = self.identity.installation.allocator_lease();
        let registry = self.identity.store(REGISTRY);

        for (name, (lease, _)) in &self.survey.leases {
            let is_own = if *name == self.identity.lease {
                !lease.snapshot.is_legacy
            } else {
                name.name == allocator
            };
            let is_own_and_renewed = is_own && lease.snapshot.age < SETTLING_TIME;
            let is_registry_with_claims = *name == registry && !self.survey.held.is_empty();
            let is_in_use = is_own_and_renewed || is_registry_with_claims;
            if is_in_use && lease.has_existed_for(SETTLING_TIME) {
                return false;
            }
        }
        true
    }

    /// When this installation first held a Lease; `None` if it is new.
    pub(super) fn created(&self) -> Option<&Time> {
        let allocator = self.identity.installation.allocator_lease();
        let own = self
            .survey
            .leases
            .iter()
            .filter(|(name, _)| **name == self.identity.lease || name.name == allocator);
        own.filter_map(|(_, (lease, _))| lease.created.as_ref()).min()
    }
}

fn installation_with_lease(lease: &str) -> Option<Balancer> {
    if lease == GO_LEASE {
        return Some(Balancer::KubeVip);
    }

    let rest = lease.strip_prefix("kube-vip-")?;
    let name = rest.strip_suffix("-lock").or_else(|| rest.strip_suffix("-allocator"))?;
    let installation = Installation::new(name).ok()?;
    Some(Balancer::Installation(installation.name()?.to_owned()))
}
