//! Backends that are reached by address translation: hosts without agent.
//!
//! Packets for a Pod on a node without an agent go to that node, which can reach the Pod with any network plugin.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::frontends::Frontends;
use super::nodes::{first, mtu, nobody};
use super::peers::obstacle;
use super::{NextHop, Through, Way, nodes, uplinks};
use crate::config::{Config, Forwarding, LoadBalancer, NatSource, Peer};
use crate::view::{Forwards, Hop, View};

/// Whether a load balancer's translated connections come from the owner's own address. On that of a
/// host they must: any other port of it may be the kernel's.
pub(super) fn is_from_node(balancer: &LoadBalancer) -> bool {
    balancer.nat_source == NatSource::Node || !balancer.bind_to_vip
}

/// Whether backends are to see who their clients are, which a translated packet does not show.
pub(super) fn shows_clients(balancer: &LoadBalancer) -> bool {
    balancer.nat_source == NatSource::Nobody
}

/// The way to a backend by address translation; `node` is the host that it runs on, where that is known.
pub(super) fn way(
    view: &View,
    balancer: &LoadBalancer,
    address: IpAddr,
    node: Option<&str>,
) -> Way {
    if shows_clients(balancer) {
        return Way::None(format!(
            "there is no agent where {address} is, and externalTrafficPolicy: Local promises it to see \
             its clients"
        ));
    }
    if is_from_node(balancer) && view.config.nat_ports.is_none() {
        return Way::None(format!(
            "{address} is no peer's address, and there are no ports of this host to reach it from; \
             set natPorts, or bindToVip: true"
        ));
    }
    if is_from_node(balancer)
        && !view.config.local_peer.addresses.iter().any(|own| own.is_ipv4() == address.is_ipv4())
    {
        return Way::None(format!("localPeer has no address to reach {address} from"));
    }
    match hop_to(view, address, node) {
        // Answers would come by a link where no program takes them back.
        Ok(hop) if !uplinks::is_one(view, hop.interface) => {
            Way::None(nodes::beside_uplinks(view, address, hop.interface))
        }
        Ok(hop) => Way::Nat(name(&hop)),
        Err(reason) => Way::None(reason),
    }
}

/// The way to all Pods of a host by address translation; nothing where there is none.
pub(super) fn to_pods(view: &View, peer: &Peer, v4: bool) -> Option<Way> {
    hop_to_pods(view, peer, v4).ok().map(|hop| Way::Nat(name(&hop)))
}

/// The same where rules of the packet filter translate: connections come from this host's own address,
/// from any port.
pub(super) fn by_rules(view: &View, forwards: &Forwards, address: IpAddr) -> Way {
    let obstacle = if address.is_ipv4() { &forwards.v4 } else { &forwards.v6 };
    match obstacle.clone().map_or_else(|| hop(view, address), Err) {
        Ok(hop) => Way::Nat(name(&hop)),
        Err(reason) => Way::None(reason),
    }
}

/// Whether such rules have backends on other hosts, over IPv4 and over IPv6.
pub fn forwarded(config: &Config) -> [bool; 2] {
    let ways = [Forwarding::Local, Forwarding::Bypass];
    let balancers = config.load_balancers.iter();
    let balancers = balancers.filter(|it| !ways.contains(&it.forwarding));
    let backends = balancers.flat_map(|balancer| balancer.backends.iter()).map(|it| it.address);
    let elsewhere = backends.filter(|address| !config.local_peer.addresses.contains(address));
    let elsewhere: Vec<_> = elsewhere.collect();
    [true, false].map(|v4| elsewhere.iter().any(|address| address.is_ipv4() == v4))
}

/// The next hop to a backend.
fn hop_to(view: &View, address: IpAddr, node: Option<&str>) -> Result<NextHop, String> {
    let peer = view.config.remote_peers.iter().find(|peer| Some(&*peer.id) == node);
    match peer.filter(|peer| !peer.addresses.contains(&address)) {
        Some(peer) => hop_to_pods(view, peer, address.is_ipv4()),
        None => hop(view, address),
    }
}

/// What is sent to a Pod goes to its node, which knows the way; routers between need not.
fn hop_to_pods(view: &View, peer: &Peer, v4: bool) -> Result<NextHop, String> {
    let Some(next) = first(peer, v4) else {
        return Err(format!("{} has no address of this family", peer.id));
    };
    match view.hops.get(&next) {
        Some(Hop::Routed { gateway, .. }) => Err(format!(
            "{} is behind router {gateway}, which need not know the way to its Pods",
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
            Ok(NextHop { mac, interface, through: Through::Nat, mtu: full, full })
        }
        Some(Hop::Routed { gateway, mac: None, .. }) => {
            Err(format!("router {gateway} on the way to {address} does not answer"))
        }
        Some(Hop::Here) => Err(format!(
            "{address} is no peer's address: add it to localPeer's address (a comma list)"
        )),
        Some(Hop::Unreachable) => Err(format!("no route to {address}")),
        Some(Hop::Unresolved { .. }) | None => Err(nobody(address)),
    }
}

/// Backends behind one router share its entry. No peer has an id that begins with a space.
fn name(hop: &NextHop) -> String {
    format!(" {} on {}", hop.mac, hop.interface)
}

/// The next hops of all ways that are taken, and of those that may be at any time: to the Pods of hosts without
/// agent, `digest` being this host's.
pub(super) fn hops(frontends: &Frontends, view: &View, digest: u64) -> BTreeMap<String, NextHop> {
    let backends = frontends.values().flat_map(|frontend| &frontend.backends);
    let nat = backends.filter(|(_, backend)| matches!(backend.way, Way::Nat(_)));
    let taken = nat.filter_map(|(address, it)| hop_to(view, address.ip(), it.node.as_deref()).ok());
    let hosts = if view.ports.is_empty() { &[][..] } else { &view.config.remote_peers };
    let families = hosts.iter().flat_map(|peer| [(peer, true), (peer, false)]);
    let without = families.filter(|(peer, v4)| obstacle(digest, &view.probes, peer, *v4).is_some());
    let of_pods = without.filter_map(|(peer, v4)| hop_to_pods(view, peer, v4).ok());
    taken.chain(of_pods).map(|hop| (name(&hop), hop)).collect()
}
