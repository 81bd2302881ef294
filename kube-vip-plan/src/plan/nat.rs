//! Plans NAT paths to backends on hosts without an agent.
//!
//! Packets for a Pod on a node without an agent go to that node, which can reach the Pod with any network plugin.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::backend_paths::Topology;
use super::frontends::Frontends;
use super::nodes::{mtu, primary_address, unresolved_error};
use super::peers::unusable;
use super::{ForwardingPath, HopKind, NextHop, nodes, uplinks};
use crate::config::{Affinity, Config, Forwarding, LoadBalancer, NatSource, Peer, is_link_local};
use crate::view::{Hop, IpForwarding, Link, View};

/// The key of the source addresses that open flows may use, whichever next hops are known.
const ANY_HOP: &str = " any";

/// Whether NAT uses the host's address and `natPorts`. Frontends on host addresses must, because the kernel may use
/// any other port.
pub(super) fn is_from_node(balancer: &LoadBalancer) -> bool {
    balancer.nat_source == NatSource::Node || !balancer.bind_to_vip
}

/// Whether the client IP must be preserved, which rules out NAT.
pub(super) fn preserves_client_ip(balancer: &LoadBalancer) -> bool {
    balancer.nat_source == NatSource::Nobody
}

/// Whether a client's session covers all ports of the Service. With policy Local and a Pod on each node, kube-proxy
/// gives all of them to the owner's Pod, and protocols such as FTP depend on that.
pub fn shares_sessions(balancer: &LoadBalancer) -> bool {
    preserves_client_ip(balancer) && balancer.affinity == Affinity::ClientIp
}

/// The NAT path to a backend; `node` is its host, if known.
pub(super) fn forwarding_path(
    view: &View,
    balancer: &LoadBalancer,
    address: IpAddr,
    node: Option<&str>,
) -> ForwardingPath {
    if preserves_client_ip(balancer) {
        return ForwardingPath::None(format!(
            "the node of {address} has no agent, and NAT would hide the client IP that \
             externalTrafficPolicy: Local preserves"
        ));
    }

    if is_from_node(balancer) && view.config.nat_ports.is_none() {
        return ForwardingPath::None(format!(
            "{address} is not on a peer and needs NAT, but no source ports are configured; \
             set natPorts, or bindToVip: true"
        ));
    }

    if is_from_node(balancer) && lacks_source_address(view, address) {
        return ForwardingPath::None(format!("localPeer has no address to reach {address} from"));
    }

    match hop_to(view, address, node) {
        // Replies would arrive on an interface with no program to reverse the NAT.
        Ok(hop) if !uplinks::is_uplink_index(view, hop.interface) => {
            ForwardingPath::None(nodes::non_uplink_error(view, address, hop.interface))
        }
        Ok(hop) => ForwardingPath::Nat(name(&hop)),
        Err(reason) => ForwardingPath::None(reason),
    }
}

/// Whether this host has no address from which NAT could reach a backend, although its next hop is resolved.
fn lacks_source_address(view: &View, backend: IpAddr) -> bool {
    if primary_address(&view.config.local_peer, backend.is_ipv4()).is_some() {
        return false;
    }
    hop(view, backend).is_ok_and(|hop| source(view, &hop, backend).is_none())
}

/// This host's source addresses for NAT, by next hop; see [`DataPlane::hop_sources`](super::DataPlane::hop_sources).
pub(super) fn sources(view: &View) -> BTreeMap<String, BTreeSet<IpAddr>> {
    let mut sources = BTreeMap::<_, BTreeSet<_>>::new();
    let balancers = view.config.load_balancers.iter().filter(|balancer| is_from_node(balancer));

    for backend in balancers.flat_map(|balancer| balancer.backends.iter()) {
        let address = backend.address;
        if let Ok(hop) = hop(view, address)
            && let Some(source) = source(view, &hop, address)
        {
            sources.entry(name(&hop)).or_default().insert(source);
        }

        // After an outage, replies arrive before the next hop is resolved again. The kernel would reset them.
        for link in view.uplinks() {
            if let Some(source) = source_on(view, link, address) {
                sources.entry(ANY_HOP.to_owned()).or_default().insert(source);
            }
        }
    }
    sources
}

fn source(view: &View, hop: &NextHop, backend: IpAddr) -> Option<IpAddr> {
    source_on(view, view.link_by_index(hop.interface)?, backend)
}

/// The address on `link` from which NAT reaches a backend; `None` if `localPeer`'s primary address is used.
fn source_on(view: &View, link: &Link, backend: IpAddr) -> Option<IpAddr> {
    let config = &view.config;
    if config.routing.is_some() {
        return None;
    }

    let next_hop = match view.hops.get(&backend) {
        Some(Hop::Routed { gateway, .. }) => *gateway,
        _ => backend,
    };
    let candidates = link.addresses.iter().filter(|net| {
        let own = net.addr();
        own.is_ipv4() == backend.is_ipv4() && !is_link_local(own) && !config.vips.contains(&own)
    });

    // Prefer the next hop's subnet, and then the primary address: `false` sorts first.
    let primary = primary_address(&config.local_peer, backend.is_ipv4());
    let best = candidates.min_by_key(|net| {
        let is_other_subnet = !net.contains(&next_hop);
        let is_secondary = Some(net.addr()) != primary;
        (is_other_subnet, is_secondary)
    })?;
    if Some(best.addr()) == primary {
        return None;
    }
    Some(best.addr())
}

/// The NAT path to a host's Pods, if any.
pub(super) fn path_to_pods(view: &View, peer: &Peer, v4: bool) -> Option<ForwardingPath> {
    hop_to_pods(view, peer, v4).ok().map(|hop| ForwardingPath::Nat(name(&hop)))
}

/// The NAT path for the nftables data plane, which masquerades from any port of the host's address.
pub(super) fn by_nftables(view: &View, forwards: &IpForwarding, address: IpAddr) -> ForwardingPath {
    let obstacle = if address.is_ipv4() { &forwards.v4 } else { &forwards.v6 };
    if let Some(reason) = obstacle {
        return ForwardingPath::None(reason.clone());
    }

    match hop(view, address) {
        Ok(hop) => ForwardingPath::Nat(name(&hop)),
        Err(reason) => ForwardingPath::None(reason),
    }
}

/// Whether nftables would forward to remote backends, as `[IPv4, IPv6]`.
pub fn forwarded(config: &Config) -> [bool; 2] {
    let mut has_v4 = false;
    let mut has_v6 = false;
    for balancer in &config.load_balancers {
        if matches!(balancer.forwarding, Forwarding::Local | Forwarding::Bypass) {
            continue;
        }

        for backend in balancer.backends.iter() {
            if !config.local_peer.addresses.contains(&backend.address) {
                has_v4 |= backend.address.is_ipv4();
                has_v6 |= backend.address.is_ipv6();
            }
        }
    }
    [has_v4, has_v6]
}

/// The next hop to a backend.
fn hop_to(view: &View, address: IpAddr, node: Option<&str>) -> Result<NextHop, String> {
    let peer = node.and_then(|node| view.config.remote_peer(node));
    match peer.filter(|peer| !peer.addresses.contains(&address)) {
        Some(peer) => hop_to_pods(view, peer, address.is_ipv4()),
        None => hop(view, address),
    }
}

/// The next hop to a node's Pods. The node must be on-link, since routers may lack Pod routes.
fn hop_to_pods(view: &View, peer: &Peer, v4: bool) -> Result<NextHop, String> {
    let Some(next) = primary_address(peer, v4) else {
        return Err(format!("{} has no address of this family", peer.id));
    };

    match view.hops.get(&next) {
        Some(Hop::Routed { gateway, .. }) => Err(format!(
            "{} is behind router {gateway}, which may have no route to its Pods",
            peer.id
        )),
        _ => hop(view, next),
    }
}

/// The NAT next hop to an address, or why there is none.
fn hop(view: &View, address: IpAddr) -> Result<NextHop, String> {
    match view.hops.get(&address) {
        Some(Hop::Neighbour { mac, interface } | Hop::Routed { mac: Some(mac), interface, .. }) => {
            let full = mtu(view, *interface);
            Ok(NextHop { mac: *mac, interface: *interface, through: HopKind::Nat, mtu: full, full })
        }
        Some(Hop::Routed { gateway, mac: None, .. }) => {
            Err(format!("no ARP/NDP reply from router {gateway}, the next hop to {address}"))
        }
        Some(Hop::Here) => Err(format!(
            "local address {address} is not configured: add it to localPeer.address \
             (comma-separated)"
        )),
        Some(Hop::Unreachable) => Err(format!("no route to {address}")),
        Some(Hop::Unresolved { .. }) | None => Err(unresolved_error(address)),
    }
}

/// Names a next hop, so that backends behind one router share it. The leading space avoids collisions with peer ids.
fn name(hop: &NextHop) -> String {
    format!(" {} on {}", hop.mac, hop.interface)
}

/// The NAT next hops in use, plus those to nodes without a usable agent, where Pods may start at any time.
pub(super) fn hops(frontends: &Frontends, topology: &Topology<'_>) -> BTreeMap<String, NextHop> {
    let view = topology.view;
    let mut hops = Vec::new();
    for (address, backend) in frontends.values().flat_map(|frontend| &frontend.backends) {
        if matches!(backend.way, ForwardingPath::Nat(_))
            && let Ok(hop) = hop_to(view, address.ip(), backend.node.as_deref())
        {
            hops.push(hop);
        }
    }

    if !view.ports.is_empty() {
        for peer in nodes::watched_peers(view) {
            for v4 in [true, false] {
                let needs_nat = unusable(view, topology.seed, peer, v4).is_some()
                    || topology.blocked_peers.contains(&peer.id, v4);
                if needs_nat && let Ok(hop) = hop_to_pods(view, peer, v4) {
                    hops.push(hop);
                }
            }
        }
    }

    hops.into_iter().map(|hop| (name(&hop), hop)).collect()
}
