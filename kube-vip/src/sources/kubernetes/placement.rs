//! Selects the Lease and the interface for a Service's addresses.

use std::net::IpAddr;

use kube_vip_kubernetes::lease::{self, LeaseName};
use kube_vip_kubernetes::services::{Name, Service};

use crate::config::{Announce, VipInterface};
use crate::settings::Services;

/// The shared Lease for `vip`. It depends only on the address, so nodes agree even while they see different Services.
pub(super) fn common_lease(leases: &[Option<LeaseName>], vip: &IpAddr) -> Option<LeaseName> {
    let number = u32::try_from(leases.len()).unwrap_or(u32::MAX);
    leases.get(lease::index_of(vip, number) as usize).cloned().flatten()
}

/// The Service's own Lease, if it uses per-Service election.
pub(super) fn own_lease(rules: &Services, name: &Name, service: &Service) -> Option<LeaseName> {
    let annotation = |key: &str| service.annotations.get(key);
    let asks = rules.elect_on_demand && service.annotations.is_on("forcePerServiceElection");
    if !rules.elect_each && !asks {
        return None;
    }
    let given = annotation("leaseName").filter(|text| !text.is_empty());
    let given = given.and_then(|text| LeaseName::new(text, None, &name.namespace).ok());
    Some(given.unwrap_or_else(|| LeaseName::of_service(name)))
}

/// The interface for a Service's addresses; `None` means the first uplink.
pub(super) fn interface(rules: &Services, service: &Service) -> Option<VipInterface> {
    let own = service.annotations.get("serviceInterface").and_then(VipInterface::read);
    own.or_else(|| rules.interface.clone()).filter(|_| rules.announce != Announce::WireGuard)
}
