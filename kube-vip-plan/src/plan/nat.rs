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
pub(super) fn uses_host_address_as_source(balancer: &LoadBalancer) -> bool {
    balancer.nat_source == NatSource::Node || !balancer.bind_to_vip
}

/// Whether the client IP must be preserved, which rules out NAT.
pub(super) fn preserves_client_ip(balancer: &LoadBalancer) -> bool {
    balancer.nat_source == NatSource::Nobody
}

/// Whether a client must get the same Pod on all ports of this Service. That holds with `ClientIP` session affinity and
/// `externalTrafficPolicy: Local`.
///
/// Under kube-proxy, such a Service with one Pod per node sends all of a client's connections to the Pod on the VIP's
/// owner. Protocols that use several ports, such as FTP, depend on that.
pub fn shares_sessions(balancer: &LoadBalancer) -> bool {
    let has_policy_local = preserves_client_ip(balancer);
    has_policy_local && balancer.affinity == Affinity::ClientIp
}

/// Plans how the backend at `address` is reached by NAT. `node` is its host, if known. If NAT is impossible, the result
/// is `ForwardingPath::None` with the reason.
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

    if uses_host_address_as_source(balancer) && view.config.nat_ports.is_none() {
        return ForwardingPath::None(format!(
            "{address} is not on a peer and needs NAT, but no source ports are configured; \
             set natPorts, or bindToVip: true"
        ));
    }

    if uses_host_address_as_source(balancer) && lacks_source_address(view, address) {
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

/// Finds the source addresses for NAT that replace this host's primary address, keyed by the name of the next hop for
/// which each is used. The entry [`ANY_HOP`] has all those at which replies may arrive.
///
/// See [`DataPlane::hop_sources`](super::DataPlane::hop_sources).
pub(super) fn sources(view: &View) -> BTreeMap<String, BTreeSet<IpAddr>> {
    let mut sources = BTreeMap::<_, BTreeSet<_>>::new();
    let balancers =
        view.config.load_balancers.iter().filter(|balancer| uses_host_address_as_source(balancer));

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

/// Chooses the address on `link` that NAT uses as the source towards `backend`. Returns `None` if the default applies,
/// which is this host's primary address from `localPeer`.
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

/// Plans how the nftables data plane reaches the backend at `address`, which it does by masquerading. `forwards` has,
/// for each IP family, the reason why the kernel does not forward packets, if any.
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

/// The NAT next hop to the backend at `address`, or why there is none. A Pod on a known `node` is reached through that
/// node, and any other backend by the route to its own address.
fn hop_to(view: &View, address: IpAddr, node: Option<&str>) -> Result<NextHop, String> {
    let peer = node.and_then(|node| view.config.remote_peer(node));
    let node_of_pod = peer.filter(|peer| !peer.addresses.contains(&address));
    match node_of_pod {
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

/// Collects the next hops that NAT needs, by name.
///
/// These are the hops to the backends that are reached by NAT now. While there are Services, they include the hops to
/// the nodes that cannot take forwarded packets, because a Pod may start there at any time.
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
