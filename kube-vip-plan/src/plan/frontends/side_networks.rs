//! Finds the Pods whose node lacks the network of a VIP on a second card.
//!
//! Such a node would reply through its default gateway, which may have no way to the clients, or drop a connection of
//! which it sees only one direction.

use std::net::IpAddr;

use ipnet::IpNet;

use crate::config::is_network;
use crate::plan::backend_paths::Topology;
use crate::plan::{ForwardingPath, Frontend, vips};
use crate::view::View;

/// The subnets of this node's interfaces that contain none of the addresses in its Node object, each with its
/// interface's index.
pub(in crate::plan) fn find(view: &View) -> Vec<(u32, IpNet)> {
    let listed = &view.config.local_peer.addresses;
    let mut networks = Vec::new();
    for link in view.links.values() {
        // Skip /32 and /128 addresses, and loopback and link-local ones.
        for network in link.addresses.iter().filter(|network| is_network(network)) {
            if !listed.iter().any(|address| network.contains(address)) {
                networks.push((link.index, network.trunc()));
            }
        }
    }
    networks
}

/// Describes a node that has ready Pods of the frontend, but no address in the VIP's network to reply from. Returns
/// `None` if there is no such node.
///
/// Only a VIP in a side network is checked: a subnet on a further interface of this node, which the Node object does
/// not list and other nodes may lack.
pub(super) fn peer_without_vip_network(
    topology: &Topology<'_>,
    vip: IpAddr,
    frontend: &Frontend,
) -> Option<String> {
    let view = topology.view;
    let (interface, network) =
        topology.side_networks.iter().find(|(_, network)| network.contains(&vip))?;

    // The network matters only if the VIP is announced on its link.
    if frontend.routed || vips::main_link(view, &vip)?.index != *interface {
        return None;
    }

    for pod in frontend.served_by().values() {
        let Some(node) = pod.node.as_deref() else { continue };

        let is_ready_on_peer = pod.weight > 0 && pod.way == ForwardingPath::Peer;
        if is_ready_on_peer && lacks_network(topology, node, *interface, network) {
            return Some(format!("{node} has Pods, but no address in {network} to reply from"));
        }
    }
    None
}

/// Whether the node `name` has no address in `network`, and is not reached through `interface` either. A node that has
/// not published its addresses, or has no next hop, is given the benefit of the doubt.
fn lacks_network(topology: &Topology<'_>, name: &str, interface: u32, network: &IpNet) -> bool {
    let Some(node) = topology.nodes.get(name) else { return false };
    let Some(published) = topology.view.config.link_addresses.get(name) else { return false };
    let Some(next_hop) = node.hop(network.addr().is_ipv4()) else { return false };

    let mut addresses = node.addresses.iter().chain(published);
    let has_address = addresses.any(|address| network.contains(address));
    next_hop.interface != interface && !has_address
}
