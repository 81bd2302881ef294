//! Service ports that nftables takes over from the service proxy, because some of their Pods are on a dead node.
//!
//! The proxy keeps using those Pods until Kubernetes notices, which it never does without the API server. Conntrack
//! keeps open connections on their Pods when a port changes hands.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use super::{Frontends, backends_of_same_family, frontend_without_backends};
use crate::config::{self, Affinity, Forwarding, LoadBalancer, Peer};
use crate::plan::backend_paths::Topology;
use crate::plan::{Backend, ForwardingPath, Frontend, nat, silent_hosts};
use crate::view::{Hop, View};

/// The rules are written together with the fence, so more would delay the failover itself.
const MAX_PORTS: usize = 256;

/// The nodes that answer at none of their addresses.
#[derive(Default)]
pub(in crate::plan) struct OfflineNodes<'a> {
    ids: BTreeSet<&'a str>,
}

impl<'a> OfflineNodes<'a> {
    /// Finds the peers that do not answer ARP or neighbour discovery. They matter only where a service proxy runs, so
    /// the result is empty elsewhere.
    pub(in crate::plan) fn of(view: &'a View) -> Self {
        if !view.has_service_proxy {
            return Self::default();
        }

        let offline = view.config.remote_peers.iter().filter(|peer| is_offline(view, peer));
        Self { ids: offline.map(|peer| peer.id.as_str()).collect() }
    }

    /// Whether nftables must take a port over from the service proxy, because it has ready Pods both on offline nodes
    /// and on others. The proxy would keep sending connections to the offline ones.
    pub(in crate::plan) fn require_takeover(&self, balancer: &LoadBalancer, vip: IpAddr) -> bool {
        // With `externalTrafficPolicy: Local` the proxy uses no other node. With session affinity, only the proxy knows
        // which Pod each client has.
        let has_policy_local = nat::preserves_client_ip(balancer);
        let can_take_over = balancer.forwarding != Forwarding::Bypass
            && balancer.affinity == Affinity::None
            && !has_policy_local;
        if self.ids.is_empty() || !can_take_over {
            return false;
        }

        let mut ready = backends_of_same_family(balancer, vip).filter(|pod| pod.weight > 0);
        let has_offline_pod = ready.clone().any(|pod| self.offline_node_of(pod).is_some());
        has_offline_pod && ready.any(|pod| self.offline_node_of(pod).is_none())
    }

    /// The Pod's node, if it is offline.
    fn offline_node_of(&self, pod: &config::Backend) -> Option<&str> {
        self.ids.get(pod.node.as_deref()?).copied()
    }
}

/// Whether a peer answers ARP or neighbour discovery at none of its addresses. Addresses to which this host has no
/// route say nothing about the peer, so they are ignored, and at least one other must remain.
fn is_offline(view: &View, peer: &Peer) -> bool {
    let hops = peer.addresses.iter().filter_map(|address| view.hops.get(address));
    let mut hops = hops.filter(|hop| **hop != Hop::Unreachable).peekable();
    let has_routable_address = hops.peek().is_some();
    has_routable_address && hops.all(|hop| matches!(hop, Hop::Unresolved { .. }))
}

/// Plans the frontends with which nftables takes Service ports over from the service proxy, because the proxy would
/// keep using Pods on an offline node. Only ports on this host's VIPs are taken, and at most [`MAX_PORTS`].
pub(super) fn plan(topology: &Topology<'_>) -> Frontends {
    let view = topology.view;
    let offline = OfflineNodes::of(view);
    if offline.ids.is_empty() {
        return Frontends::default();
    }

    let mut frontends = Vec::new();
    for (port, balancer) in view.ports.iter() {
        let (vip, ..) = *port;
        let Some(planned) = topology.vips.get(&vip) else { continue };

        let is_assigned_here = planned.held;
        let is_owner = planned.grant.is_some();
        if (is_assigned_here || is_owner) && offline.require_takeover(balancer, vip) {
            let frontend = plan_takeover_frontend(topology, &offline, balancer, vip);
            frontends.push((*port, Arc::new(frontend)));
        }
        if frontends.len() == MAX_PORTS {
            break;
        }
    }
    Frontends::from_iter(frontends)
}

/// Plans the frontend with which nftables takes a Service port over from the service proxy. The kernel routes and
/// masquerades its connections to all Pods but those on `offline` nodes.
fn plan_takeover_frontend(
    topology: &Topology<'_>,
    offline: &OfflineNodes<'_>,
    balancer: &LoadBalancer,
    vip: IpAddr,
) -> Frontend {
    let view = topology.view;
    let backends = backends_of_same_family(balancer, vip).map(|pod| {
        let path = match offline.offline_node_of(pod) {
            Some(node) => ForwardingPath::None(format!("its node {node} does not answer")),
            // This host's kernel routes and masquerades the packets. Like the proxy, it does so for local Pods too, so
            // that NetworkPolicies see the same source.
            None => ForwardingPath::Kernel(view.config.local_peer.id.clone()),
        };
        (SocketAddr::new(pod.address, pod.port), Backend::new(pod.node, pod.weight, path))
    });

    let mut frontend = frontend_without_backends(topology, balancer, vip);
    frontend.backends = backends.collect();
    // An offline node may come back if it has only just stopped answering. Its Pods then get a path again, to keep
    // their open flows. New flows still go to the other Pods.
    silent_hosts::restore_paths(topology, balancer, vip, &mut frontend);
    frontend
}
