//! Decides which hosts are usable peers: their data plane responds, hashes identically and has a running agent.
//! Packets forwarded to other hosts would be lost.

use std::collections::BTreeMap;
use std::net::IpAddr;

use kube_vip_common::hash::HASH_VERSION;

use super::nodes::{IPV4, IPV6, primary_address};
use super::{DataPlane, HopKind, Node, paths};
use crate::config::{Affinity, Config, LoadBalancer, Peer};
use crate::view::{Probe, Probes, Served, Target, Targets, View};

/// Why a host is not a usable peer.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Obstacle {
    Silent(IpAddr),
    Left,
    HashVersion(u16),
    OtherDigest,
    NoAgent,
    Blocked(paths::Blockage),
}

/// Finds what, according to its probe replies, rules out forwarding to a peer over IPv4 (if `v4`) or IPv6. `digest`
/// identifies this host's hash seed, which the peer must share.
///
/// Returns `None` if the peer is usable, is not probed, or has its first probe still pending.
pub(super) fn probe_obstacle(
    digest: u64,
    probes: &Probes,
    peer: &Peer,
    v4: bool,
) -> Option<Obstacle> {
    // Use the other family's result if this family is not probed.
    let mut addresses = [v4, !v4].into_iter().filter_map(|v4| primary_address(peer, v4));
    let address = addresses.find(|address| probes.contains_key(address))?;

    match &probes[&address] {
        Probe::Pending => None,
        Probe::Silent => Some(Obstacle::Silent(address)),
        Probe::Left => Some(Obstacle::Left),
        Probe::Answered(reply) if reply.hash != HASH_VERSION => {
            Some(Obstacle::HashVersion(reply.hash))
        }
        Probe::Answered(reply) if reply.digest != digest => Some(Obstacle::OtherDigest),
        Probe::Answered(reply) if !reply.has_agent() => Some(Obstacle::NoAgent),
        Probe::Answered(_) => paths::blockage(probes, peer, v4).map(Obstacle::Blocked),
    }
}

/// Explains to the user why a peer's probe results rule out forwarding to it, or returns `None` if they do not.
/// `digest` identifies this host's hash seed, which the peer must share.
///
/// Frontends store the text and are compared between plans, so it must not change with time.
fn describe_probe_obstacle(digest: u64, probes: &Probes, peer: &Peer, v4: bool) -> Option<String> {
    let id = &peer.id;
    let reason = match probe_obstacle(digest, probes, peer, v4)? {
        Obstacle::Silent(address) => format!(
            "no probe reply from {id} at {address}, UDP port {} (not started, without eBPF, or filtered)",
            peer.port
        ),
        Obstacle::Left => format!("the agent of {id} has been stopped"),
        Obstacle::HashVersion(version) => format!(
            "{id} uses hash version {version}, this host {HASH_VERSION}; run the same version on both"
        ),
        Obstacle::OtherDigest => {
            format!("{id} has a different peer list or secret; both must match on all hosts")
        }
        Obstacle::NoAgent => {
            format!("the agent of {id} is not running")
        }
        Obstacle::Blocked(blockage) => blockage.describe(id, v4),
    };
    Some(reason)
}

/// Explains why packets cannot be forwarded to `peer` over IPv4 (if `v4`) or IPv6: it has no agent, the path to its new
/// agent is still being tested, or its probe results rule it out. Returns `None` if they can.
///
/// `hash_seed` is this host's, which the peer must share.
pub(super) fn unusable_reason(
    view: &View,
    hash_seed: u64,
    peer: &Peer,
    v4: bool,
) -> Option<String> {
    if view.untested_peers().contains(&peer.id) {
        return Some(format!("the path to the new agent of {} is being tested", peer.id));
    }
    if view.config.may_have_agent(&peer.id) {
        return describe_probe_obstacle(hash_seed, &view.probes, peer, v4);
    }

    // A peer without an agent is never usable. If it does not even answer ARP or NDP, that is reported instead.
    if let Some(address) = primary_address(peer, v4)
        && view.is_unresolved(&address)
    {
        return Some(format!("{} does not answer at {address}", peer.id));
    }
    Some(format!("{} has no agent", peer.id))
}

/// Whether a load balancer may keep forwarding to a peer whose eBPF programs run without an agent. Service ports and
/// load balancers with session affinity may, because the alternatives would hide the clients' addresses, or move
/// clients to another backend.
fn tolerates_missing_agent(view: &View, balancer: &LoadBalancer) -> bool {
    balancer.affinity == Affinity::ClientIp || view.is_service_port(balancer)
}

/// Why one load balancer cannot forward to a peer; `None` if it can. `hash_seed` is this host's, which
/// the peer must share.
///
/// Unlike [`unusable_reason`], this may accept a peer whose agent is down.
pub(super) fn unusable_reason_for_balancer(
    view: &View,
    hash_seed: u64,
    balancer: &LoadBalancer,
    peer: &Peer,
    v4: bool,
) -> Option<String> {
    // A peer without an agent misses changes of ports. It can still be used for the other ports, if this host records
    // which ones it has missed. Each peer for which that is done has a key in `outdated_ports`.
    let tracks_missed_changes = view.outdated_ports().contains_key(&peer.id);
    let ignores_missing_agent = tracks_missed_changes && tolerates_missing_agent(view, balancer);
    if !ignores_missing_agent {
        return unusable_reason(view, hash_seed, peer, v4);
    }

    // The peer is judged as if its agent had just been seen, so that only other obstacles count.
    describe_probe_obstacle(hash_seed, &probes_as_if_agent_ran(view, peer), peer, v4)
}

/// Copies a peer's probe results, and alters each reply to say that its agent has just been active. The caller can then
/// look for obstacles other than the missing agent.
fn probes_as_if_agent_ran(view: &View, peer: &Peer) -> Probes {
    let mut probes = Probes::new();
    for address in &peer.addresses {
        let Some(mut probe) = view.probes.get(address).copied() else { continue };
        if let Probe::Answered(reply) = &mut probe {
            // The seconds since the agent was last active.
            reply.age = 0;
        }
        probes.insert(*address, probe);
    }
    probes
}

/// Why a peer has no up-to-date frontend for this port, if that is so: its agent is down and has missed a change of the
/// port, or it does not serve the VIP yet, as during a rolling change of the address.
pub(super) fn missing_frontend_error(
    view: &View,
    balancer: &LoadBalancer,
    peer: &Peer,
    vip: IpAddr,
) -> Option<String> {
    let port = (vip, balancer.port, balancer.protocol);
    if view.outdated_ports().get(&peer.id).is_some_and(|ports| ports.contains(&port)) {
        return Some(format!(
            "the agent of {} is not running, and may have missed a change of the Service",
            peer.id
        ));
    }

    // Peers report only the VIPs of the load balancers in the configuration, so nothing is known about host addresses
    // or Services. Services' VIPs are too many to report, and all hosts learn of a new Service at the same time anyway.
    let is_element_of_config =
        view.config.load_balancers.iter().any(|other| std::ptr::eq(other, balancer));
    if !balancer.bind_to_vip || !is_element_of_config {
        return None;
    }

    if vips_reported_by(view, peer)?.contains(vip) {
        return None;
    }
    Some(format!("{} has no frontend for {vip} yet", peer.id))
}

/// The VIPs for which a peer says in its probe replies that it has frontends. Returns `None` if it has sent no list.
fn vips_reported_by(view: &View, peer: &Peer) -> Option<Served> {
    peer.addresses.iter().find_map(|address| match view.probes.get(address)? {
        Probe::Answered(reply) => reply.served,
        _ => None,
    })
}

/// The VIPs to report to the peers as served: those of the configured load balancers that are in this host's data
/// plane. Returns `None` if there are too many to report.
fn served_vips(config: &Config, desired: &DataPlane) -> Option<Served> {
    let balancers = config.load_balancers.iter().filter(|balancer| balancer.bind_to_vip);
    let balancer_vips = balancers.flat_map(|balancer| balancer.on(&config.vips)).copied();
    Served::new(balancer_vips.filter(|vip| desired.vips.contains_key(vip)))
}

/// The IP families to probe, each as a flag that is true for IPv4. IPv6 is included only if it is enabled.
fn probed_families(config: &Config) -> impl Iterator<Item = bool> + use<> {
    let is_ipv6_enabled = config.limits.ipv6;
    [IPV4, IPV6].into_iter().filter(move |is_ipv4| *is_ipv4 || is_ipv6_enabled)
}

/// Lists each probed address of each peer, as the peer's id, the address, and the reason why packets cannot be
/// forwarded there, if any. `digest` identifies this host's hash seed, which the peers must share.
pub fn peer_obstacles<'a>(
    config: &'a Config,
    digest: u64,
    probes: &Probes,
) -> Vec<(&'a str, IpAddr, Option<String>)> {
    let mut obstacles = Vec::new();
    for peer in config.probed_peers() {
        for v4 in probed_families(config) {
            let Some(address) = primary_address(peer, v4) else { continue };
            let reason = describe_probe_obstacle(digest, probes, peer, v4);
            obstacles.push((peer.id.as_str(), address, reason));
        }
    }
    obstacles
}

/// Plans this host's probing of its peers: the addresses to send from and to, the network paths to test, and the list
/// of its own VIPs, which it sends to the peers along with the probes.
pub fn targets(view: &View, desired: &DataPlane) -> Targets {
    let local = &view.config.local_peer;

    let mut peers = BTreeMap::new();
    for peer in view.config.probed_peers() {
        for v4 in probed_families(&view.config) {
            // Probing needs an address of the family on both hosts.
            let Some(address) = primary_address(peer, v4) else { continue };
            if primary_address(local, v4).is_none() {
                continue;
            }

            let mtu_probe_size = desired.nodes.get(&peer.id).and_then(|node| probe_size(node, v4));
            peers.insert(address, Target { port: peer.port, size: mtu_probe_size });
        }
    }

    let mut source_addresses = Vec::new();
    if !view.config.remote_peers.is_empty() {
        let families = probed_families(&view.config);
        source_addresses.extend(families.filter_map(|v4| primary_address(local, v4)));
    }

    Targets {
        from: source_addresses,
        port: local.port,
        peers,
        paths: paths::targets(view, desired),
        served: served_vips(&view.config, desired),
    }
}

/// The packet size with which to probe a peer for a path MTU black hole. Only a peer that is reached through a tunnel
/// is probed for that.
fn probe_size(node: &Node, v4: bool) -> Option<u16> {
    let tunnel_hop = node.hop(v4).filter(|hop| hop.through == HopKind::Tunnel)?;
    // Use the MTU of the interface and route, even if lost probes have lowered the one in use.
    let route_mtu = tunnel_hop.full;
    Some(route_mtu.min(u16::MAX.into()) as u16)
}
