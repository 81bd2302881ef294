//! The first uplink of a node.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::info;

use crate::config::is_link_local;
use crate::preflight;
use crate::settings::Manager;
use crate::source::default_route;
use crate::source::links::Links;

/// While a host starts, its interfaces get their addresses within this time.
const BOOT: Duration = Duration::from_secs(30);

/// The interface that the settings name, else the default route's.
pub(super) async fn interface(manager: &Manager, links: &Links) -> anyhow::Result<String> {
    if let Some(name) = &manager.interface {
        let name = preflight::first_name(name, links).unwrap_or(name);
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
        format!("vip_interface: missing, and this host has no default route; it has {names}")
    })?;
    info!("{name} has the default route: virtual IPs live there");
    Ok(name.clone())
}

/// Waits until the interface has an address of each IP version that the control plane's virtual IPs are of: while a
/// host starts they may come later than its agent.
pub(super) async fn addressed(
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
    let _ = timeout(BOOT, links.wait_for(is_ready)).await;
}
