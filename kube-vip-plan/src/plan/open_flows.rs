//! Decides what becomes of open flows after their host, or the service proxy, has left the tables.

use std::collections::{BTreeMap, BTreeSet};

use super::{DataPlane, ForwardingPath, Frontend, nat};
use crate::config::{Peer, TransportAddr};
use crate::view::{LastOwned, Probe, View};

/// Hosts are named by all their paths in [`DataPlane::nodes`] and [`DataPlane::detours`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct OpenFlows {
    /// The hosts whose programs answer without an agent. They keep their UDP sessions, but cannot report them.
    pub unattended: BTreeSet<String>,
    /// The hosts that may have connections to Pods which this host has missed.
    pub ahead: BTreeSet<String>,
    /// The hosts that a frontend has given up, while other frontends still wait for them.
    pub lost: BTreeMap<TransportAddr, BTreeSet<String>>,
    /// The ports that return from a service proxy which dropped their traffic. Their UDP flows start afresh.
    pub dropped_by_proxy: BTreeSet<TransportAddr>,
    /// The service proxy's UDP sessions at these addresses are still in use, unless another owner is known.
    #[doc(hidden)]
    pub last_owned: LastOwned,
}

impl OpenFlows {
    /// Finds the hosts and ports whose open flows need special treatment when `dataplane` replaces `previous`.
    pub fn plan(view: &View, previous: &DataPlane, dataplane: &DataPlane) -> Self {
        let last_owned = view.config.features.data.get().cloned().unwrap_or_default();
        let mut flows = Self {
            last_owned,
            lost: lost_hosts(view, dataplane),
            dropped_by_proxy: dropped_by_proxy(view, previous, dataplane),
            ..Self::default()
        };

        for peer in view.config.probed_peers() {
            if is_unattended(view, peer) {
                flows.unattended.extend(paths_to(dataplane, &peer.id));
            } else if view.peers_ahead().contains(&peer.id) && answers(view, peer) {
                flows.ahead.insert(peer.id.clone());
            }
        }
        flows
    }
}

/// By port, the paths to the hosts that have lost its sessions, or its API server.
fn lost_hosts(view: &View, dataplane: &DataPlane) -> BTreeMap<TransportAddr, BTreeSet<String>> {
    let mut lost = BTreeMap::<_, BTreeSet<_>>::new();
    for (id, host) in view.silent_hosts() {
        if host.has_lost_api_server && host.keeps_connections() {
            for port in control_plane_ports(view) {
                lost.entry(port).or_default().extend(paths_to(dataplane, id));
            }
        }
    }

    for (port, hosts) in view.lost_sessions() {
        for host in hosts {
            lost.entry(*port).or_default().extend(paths_to(dataplane, host));
        }
    }
    lost
}

/// The ports that are no longer delegated to a service proxy which dropped their traffic.
fn dropped_by_proxy(
    view: &View,
    previous: &DataPlane,
    dataplane: &DataPlane,
) -> BTreeSet<TransportAddr> {
    let mut ports = BTreeSet::new();
    for change in previous.frontends.changes(&dataplane.frontends) {
        let Some(old) = change.old else { continue };
        let Some(new) = change.new else { continue };

        let has_returned = old.delegated.is_some() && new.delegated.is_none();
        if has_returned && proxy_drops(view, change.key, old) {
            ports.insert(*change.key);
        }
    }
    ports
}

/// New UDP flows would be lost on their visit to a peer that does not answer.
fn answers(view: &View, peer: &Peer) -> bool {
    let has_answered = |address| matches!(view.probes.get(address), Some(Probe::Answered(_)));
    peer.addresses.iter().any(has_answered) && !view.silent_hosts().contains_key(&peer.id)
}

/// Whether a peer's programs answer without an agent.
fn is_unattended(view: &View, peer: &Peer) -> bool {
    let is_outdated = view.outdated_ports().contains_key(&peer.id);

    peer.addresses.iter().any(|address| match view.probes.get(address) {
        Some(Probe::Answered(reply)) => is_outdated || !reply.has_agent(),
        _ => false,
    })
}

/// With policy Local, the proxy serves outside clients only on a node with a Pod.
fn proxy_drops(view: &View, port: &TransportAddr, frontend: &Frontend) -> bool {
    let (vip, ..) = *port;
    let is_local = view.ports.get(port).is_some_and(|balancer| nat::preserves_client_ip(balancer));

    let backends = frontend.served_by();
    let mut pods = backends.iter().filter(|(address, _)| address.ip() != vip);
    is_local && pods.all(|(_, pod)| pod.way != ForwardingPath::Here)
}

fn paths_to(dataplane: &DataPlane, host: &str) -> Vec<String> {
    let mut paths = vec![host.to_owned()];
    for (name, path) in &dataplane.detours {
        if path.peer == host {
            paths.push(name.clone());
        }
    }
    paths
}

fn control_plane_ports(view: &View) -> Vec<TransportAddr> {
    let mut ports = Vec::new();
    for balancer in &view.config.load_balancers {
        for vip in balancer.on(&view.config.vips) {
            ports.push((*vip, balancer.port, balancer.protocol));
        }
    }
    ports
}
