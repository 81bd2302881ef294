//! Address admission for Services: rejects addresses that are in use in the cluster or outside the allowed networks.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::nodes::Nodes;
use kube_vip_kubernetes::pools::networks::{
    ALLOWED, Allowed, Namespaces, Networks, ServiceNetworks,
};
use kube_vip_kubernetes::pools::policy::NODE_ADDRESS_REMEDY;
use kube_vip_kubernetes::services::{Ingress, Name, Services};

use super::super::link_addresses::{self, LinkAddresses};
use crate::settings::Class;
use crate::sources::kubernetes::balancers::{claimed_addresses, is_left_to_other_balancer};
use crate::sources::links::Links;
use crate::sources::routes::next_hops::NextHops;
use crate::text::{quote, words};

/// The cluster state from which address ownership is derived.
pub(super) struct AddressSources<'a> {
    /// The nodes, with their Pod CIDRs.
    pub(super) nodes: &'a Nodes,
    /// The nodes' addresses on additional interfaces.
    pub(super) node_link_addresses: &'a LinkAddresses,
    /// This node's interfaces.
    pub(super) links: &'a Links,
    pub(super) next_hops: NextHops,
    /// Virtual IPs of this agent's control plane.
    pub(super) control_plane: &'a [IpAddr],
    /// Control-plane VIPs of other agents, with the Leases that record them.
    pub(super) other_control_planes: &'a BTreeMap<IpAddr, LeaseName>,
    /// The API server address that this agent uses.
    pub(super) api_server: Option<IpAddr>,
    /// The cluster's Service CIDRs and cluster IPs.
    pub(super) service_networks: &'a ServiceNetworks,
    /// All Services, including those of other load balancers.
    pub(super) services: &'a Services,
    /// The classes that this agent serves.
    pub(super) class: &'a Class,
}

/// Decides which addresses Services may use.
pub(super) struct Admission<'a> {
    addresses: AddressOwners<'a>,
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
    Router,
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
            Self::Router => f.write_str("a router of the nodes, which would be cut off from it"),
            Self::Service(name) => write!(f, "the cluster IP of Service {name}"),
            Self::Foreign(name) => write!(f, "assigned to Service {name} by another load balancer"),
            Self::Broadcast => f.write_str("the broadcast address of its network"),
            Self::Network => f.write_str("the network address of its subnet"),
        }
    }
}

impl<'a> Admission<'a> {
    /// Collects the addresses and networks that the cluster already uses, and that no Service may therefore request.
    /// `allowed` limits the addresses of the namespaces that have no allowed-networks annotation of their own.
    pub(super) fn new(
        sources: &AddressSources<'a>,
        allowed: Option<&'a [IpNet]>,
        namespaces: &'a Namespaces,
    ) -> Self {
        Self {
            addresses: address_owners(sources),
            networks: reserved_networks(sources),
            allowed,
            namespaces,
        }
    }

    /// The reason why Services in `namespace` cannot use `address`, or `None` if they can.
    pub(super) fn refusal(&self, namespace: &str, address: IpAddr) -> Option<String> {
        const REMEDY: &str = "set an unused address (annotation kube-vip.io/loadbalancerIPs)";

        if let Some(owner) = self.addresses.get(&address) {
            if matches!(owner, AddressOwner::Node(_)) {
                return Some(format!("{address} is {owner}; {REMEDY}, or {NODE_ADDRESS_REMEDY}"));
            }
            return Some(format!("{address} is {owner}; {REMEDY}"));
        }

        if let Some((network, purpose)) = self.reserved_network(address) {
            let purpose = match purpose {
                Purpose::Pods(node) => format!("Pod CIDR of node {node}"),
                Purpose::Services => "cluster's Service CIDR".to_owned(),
            };
            return Some(format!("{address} is in {network}, the {purpose}; {REMEDY}"));
        }

        self.allowed_networks_error(namespace, address)
    }

    /// The reserved network that contains `address`.
    fn reserved_network(&self, address: IpAddr) -> Option<(IpNet, Purpose<'a>)> {
        // The networks are sorted and do not overlap, so only the last that starts at or before `address` can have it.
        let end = self.networks.partition_point(|(network, _)| network.network() <= address);
        let &(network, purpose) = self.networks[..end].last()?;
        network.contains(&address).then_some((network, purpose))
    }

    /// Returns an error message if `address` is outside the networks that Services in `namespace` may use. Those come
    /// from the Namespace's annotation, or else from `svc_allowed_networks`. Without either, any address is allowed.
    pub(super) fn allowed_networks_error(
        &self,
        namespace: &str,
        address: IpAddr,
    ) -> Option<String> {
        let Some(annotation) = self.allowed_networks_annotation(namespace) else {
            let default_networks = self.allowed?;
            return outside_error(namespace, address, default_networks, "svc_allowed_networks");
        };

        let mut allowed = Vec::new();
        for word in words::list(annotation) {
            let Some(network) = words::network(word) else {
                return Some(format!(
                    "invalid network {} in the annotation {ALLOWED} of namespace {namespace}: \
                     expected a CIDR like 10.0.0.0/24; its Services get no address",
                    quote(word)
                ));
            };
            allowed.push(network);
        }

        let origin = format!("annotation {ALLOWED} of the Namespace");
        outside_error(namespace, address, &allowed, &origin)
    }

    pub(super) fn has_allowed_networks(&self, namespace: &str) -> bool {
        self.allowed.is_some() || self.allowed_networks_annotation(namespace).is_some()
    }

    /// Returns the text of a Namespace's allowed-networks annotation, unless that is absent or blank.
    fn allowed_networks_annotation(&self, namespace: &str) -> Option<&str> {
        let Allowed(text) = self.namespaces.get(namespace)?;
        if text.trim().is_empty() { None } else { Some(text) }
    }
}

/// The error message if no `allowed` network contains `address`. `origin` says where the networks are configured.
fn outside_error(
    namespace: &str,
    address: IpAddr,
    allowed: &[IpNet],
    origin: &str,
) -> Option<String> {
    if allowed.iter().any(|network| network.contains(&address)) {
        return None;
    }

    let allowed: Vec<String> = allowed.iter().map(ToString::to_string).collect();
    Some(format!(
        "{address} is outside the allowed networks of namespace {namespace}: {} ({origin})",
        allowed.join(", ")
    ))
}

type AddressOwners<'a> = HashMap<IpAddr, AddressOwner<'a>>;

/// Returns the addresses that no Service may request, each with its present use. If an address has several uses, the
/// one that is inserted last is reported.
fn address_owners<'a>(sources: &AddressSources<'a>) -> AddressOwners<'a> {
    let mut owners = HashMap::new();

    owners.extend(sources.next_hops.all.iter().map(|address| (*address, AddressOwner::Router)));
    // These are the addresses that nodes have on additional interfaces.
    for (name, addresses) in sources.node_link_addresses {
        add_node(&mut owners, name, addresses);
    }
    apply_service_statuses(&mut owners, sources);
    // A route may lead through an address that we serve, as to a VPN, but the default route cannot.
    owners
        .extend(sources.next_hops.gateways.iter().map(|address| (*address, AddressOwner::Router)));

    for subnet in link_addresses::subnets(sources.links) {
        add_subnet(&mut owners, subnet);
    }
    // This list has both Service CIDRs and single cluster IPs. The latter are the /32 and /128 entries.
    for (name, Networks(networks)) in sources.service_networks {
        for cluster_ip in networks.iter().filter(|network| is_host_prefix(network)) {
            owners.insert(cluster_ip.addr(), AddressOwner::Service(name));
        }
    }
    for (name, node) in sources.nodes {
        add_node(&mut owners, name, &node.addresses);
    }

    if let Some(server) = sources.api_server {
        owners.insert(server, AddressOwner::ApiServer);
    }
    // These are the control-plane VIPs that other agents manage.
    for (vip, lease) in sources.other_control_planes {
        owners.insert(*vip, AddressOwner::ControlPlane(Some(lease)));
    }

    // Added last, because a kubelet may report the VIP as a node address.
    for vip in sources.control_plane {
        owners.insert(*vip, AddressOwner::ControlPlane(None));
    }
    owners
}

fn add_node<'a>(owners: &mut AddressOwners<'a>, name: &'a str, addresses: &[IpAddr]) {
    for address in addresses {
        owners.insert(address.to_canonical(), AddressOwner::Node(name));
    }
}

/// Updates `owners`, the addresses that no Service may request, from the existing Services. Adds the addresses of other
/// load balancers' Services, and removes those of our own Services.
fn apply_service_statuses<'a>(owners: &mut AddressOwners<'a>, sources: &AddressSources<'a>) {
    let mut own_addresses = Vec::new();
    for (name, service) in sources.services.iter() {
        let addresses = service.ingress.iter().filter_map(Ingress::address);
        let has_our_class = sources.class.serves(service.class.as_deref());

        // If we serve only Services with our class, those without any belong to the cluster's default load balancer.
        let is_for_default_balancer = !has_our_class && service.class.is_none();
        if is_left_to_other_balancer(service) || is_for_default_balancer {
            // Requested addresses count too, because Go kube-vip writes no status until a Service has endpoints.
            for address in claimed_addresses(service) {
                owners.insert(address, AddressOwner::Foreign(name));
            }
        } else if has_our_class {
            own_addresses.extend(addresses);
        } else {
            // The Service has another load balancer's class. Only its status counts.
            owners.extend(addresses.map(|address| (address, AddressOwner::Foreign(name))));
        }
    }

    // `owners` may list one of our VIPs as a node's address, because a killed agent has left it on an interface.
    for address in own_addresses {
        owners.remove(&address);
    }
}

fn is_host_prefix(network: &IpNet) -> bool {
    network.prefix_len() == network.max_prefix_len()
}

/// Adds a subnet's reserved addresses: network and broadcast (RFC 1122 §3.2.1.3), or subnet-router anycast (RFC 4291
/// §2.6.1). Point-to-point subnets have none (RFC 3021, RFC 6164).
fn add_subnet(owners: &mut AddressOwners<'_>, subnet: &IpNet) {
    let is_point_to_point = subnet.prefix_len() + 1 >= subnet.max_prefix_len();
    if is_point_to_point {
        return;
    }

    owners.insert(subnet.network(), AddressOwner::Network);
    if subnet.addr().is_ipv4() {
        owners.insert(subnet.broadcast(), AddressOwner::Broadcast);
    }
}

/// Returns the Pod and Service CIDRs, in which no Service may request an address. They are sorted and do not overlap.
fn reserved_networks<'a>(sources: &AddressSources<'a>) -> Vec<(IpNet, Purpose<'a>)> {
    // The sort puts enclosing networks first, so nested ones can be dropped.
    let mut candidates = cluster_networks(sources);
    candidates.sort_by_key(|(network, _)| (network.network(), network.prefix_len()));

    let node_addresses: Vec<IpAddr> =
        sources.nodes.values().flat_map(|node| &node.addresses).copied().collect();

    let mut reserved: Vec<(IpNet, Purpose<'_>)> = Vec::with_capacity(candidates.len());
    for (network, purpose) in candidates {
        let is_nested = reserved.last().is_some_and(|(last, _)| last.contains(&network));
        // Skip ranges that contain a node: they are oversized or shared with the node network.
        if !is_nested && !node_addresses.iter().any(|address| network.contains(address)) {
            reserved.push((network, purpose));
        }
    }
    reserved
}

/// Returns the Pod CIDRs of all nodes and the cluster's Service CIDRs. Single cluster IPs are left out.
fn cluster_networks<'a>(sources: &AddressSources<'a>) -> Vec<(IpNet, Purpose<'a>)> {
    let mut all = Vec::new();
    for (name, node) in sources.nodes {
        for network in &node.pods {
            all.push((network.trunc(), Purpose::Pods(name)));
        }
    }

    for Networks(networks) in sources.service_networks.values() {
        for network in networks.iter().filter(|network| !is_host_prefix(network)) {
            all.push((network.trunc(), Purpose::Services));
        }
    }
    all
}

#[cfg(test)]
mod tests;
