//! Selects a node's uplink interfaces from the settings and the routing table.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::{info, warn};

use crate::config::{Config, Router, RouterAddress, VipInterface, is_link_local, is_network};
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
    pub(super) first: String,
    /// In routed modes, `vip_interface` if it only holds addresses, like `lo`.
    pub(super) device: Option<String>,
    /// In routed modes, the default route's interface, through which replies may leave.
    pub(super) default_route: Option<String>,
}

pub(super) async fn find(manager: &Manager, links: &Links) -> anyhow::Result<Uplinks> {
    if !manager.mode.is_routed() {
        return Ok(Uplinks {
            first: arp_interface(manager, links).await?,
            device: None,
            default_route: None,
        });
    }
    let named = match manager.interface {
        Some(_) => Some(interface(manager, links).await?),
        None => None,
    };
    let index = default_route::interface().await?;
    let fit = || links.iter().filter(|(_, link)| carries_traffic(link));
    let by = |is_selected: &dyn Fn(&String, &Link) -> bool| {
        fit().find(|(name, link)| is_selected(name, link)).map(|(name, _)| name.clone())
    };
    let (bgp, default_route) = (manager.bgp.as_ref(), by(&|_, link| Some(link.index) == index));
    let source = bgp.and_then(|bgp| bgp.speaker.source_interface.as_ref());
    let routers = bgp.map(|bgp| &bgp.routers[..]).unwrap_or_default();
    let first = by(&|name, _| named.as_ref() == Some(name))
        .or_else(|| by(&|name, _| source == Some(name)))
        .or_else(|| default_route.clone())
        .or_else(|| by(&|name, link| routers.iter().any(|router| reaches(name, link, router))))
        .or_else(|| by(&|_, link| link.addresses.iter().any(is_network)))
        .context(
            "vip_interface: found no Ethernet interface that reaches a router; set it explicitly",
        )?;
    Ok(Uplinks { device: named.filter(|name| *name != first), first, default_route })
}

/// The interfaces that connect to BGP routers.
pub(super) fn router_interfaces<'a>(
    config: &'a Config,
    links: &'a Links,
) -> impl Iterator<Item = String> + 'a {
    let peerings = || config.routing.iter().flat_map(|routing| &routing.peerings);
    let leads = move |name: &String, link: &Link| {
        peerings().any(|it| {
            it.speaker.source_interface.as_ref() == Some(name) || reaches(name, link, &it.router)
        })
    };
    links
        .iter()
        .filter(move |(name, link)| carries_traffic(link) && leads(name, link))
        .map(|(name, _)| name.clone())
}

/// Whether a setting names a device that holds addresses and carries no packets.
pub(super) fn is_address_only_device(interface: &VipInterface, links: &Links) -> bool {
    matches!(interface, VipInterface::Named(name) if links.get(name).is_some_and(|link| !carries_traffic(link)))
}

pub(super) fn carries_traffic(link: &Link) -> bool {
    link.mac != Mac::default() && link.kind != "dummy"
}

fn reaches(name: &str, link: &Link, router: &Router) -> bool {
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

/// The interface on which to answer ARP. Go kube-vip accepts `lo`, since Linux answers for its addresses on every
/// link; it is replaced by the interface in the control-plane VIP's subnet, or else the default route's.
async fn arp_interface(manager: &Manager, links: &Links) -> anyhow::Result<String> {
    let named = interface(manager, links).await?;
    if !is_local_device(&named, links) {
        return Ok(named);
    }
    let fit = || links.iter().filter(|(_, link)| carries_traffic(link));
    let has_a_vip = |net: &ipnet::IpNet| {
        let mut vips = manager.control_plane.iter().flat_map(|plane| &plane.vips);
        is_network(net) && vips.any(|vip| net.contains(vip))
    };
    let index = default_route::interface().await?;
    let (name, _) = fit()
        .find(|(_, link)| link.addresses.iter().any(has_a_vip))
        .or_else(|| fit().find(|(_, link)| Some(link.index) == index))
        .with_context(|| {
            format!(
                "vip_interface: {named} is a loopback or dummy interface, and no Ethernet \
                 interface has the VIP's subnet or the default route; set it to the interface \
                 that faces the clients"
            )
        })?;
    warn!("vip_interface: {named} is a loopback or dummy interface; using {name} for VIPs");
    Ok(name.clone())
}

/// The interface that the settings name, else the default route's.
async fn interface(manager: &Manager, links: &Links) -> anyhow::Result<String> {
    if let Some(name) = &manager.interface {
        let name = preflight::primary_name(name, links).unwrap_or(name);
        ensure!(
            links.contains_key(name),
            "vip_interface: {}",
            preflight::missing_interface(name, links)
        );
        return Ok(name.clone());
    }
    let index = default_route::interface().await?;
    let found = links.iter().find(|(_, link)| Some(link.index) == index);
    let (name, _) = found.with_context(|| {
        let names: Vec<_> = links.keys().map(String::as_str).collect();
        let names = names.join(", ");
        format!("vip_interface: not set, and this host has no default route; choose one of {names}")
    })?;
    info!(interface = %name, "using the default route's interface for VIPs");
    Ok(name.clone())
}

/// Waits until the interface has an address in the family of each control-plane VIP. At boot the agent may start
/// before the network is configured.
pub(super) async fn wait_for_addresses(
    manager: &Manager,
    interface: &str,
    mut links: watch::Receiver<Links>,
) {
    let vips = manager.control_plane.iter().flat_map(|plane| &plane.vips);
    let versions: BTreeSet<bool> = vips.map(IpAddr::is_ipv4).collect();
    let is_ready = |links: &Links| {
        let own = links.get(interface).into_iter().flat_map(|link| &link.addresses);
        let own: BTreeSet<bool> = own
            .map(ipnet::IpNet::addr)
            .filter(|ip| !is_link_local(*ip))
            .map(|ip| ip.is_ipv4())
            .collect();
        !own.is_empty() && versions.is_subset(&own)
    };
    if is_ready(&links.borrow()) {
        return;
    }
    info!("waiting for {interface} (vip_interface) to have an address of its own");
    let _ = timeout(ADDRESS_TIMEOUT, links.wait_for(is_ready)).await;
}
