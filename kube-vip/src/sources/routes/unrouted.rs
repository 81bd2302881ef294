//! Finds the networks to which this host has no route, so that its Pods cannot answer their clients.
//!
//! When in doubt, a network counts as routed: a route in any table will do, since a policy rule may select it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::{
    RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteType,
};

use super::{MAX_ROUTES, ip_address, list};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Unrouted {
    pub(crate) networks: Vec<IpNet>,
    /// The smallest network that a route shuts out.
    pub(crate) banned: Option<IpNet>,
}

#[derive(Clone, Copy)]
struct Route {
    destination: IpNet,
    /// False if it says that there is no route.
    counts_as_routed: bool,
    is_ban: bool,
}

/// Lists the routes of both IP versions. Finds the networks that have no route, and one network that the administrator
/// has banned with a route, for instance of type `blackhole`. Blocks.
pub(crate) fn read() -> Unrouted {
    let mut unrouted = Unrouted::default();
    for (family, unspecified) in [
        (AddressFamily::Inet, IpAddr::V4(Ipv4Addr::UNSPECIFIED)),
        (AddressFamily::Inet6, IpAddr::V6(Ipv6Addr::UNSPECIFIED)),
    ] {
        let all_addresses = IpNet::new_assert(unspecified, 0);
        let routes = list(family, |route| parse(route, all_addresses));

        // One banned network is enough, because it only serves as the example in a warning.
        unrouted.banned = unrouted.banned.or(smallest_banned_network(&routes));
        unrouted.networks.extend(gaps(all_addresses, &routes));
    }
    unrouted
}

/// The smallest network that the administrator shuts out with a discarding route, such as a blackhole. It serves as the
/// example in a warning.
fn smallest_banned_network(routes: &[Route]) -> Option<IpNet> {
    let bans = routes.iter().filter(|route| route.is_ban);
    bans.map(|route| route.destination).max_by_key(IpNet::prefix_len)
}

/// Converts a listed route; `None` if the route says nothing about which networks this host can
/// reach. `all_addresses` is `0.0.0.0/0` or `::/0`, according to the route's IP version.
///
/// A ban is a discarding route, such as a blackhole, that the administrator has added to shut out clients.
fn parse(route: Option<RouteMessage>, all_addresses: IpNet) -> Option<Route> {
    let Some(route) = route else {
        // A route that cannot be parsed may lead anywhere, so it counts as a default route.
        return Some(Route { destination: all_addresses, counts_as_routed: true, is_ban: false });
    };

    // A default route has no destination attribute.
    let address = destination_address(&route).unwrap_or(all_addresses.addr());
    let destination = IpNet::new(address, route.header.destination_prefix_length).ok()?;
    // This returns `None` for a type of route that is ignored, such as a local or multicast one.
    let is_routed = counts_as_routed(&route.header, destination)?;
    Some(Route { destination, counts_as_routed: is_routed, is_ban: is_ban(&route.header) })
}

/// The address of the route's destination; `None` for a default route. If the attribute is repeated, the last one
/// counts.
fn destination_address(route: &RouteMessage) -> Option<IpAddr> {
    route.attributes.iter().rev().find_map(|attribute| match attribute {
        RouteAttribute::Destination(address) => ip_address(address),
        _ => None,
    })
}

/// Whether this route makes its `destination` count as routed. `Some(false)` says that there is no route, and overrides
/// any less specific one. `None` means that the route is ignored.
///
/// A route of the main table that discards packets on purpose counts as a route. Otherwise kube-vip would find another
/// way for the replies, and so serve the clients that the route shuts out.
fn counts_as_routed(route: &RouteHeader, destination: IpNet) -> Option<bool> {
    match route.kind {
        RouteType::Unicast => Some(true),
        _ if route.table != RouteHeader::RT_TABLE_MAIN => None,
        // This type counts as deliberate only for a single address, which is what fail2ban adds.
        RouteType::Unreachable => Some(destination.prefix_len() == destination.max_prefix_len()),
        RouteType::BlackHole | RouteType::Prohibit => Some(true),
        _ => None,
    }
}

/// Whether the administrator has added this route to shut out clients.
///
/// Only a discarding route that was added with `ip route` (protocol `boot`) counts. Routing daemons and network plugins
/// add such routes too, but for networks of their own.
fn is_ban(route: &RouteHeader) -> bool {
    route.destination_prefix_length > 0
        && route.kind != RouteType::Unicast
        && route.protocol == RouteProtocol::Boot
}

/// Returns the parts of the network `all` whose most specific route is missing or unreachable.
///
/// The result is empty if there are no routes at all, or so many that the list may be incomplete: when in doubt, a
/// network counts as routed.
fn gaps(all: IpNet, routes: &[Route]) -> Vec<IpNet> {
    if routes.is_empty() || routes.len() >= MAX_ROUTES {
        return Vec::new();
    }

    let mut gaps = Vec::new();
    let has_less_specific_route = false;
    add_gaps(all, routes, has_less_specific_route, &mut gaps);
    gaps
}

/// Adds the parts of `network` that have no route to `gaps`, up to [`MAX_ROUTES`] in all. A network that is only
/// partly routed is split into halves, recursively.
///
/// `is_routed` says whether `network` is covered by a less specific route. A route for exactly this network overrides
/// that.
fn add_gaps(network: IpNet, routes: &[Route], mut is_routed: bool, gaps: &mut Vec<IpNet>) {
    let inside = routes.iter().filter(|route| network.contains(&route.destination));
    let (exact, more_specific): (Vec<Route>, Vec<Route>) =
        inside.partition(|route| route.destination.prefix_len() == network.prefix_len());
    if !exact.is_empty() {
        is_routed = exact.iter().any(|route| route.counts_as_routed);
    }

    let is_partly_routed = more_specific.iter().any(|route| route.counts_as_routed != is_routed);
    if is_partly_routed {
        for half in network.subnets(network.prefix_len() + 1).into_iter().flatten() {
            add_gaps(half, &more_specific, is_routed, gaps);
        }
    } else if !is_routed && gaps.len() < MAX_ROUTES {
        gaps.push(network);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A leading `!` marks an unreachable route.
    fn gaps_between(texts: &[&str]) -> Vec<String> {
        let mut routes = Vec::new();
        for text in texts {
            let destination = text.trim_start_matches('!').parse().unwrap();
            routes.push(Route {
                destination,
                counts_as_routed: !text.starts_with('!'),
                is_ban: false,
            });
        }
        gaps(IpNet::default(), &routes).iter().map(IpNet::to_string).collect()
    }

    #[test]
    fn a_default_route_leaves_no_gap() {
        assert!(gaps_between(&["10.0.0.0/24", "0.0.0.0/0", "!0.0.0.0/0"]).is_empty());
        assert!(gaps_between(&["0.0.0.0/1", "128.0.0.0/1"]).is_empty());
    }

    #[test]
    fn the_most_specific_route_decides() {
        assert_eq!(gaps_between(&["64.0.0.0/2"]), ["0.0.0.0/2", "128.0.0.0/1"]);
        assert_eq!(gaps_between(&["0.0.0.0/0", "!10.0.0.0/31", "10.0.0.1/32"]), ["10.0.0.0/32"]);
    }
}
