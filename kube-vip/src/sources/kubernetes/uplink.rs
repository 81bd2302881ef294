//! Selects a node's uplink interfaces from the settings and the routing table.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::{info, warn};

use super::addresses::has_family_of;
use crate::config::{Config, Router, RouterAddress, is_link_local, is_network};
use crate::linux::netlink::LOOPBACK;
use crate::settings::Manager;
use crate::sources::default_route;
use crate::sources::links::Links;
use crate::sources::preflight;
use crate::view::{Link, Mac};

/// How long to wait for an interface to get its addresses while the host boots.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(30);

/// The interfaces selected at startup.
pub(super) struct Uplinks {
    /// The main interface for VIP traffic.
    pub(super) main: String,
    /// In routed modes, `vip_interface` if it only holds addresses, like `lo`.
    pub(super) address_device: Option<String>,
    /// In routed modes, the default route's interface, through which replies may leave.
    pub(super) default_route: Option<String>,
}

/// Selects the uplinks, which are the interfaces that carry VIP traffic, from the settings or else from the routing
/// table.
///
/// In the result, `main` is the main uplink. `address_device` is set if `vip_interface` names another device, such as
/// `lo`, that only holds addresses.
pub(super) async fn find(manager: &Manager, links: &Links) -> anyhow::Result<Uplinks> {
    if !manager.mode.is_routed() {
        return Ok(Uplinks {
            main: arp_interface(manager, links).await?,
            address_device: None,
            default_route: None,
        });
    }

    // In routed modes, `vip_interface` may name a device such as `lo` that only holds the addresses. With a configured
    // name, the call below never falls back to the default route.
    let configured = match manager.interface {
        Some(_) => Some(configured_or_default_interface(manager, links).await?),
        None => None,
    };
    let default_route_index = default_route::interface().await?;
    let default_route_interface =
        find_ethernet(links, |_, link| Some(link.index) == default_route_index);

    let main = routed_interface(manager, links, configured.as_ref(), default_route_interface)
        .context(
            "vip_interface: found no Ethernet interface that reaches a router; set it explicitly",
        )?;
    Ok(Uplinks {
        main: main.clone(),
        address_device: configured.filter(|name| name != main),
        default_route: default_route_interface.cloned(),
    })
}

/// Chooses the main uplink when VIPs are announced by routes. Among the Ethernet interfaces, the order of preference is
/// the `configured` one (`vip_interface`), the BGP source interface, the default route's, one that is connected to a
/// BGP router, and any with a subnet.
fn routed_interface<'a>(
    manager: &Manager,
    links: &'a Links,
    configured: Option<&String>,
    default_route: Option<&'a String>,
) -> Option<&'a String> {
    let bgp = manager.bgp.as_ref();
    let source = bgp.and_then(|bgp| bgp.speaker.source_interface.as_ref());
    for candidate in [configured, source, default_route] {
        if let Some(name) = find_ethernet(links, |name, _| Some(name) == candidate) {
            return Some(name);
        }
    }

    let routers = bgp.map(|bgp| &bgp.routers[..]).unwrap_or_default();
    let towards_router = find_ethernet(links, |name, link| {
        routers.iter().any(|router| is_connected_to(name, link, router))
    });
    towards_router.or_else(|| find_ethernet(links, |_, link| link.addresses.iter().any(is_network)))
}

/// The first matching interface that carries traffic.
fn find_ethernet(links: &Links, matches: impl Fn(&String, &Link) -> bool) -> Option<&String> {
    let (name, _) =
        links.iter().find(|(name, link)| carries_traffic(link) && matches(name, link))?;
    Some(name)
}

/// The interfaces that connect to BGP routers.
pub(super) fn router_interfaces<'a>(
    config: &'a Config,
    links: &'a Links,
) -> impl Iterator<Item = String> + 'a {
    links
        .iter()
        .filter(|(name, link)| carries_traffic(link) && has_peering(config, name, link))
        .map(|(name, _)| name.clone())
}

/// Whether the interface `name` is the source of a BGP session, or has a BGP router on its link.
fn has_peering(config: &Config, name: &str, link: &Link) -> bool {
    let Some(routing) = &config.routing else { return false };

    routing.peerings.iter().any(|peering| {
        let is_source = peering.speaker.source_interface.as_deref() == Some(name);
        is_source || is_connected_to(name, link, &peering.router)
    })
}

/// Whether a setting names a device that holds addresses and carries no packets.
pub(super) fn is_address_only_device(name: &str, links: &Links) -> bool {
    links.get(name).is_some_and(|link| !carries_traffic(link))
}

/// Whether `link` is an Ethernet interface that can carry VIP traffic, unlike `lo` or a dummy device.
pub(super) fn carries_traffic(link: &Link) -> bool {
    // The MAC address is all zeros on `lo`, and on a link that has none.
    link.mac != Mac::default() && link.kind != "dummy"
}

/// Whether a BGP `router` is directly connected to the interface `name`: in one of its subnets, or unnumbered on it.
fn is_connected_to(name: &str, link: &Link, router: &Router) -> bool {
    match &router.address {
        RouterAddress::Numbered(address) => {
            link.addresses.iter().any(|net| is_network(net) && net.contains(address))
        }
        RouterAddress::Unnumbered(interface) => interface == name,
    }
}

/// Whether a setting names `lo` or a dummy.
pub(super) fn is_local_device(name: &str, links: &Links) -> bool {
    links.get(name).is_some_and(|link| link.index == LOOPBACK || link.kind == "dummy")
}

/// Returns the interface on which to answer ARP: `vip_interface`, or else the default route's.
///
/// Go kube-vip also accepts `lo` or a dummy, since Linux answers for their addresses on every link. Such a device is
/// replaced by the Ethernet interface in the control-plane VIP's subnet, or else by the default route's.
async fn arp_interface(manager: &Manager, links: &Links) -> anyhow::Result<String> {
    let requested = configured_or_default_interface(manager, links).await?;
    if !is_local_device(&requested, links) {
        return Ok(requested);
    }

    let default_route_index = default_route::interface().await?;
    let name = find_ethernet(links, |_, link| has_vip_subnet(manager, link))
        .or_else(|| find_ethernet(links, |_, link| Some(link.index) == default_route_index))
        .with_context(|| {
            format!(
                "vip_interface: {requested} is a loopback or dummy interface, and no Ethernet \
                 interface has the VIP's subnet or the default route; set it to the interface \
                 that faces the clients"
            )
        })?;

    warn!("vip_interface: {requested} is a loopback or dummy interface; using {name} for VIPs");
    Ok(name.clone())
}

fn has_vip_subnet(manager: &Manager, link: &Link) -> bool {
    let Some(plane) = &manager.control_plane else { return false };

    let mut subnets = link.addresses.iter().filter(|address| is_network(address));
    subnets.any(|subnet| plane.vips.iter().any(|vip| subnet.contains(vip)))
}

/// Returns the primary name of the interface that `vip_interface` names, or else the default route's interface. Fails
/// if there is no such interface.
async fn configured_or_default_interface(
    manager: &Manager,
    links: &Links,
) -> anyhow::Result<String> {
    if let Some(name) = &manager.interface {
        let name = preflight::primary_name(name, links).unwrap_or(name);
        ensure!(
            links.contains_key(name),
            "vip_interface: {}",
            preflight::missing_interface(name, links)
        );
        return Ok(name.clone());
    }

    let default_route_index = default_route::interface().await?;
    let found = links.iter().find(|(_, link)| Some(link.index) == default_route_index);
    let (name, _) = found.with_context(|| {
        let names: Vec<_> = links.keys().map(String::as_str).collect();
        let names = names.join(", ");
        format!("vip_interface: not set, and this host has no default route; choose one of {names}")
    })?;

    info!(interface = %name, "using the default route's interface for VIPs");
    Ok(name.clone())
}

/// Waits up to [`ADDRESS_TIMEOUT`] until `interface` has an address in the IP version of each control-plane VIP. At
/// boot the agent may start before the network is configured.
pub(super) async fn wait_for_addresses(
    manager: &Manager,
    interface: &str,
    mut links: watch::Receiver<Links>,
) {
    let vips = manager.control_plane.as_ref().map_or(&[][..], |plane| &plane.vips);
    if has_addresses_for(&links.borrow(), interface, vips) {
        return;
    }

    info!("waiting for {interface} (vip_interface) to have an address of its own");
    let ready = links.wait_for(|links| has_addresses_for(links, interface, vips));
    let _ = timeout(ADDRESS_TIMEOUT, ready).await;
}

/// Whether `interface` has an address other than a link-local one, and has such an address in the IP version of each of
/// `vips`.
fn has_addresses_for(links: &Links, interface: &str, vips: &[IpAddr]) -> bool {
    let Some(link) = links.get(interface) else { return false };

    let mut addresses: Vec<IpAddr> = link.addresses.iter().map(ipnet::IpNet::addr).collect();
    addresses.retain(|address| !is_link_local(*address));
    !addresses.is_empty() && vips.iter().all(|vip| has_family_of(&addresses, *vip))
}
