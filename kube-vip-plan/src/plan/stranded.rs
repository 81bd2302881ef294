//! Finds the Services with policy Local that only an owner with a Pod can serve, and whose owner has none.

use std::collections::BTreeSet;
use std::sync::Arc;

use kube_vip_types::services::Name;

use super::delivery::CALICO_EBPF_DEVICE;
use super::vips::{is_owned, ports_at};
use super::{DataPlane, nat, paths, stateful};
use crate::config::{Forwarding, LoadBalancer, Peer, ServicePorts, TransportAddr};
use crate::view::{Probe, View};

/// The Services with `externalTrafficPolicy: Local` whose address this host owns, but to whose Pods it cannot forward.
/// Temporary causes, such as an absent agent, do not count.
pub fn stranded_services(view: &View, dataplane: &DataPlane) -> BTreeSet<Name> {
    let Some(obstacles) = ForwardingObstacles::of(view) else { return BTreeSet::new() };

    let mut names = BTreeSet::new();
    for (port, balancer) in view.ports.iter() {
        if !obstacles.is_stranded(dataplane, port, balancer) {
            continue;
        }

        // The load balancer's name is `namespace/name`, followed by `:port` if the port has a name.
        let service = balancer.name.split(':').next().unwrap_or_default();
        if let Some((namespace, name)) = service.split_once('/') {
            names.insert(Name::new(namespace, name));
        }
    }
    names
}

/// The Service ports as the election must see them.
///
/// An owner that cannot forward to other nodes can serve a port only if it runs one of the port's Pods. The election
/// prefers such a node for the ports that are left to the service proxy, which are marked `Forwarding::Bypass`. So
/// these ports get the same mark.
pub fn ports_for_election(view: &View) -> ServicePorts {
    let mut ports = view.ports.clone();
    // This is `None` if nothing on this host or in the network hinders forwarding to other nodes.
    let obstacles = ForwardingObstacles::of(view);
    // A peer that does not answer probes may be running without the eBPF programs.
    let has_unanswered_probe = view.uses_ebpf() && view.probes.values().any(is_unanswered);
    if obstacles.is_none() && !has_unanswered_probe {
        return ports;
    }

    for (port, balancer) in view.ports.iter() {
        let is_obstructed = obstacles
            .as_ref()
            .is_some_and(|obstacles| obstacles.needs_owner_with_pod(port, balancer));
        // A port loses all clients if it has `externalTrafficPolicy: Local` and its Pods are all on peers without eBPF.
        if is_obstructed || (has_unanswered_probe && would_lose_all_clients(view, port, balancer)) {
            let bypassed =
                LoadBalancer { forwarding: Forwarding::Bypass, ..LoadBalancer::clone(balancer) };
            ports.insert(*port, Arc::new(bypassed));
        }
    }
    ports
}

/// Whether this host, as the VIP's owner, would drop all clients of a port with `externalTrafficPolicy: Local`, because
/// all its Pods are on peers that run no eBPF programs.
///
/// Unless another Service needs it, the VIP is then better left without an owner: clients keep sending to the last one,
/// whose service proxy serves them.
fn would_lose_all_clients(view: &View, port: &TransportAddr, balancer: &LoadBalancer) -> bool {
    let has_policy_local = nat::preserves_client_ip(balancer);
    if !has_policy_local {
        return false;
    }

    // The VIP still needs an owner if a Service with `externalTrafficPolicy: Cluster` shares it, since that works on
    // any node.
    let (vip, ..) = *port;
    if ports_at(&view.ports, vip).any(|(_, other)| !nat::preserves_client_ip(other)) {
        return false;
    }

    balancer.serving_endpoints().all(|pod| {
        let peer = pod.node.as_deref().and_then(|node| view.config.remote_peer(node));
        peer.is_some_and(|peer| runs_without_programs(view, peer))
    })
}

/// Whether a peer is probed, but has no eBPF programs to answer. A peer that has recently stopped answering does not
/// count, because it may return with its connections.
fn runs_without_programs(view: &View, peer: &Peer) -> bool {
    let mut probes = peer.addresses.iter().filter_map(|address| view.probes.get(address));
    let is_probed = probes.clone().next().is_some();
    is_probed && probes.all(is_unanswered) && !view.silent_hosts().contains_key(&peer.id)
}

/// Whether the peer's probes have timed out, or its agent has announced its shutdown (`Left`).
fn is_unanswered(probe: &Probe) -> bool {
    matches!(probe, Probe::Silent | Probe::Left)
}

pub(super) struct ForwardingObstacles<'a> {
    view: &'a View,
    has_calico: bool,
    has_blocked_peer: bool,
}

impl<'a> ForwardingObstacles<'a> {
    /// Collects what may keep this host from forwarding to Pods on other nodes: Calico's eBPF mode, a network that
    /// blocks forwarded packets, firewall rules that need the service proxy, or a stateful firewall.
    ///
    /// `None` if there is nothing of the kind, as on most hosts, or if this host has no eBPF programs. Callers can then
    /// skip examining each port.
    pub(super) fn of(view: &'a View) -> Option<Self> {
        let has_calico = view.links.contains_key(CALICO_EBPF_DEVICE);
        let has_blocked_peer = paths::is_any_blocked(&view.probes);
        let has_rule_needing_proxy = !view.proxy_ports().is_empty();
        let has_stateful_firewall = !view.stateful_paths().is_empty();

        let has_any =
            has_calico || has_blocked_peer || has_rule_needing_proxy || has_stateful_firewall;
        (has_any && view.uses_ebpf()).then_some(Self { view, has_calico, has_blocked_peer })
    }

    /// Whether only the service proxy can take the port's packets to other nodes. That is so if a firewall rule needs
    /// the proxy, and for all ports under Calico's eBPF mode, which would translate the packets that kube-vip forwards.
    fn is_left_to_proxy(&self, port: &TransportAddr) -> bool {
        self.has_calico || self.view.proxy_ports().contains_key(port)
    }

    /// Whether the VIP's owner must have one of the port's Pods itself.
    ///
    /// With `externalTrafficPolicy: Local`, neither NAT nor the service proxy may reach Pods on other nodes. That
    /// leaves only forwarding by the eBPF programs. So the owner needs a Pod if this is obstructed, or if the port must
    /// be left to the proxy.
    fn needs_owner_with_pod(&self, port: &TransportAddr, balancer: &LoadBalancer) -> bool {
        let has_policy_local = nat::preserves_client_ip(balancer);
        let has_default_forwarding = balancer.forwarding == Forwarding::Auto;
        if !has_policy_local || !has_default_forwarding {
            return false;
        }

        let is_blocked_by_stateful_firewall = !self.view.stateful_paths().is_empty()
            && stateful::avoids_stateful_firewalls(self.view, balancer);
        self.is_left_to_proxy(port) || self.has_blocked_peer || is_blocked_by_stateful_firewall
    }

    /// Whether this host owns the VIP of a Service port that has Pods, but can serve none of its clients: all those
    /// Pods are on other nodes, and forwarding to each of them is ruled out.
    pub(super) fn is_stranded(
        &self,
        dataplane: &DataPlane,
        port: &TransportAddr,
        balancer: &LoadBalancer,
    ) -> bool {
        let (vip, ..) = port;
        let has_pods = balancer.serving_endpoints().next().is_some();
        if !has_pods
            || !self.needs_owner_with_pod(port, balancer)
            || !is_owned(&dataplane.vips, vip)
        {
            return false;
        }

        balancer.serving_endpoints().all(|pod| {
            let peer = pod.node.as_deref().and_then(|node| self.view.config.remote_peer(node));
            peer.is_some_and(|peer| self.cannot_forward(port, peer))
        })
    }

    /// Whether forwarding the port's packets to `peer` is ruled out: the port must be left to the service proxy, the
    /// network blocks the path, or a stateful firewall would drop the connections.
    fn cannot_forward(&self, port: &TransportAddr, peer: &Peer) -> bool {
        let (vip, ..) = port;
        self.is_left_to_proxy(port)
            || paths::blockage(&self.view.probes, peer, vip.is_ipv4()).is_some()
            || stateful::host_with_blocking_firewall(self.view, peer, vip.is_ipv4()).is_some()
    }
}
