//! Finds the nodes that should hold the Lease of a Service or pool, by its node rule and `externalTrafficPolicy`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::pools::policy::Labels;

use crate::config::{Config, Forwarding, NatSource, NodeRule, Protocol, Vip};
use crate::election::Placement;

/// The Leases of single Services and pools.
pub(super) type OwnLeases = BTreeMap<LeaseName, Locality>;

#[derive(Default)]
pub(super) struct Locality {
    /// The Lease's addresses with policy Local.
    addresses: Vec<IpAddr>,
    is_routed: bool,
    /// The distinct node rules of its addresses.
    rules: Vec<NodeRule>,
    labels: Arc<BTreeMap<String, Labels>>,
}

/// The nodes whose Pods qualify them for a Lease.
pub(super) struct PodNodes {
    pub(super) nodes: BTreeSet<String>,
    /// Without a Pod, this node would announce no route, or its service proxy would drop the traffic.
    is_required: bool,
}

pub(super) fn own_leases(config: &Config, shared: &BTreeSet<LeaseName>) -> OwnLeases {
    let of_dhcp = config.network.dhcp.values().filter_map(|client| client.lease.as_ref());
    let own = config
        .vips
        .records()
        .filter_map(Vip::lease)
        .chain(of_dhcp)
        .filter(|it| !shared.contains(it));
    let mut own: OwnLeases = own.map(|lease| (lease.clone(), Locality::default())).collect();
    if own.is_empty() {
        return own;
    }
    for (address, rule) in config.features.rules.iter() {
        if let Some(rule) = &rule.nodes
            && let Some(locality) = config.vips.lease(address).and_then(|lease| own.get_mut(lease))
            && !locality.rules.contains(rule)
        {
            locality.rules.push(rule.clone());
            locality.labels = Arc::clone(&config.features.node_labels);
        }
    }
    let local = config.services.values().filter(|service| service.policy == "Local");
    for address in local.flat_map(|service| &service.vips) {
        if let Some(vip) = config.vips.get(address)
            && let Some(locality) = vip.lease().and_then(|lease| own.get_mut(lease))
        {
            locality.addresses.push(*address);
            locality.is_routed |= vip.is_routed() || config.routes_of(address).is_some();
        }
    }
    own
}

impl Locality {
    /// How much a node is preferred; `None` if it is not eligible.
    pub(super) fn score(&self, node: &str) -> Option<u32> {
        self.rules.iter().map(|rule| rule.score(self.labels.get(node))).sum()
    }

    /// Whether some Node has a higher score, available or not.
    pub(super) fn prefers_other(&self, node: &str) -> bool {
        self.labels.keys().any(|other| self.score(other) > self.score(node))
    }

    pub(super) fn failback(&self) -> Option<Duration> {
        self.rules.iter().filter_map(|rule| rule.failback).max()
    }

    /// The nodes with a ready Pod for these addresses; `None` if any node may hold the Lease.
    ///
    /// A move ends the connections through the service proxy. With such a port, a terminating Pod therefore counts for
    /// the `holder` while it serves, as in Go kube-vip.
    pub(super) fn pod_nodes(
        &self,
        placement: &Placement,
        holder: Option<&str>,
    ) -> Option<PodNodes> {
        let mut nodes = BTreeSet::new();
        let mut is_required = self.is_routed;
        for address in &self.addresses {
            let ports = placement.ports.starting_at(&(*address, 0, Protocol::Tcp));
            for (_, balancer) in ports.take_while(|((it, ..), _)| it == address) {
                // A Service with policy Cluster may share the address, and works on any node.
                if balancer.nat_source != NatSource::Nobody {
                    continue;
                }

                let is_proxied = !placement.forwards || balancer.forwarding == Forwarding::Bypass;
                is_required |= is_proxied;

                for pod in balancer.serving_endpoints() {
                    let Some(node) = pod.node.as_deref() else { continue };
                    if pod.weight > 0 || is_proxied && holder == Some(node) {
                        nodes.insert(node.to_owned());
                    }
                }
            }
        }
        (!nodes.is_empty()).then_some(PodNodes { nodes, is_required })
    }
}

impl PodNodes {
    pub(super) fn excludes(&self, node: &str) -> bool {
        self.is_required && !self.nodes.contains(node)
    }
}
