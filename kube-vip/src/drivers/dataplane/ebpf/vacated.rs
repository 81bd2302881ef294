//! Decides whether an exiting agent leaves anything that attracts traffic for its VIPs. If not, such traffic proves
//! that a successor runs on this host, and the data plane yields to it without waiting for timeouts.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use crate::config::is_network;
use crate::drivers::dataplane::sysctl::parameters::{IPV4, read};
use crate::plan::DataPlane;
use crate::view::Link;

/// `links` must have been read after the agent removed its addresses.
pub(crate) fn is_vacated(desired: &DataPlane, links: &BTreeMap<String, Link>) -> bool {
    let has_strict_arp = desired.uplinks.keys().all(|name| has_strict_arp(name));
    let uplinks = desired.uplinks.keys().filter_map(|name| links.get(name));
    let networks: Vec<_> =
        uplinks.flat_map(|link| &link.addresses).filter(|it| is_network(it)).collect();
    // kube-proxy in IPVS mode puts every Service's address on a dummy interface of every node.
    let is_answered = |interface: &String, address: IpAddr| {
        let vip = desired.vips.get(&address).filter(|vip| !vip.host_address);
        vip.is_some_and(|vip| !vip.routed || networks.iter().any(|it| it.contains(&address)))
            && (desired.uplinks.contains_key(interface) || address.is_ipv4() && !has_strict_arp)
    };
    let answers = |(name, link): (&String, &Link)| {
        link.addresses.iter().any(|address| is_answered(name, address.addr()))
    };
    desired.vips.values().all(|vip| vip.grant.is_none()) && !links.iter().any(answers)
}

/// Whether the kernel answers ARP on an interface only for that interface's addresses.
fn has_strict_arp(interface: &str) -> bool {
    let value = |name| read(&Path::new(IPV4).join(name).join("arp_ignore"))?.parse::<u8>().ok();
    matches!(value("all").max(value(interface)), Some(1 | 2))
}
