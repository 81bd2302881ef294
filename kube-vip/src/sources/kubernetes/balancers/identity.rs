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
    /// `None` if the agent serves no Services.
    pub(crate) fn new(manager: &Manager, options: &ManagerOptions) -> anyhow::Result<Option<Self>> {
        let Some(rules) = &manager.services else { return Ok(None) };
        let in_own_namespace = Lease { namespace: None, ..rules.lease.clone() };

        Ok(Some(Self {
            node: manager.node.clone(),
            rules: rules.clone(),
            installation: options.installation.clone(),
            takeover: options.takeover,
            lease: lease_name(&rules.lease)?,
            namespace: lease_name(&in_own_namespace)?.namespace,
            may_probe: manager.conflict_detection,
        }))
    }

    /// Whether these agents would serve the Service if they were alone.
    pub(crate) fn selects(&self, service: &Service) -> bool {
        claims::is_ours(service, &self.rules)
    }

    pub(super) fn selects_class(&self, class: &str) -> bool {
        self.rules.class.serves(Some(class).filter(|class| *class != NO_CLASS))
    }

    pub(super) fn is_named(&self) -> bool {
        self.installation.name().is_some()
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

    /// The writer of a Service's status, unless that may be one of these agents, or works together with them.
    pub(super) fn foreign_writer(&self, service: &Service) -> Option<Balancer> {
        let writer = Balancer::of_status(service)?;
        if writer == self.balancer() || self.works_with(&writer) {
            return None;
        }
        Some(writer)
    }

    /// Whether these agents cooperate with `balancer` instead of competing for its Services.
    pub(super) fn works_with(&self, balancer: &Balancer) -> bool {
        // Replacing MetalLB has its own handover, in both directions.
        let replaces_metallb = self.rules.metallb.is_some();

        match balancer {
            Balancer::Metallb => replaces_metallb,
            // Go kube-vip announces what any allocator writes into a status.
            Balancer::Other(_) => {
                replaces_metallb || (self.takeover == Takeover::Implied && !self.allocates())
            }
            // Both allocators share a Lease and a ConfigMap, and serve the same Services.
            Balancer::CloudProvider => {
                !self.allocates() || (!self.is_named() && self.selects_class(NO_CLASS))
            }
            _ => false,
        }
    }

    pub(super) fn store(&self, store: &str) -> LeaseName {
        LeaseName { namespace: self.namespace.clone(), name: self.installation.store(store) }
    }
}
