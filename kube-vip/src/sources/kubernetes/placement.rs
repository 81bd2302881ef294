//! Selects the Lease and the interface for a Service's addresses.

use std::net::IpAddr;

use kube_vip_kubernetes::lease::{self, LeaseName};
use kube_vip_kubernetes::services::{Name, Service};

use crate::config::{Announce, VipInterface};
use crate::settings::Services as ServiceSettings;

/// Picks the Lease for `vip` among the `leases` that all Services share; `None` means the agent's default Lease. The
/// choice depends only on the address, so nodes agree even while they see different Services.
pub(super) fn common_lease(leases: &[Option<LeaseName>], vip: &IpAddr) -> Option<LeaseName> {
    let count = u32::try_from(leases.len()).unwrap_or(u32::MAX);
    let index = lease::index_of(vip, count) as usize;
    leases.get(index).cloned().flatten()
}

/// The Service's own Lease, if it uses per-Service election.
pub(super) fn own_lease(
    rules: &ServiceSettings,
    name: &Name,
    service: &Service,
) -> Option<LeaseName> {
    if !has_own_election(rules, service) {
        return None;
    }

    let lease = annotated_lease(name, service).unwrap_or_else(|| LeaseName::of_service(name));
    Some(lease)
}

/// Whether the Service's addresses are elected with a Lease of their own, instead of one that all Services share.
pub(super) fn has_own_election(rules: &ServiceSettings, service: &Service) -> bool {
    let is_requested =
        rules.elect_on_demand && service.annotations.is_on("forcePerServiceElection");
    let follows_pods = service.policy == "Local" && service.annotations.is_on("follow-pods");
    rules.elect_each || is_requested || follows_pods
}

/// The Lease in the Service's `leaseName` annotation, if that is valid.
pub(super) fn annotated_lease(name: &Name, service: &Service) -> Option<LeaseName> {
    let text = service.annotations.get("leaseName")?;
    if text.is_empty() {
        return None;
    }
    LeaseName::new(text, None, &name.namespace).ok()
}

/// Returns the interface for a Service's addresses: the one in its annotation, or else the one in the settings. `None`
/// means the agent's main interface. In WireGuard mode the addresses belong to tunnels, so neither applies.
pub(super) fn interface(rules: &ServiceSettings, service: &Service) -> Option<VipInterface> {
    if rules.announce == Announce::WireGuard {
        return None;
    }

    let annotated = service.annotations.get("serviceInterface").and_then(VipInterface::read);
    annotated.or_else(|| rules.interface.clone())
}
