//! The settings by which these agents differ from other load balancers.

use kube_vip_kubernetes::Installation;
use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::services::Service;

use super::balancer::{Balancer, NO_CLASS};
use crate::settings::{Lease, Manager, ManagerOptions, Services, Takeover};
use crate::sources::kubernetes::{claims, lease_name};

#[derive(Clone)]
pub(crate) struct Identity {
    pub(super) node: String,
    pub(super) rules: Services,
    pub(super) installation: Installation,
    pub(super) takeover: Takeover,
    /// The Lease for Services.
    pub(super) lease: LeaseName,
    /// The namespace of the installation's records.
    pub(super) namespace: String,
    pub(super) may_probe: bool,
}

impl Identity {
    /// Collects the settings by which this installation tells its own Services and Leases from those of other load
    /// balancers. Returns `None` if the agent serves no Services.
    pub(crate) fn new(manager: &Manager, options: &ManagerOptions) -> anyhow::Result<Option<Self>> {
        let Some(service_settings) = &manager.services else { return Ok(None) };

        // This Lease only serves to find out the namespace of the agent's Pod, which `lease_name` fills in.
        let lease_without_namespace = Lease { namespace: None, ..service_settings.lease.clone() };

        Ok(Some(Self {
            node: manager.node.clone(),
            rules: service_settings.clone(),
            installation: options.installation.clone(),
            // Whether to take over the Services of other load balancers.
            takeover: options.takeover,
            lease: lease_name(&service_settings.lease)?,
            namespace: lease_name(&lease_without_namespace)?.namespace,
            may_probe: manager.conflict_detection,
        }))
    }

    /// Whether these agents would serve the Service if they were alone.
    pub(crate) fn selects(&self, service: &Service) -> bool {
        claims::is_ours(service, &self.rules)
    }

    /// Whether this installation serves the `loadBalancerClass` called `name`. [`NO_CLASS`] stands for Services without
    /// a class.
    pub(super) fn selects_class(&self, name: &str) -> bool {
        let class_or_none = (name != NO_CLASS).then_some(name);
        self.rules.class.serves(class_or_none)
    }

    pub(super) fn has_installation_name(&self) -> bool {
        self.installation.name().is_some()
    }

    /// Whether these agents may run from a manifest that was written for Go kube-vip, the older implementation. They
    /// then replace its agents one by one, and may have only its RBAC permissions.
    pub(super) fn may_replace_go_kube_vip(&self) -> bool {
        self.takeover == Takeover::Implied
    }

    pub(super) fn allocates(&self) -> bool {
        self.rules.pools.is_some()
    }

    /// The load balancer that these agents' own statuses appear to come from.
    pub(super) fn balancer(&self) -> Balancer {
        match self.installation.name() {
            Some(name) => Balancer::Installation(name.to_owned()),
            None => Balancer::KubeVip,
        }
    }

    /// Returns the other load balancer that has written a Service's status. Returns `None` if the status is empty, may
    /// be this installation's own, or comes from a controller that this installation cooperates with.
    pub(super) fn foreign_status_writer(&self, service: &Service) -> Option<Balancer> {
        let writer = Balancer::of_status(service)?;
        if writer == self.balancer() || self.works_with(&writer) {
            return None;
        }
        Some(writer)
    }

    /// Whether this installation cooperates with another load `balancer` in the cluster, instead of competing for its
    /// Services. Go kube-vip is the older implementation, which this one can replace.
    pub(super) fn works_with(&self, balancer: &Balancer) -> bool {
        // Agents that replace MetalLB hand its addresses over by a separate mechanism.
        let replaces_metallb = self.rules.metallb.is_some();

        match balancer {
            Balancer::Metallb => replaces_metallb,
            // An unknown controller may be the cluster's address allocator. Agents that replace MetalLB assume so. So
            // do agents that replace Go kube-vip and allocate nothing, because Go kube-vip announces any address that a
            // controller writes into a status.
            Balancer::Other(_) => {
                replaces_metallb || (self.may_replace_go_kube_vip() && !self.allocates())
            }
            // kube-vip-cloud-provider only allocates addresses. It competes with these agents' own allocator, unless
            // both serve the same Services and take turns through one Lease, as in an installation without a name.
            Balancer::CloudProvider => {
                let shares_allocator_lease =
                    !self.has_installation_name() && self.selects_class(NO_CLASS);
                !self.allocates() || shares_allocator_lease
            }
            _ => false,
        }
    }

    /// The name of the Lease object whose annotations hold one of this installation's stores.
    pub(super) fn store_lease_name(&self, store: &str) -> LeaseName {
        LeaseName { namespace: self.namespace.clone(), name: self.installation.store(store) }
    }
}
