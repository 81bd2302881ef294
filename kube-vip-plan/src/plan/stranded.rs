//! Finds the Services with policy Local that only an owner with a Pod can serve, and whose owner has none.

use std::collections::BTreeSet;
use std::sync::Arc;

use kube_vip_types::services::Name;

use super::delivery::CALICO_EBPF_DEVICE;
use super::vips::is_owned;
use super::{DataPlane, nat, paths, stateful};
use crate::config::{Forwarding, LoadBalancer, Peer, ServicePorts, TransportAddr};
use crate::view::View;

/// The Services with policy Local whose address this host owns, but whose Pods it cannot reach. Temporary causes, such
/// as an absent agent, do not count.
pub fn stranded_services(view: &View, dataplane: &DataPlane) -> BTreeSet<Name> {
    let Some(obstacles) = Obstacles::of(view) else { return BTreeSet::new() };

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

/// The ports as the election must see them: those that need an owner with a Pod count as left to the service proxy.
pub fn ports_for_election(view: &View) -> ServicePorts {
    let mut ports = view.ports.clone();
    let Some(obstacles) = Obstacles::of(view) else { return ports };

    for (port, balancer) in view.ports.iter() {
        if obstacles.needs_owner_with_pod(port, balancer) {
            let proxied =
                LoadBalancer { forwarding: Forwarding::Bypass, ..LoadBalancer::clone(balancer) };
            ports.insert(*port, Arc::new(proxied));
        }
    }
    ports
}

pub(super) struct Obstacles<'a> {
    view: &'a View,
    has_calico: bool,
    has_blocked_peer: bool,
}

impl<'a> Obstacles<'a> {
    /// `None` on most hosts, which spares them a look at each port.
    pub(super) fn of(view: &'a View) -> Option<Self> {
        let has_calico = view.links.contains_key(CALICO_EBPF_DEVICE);
        let has_blocked_peer = paths::is_any_blocked(&view.probes);

        let has_any = has_calico
            || has_blocked_peer
            || !view.proxy_ports().is_empty()
            || !view.stateful_paths().is_empty();
        (has_any && view.forwards.is_none()).then_some(Self { view, has_calico, has_blocked_peer })
    }

    fn is_left_to_proxy(&self, port: &TransportAddr) -> bool {
        self.has_calico || self.view.proxy_ports().contains_key(port)
    }

    /// Whether the port has policy Local, and some owner could not forward it.
    fn needs_owner_with_pod(&self, port: &TransportAddr, balancer: &LoadBalancer) -> bool {
        if !nat::preserves_client_ip(balancer) || balancer.forwarding != Forwarding::Auto {
            return false;
        }

        let meets_firewall =
            !self.view.stateful_paths().is_empty() && stateful::is_affected(self.view, balancer);
        self.is_left_to_proxy(port) || self.has_blocked_peer || meets_firewall
    }

    /// Whether this host owns the port, and reaches none of its Pods.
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

    fn cannot_forward(&self, port: &TransportAddr, peer: &Peer) -> bool {
        let (vip, ..) = port;
        self.is_left_to_proxy(port)
            || paths::blockage(&self.view.probes, peer, vip.is_ipv4()).is_some()
            || stateful::firewall_host(self.view, peer, vip.is_ipv4()).is_some()
    }
}
