//! Service ports that are left to the node's service proxy.
//!
//! The proxy becomes the port's only backend: a local one, at the frontend's own address. Its packets thus reach the
//! kernel unchanged, and a switch in either direction is an ordinary table change, which keeps open connections.
//!
//! A port is delegated as a whole. The proxy picks among all Pods, so giving it only the slots of unreachable ones
//! would starve those.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use super::side_networks;
use crate::config::{Affinity, Forwarding, LoadBalancer, Peer};
use crate::plan::backend_paths::Topology;
use crate::plan::{AlternatePath, Backend, ForwardingPath, Frontend, nat, peers, silent_hosts};
use crate::view::{Hop, Probe, Silence, View};

/// Delegates a frontend if it is bypassed, or if the service proxy reaches Pods that this host does not.
pub(super) fn apply(
    topology: &Topology<'_>,
    balancer: &LoadBalancer,
    vip: IpAddr,
    frontend: &mut Frontend,
) {
    frontend.delegated = match balancer.forwarding {
        Forwarding::Bypass => Some("kube-vip only announces the address".into()),
        _ if let Some(rule) = firewall_rule(topology.view, balancer, vip) => Some(rule.into()),
        _ if topology.view.has_service_proxy
            && !nat::preserves_client_ip(balancer)
            && let Some(reason) = side_networks::missing_on_peer(topology, vip, frontend) =>
        {
            Some(reason.into())
        }
        _ if topology.view.has_service_proxy => {
            let reason = reason(topology, balancer, frontend);
            if reason.is_some() && bypass_dead_pods(topology, balancer, frontend) {
                return;
            }
            reason.map(Into::into)
        }
        _ => None,
    };
    if frontend.delegated.is_some() {
        frontend.backends.values_mut().for_each(|backend| backend.weight = 0);
        let proxy = Backend::new(
            Some((&topology.view.config.local_peer.id).into()),
            1,
            ForwardingPath::Here,
        );
        frontend.backends.insert(SocketAddr::new(vip, balancer.port), proxy);
    }
}

/// The rule of this node's firewall for which a port needs the proxy's NAT.
fn firewall_rule<'a>(view: &'a View, balancer: &LoadBalancer, vip: IpAddr) -> Option<&'a str> {
    let rule = view.proxy_ports().get(&(vip, balancer.port, balancer.protocol))?;

    // With policy Local, the proxy drops the packets on a node without a Pod.
    let own = Some(view.config.local_peer.id.as_str());
    let has_pod = balancer.serving_endpoints().any(|pod| pod.node.as_deref() == own);
    let can_serve = has_pod || !nat::preserves_client_ip(balancer);
    (view.has_service_proxy && can_serve).then_some(rule)
}

/// Keeps a port from a proxy that would send connections to a dead node. Returns whether that applies.
fn bypass_dead_pods(
    topology: &Topology<'_>,
    balancer: &LoadBalancer,
    frontend: &mut Frontend,
) -> bool {
    // With policy Local the proxy uses no other node, and with session affinity only it knows each client's Pod.
    let view = topology.view;
    let is_cut_off = view.silent_hosts().len() == view.config.remote_peers.len();
    if is_cut_off
        || view.silent_hosts().is_empty()
        || balancer.affinity != Affinity::None
        || nat::preserves_client_ip(balancer)
    {
        return false;
    }

    let is_dead = |backend: &Backend| {
        let host = backend.node.as_deref().and_then(|node| view.silent_hosts().get(node));
        host.is_some_and(|host| matches!(host.silence, Silence::Prolonged | Silence::Dead))
    };
    let mut backends = frontend.served_by().into_owned();
    let ready = || backends.values().filter(|backend| backend.weight > 0);
    if !ready().any(is_dead) || !ready().any(Backend::is_usable) {
        return false;
    }

    // NAT is the last resort; see `reason`.
    if ready().any(has_path) {
        for backend in
            backends.values_mut().filter(|backend| matches!(backend.way, ForwardingPath::Nat(_)))
        {
            backend.weight = 0;
        }
    }
    frontend.backends = backends;
    frontend.pods = None;
    true
}

fn has_path(backend: &Backend) -> bool {
    !matches!(backend.way, ForwardingPath::Nat(_) | ForwardingPath::None(_))
}

/// See [`DataPlane::stopped`](crate::plan::DataPlane::stopped). A silent peer is not included, because its connections
/// may outlast a partition.
pub(in crate::plan) fn stopped(
    view: &View,
    alternate_paths: &BTreeMap<String, AlternatePath>,
) -> BTreeSet<String> {
    let peers = view.config.remote_peers.iter().filter(|peer| has_lost_programs(view, peer));
    let names = peers.flat_map(|peer| {
        let alternate_paths =
            alternate_paths.iter().filter(|(_, alternate)| alternate.peer == peer.id);
        alternate_paths.map(|(name, _)| name).chain([&peer.id])
    });
    names.cloned().collect()
}

fn has_lost_programs(view: &View, peer: &Peer) -> bool {
    let has_left =
        peer.addresses.iter().any(|address| view.probes.get(address) == Some(&Probe::Left));
    let silence = view.silent_hosts().get(&peer.id).map(|host| host.silence);
    has_left && view.has_service_proxy || silence == Some(Silence::Rebooted)
}

/// The reason to delegate a port to the service proxy, if any.
///
/// NAT counts as no path: it goes around the network plugin with the VIP as its source, which NetworkPolicies and
/// port security reject, and no probe can tell whether they do.
fn reason(topology: &Topology<'_>, balancer: &LoadBalancer, frontend: &Frontend) -> Option<String> {
    let backends = frontend.served_by();
    let ready = backends.iter().filter(|(at, it)| it.weight > 0 && !topology.is_virtual(&at.ip()));
    let mut unreachable =
        ready.clone().filter(|(at, it)| !has_path(it) && !is_on_silent_peer(topology, at.ip(), it));
    let (address, backend) = match ready.clone().any(|(_, it)| has_path(it)) {
        false => unreachable.next()?,
        // With policy Local the proxy would give outside clients only this node's Pods.
        true if nat::preserves_client_ip(balancer) => return None,
        true => unreachable.find(|(at, it)| !is_offline(topology.view, at.ip(), it))?,
    };
    let peer = node_of(topology.view, backend);
    let obstacle =
        peer.and_then(|it| peers::unusable(topology.view, topology.seed, it, address.is_ipv4()));
    let cause = obstacle.as_deref().unwrap_or(match &backend.way {
        ForwardingPath::None(cause) => cause,
        _ => "it is not on a node with an agent",
    });
    Some(format!("no direct path to endpoint {}: {cause}", address.ip()))
}

/// The proxy cannot reach a silent peer either, and would keep its clients from being reset.
fn is_on_silent_peer(topology: &Topology<'_>, address: IpAddr, backend: &Backend) -> bool {
    let peer = silent_hosts::former_peer(topology, backend, address);
    peer.is_some_and(|(_, silence)| silence != Silence::Rebooted)
}

/// Whether a backend's host does not even answer ARP or neighbour discovery. The proxy would keep sending it
/// connections until Kubernetes notices.
fn is_offline(view: &View, address: IpAddr, backend: &Backend) -> bool {
    let is_unresolved =
        |it: &IpAddr| matches!(view.hops.get(it), Some(Hop::Unresolved { .. }) | None);
    match node_of(view, backend) {
        Some(node) => node.addresses.iter().all(is_unresolved),
        None => matches!(view.hops.get(&address), Some(Hop::Unresolved { .. })),
    }
}

fn node_of<'a>(view: &'a View, backend: &Backend) -> Option<&'a Peer> {
    view.config.remote_peer(backend.node.as_deref()?)
}
