//! The path of a reply from the node that receives it to the node that translated its connection.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use kube_vip_common::egress::PORTLESS;

use crate::config::{Announce, Peer, Protocol, XdpMode};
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

pub(super) fn plan(view: &View, vip: &IpAddr) -> Relay {
    let config = &view.config;
    let ports = view.ports.starting_at(&(*vip, 0, Protocol::Tcp)).map(|(port, _)| port);
    let mut open_ports: BTreeSet<u16> =
        ports.take_while(|it| it.0 == *vip).map(|it| it.1).collect();
    if config.vips.get(vip).is_some_and(|it| !it.of_service) {
        open_ports.extend(config.load_balancers.iter().map(|it| it.port));
        open_ports.extend(config.local_server.iter().map(|it| it.0.port()));
    }
    let nodes =
        claimed(view, vip).filter_map(|(peer, blocks)| Some((neighbour(view, peer, vip)?, blocks)));
    Relay { open_ports, nodes: nodes.collect() }
}

pub(super) fn tunnels(
    view: &View,
    nodes: &BTreeMap<String, Node>,
) -> BTreeMap<IpAddr, Vec<(String, Blocks)>> {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    for vip in view.config.egress.services.values().flat_map(|it| &it.vips) {
        for (peer, blocks) in
            claimed(view, vip).filter(|it| claim(view, it.0).is_some_and(|it| it.tunnels))
        {
            let hop = nodes.get(&peer.id).and_then(|it| it.hop(vip.is_ipv4()));
            if hop.is_some_and(|it| it.through == HopKind::Tunnel) {
                all.entry(*vip).or_default().push((peer.id.clone(), blocks));
            }
        }
    }
    all.iter_mut().for_each(|(vip, tunnels)| add_portless(view, vip, tunnels));
    all
}

/// A tunnel takes no copies, so packets without ports use one only if no Pod of the VIP can be reached otherwise.
fn add_portless(view: &View, vip: &IpAddr, tunnels: &mut [(String, Blocks)]) {
    let claims = view.egress_ports.claims.iter().flatten();
    let active = claims.filter(|(_, claim)| claim.active.contains_key(vip));
    let position = |node: &String| tunnels.iter().position(|(name, _)| name == node);
    // `None` is the smallest.
    if let Some(Some(first)) = active.map(|(node, _)| position(node)).min() {
        tunnels[first].1.insert(PORTLESS);
    }
}

pub(super) fn has_tunnels(view: &View) -> bool {
    view.forwards.is_none() && view.config.xdp_mode != XdpMode::None
}

/// Why replies to a VIP cannot reach this node. An outage is no obstacle: Pods must not change address during one.
pub(super) fn unreachable_reason(view: &View, vips: &Vips, vip: &IpAddr) -> Option<String> {
    if view.config.vips.get(vip)?.announce == Announce::WireGuard && !vips::is_owned(vips, vip) {
        return Some(
            "only its owner has the WireGuard tunnel; run the Pods on one node, with policy Local"
                .to_owned(),
        );
    }
    let (owner, is_shared) = (vips.get(vip)?.owner, vips::is_anycast(view, vip));
    let receives = |peer: &&Peer| {
        owner.as_deref() == Some(&peer.id) || is_shared && claim(view, peer).is_some()
    };
    view.config
        .remote_peers
        .iter()
        .filter(receives)
        .find_map(|peer| unreachable_reason_via(view, peer, vip))
}

fn unreachable_reason_via(view: &View, peer: &Peer, vip: &IpAddr) -> Option<String> {
    let (id, v4) = (&peer.id, vip.is_ipv4());
    let Some(claim) = claim(view, peer) else {
        return Some(format!("the agent on {id} does not relay replies; upgrade it"));
    };
    let paths = paths::of(&view.probes, peer, v4);
    if [paths.from_vip, paths.tunnel].contains(&PathState::Blocked) {
        return Some(format!(
            "the network filters packets to {id}; allow the VIP as source address, and IP-in-IP"
        ));
    }
    if neighbour(view, peer, vip).is_some() {
        return None;
    }
    let Some(address) = nodes::primary_address(peer, v4) else {
        return Some(format!("node {id} has no address of that IP version; add an InternalIP"));
    };
    let is_routed = matches!(view.hops.get(&address), Some(Hop::Routed { .. }));
    (is_routed && !(claim.tunnels && has_tunnels(view)))
        .then(|| format!("replies arrive at {id}, behind a router; run both agents with eBPF"))
}

fn claim<'a>(view: &'a View, peer: &Peer) -> Option<&'a PortClaim> {
    view.egress_ports.claims.as_ref()?.get(&peer.id)
}

pub(super) fn claimed<'a>(
    view: &'a View,
    vip: &IpAddr,
) -> impl Iterator<Item = (&'a Peer, Blocks)> {
    let all =
        view.config.remote_peers.iter().filter_map(|it| Some((it, claim(view, it)?.blocks(vip))));
    all.filter(|(_, blocks)| !blocks.is_empty())
}

/// A peer's address on a common link, preferably the VIP's.
pub(super) fn neighbour(view: &View, peer: &Peer, vip: &IpAddr) -> Option<IpAddr> {
    let preferred = vips::link(view, vip).map(|it| it.index);
    let addresses =
        peer.addresses.iter().chain(view.config.link_addresses.get(&peer.id).into_iter().flatten());
    let on_link = addresses.filter(|it| it.is_ipv4() == vip.is_ipv4()).filter_map(|it| match view
        .hops
        .get(it)?
    {
        Hop::Neighbour { interface, .. } | Hop::Unresolved { interface } => Some((*it, *interface)),
        _ => None,
    });
    on_link.min_by_key(|(_, interface)| Some(*interface) != preferred).map(|(address, _)| address)
}
