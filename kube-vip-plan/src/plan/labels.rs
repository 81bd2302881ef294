//! Plans this Node's Service labels.

use std::net::IpAddr;

use kube_vip_kubernetes::service_labels::{Managed, Provided};

use super::{Desired, routes};
use crate::view::View;

/// A node provides a Service if it owns or announces one of its addresses. IPv4 is preferred.
pub fn service_labels(view: &View, desired: &Desired) -> Managed {
    let vips = &desired.dataplane.vips;
    let provided = |address: &IpAddr| {
        let vip = vips.get(address)?;
        let exclusive = vip.grant.is_some();
        let is_here =
            if vip.routed { routes::withheld(view, vips, address).is_none() } else { exclusive };
        is_here.then_some(Provided { address: *address, exclusive })
    };
    let first =
        |addresses: &[IpAddr]| addresses.iter().filter_map(provided).min_by_key(|it| it.address);
    view.config.services.values().map(|it| (it.name.clone(), first(&it.vips))).collect()
}
