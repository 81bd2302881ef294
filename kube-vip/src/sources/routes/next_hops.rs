//! Finds the routers that this host depends on.

use std::collections::BTreeSet;
use std::net::IpAddr;

use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::{RouteAttribute, RouteNextHopAttribute, RouteVia};

use super::{ip_address, list};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NextHops {
    /// Those of default routes.
    pub(crate) gateways: BTreeSet<IpAddr>,
    pub(crate) all: BTreeSet<IpAddr>,
}

pub(crate) fn read() -> NextHops {
    let mut next_hops = NextHops::default();
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let routes = list(family, |route| {
            route.map(|route| (route.header.destination_prefix_length, routers(&route.attributes)))
        });
        for (prefix_length, routers) in routes {
            if prefix_length == 0 {
                next_hops.gateways.extend(&routers);
            }
            next_hops.all.extend(routers);
        }
    }
    next_hops
}

fn routers(attributes: &[RouteAttribute]) -> Vec<IpAddr> {
    let mut addresses = Vec::new();
    for attribute in attributes {
        match attribute {
            RouteAttribute::Gateway(address) => addresses.extend(ip_address(address)),
            RouteAttribute::Via(RouteVia::Inet6(address)) => addresses.push((*address).into()),
            RouteAttribute::MultiPath(hops) => {
                let attributes = hops.iter().flat_map(|hop| &hop.attributes);
                addresses.extend(attributes.filter_map(|attribute| match attribute {
                    RouteNextHopAttribute::Gateway(address) => ip_address(address),
                    RouteNextHopAttribute::Via(RouteVia::Inet6(address)) => Some((*address).into()),
                    _ => None,
                }));
            }
            _ => {}
        }
    }
    addresses
}
