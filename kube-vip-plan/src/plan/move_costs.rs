//! Finds the Leases that cannot move to another node without ending connections.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_types::lease::LeaseName;

use super::DataPlane;
use crate::config::{Owner, TransportAddr};
use crate::view::View;

/// Connections that exist only on the owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MoveCost {
    /// Those to the control plane's VIP, unless the eBPF programs balance them.
    ControlPlane,
    /// Those to the Service port with this name, which the service proxy serves.
    ProxiedPort(Arc<str>),
}

/// One example for each Lease that has any. `None` is the main Lease.
pub type MoveCosts = BTreeMap<Option<LeaseName>, MoveCost>;

impl fmt::Display for MoveCost {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ControlPlane => out.write_str("the control plane"),
            Self::ProxiedPort(name) => write!(out, "Service {name}"),
        }
    }
}

/// Finds the Leases that cannot move to another node without ending connections, each with one example of such
/// connections.
///
/// `ports_with_proxy_connections` lists the ports that kube-vip balances, but that still have open connections through
/// the service proxy.
pub fn move_costs(
    view: &View,
    dataplane: &DataPlane,
    ports_with_proxy_connections: &BTreeSet<TransportAddr>,
) -> MoveCosts {
    let vips = &view.config.vips;
    let mut costs = BTreeMap::new();

    // Connections to the control plane survive a move only if the eBPF programs balance them. A VIP whose owner is
    // `Everyone` is anycast, and never moves.
    let is_control_plane_balanced = view.uses_ebpf() && !view.config.load_balancers.is_empty();
    for vip in vips.records() {
        let is_control_plane = !vip.of_service;
        let is_elected_control_plane = is_control_plane && vip.owner != Owner::Everyone;
        if is_elected_control_plane && !is_control_plane_balanced {
            costs.insert(vip.lease(), MoveCost::ControlPlane);
        }
    }

    // The service proxy's connections exist only on the node that has translated them.
    for (address, name) in proxied_ports(view, dataplane, ports_with_proxy_connections) {
        if let Some(vip) = vips.get(address).filter(|vip| vip.owner != Owner::Everyone) {
            costs.entry(vip.lease()).or_insert_with(|| MoveCost::ProxiedPort(Arc::clone(name)));
        }
    }

    costs.into_iter().map(|(lease, cost)| (lease.cloned(), cost)).collect()
}

/// The address and name of each Service port that has connections through the service proxy, such as kube-proxy.
///
/// With nftables, these are all ports. With eBPF, they are the ports that are left to the proxy, and those in
/// `ports_with_proxy_connections`.
fn proxied_ports<'a>(
    view: &'a View,
    dataplane: &'a DataPlane,
    ports_with_proxy_connections: &BTreeSet<TransportAddr>,
) -> Vec<(&'a IpAddr, &'a Arc<str>)> {
    if !view.has_service_proxy {
        return Vec::new();
    }
    if view.uses_nftables() {
        return view.ports.iter().map(|((address, ..), port)| (address, &port.name)).collect();
    }

    let mut ports = Vec::new();
    for (port, frontend) in dataplane.frontends.iter() {
        let is_left_to_proxy = frontend.delegated.is_some();
        if is_left_to_proxy || ports_with_proxy_connections.contains(port) {
            let (address, ..) = port;
            ports.push((address, &frontend.name));
        }
    }

    // Ports that are never balanced may have no frontend.
    for port in &dataplane.service_proxy_ports {
        if let Some(balancer) = view.ports.get(port) {
            let (address, ..) = port;
            ports.push((address, &balancer.name));
        }
    }
    ports
}
