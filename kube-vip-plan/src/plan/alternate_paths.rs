//! Plans alternate paths to peers: forced tunnels, and paths over a VIP's link if that is not the peers' default
//! link.
//!
//! Each is an extra entry in `NODES`, because a path per frontend would cost every packet a lookup.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use kube_vip_common::table::Slot;

use super::nodes::{self, IPV4, IPV6, primary_address};
use super::{AlternatePath, HopKind, NextHop, Node, paths};
use crate::config::{Config, Forwarding, Peer};
use crate::view::{Link, PathState, View};

type AlternatePaths = BTreeMap<String, AlternatePath>;

/// Each path uses one of the `NODES` entries that fit into a slot. Above this limit, per-link paths are dropped in
/// favour of the default link.
const MAX_ALTERNATE_PATHS: usize = 128;

/// Plans the paths to peers that exist besides each peer's default path: tunnels for load balancers whose forwarding
/// method demands one, and paths over the link of each VIP. The latter are omitted unless all of them fit.
pub(super) fn plan(view: &View, nodes: &BTreeMap<String, Node>) -> AlternatePaths {
    let mut alternate_paths = forced_tunnels(view, nodes);
    let link_paths = paths_over_vip_links(view, nodes);

    // A load-balancing table names a host or an alternate path by a small index, so their total number is limited.
    // Index 0 is reserved for "no host".
    let free_indices = (Slot::MAX_NODES as usize - 1).saturating_sub(nodes.len());
    if alternate_paths.len() + link_paths.len() <= MAX_ALTERNATE_PATHS.min(free_indices) {
        alternate_paths.extend(link_paths);
    }
    alternate_paths
}

/// Whether any load balancer forces tunnels, even to on-link peers.
pub(super) fn asks_for_tunnels(config: &Config) -> bool {
    config.load_balancers.iter().any(|balancer| balancer.forwarding == Forwarding::Tunnel)
}

/// Plans an IP tunnel to each peer on a local link, if the forwarding method of any load balancer demands tunnels. The
/// default path to such a peer has no tunnel.
fn forced_tunnels(view: &View, nodes: &BTreeMap<String, Node>) -> AlternatePaths {
    if !asks_for_tunnels(&view.config) {
        return AlternatePaths::new();
    }

    let mut tunnels = Vec::new();
    for peer in view.config.probed_peers() {
        let Some(node) = nodes.get(&peer.id) else { continue };

        let path = AlternatePath {
            peer: peer.id.clone(),
            hop4: tunnel_hop(view, peer, node, IPV4),
            hop6: tunnel_hop(view, peer, node, IPV6),
        };
        // A peer that is not on a local link gets no next hop from `tunnel_hop`, and is skipped here.
        if path.hop4.is_some() || path.hop6.is_some() {
            let path_name = AlternatePath::tunnel(&peer.id);
            tunnels.push((path_name, path));
        }
    }
    AlternatePaths::from_iter(tunnels)
}

/// Turns the direct next hop to an on-link peer into a tunnel over the same link, for IPv4 if `v4` and else for IPv6.
///
/// Returns `None` if the peer is not on-link, or if either host lacks an address of that family for its tunnel end.
fn tunnel_hop(view: &View, peer: &Peer, node: &Node, v4: bool) -> Option<NextHop> {
    let hop = node.hop(v4)?;
    let has_endpoints = primary_address(&view.config.local_peer, v4).is_some()
        && primary_address(peer, v4).is_some();
    if hop.through != HopKind::Link || !has_endpoints {
        return None;
    }

    Some(NextHop { through: HopKind::Tunnel, ..*hop })
}

/// Plans a path to each peer over every interface that has VIPs, where that is not the peer's default path.
///
/// A request then arrives on the link that its reply leaves by, which satisfies strict reverse path filtering (RFC 3704
/// §2.2) and avoids MTU mismatches.
fn paths_over_vip_links(view: &View, nodes: &BTreeMap<String, Node>) -> AlternatePaths {
    let config = &view.config;
    // `link_addresses` has the addresses that peers have on further links, by peer id.
    if config.link_addresses.is_empty() {
        return AlternatePaths::new();
    }

    let interfaces = vip_interfaces(view);
    let mut alternate_paths = AlternatePaths::new();
    for peer in config.probed_peers() {
        let Some(addresses) = config.link_addresses.get(&peer.id) else { continue };
        let Some(node) = nodes.get(&peer.id) else { continue };

        for (name, interface) in &interfaces {
            if let Some(path) = path_over_interface(view, peer, node, addresses, interface) {
                alternate_paths.insert(AlternatePath::over(name, &peer.id), path);
            }
        }
    }
    alternate_paths
}

/// Plans the path to `peer` over `interface`. `node` has the next hops of the peer's default path, and
/// `link_addresses` are the peer's addresses on further links.
///
/// Returns `None` if the peer is not on that link, or if its default path uses the link already.
fn path_over_interface(
    view: &View,
    peer: &Peer,
    node: &Node,
    link_addresses: &[IpAddr],
    interface: &Link,
) -> Option<AlternatePath> {
    let is_default_link = node.hop4.as_ref().is_some_and(|hop| hop.interface == interface.index);
    if is_default_link {
        return None;
    }

    let mut hops = link_addresses.iter().filter_map(|address| nodes::direct_hop(view, *address));
    let direct_hop = hops.find(|hop| hop.interface == interface.index);
    let is_peer_on_link = direct_hop.is_some() || has_subnet_of(interface, link_addresses);
    if !is_peer_on_link {
        return None;
    }

    let (hop4, hop6) = match direct_hop {
        // The peer's MAC address serves both IP families.
        Some(hop) if !loses_probes_on_other_links(view, peer) => (Some(hop.clone()), Some(hop)),
        // The link has failed: the peer does not answer ARP or NDP there, or probes over it are lost. Open connections
        // still refer to this path, so it stays, with the next hops of the default path.
        _ => (node.hop4.clone(), node.hop6.clone()),
    };
    Some(AlternatePath { peer: peer.id.clone(), hop4, hop6 })
}

/// Whether the probes of either IP family show that packets do not reach `peer` over its non-default links.
fn loses_probes_on_other_links(view: &View, peer: &Peer) -> bool {
    [IPV4, IPV6]
        .into_iter()
        .any(|v4| paths::probe_results(&view.probes, peer, v4).other_links == PathState::Blocked)
}

/// The existing interfaces on which VIPs are configured, each once and with its name.
fn vip_interfaces(view: &View) -> Vec<(&String, &Link)> {
    let config = &view.config;
    let names: BTreeSet<&String> =
        config.vips.records().filter_map(|vip| config.interface_for(vip)).collect();

    names.into_iter().filter_map(|name| view.links.get_key_value(name)).collect()
}

/// Whether any of `addresses` lies in a subnet of `interface`.
fn has_subnet_of(interface: &Link, addresses: &[IpAddr]) -> bool {
    interface
        .addresses
        .iter()
        .any(|subnet| addresses.iter().any(|address| subnet.contains(address)))
}
