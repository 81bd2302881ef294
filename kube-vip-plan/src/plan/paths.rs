//! Selects the peer paths to probe, and chooses direct, tunnelled or no forwarding from the results.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::nodes::{link, primary_address};
use super::{DataPlane, ForwardingPath, NextHop, nat, vips};
use crate::config::{Forwarding, LoadBalancer, Peer, Protocol};
use crate::view::{PathState, PathTarget, Paths, Probe, ProbeHop, Probes, View};

/// Maximum VIPs probed per IP family, separately for configured and Service VIPs.
const MAX_VIPS: usize = 4;
/// Maximum Service ports searched for VIPs to probe, which bounds the cost of a plan.
const MAX_PORTS: usize = 256;

/// The probe results for an IP family, or for the other family if this one is not probed.
pub(super) fn of(probes: &Probes, peer: &Peer, v4: bool) -> Paths {
    match probe(probes, peer, v4).or_else(|| probe(probes, peer, !v4)) {
        Some(Probe::Answered(answer)) => answer.paths,
        _ => Paths::default(),
    }
}

fn probe<'a>(probes: &'a Probes, peer: &Peer, v4: bool) -> Option<&'a Probe> {
    probes.get(&primary_address(peer, v4)?)
}

/// Whether the peer has asked this host to accept its tunnel.
pub(super) fn needs_tunnel(probes: &Probes, peer: &Peer) -> bool {
    let mut reports = [true, false].into_iter().filter_map(|v4| of(probes, peer, v4).report);
    reports.any(|report| report.needs_tunnel)
}

/// Why the network rules out both direct forwarding and a tunnel.
pub(super) fn blocked_reason(probes: &Probes, peer: &Peer, v4: bool) -> Option<String> {
    let (paths, id) = (of(probes, peer, v4), &peer.id);
    if paths.report.is_some_and(|report| report.replies_blocked) {
        Some(format!(
            "the network drops packets that {id} sends from a VIP; allow the VIPs as source \
             addresses on its port"
        ))
    } else if paths.tunnel == PathState::Blocked {
        let protocol = if v4 { 4 } else { 41 };
        Some(format!(
            "neither direct nor tunnelled packets reach {id}; allow IP protocol {protocol} between \
             the hosts"
        ))
    } else if paths.direct == PathState::Blocked && probe(probes, peer, v4).is_none() {
        Some(format!(
            "the network drops packets forwarded to {id}; give both hosts an address of the VIP's \
             family for a tunnel"
        ))
    } else {
        None
    }
}

/// Describes the fallback path to a peer, if any, with cause and remedy.
pub fn degradation(probes: &Probes, peer: &Peer, v4: bool) -> Option<String> {
    // A family in which the peer is not probed has no path of its own to report.
    probe(probes, peer, v4)?;
    let (paths, id) = (of(probes, peer, v4), &peer.id);
    if let Some(cause) = blocked_reason(probes, peer, v4) {
        return Some(format!("not forwarding to {id}, using NAT or the service proxy: {cause}"));
    }
    match (paths.direct, paths.other_links) {
        (PathState::Blocked, _) => Some(format!(
            "forwarding to {id} through a tunnel: the network drops packets with a client's source \
             address; allow any source address on this host's port"
        )),
        (_, PathState::Blocked) => Some(format!(
            "forwarding to {id} over the default link instead of the VIP's, which has lost probes; \
             check that both ports work, and that this host's allows any source address"
        )),
        _ => None,
    }
}

/// The paths to probe, by peer address. Ownership plays no part, so a host knows its paths before it takes over.
pub(super) fn targets(view: &View, desired: &DataPlane) -> BTreeMap<IpAddr, PathTarget> {
    let config = &view.config;
    let balances = config.load_balancers.iter().any(uses_peers)
        || view.ports.values().any(|it| uses_peers(it));
    let mut targets = BTreeMap::new();
    if !balances || view.forwards.is_some() || config.wireguard.is_some() {
        return targets;
    }
    for v4 in [true, false] {
        let Some(source) = primary_address(&config.local_peer, v4) else { continue };
        let vips = [configured_vips(view, desired, v4), service_vips(view, v4)];
        targets.extend(config.probed_peers().filter_map(|peer| {
            Some((primary_address(peer, v4)?, target(view, desired, peer, source, &vips)?))
        }));
    }
    targets
}

fn target(
    view: &View,
    desired: &DataPlane,
    peer: &Peer,
    source: IpAddr,
    vips: &[BTreeSet<IpAddr>; 2],
) -> Option<PathTarget> {
    let addressed = |hop: &NextHop| {
        let uplink = desired.uplinks.values().find(|it| it.index == hop.interface)?;
        Some(ProbeHop { interface: hop.interface, source: uplink.mac, destination: hop.mac })
    };
    let hop = addressed(desired.nodes.get(&peer.id)?.hop(source.is_ipv4())?)?;
    let on_link = peer.addresses.iter().any(|address| link(view, *address).is_some());
    let others = view.config.link_addresses.get(&peer.id).into_iter().flatten();
    let mut other_links: Vec<_> = others.filter_map(|it| addressed(&link(view, *it)?)).collect();
    other_links.retain(|it| it.interface != hop.interface);
    other_links.dedup();
    let with_hop = |vip: &IpAddr| {
        // A router's reverse path check (RFC 3704) would drop the probe whenever the route is withdrawn.
        if desired.vips.get(vip)?.routed {
            return on_link.then_some((*vip, hop));
        }
        let interface = vips::link(view, vip)?.index;
        let hop = other_links.iter().chain([&hop]).find(|it| it.interface == interface)?;
        Some((*vip, *hop))
    };
    let [vips, service_vips] = vips.each_ref().map(|it| it.iter().filter_map(with_hop).collect());
    Some(PathTarget { source, hop, on_link, other_links, vips, service_vips })
}

fn uses_peers(balancer: &LoadBalancer) -> bool {
    matches!(balancer.forwarding, Forwarding::Auto | Forwarding::DirectRoute | Forwarding::Tunnel)
}

/// Only VIPs that a local backend replies from: some fabrics learn an address's location from any packet.
fn configured_vips(view: &View, desired: &DataPlane, v4: bool) -> BTreeSet<IpAddr> {
    let config = &view.config;
    let balancers = config.load_balancers.iter().filter(|it| it.bind_to_vip && uses_peers(it));
    let ports =
        balancers.flat_map(|it| it.on(&config.vips).map(|vip| (*vip, it.port, it.protocol)));
    let local = ports.filter(|port| {
        let frontend = desired.frontends.get(port);
        frontend.is_some_and(|it| {
            it.backends.values().any(|backend| backend.way == ForwardingPath::Here)
        })
    });
    sample(local.map(|port| port.0), v4)
}

/// Samples Service VIPs to probe. Policy Cluster needs no local Pod, since one may start at any time.
fn service_vips(view: &View, v4: bool) -> BTreeSet<IpAddr> {
    let lowest = if v4 { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let here = Some(view.config.local_peer.id.as_str());
    let ports = view.ports.starting_at(&(lowest, 0, Protocol::Tcp)).take(MAX_PORTS);
    let local = ports.filter(|((vip, ..), it)| {
        let has_egress = || view.config.vips.get(vip).is_some_and(|it| it.egress);
        let has_pod = || it.backends.iter().any(|backend| backend.node.as_deref() == here);
        uses_peers(it) && (!nat::preserves_client_ip(it) || has_pod() || has_egress())
    });
    sample(local.map(|(port, _)| port.0), v4)
}

fn sample(vips: impl Iterator<Item = IpAddr>, v4: bool) -> BTreeSet<IpAddr> {
    let mut seen = BTreeSet::new();
    vips.filter(|vip| vip.is_ipv4() == v4 && seen.insert(*vip)).take(MAX_VIPS).collect()
}
