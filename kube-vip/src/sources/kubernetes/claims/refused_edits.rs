//! Keeps a served Service on its addresses when an edit cannot be applied.
//!
//! The result follows from the Service's status, so all nodes agree on it, also after a restart.

use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_kubernetes::services::{Ingress, Service};

use crate::config::ServiceCondition;
use crate::plan::features;
use crate::sources::dns::Names;
use crate::sources::kubernetes::addresses;

/// Returns a copy of a Service without the edit that caused `refusal`, so that it can keep the addresses in its status.
/// The copy must be checked again.
///
/// Returns `None` if the Service has no address to keep, or if the refusal concerns neither its Lease nor its
/// addresses.
pub(super) fn revert(
    service: &Service,
    refusal: &ServiceCondition,
    names: &Names,
) -> Option<Arc<Service>> {
    let mut kept_addresses = published_addresses(service);
    if kept_addresses.is_empty() {
        return None;
    }

    let mut reverted = service.clone();
    match refusal.reason {
        // An empty `leaseName` selects the Service's default Lease.
        "LeasePending" | "LeaseRefused" => reverted.annotations.extend([("leaseName", "")]),
        "AddressRefused" => {
            // If the edited list of addresses can be parsed, the Service gives up those that the list omits, because
            // another Service may be waiting for them.
            if let Ok((requested, _)) = addresses::resolve(service, names) {
                kept_addresses.retain(|address| requested.contains(address));
            }
            if kept_addresses.is_empty() {
                return None;
            }

            let annotation = addresses::join(&kept_addresses);
            reverted.annotations.extend([("loadbalancerIPs", annotation.as_str())]);
        }
        _ => return None,
    }
    Some(Arc::new(reverted))
}

/// Returns the VIPs that kube-vip has written to the Service's status. Leaves out the entries without ports, which come
/// from other load balancers, and the external address of a gateway that forwards to the Service.
fn published_addresses(service: &Service) -> Vec<IpAddr> {
    let gateway = features::external_address(service);
    let entries = service.ingress.iter().filter(|entry| !entry.ports.is_empty());
    entries.filter_map(Ingress::address).filter(|address| Some(*address) != gateway).collect()
}
