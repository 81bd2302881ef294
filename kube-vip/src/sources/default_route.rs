//! Finds the default route's interface, which is used if none is configured.

use rtnetlink::packet_route::route::{RouteAttribute, RouteHeader, RouteMessage, RouteType};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};

use crate::linux::netlink::{NetlinkError, Requests};

/// The interface index of the IPv4 default route, or else the IPv6 one. `None` if neither exists.
pub(crate) async fn interface() -> Result<Option<u32>, NetlinkError> {
    let requests = Requests::open()?;
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let mut query = RouteMessage::default();
        query.header.address_family = family;
        let query = RouteNetlinkMessage::GetRoute(query);
        let answers = requests.dump("list the routes", query).await?;

        let routes = answers.iter().filter_map(|answer| match answer {
            RouteNetlinkMessage::NewRoute(route) => Some(route),
            _ => None,
        });
        if let Some(index) = best_default_interface(routes) {
            return Ok(Some(index));
        }
    }
    Ok(None)
}

/// The interface of the default route with the lowest metric.
fn best_default_interface<'a>(routes: impl Iterator<Item = &'a RouteMessage>) -> Option<u32> {
    let defaults = routes.filter(|route| is_default(route));
    let candidates = defaults.filter_map(|route| Some((metric(route), output_interface(route)?)));
    candidates.min_by_key(|(metric, _)| *metric).map(|(_, index)| index)
}

fn is_default(route: &RouteMessage) -> bool {
    let RouteHeader { destination_prefix_length, table, kind, .. } = route.header;
    destination_prefix_length == 0
        && table == RouteHeader::RT_TABLE_MAIN
        && kind == RouteType::Unicast
}

fn metric(route: &RouteMessage) -> u32 {
    let priority = route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Priority(metric) => Some(*metric),
        _ => None,
    });
    priority.unwrap_or(0)
}

/// The route's output interface; for a multipath route, that of the first next hop.
fn output_interface(route: &RouteMessage) -> Option<u32> {
    route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Oif(index) => Some(*index),
        RouteAttribute::MultiPath(hops) => hops.first().map(|hop| hop.interface_index),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use rtnetlink::packet_route::route::RouteNextHop;

    use super::*;

    fn route(length: u8, attributes: Vec<RouteAttribute>) -> RouteMessage {
        let mut route = RouteMessage::default();
        route.header.destination_prefix_length = length;
        route.header.table = RouteHeader::RT_TABLE_MAIN;
        route.header.kind = RouteType::Unicast;
        route.attributes = attributes;
        route
    }

    #[test]
    fn the_default_route_with_the_lowest_metric_counts() {
        let mut hop = RouteNextHop::default();
        hop.interface_index = 7;
        let mut other_table = route(0, vec![RouteAttribute::Oif(9)]);
        other_table.header.table = 100;
        let routes = [
            route(24, vec![RouteAttribute::Oif(2)]),
            route(0, vec![RouteAttribute::Oif(3), RouteAttribute::Priority(600)]),
            route(0, vec![RouteAttribute::Priority(100), RouteAttribute::MultiPath(vec![hop])]),
            other_table,
        ];
        assert_eq!(best_default_interface(routes.iter()), Some(7));
        assert_eq!(best_default_interface(routes[..2].iter()), Some(3));
        assert_eq!(best_default_interface(routes[..1].iter()), None);
    }
}
