//! Finds the nodes that should hold the Lease of a Service or pool, by its node rule and `externalTrafficPolicy`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::pools::policy::Labels;

use crate::config::{Config, Forwarding, LoadBalancer, NatSource, NodeRule, Protocol, Vip};
use crate::election::Placement;

/// The Leases of single Services and pools.
pub(super) type DedicatedLeases = BTreeMap<LeaseName, NodeConstraints>;

#[derive(Default)]
pub(super) struct NodeConstraints {
    /// The Lease's addresses with policy Local.
    local_policy_vips: Vec<IpAddr>,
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

/// The Leases of single Services and pools, which are those that are not `shards`. Each comes with what decides its
/// placement: its node rules, and its addresses with `externalTrafficPolicy: Local`.
pub(super) fn dedicated_leases(config: &Config, shards: &BTreeSet<LeaseName>) -> DedicatedLeases {
    let vip_leases = config.vips.records().filter_map(Vip::lease);
    let dhcp_leases = config.network.dhcp.values().filter_map(|client| client.lease.as_ref());

    let mut dedicated = DedicatedLeases::new();
    for lease in vip_leases.chain(dhcp_leases) {
        if !shards.contains(lease) {
            dedicated.insert(lease.clone(), NodeConstraints::default());
        }
    }

    if !dedicated.is_empty() {
        add_node_rules(&mut dedicated, config);
        add_local_addresses(&mut dedicated, config);
    }
    dedicated
}

/// Adds to each Lease of a single Service or pool (`dedicated`) the distinct rules that restrict which nodes may own
/// its addresses. Also adds the Nodes' labels, which those rules are matched against.
fn add_node_rules(dedicated: &mut DedicatedLeases, config: &Config) {
    for (address, address_rule) in config.features.rules.iter() {
        if let Some(node_rule) = &address_rule.nodes
            && let Some(lease) = config.vips.lease(address)
            && let Some(constraints) = dedicated.get_mut(lease)
            && !constraints.rules.contains(node_rule)
        {
            constraints.rules.push(node_rule.clone());
            constraints.labels = Arc::clone(&config.features.node_labels);
        }
    }
}

/// Adds to each Lease in `dedicated` its addresses with `externalTrafficPolicy: Local`, which should be owned by a node
/// with a Pod. Also notes whether any of them is announced as a route.
fn add_local_addresses(dedicated: &mut DedicatedLeases, config: &Config) {
    let local = config.services.values().filter(|service| service.policy == "Local");
    for address in local.flat_map(|service| &service.vips) {
        if let Some(vip) = config.vips.get(address)
            && let Some(lease) = vip.lease()
            && let Some(constraints) = dedicated.get_mut(lease)
        {
            constraints.local_policy_vips.push(*address);
            constraints.is_routed |= vip.is_routed() || config.routes_of(address).is_some();
        }
    }
}

impl NodeConstraints {
    /// How much the node rules prefer `node`: the sum of their scores. `None` if any rule excludes it.
    pub(super) fn score(&self, node: &str) -> Option<u32> {
        // A sum of `Option`s is `None` if any of them is.
        self.rules.iter().map(|rule| rule.score(self.labels.get(node))).sum()
    }

    /// Whether the node rules give some other Node a higher score than `node`. That Node need not be available.
    pub(super) fn prefers_other(&self, node: &str) -> bool {
        let mut node_names = self.labels.keys();
        node_names.any(|other| self.score(other) > self.score(node))
    }

    /// How long a better node must be available before the holder hands the Lease over: the longest delay that any rule
    /// asks for. `None` if no rule asks for a failback.
    pub(super) fn failback(&self) -> Option<Duration> {
        self.rules.iter().filter_map(|rule| rule.failback).max()
    }

    /// The nodes that have a ready Pod behind the Lease's addresses with `externalTrafficPolicy: Local`, and whether
    /// the Lease's holder must be one of them. `None` if there are none, so that any node may hold the Lease.
    pub(super) fn pod_nodes(
        &self,
        placement: &Placement,
        holder: Option<&str>,
    ) -> Option<PodNodes> {
        let mut nodes = BTreeSet::new();
        // A routed address requires a holder with a Pod, because a node without one announces no route.
        let mut is_required = self.is_routed;

        for &address in &self.local_policy_vips {
            for port in ports_with_local_policy(placement, address) {
                // If kube-vip does not forward the port itself, the cluster's service proxy does. That drops the
                // traffic on a node without a Pod.
                let is_proxied = !placement.forwards || port.forwarding == Forwarding::Bypass;
                is_required |= is_proxied;

                for pod in port.serving_endpoints() {
                    let Some(node) = pod.node.as_deref() else { continue };
                    // A move ends the connections through the service proxy. The holder's Pod therefore counts
                    // even while it is terminating, as in Go kube-vip.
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

/// The Service ports at `address` with `externalTrafficPolicy: Local`. They are recognised by having source NAT turned
/// off (`NatSource::Nobody`). A Service with policy Cluster may share the address, but works on any node.
fn ports_with_local_policy(
    placement: &Placement,
    address: IpAddr,
) -> impl Iterator<Item = &LoadBalancer> {
    // The ports are sorted by address, port number and protocol, and TCP is the lowest protocol.
    let lowest_key = (address, 0, Protocol::Tcp);
    let following = placement.ports.starting_at(&lowest_key);
    let at_address = following.take_while(move |((vip, ..), _)| *vip == address);

    at_address.map(|(_, port)| &**port).filter(|port| port.nat_source == NatSource::Nobody)
}

impl PodNodes {
    /// Whether `node` must not hold the Lease, because the holder needs a local Pod and `node` has none.
    pub(super) fn excludes(&self, node: &str) -> bool {
        self.is_required && !self.nodes.contains(node)
    }
}
