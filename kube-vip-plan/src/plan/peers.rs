//! Which of the other hosts are peers: those whose data plane answers, would do the same as this one,
//! and has an agent. What is sent to any other would vanish there.

use std::collections::BTreeMap;
use std::net::IpAddr;

use kube_vip_common::hash::HASH_VERSION;

use super::nodes::first;
use super::{DataPlane, Node, Through, paths};
use crate::config::{Config, LoadBalancer, Peer};
use crate::view::{Probe, Probes, Served, Target, Targets, View};

/// Why a host is no peer for this family's packets, in words for people; nothing where it is one.
/// One that has not been asked for long enough is taken for one.
pub(super) fn obstacle(digest: u64, probes: &Probes, peer: &Peer, v4: bool) -> Option<String> {
    // Where this host has no address of the family to ask from, the other one tells as much.
    let mut addresses = [v4, !v4].into_iter().filter_map(|v4| first(peer, v4));
    let (address, probe) = addresses.find_map(|ip| Some((ip, probes.get(&ip)?)))?;
    let id = &peer.id;
    match probe {
        Probe::Pending => None,
        Probe::Silent => Some(format!(
            "no data plane answers for {id} at {address}, UDP port {} (not started, or filtered)",
            peer.port
        )),
        Probe::Left => Some(format!("the agent of {id} has been stopped")),
        Probe::Answered(answer) if answer.hash != HASH_VERSION => Some(format!(
            "{id} hashes by version {}, this host by {HASH_VERSION}; run the same version on both",
            answer.hash
        )),
        Probe::Answered(answer) if answer.digest != digest => Some(format!(
            "{id} has another list of hosts, or another secret: they must be the same on all"
        )),
        Probe::Answered(answer) if !answer.has_agent() => {
            Some(format!("the agent of {id} has not been running for {} s or more", answer.age))
        }
        Probe::Answered(_) => paths::obstacle(probes, peer, v4),
    }
}

/// Why a peer does not take packets to a VIP that the configuration has ports for: there is one where an
/// address is changed host by host.
pub(super) fn lacks(
    view: &View,
    balancer: &LoadBalancer,
    peer: &Peer,
    vip: IpAddr,
) -> Option<String> {
    // Services come to all hosts at once, and are too many to be told of.
    let is_told = || view.config.load_balancers.iter().any(|it| std::ptr::eq(it, balancer));
    if !balancer.bind_to_vip || !is_told() {
        return None;
    }
    let probes = peer.addresses.iter().filter_map(|address| view.probes.get(address));
    let mut served = probes.filter_map(|probe| match probe {
        Probe::Answered(answer) => answer.served,
        _ => None,
    });
    let served = served.next()?;
    (!served.contains(vip)).then(|| format!("{} has no port for {vip} yet", peer.id))
}

/// The VIPs that this host has ports of the configuration for.
fn served(config: &Config, desired: &DataPlane) -> Option<Served> {
    let balancers = config.load_balancers.iter().filter(|it| it.bind_to_vip);
    let vips = balancers.flat_map(|it| it.on(&config.vips)).copied();
    Served::new(vips.filter(|vip| desired.vips.contains_key(vip)))
}

/// The IP versions in which data planes answer each other.
fn versions(config: &Config) -> impl Iterator<Item = bool> + use<> {
    let ipv6 = config.limits.ipv6;
    [true, false].into_iter().filter(move |v4| *v4 || ipv6)
}

/// Each host with each address that is asked, and why it is no peer there.
pub fn standings<'a>(
    config: &'a Config,
    digest: u64,
    probes: &Probes,
) -> Vec<(&'a str, IpAddr, Option<String>)> {
    let peers = config.remote_peers.iter();
    let all = peers.flat_map(|peer| versions(config).map(move |v4| (peer, v4)));
    all.filter_map(|(peer, v4)| {
        let address = first(peer, v4)?;
        Some((peer.id.as_str(), address, obstacle(digest, probes, peer, v4)))
    })
    .collect()
}

/// Who is to be asked, and how.
pub fn targets(view: &View, desired: &DataPlane) -> Targets {
    let local = &view.config.local_peer;
    let remote = &view.config.remote_peers;
    let own = versions(&view.config).filter_map(|v4| first(local, v4));
    let mut peers = BTreeMap::new();
    for peer in remote {
        for v4 in versions(&view.config) {
            // What this host has no address for cannot be asked.
            let (Some(address), Some(_)) = (first(peer, v4), first(local, v4)) else { continue };
            let size = desired.nodes.get(&peer.id).and_then(|node| size(node, v4));
            peers.insert(address, Target { port: peer.port, size });
        }
    }
    let from: Vec<IpAddr> = if remote.is_empty() { Vec::new() } else { own.collect() };
    let paths = paths::targets(view, desired);
    Targets { from, port: local.port, peers, paths, served: served(&view.config, desired) }
}

/// In a tunnel packets of full size have to get through.
fn size(node: &Node, v4: bool) -> Option<u16> {
    let hop = node.hop(v4).filter(|hop| hop.through == Through::Tunnel)?;
    Some(hop.full.min(u16::MAX.into()) as u16)
}
