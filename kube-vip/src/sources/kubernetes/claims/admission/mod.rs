//! Address admission for Services: rejects addresses that are in use in the cluster or outside the allowed networks.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::nodes::Nodes;
use kube_vip_kubernetes::pools::networks::{ALLOWED, Namespaces, ServiceNetworks};
use kube_vip_kubernetes::pools::policy::NODE_ADDRESS_REMEDY;
use kube_vip_kubernetes::services::{Ingress, Name, Services};

use super::super::link_addresses::LinkAddresses;
use crate::config::is_network;
use crate::sources::links::Links;
use crate::text::{quote, words};

/// The cluster state from which address ownership is derived.
pub(super) struct AddressSources<'a> {
    /// The nodes, with their Pod CIDRs.
    pub(super) nodes: &'a Nodes,
    /// The nodes' addresses on additional interfaces.
    pub(super) published: &'a LinkAddresses,
    /// This node's interfaces.
    pub(super) links: &'a Links,
    /// Virtual IPs of this agent's control plane.
    pub(super) control_plane: &'a [IpAddr],
    /// Control-plane VIPs of other agents, with the Leases that record them.
    pub(super) others: &'a BTreeMap<IpAddr, LeaseName>,
    /// The API server address that this agent uses.
    pub(super) server: Option<IpAddr>,
    /// The cluster's Service CIDRs and cluster IPs.
    pub(super) service_networks: &'a ServiceNetworks,
    /// All Services, including those of other load balancers.
    pub(super) services: &'a Services,
    /// The `loadBalancerClass` that this agent serves.
    pub(super) class: &'a str,
}

/// Decides which addresses Services may use.
pub(super) struct Admission<'a> {
    addresses: HashMap<IpAddr, AddressOwner<'a>>,
    /// Reserved networks, sorted and non-overlapping.
    networks: Vec<(IpNet, Purpose<'a>)>,
    allowed: Option<&'a [IpNet]>,
    namespaces: &'a Namespaces,
}

/// The current use of a reserved address.
#[derive(Clone, Copy, Debug)]
enum AddressOwner<'a> {
    Node(&'a str),
    /// A control-plane VIP, with its Lease if other agents manage it.
    ControlPlane(Option<&'a LeaseName>),
    ApiServer,
    /// A Service's cluster IP.
    Service(&'a Name),
    /// Assigned to a Service by another load balancer.
    Foreign(&'a Name),
    Broadcast,
    /// A subnet's network address.
    Network,
}

/// The use of a reserved network.
#[derive(Clone, Copy, Debug)]
enum Purpose<'a> {
    /// A node's Pod CIDR.
    Pods(&'a str),
    /// A Service CIDR.
    Services,
}

impl fmt::Display for AddressOwner<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(node) => write!(f, "the address of node {node}, which would be cut off"),
            Self::ControlPlane(None) => f.write_str("the control plane's virtual IP"),
            Self::ControlPlane(Some(lease)) => {
                write!(f, "the control plane's virtual IP, according to Lease {lease}")
            }
            Self::ApiServer => f.write_str("the API server's address"),
            Self::Service(name) => write!(f, "the cluster IP of Service {name}"),
            Self::Foreign(name) => write!(f, "assigned to Service {name} by another load balancer"),
            Self::Broadcast => f.write_str("the broadcast address of its network"),
            Self::Network => f.write_str("the network address of its subnet"),
        }
    }
}

impl<'a> Admission<'a> {
    /// `allowed` applies to namespaces without their own allowed-networks annotation.
    pub(super) fn new(
        estate: &AddressSources<'a>,
        allowed: Option<&'a [IpNet]>,
        namespaces: &'a Namespaces,
    ) -> Self {
        Self { addresses: addresses(estate), networks: networks(estate), allowed, namespaces }
    }

    /// The reason why Services in `namespace` cannot use `address`, or `None` if they can.
    pub(super) fn refusal(&self, namespace: &str, address: IpAddr) -> Option<String> {
        const FREE: &str = "set an unused address (annotation kube-vip.io/loadbalancerIPs)";
        if let Some(holder @ AddressOwner::Node(_)) = self.addresses.get(&address) {
            return Some(format!("{address} is {holder}; {FREE}, or {NODE_ADDRESS_REMEDY}"));
        }
        if let Some(holder) = self.addresses.get(&address) {
            return Some(format!("{address} is {holder}; {FREE}"));
        }
        let before = self.networks.partition_point(|(it, _)| it.network() <= address);
        let around = self.networks[..before].last().filter(|(it, _)| it.contains(&address));
        if let Some((network, purpose)) = around {
            let whose = match purpose {
                Purpose::Pods(node) => format!("Pod CIDR of node {node}"),
                Purpose::Services => "cluster's Service CIDR".to_owned(),
            };
            return Some(format!("{address} is in {network}, the {whose}; {FREE}"));
        }
        self.forbidden(namespace, address)
    }

    /// The error message if `address` is outside the namespace's allowed networks.
    pub(super) fn forbidden(&self, namespace: &str, address: IpAddr) -> Option<String> {
        let own = self.namespaces.get(namespace).filter(|text| !text.0.trim().is_empty());
        let (all, whose) = match own {
            Some(text) => {
                let mut all = Vec::new();
                for word in words::list(&text.0) {
                    match words::network(word) {
                        Some(network) => all.push(network),
                        None => {
                            return Some(format!(
                                "invalid network {} in the annotation {ALLOWED} of namespace \
                                 {namespace}: expected a CIDR like 10.0.0.0/24; its Services \
                                 get no address",
                                quote(word)
                            ));
                        }
                    }
                }
                (all, format!("annotation {ALLOWED} of the Namespace"))
            }
            None => (self.allowed?.to_vec(), "svc_allowed_networks".to_owned()),
        };
        if all.iter().any(|network| network.contains(&address)) {
            return None;
        }
        let all: Vec<String> = all.iter().map(ToString::to_string).collect();
        Some(format!(
            "{address} is outside the allowed networks of namespace {namespace}: {} ({whose})",
            all.join(", ")
        ))
    }
}

fn addresses<'a>(estate: &AddressSources<'a>) -> HashMap<IpAddr, AddressOwner<'a>> {
    let AddressSources {
        nodes,
        published,
        links,
        control_plane,
        others,
        server,
        services,
        class,
        ..
    } = *estate;
    // Later entries take precedence.
    let mut all = HashMap::new();
    for (name, addresses) in published {
        all.extend(addresses.iter().map(|it| (it.to_canonical(), AddressOwner::Node(name))));
    }
    for (name, service) in services.iter() {
        let places = service.ingress.iter().filter_map(Ingress::address);
        match &service.class {
            Some(other) if other != class => {
                all.extend(places.map(|it| (it, AddressOwner::Foreign(name))));
            }
            // A node may report a VIP that a killed agent left on its interface as its own address.
            _ => places.for_each(|it| {
                all.remove(&it);
            }),
        }
    }
    let networks = links.values().flat_map(|link| &link.addresses).filter(|it| is_network(it));
    all.extend(networks.flat_map(reserved_addresses));
    for (name, networks) in estate.service_networks {
        let single = networks.0.iter().filter(|it| is_single(it));
        all.extend(single.map(|it| (it.addr(), AddressOwner::Service(name))));
    }
    for (name, node) in nodes {
        all.extend(node.addresses.iter().map(|it| (it.to_canonical(), AddressOwner::Node(name))));
    }
    all.extend(server.map(|it| (it, AddressOwner::ApiServer)));
    all.extend(others.iter().map(|(it, lease)| (*it, AddressOwner::ControlPlane(Some(lease)))));
    // Added last, because a kubelet may report the VIP as a node address.
    all.extend(control_plane.iter().map(|it| (*it, AddressOwner::ControlPlane(None))));
    all
}

fn is_single(network: &IpNet) -> bool {
    network.prefix_len() == network.max_prefix_len()
}

/// A subnet's reserved addresses: network and broadcast (RFC 1122 §3.2.1.3), or subnet-router anycast (RFC 4291
/// §2.6.1). Point-to-point subnets have none (RFC 3021, RFC 6164).
fn reserved_addresses<'a>(
    network: &IpNet,
) -> impl Iterator<Item = (IpAddr, AddressOwner<'a>)> + use<'a> {
    let is_wide = network.prefix_len() + 1 < network.max_prefix_len();
    let first = (network.network(), AddressOwner::Network);
    let last = (network.broadcast(), AddressOwner::Broadcast);
    let last = Some(last).filter(|_| network.addr().is_ipv4());
    std::iter::once(first).chain(last).filter(move |_| is_wide)
}

fn networks<'a>(estate: &AddressSources<'a>) -> Vec<(IpNet, Purpose<'a>)> {
    let of_pods = estate
        .nodes
        .iter()
        .flat_map(|(name, node)| node.pods.iter().map(move |it| (it.trunc(), Purpose::Pods(name))));
    let of_services = estate.service_networks.values().flat_map(|it| &it.0);
    let of_services = of_services.filter(|it| !is_single(it));
    let of_services = of_services.map(|it| (it.trunc(), Purpose::Services));
    // Skip ranges that contain a node: they are oversized or shared with the node network.
    let nodes: Vec<IpAddr> = estate.nodes.values().flat_map(|it| &it.addresses).copied().collect();
    let mut all: Vec<_> = of_pods.chain(of_services).collect();
    all.sort_by_key(|(network, _)| (network.network(), network.prefix_len()));
    // The sort puts enclosing networks first, so nested ones can be dropped.
    let mut apart: Vec<(IpNet, Purpose<'_>)> = Vec::with_capacity(all.len());
    for (network, purpose) in all {
        let is_within = apart.last().is_some_and(|(last, _)| last.contains(&network));
        if !is_within && !nodes.iter().any(|node| network.contains(node)) {
            apart.push((network, purpose));
        }
    }
    apart
}

#[cfg(test)]
mod tests;
