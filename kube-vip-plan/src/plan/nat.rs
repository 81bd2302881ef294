//! Plans NAT paths to backends on hosts without an agent.
//!
//! Packets for a Pod on a node without an agent go to that node, which can reach the Pod with any network plugin.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::backend_paths::Topology;
use super::frontends::Frontends;
use super::nodes::{IPV4, IPV6, interface_mtu, primary_address, unresolved_error};
use super::peers::unusable_reason;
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

/// Whether the backends must see the client's IP address, as for a Service with `externalTrafficPolicy: Local`. NAT
/// would replace it, so such a load balancer has `Nobody` as its NAT source.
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

    // NAT from this host's own address, instead of the VIP, needs such an address and a range of source ports.
    let uses_host_address = uses_host_address_as_source(balancer);
    if uses_host_address && view.config.nat_ports.is_none() {
        return ForwardingPath::None(format!(
            "{address} is not on a peer and needs NAT, but no source ports are configured; \
             set natPorts, or bindToVip: true"
        ));
    }
    if uses_host_address && lacks_source_address(view, address) {
        return ForwardingPath::None(format!("localPeer has no address to reach {address} from"));
    }

    match hop_to_backend(view, address, node) {
        // Replies would arrive on an interface with no program to reverse the NAT.
        Ok(hop) if !uplinks::is_uplink_index(view, hop.interface) => {
            ForwardingPath::None(nodes::non_uplink_error(view, address, hop.interface))
        }
        Ok(hop) => ForwardingPath::Nat(hop_name(&hop)),
        Err(reason) => ForwardingPath::None(reason),
    }
}

/// Whether this host has no address from which NAT could reach a backend, although its next hop is resolved.
fn lacks_source_address(view: &View, backend: IpAddr) -> bool {
    if primary_address(&view.config.local_peer, backend.is_ipv4()).is_some() {
        return false;
    }
    next_hop(view, backend).is_ok_and(|hop| source_for_hop(view, &hop, backend).is_none())
}

/// Finds the source addresses for NAT towards backends, by the name of the next hop. A next hop has an entry only if
/// `source_for_hop` chooses another address for it than this host's primary one.
///
/// One more entry, [`ANY_HOP`], has all the addresses at which replies may arrive, whichever next hops are resolved.
pub(super) fn plan_source_addresses(view: &View) -> BTreeMap<String, BTreeSet<IpAddr>> {
    let mut sources = BTreeMap::<_, BTreeSet<_>>::new();
    let balancers =
        view.config.load_balancers.iter().filter(|balancer| uses_host_address_as_source(balancer));

    for backend in balancers.flat_map(|balancer| balancer.backends.iter()) {
        let address = backend.address;
        if let Ok(hop) = next_hop(view, address)
            && let Some(source) = source_for_hop(view, &hop, address)
        {
            sources.entry(hop_name(&hop)).or_default().insert(source);
        }

        // After an outage, replies can arrive before the next hop is resolved again. Listing each possible source under
        // `ANY_HOP` lets the data plane recognise them. Otherwise the kernel would get them, and reset their
        // connections.
        for link in view.uplinks() {
            if let Some(source) = source_on_link(view, link, address) {
                sources.entry(ANY_HOP.to_owned()).or_default().insert(source);
            }
        }
    }
    sources
}

fn source_for_hop(view: &View, hop: &NextHop, backend: IpAddr) -> Option<IpAddr> {
    source_on_link(view, view.link_by_index(hop.interface)?, backend)
}

/// Chooses the address on `link` that NAT uses as the source towards `backend`.
///
/// `None` means that NAT uses this host's primary address, from `localPeer`. A host that announces its VIPs by routes
/// uses no other.
fn source_on_link(view: &View, link: &Link, backend: IpAddr) -> Option<IpAddr> {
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

    let source = best.addr();
    if Some(source) == primary { None } else { Some(source) }
}

/// The NAT path to a host's Pods, if any.
pub(super) fn path_to_pods(view: &View, peer: &Peer, v4: bool) -> Option<ForwardingPath> {
    hop_to_pods(view, peer, v4).ok().map(|hop| ForwardingPath::Nat(hop_name(&hop)))
}

/// Plans how the nftables data plane reaches the backend at `address`, which it does by masquerading.
/// `forwarding_errors` has, for each IP family, the reason why the kernel does not forward packets, if any.
pub(super) fn nftables_path(
    view: &View,
    forwarding_errors: &IpForwarding,
    address: IpAddr,
) -> ForwardingPath {
    let obstacle = if address.is_ipv4() { &forwarding_errors.v4 } else { &forwarding_errors.v6 };
    if let Some(reason) = obstacle {
        return ForwardingPath::None(reason.clone());
    }

    match next_hop(view, address) {
        Ok(hop) => ForwardingPath::Nat(hop_name(&hop)),
        Err(reason) => ForwardingPath::None(reason),
    }
}

/// Whether the nftables data plane would have to forward packets to backends on other hosts, as `[for IPv4, for IPv6]`.
pub fn forwarded(config: &Config) -> [bool; 2] {
    let mut has_v4 = false;
    let mut has_v6 = false;
    for balancer in &config.load_balancers {
        // `Local` uses only this host's backends, and with `Bypass` kube-vip does not balance at all.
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
fn hop_to_backend(view: &View, address: IpAddr, node: Option<&str>) -> Result<NextHop, String> {
    let peer = node.and_then(|node| view.config.remote_peer(node));
    // A backend with its node's own address, such as a `hostNetwork` Pod, is reached like any other host.
    let node_of_pod = peer.filter(|peer| !peer.addresses.contains(&address));
    match node_of_pod {
        Some(peer) => hop_to_pods(view, peer, address.is_ipv4()),
        None => next_hop(view, address),
    }
}

/// The NAT next hop to the Pods on `peer`, over IPv4 if `v4` and else over IPv6, or why there is none. The peer must be
/// on-link, since a router may lack routes to its Pods.
fn hop_to_pods(view: &View, peer: &Peer, v4: bool) -> Result<NextHop, String> {
    let Some(peer_address) = primary_address(peer, v4) else {
        return Err(format!("{} has no address of this family", peer.id));
    };

    match view.hops.get(&peer_address) {
        Some(Hop::Routed { gateway, .. }) => Err(format!(
            "{} is behind router {gateway}, which may have no route to its Pods",
            peer.id
        )),
        _ => next_hop(view, peer_address),
    }
}

/// The NAT next hop to an address, or why there is none.
fn next_hop(view: &View, address: IpAddr) -> Result<NextHop, String> {
    match view.hops.get(&address) {
        Some(Hop::Neighbour { mac, interface } | Hop::Routed { mac: Some(mac), interface, .. }) => {
            // `through` is the kind of hop, and `full` the MTU before probing lowers it. NAT paths are not probed, so
            // the two MTUs are equal.
            let mtu = interface_mtu(view, *interface);
            Ok(NextHop { mac: *mac, interface: *interface, through: HopKind::Nat, mtu, full: mtu })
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
fn hop_name(hop: &NextHop) -> String {
    format!(" {} on {}", hop.mac, hop.interface)
}

/// Collects the next hops that NAT needs, by name.
///
/// These are the hops to the backends that are reached by NAT now. While there are Services, they include the hops to
/// the nodes that cannot take forwarded packets, because a Pod may start there at any time.
pub(super) fn plan_hops(
    frontends: &Frontends,
    topology: &Topology<'_>,
) -> BTreeMap<String, NextHop> {
    let view = topology.view;
    let mut hops = Vec::new();
    for (address, backend) in frontends.values().flat_map(|frontend| &frontend.backends) {
        if matches!(backend.way, ForwardingPath::Nat(_))
            && let Ok(hop) = hop_to_backend(view, address.ip(), backend.node.as_deref())
        {
            hops.push(hop);
        }
    }

    let has_service_ports = !view.ports.is_empty();
    if has_service_ports {
        add_hops_to_unusable_peers(topology, &mut hops);
    }

    hops.into_iter().map(|hop| (hop_name(&hop), hop)).collect()
}

/// Adds the NAT next hops to the Pods of each node that cannot take forwarded packets, because its data plane is
/// unusable or a stateful firewall is in the way.
fn add_hops_to_unusable_peers(topology: &Topology<'_>, hops: &mut Vec<NextHop>) {
    let view = topology.view;
    for peer in nodes::watched_peers(view) {
        for is_ipv4 in [IPV4, IPV6] {
            let own_hash_seed = topology.seed;
            let needs_nat = unusable_reason(view, own_hash_seed, peer, is_ipv4).is_some()
                || topology.blocked_peers.contains(&peer.id, is_ipv4);
            if needs_nat && let Ok(hop) = hop_to_pods(view, peer, is_ipv4) {
                hops.push(hop);
            }
        }
    }
}
