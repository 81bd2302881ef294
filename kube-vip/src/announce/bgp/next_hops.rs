//! The addresses that a router is to send packets to: the session's own, and one of the other family beside it.

use std::net::{IpAddr, SocketAddr};

use kube_vip_bgp::NextHops;
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::address::{AddressHeaderFlags, AddressMessage, AddressScope};
use tracing::debug;

use crate::config::Router;
use crate::host::netlink::{NetlinkError, Requests, local_address};

/// For a session whose own end is `local`.
pub(super) async fn of(router: &Router, local: SocketAddr) -> NextHops {
    let beside = beside(local).await.unwrap_or_else(|error| {
        debug!("no next hop of the other family: {error}");
        Vec::new()
    });
    let v4 = beside.iter().find_map(|it| if let IpAddr::V4(v4) = it { Some(*v4) } else { None });
    let v6 = beside.iter().find_map(|it| if let IpAddr::V6(v6) = it { Some(*v6) } else { None });
    let (v4, v6) = (router.next_hop4.or(v4), router.next_hop6.or(v6));
    match local.ip() {
        IpAddr::V4(own) => NextHops { v4: Some(own), v6, link_local: None },
        // The router has no network on an unnumbered link in which it could look another address up.
        IpAddr::V6(own) if own.is_unicast_link_local() => {
            NextHops { v4: router.next_hop4, v6: router.next_hop6, link_local: Some(own) }
        }
        IpAddr::V6(own) => NextHops { v4, v6: Some(own), link_local: None },
    }
}

/// The global addresses of the interface that has `local`. VIPs are deprecated addresses, the Go program's too.
async fn beside(local: SocketAddr) -> Result<Vec<IpAddr>, NetlinkError> {
    let query = RouteNetlinkMessage::GetAddress(AddressMessage::default());
    let answers = Requests::open()?.dump("list the addresses", query).await?;
    let all = answers.iter().filter_map(|answer| match answer {
        RouteNetlinkMessage::NewAddress(message) => {
            Some((&message.header, local_address(message)?))
        }
        _ => None,
    });
    let index = all.clone().find(|(_, address)| *address == local.ip()).map(|(it, _)| it.index);
    let unfit = AddressHeaderFlags::Deprecated
        | AddressHeaderFlags::Tentative
        | AddressHeaderFlags::Secondary;
    let fit = all.filter(|(it, _)| {
        Some(it.index) == index && it.scope == AddressScope::Universe && !it.flags.intersects(unfit)
    });
    Ok(fit.map(|(_, address)| address).collect())
}
