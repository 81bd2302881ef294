//! Checks links, mounts, sysctls and other programs' hooks.

use std::net::IpAddr;

use ipnet::IpNet;

use super::Subject;
use crate::config::{Config, LocalClients, is_network};
use crate::drivers::dataplane::can_pin;
use crate::drivers::dataplane::ebpf::cgroup::root;
use crate::drivers::dataplane::ebpf::pins::{Pins, TCX_INGRESS};
use crate::drivers::dataplane::ebpf::sys::tcx_programs;
use crate::linux::capabilities::missing_for_ebpf;
use crate::linux::reverse_path;
use crate::linux::{netlink, offloads, tc_filters};
use crate::status::links;
use crate::status::{Code, Condition, HOST, Severity, XdpMode};
use crate::view::Link;

/// The device to which kube-proxy in IPVS mode adds the addresses of all Services.
const IPVS_DEVICE: &str = "kube-ipvs0";

/// Checks the links, sysctls, mounts and offloads of this host. The checks that matter only to the eBPF data plane are
/// skipped if this process lacks the capabilities for it.
pub(super) fn settings(subject: &Subject) -> Vec<Condition> {
    let config = &subject.config;
    let may_use_ebpf = missing_for_ebpf().is_none();

    let mut found = links::conditions(config, &subject.links);
    found.extend(strict_reverse_path_filters(config));
    if may_use_ebpf {
        found.extend(missing_mounts(config));
    }

    found.extend(missing_strict_arp(subject));
    found.extend(config.vips.addresses().filter_map(|vip| outside_network(subject, *vip)));
    if may_use_ebpf {
        found.extend(fraglist_gro(subject));
        found.extend(bridge_vlan_netfilter(subject));
    }
    found
}

/// A finding for each of the agent's interfaces that has a strict `rp_filter`.
fn strict_reverse_path_filters(config: &Config) -> Vec<Condition> {
    let mut found = Vec::new();
    for name in reverse_path::strict(config.interfaces()) {
        found.push(Code::StrictReversePath.condition(
            name,
            format!(
                "{name} has a strict rp_filter, which drops clients whose route uses another device"
            ),
            format!("sysctl -w net/ipv4/conf/{name}/rp_filter=2"),
        ));
    }
    found
}

/// A finding for each file system that the eBPF data plane lacks: bpffs for pinning, and cgroup2 for balancing local
/// clients.
fn missing_mounts(config: &Config) -> Vec<Condition> {
    let mut found = Vec::new();
    if !can_pin() {
        found.push(Code::NoBpfFileSystem.condition(
            HOST,
            "/sys/fs/bpf is not a bpffs, so a restart ends connections, and `explain` and `capture` do not work",
            "mount -t bpf -o mode=0700 bpf /sys/fs/bpf; a container needs it as a hostPath",
        ));
    }

    if config.local_clients != LocalClients::None
        && let Err(error) = root::find(config.cgroup_root.as_deref())
    {
        found.push(Code::NoCgroup.condition(
            HOST,
            format!("local clients go through the owner: {error}"),
            "mount the host's /sys/fs/cgroup at /host/cgroup",
        ));
    }
    found
}

/// The finding for a VIP outside the subnets of its interface. No client sends ARP or NDP requests for such an address,
/// unless the router has a route for it.
///
/// There is no finding if the VIP is routed, has a macvlan device or routes of its own, or lies in a subnet that the
/// configuration declares.
pub(super) fn outside_network(subject: &Subject, address: IpAddr) -> Option<Condition> {
    let Subject { config, links, .. } = subject;
    let vip = config.vips.get(&address)?;
    if vip.is_routed() || vip.macvlan.is_some() || config.routes_of(&address).is_some() {
        return None;
    }

    let interface = config.interface_of(&address)?;
    let subnets = subnets_of_same_family(links.get(interface)?, address);
    if subnets.is_empty() {
        return None;
    }

    let mut known_subnets = subnets.iter().chain(&config.features.host.subnets);
    if known_subnets.any(|subnet| subnet.contains(&address)) {
        return None;
    }

    let listed: Vec<_> = subnets.iter().map(ToString::to_string).collect();
    Some(Code::AddressOffNetwork.condition(
        address,
        format!("{address} is outside the networks of {interface} ({})", listed.join(", ")),
        "choose an address from those, or give the router a route for it to this link",
    ))
}

/// The subnets of `link` in the IP family of `address`. Single addresses, loopback and link-local ones do not count.
fn subnets_of_same_family(link: &Link, address: IpAddr) -> Vec<IpNet> {
    let mut subnets = Vec::new();
    for prefix in &link.addresses {
        if is_network(prefix) && prefix.addr().is_ipv4() == address.is_ipv4() {
            subnets.push(prefix.trunc());
        }
    }
    subnets
}

/// A finding for each of the agent's interfaces, or a device below one, that merges UDP datagrams with fraglist GRO.
/// Each merged datagram keeps its own headers, and the eBPF program sees only the first.
fn fraglist_gro(subject: &Subject) -> Vec<Condition> {
    let devices = subject.config.interfaces().flat_map(|name| offloads::with_lower_devices(name));
    let merging = devices.filter(|name| offloads::is_on(name, "rx-gro-list").unwrap_or(false));

    let mut found = Vec::new();
    for name in merging {
        found.push(Code::UdpCoalescing.condition(
            &name,
            format!("{name} has rx-gro-list on, so bursts of UDP for another host lose datagrams"),
            format!("ethtool -K {name} rx-gro-list off"),
        ));
    }
    found
}

/// The finding for an agent whose interface is a bridge, on a host that passes VLAN-tagged bridged frames through
/// netfilter. The eBPF program on a bridge's ports relies on `br_netfilter` skipping tagged frames.
fn bridge_vlan_netfilter(subject: &Subject) -> Option<Condition> {
    let (name, ..) = uplinks(subject).find(|(_, link, _)| link.kind == "bridge")?;
    let filters_tagged_frames =
        std::fs::read_to_string("/proc/sys/net/bridge/bridge-nf-filter-vlan-tagged").ok()?;
    if filters_tagged_frames.trim() == "0" {
        return None;
    }

    Some(Code::BridgeNetfilter.condition(
        name,
        format!("netfilter can translate packets on the bridge {name} before they are balanced"),
        "sysctl -w net.bridge.bridge-nf-filter-vlan-tagged=0",
    ))
}

/// The finding for kube-proxy in IPVS mode without `strictARP`. It assigns each Service's VIP to a device on every
/// node, so all of them would answer ARP for it.
fn missing_strict_arp(subject: &Subject) -> Option<Condition> {
    let (manager, _) = subject.kubernetes.as_ref()?;
    let shares_arp_with_ipvs = manager.services.is_some()
        && !manager.mode.is_routed()
        && subject.links.contains_key(IPVS_DEVICE);

    // `strictARP` sets `arp_ignore` for all devices. The agent sets it for its own interface, but only while it runs.
    let arp_ignore = std::fs::read_to_string("/proc/sys/net/ipv4/conf/all/arp_ignore").ok()?;
    let is_strict = arp_ignore.trim() != "0";
    if !shares_arp_with_ipvs || is_strict {
        return None;
    }

    Some(Code::StrictArpOff.condition(
        HOST,
        format!("{IPVS_DEVICE} exists and arp_ignore is 0, so nodes without an agent answer ARP for every VIP"),
        "kubectl -n kube-system edit configmap kube-proxy; set ipvs.strictARP to true and restart kube-proxy",
    ))
}

/// The uplinks that exist, each with the hook that the agent uses.
fn uplinks(subject: &Subject) -> impl Iterator<Item = (&String, &Link, XdpMode)> {
    let attached = subject.running.as_ref().map_or(&[][..], |running| &running.uplinks);
    subject.config.interfaces().filter_map(move |name| {
        let uplink = attached.iter().find(|uplink| uplink.name == *name);
        let hook = uplink.map_or(XdpMode::None, |uplink| uplink.xdp);
        Some((name, subject.links.get(name)?, hook))
    })
}

/// A finding for each uplink on which an XDP program of other software is attached.
pub(super) async fn foreign_xdp(subject: &Subject) -> anyhow::Result<Vec<Condition>> {
    let ifindexes_with_xdp = netlink::links_with_xdp().await?;

    let mut found = Vec::new();
    for (name, link, agents_xdp_mode) in uplinks(subject) {
        // The program is kube-vip's if the running agent reports that it uses XDP here, or if an agent has pinned an
        // XDP link.
        let is_ours = matches!(agents_xdp_mode, XdpMode::Native | XdpMode::Generic)
            || Pins::has_xdp_link(link.index);
        if ifindexes_with_xdp.contains(&link.index) && !is_ours {
            found.push(Code::ForeignProgram.condition(
                name,
                format!("another XDP program on {name} sees packets before kube-vip"),
                format!("if it drops them, stop its owner: bpftool net show dev {name}"),
            ));
        }
    }
    Ok(found)
}

/// Notes the uplinks at whose ingress other programs run, as clsact filters or through TCX.
pub(super) fn foreign_tc(subject: &Subject) -> anyhow::Result<Vec<Condition>> {
    let mut found = Vec::new();
    for (name, link, hook) in uplinks(subject) {
        let foreign = count_foreign_tc_programs(link.index, hook)?;
        if foreign > 0 {
            let condition = Code::ForeignProgram.condition(
                name,
                format!("other TC ingress programs on {name} ({foreign}) see balanced packets with the backend's address"),
                format!("normal with an eBPF network plugin; otherwise: bpftool net show dev {name}"),
            );
            found.push(condition.with_severity(Severity::Note));
        }
    }
    Ok(found)
}

/// Counts the clsact filters and TCX programs of others at the ingress of an uplink on which the agent uses `hook`.
fn count_foreign_tc_programs(ifindex: u32, hook: XdpMode) -> anyhow::Result<usize> {
    let is_ingress = true;
    let filters = tc_filters::list(ifindex, is_ingress)?;
    let foreign_filters = filters.iter().filter(|filter| !filter.is_kube_vip).count();

    let mut own_tcx_links = Pins::attached_programs(TCX_INGRESS, ifindex).len();
    // Without bpffs, the agent's own link is not pinned.
    if own_tcx_links == 0 && hook == XdpMode::Tc {
        own_tcx_links = 1;
    }

    // Kernels before 6.6 have no TCX.
    let all_tcx_links = tcx_programs(ifindex, is_ingress).unwrap_or_default().len();
    Ok(foreign_filters + all_tcx_links.saturating_sub(own_tcx_links))
}
