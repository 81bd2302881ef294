//! Plans the uplinks, which get the balancer and the egress program.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::features::wireguard;
use super::{Uplink, choose_hooks};
use crate::config::{Config, Forwarding, XdpMode};
use crate::view::{Link, Mac, View};

/// Bridge ports that get a program. With the reply devices they must fit into `DEVICES`.
const MAX_BRIDGE_PORTS: usize = 128;

pub const NOT_BALANCING: &str = "this host balances nothing, so XDP would gain nothing";

/// Plans how the eBPF programs attach to each uplink (XDP or TC), and the VIPs and bridge ports that they must know
/// there.
pub(super) fn plan(view: &View) -> BTreeMap<String, Uplink> {
    let config = &view.config;
    let names = config.interfaces().chain(wireguard::uplinks(view));
    let mut uplinks = choose_hooks(config.xdp_mode, names, &view.links);

    if !forwards_packets(view) {
        prefer_tc(&mut uplinks);
    }

    add_macvlan_vips(view, &mut uplinks);
    add_virtual_macs(config, &mut uplinks);
    if config.mirror.is_some() {
        require_tc(&mut uplinks, "XDP cannot copy packets for mirror_dest_interface");
    }
    if is_balancing(view) {
        add_bridge_ports(view, &mut uplinks);
    }
    uplinks
}

/// Whether this host balances any port itself, or expects to for new Services, rather than only announcing addresses.
fn forwards_packets(view: &View) -> bool {
    let of_services = view.ports.values().map(Arc::as_ref);
    let mut balancers = view.config.load_balancers.iter().chain(of_services);
    view.expects_services() || balancers.any(|balancer| balancer.forwarding != Forwarding::Bypass)
}

/// Plans TC instead of XDP for the uplinks whose hook is chosen automatically, on a host that forwards nothing.
fn prefer_tc(uplinks: &mut BTreeMap<String, Uplink>) {
    for uplink in uplinks.values_mut().filter(|uplink| uplink.xdp == XdpMode::Auto) {
        uplink.xdp = XdpMode::Tc;
        // An XDP program that an earlier agent has attached may stay, because some drivers, such as Intel's `ice`,
        // reset the link when it is detached.
        uplink.keeps_native = true;
        uplink.reason = Some(NOT_BALANCING.to_owned());
    }
}

/// Fills in `macvlan_vips` for each uplink that is a macvlan on another uplink: the VIPs that are configured on it.
fn add_macvlan_vips(view: &View, uplinks: &mut BTreeMap<String, Uplink>) {
    let config = &view.config;
    for (name, uplink) in uplinks {
        let link = &view.links[name];
        let is_macvlan_on_uplink =
            link.kind == "macvlan" && link.parent.is_some_and(|index| is_uplink_index(view, index));
        if !is_macvlan_on_uplink {
            continue;
        }

        let vips = config.vips.addresses().filter(|vip| config.interface_of(vip) == Some(name));
        uplink.macvlan_vips = vips.copied().collect();
    }
}

pub(super) fn is_balancing(view: &View) -> bool {
    !view.ports.is_empty() || !view.config.load_balancers.is_empty()
}

/// Fills in `ports` for each uplink that is a bridge and uses TC, up to [`MAX_BRIDGE_PORTS`] in all.
///
/// The load balancer's program runs on the bridge, which has the addresses and knows each host's port. The ports need a
/// program too, to keep `br_netfilter` from translating packets before they reach the bridge.
fn add_bridge_ports(view: &View, uplinks: &mut BTreeMap<String, Uplink>) {
    let mut bridges = BTreeMap::new();
    for (name, uplink) in uplinks {
        if uplink.xdp == XdpMode::Tc && view.links[name].kind == "bridge" {
            bridges.insert(uplink.index, uplink);
        }
    }

    let mut ports = Vec::new();
    for link in view.links.values() {
        let Some(bridge_index) = link.controller else { continue };
        if bridges.contains_key(&bridge_index) && !is_uplink_index(view, link.index) {
            ports.push((link, bridge_index));
        }
    }

    // The ports of containers and VMs sort last, so the limit drops them first.
    ports.sort_by_key(|(port, _)| {
        let is_guest = ["veth", "tun"].contains(&port.kind.as_str());
        (is_guest, port.index)
    });
    ports.truncate(MAX_BRIDGE_PORTS);

    for (port, bridge_index) in ports {
        if let Some(bridge) = bridges.get_mut(&bridge_index) {
            bridge.ports.push(port.index);
        }
    }
}

/// Records on each uplink its VIPs that have a MAC address of their own, as addresses leased by DHCP can.
///
/// Only the TC hook handles those, so all uplinks move to TC as soon as any Service asks for one. That happens on all
/// nodes, so that no failover changes the hook.
fn add_virtual_macs(config: &Config, uplinks: &mut BTreeMap<String, Uplink>) {
    let mut clients =
        config.network.dhcp.values().filter(|client| client.macvlan.is_some()).peekable();
    if clients.peek().is_none() {
        return;
    }

    require_tc(uplinks, "DHCP Services have their own MAC addresses, which need TC");
    for vip in clients.filter_map(|client| client.address) {
        if let Some(macvlan) = config.vips.macvlan(&vip)
            && let Some(uplink) = config.interface_of(&vip).and_then(|name| uplinks.get_mut(name))
        {
            uplink.virtual_macs.insert(vip, Mac(macvlan.mac));
        }
    }
}

/// Moves all uplinks that have an ingress hook to TC, even those on which an attached native XDP program could
/// otherwise have stayed.
///
/// Despite its name, the field `xdp` selects any ingress hook: XDP, TC or none.
fn require_tc(uplinks: &mut BTreeMap<String, Uplink>, reason: &str) {
    for uplink in uplinks.values_mut().filter(|uplink| uplink.xdp != XdpMode::None) {
        // With `keeps_native`, an earlier agent's XDP program may stay although the plan says TC. An uplink that could
        // not have used XDP anyway keeps its earlier reason.
        let might_use_xdp = uplink.xdp != XdpMode::Tc || uplink.keeps_native;
        if might_use_xdp {
            uplink.reason = Some(reason.to_owned());
        }
        uplink.xdp = XdpMode::Tc;
        uplink.keeps_native = false;
    }
}

/// Whether an interface index belongs to an uplink.
pub(super) fn is_uplink_index(view: &View, interface: u32) -> bool {
    view.uplinks().any(|link| link.index == interface)
}

/// The interface with this name or alternative name.
pub(super) fn find_link<'a>(view: &'a View, name: &String) -> Option<&'a Link> {
    view.links
        .get(name)
        .or_else(|| view.links.values().find(|link| link.other_names.contains(name)))
}
