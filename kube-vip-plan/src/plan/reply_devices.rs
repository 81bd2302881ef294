//! Plans the devices other than uplinks through which a backend's reply can leave.
//!
//! They are chosen by what they are, not by the current routes, so that no reply escapes while a route or a policy
//! rule changes.
//!
//! On a plain host they are also **side devices**: clients behind them reach the VIPs that this host holds, as they
//! would reach a proxy's socket.

use std::collections::BTreeMap;

use super::hooks::is_above;
use super::{Uplink, uplinks};
use crate::config::{LinkGroups, XdpMode, is_link_local};
use crate::view::{Link, Mac, View};

/// Link types used by overlay networks.
const OVERLAYS: [&str; 4] = ["vxlan", "geneve", "ipip", "wireguard"];

/// Link types that send nothing to another host.
const LOCAL: [&str; 4] = ["dummy", "ifb", "nlmon", "vrf"];

/// Link types with which network plugins connect each Pod.
const POD_LINKS: [&str; 2] = ["veth", "netkit"];

/// A VPN server may have thousands of devices. The oldest ones include the host's cards.
const MAX_ROUTABLE: usize = 64;

/// Selects the devices that replies may leave through: named ones, overlays, and a limited number of routable ones.
pub(super) fn plan(view: &View) -> BTreeMap<String, Uplink> {
    let has_side_devices = has_side_devices(view);
    let mut devices = select(view);
    devices.sort_by_key(|(_, link)| link.index);

    let mut planned = BTreeMap::new();
    for (name, link) in devices {
        let mut device = reply_device(link);
        // A side device also gets the balancer, so that the clients behind it reach the VIPs.
        let is_side_device =
            has_side_devices && planned.len() < MAX_ROUTABLE && !is_port(view, link);
        if is_side_device {
            device.xdp = XdpMode::Tc;
        }
        planned.insert(name.clone(), device);
    }
    planned
}

/// Whether devices that a route can lead through need translation. Without eBPF, conntrack does that on every device.
fn needs_routable(view: &View) -> bool {
    view.config.reply_devices.by_kind && view.forwards.is_none() && uplinks::is_balancing(view)
}

/// Whether reply devices also get the balancer, so that clients behind them reach the VIPs.
fn has_side_devices(view: &View) -> bool {
    needs_routable(view) && view.is_plain_host() && view.config.xdp_mode != XdpMode::None
}

/// The links, with their names, that become reply devices.
fn select(view: &View) -> Vec<(&String, &Link)> {
    let rules = &view.config.reply_devices;
    let tunnel_group = LinkGroups::of(&view.config.instance).wireguard();
    let needs_routable = needs_routable(view);
    let has_side_devices = has_side_devices(view);

    let mut devices = Vec::new();
    let mut routable = Vec::new();
    for (name, link) in &view.links {
        let has_known_framing = link.mac != Mac::default() || link.lacks_ethernet;
        if !has_known_framing || link.group == tunnel_group || view.is_uplink(name) {
            continue;
        }

        let is_overlay = OVERLAYS.contains(&link.kind.as_str());
        if rules.name(name) || (rules.by_kind && is_overlay) {
            devices.push((name, link));
            continue;
        }

        let may_carry_replies = (needs_routable && is_routable(view, name, link))
            || (has_side_devices && leads_to_containers(view, name, link));
        if may_carry_replies {
            routable.push((name, link));
        }
    }

    // The lowest indices are the oldest devices, which include the host's cards.
    routable.sort_by_key(|(_, link)| link.index);
    routable.truncate(MAX_ROUTABLE);
    devices.extend(routable);
    devices
}

/// Whether a reply device gets the balancer too, provided that the uplinks use TC.
#[doc(hidden)]
pub fn is_side_device(reply_device: &Uplink) -> bool {
    reply_device.xdp == XdpMode::Tc
}

fn reply_device(link: &Link) -> Uplink {
    let Link { index, mac, lacks_ethernet, .. } = *link;
    Uplink { index, mac, xdp: XdpMode::None, lacks_ethernet, ..Uplink::default() }
}

/// Whether a route can lead through the device to a client, without passing an uplink.
fn is_routable(view: &View, name: &str, link: &Link) -> bool {
    let is_mirror = view.config.mirror.as_ref().is_some_and(|mirror| mirror.target == name);
    let is_local = LOCAL.contains(&link.kind.as_str()) || leads_to_pod(name, link);
    if !link.up || is_local || is_mirror {
        return false;
    }

    !is_port(view, link) && !is_above_uplink(view, link) && !is_pod_bridge(view, link)
}

fn leads_to_containers(view: &View, name: &str, link: &Link) -> bool {
    link.up && !is_port(view, link) && (leads_to_pod(name, link) || is_pod_bridge(view, link))
}

/// Whether the link is a port of another device, such as a bond or a bridge.
fn is_port(view: &View, link: &Link) -> bool {
    view.links.values().any(|other| link.controller == Some(other.index) && other.kind != "vrf")
}

fn is_above_uplink(view: &View, link: &Link) -> bool {
    // A tunnel has a parent too, but hides the reply from it.
    ["vlan", "macvlan", "ipvlan"].contains(&link.kind.as_str())
        && view.uplinks().any(|uplink| is_above(link, uplink, &view.links))
}

pub(super) fn is_pod_bridge(view: &View, link: &Link) -> bool {
    let mut ports = view.links.iter().filter(|(_, port)| port.controller == Some(link.index));
    link.kind == "bridge" && ports.all(|(name, port)| leads_to_pod(name, port))
}

/// A container's own cards are veths too, but have a subnet or a card's name.
fn leads_to_pod(name: &str, link: &Link) -> bool {
    let mut networks = link.addresses.iter().filter(|net| net.prefix_len() < net.max_prefix_len());
    POD_LINKS.contains(&link.kind.as_str())
        && !name.starts_with("eth")
        && networks.all(|network| is_link_local(network.addr()))
}
