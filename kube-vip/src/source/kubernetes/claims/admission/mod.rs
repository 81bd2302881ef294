//! Which addresses Services may have. None that somebody has already, in whatever spelling it is asked for, and only
//! those of the networks that an administrator names, if he names any.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::nodes::Nodes;
use kube_vip_kubernetes::pools::networks::{ALLOWED, Namespaces, ServiceNetworks};
use kube_vip_kubernetes::services::{Ingress, Name, Services};

use super::super::link_addresses::Told;
use crate::config::is_network;
use crate::source::links::Links;
use crate::text::{quote, words};

/// What an address may belong to.
pub(super) struct Estate<'a> {
    /// The nodes, their Pods among them.
    pub(super) nodes: &'a Nodes,
    /// Their addresses on further links.
    pub(super) told: &'a Told,
    /// This node's interfaces.
    pub(super) links: &'a Links,
    /// Virtual IPs of this agent's control plane.
    pub(super) control_plane: &'a [IpAddr],
    /// Those of others, with the Leases that say so.
    pub(super) others: &'a BTreeMap<IpAddr, LeaseName>,
    /// Where this agent finds the API server.
    pub(super) server: Option<IpAddr>,
    /// The networks of Services' own addresses.
    pub(super) service_networks: &'a ServiceNetworks,
    /// All Services, those of other load balancers among them.
    pub(super) services: &'a Services,
    /// The class that this agent serves.
    pub(super) class: &'a str,
}

/// Says which addresses Services may have.
pub(super) struct Admission<'a> {
    addresses: HashMap<IpAddr, Holder<'a>>,
    /// In their order, none within another.
    networks: Vec<(IpNet, Purpose<'a>)>,
    allowed: Option<&'a [IpNet]>,
    namespaces: &'a Namespaces,
}

/// Who has an address.
#[derive(Clone, Copy, Debug)]
enum Holder<'a> {
    Node(&'a str),
    /// Other agents, as this Lease says.
    ControlPlane(Option<&'a LeaseName>),
    ApiServer,
    /// A Service, within the cluster.
    Service(&'a Name),
    /// A Service, by another load balancer.
    Foreign(&'a Name),
    /// Everybody in a network.
    Broadcast,
    /// Nobody.
    Network,
}

/// What a network is for.
#[derive(Clone, Copy, Debug)]
enum Purpose<'a> {
    /// Pods of a node.
    Pods(&'a str),
    /// Services within the cluster.
    Services,
}

impl fmt::Display for Holder<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(node) => write!(f, "the address of node {node}, which would be cut off"),
            Self::ControlPlane(None) => f.write_str("the control plane's virtual IP"),
            Self::ControlPlane(Some(lease)) => {
                write!(f, "the control plane's virtual IP, as Lease {lease} says")
            }
            Self::ApiServer => f.write_str("where agents find the API server"),
            Self::Service(name) => write!(f, "Service {name}'s within the cluster"),
            Self::Foreign(name) => write!(f, "Service {name}'s, by another load balancer"),
            Self::Broadcast => f.write_str("the broadcast address of its network"),
            Self::Network => f.write_str("the address of its network as a whole"),
        }
    }
}

impl<'a> Admission<'a> {
    /// `allowed` are the networks for Services of all namespaces but those that have their own.
    pub(super) fn new(
        estate: &Estate<'a>,
        allowed: Option<&'a [IpNet]>,
        namespaces: &'a Namespaces,
    ) -> Self {
        Self { addresses: addresses(estate), networks: networks(estate), allowed, namespaces }
    }

    /// Why no Service of this namespace can have an address; nothing where one can.
    pub(super) fn refusal(&self, namespace: &str, address: IpAddr) -> Option<String> {
        const FREE: &str = "write a free one (annotation kube-vip.io/loadbalancerIPs)";
        if let Some(holder) = self.addresses.get(&address) {
            return Some(format!("{address} is {holder}; {FREE}"));
        }
        let before = self.networks.partition_point(|(it, _)| it.network() <= address);
        let around = self.networks[..before].last().filter(|(it, _)| it.contains(&address));
        if let Some((network, purpose)) = around {
            let whose = match purpose {
                Purpose::Pods(node) => format!("of Pods on node {node}"),
                Purpose::Services => "of Services within the cluster".to_owned(),
            };
            return Some(format!("{address} is in {network}, the network {whose}; {FREE}"));
        }
        self.forbidden(namespace, address)
    }

    /// Why an address is in none of the networks that an administrator has named.
    fn forbidden(&self, namespace: &str, address: IpAddr) -> Option<String> {
        let own = self.namespaces.get(namespace).filter(|text| !text.0.trim().is_empty());
        let (all, whose) = match own {
            Some(text) => {
                let mut all = Vec::new();
                for word in words::list(&text.0) {
                    match words::network(word) {
                        Some(network) => all.push(network),
                        None => {
                            return Some(format!(
                                "{} in the annotation {ALLOWED} of namespace {namespace} is no \
                                 network, so its Services get no address; write it like 10.0.0.0/24",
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
            "{address} is in none of the networks that Services of namespace {namespace} may have \
             addresses of: {} ({whose})",
            all.join(", ")
        ))
    }
}

fn addresses<'a>(estate: &Estate<'a>) -> HashMap<IpAddr, Holder<'a>> {
    let Estate { nodes, told, links, control_plane, others, server, services, class, .. } = *estate;
    // Of two reasons the last is told.
    let mut all = HashMap::new();
    for (name, addresses) in told {
        all.extend(addresses.iter().map(|it| (it.to_canonical(), Holder::Node(name))));
    }
    for (name, service) in services.iter() {
        let places = service.ingress.iter().filter_map(Ingress::address);
        match &service.class {
            Some(other) if other != class => {
                all.extend(places.map(|it| (it, Holder::Foreign(name))));
            }
            // An agent that was killed has left it on the node's link, which takes it for its own now.
            _ => places.for_each(|it| {
                all.remove(&it);
            }),
        }
    }
    let networks = links.values().flat_map(|link| &link.addresses).filter(|it| is_network(it));
    all.extend(networks.flat_map(ends));
    for (name, networks) in estate.service_networks {
        let single = networks.0.iter().filter(|it| is_single(it));
        all.extend(single.map(|it| (it.addr(), Holder::Service(name))));
    }
    for (name, node) in nodes {
        all.extend(node.addresses.iter().map(|it| (it.to_canonical(), Holder::Node(name))));
    }
    all.extend(server.map(|it| (it, Holder::ApiServer)));
    all.extend(others.iter().map(|(it, lease)| (*it, Holder::ControlPlane(Some(lease)))));
    // A kubelet may take it for its node's.
    all.extend(control_plane.iter().map(|it| (*it, Holder::ControlPlane(None))));
    all
}

fn is_single(network: &IpNet) -> bool {
    network.prefix_len() == network.max_prefix_len()
}

/// What a network has that is no host's: its own address and that for all (RFC 1122 §3.2.1.3), or that of any router
/// there (RFC 4291 §2.6.1). Two are enough for a link between two (RFC 3021, RFC 6164).
fn ends<'a>(network: &IpNet) -> impl Iterator<Item = (IpAddr, Holder<'a>)> + use<'a> {
    let is_wide = network.prefix_len() + 1 < network.max_prefix_len();
    let first = (network.network(), Holder::Network);
    let last = (network.broadcast(), Holder::Broadcast);
    let last = Some(last).filter(|_| network.addr().is_ipv4());
    std::iter::once(first).chain(last).filter(move |_| is_wide)
}

fn networks<'a>(estate: &Estate<'a>) -> Vec<(IpNet, Purpose<'a>)> {
    let of_pods = estate
        .nodes
        .iter()
        .flat_map(|(name, node)| node.pods.iter().map(move |it| (it.trunc(), Purpose::Pods(name))));
    let of_services = estate.service_networks.values().flat_map(|it| &it.0);
    let of_services = of_services.filter(|it| !is_single(it));
    let of_services = of_services.map(|it| (it.trunc(), Purpose::Services));
    // Ranges that nodes are in too are not for Pods alone: people have made them too large, or as their link is.
    let nodes: Vec<IpAddr> = estate.nodes.values().flat_map(|it| &it.addresses).copied().collect();
    let mut all: Vec<_> = of_pods.chain(of_services).collect();
    all.sort_by_key(|(network, _)| (network.network(), network.prefix_len()));
    // The widest of those that begin at the same address comes first; what is within it adds nothing.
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
