//! Plans the interfaces that eBPF programs attach to: uplinks and reply devices.
//!
//! A bridge's program is on the bridge, not on its ports: the bridge has the addresses and knows each host's port.
//! Reply devices are chosen by kind or name, because choosing by routes would select every interface of a router.

use std::collections::BTreeMap;

use kube_vip_common::device::Mirror;

use super::{Uplink, choose_hooks, network, wireguard};
use crate::config::{Config, LinkGroups, XdpMode};
use crate::view::{Link, Mac, View};

/// Link types used by overlay networks.
const OVERLAYS: [&str; 4] = ["vxlan", "geneve", "ipip", "wireguard"];

pub(super) fn plan(view: &View) -> BTreeMap<String, Uplink> {
    let config = &view.config;
    let names = config.interfaces().chain(wireguard::uplinks(view));
    let mut uplinks = choose_hooks(config.xdp_mode, names, &view.links);
    let is_stacked_macvlan = |link: &Link| {
        link.kind == "macvlan" && link.parent.is_some_and(|it| is_uplink_index(view, it))
    };
    for (name, uplink) in
        uplinks.iter_mut().filter(|(name, _)| is_stacked_macvlan(&view.links[*name]))
    {
        let vips = config.vips.addresses().filter(|vip| config.interface_of(vip) == Some(name));
        uplink.macvlan_vips = vips.copied().collect();
    }
    add_virtual_macs(config, &mut uplinks);
    if config.mirror.is_some() {
        require_tc(&mut uplinks, "XDP cannot copy packets for mirror_dest_interface");
    }
    uplinks
}

/// Only TC handles virtual MACs. All nodes use it from the first request, so no failover changes the hook.
fn add_virtual_macs(config: &Config, uplinks: &mut BTreeMap<String, Uplink>) {
    let clients = || config.network.dhcp.values().filter(|client| client.macvlan.is_some());
    if clients().next().is_none() {
        return;
    }
    require_tc(uplinks, "DHCP Services have their own MAC addresses, which need TC");
    for vip in clients().filter_map(|client| client.address) {
        if let Some(macvlan) = config.vips.macvlan(&vip)
            && let Some(uplink) = config.interface_of(&vip).and_then(|name| uplinks.get_mut(name))
        {
            uplink.virtual_macs.insert(vip, Mac(macvlan.mac));
        }
    }
}

fn require_tc(uplinks: &mut BTreeMap<String, Uplink>, reason: &str) {
    for uplink in uplinks.values_mut().filter(|it| it.xdp != XdpMode::None) {
        if uplink.xdp != XdpMode::Tc || uplink.keeps_native {
            uplink.reason = Some(reason.to_owned());
        }
        (uplink.xdp, uplink.keeps_native) = (XdpMode::Tc, false);
    }
}

pub(super) fn mirror(view: &View) -> Option<Mirror> {
    let (names, index) =
        (view.config.mirror.as_ref()?, |name| Some(network::find(view, name)?.index));
    Some(Mirror { source: index(&names.source)?, target: index(&names.target)? })
}

/// Whether an interface index belongs to an uplink.
pub(super) fn is_uplink_index(view: &View, interface: u32) -> bool {
    let links = view.config.interfaces().filter_map(|name| view.links.get(name));
    links.into_iter().any(|link| link.index == interface)
}

/// The devices that carry replies to other hosts' Pods instead of the uplinks.
pub(super) fn reply_devices(view: &View) -> BTreeMap<String, Uplink> {
    let config = &view.config;
    let tunnels = LinkGroups::of(&config.instance).wireguard();
    let wanted = |(name, link): &(&String, &Link)| {
        let readable = link.mac != Mac::default() || link.lacks_ethernet;
        let by_kind = config.reply_devices.by_kind && OVERLAYS.contains(&link.kind.as_str());
        let named = config.reply_devices.name(name) || by_kind;
        let is_tunnel = link.group == tunnels;
        readable && named && !is_tunnel && config.interfaces().all(|uplink| uplink != *name)
    };
    let devices = view.links.iter().filter(wanted);
    devices
        .map(|(name, link)| {
            let Link { index, mac, lacks_ethernet, .. } = *link;
            (
                name.clone(),
                Uplink { index, mac, xdp: XdpMode::None, lacks_ethernet, ..Uplink::default() },
            )
        })
        .collect()
}
