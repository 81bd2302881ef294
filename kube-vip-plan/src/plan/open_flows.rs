//! Decides what becomes of open flows after their host, or the service proxy, has left the tables.

use std::collections::{BTreeMap, BTreeSet};

use super::{DataPlane, ForwardingPath, Frontend, nat};
use crate::config::{Forwarding, Peer, Protocol, TransportAddr};
use crate::view::{LastOwned, Lead, Probe, View};

/// Hosts are named by all their paths in [`DataPlane::nodes`] and [`DataPlane::detours`].
#[derive(Debug, Default)]
pub struct OpenFlows {
    /// The hosts whose programs answer without an agent. They keep their UDP sessions, but cannot report them.
    pub unattended: BTreeSet<String>,
    /// The hosts that may have connections to Pods which this host has missed.
    pub ahead: BTreeMap<String, Lead>,
    /// The same for the TCP ports that are left to the service proxy, because such a host seems to have missed them.
    pub ahead_at_delegated_ports: BTreeMap<TransportAddr, BTreeSet<String>>,
    /// The hosts that have stopped answering. An unknown connection is looked for on all others first.
    pub silent: BTreeSet<String>,
    /// The hosts that a frontend has given up, while other frontends still wait for them.
    pub lost: BTreeMap<TransportAddr, BTreeSet<String>>,
    /// The ports that return from a service proxy which dropped their traffic. Their UDP flows start afresh.
    pub dropped_by_proxy: BTreeSet<TransportAddr>,
    /// The service proxy's UDP sessions at these addresses are still in use, unless another owner is known.
    pub last_owned: LastOwned,
}

impl OpenFlows {
    /// Finds what the data plane must know to keep or end open flows when `dataplane` replaces `previous`.
    pub fn plan(view: &View, previous: &DataPlane, dataplane: &DataPlane) -> Self {
        // These are the VIPs that this node owned before its agent started.
        let last_owned = view.config.features.data.get::<LastOwned>().cloned().unwrap_or_default();

        Self {
            last_owned,
            // The hosts that have stopped answering.
            silent: view.silent_hosts().keys().cloned().collect(),
            // By port, the hosts that can no longer serve its open flows.
            lost: paths_to_lost_hosts(view, dataplane),
            // The hosts whose eBPF programs run without an agent.
            unattended: paths_to_peers_without_agent(view, dataplane),
            // The peers that are ahead of this host: they have applied endpoint changes that it has missed. They may
            // thus have connections to Pods that it does not know.
            ahead: peers_with_unknown_connections(view),
            // The same, by port, for the TCP ports that this host leaves to the service proxy.
            ahead_at_delegated_ports: peers_with_connections_on_proxy_ports(view, dataplane),
            // The ports that kube-vip takes back from the service proxy, which was dropping their traffic.
            dropped_by_proxy: dropped_by_proxy(view, previous, dataplane),
        }
    }
}

/// The names of all paths to the peers whose eBPF programs answer probes while their agent is not running.
fn paths_to_peers_without_agent(view: &View, dataplane: &DataPlane) -> BTreeSet<String> {
    let mut paths = BTreeSet::new();
    for peer in view.config.probed_peers() {
        if answers_without_agent(view, peer) {
            paths.extend(path_names(dataplane, &peer.id));
        }
    }
    paths
}

/// Returns the ids of the peers that may have connections to Pods which this host does not know. They are "ahead": they
/// have applied endpoint changes that this host has missed, as during a partition. Each comes with its [`Lead`], which
/// says how much this host knows of those connections.
///
/// A peer counts while it answers probes and has an agent, or if its lead is `Unknown`.
fn peers_with_unknown_connections(view: &View) -> BTreeMap<String, Lead> {
    let mut peers = BTreeMap::new();
    for peer in view.config.probed_peers() {
        let Some(&lead) = view.peers_ahead().get(&peer.id) else { continue };

        let answers_with_agent = !answers_without_agent(view, peer) && is_answering(view, peer);
        // `Unknown` means that the peer's agent stopped while this host was cut off. Nobody can say which changes it
        // has applied, so it always counts.
        if answers_with_agent || lead == Lead::Unknown {
            peers.insert(peer.id.clone(), lead);
        }
    }
    peers
}

/// Finds the peers that may have connections on a TCP port, although this host leaves that port to the service proxy.
///
/// This happens if a peer's agent stopped while this host was cut off. This host cannot tell which changes of the port
/// the peer has applied, so it avoids the peer. But the peer may be up to date, and other hosts may have sent it
/// connections.
fn peers_with_connections_on_proxy_ports(
    view: &View,
    dataplane: &DataPlane,
) -> BTreeMap<TransportAddr, BTreeSet<String>> {
    let mut peers_by_port = BTreeMap::<_, BTreeSet<_>>::new();
    // For each peer whose agent is down, `outdated_ports` lists the ports whose changes it seems to have missed.
    for (peer, seemingly_missed_ports) in view.outdated_ports() {
        // `Unknown` marks a peer that cannot say what it has applied, because its agent stopped during the partition.
        let stopped_during_partition = view.peers_ahead().get(peer) == Some(&Lead::Unknown);
        if !stopped_during_partition {
            continue;
        }

        for port in seemingly_missed_ports {
            let (_, _, Protocol::Tcp) = port else { continue };
            let Some(balancer) = view.ports.get(port) else { continue };
            let Some(frontend) = dataplane.frontends.get(port) else { continue };

            let is_left_to_proxy = frontend.delegated.is_some();
            let is_normally_balanced = balancer.forwarding != Forwarding::Bypass;
            if is_left_to_proxy && is_normally_balanced {
                peers_by_port.entry(*port).or_default().insert(peer.clone());
            }
        }
    }
    peers_by_port
}

/// For each port, the hosts that can no longer serve its open flows, because their API server or the flows' Pods are
/// gone.
///
/// Each host is listed under the names of all paths to it, such as its default path and a tunnel, because the data
/// plane knows only those names.
fn paths_to_lost_hosts(
    view: &View,
    dataplane: &DataPlane,
) -> BTreeMap<TransportAddr, BTreeSet<String>> {
    let mut lost = BTreeMap::<_, BTreeSet<_>>::new();

    // A host that has stopped answering normally keeps its connections for a while. If its API server is gone, those on
    // the control plane's ports are given up early. A host that no longer keeps any needs no entry.
    for (id, host) in view.silent_hosts() {
        if host.has_lost_api_server && host.keeps_connections() {
            for port in control_plane_ports(view) {
                lost.entry(port).or_default().extend(path_names(dataplane, id));
            }
        }
    }

    // A host without an agent keeps forwarding to the Pods that it last knew. Once all those Pods of a UDP port are
    // gone, the host has lost that port's sessions.
    let hosts_by_udp_port = view.lost_sessions();
    for (port, hosts) in hosts_by_udp_port {
        for host in hosts {
            lost.entry(*port).or_default().extend(path_names(dataplane, host));
        }
    }
    lost
}

/// The Service ports that kube-vip takes back from the service proxy when `dataplane` replaces `previous`, and whose
/// traffic that proxy was dropping.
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

/// Whether a peer answers probes, and has not fallen silent since.
fn is_answering(view: &View, peer: &Peer) -> bool {
    let has_answered = |address| matches!(view.probes.get(address), Some(Probe::Answered(_)));
    peer.addresses.iter().any(has_answered) && !view.silent_hosts().contains_key(&peer.id)
}

/// Whether a peer's eBPF programs answer probes while its agent is not running.
fn answers_without_agent(view: &View, peer: &Peer) -> bool {
    // Once a peer's agent is known to be down, this host tracks the port changes that the peer misses, in
    // `outdated_ports`. An entry there can thus reveal a missing agent before the peer's replies do.
    let is_agent_known_down = view.outdated_ports().contains_key(&peer.id);

    peer.addresses.iter().any(|address| match view.probes.get(address) {
        Some(Probe::Answered(reply)) => is_agent_known_down || !reply.has_agent(),
        _ => false,
    })
}

/// Whether this node's service proxy drops a port's traffic from outside clients. It does if the Service has
/// `externalTrafficPolicy: Local` and no Pod on this node.
fn proxy_drops(view: &View, port: &TransportAddr, frontend: &Frontend) -> bool {
    let (vip, ..) = *port;
    let has_policy_local =
        view.ports.get(port).is_some_and(|balancer| nat::preserves_client_ip(balancer));

    let backends = frontend.served_by();
    // The backend at the VIP itself is the placeholder for the service proxy, not a Pod.
    let mut pods = backends.iter().filter(|(address, _)| address.ip() != vip);
    has_policy_local && pods.all(|(_, pod)| pod.way != ForwardingPath::Here)
}

/// The names of all forwarding paths to a host: its id, which names the default path, and those of its alternate paths.
fn path_names(dataplane: &DataPlane, host: &str) -> Vec<String> {
    let mut paths = vec![host.to_owned()];
    let alternate_paths = &dataplane.detours;
    for (name, path) in alternate_paths {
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
