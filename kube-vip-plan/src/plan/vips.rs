//! Plans the data plane state of VIPs and load-balanced host addresses.

use std::net::IpAddr;

use kube_vip_base::{CowMap, Symbol};

use super::features::sublinks;
use super::{Grant, Vip, routes};
use crate::config::{Election, Owner, is_link_local};
use crate::view::{Link, View, VipRole};

pub(super) fn plan(view: &View) -> Vips {
    let config = &view.config;
    let own_id = Symbol::from(&config.local_peer.id);
    let mut own: Vec<_> = own_addresses(view).collect();
    own.sort_unstable();
    let virtual_ips = config.vips.addresses().map(|address| {
        let from = own.partition_point(|(own, _)| own < address);
        let here = own[from..].iter().take_while(|(own, _)| own == address);
        (*address, vip(view, own_id, address, here.map(|(_, link)| *link)))
    });
    let host = |held: bool| {
        // A host always owns its own addresses.
        let owner = held.then_some(own_id);
        Vip { host_address: true, held, owner, ..Vip::default() }
    };
    let mut hosts = Vec::new();
    if config.load_balancers.iter().any(|balancer| !balancer.bind_to_vip) {
        hosts.extend(super::nodes::remote_addresses(config).map(|address| (address, host(false))));
        hosts.extend(host_addresses(view).map(|address| (address, host(true))));
    }
    // For duplicate addresses, the last entry wins.
    hosts.into_iter().chain(virtual_ips).collect()
}

/// Plans one address; `None` if it is not a VIP.
pub(super) fn of(view: &View, address: &IpAddr) -> Option<Vip> {
    let config = &view.config;
    let own_id = Symbol::from(&config.local_peer.id);
    let here = own_addresses(view).filter(|(own, _)| own == address).map(|(_, link)| link);
    config.vips.contains(address).then(|| vip(view, own_id, address, here))
}

/// `here` yields the indices of the interfaces that have the address.
fn vip(view: &View, own_id: Symbol, address: &IpAddr, here: impl Iterator<Item = u32>) -> Vip {
    let config = &view.config;
    let role = view.standings.get(address);
    let macvlan = config.vips.macvlan(address);
    let has_virtual_mac = macvlan.is_some();
    let (grant, owner) = match role {
        Some(VipRole::Owner { .. }) if macvlan.is_some_and(|it| !sublinks::is_up(view, it)) => {
            (None, None)
        }
        Some(VipRole::Owner { .. }) if !config.may_own(address) => (None, None),
        // A host without the VIP's interface cannot own it.
        Some(VipRole::Owner { .. }) if config.interface_of(address).is_none() => (None, None),
        Some(VipRole::Owner { epoch }) => (Some(Grant { epoch: *epoch }), Some(own_id)),
        Some(VipRole::Follower { owner }) => (None, *owner),
        None => (None, None),
    };
    let record = config.vips.get(address);
    let egress = record.is_some_and(|vip| vip.egress);
    let guarded = record.is_some_and(|vip| vip.guarded);
    let common = Vip { guarded, has_virtual_mac, egress, grant, owner, ..Vip::default() };
    if let Some(record) = record.filter(|vip| vip.is_routed()) {
        let device = routes::device(view, address, record, grant.is_some());
        let device = device.and_then(|name| view.links.get(name)).map(|link| link.index);
        let held = { here }.any(|link| Some(link) == device);
        return Vip { held, routed: true, ..common };
    }
    // The last owner keeps the address, for local processes and clients with stale ARP caches. The fence stops it
    // from announcing the VIP.
    let is_preserved = config.election == (Election::Lease { keeps_address: true })
        && view.fenced
        && role == Some(&VipRole::Follower { owner: None });
    let stays = is_preserved || view.inherited_addresses().contains(address);
    let its_link = link(view, address).map(|link| link.index);
    // Pass traffic to the kernel only if the address is actually assigned.
    let held = { here }.any(|link| grant.is_some() || stays && Some(link) == its_link);
    let is_confined = config.features.rules.get(address).is_some_and(|rule| rule.is_confined);
    Vip { held, is_confined, ..common }
}

pub(super) type Vips = CowMap<IpAddr, Vip>;

/// Whether this host owns a VIP.
pub(super) fn is_owned(vips: &Vips, vip: &IpAddr) -> bool {
    vips.get(vip).is_some_and(|vip| vip.grant.is_some())
}

/// Whether all hosts answer for a VIP.
pub(super) fn is_anycast(view: &View, vip: &IpAddr) -> bool {
    view.config.routing.is_some()
        && view.config.vips.get(vip).is_some_and(|it| it.owner == Owner::Everyone)
}

/// The interface that a VIP is on.
pub(super) fn link<'a>(view: &'a View, vip: &IpAddr) -> Option<&'a Link> {
    view.links.get(view.config.interface_of(vip)?)
}

/// The further interfaces on which a VIP's owner answers.
pub(super) fn other_links<'a>(
    view: &'a View,
    vip: &IpAddr,
) -> impl Iterator<Item = (&'a String, &'a Link)> {
    view.config.reach_of(vip).interfaces.iter().filter_map(|name| view.links.get_key_value(name))
}

/// All local addresses with their interface indices.
fn own_addresses(view: &View) -> impl Iterator<Item = (IpAddr, u32)> {
    let links = view.links.values();
    links.flat_map(|link| link.addresses.iter().map(|net| (net.addr(), link.index)))
}

/// The non-VIP addresses that clients may use: those of `localPeer` and of the uplinks.
pub(super) fn host_addresses(view: &View) -> impl Iterator<Item = IpAddr> {
    let uplinks = view.config.interfaces().filter_map(|name| view.links.get(name));
    let linked = uplinks.flat_map(|link| &link.addresses).map(ipnet::IpNet::addr);
    let named = view.config.local_peer.addresses.iter().copied();
    named
        .chain(linked.filter(|address| !is_link_local(*address)))
        .filter(|address| !view.config.vips.contains(address))
}
