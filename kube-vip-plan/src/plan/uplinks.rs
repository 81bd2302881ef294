//! Plans the uplinks, which get the balancer and the egress program.

use std::collections::{BTreeMap, BTreeSet};

use super::features::wireguard;
use super::{Uplink, choose_hooks};
use crate::config::{Config, XdpMode};
use crate::view::{Link, Mac, View};

/// Bridge ports that get a program. With the reply devices they must fit into `DEVICES`.
const MAX_BRIDGE_PORTS: usize = 128;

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
    if is_balancing(view) {
        add_bridge_ports(view, &mut uplinks);
    }
    uplinks
}

pub(super) fn is_balancing(view: &View) -> bool {
    !view.ports.is_empty() || !view.config.load_balancers.is_empty()
}

/// The balancer is on the bridge, which has the addresses and knows each host's port. A program on its ports keeps
/// `br_netfilter` from translating packets before they get there.
fn add_bridge_ports(view: &View, uplinks: &mut BTreeMap<String, Uplink>) {
    let is_bridge = |name: &String| view.links[name].kind == "bridge";
    let bridges = uplinks.iter_mut().filter(|(name, it)| it.xdp == XdpMode::Tc && is_bridge(name));
    let mut bridges: BTreeMap<_, _> = bridges.map(|(_, it)| (it.index, it)).collect();
    let ports = view.links.values().filter(|link| !is_uplink_index(view, link.index));
    let ports = ports.filter_map(|link| {
        let bridge = link.controller.filter(|index| bridges.contains_key(index))?;
        let is_guest = ["veth", "tun"].contains(&link.kind.as_str());
        Some((is_guest, link.index, bridge))
    });
    for (_, port, bridge) in ports.collect::<BTreeSet<_>>().into_iter().take(MAX_BRIDGE_PORTS) {
        bridges.entry(bridge).and_modify(|uplink| uplink.ports.push(port));
    }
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

/// Whether an interface index belongs to an uplink.
pub(super) fn is_uplink_index(view: &View, interface: u32) -> bool {
    let links = view.config.interfaces().filter_map(|name| view.links.get(name));
    links.into_iter().any(|link| link.index == interface)
}

/// The interface with this name or alternative name.
pub(super) fn find<'a>(view: &'a View, name: &String) -> Option<&'a Link> {
    view.links.get(name).or_else(|| view.links.values().find(|it| it.other_names.contains(name)))
}
