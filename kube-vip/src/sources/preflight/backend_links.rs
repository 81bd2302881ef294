//! Finds the interfaces that lead to backends but are not uplinks, as on a two-arm balancer.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::sync::Arc;

use super::ports::auto_range;
use super::primary_name;
use crate::config::{Config, Forwarding, NatSource};
use crate::view::{Link, Mac};

type Links = BTreeMap<String, Link>;

/// A subnet with at most this many host bits connects only two ends.
const POINT_TO_POINT_HOST_BITS: u8 = 2;

/// Finds the interfaces through which backends are reached, and adds them to the configuration's uplinks. The load
/// balancers of those backends then use the host's own address for NAT, since it may be the only address to which the
/// backends have a route. Source ports for that NAT are chosen if none are configured.
///
/// Returns whether the result depends on the host's links and routes, so that a later call could give another one.
pub(crate) fn add_backend_links(config: &mut Config, links: &Links) -> bool {
    let backends = backends_beyond_uplinks(config, links);
    let candidates = possible_uplinks(config, links);

    let mut needs_nat_ports = config.features.host.has_auto_nat_ports;
    for &(balancer_index, backend) in &backends {
        if !candidates.is_empty()
            && let Some(name) = link_to(backend, &candidates)
        {
            if !config.uplinks.contains(name) {
                config.uplinks.push(name.clone());
            }
            config.load_balancers[balancer_index].nat_source = NatSource::Node;
            needs_nat_ports = true;
        }
    }

    if needs_nat_ports && config.nat_ports.is_none() {
        config.nat_ports = Some(auto_range());
        Arc::make_mut(&mut config.features).host.has_auto_nat_ports = true;
    }

    // Only the backends outside the uplinks' subnets were looked up in the routing table.
    !backends.is_empty()
}

/// Returns the interfaces that lead to other hosts, and are not uplinks yet.
fn possible_uplinks<'a>(config: &Config, links: &'a Links) -> Vec<(&'a String, &'a Link)> {
    let mut candidates = Vec::new();
    for (name, link) in links {
        let is_uplink = config.interfaces().any(|uplink| uplink == name);
        if !is_uplink && leaves_host(link, links) {
            candidates.push((name, link));
        }
    }
    candidates
}

/// Returns the addresses of the backends that may lie behind an interface other than the uplinks, each with the index
/// of its load balancer. Only balancers that may use NAT are considered, since only NAT can reach a backend that is not
/// on a peer.
fn backends_beyond_uplinks(config: &Config, links: &Links) -> Vec<(usize, IpAddr)> {
    let mut backends = Vec::new();
    for (index, balancer) in config.load_balancers.iter().enumerate() {
        if !matches!(balancer.forwarding, Forwarding::Auto | Forwarding::Masquerade) {
            continue;
        }

        for backend in balancer.backends.iter() {
            // Backends in Kubernetes are always reached over the uplinks.
            let belongs_to_service = backend.node.is_some();
            // The "local server" is this node's Kubernetes API server.
            let is_control_plane = config.local_server.is_some();
            let is_in_kubernetes = belongs_to_service || is_control_plane;
            if !is_in_kubernetes && !is_reached_over_uplink(backend.address, config, links) {
                backends.push((index, backend.address));
            }
        }
    }
    backends
}

/// Whether an address is in an uplink's subnet, or belongs to a peer or its Pods.
fn is_reached_over_uplink(address: IpAddr, config: &Config, links: &Links) -> bool {
    let uplinks = config.interfaces().filter_map(|name| links.get(name));
    if uplinks.flat_map(|link| &link.addresses).any(|net| net.contains(&address)) {
        return true;
    }

    config.peers().any(|peer| {
        peer.addresses.contains(&address) || peer.pods.iter().any(|net| net.contains(&address))
    })
}

/// Carries the uplinks that [`add_backend_links`] has added automatically over to a new `config`, because backends that
/// were removed from the file still have connections through them.
///
/// `active` is the configuration in force, and `previous_file` is the same as the user wrote it. The uplinks that only
/// `active` has are thus the automatic ones.
pub(crate) fn keep_backend_links(
    config: &mut Config,
    previous_file: &Config,
    active: &Config,
    links: &Links,
) {
    for name in active.uplinks.iter().filter(|name| links.contains_key(*name)) {
        let was_listed_by_user = previous_file
            .interfaces()
            .any(|listed| primary_name(listed, links).unwrap_or(listed) == name);
        if was_listed_by_user || config.interfaces().any(|uplink| uplink == name) {
            continue;
        }

        config.uplinks.push(name.clone());
        // The connections through that uplink use NAT, so an automatically chosen port range must stay too.
        if config.nat_ports.is_none() && active.features.host.has_auto_nat_ports {
            config.nat_ports.clone_from(&active.nat_ports);
            Arc::make_mut(&mut config.features).host.has_auto_nat_ports = true;
        }
    }
}

/// Returns the name of the one among `links` through which `backend` is reached, or will be when that link is up again.
fn link_to<'a>(backend: IpAddr, links: &[(&'a String, &Link)]) -> Option<&'a String> {
    let source = source_for(backend);
    // The backend is an address of this host.
    if source == Some(backend) {
        return None;
    }

    // The route's source address identifies the link.
    for (name, link) in links {
        if link.addresses.iter().any(|net| Some(net.addr()) == source) {
            return Some(name);
        }
    }

    // A link that is down has lost its routes, but its open connections still need the eBPF programs.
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
        // A veth usually leads to one local container. But if this host is itself a container, a veth is its way out,
        // and has a subnet that is larger than a point-to-point one (/30 in IPv4).
        "veth" => link.addresses.iter().any(|net| {
            let host_bits = net.max_prefix_len() - net.prefix_len();
            !crate::config::is_link_local(net.addr()) && host_bits > POINT_TO_POINT_HOST_BITS
        }),
        // Of the other kinds, only Ethernet devices count. That leaves out loopback, and tunnels such as WireGuard.
        _ => link.mac != Mac::default() && link.kind != "dummy",
    }
}

/// Returns the source address that the kernel would use to reach `destination`, or `None` if there is no route. It
/// connects a UDP socket, which consults the routing table but sends nothing.
fn source_for(destination: IpAddr) -> Option<IpAddr> {
    const DISCARD_PORT: u16 = 9;

    let any: IpAddr = if destination.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((destination, DISCARD_PORT)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}
