//! Service ports that are left to the node's service proxy.
//!
//! The proxy becomes the port's only backend: a local one, at the frontend's own address. Its packets thus reach the
//! kernel unchanged, and a switch in either direction is an ordinary table change, which keeps open connections.
//!
//! A port is delegated as a whole. The proxy picks among all Pods, so giving it only the slots of unreachable ones
//! would starve those.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use super::{backends_of_same_family, side_networks};
use crate::config::{Affinity, Forwarding, LoadBalancer, Peer, TransportAddr};
use crate::plan::backend_paths::Topology;
use crate::plan::delivery::{self, CALICO_EBPF_DEVICE};
use crate::plan::{AlternatePath, Backend, ForwardingPath, Frontend, nat, peers, silent_hosts};
use crate::view::{Hop, Probe, Silence, View};

/// Leaves a Service port to the node's service proxy, such as kube-proxy, if this host must not balance it, or if the
/// proxy reaches Pods that this host does not. This is called delegating the port.
pub(super) fn delegate_if_needed(
    topology: &Topology<'_>,
    balancer: &LoadBalancer,
    vip: IpAddr,
    frontend: &mut Frontend,
) {
    let view = topology.view;
    if let Some(reason) = unconditional_reason(topology, balancer, vip, frontend) {
        delegate(view, balancer, vip, frontend, reason);
        return;
    }

    if !view.has_service_proxy {
        return;
    }
    let Some(reason) = missing_path_reason(topology, balancer, vip, frontend) else { return };

    // In two cases the proxy would do worse than balancing over the reachable Pods alone. Each of these functions
    // returns true if its case applies, and it has adjusted the frontend instead.
    if try_balance_without_dead_nodes(topology, balancer, frontend) {
        return;
    }
    if try_balance_without_absent_agents(topology, balancer, vip, frontend) {
        return;
    }
    delegate(view, balancer, vip, frontend, reason);
}

/// Leaves a port to the node's service proxy, by making the proxy the only backend that gets new connections. The other
/// backends keep their open ones.
fn delegate(
    view: &View,
    balancer: &LoadBalancer,
    vip: IpAddr,
    frontend: &mut Frontend,
    reason: String,
) {
    frontend.delegated = Some(reason.into());
    for backend in frontend.backends.values_mut() {
        backend.weight = 0;
    }

    // A local backend at the frontend's own address needs no translation, so its packets reach the kernel unchanged.
    let local_id = &view.config.local_peer.id;
    let weight = 1;
    let proxy = Backend::new(Some(local_id.into()), weight, ForwardingPath::Here);
    frontend.backends.insert(SocketAddr::new(vip, balancer.port), proxy);
}

/// Explains why a Service port must be left to the node's service proxy, whatever the state of the nodes with its Pods.
/// Returns `None` if there is no such reason.
fn unconditional_reason(
    topology: &Topology<'_>,
    balancer: &LoadBalancer,
    vip: IpAddr,
    frontend: &Frontend,
) -> Option<String> {
    let view = topology.view;
    if balancer.forwarding == Forwarding::Bypass {
        return Some("kube-vip only announces the address".to_owned());
    }
    if let Some(rule) = rule_needing_proxy(view, balancer, vip) {
        return Some(rule.to_owned());
    }
    if is_broken_by_calico(view, balancer) {
        return Some(
            "Calico's eBPF programs would translate the packets for other nodes".to_owned(),
        );
    }

    // The remaining reasons concern Pods on other nodes, which a proxy uses only with `externalTrafficPolicy: Cluster`.
    let has_policy_local = nat::preserves_client_ip(balancer);
    if !view.has_service_proxy || has_policy_local {
        return None;
    }
    side_networks::peer_without_vip_network(topology, vip, frontend)
        .or_else(|| unenforced_forward_rule(topology, balancer, vip))
}

/// Describes a rule in this node's forward chains that filters the clients of `balancer`, but that the eBPF programs
/// would bypass.
///
/// That concerns a `hostNetwork` Pod on another node. The eBPF programs would send its packets past this node's forward
/// chains, and at the Pod's node they are local input, which passes no forward chain either.
fn unenforced_forward_rule(
    topology: &Topology<'_>,
    balancer: &LoadBalancer,
    vip: IpAddr,
) -> Option<String> {
    let view = topology.view;
    let firewall = view.firewall().filter(|firewall| !firewall.rules.is_empty())?;
    // The user can insist on the eBPF programs, whatever the firewall's rules.
    if delivery::skips_firewall(view, &balancer.name) {
        return None;
    }

    for pod in backends_of_same_family(balancer, vip) {
        let is_in_peer_host_network =
            !view.is_local_pod(pod) && topology.host_addresses.contains(&pod.address);
        if !is_in_peer_host_network {
            continue;
        }

        let before_nat = (vip, balancer.port, balancer.protocol);
        let after_nat = (pod.address, pod.port, balancer.protocol);
        for rule in firewall.rules.iter().filter(|rule| rule.filters_forwarded_clients()) {
            let destination = if rule.sees_vip() { &before_nat } else { &after_nat };
            if rule.matches(destination) {
                return Some(format!(
                    "chain `{}` would not see the clients of {}, which is in the host's network",
                    rule.chain, pod.address
                ));
            }
        }
    }
    None
}

/// Whether Calico's eBPF mode would break the forwarding of this port to Pods on other nodes.
///
/// The packets that kube-vip forwards lack Calico's mark. Calico's egress program therefore mistakes them for new
/// connections of this host, and translates their destination.
fn is_broken_by_calico(view: &View, balancer: &LoadBalancer) -> bool {
    view.has_service_proxy
        && view.links.contains_key(CALICO_EBPF_DEVICE)
        && balancer.serving_endpoints().any(|pod| !view.is_local_pod(pod))
}

/// Describes the firewall rule of this node that works only if the service proxy translates the port's packets. Returns
/// `None` if there is no such rule, or if the proxy could not serve the port here.
fn rule_needing_proxy<'a>(view: &'a View, balancer: &LoadBalancer, vip: IpAddr) -> Option<&'a str> {
    let rules_by_port = view.proxy_ports();
    let rule = rules_by_port.get(&(vip, balancer.port, balancer.protocol))?;

    // With `externalTrafficPolicy: Local`, the proxy drops the packets on a node without a Pod.
    let has_pod = balancer.serving_endpoints().any(|pod| view.is_local_pod(pod));
    let has_policy_local = nat::preserves_client_ip(balancer);
    let can_serve = has_pod || !has_policy_local;
    (view.has_service_proxy && can_serve).then_some(rule)
}

/// Keeps a frontend from being left to the service proxy if some of its Pods are on a dead node. The proxy would go on
/// sending them connections, whereas the frontend has no path to them.
///
/// Returns false, and leaves the frontend unchanged, if that is needless or impossible.
fn try_balance_without_dead_nodes(
    topology: &Topology<'_>,
    balancer: &LoadBalancer,
    frontend: &mut Frontend,
) -> bool {
    let view = topology.view;
    // "Silent" hosts have stopped answering probes, and count as dead here once that has lasted a while. If all are
    // silent, the fault is probably this host's own.
    let is_cut_off = view.silent_hosts().len() == view.config.remote_peers.len();
    if is_cut_off || view.silent_hosts().is_empty() {
        return false;
    }

    // With `externalTrafficPolicy: Local` the proxy uses no other node. With session affinity, only the proxy knows
    // which Pod each client has.
    let has_policy_local = nat::preserves_client_ip(balancer);
    if has_policy_local || balancer.affinity != Affinity::None {
        return false;
    }

    let mut backends = frontend.served_by().into_owned();
    let has_dead_pod = ready_pods(&backends).any(|backend| is_on_dead_node(view, backend));
    let has_reachable_pod = ready_pods(&backends).any(Backend::is_usable);
    if !has_dead_pod || !has_reachable_pod {
        return false;
    }

    prefer_direct_paths(&mut backends);
    frontend.replace_backends(backends);
    true
}

/// The backends that get new connections, as far as their weight is concerned.
fn ready_pods(backends: &BTreeMap<SocketAddr, Backend>) -> impl Iterator<Item = &Backend> {
    backends.values().filter(|backend| backend.weight > 0)
}

/// Sets the weight of the backends that are reached by NAT to 0, if any ready backend can be reached without it. NAT is
/// the last resort, because it goes around the network plugin.
fn prefer_direct_paths(backends: &mut BTreeMap<SocketAddr, Backend>) {
    if !ready_pods(backends).any(has_direct_path) {
        return;
    }

    for backend in backends.values_mut() {
        if matches!(backend.way, ForwardingPath::Nat(_)) {
            backend.weight = 0;
        }
    }
}

/// Keeps a port from being left to the service proxy only because some agents are absent for now. The proxy would hide
/// all clients' addresses, and forget their session affinity. The Pods beside those agents get weight 0 instead.
///
/// Returns false, and leaves the frontend unchanged, if no other Pod has a direct path, or some lacks one for good.
fn try_balance_without_absent_agents(
    topology: &Topology<'_>,
    balancer: &LoadBalancer,
    vip: IpAddr,
    frontend: &mut Frontend,
) -> bool {
    let view = topology.view;
    let port = (vip, balancer.port, balancer.protocol);
    let mut backends = frontend.served_by().into_owned();
    if !ready_pods(&backends).any(has_direct_path) {
        return false;
    }

    for (address, pod) in
        backends.iter_mut().filter(|(_, pod)| pod.weight > 0 && !has_direct_path(pod))
    {
        let is_passing = node_of(view, pod).is_some_and(|peer| is_agent_absent(view, peer, &port))
            || is_on_silent_peer(topology, balancer, address.ip(), pod)
            || is_offline(view, address.ip(), pod);
        if !is_passing {
            return false;
        }
        pod.weight = 0;
    }
    frontend.replace_backends(backends);
    true
}

/// Whether a peer has had an agent that is not serving `port` at present.
fn is_agent_absent(view: &View, peer: &Peer, port: &TransportAddr) -> bool {
    let has_missed_change =
        view.outdated_ports().get(&peer.id).is_some_and(|ports| ports.contains(port));
    let mut probes = peer.addresses.iter().filter_map(|address| view.probes.get(address));
    has_missed_change
        || probes.any(|probe| matches!(probe, Probe::Answered(reply) if !reply.has_agent()))
        || has_lost_programs(view, peer)
        || view.untested_peers().contains(&peer.id)
}

fn is_on_dead_node(view: &View, backend: &Backend) -> bool {
    let host = backend.node.as_deref().and_then(|node| view.silent_hosts().get(node));
    host.is_some_and(|host| matches!(host.silence, Silence::Prolonged | Silence::Dead))
}

/// Whether the backend can be reached without NAT.
fn has_direct_path(backend: &Backend) -> bool {
    !matches!(backend.way, ForwardingPath::Nat(_) | ForwardingPath::None(_))
}

/// The names of all paths to the peers whose eBPF programs are gone: each peer's id, which names its default path, and
/// the names of its alternate paths. A host passes a TCP segment of an unknown connection on to peers that may know it.
/// It must skip these peers, which would reset the connection.
///
/// A peer that has merely stopped answering is not included, because its connections may outlast a partition.
pub(in crate::plan) fn paths_to_peers_without_programs(
    view: &View,
    alternate_paths: &BTreeMap<String, AlternatePath>,
) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for peer in view.config.remote_peers.iter().filter(|peer| has_lost_programs(view, peer)) {
        names.insert(peer.id.clone());
        for (name, path) in alternate_paths {
            if path.peer == peer.id {
                names.insert(name.clone());
            }
        }
    }
    names
}

/// Whether a peer's eBPF programs are gone, so that it would reset forwarded segments: it has rebooted, or its agent
/// has announced its shutdown (`Probe::Left`). The latter counts only in a cluster with a service proxy, since it is
/// the proxy that would get the segments and reset them.
fn has_lost_programs(view: &View, peer: &Peer) -> bool {
    let has_left =
        peer.addresses.iter().any(|address| view.probes.get(address) == Some(&Probe::Left));
    let silence = view.silent_hosts().get(&peer.id).map(|host| host.silence);

    (has_left && view.has_service_proxy) || silence == Some(Silence::Rebooted)
}

/// Names a ready Pod to which this host has no direct path, as a reason to leave the port to the service proxy. Returns
/// `None` if there is no such Pod, or if the proxy would do no better.
///
/// A path by NAT does not count as direct. It goes around the network plugin with the VIP as its source.
/// NetworkPolicies or port security may reject that, and no probe can detect it.
fn missing_path_reason(
    topology: &Topology<'_>,
    balancer: &LoadBalancer,
    vip: IpAddr,
    frontend: &Frontend,
) -> Option<String> {
    let backends = frontend.served_by();
    // A backend whose address is itself a VIP is never used, since that could form a loop.
    let ready_pods =
        backends.iter().filter(|(address, pod)| pod.weight > 0 && !topology.is_vip(&address.ip()));
    let has_direct_pod = ready_pods.clone().any(|(_, pod)| has_direct_path(pod));

    // A Service preserves the client's address if it has `externalTrafficPolicy: Local`. The proxy would then give
    // outside clients only this node's Pods.
    let has_policy_local = nat::preserves_client_ip(balancer);
    if has_direct_pod && has_policy_local {
        return None;
    }

    for (address, pod) in ready_pods.filter(|(_, pod)| !has_direct_path(pod)) {
        let address = address.ip();
        // The Pod's node took forwarded packets until it stopped answering probes. The proxy cannot reach it either.
        if is_on_silent_peer(topology, balancer, address, pod) {
            continue;
        }
        // The Pod's node does not even answer ARP. If any other Pod has a direct path, it is better served from here
        // than by the proxy, which would keep using the offline node.
        if has_direct_pod && is_offline(topology.view, address, pod) {
            continue;
        }

        let cause = missing_path_cause(topology, balancer, vip, pod);
        return Some(format!("no direct path to endpoint {address}: {cause}"));
    }
    None
}

/// Explains to the user why packets cannot be forwarded to a backend without NAT. A problem with the backend's node is
/// reported in preference to the reason that its planned path carries.
fn missing_path_cause(
    topology: &Topology<'_>,
    balancer: &LoadBalancer,
    vip: IpAddr,
    backend: &Backend,
) -> String {
    if let Some(peer) = node_of(topology.view, backend) {
        if let Some(cause) = topology.forwarding_obstacle(balancer, peer, vip.is_ipv4()) {
            return cause;
        }
        if let Some(cause) = peers::missing_frontend_error(topology.view, balancer, peer, vip) {
            return cause;
        }
    }

    match &backend.way {
        ForwardingPath::None(cause) => cause.clone(),
        _ => "it is not on a node with an agent".to_owned(),
    }
}

/// Whether a backend is on a peer that took forwarded packets until it stopped answering. The service proxy could not
/// reach that peer either.
///
/// A peer that has rebooted does not count. Its eBPF programs are still silent, but its kernel answers, so the proxy
/// can reach it.
fn is_on_silent_peer(
    topology: &Topology<'_>,
    balancer: &LoadBalancer,
    backend_address: IpAddr,
    backend: &Backend,
) -> bool {
    let peer = silent_hosts::formerly_usable_peer(topology, balancer, backend, backend_address);
    peer.is_some_and(|(_, silence)| silence != Silence::Rebooted)
}

/// Whether a backend's host does not even answer ARP or neighbour discovery. The service proxy would keep sending it
/// connections until Kubernetes notices. If the backend is on no known node, its own address is judged instead.
fn is_offline(view: &View, backend_address: IpAddr, backend: &Backend) -> bool {
    let Some(node) = node_of(view, backend) else { return view.is_unresolved(&backend_address) };

    let mut hops = node.addresses.iter().filter_map(|address| view.hops.get(address));
    hops.all(|hop| matches!(hop, Hop::Unresolved { .. }))
}

fn node_of<'a>(view: &'a View, backend: &Backend) -> Option<&'a Peer> {
    view.config.remote_peer(backend.node.as_deref()?)
}
