//! The configuration that the agent would start with, before it has contacted the API server.

use kube_vip_kubernetes::nodes::Nodes;

use super::control_plane::{self, Host};
use super::uplink;
use crate::config::{Config, is_network};
use crate::settings::Manager;
use crate::sources::links::Links;

pub(crate) async fn preview(manager: &Manager, links: &Links) -> anyhow::Result<Config> {
    let uplinks = uplink::find(manager, links).await?;
    let vips = manager.control_plane.as_ref().map_or(&[][..], |plane| &plane.vips);

    let mut addresses = Vec::new();
    if let Some(uplink) = links.get(&uplinks.first) {
        for address in &uplink.addresses {
            if is_network(address) && !vips.contains(&address.addr()) {
                addresses.push(address.addr());
            }
        }
    }

    let host = Host { interface: uplinks.first, addresses, device: uplinks.device };
    Ok(control_plane::config(manager, vips, &host, &Nodes::default())?)
}
