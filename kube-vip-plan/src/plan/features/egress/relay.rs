//! The path of a reply from the node that receives it to the node that translated its connection.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use kube_vip_common::egress::PORTLESS;

use crate::config::{Announce, Peer, XdpMode};
use crate::plan::vips::{self, Vips};
use crate::plan::{HopKind, Node, nodes, paths};
use crate::view::{Blocks, Hop, PathState, PortClaim, View};

/// What happens to packets for a VIP that belong to no connection of this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Relay {
    /// The ports of Services and of the control plane, which are never relayed.
    pub open_ports: BTreeSet<u16>,
    /// The blocks of the nodes on the same link, by their addresses.
    pub nodes: BTreeMap<IpAddr, Blocks>,
}

/// Plans how this node passes on the replies to connections that Pods on other nodes made from an egress VIP.
///
/// The destination port decides. Ports that the VIP serves (`open_ports`) stay here. Any other port lies in a block of
/// 256, and goes to the on-link node that has claimed that block (`nodes`).
pub(super) fn plan(view: &View, vip: &IpAddr) -> Relay {
    let config = &view.config;

    let service_ports = vips::ports_at(&view.ports, *vip);
    let mut open_ports: BTreeSet<u16> = service_ports.map(|((_, port, _), _)| *port).collect();
    let is_control_plane_vip = config.vips.get(vip).is_some_and(|record| !record.of_service);
    if is_control_plane_vip {
        open_ports.extend(config.load_balancers.iter().map(|balancer| balancer.port));
        if let Some((server, _)) = &config.local_server {
            open_ports.insert(server.port());
        }
    }

    let mut nodes = BTreeMap::new();
    for (peer, blocks) in peers_with_blocks(view, vip) {
        if let Some(address) = on_link_address(view, peer, vip) {
            nodes.insert(address, blocks);
        }
    }

    Relay { open_ports, nodes }
}

/// For each egress VIP, the peers to which replies must be relayed through an IP tunnel, each with the blocks of 256
/// source ports that it has claimed.
pub(super) fn tunnelled_peers(
    view: &View,
    nodes: &BTreeMap<String, Node>,
) -> BTreeMap<IpAddr, Vec<(String, Blocks)>> {
    let mut by_vip = BTreeMap::<_, Vec<_>>::new();
    for vip in view.config.egress.services.values().flat_map(|service| &service.vips) {
        for (peer, blocks) in peers_with_blocks(view, vip) {
            let accepts_tunnels = port_claim(view, peer).is_some_and(|claim| claim.tunnels);
            let hop = nodes.get(&peer.id).and_then(|node| node.hop(vip.is_ipv4()));
            if accepts_tunnels && hop.is_some_and(|hop| hop.through == HopKind::Tunnel) {
                by_vip.entry(*vip).or_default().push((peer.id.clone(), blocks));
            }
        }
    }

    // Replies in protocols without ports, such as ESP, belong to no block. They are represented by the special block
    // number `PORTLESS`, which at most one peer gets.
    for (vip, peers) in &mut by_vip {
        assign_portless_replies(view, vip, peers);
    }
    by_vip
}

/// Chooses the node that gets an egress VIP's replies in protocols without ports, such as ESP, and adds the marker
/// [`PORTLESS`] to its port blocks. `tunnelled` lists the nodes that are reached through a tunnel. The choice is the
/// first of them whose Pods connect from the VIP.
///
/// No node is chosen if one that is not tunnelled has such Pods too. That node would lose its replies, because they are
/// copied to the nodes on the link only if they are not sent into a tunnel.
fn assign_portless_replies(view: &View, vip: &IpAddr, tunnelled: &mut [(String, Blocks)]) {
    let Some(claims) = &view.egress_ports.claims else { return };

    let mut indices_with_pods = Vec::new();
    for (node, claim) in claims {
        // A node has active port blocks only for the VIPs that its Pods use.
        let has_pods = claim.active.contains_key(vip);
        if !has_pods {
            continue;
        }

        let Some(index) = tunnelled.iter().position(|(name, _)| name == node) else {
            // This node has Pods, but is not tunnelled.
            return;
        };
        indices_with_pods.push(index);
    }

    if let Some(first) = indices_with_pods.into_iter().min() {
        let (_, blocks) = &mut tunnelled[first];
        blocks.insert(PORTLESS);
    }
}

/// Whether this node can send and receive replies through IP tunnels, which takes the eBPF programs on its uplinks.
pub(super) fn supports_tunnels(view: &View) -> bool {
    view.uses_ebpf() && view.config.xdp_mode != XdpMode::None
}

/// Explains why replies to an egress VIP could not reach this node, so that its Pods must not connect from that VIP.
/// Returns `None` if they can.
///
/// A peer that is merely down does not count, because the Pods' source address must not change during an outage.
pub(super) fn unreachable_reason(view: &View, planned_vips: &Vips, vip: &IpAddr) -> Option<String> {
    let uses_wireguard = view.config.vips.get(vip)?.announce == Announce::WireGuard;
    if uses_wireguard && !vips::is_owned(planned_vips, vip) {
        return Some(
            "only its owner has the WireGuard tunnel; run the Pods on one node, with policy Local"
                .to_owned(),
        );
    }

    // Replies arrive at the VIP's owner or, with anycast, at any node that takes part in egress. Each of those must be
    // able to pass them on to this node.
    let owner = planned_vips.get(vip)?.owner;
    let is_anycast = vips::is_anycast(view, vip);
    for peer in &view.config.remote_peers {
        let is_owner = owner.as_deref() == Some(&peer.id);
        // Every node that takes part in egress publishes a claim on source ports, even an empty one.
        let receives_replies = is_owner || (is_anycast && port_claim(view, peer).is_some());
        if receives_replies && let Some(reason) = unreachable_reason_via(view, peer, vip) {
            return Some(reason);
        }
    }
    None
}

/// Explains why `peer`, which receives the replies to an egress VIP, cannot pass them on to this node. Returns `None`
/// if it can.
fn unreachable_reason_via(view: &View, peer: &Peer, vip: &IpAddr) -> Option<String> {
    let id = &peer.id;
    let v4 = vip.is_ipv4();
    // Every agent that relays replies publishes a claim on source ports, even an empty one.
    let Some(claim) = port_claim(view, peer) else {
        return Some(format!("the agent on {id} does not relay replies; upgrade it"));
    };

    let paths = paths::probe_results(&view.probes, peer, v4);
    if paths.from_vip == PathState::Blocked || paths.tunnel == PathState::Blocked {
        return Some(format!(
            "the network filters packets to {id}; allow the VIP as source address, and IP-in-IP"
        ));
    }

    let shares_link = on_link_address(view, peer, vip).is_some();
    if shares_link {
        return None;
    }

    // A peer behind a router needs an IP tunnel, which the agents at both ends must support.
    let Some(address) = nodes::primary_address(peer, v4) else {
        return Some(format!("node {id} has no address of that IP version; add an InternalIP"));
    };
    let is_behind_router = matches!(view.hops.get(&address), Some(Hop::Routed { .. }));
    let can_tunnel = claim.tunnels && supports_tunnels(view);
    if is_behind_router && !can_tunnel {
        return Some(format!("replies arrive at {id}, behind a router; run both agents with eBPF"));
    }
    None
}

pub(super) fn port_claim<'a>(view: &'a View, peer: &Peer) -> Option<&'a PortClaim> {
    view.egress_ports.claims.as_ref()?.get(&peer.id)
}

/// The peers that have claimed source ports of an egress VIP, each with its blocks of 256 ports.
pub(super) fn peers_with_blocks<'a>(
    view: &'a View,
    vip: &IpAddr,
) -> impl Iterator<Item = (&'a Peer, Blocks)> {
    view.config.remote_peers.iter().filter_map(|peer| {
        let blocks = port_claim(view, peer)?.blocks(vip);
        if blocks.is_empty() { None } else { Some((peer, blocks)) }
    })
}

/// An address of `peer`, in the VIP's IP family, that is on a link of this host. One on the VIP's link is preferred.
pub(super) fn on_link_address(view: &View, peer: &Peer, vip: &IpAddr) -> Option<IpAddr> {
    let preferred = vips::main_link(view, vip).map(|link| link.index);
    let addresses = peer.addresses.iter().chain(nodes::link_addresses(&view.config, peer));

    let mut fallback = None;
    for address in addresses.filter(|address| address.is_ipv4() == vip.is_ipv4()) {
        let Some(interface) = view.neighbour_interface(address) else { continue };
        if Some(interface) == preferred {
            return Some(*address);
        }
        fallback.get_or_insert(*address);
    }
    fallback
}
