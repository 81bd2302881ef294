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
    let mut published = published_addresses(service);
    if published.is_empty() {
        return None;
    }

    let mut reverted = service.clone();
    match refusal.reason {
        "LeasePending" | "LeaseRefused" => reverted.annotations.extend([("leaseName", "")]),
        "AddressRefused" => {
            // A valid list gives up the addresses that it omits, which another Service may be waiting for.
            if let Ok((requested, _)) = addresses::resolve(service, names) {
                published.retain(|address| requested.contains(address));
            }
            if published.is_empty() {
                return None;
            }

            let annotation = addresses::join(&published);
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
