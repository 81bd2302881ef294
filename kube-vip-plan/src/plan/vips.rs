//! Plans the data plane state of VIPs and load-balanced host addresses.

use std::net::IpAddr;

use kube_vip_base::{CowMap, Symbol};

use super::features::sublinks;
use super::{Grant, Vip, nodes, routes};
use crate::config::{Election, Owner, Protocol, TransportAddr, is_link_local};
use crate::view::{Link, View, VipRole};

/// Plans the data plane's entry for each VIP, and for the hosts' own addresses if a load balancer listens on those.
pub(super) fn plan(view: &View) -> Vips {
    let config = &view.config;
    let own_id = Symbol::from(&config.local_peer.id);

    // For duplicate addresses, the last entry wins.
    let mut entries = Vec::with_capacity(config.vips.len());
    if config.load_balancers.iter().any(|balancer| !balancer.bind_to_vip) {
        add_host_addresses(view, own_id, &mut entries);
    }

    // Sorting lets each of thousands of VIPs find its interfaces by binary search.
    let mut assigned: Vec<_> = assigned_addresses(view).collect();
    assigned.sort_unstable();
    for address in config.vips.addresses() {
        let interfaces = interfaces_with(&assigned, *address);
        entries.push((*address, plan_vip(view, own_id, address, interfaces)));
    }

    Vips::from_iter(entries)
}

/// Adds an entry for each address of the peers, and then for each of this host, whose id is `own_id`.
fn add_host_addresses(view: &View, own_id: Symbol, entries: &mut Vec<(IpAddr, Vip)>) {
    for address in nodes::remote_addresses(&view.config) {
        entries.push((address, Vip { host_address: true, ..Vip::default() }));
    }
    for address in host_addresses(view) {
        // A host always owns its own addresses.
        let own = Vip { host_address: true, held: true, owner: Some(own_id), ..Vip::default() };
        entries.push((address, own));
    }
}

/// The indices of the interfaces that have `address`. `assigned` is a sorted list of addresses and interface indices.
fn interfaces_with(assigned: &[(IpAddr, u32)], address: IpAddr) -> impl Iterator<Item = u32> {
    let start = assigned.partition_point(|(own, _)| *own < address);
    let matches = assigned[start..].iter().take_while(move |(own, _)| *own == address);
    matches.map(|(_, index)| *index)
}

/// Plans a single VIP as [`plan`] would, looking up the interfaces that have it. Returns `None` if the address is not a
/// VIP.
pub(super) fn plan_one(view: &View, address: &IpAddr) -> Option<Vip> {
    if !view.config.vips.contains(address) {
        return None;
    }

    let own_id = Symbol::from(&view.config.local_peer.id);
    let interfaces = assigned_addresses(view)
        .filter(|(assigned, _)| assigned == address)
        .map(|(_, interface)| interface);
    Some(plan_vip(view, own_id, address, interfaces))
}

/// Plans a VIP's state in the data plane. `assigned_to` yields the indices of the interfaces that have the address.
///
/// In the result, `owner` and `grant` say who has won the VIP's election. The field `held` is separate: it says that
/// the address is assigned to an interface here, so that the kernel may get its traffic.
fn plan_vip(
    view: &View,
    own_id: Symbol,
    address: &IpAddr,
    assigned_to: impl Iterator<Item = u32>,
) -> Vip {
    let config = &view.config;
    let settings = config.vips.get(address);
    let mut vip = Vip {
        // A guarded VIP drops the traffic to ports that it does not serve, except for replies.
        guarded: settings.is_some_and(|settings| settings.guarded),
        // Pods use the VIP as the source address of their outgoing connections.
        egress: settings.is_some_and(|settings| settings.egress),
        of_service: settings.is_some_and(|settings| settings.of_service),
        has_virtual_mac: config.vips.macvlan(address).is_some(),
        ..Vip::default()
    };

    // This host's role in the VIP's election decides the owner.
    let roles_by_vip = &view.standings;
    let role = roles_by_vip.get(address);
    match role {
        Some(VipRole::Owner { epoch }) if can_own(view, address) => {
            vip.grant = Some(Grant { epoch: *epoch });
            vip.owner = Some(own_id);
        }
        Some(VipRole::Follower { owner }) => vip.owner = *owner,
        // A winner that is not eligible, or lacks the VIP's interface, must not act as the owner.
        Some(VipRole::Owner { .. }) | None => {}
    }
    let is_owner = vip.grant.is_some();

    if let Some(settings) = settings
        && settings.is_routed()
    {
        vip.routed = true;
        // A routed VIP counts as held only on the device that is planned for it.
        let device_name = routes::device_to_assign(view, address, settings, is_owner);
        vip.held = device_name.is_some_and(|name| includes_device(view, assigned_to, name));
    } else {
        vip.held = holds_link_vip(view, address, is_owner, role, assigned_to);
        // A pool's rule can forbid all other interfaces to answer for the VIP.
        vip.is_confined = config.features.rules.get(address).is_some_and(|rule| rule.is_confined);
    }
    vip
}

/// Whether the device `name` exists, and its index is among `interfaces`.
fn includes_device(view: &View, mut interfaces: impl Iterator<Item = u32>, name: &str) -> bool {
    let Some(device) = view.links.get(name) else { return false };
    interfaces.any(|index| index == device.index)
}

/// Whether this host has, and may use, a VIP that is announced on a link rather than routed. `assigned_to` yields the
/// indices of the interfaces that have the address.
fn holds_link_vip(
    view: &View,
    address: &IpAddr,
    is_owner: bool,
    role: Option<&VipRole>,
    mut assigned_to: impl Iterator<Item = u32>,
) -> bool {
    // The owner may use the address whichever interface has it.
    if is_owner {
        return assigned_to.next().is_some();
    }

    // Any other host may use it only as a former owner, which `role` helps to tell, and only if the VIP's own interface
    // still has it.
    if !keeps_address(view, address, role) {
        return false;
    }
    main_link(view, address).is_some_and(|link| assigned_to.any(|index| index == link.index))
}

/// Whether this host is able to act as a VIP's owner: it is eligible, and has the VIP's interface. A VIP with its own
/// MAC address also needs its macvlan to be up.
fn can_own(view: &View, address: &IpAddr) -> bool {
    let config = &view.config;
    if let Some(macvlan) = config.vips.macvlan(address)
        && !sublinks::is_up(view, macvlan)
    {
        return false;
    }

    let matches_node_selector = config.may_own(address);
    matches_node_selector && config.interface_of(address).is_some()
}

/// Whether a VIP may stay assigned to this host although the host does not own it. The caller checks that the host
/// still has the address, which shows that it was the last owner.
///
/// It may stay in two cases. Either the VIP has no owner, and the Lease election is configured to keep addresses. Or
/// the election has not named an owner yet.
fn keeps_address(view: &View, address: &IpAddr, role: Option<&VipRole>) -> bool {
    // The last owner keeps the address, for local processes and clients with stale ARP caches. That is safe only with
    // the kernel fence (`fenced`), which stops the host from announcing a VIP that it does not own.
    let is_preserved = view.config.election == (Election::Lease { keeps_address: true })
        && view.fenced
        && role == Some(&VipRole::Follower { owner: None });

    is_preserved || view.inherited_addresses().contains(address)
}

/// The entries of `ports` that are on one address.
pub(super) fn ports_at<V: Clone>(
    ports: &CowMap<TransportAddr, V>,
    vip: IpAddr,
) -> impl Iterator<Item = (&TransportAddr, &V)> {
    let lowest = (vip, 0, Protocol::Tcp);
    ports.starting_at(&lowest).take_while(move |((address, ..), _)| *address == vip)
}

pub(super) type Vips = CowMap<IpAddr, Vip>;

/// Whether this host owns a VIP.
pub(super) fn is_owned(vips: &Vips, vip: &IpAddr) -> bool {
    vips.get(vip).is_some_and(|vip| vip.grant.is_some())
}

/// Whether all hosts answer for a VIP.
pub(super) fn is_anycast(view: &View, vip: &IpAddr) -> bool {
    view.config.routing.is_some()
        && view.config.vips.get(vip).is_some_and(|record| record.owner == Owner::Everyone)
}

/// The interface that a VIP is on.
pub(super) fn main_link<'a>(view: &'a View, vip: &IpAddr) -> Option<&'a Link> {
    view.links.get(view.config.interface_of(vip)?)
}

/// Yields the name and state of each additional interface on which the owner answers for `vip`. The VIP's main
/// interface is not included.
pub(super) fn other_links<'a>(
    view: &'a View,
    vip: &IpAddr,
) -> impl Iterator<Item = (&'a String, &'a Link)> {
    let extra_interfaces = &view.config.reach_of(vip).interfaces;
    extra_interfaces.iter().filter_map(|name| view.links.get_key_value(name))
}

/// All local addresses with their interface indices.
fn assigned_addresses(view: &View) -> impl Iterator<Item = (IpAddr, u32)> {
    let links = view.links.values();
    links.flat_map(|link| link.addresses.iter().map(|net| (net.addr(), link.index)))
}

/// The non-VIP addresses that clients may use: those of `localPeer` and of the uplinks.
pub(super) fn host_addresses(view: &View) -> impl Iterator<Item = IpAddr> {
    let configured = view.config.local_peer.addresses.iter().copied();
    let on_uplinks = view
        .uplinks()
        .flat_map(|link| &link.addresses)
        .map(ipnet::IpNet::addr)
        .filter(|address| !is_link_local(*address));

    configured.chain(on_uplinks).filter(|address| !view.config.vips.contains(address))
}
