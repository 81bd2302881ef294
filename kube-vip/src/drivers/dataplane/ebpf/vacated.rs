//! Decides whether an exiting agent leaves anything that attracts traffic for its VIPs. If not, such traffic proves
//! that a successor runs on this host, and the data plane yields to it without waiting for timeouts.

use std::collections::BTreeMap;
use std::path::Path;

use ipnet::IpNet;

use crate::config::is_network;
use crate::drivers::dataplane::sysctl::parameters::{IPV4, read};
use crate::plan::DataPlane;
use crate::view::Link;

/// Whether clients may still send a VIP's traffic to this host: either the election has granted it a VIP, or its kernel
/// would answer ARP or neighbour discovery for one on an uplink. `links` must have been read after the agent removed
/// its addresses.
pub(crate) fn attracts_traffic(desired: &DataPlane, links: &BTreeMap<String, Link>) -> bool {
    if desired.vips.values().any(|vip| vip.grant.is_some()) {
        return true;
    }

    let has_strict_arp = desired.uplinks.keys().all(|name| has_strict_arp(name));
    let uplink_subnets = uplink_subnets(desired, links);

    for (name, link) in links {
        for assigned in &link.addresses {
            let address = assigned.addr();
            let Some(vip) = desired.vips.get(&address) else { continue };
            // The host's own addresses are listed among the VIPs if they have frontends, but they never move.
            if vip.host_address {
                continue;
            }

            // Clients look for a routed VIP on the link only if it lies in the subnet of an uplink.
            let is_on_link =
                !vip.routed || uplink_subnets.iter().any(|subnet| subnet.contains(&address));
            // Without strict ARP, the kernel answers on an uplink for the IPv4 addresses of all interfaces. That
            // includes the dummy interface on which kube-proxy in IPVS mode puts every Service's address.
            let is_answered =
                desired.uplinks.contains_key(name) || (address.is_ipv4() && !has_strict_arp);
            if is_on_link && is_answered {
                return true;
            }
        }
    }
    false
}

/// The subnets of the uplinks' addresses. Single addresses, and loopback and link-local ones, are left out.
fn uplink_subnets<'a>(desired: &DataPlane, links: &'a BTreeMap<String, Link>) -> Vec<&'a IpNet> {
    let mut subnets = Vec::new();
    for uplink in desired.uplinks.keys().filter_map(|name| links.get(name)) {
        subnets.extend(uplink.addresses.iter().filter(|address| is_network(address)));
    }
    subnets
}

/// Whether the kernel answers ARP on an interface only for that interface's addresses.
fn has_strict_arp(interface: &str) -> bool {
    // The kernel uses the higher of the global and the interface's `arp_ignore`. With 1 or 2, it answers only for the
    // addresses of the receiving interface.
    let effective_arp_ignore = arp_ignore("all").max(arp_ignore(interface));
    matches!(effective_arp_ignore, Some(1 | 2))
}

fn arp_ignore(interface: &str) -> Option<u8> {
    let path = Path::new(IPV4).join(interface).join("arp_ignore");
    read(&path)?.parse().ok()
}
