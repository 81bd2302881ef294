//! Netlink requests for routes and neighbour entries.

use std::net::IpAddr;
use std::time::Duration;

use rtnetlink::packet_core::NLM_F_CREATE;
use rtnetlink::packet_route::neighbour::{
    NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteMessage, RouteMetric, RouteType, RouteVia,
};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use tokio::time::sleep;

use super::table::{Neighbour, Route, neighbour_address};
use crate::linux::netlink::{NetlinkError, Requests};

/// An entry of the kernel's neighbour table.
pub(crate) struct Entry {
    pub(crate) interface: u32,
    pub(crate) address: IpAddr,
    pub(crate) is_resolved: bool,
}

/// Lists the hosts that the kernel knows on its links.
pub(crate) async fn list() -> Result<Vec<Entry>, NetlinkError> {
    Query::open()?.entries().await
}

/// The default gateway of each IP version. Looks up a documentation address (RFC 5737, RFC 3849), because listing the
/// routes can take long.
pub(crate) async fn gateways() -> Result<Vec<Entry>, NetlinkError> {
    let query = Query::open()?;
    let mut gateways = Vec::new();
    let documentation_v4 = IpAddr::from([192, 0, 2, 1]);
    let documentation_v6 = IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, 1]);
    for remote in [documentation_v4, documentation_v6] {
        if let Route::Via { gateway, interface, .. } = query.route(remote).await? {
            gateways.push(Entry { interface, address: gateway, is_resolved: true });
        }
    }
    Ok(gateways)
}

/// Whether the route to `address` leads to a gateway that does not answer ARP or neighbour discovery. If the kernel is
/// still resolving the gateway, waits a moment for the answer.
pub(crate) async fn has_dead_gateway(address: IpAddr) -> Result<bool, NetlinkError> {
    /// How long a live gateway may take to answer. A dead one's entry is mostly incomplete instead of failed, because
    /// each packet restarts the resolution.
    const ANSWER_TIME: Duration = Duration::from_millis(500);

    let query = Query::open()?;
    let Route::Via { gateway, interface, .. } = query.route(address).await? else {
        return Ok(false);
    };

    if query.neighbour(interface, gateway).await? == Neighbour::Incomplete {
        sleep(ANSWER_TIME).await;
    }
    let neighbour = query.neighbour(interface, gateway).await?;
    Ok(matches!(neighbour, Neighbour::Incomplete | Neighbour::Failed))
}

/// Returns the addresses of the default router on `interface`, for the IP version of `address`; empty if there is none.
/// An IPv6 router is often known by a link-local address, so its other addresses are included.
pub(crate) async fn default_router(
    interface: u32,
    address: IpAddr,
) -> Result<Vec<IpAddr>, NetlinkError> {
    let query = Query::open()?;
    let mut request = RouteMessage::default();
    request.header.address_family = family(address);
    let routes = query.requests.dump("list routes", RouteNetlinkMessage::GetRoute(request)).await?;

    // The kernel lists the routes of one prefix by ascending metric.
    let Some(router) = routes.iter().find_map(|route| default_gateway(route, interface)) else {
        return Ok(Vec::new());
    };

    let mut addresses = vec![router];
    // The router's other addresses are the neighbours that have its MAC address.
    let neighbour = query.neighbour(interface, router).await?;
    if router.is_ipv6() && matches!(neighbour, Neighbour::Known(_)) {
        for entry in query.entries().await? {
            if entry.interface == interface
                && query.neighbour(interface, entry.address).await? == neighbour
            {
                addresses.push(entry.address);
            }
        }
    }
    Ok(addresses)
}

/// The gateway, if this is a default route through the interface.
fn default_gateway(message: &RouteNetlinkMessage, interface: u32) -> Option<IpAddr> {
    let RouteNetlinkMessage::NewRoute(route) = message else { return None };
    if route.header.destination_prefix_length != 0 {
        return None;
    }

    match read_route(route) {
        Route::Via { gateway, interface: index, .. } if index == interface => Some(gateway),
        _ => None,
    }
}

pub(super) struct Query {
    requests: Requests,
}

impl Query {
    pub(super) fn open() -> Result<Self, NetlinkError> {
        Ok(Self { requests: Requests::open()? })
    }

    /// Looks up the route to `address` like `ip route get`, including policy rules.
    pub(super) async fn route(&self, address: IpAddr) -> Result<Route, NetlinkError> {
        let mut message = RouteMessage::default();
        message.header.address_family = family(address);
        message.header.destination_prefix_length = if address.is_ipv4() { 32 } else { 128 };
        message.attributes.push(RouteAttribute::Destination(address.into()));

        let action = format!("look up the route to {address}");
        match self.requests.get(&action, RouteNetlinkMessage::GetRoute(message)).await {
            Ok(Some(RouteNetlinkMessage::NewRoute(route))) => Ok(read_route(&route)),
            Ok(_) => Ok(Route::None),
            Err(error) => match error.errno() {
                // The kernel gives these errors if there is no route, or one of the type unreachable, prohibit or
                // blackhole (`fib_props` in net/ipv4/fib_semantics.c).
                Some(libc::ENETUNREACH | libc::EHOSTUNREACH | libc::EACCES | libc::EINVAL) => {
                    Ok(Route::None)
                }
                _ => Err(error),
            },
        }
    }

    /// Looks up the neighbour table entry of `address`.
    pub(super) async fn neighbour(
        &self,
        interface: u32,
        address: IpAddr,
    ) -> Result<Neighbour, NetlinkError> {
        let action = format!("look up the neighbour {address}");
        let message = RouteNetlinkMessage::GetNeighbour(neighbour_message(interface, address));
        match self.requests.get(&action, message).await {
            Ok(Some(RouteNetlinkMessage::NewNeighbour(found))) => Ok(Neighbour::read(&found)),
            Ok(_) => Ok(Neighbour::Missing),
            Err(error) => match error.errno() {
                Some(libc::ENOENT | libc::ENODEV) => Ok(Neighbour::Missing),
                _ => Err(error),
            },
        }
    }

    /// Lists the unicast entries of the neighbour table.
    async fn entries(&self) -> Result<Vec<Entry>, NetlinkError> {
        let message = RouteNetlinkMessage::GetNeighbour(NeighbourMessage::default());
        let messages = self.requests.dump("list neighbours", message).await?;

        let mut entries = Vec::new();
        for message in messages {
            if let RouteNetlinkMessage::NewNeighbour(entry) = message
                && entry.header.state != NeighbourState::NoArp
                && let Some(address) = neighbour_address(&entry)
            {
                let is_resolved = matches!(Neighbour::read(&entry), Neighbour::Known(_));
                entries.push(Entry { interface: entry.header.ifindex, address, is_resolved });
            }
        }
        Ok(entries)
    }

    /// Starts resolution as an outgoing packet would, creating the entry if needed (`NTF_USE`, `neigh_add` in
    /// net/core/neighbour.c).
    pub(super) async fn resolve(
        &self,
        interface: u32,
        address: IpAddr,
    ) -> Result<(), NetlinkError> {
        let mut message = neighbour_message(interface, address);
        message.header.flags = NeighbourFlags::Use;
        let action = format!("resolve the neighbour {address}");
        self.requests
            .change(&action, RouteNetlinkMessage::NewNeighbour(message), NLM_F_CREATE)
            .await
    }

    /// Triggers a unicast probe of a known neighbour, whose MAC address stays in use meanwhile. Fails if the entry is
    /// missing or unresolved (`__neigh_update` in net/core/neighbour.c).
    pub(super) async fn probe(&self, interface: u32, address: IpAddr) -> Result<(), NetlinkError> {
        let mut message = neighbour_message(interface, address);
        message.header.state = NeighbourState::Probe;
        let action = format!("probe the neighbour {address}");
        self.requests.change(&action, RouteNetlinkMessage::NewNeighbour(message), 0).await
    }
}

fn neighbour_message(interface: u32, address: IpAddr) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = family(address);
    message.header.ifindex = interface;
    message.attributes.push(NeighbourAttribute::Destination(address.into()));
    message
}

fn family(address: IpAddr) -> AddressFamily {
    if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 }
}

/// Parses a netlink route message into where the route leads: to this host, onto a link, or through a gateway.
pub(super) fn read_route(route: &RouteMessage) -> Route {
    let mut output_interface = None;
    let mut gateway = None;
    let mut mtu = None;
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::Oif(index) => output_interface = Some(*index),
            RouteAttribute::Gateway(RouteAddress::Inet(address))
            | RouteAttribute::Via(RouteVia::Inet(address)) => gateway = Some((*address).into()),
            RouteAttribute::Gateway(RouteAddress::Inet6(address))
            | RouteAttribute::Via(RouteVia::Inet6(address)) => gateway = Some((*address).into()),
            // A path MTU that the kernel has learnt appears as the route's MTU (`rt_fill_info` in
            // net/ipv4/route.c, `rt6_fill_node` in net/ipv6/route.c).
            RouteAttribute::Metrics(metrics) => {
                mtu = metrics.iter().find_map(|metric| match metric {
                    RouteMetric::Mtu(mtu) if *mtu != 0 => Some(*mtu),
                    _ => None,
                });
            }
            _ => {}
        }
    }

    match (route.header.kind, output_interface, gateway) {
        (RouteType::Local, ..) => Route::Here,
        (RouteType::Unicast, Some(interface), Some(gateway)) => {
            Route::Via { gateway, interface, mtu }
        }
        (RouteType::Unicast, Some(interface), None) => Route::OnLink { interface },
        _ => Route::None,
    }
}
