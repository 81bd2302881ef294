//! Finds the interfaces that lead to backends but are not uplinks, as on a two-arm balancer.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::sync::Arc;

use super::ports::auto_range;
use super::primary_name;
use crate::config::{Config, Forwarding, NatSource};
use crate::view::{Link, Mac};

type Links = BTreeMap<String, Link>;

/// Makes them uplinks, with NAT from their own address: such backends may have a route to no other. Returns whether
/// a later attempt could give a different result.
pub(crate) fn add_backend_links(config: &mut Config, links: &Links) -> bool {
    let uplinks = || config.interfaces().filter_map(|name| links.get(name));
    let is_distant = |address: &IpAddr| {
        !uplinks().flat_map(|link| &link.addresses).any(|net| net.contains(address))
            && !config.peers().any(|it| {
                it.addresses.contains(address) || it.pods.iter().any(|net| net.contains(address))
            })
    };
    let balancers = config.load_balancers.iter().enumerate();
    let balancers = balancers
        .filter(|(_, it)| matches!(it.forwarding, Forwarding::Auto | Forwarding::Masquerade));
    let backends = balancers.flat_map(|(index, it)| {
        // Kubernetes names each backend's node, or has the host's API server.
        let unplaced =
            it.backends.iter().filter(|it| it.node.is_none() && config.local_server.is_none());
        unplaced.map(move |it| (index, it.address))
    });
    let distant = Vec::from_iter(backends.filter(|(_, address)| is_distant(address)));
    let others = Vec::from_iter(links.iter().filter(|(name, link)| {
        config.interfaces().all(|it| it != *name) && leaves_host(link, links)
    }));
    let mut needs_ports = config.features.host.has_auto_nat_ports;
    for (index, backend) in distant.iter().filter(|_| !others.is_empty()) {
        let Some(name) = link_to(*backend, &others) else { continue };
        if !config.uplinks.contains(name) {
            config.uplinks.push(name.clone());
        }
        (config.load_balancers[*index].nat_source, needs_ports) = (NatSource::Node, true);
    }
    if needs_ports && config.nat_ports.is_none() {
        config.nat_ports = Some(auto_range());
        Arc::make_mut(&mut config.features).host.has_auto_nat_ports = true;
    }
    !distant.is_empty()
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
        "veth" => link.addresses.iter().any(|it| {
            !crate::config::is_link_local(it.addr()) && it.prefix_len() + 2 < it.max_prefix_len()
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
