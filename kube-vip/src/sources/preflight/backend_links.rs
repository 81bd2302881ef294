//! Finds the interfaces that lead to backends but are not uplinks, as on a two-arm balancer.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::sync::Arc;

use super::ports::auto_range;
use super::primary_name;
use crate::config::{Config, Forwarding, NatSource};
use crate::view::{Link, Mac};

type Links = BTreeMap<String, Link>;

/// Makes the interfaces that lead to backends uplinks, with NAT from their own address: such
/// backends may have a route to no other. Returns whether a later attempt could give a different
/// result.
pub(crate) fn add_backend_links(config: &mut Config, links: &Links) -> bool {
    let distant = distant_backends(config, links);
    let mut candidates = Vec::new();
    for (name, link) in links {
        let is_uplink = config.interfaces().any(|uplink| uplink == name);
        if !is_uplink && leaves_host(link, links) {
            candidates.push((name, link));
        }
    }

    let mut needs_nat_ports = config.features.host.has_auto_nat_ports;
    for &(index, backend) in &distant {
        if !candidates.is_empty()
            && let Some(name) = link_to(backend, &candidates)
        {
            if !config.uplinks.contains(name) {
                config.uplinks.push(name.clone());
            }
            config.load_balancers[index].nat_source = NatSource::Node;
            needs_nat_ports = true;
        }
    }

    if needs_nat_ports && config.nat_ports.is_none() {
        config.nat_ports = Some(auto_range());
        Arc::make_mut(&mut config.features).host.has_auto_nat_ports = true;
    }
    !distant.is_empty()
}

/// The backends that may lie behind another interface, each with the index of its load balancer.
fn distant_backends(config: &Config, links: &Links) -> Vec<(usize, IpAddr)> {
    let mut distant = Vec::new();
    for (index, balancer) in config.load_balancers.iter().enumerate() {
        if !matches!(balancer.forwarding, Forwarding::Auto | Forwarding::Masquerade) {
            continue;
        }

        for backend in balancer.backends.iter() {
            // Kubernetes names each backend's node, or has the host's API server.
            let is_placed = backend.node.is_some() || config.local_server.is_some();
            if !is_placed && !is_near(backend.address, config, links) {
                distant.push((index, backend.address));
            }
        }
    }
    distant
}

/// Whether an address is in an uplink's subnet, or belongs to a peer or its Pods.
fn is_near(address: IpAddr, config: &Config, links: &Links) -> bool {
    let uplinks = config.interfaces().filter_map(|name| links.get(name));
    if uplinks.flat_map(|link| &link.addresses).any(|net| net.contains(&address)) {
        return true;
    }

    config.peers().any(|peer| {
        peer.addresses.contains(&address) || peer.pods.iter().any(|net| net.contains(&address))
    })
}

/// Retains what [`add_backend_links`] has added to the previous file, since removed backends keep their connections.
pub(crate) fn keep_backend_links(
    config: &mut Config,
    previous_file: &Config,
    active: &Config,
    links: &Links,
) {
    for name in active.uplinks.iter().filter(|name| links.contains_key(*name)) {
        let was_listed = previous_file
            .interfaces()
            .any(|listed| primary_name(listed, links).unwrap_or(listed) == name);
        if was_listed || config.interfaces().any(|uplink| uplink == name) {
            continue;
        }

        config.uplinks.push(name.clone());
        if config.nat_ports.is_none() && active.features.host.has_auto_nat_ports {
            config.nat_ports.clone_from(&active.nat_ports);
            Arc::make_mut(&mut config.features).host.has_auto_nat_ports = true;
        }
    }
}

/// The name of the link that leads to a backend, or will when it is up again.
fn link_to<'a>(backend: IpAddr, links: &[(&'a String, &Link)]) -> Option<&'a String> {
    let source = source_for(backend);
    // The backend is an address of this host.
    if source == Some(backend) {
        return None;
    }

    for (name, link) in links {
        if link.addresses.iter().any(|net| Some(net.addr()) == source) {
            return Some(name);
        }
    }

    // A link that is down has lost its routes, but its open connections still need the programs.
    for (name, link) in links {
        if !link.carrier && link.addresses.iter().any(|net| net.contains(&backend)) {
            return Some(name);
        }
    }
    None
}

/// Whether a link leads to other hosts, and not only to local containers or virtual machines.
fn leaves_host(link: &Link, links: &Links) -> bool {
    let mut ports = links.values().filter(|port| port.controller == Some(link.index));
    match link.kind.as_str() {
        "bridge" => ports.any(|port| !["veth", "tun", "dummy"].contains(&port.kind.as_str())),
        // A host that is a container has a subnet on its veth.
        "veth" => link.addresses.iter().any(|net| {
            !crate::config::is_link_local(net.addr()) && net.prefix_len() + 2 < net.max_prefix_len()
        }),
        _ => link.mac != Mac::default() && link.kind != "dummy",
    }
}

/// Connecting a UDP socket asks the routing table, and sends nothing.
fn source_for(destination: IpAddr) -> Option<IpAddr> {
    let any: IpAddr = if destination.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((destination, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}
