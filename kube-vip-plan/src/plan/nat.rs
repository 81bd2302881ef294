//! Plans NAT paths to backends on hosts without an agent.
//!
//! Packets for a Pod on a node without an agent go to that node, which can reach the Pod with any network plugin.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::frontends::Frontends;
use super::nodes::{mtu, primary_address, unresolved_error};
use super::peers::unusable;
use super::{ForwardingPath, HopKind, NextHop, nodes, uplinks};
use crate::config::{Config, Forwarding, LoadBalancer, NatSource, Peer, is_link_local};
use crate::view::{Hop, IpForwarding, View};

/// Whether NAT uses the host's address and `natPorts`. Frontends on host addresses must, because the kernel may use
/// any other port.
pub(super) fn is_from_node(balancer: &LoadBalancer) -> bool {
    balancer.nat_source == NatSource::Node || !balancer.bind_to_vip
}

/// Whether the client IP must be preserved, which rules out NAT.
pub(super) fn preserves_client_ip(balancer: &LoadBalancer) -> bool {
    balancer.nat_source == NatSource::Nobody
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
    if is_from_node(balancer)
        && !view.config.local_peer.addresses.iter().any(|own| own.is_ipv4() == address.is_ipv4())
        && hop(view, address).is_ok_and(|hop| source(view, &hop, address).is_none())
    {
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

/// See [`DataPlane::hop_sources`](super::DataPlane::hop_sources).
pub(super) fn sources(view: &View) -> BTreeMap<String, BTreeSet<IpAddr>> {
    let mut sources = BTreeMap::<_, BTreeSet<_>>::new();
    let balancers = view.config.load_balancers.iter().filter(|it| is_from_node(it));
    for address in balancers.flat_map(|it| &*it.backends).map(|it| it.address) {
        if let Ok(hop) = hop(view, address)
            && let Some(source) = source(view, &hop, address)
        {
            sources.entry(name(&hop)).or_default().insert(source);
        }
    }
    sources
}

/// The outgoing interface's address, unless `localPeer`'s is as close to the next hop.
fn source(view: &View, hop: &NextHop, backend: IpAddr) -> Option<IpAddr> {
    let (config, usual) =
        (&view.config, primary_address(&view.config.local_peer, backend.is_ipv4()));
    let next = match view.hops.get(&backend)? {
        Hop::Routed { gateway, .. } => *gateway,
        _ => backend,
    };
    let link =
        view.links.values().find(|link| link.index == hop.interface && config.routing.is_none())?;
    let fits = |it: IpAddr| {
        it.is_ipv4() == backend.is_ipv4() && !is_link_local(it) && !config.vips.contains(&it)
    };
    let own = link.addresses.iter().filter(|it| fits(it.addr()));
    let best = own.min_by_key(|it| (!it.contains(&next), Some(it.addr()) != usual))?.addr();
    (Some(best) != usual).then_some(best)
}

/// The NAT path to a host's Pods, if any.
pub(super) fn path_to_pods(view: &View, peer: &Peer, v4: bool) -> Option<ForwardingPath> {
    hop_to_pods(view, peer, v4).ok().map(|hop| ForwardingPath::Nat(name(&hop)))
}

/// The NAT path for the nftables data plane, which masquerades from any port of the host's address.
pub(super) fn by_nftables(view: &View, forwards: &IpForwarding, address: IpAddr) -> ForwardingPath {
    let obstacle = if address.is_ipv4() { &forwards.v4 } else { &forwards.v6 };
    match obstacle.clone().map_or_else(|| hop(view, address), Err) {
        Ok(hop) => ForwardingPath::Nat(name(&hop)),
        Err(reason) => ForwardingPath::None(reason),
    }
}

/// Whether nftables would forward to remote backends, as `[IPv4, IPv6]`.
pub fn forwarded(config: &Config) -> [bool; 2] {
    let paths = [Forwarding::Local, Forwarding::Bypass];
    let balancers = config.load_balancers.iter();
    let balancers = balancers.filter(|it| !paths.contains(&it.forwarding));
    let backends = balancers.flat_map(|balancer| balancer.backends.iter()).map(|it| it.address);
    let elsewhere = backends.filter(|address| !config.local_peer.addresses.contains(address));
    let elsewhere: Vec<_> = elsewhere.collect();
    [true, false].map(|v4| elsewhere.iter().any(|address| address.is_ipv4() == v4))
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

fn hop(view: &View, address: IpAddr) -> Result<NextHop, String> {
    match view.hops.get(&address) {
        Some(Hop::Neighbour { mac, interface } | Hop::Routed { mac: Some(mac), interface, .. }) => {
            let (mac, interface) = (*mac, *interface);
            let full = mtu(view, interface);
            Ok(NextHop { mac, interface, through: HopKind::Nat, mtu: full, full })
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

/// The NAT next hops in use, plus those to nodes without a usable agent, where Pods may start at any time. `digest`
/// is this host's.
pub(super) fn hops(frontends: &Frontends, view: &View, digest: u64) -> BTreeMap<String, NextHop> {
    let backends = frontends.values().flat_map(|frontend| &frontend.backends);
    let nat = backends.filter(|(_, backend)| matches!(backend.way, ForwardingPath::Nat(_)));
    let taken = nat.filter_map(|(address, it)| hop_to(view, address.ip(), it.node.as_deref()).ok());
    let hosts = nodes::watched_peers(view).filter(|_| !view.ports.is_empty());
    let families = hosts.flat_map(|peer| [(peer, true), (peer, false)]);
    let without = families.filter(|(peer, v4)| unusable(view, digest, peer, *v4).is_some());
    let of_pods = without.filter_map(|(peer, v4)| hop_to_pods(view, peer, v4).ok());
    taken.chain(of_pods).map(|hop| (name(&hop), hop)).collect()
}
