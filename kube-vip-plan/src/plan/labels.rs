//! Plans this Node's Service labels.

use std::net::IpAddr;

use kube_vip_types::service_labels::{Managed, Provided};

use super::{Desired, routes};
use crate::view::View;

/// Computes, for each Service, the address to publish in this Node's labels: one that the node owns or announces, IPv4
/// if possible. The value is `None` if the node serves none of the Service's addresses.
pub fn service_labels(view: &View, desired: &Desired) -> Managed {
    // Skip the Services that are left to another load balancer (`is_left`). That may be Go kube-vip, which uses the
    // same Node labels, and those must not be touched.
    let services = view.config.services.values().filter(|service| !service.is_left());
    let labels = services.map(|service| {
        let candidates = service.vips.iter().filter_map(|vip| served_address(view, desired, vip));
        // IPv4 addresses sort before IPv6 addresses.
        let preferred = candidates.min_by_key(|candidate| candidate.address);
        (service.name.clone(), preferred)
    });
    labels.collect()
}

/// Describes how this node serves an address, for the Node's label. `None` unless it owns the address or, for a routed
/// one, announces its route.
fn served_address(view: &View, desired: &Desired, address: &IpAddr) -> Option<Provided> {
    let vips = &desired.dataplane.vips;
    let vip = vips.get(address)?;
    let is_owner = vip.grant.is_some();

    let is_served_here = if vip.routed {
        let reason_not_to_announce = routes::withheld(view, vips, address);
        reason_not_to_announce.is_none()
    } else {
        is_owner
    };
    is_served_here.then_some(Provided { address: *address, exclusive: is_owner })
}
