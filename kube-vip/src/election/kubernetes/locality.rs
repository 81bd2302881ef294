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

/// The Leases of single Services and pools, which are those that are not `shared`. Each comes with what decides its
/// placement: its node rules, and its addresses with `externalTrafficPolicy: Local`.
pub(super) fn own_leases(config: &Config, shared: &BTreeSet<LeaseName>) -> OwnLeases {
    let vip_leases = config.vips.records().filter_map(Vip::lease);
    let dhcp_leases = config.network.dhcp.values().filter_map(|client| client.lease.as_ref());

    let mut own = OwnLeases::new();
    for lease in vip_leases.chain(dhcp_leases) {
        if !shared.contains(lease) {
            own.insert(lease.clone(), Locality::default());
        }
    }

    if !own.is_empty() {
        add_node_rules(&mut own, config);
        add_local_addresses(&mut own, config);
    }
    own
}

/// Adds to each Lease in `own` the distinct rules that restrict which nodes may own its addresses.
fn add_node_rules(own: &mut OwnLeases, config: &Config) {
    for (address, rule) in config.features.rules.iter() {
        if let Some(rule) = &rule.nodes
            && let Some(lease) = config.vips.lease(address)
            && let Some(locality) = own.get_mut(lease)
            && !locality.rules.contains(rule)
        {
            locality.rules.push(rule.clone());
            locality.labels = Arc::clone(&config.features.node_labels);
        }
    }
}

/// Adds to each Lease in `own` its addresses with `externalTrafficPolicy: Local`, which should be owned by a node with
/// a Pod.
fn add_local_addresses(own: &mut OwnLeases, config: &Config) {
    let local = config.services.values().filter(|service| service.policy == "Local");
    for address in local.flat_map(|service| &service.vips) {
        if let Some(vip) = config.vips.get(address)
            && let Some(lease) = vip.lease()
            && let Some(locality) = own.get_mut(lease)
        {
            locality.addresses.push(*address);
            locality.is_routed |= vip.is_routed() || config.routes_of(address).is_some();
        }
    }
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
            let lowest_key = (*address, 0, Protocol::Tcp);
            let ports = placement.ports.starting_at(&lowest_key);
            for (_, balancer) in ports.take_while(|((vip, ..), _)| vip == address) {
                // A Service with policy Cluster may share the address, and works on any node.
                if balancer.nat_source != NatSource::Nobody {
                    continue;
                }

                let is_proxied = !placement.forwards || balancer.forwarding == Forwarding::Bypass;
                is_required |= is_proxied;

                for pod in balancer.serving_endpoints() {
                    let Some(node) = pod.node.as_deref() else { continue };
                    let counts_while_terminating = is_proxied && holder == Some(node);
                    let is_ready = pod.weight > 0;
                    if is_ready || counts_while_terminating {
                        nodes.insert(node.to_owned());
                    }
                }
            }
        }

        if nodes.is_empty() {
            return None;
        }
        Some(PodNodes { nodes, is_required })
    }
}

impl PodNodes {
    pub(super) fn excludes(&self, node: &str) -> bool {
        self.is_required && !self.nodes.contains(node)
    }
}
