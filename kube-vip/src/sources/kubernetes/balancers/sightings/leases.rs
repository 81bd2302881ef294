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
use super::{GO_LEASE, SurveyAnalysis};

/// An installation counts as new for this long, which covers the start of its first agents.
const SETTLING_TIME: Duration = Duration::from_secs(120);

impl SurveyAnalysis<'_> {
    pub(super) fn live_leases(&self) -> impl Iterator<Item = (&LeaseName, &Lease, State)> {
        let all = self.survey.leases.iter().map(|(name, (lease, state))| (name, lease, *state));
        all.filter(|(_, _, state)| *state != State::Stopped)
    }

    /// Identifies the other load balancer that holds a Lease; `None` if the Lease is our own, or belongs to no load
    /// balancer. Also returns the `loadBalancerClass` values that the holder serves, which are empty if the Lease does
    /// not reveal them.
    pub(super) fn holder_of(
        &self,
        name: &LeaseName,
        lease: &Lease,
    ) -> Option<(Balancer, BTreeSet<String>)> {
        if name.name == CLOUD_PROVIDER_LEASE {
            return holder_of_cloud_provider_lease(lease);
        }
        if name.name.starts_with("cilium-l2announce-") {
            return Some((Balancer::Cilium, BTreeSet::new()));
        }
        if self.is_written_by_go_kube_vip(name, lease) {
            return Some((Balancer::KubeVip, self.classes_of_holder(name, lease)));
        }
        if *name == self.identity.lease {
            return None;
        }

        // The Lease of a single Service shows who serves that Service, but no class.
        if let Some(service) = self.service_with_lease(name) {
            let holder = self.holder_of_service_lease(service, lease)?;
            return Some((holder, BTreeSet::new()));
        }
        self.holder_of_installation_lease(name, lease)
    }

    /// Returns the other kube-vip installation that holds the election Lease of a single Service. The holder is assumed
    /// to be whoever wrote the Service's status.
    ///
    /// Returns `None` if our own address registry lists the Service's address, or if the Lease has Go kube-vip's legacy
    /// format.
    fn holder_of_service_lease(&self, service: &Service, lease: &Lease) -> Option<Balancer> {
        let is_in_our_registry = self.lease_in_our_registry(service).is_some();
        if is_in_our_registry || lease.snapshot.is_legacy {
            return None;
        }
        self.identity.foreign_status_writer(service).filter(Balancer::is_kube_vip)
    }

    /// If a Lease is named after another kube-vip installation, returns that installation and the `loadBalancerClass`
    /// values to leave to it. An installation that is younger than ours is left no classes.
    fn holder_of_installation_lease(
        &self,
        name: &LeaseName,
        lease: &Lease,
    ) -> Option<(Balancer, BTreeSet<String>)> {
        let balancer = installation_with_lease(&name.name)?;
        if balancer == self.identity.balancer() && self.is_our_lease_or_in_our_namespace(name) {
            return None;
        }

        // Where two installations overlap, the older one takes the Services. The other one also counts as older if ours
        // has no Lease yet, or if its own Lease has no creation time (`None` sorts first).
        let is_other_older = match self.installation_created_at() {
            Some(own_creation) => lease.created.as_ref() < Some(own_creation),
            None => true,
        };
        let classes =
            if is_other_older { self.classes_of_holder(name, lease) } else { BTreeSet::new() };
        Some((balancer, classes))
    }

    /// Whether this is a Lease for Services whose last writer was Go kube-vip, the older implementation.
    pub(super) fn is_written_by_go_kube_vip(&self, name: &LeaseName, lease: &Lease) -> bool {
        self.is_services_lease(name, lease) && lease.snapshot.is_legacy
    }

    /// Whether some kube-vip uses this Lease to elect the node that announces Services. A Lease with a custom name can
    /// only be guessed, from that name and its field manager.
    fn is_services_lease(&self, name: &LeaseName, lease: &Lease) -> bool {
        *name == self.identity.lease
            || name.name == GO_LEASE
            || self.service_with_lease(name).is_some()
            || (name.name.contains("svc") && lease.manager == "kube-vip")
    }

    /// Whether Go kube-vip, the older implementation, was the last to write the Lease that these agents use for
    /// Services.
    pub(super) fn is_our_lease_written_by_go_kube_vip(&self) -> bool {
        let name = &self.identity.lease;
        self.survey
            .leases
            .get(name)
            .is_some_and(|(lease, _)| self.is_written_by_go_kube_vip(name, lease))
    }

    /// Whether this is the agents' main Lease, or any in their namespace.
    fn is_our_lease_or_in_our_namespace(&self, name: &LeaseName) -> bool {
        name.namespace == self.identity.namespace || *name == self.identity.lease
    }

    /// Infers which `loadBalancerClass` values the holder of another kube-vip's Lease serves, from the Services whose
    /// `vipHost` annotation names the holder's node. Returns none if the Lease may be forged.
    fn classes_of_holder(&self, name: &LeaseName, lease: &Lease) -> BTreeSet<String> {
        // A tenant could forge a Lease in its own namespace, to take Services away from an established installation. So
        // a Lease outside our namespace and `kube-system` counts only while this installation is new.
        let is_trusted =
            self.is_our_lease_or_in_our_namespace(name) || name.namespace == "kube-system";
        if !is_trusted && !self.is_new_installation() {
            return BTreeSet::new();
        }

        let holder = lease.snapshot.record.holder.as_str();
        let candidates = match self.service_with_lease(name) {
            Some(service) => vec![service],
            None => self.cluster.services.values().map(|service| &**service).collect(),
        };

        let mut classes = BTreeSet::new();
        for service in candidates {
            if service.annotations.get("vipHost") == Some(holder)
                && !self.has_our_address_or_status(service, name)
            {
                classes.insert(class_of(service).to_owned());
            }
        }

        // Unless the holder serves a custom class, it has kube-vip's defaults: no class, and kube-vip's own class.
        let defaults = BTreeSet::from([NO_CLASS, KUBE_VIP_CLASS].map(str::to_owned));
        if classes.is_subset(&defaults) {
            return defaults;
        }
        classes
    }

    /// Whether the address or the status of a Service shows that this installation serves it, rather than the holder
    /// of `foreign_lease`, although both may run on the same node.
    fn has_our_address_or_status(&self, service: &Service, foreign_lease: &LeaseName) -> bool {
        let is_held_under_other_lease =
            self.lease_in_our_registry(service).is_some_and(|lease| lease != foreign_lease)
                && self.has_address_we_hold(service);
        // Only an installation with a name can tell its own statuses from those of Go kube-vip. An empty status counts
        // as ours.
        let has_our_status = self.identity.has_installation_name()
            && self.identity.foreign_status_writer(service).is_none();
        is_held_under_other_lease || has_our_status
    }

    /// Returns the Service that `lease` belongs to, if it is a per-Service Lease. Those are named `kubevip-SERVICE`.
    fn service_with_lease(&self, lease: &LeaseName) -> Option<&Service> {
        let name = Name::new(&lease.namespace, lease.name.strip_prefix("kubevip-")?);
        self.cluster.services.get(&name).map(|service| &**service)
    }

    /// Whether this installation is new: none of the Leases that it uses was created more than [`SETTLING_TIME`] ago.
    ///
    /// Tenants can forge signs of another load balancer, such as a Lease in their namespace. Only a new installation
    /// trusts such signs fully, so that they cannot take Services away from an established one.
    pub(super) fn is_new_installation(&self) -> bool {
        let allocator_lease = self.identity.installation.allocator_lease();
        // The registry is the Lease in which our agents list the addresses that they announce.
        let registry_lease = self.identity.store_lease_name(REGISTRY);

        for (name, (lease, _)) in &self.survey.leases {
            // We have two election Leases: one for Services, and one for the allocator. The first is not ours if it has
            // the legacy format, because Go kube-vip may use the same name.
            let is_own_election = if *name == self.identity.lease {
                !lease.snapshot.is_legacy
            } else {
                name.name == allocator_lease
            };

            // Leases that an earlier installation has abandoned do not count.
            let since_last_renewal = lease.snapshot.age;
            let is_active_election = is_own_election && since_last_renewal < SETTLING_TIME;
            let is_active_address_registry =
                *name == registry_lease && !self.survey.addresses_we_hold.is_empty();

            let is_in_use = is_active_election || is_active_address_registry;
            if is_in_use && lease.has_existed_for(SETTLING_TIME) {
                return false;
            }
        }
        true
    }

    /// Returns the creation time of the older of this installation's two election Leases, for Services and for
    /// allocating addresses. Returns `None` if neither exists yet.
    pub(super) fn installation_created_at(&self) -> Option<&Time> {
        let allocator_lease = self.identity.installation.allocator_lease();
        self.survey
            .leases
            .iter()
            .filter(|(name, _)| **name == self.identity.lease || name.name == allocator_lease)
            .filter_map(|(_, (lease, _))| lease.created.as_ref())
            .min()
    }
}

/// Identifies the holder of the election Lease of kube-vip-cloud-provider, an address allocator. Returns that
/// controller and the `loadBalancerClass` values that it serves, or `None` if a kube-vip agent has written the Lease.
fn holder_of_cloud_provider_lease(lease: &Lease) -> Option<(Balancer, BTreeSet<String>)> {
    // The field manager comes from the writer's User-Agent.
    if lease.manager == "kube-vip" {
        return None;
    }
    Some((Balancer::CloudProvider, BTreeSet::from([NO_CLASS.to_owned()])))
}

/// Returns the kube-vip installation that uses a Lease of this name. A named installation has the Leases
/// `kube-vip-NAME-lock` and `kube-vip-NAME-allocator`.
fn installation_with_lease(lease: &str) -> Option<Balancer> {
    if lease == GO_LEASE {
        return Some(Balancer::KubeVip);
    }

    let rest = lease.strip_prefix("kube-vip-")?;
    let name = rest.strip_suffix("-lock").or_else(|| rest.strip_suffix("-allocator"))?;
    let installation = Installation::new(name).ok()?;
    Some(Balancer::Installation(installation.name()?.to_owned()))
}
