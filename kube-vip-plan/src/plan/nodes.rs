//! Plans the next hop to each member host.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use super::alternate_paths::asks_for_tunnels;
use super::{HopKind, NextHop, Node, paths, uplinks};
use crate::config::{Backend, Config, Election, Peer, ServicePorts};
use crate::view::{Hop, Mac, PathState, Probe, View};

/// The values of a parameter `v4`, which selects an IP family.
pub(super) const IPV4: bool = true;
pub(super) const IPV6: bool = false;

/// The IPv6 minimum MTU (RFC 8200 §5). Lower path MTUs are ignored, since ICMP errors can be forged.
const MIN_MTU: u32 = 1280;

/// An address that no real network uses (RFC 5737).
const DOCUMENTATION_ADDRESS: [u8; 4] = [203, 0, 113, 1];

/// Describes this host and each probed peer for the data plane, by host id.
pub(super) fn plan(view: &View) -> BTreeMap<String, Node> {
    let mut nodes = vec![(view.config.local_peer.id.clone(), local_node(view))];
    for peer in view.config.probed_peers() {
        nodes.push((peer.id.clone(), remote_node(view, peer)));
    }
    BTreeMap::from_iter(nodes)
}

/// Describes this host for the data plane. Its next hop, in both IP families, is its own main interface.
fn local_node(view: &View) -> Node {
    let uplink = view.links.get(&view.config.interface).map(|link| NextHop {
        mac: link.mac,
        interface: link.index,
        through: HopKind::Link,
        mtu: link.mtu,
        // The MTU before probing lowers it. This host's own link is not probed.
        full: link.mtu,
    });

    Node {
        local: true,
        hop4: uplink.clone(),
        hop6: uplink,
        addresses: local_addresses(view),
        pods: view.config.local_peer.pods.clone(),
        // `linked` means that a node reaches this host without a tunnel, which is trivially so here.
        linked: true,
    }
}

/// Describes a peer for the data plane: its addresses, its next hop in each IP family, and whether it reaches this host
/// over a shared link without a tunnel (`linked`).
fn remote_node(view: &View, peer: &Peer) -> Node {
    // An on-link peer's MAC address serves both IP families.
    let on_link_hop = peer.addresses.iter().find_map(|address| direct_hop(view, *address));
    let uses_tunnel = asks_for_tunnels(&view.config) || paths::needs_tunnel(&view.probes, peer);

    Node {
        local: false,
        hop4: next_hop(view, peer, on_link_hop.as_ref(), IPV4),
        hop6: next_hop(view, peer, on_link_hop.as_ref(), IPV6),
        addresses: peer.addresses.clone(),
        pods: peer.pods.clone(),
        linked: !uses_tunnel && on_link_hop.is_some_and(|hop| has_own_address_on_link(view, &hop)),
    }
}

/// The next hop to a peer over IPv4 (if `v4`) or IPv6. An on-link peer has an `on_link_hop`, which is used unless the
/// peer needs a fallback tunnel. Any other peer is reached through a tunnel.
fn next_hop(view: &View, peer: &Peer, on_link_hop: Option<&NextHop>, v4: bool) -> Option<NextHop> {
    match on_link_hop {
        Some(hop) => fallback_tunnel(view, peer, hop, v4).or_else(|| Some(hop.clone())),
        None => routed_tunnel(view, peer, v4),
    }
}

/// The addresses at which this host's eBPF programs answer its peers' heartbeats. The configured ones come first. They
/// are followed by any other address of an uplink whose subnet contains a peer.
fn local_addresses(view: &View) -> Vec<IpAddr> {
    let config = &view.config;
    let mut addresses = config.local_peer.addresses.clone();
    // The other addresses matter only if some peer has published an additional address, and if there are eBPF programs
    // to answer.
    let extra_addresses_by_peer = &config.link_addresses;
    if extra_addresses_by_peer.is_empty() || view.uses_nftables() {
        return addresses;
    }

    for address_with_prefix in view.uplinks().flat_map(|link| &link.addresses) {
        let address = address_with_prefix.addr();
        if addresses.contains(&address) || config.vips.contains(&address) {
            continue;
        }

        // An additional address counts only in an IP family in which this host has a configured address too.
        let is_configured_family = primary_address(&config.local_peer, address.is_ipv4()).is_some();
        let mut peer_addresses = extra_addresses_by_peer.values().flatten();
        if is_configured_family && peer_addresses.any(|peer| address_with_prefix.contains(peer)) {
            addresses.push(address);
        }
    }
    addresses
}

/// Whether the link of `hop`, which leads to a peer, has one of this host's configured addresses. The peer sends to
/// those addresses. If they are on another link, its packets may come through a router and a tunnel.
fn has_own_address_on_link(view: &View, hop: &NextHop) -> bool {
    let mut links = view.links.values().filter(|link| link.index == hop.interface);
    let own = &view.config.local_peer.addresses;
    links.any(|link| link.addresses.iter().any(|net| own.contains(&net.addr())))
}

/// Returns the host id for each source MAC address of this host and its peers. A host can have several, because it may
/// send from another interface than it receives on.
pub(super) fn hosts_by_mac(view: &View) -> BTreeMap<Mac, String> {
    let config = &view.config;
    let mut senders = Vec::new();
    for link in view.uplinks() {
        senders.push((link.mac, config.local_peer.id.clone()));
    }

    for peer in config.probed_peers() {
        for address in peer.addresses.iter().chain(link_addresses(config, peer)) {
            if let Some(Hop::Neighbour { mac, .. }) = view.hops.get(address) {
                senders.push((*mac, peer.id.clone()));
            }
        }
    }
    BTreeMap::from_iter(senders)
}

/// The addresses that a peer has published for its further links.
pub(super) fn link_addresses<'a>(config: &'a Config, peer: &Peer) -> &'a [IpAddr] {
    config.link_addresses.get(&peer.id).map_or(&[], Vec::as_slice)
}

/// The direct next hop to an address, if it is a resolved neighbour on an uplink.
pub(super) fn direct_hop(view: &View, address: IpAddr) -> Option<NextHop> {
    let Hop::Neighbour { mac, interface } = *view.hops.get(&address)? else { return None };
    if !uplinks::is_uplink_index(view, interface) {
        return None;
    }

    let mtu = interface_mtu(view, interface);
    Some(NextHop { mac, interface, through: HopKind::Link, mtu, full: mtu })
}

/// The next hop for an IP tunnel to a peer behind a router, over IPv4 if `v4` and else over IPv6. Returns `None` unless
/// both hosts have an address of that family, and the router is resolved and on an uplink.
fn routed_tunnel(view: &View, peer: &Peer, v4: bool) -> Option<NextHop> {
    let endpoint = tunnel_endpoint(view, peer, v4)?;
    let Hop::Routed { mac: Some(mac), interface, mtu: route_mtu, .. } =
        *view.hops.get(&endpoint)?
    else {
        return None;
    };
    if !uplinks::is_uplink_index(view, interface) {
        return None;
    }

    let mut full_mtu = interface_mtu(view, interface);
    if let Some(route_mtu) = route_mtu {
        // A route's MTU may come from a forged ICMP error, so it never counts as less than `MIN_MTU`.
        full_mtu = full_mtu.min(route_mtu.max(MIN_MTU));
    }

    // `full_mtu` is what the interface and the route allow. `mtu` is lower if probes of that size are lost.
    let mtu = tunnel_mtu(view, endpoint, full_mtu);
    Some(NextHop { mac, interface, through: HopKind::Tunnel, mtu, full: full_mtu })
}

/// The peer's end of an IP tunnel over IPv4 (if `v4`) or IPv6. A tunnel runs between the hosts' primary addresses of
/// that family, so the result is `None` if either host has none.
fn tunnel_endpoint(view: &View, peer: &Peer, v4: bool) -> Option<IpAddr> {
    let has_local_endpoint = primary_address(&view.config.local_peer, v4).is_some();
    if has_local_endpoint { primary_address(peer, v4) } else { None }
}

/// Turns the direct next hop to an on-link peer into an IP tunnel, if the direct path is unsafe. `v4` selects IPv4 or
/// IPv6. Returns `None` if the direct path is safe, or if either host lacks an address of that family.
fn fallback_tunnel(view: &View, peer: &Peer, on_link_hop: &NextHop, v4: bool) -> Option<NextHop> {
    let endpoint = tunnel_endpoint(view, peer, v4)?;

    // The network may drop frames that have a client's source address.
    let is_blocked = paths::probe_results(&view.probes, peer, v4).direct == PathState::Blocked;

    // A peer that has stopped answering is still sent the segments of its connections, but may have rebooted and lost
    // its eBPF programs. Its service proxy would then reset plain segments, whereas encapsulated ones are ignored.
    let silent_host = view.silent_hosts().get(&peer.id);
    let may_have_rebooted =
        silent_host.is_some_and(|host| host.may_have_rebooted && host.keeps_connections());

    if !is_blocked && !may_have_rebooted {
        return None;
    }

    // `full` is the MTU before probing lowers it.
    let link_mtu = on_link_hop.full;
    let mtu = tunnel_mtu(view, endpoint, link_mtu);
    Some(NextHop { through: HopKind::Tunnel, mtu, ..*on_link_hop })
}

/// The MTU to use for a tunnel to `endpoint`. That is the route's `full_mtu`, unless probes have shown that full-sized
/// packets are lost (`narrow`).
fn tunnel_mtu(view: &View, endpoint: IpAddr, full_mtu: u32) -> u32 {
    match view.probes.get(&endpoint) {
        Some(Probe::Answered(reply)) if reply.narrow => full_mtu.min(MIN_MTU),
        _ => full_mtu,
    }
}

pub(super) fn interface_mtu(view: &View, interface: u32) -> u32 {
    view.link_by_index(interface).map_or(MIN_MTU, |link| link.mtu)
}

/// A host's primary address in an IP family.
pub(super) fn primary_address(peer: &Peer, v4: bool) -> Option<IpAddr> {
    peer.addresses.iter().copied().find(|address| address.is_ipv4() == v4)
}

/// Explains to the user why there is no next hop to a peer over IPv4 (if `v4`) or IPv6, judging by the kernel's route
/// to the peer's address.
pub(super) fn no_next_hop_reason(view: &View, peer: &Peer, v4: bool) -> String {
    let Some(address) = primary_address(peer, v4) else {
        return format!("{} has no address of this family", peer.id);
    };

    match view.hops.get(&address) {
        Some(Hop::Neighbour { interface, .. } | Hop::Routed { interface, .. })
            if !uplinks::is_uplink_index(view, *interface) =>
        {
            non_uplink_error(view, address, *interface)
        }
        Some(Hop::Routed { gateway, mac: None, .. }) => {
            format!("no ARP/NDP reply from router {gateway}, the next hop to {address}")
        }
        Some(Hop::Routed { gateway, .. }) => format!(
            "{address} is behind router {gateway}, and localPeer has no address of the same \
             IP family to use as the tunnel source"
        ),
        Some(Hop::Unreachable) => format!("no route to {address}"),
        Some(Hop::Here) => format!("{address} is an address of this host, not of {}", peer.id),
        Some(Hop::Unresolved { .. } | Hop::Neighbour { .. }) | None => unresolved_error(address),
    }
}

/// The error for an address that is routed through a non-uplink interface.
pub(super) fn non_uplink_error(view: &View, address: IpAddr, interface: u32) -> String {
    let name = view.links.iter().find(|(_, link)| link.index == interface);
    let name = name.map_or("an interface", |(name, _)| name.as_str());
    let remedy = match view.config.election {
        Election::Lease { .. } => "set vip_interface to it",
        _ => "add it to `uplinks`",
    };

    format!("{address} is reached through {name}, which is not an uplink: {remedy}")
}

pub(super) fn unresolved_error(address: IpAddr) -> String {
    format!("no ARP/NDP reply from {address}")
}

/// The addresses whose next hops this host must resolve: those of hosts with an agent or a backend, and those of
/// backends that are not on a known host.
pub fn wanted(config: &Config, ports: &ServicePorts) -> BTreeSet<IpAddr> {
    let of_services = ports.values().map(Arc::as_ref);
    let balancers = config.load_balancers.iter().chain(of_services);
    let host_ids: HashSet<&str> = config.peers().map(|peer| peer.id.as_str()).collect();

    // A backend on a known host is reached through that host. Any other remote backend needs its own next hop.
    let mut hosts_with_backends = HashSet::new();
    let mut addresses = BTreeSet::new();
    for backend in balancers.flat_map(|balancer| balancer.backends.iter()) {
        if let Some(node) = backend.node.as_deref()
            && host_ids.contains(node)
        {
            hosts_with_backends.insert(node);
        } else if !config.local_peer.addresses.contains(&backend.address) {
            addresses.insert(backend.address);
        }
    }

    // A Service with DHCP can choose its own MAC address, but must not get the default router's. To learn that MAC
    // address, an IP address is resolved that only the default route covers. Nothing is sent to it.
    if !config.network.dhcp.is_empty() {
        addresses.insert(IpAddr::from(DOCUMENTATION_ADDRESS));
    }

    for peer in &config.remote_peers {
        if config.may_have_agent(&peer.id) || hosts_with_backends.contains(peer.id.as_str()) {
            addresses.extend(&peer.addresses);
            addresses.extend(link_addresses(config, peer));
        }
    }
    addresses
}

/// Whether every backend runs on this host, or on a peer that may have an agent. The next hops to such peers are always
/// resolved, so these backends need no further lookup.
pub fn run_on_peers(config: &Config, backends: &[Backend]) -> bool {
    all_backends_on(config, backends, |peer| config.may_have_agent(&peer.id))
}

/// Whether the agent already tracks the next hop of every backend, so that no new lookup is needed. That is so for a
/// backend on this host, on a peer that may have an agent (whose next hop is always tracked), or on a peer that already
/// has other backends.
pub fn have_next_hops(view: &View, backends: &[Backend]) -> bool {
    all_backends_on(&view.config, backends, |peer| is_next_hop_tracked(view, peer))
}

/// Whether every backend runs on this host, or on a peer for which `accepts` returns true.
fn all_backends_on(config: &Config, backends: &[Backend], accepts: impl Fn(&Peer) -> bool) -> bool {
    backends.iter().all(|backend| match backend.node.as_deref() {
        Some(node) if node == config.local_peer.id => true,
        Some(node) => config.remote_peer(node).is_some_and(&accepts),
        None => false,
    })
}

/// The other hosts whose next hops this host tracks: those that may have an agent, or have had backends.
pub fn watched_peers(view: &View) -> impl Iterator<Item = &Peer> {
    view.config.remote_peers.iter().filter(|peer| is_next_hop_tracked(view, peer))
}

/// Whether this host keeps resolving the next hop to `peer`. It does so for every peer that may have an agent, even if
/// `view.hops` has no result for it yet.
fn is_next_hop_tracked(view: &View, peer: &Peer) -> bool {
    peer.addresses.iter().any(|address| view.hops.contains_key(address))
        || view.config.may_have_agent(&peer.id)
}

/// The addresses of the probed peers.
pub(super) fn remote_addresses(config: &Config) -> impl Iterator<Item = IpAddr> {
    config.probed_peers().flat_map(|peer| peer.addresses.iter().copied())
}
