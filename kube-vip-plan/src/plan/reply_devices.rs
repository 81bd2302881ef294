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
const MAX_SIDE_DEVICES: usize = MAX_ROUTABLE;

/// Plans the reply devices: the interfaces other than uplinks through which a backend's reply may leave. They get the
/// egress program, which restores the VIP as the source.
///
/// Outside Kubernetes they can be side devices too, which also get the load balancer's ingress program, so that clients
/// behind them reach the VIPs.
pub(super) fn plan(view: &View) -> BTreeMap<String, Uplink> {
    let balances_on_reply_devices = balances_on_reply_devices(view);
    let mut devices = select_devices(view);
    // The lowest indices are the oldest devices.
    devices.sort_by_key(|(_, link)| link.index);

    let mut planned = BTreeMap::new();
    for (name, link) in devices {
        // The type `Uplink` describes any interface that gets programs.
        let mut device = reply_device(link);
        // Only the oldest devices get the ingress program. A member of a bridge or bond gets none, because its packets
        // go on to that device.
        let is_side_device = balances_on_reply_devices
            && planned.len() < MAX_SIDE_DEVICES
            && !is_bridge_or_bond_member(view, link);
        if is_side_device {
            // Attach the ingress program at TC. The field `xdp` selects the hook, whether or not that is XDP.
            device.xdp = XdpMode::Tc;
        }
        planned.insert(name.clone(), device);
    }
    planned
}

/// Whether every interface that a route could send a reply through needs the egress program. That is so if this host
/// balances with eBPF, unless the user has turned the automatic selection off. With nftables no program is needed,
/// because conntrack translates replies on all interfaces.
fn must_include_routable_devices(view: &View) -> bool {
    let selects_automatically = view.config.reply_devices.by_kind;
    selects_automatically && view.uses_ebpf() && uplinks::is_balancing(view)
}

/// Whether interfaces other than the uplinks also get the load balancer's ingress program, so that clients behind them
/// reach the VIPs. That is done only outside Kubernetes, where the host is configured by a file.
fn balances_on_reply_devices(view: &View) -> bool {
    // `xdpMode: none` turns the ingress program off at every hook, including TC.
    let has_ingress_program = view.config.xdp_mode != XdpMode::None;
    must_include_routable_devices(view) && view.is_plain_host() && has_ingress_program
}

/// Selects the interfaces, other than uplinks, through which a backend's reply may leave: those that the user has
/// named, overlays, and a limited number of others that may lead to clients or containers.
fn select_devices(view: &View) -> Vec<(&String, &Link)> {
    let rules = &view.config.reply_devices;
    let own_wireguard_group = LinkGroups::of(&view.config.instance).wireguard();
    let includes_routable = must_include_routable_devices(view);
    let includes_containers = balances_on_reply_devices(view);

    let mut selected = Vec::new();
    let mut candidates = Vec::new();
    for (name, link) in &view.links {
        // The eBPF programs can parse Ethernet frames and bare IP packets. Some devices, such as the loopback, count as
        // neither. The agent's own WireGuard devices are skipped, because they are planned as uplinks.
        let has_mac_address = link.mac != Mac::default();
        let carries_bare_ip = link.lacks_ethernet;
        let has_known_framing = has_mac_address || carries_bare_ip;
        if !has_known_framing || link.group == own_wireguard_group || view.is_uplink(name) {
            continue;
        }

        let matches_user_pattern = rules.name(name);
        let selects_automatically = rules.by_kind;
        let is_selected_overlay = selects_automatically && OVERLAYS.contains(&link.kind.as_str());
        if matches_user_pattern || is_selected_overlay {
            selected.push((name, link));
        } else if (includes_routable && is_routable(view, name, link))
            || (includes_containers && leads_to_containers(view, name, link))
        {
            candidates.push((name, link));
        }
    }

    // The lowest indices are the oldest devices, which include the host's network cards.
    candidates.sort_by_key(|(_, link)| link.index);
    candidates.truncate(MAX_ROUTABLE);
    selected.extend(candidates);
    selected
}

/// Whether an interface that carries replies is a "side device": one that also gets the load balancer's ingress
/// program, so that clients behind it reach the VIPs. The driver attaches that program only if there are frontends, and
/// no uplink uses XDP.
pub fn is_side_device(reply_device: &Uplink) -> bool {
    // The field `xdp` holds the ingress hook, which is either TC or none on these interfaces.
    reply_device.xdp == XdpMode::Tc
}

fn reply_device(link: &Link) -> Uplink {
    let Link { index, mac, lacks_ethernet, .. } = *link;
    Uplink { index, mac, xdp: XdpMode::None, lacks_ethernet, ..Uplink::default() }
}

/// Whether replies to a client can be routed out of this device without passing an uplink. That excludes devices that
/// stay within the host or lead to Pods, the target of traffic mirroring, ports of another device, and devices stacked
/// on an uplink.
fn is_routable(view: &View, name: &str, link: &Link) -> bool {
    let is_mirror = view.config.mirror.as_ref().is_some_and(|mirror| mirror.target == name);
    let is_local = LOCAL.contains(&link.kind.as_str()) || leads_to_pod(name, link);
    if !link.up || is_local || is_mirror {
        return false;
    }

    !is_bridge_or_bond_member(view, link)
        && !is_above_uplink(view, link)
        && !is_pod_bridge(view, link)
}

fn leads_to_containers(view: &View, name: &str, link: &Link) -> bool {
    link.up
        && !is_bridge_or_bond_member(view, link)
        && (leads_to_pod(name, link) || is_pod_bridge(view, link))
}

/// Whether the link is a port of another device, such as a bond or a bridge. A VRF does not count: it only gives its
/// members a routing table of their own.
fn is_bridge_or_bond_member(view: &View, link: &Link) -> bool {
    view.links.values().any(|other| link.controller == Some(other.index) && other.kind != "vrf")
}

/// Whether the link is stacked on an uplink, so that its packets pass the uplink's egress program anyway.
fn is_above_uplink(view: &View, link: &Link) -> bool {
    // A tunnel can be stacked on an uplink too, but does not count: the uplink sees its packets only encapsulated.
    ["vlan", "macvlan", "ipvlan"].contains(&link.kind.as_str())
        && view.uplinks().any(|uplink| is_above(link, uplink, &view.links))
}

pub(super) fn is_pod_bridge(view: &View, link: &Link) -> bool {
    let mut ports = view.links.iter().filter(|(_, port)| port.controller == Some(link.index));
    link.kind == "bridge" && ports.all(|(name, port)| leads_to_pod(name, port))
}

/// Whether the link is the host's end of a Pod's or container's interface.
///
/// If the agent itself runs in a container, its own network interfaces are veths too. Those are told apart by a name
/// like `eth0`, or by an address with a subnet. A link-local address does not count.
fn leads_to_pod(name: &str, link: &Link) -> bool {
    let mut subnets = link.addresses.iter().filter(|net| net.prefix_len() < net.max_prefix_len());
    let has_routable_subnet = subnets.any(|subnet| !is_link_local(subnet.addr()));
    POD_LINKS.contains(&link.kind.as_str()) && !name.starts_with("eth") && !has_routable_subnet
}
