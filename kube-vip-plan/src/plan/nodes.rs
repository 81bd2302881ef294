//! Plans the next hop to each member host.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use super::alternate_paths::asks_for_tunnels;
use super::{HopKind, NextHop, Node, paths, uplinks};
use crate::config::{Backend, Config, Election, Peer, ServicePorts};
use crate::view::{Hop, Mac, PathState, Probe, View};

/// The IPv6 minimum MTU (RFC 8200 §5). Lower path MTUs are ignored, since ICMP errors can be forged.
const MIN_MTU: u32 = 1280;

pub(super) fn plan(view: &View) -> BTreeMap<String, Node> {
    let uplink = view.links.get(&view.config.interface).map(|link| NextHop {
        mac: link.mac,
        interface: link.index,
        through: HopKind::Link,
        mtu: link.mtu,
        full: link.mtu,
    });
    let local = Node {
        local: true,
        hop4: uplink.clone(),
        hop6: uplink,
        addresses: local_addresses(view),
        pods: view.config.local_peer.pods.clone(),
        linked: true,
    };
    let remote = view.config.probed_peers().map(|peer| {
        // An on-link peer's MAC address serves both IP families.
        let link = peer.addresses.iter().find_map(|address| link(view, *address));
        let hop = |v4| match &link {
            Some(link) => {
                Some(fallback_tunnel(view, peer, link, v4).unwrap_or_else(|| link.clone()))
            }
            None => tunnel(view, peer, v4),
        };
        let (hop4, hop6) = (hop(true), hop(false));
        let tunnels = asks_for_tunnels(&view.config) || paths::needs_tunnel(&view.probes, peer);
        let linked = link.is_some_and(|hop| !tunnels && has_own_address_on_link(view, &hop));
        let (addresses, pods) = (peer.addresses.clone(), peer.pods.clone());
        (peer.id.clone(), Node { local: false, hop4, hop6, addresses, pods, linked })
    });
    std::iter::once((view.config.local_peer.id.clone(), local)).chain(remote).collect()
}

/// The configured addresses, and then those on further uplinks, at which the programs answer heartbeats too.
fn local_addresses(view: &View) -> Vec<IpAddr> {
    let config = &view.config;
    let mut addresses = config.local_peer.addresses.clone();
    if config.link_addresses.is_empty() || view.forwards.is_some() {
        return addresses;
    }

    let uplinks = config.interfaces().filter_map(|name| view.links.get(name));
    for subnet in uplinks.flat_map(|link| &link.addresses) {
        let address = subnet.addr();
        let is_further = !addresses.contains(&address) && !config.vips.contains(&address);
        if is_further
            && primary_address(&config.local_peer, address.is_ipv4()).is_some()
            && config.link_addresses.values().flatten().any(|peer| subnet.contains(peer))
        {
            addresses.push(address);
        }
    }
    addresses
}

/// Whether the hop's link has one of this host's configured addresses. If not, the peer may reach this host through a
/// router and a tunnel.
fn has_own_address_on_link(view: &View, hop: &NextHop) -> bool {
    let mut links = view.links.values().filter(|link| link.index == hop.interface);
    let own = &view.config.local_peer.addresses;
    links.any(|link| link.addresses.iter().any(|net| own.contains(&net.addr())))
}

/// Host ids by source MAC address. A host may send from a different interface than it receives on.
pub(super) fn senders(view: &View) -> BTreeMap<Mac, String> {
    let config = &view.config;
    let own = config.interfaces().filter_map(|name| view.links.get(name));
    let own = own.map(|link| (link.mac, config.local_peer.id.clone()));
    let known = |address: &IpAddr| match view.hops.get(address) {
        Some(Hop::Neighbour { mac, .. }) => Some(*mac),
        _ => None,
    };
    let of_peer = |peer: &Peer| {
        let further = config.link_addresses.get(&peer.id).into_iter().flatten();
        let macs: Vec<_> = peer.addresses.iter().chain(further).filter_map(known).collect();
        macs.into_iter().map(|mac| (mac, peer.id.clone())).collect::<Vec<_>>()
    };
    own.chain(config.probed_peers().flat_map(of_peer)).collect()
}

/// The direct next hop to an address, if it is a resolved neighbour on an uplink.
pub(super) fn link(view: &View, address: IpAddr) -> Option<NextHop> {
    match view.hops.get(&address) {
        Some(Hop::Neighbour { mac, interface }) if uplinks::is_uplink_index(view, *interface) => {
            let full = mtu(view, *interface);
            let (mac, interface) = (*mac, *interface);
            Some(NextHop { mac, interface, through: HopKind::Link, mtu: full, full })
        }
        _ => None,
    }
}

fn tunnel(view: &View, peer: &Peer, v4: bool) -> Option<NextHop> {
    // The tunnel endpoints are both hosts' first addresses of the family.
    primary_address(&view.config.local_peer, v4)?;
    let end = primary_address(peer, v4)?;
    match view.hops.get(&end) {
        Some(Hop::Routed { mac: Some(mac), interface, mtu: learnt, .. })
            if uplinks::is_uplink_index(view, *interface) =>
        {
            let learnt = learnt.map_or(u32::MAX, |mtu| mtu.max(MIN_MTU));
            let full = learnt.min(mtu(view, *interface));
            let mtu = tunnel_mtu(view, end, full);
            let (mac, interface) = (*mac, *interface);
            Some(NextHop { mac, interface, through: HopKind::Tunnel, mtu, full })
        }
        _ => None,
    }
}

/// A tunnel over the link, where the network drops frames with a client's source address.
fn fallback_tunnel(view: &View, peer: &Peer, link: &NextHop, v4: bool) -> Option<NextHop> {
    let end = primary_address(&view.config.local_peer, v4).and(primary_address(peer, v4))?;
    let is_blocked = paths::of(&view.probes, peer, v4).direct == PathState::Blocked;
    let mtu = tunnel_mtu(view, end, link.full);
    is_blocked.then_some(NextHop { through: HopKind::Tunnel, mtu, ..*link })
}

fn tunnel_mtu(view: &View, end: IpAddr, full: u32) -> u32 {
    match view.probes.get(&end) {
        Some(Probe::Answered(answer)) if answer.narrow => full.min(MIN_MTU),
        _ => full,
    }
}

pub(super) fn mtu(view: &View, interface: u32) -> u32 {
    let link = view.links.values().find(|link| link.index == interface);
    link.map_or(MIN_MTU, |link| link.mtu)
}

/// A host's primary address in an IP family.
pub(super) fn primary_address(peer: &Peer, v4: bool) -> Option<IpAddr> {
    peer.addresses.iter().copied().find(|address| address.is_ipv4() == v4)
}

/// Explains why there is no next hop to a peer in this IP family.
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

/// The addresses whose next hops must be resolved: hosts with an agent or a backend, and backends that are not on a
/// known host.
pub fn wanted(config: &Config, ports: &ServicePorts) -> BTreeSet<IpAddr> {
    let of_services = ports.values().map(Arc::as_ref);
    let backends =
        config.load_balancers.iter().chain(of_services).flat_map(|it| it.backends.iter());
    let hosts: HashSet<&str> = config.peers().map(|peer| peer.id.as_str()).collect();
    let (mut with_backends, mut addresses) = (HashSet::new(), BTreeSet::new());
    for backend in backends {
        match backend.node.as_deref().and_then(|node| hosts.get(node)) {
            Some(host) => drop(with_backends.insert(*host)),
            None if config.local_peer.addresses.contains(&backend.address) => {}
            None => drop(addresses.insert(backend.address)),
        }
    }
    // No Service may take the default router's MAC address. Nothing is sent to this address (RFC 5737).
    addresses.extend((!config.network.dhcp.is_empty()).then_some(IpAddr::from([203, 0, 113, 1])));
    for peer in &config.remote_peers {
        if config.may_have_agent(&peer.id) || with_backends.contains(peer.id.as_str()) {
            addresses.extend(&peer.addresses);
            addresses.extend(config.link_addresses.get(&peer.id).into_iter().flatten());
        }
    }
    addresses
}

/// Whether all backends run on hosts whose next hops are resolved in any case.
pub fn run_on_peers(config: &Config, backends: &[Backend]) -> bool {
    all_backends_on(config, backends, |peer| config.may_have_agent(&peer.id))
}

/// Like [`run_on_peers`], but accepts hosts without an agent that other backends have had resolved.
#[doc(hidden)]
pub fn have_next_hops(view: &View, backends: &[Backend]) -> bool {
    all_backends_on(&view.config, backends, |peer| is_watched(view, peer))
}

fn all_backends_on(config: &Config, backends: &[Backend], accepts: impl Fn(&Peer) -> bool) -> bool {
    backends.iter().all(|backend| match backend.node.as_deref() {
        Some(node) if node == config.local_peer.id => true,
        Some(node) => config.remote_peer(node).is_some_and(&accepts),
        None => false,
    })
}

/// The other hosts that may have an agent, or have had backends.
#[doc(hidden)]
pub fn watched_peers(view: &View) -> impl Iterator<Item = &Peer> {
    view.config.remote_peers.iter().filter(|peer| is_watched(view, peer))
}

fn is_watched(view: &View, peer: &Peer) -> bool {
    peer.addresses.iter().any(|address| view.hops.contains_key(address))
        || view.config.may_have_agent(&peer.id)
}

/// The addresses of the probed peers.
pub(super) fn remote_addresses(config: &Config) -> impl Iterator<Item = IpAddr> {
    config.probed_peers().flat_map(|peer| peer.addresses.iter().copied())
}
