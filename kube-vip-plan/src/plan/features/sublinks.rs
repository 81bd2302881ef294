//! Plans this host's VLAN links, and its DHCP clients with their macvlans.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ipnet::IpNet;

use super::Feature;
use crate::config::{DhcpClient, LinkGroups, Macvlan, Vlan, is_network};
use crate::plan::uplinks::find;
use crate::plan::{Desired, NetworkPlan};
use crate::view::{Hop, Link, Mac, View, VipRole};

/// Where a DHCP client sends its frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attachment {
    /// The uplink's index.
    pub interface: u32,
    /// The source MAC address of DHCP frames.
    pub mac: Mac,
}

/// A link above one of the host's interfaces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sublink {
    /// The parent interface's index.
    pub parent: u32,
    pub kind: SublinkKind,
    /// The link's index and whether it is up, if it exists.
    pub found: Option<(u32, bool)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SublinkKind {
    /// For a leased address.
    Macvlan(Arc<Macvlan>),
    /// A VLAN ID, and the subnets to route there.
    Vlan(u16, BTreeSet<IpNet>),
}

pub(super) struct Planner;

impl Feature for Planner {
    fn plan(&self, view: &View, desired: &mut Desired) {
        plan(view, &mut desired.network);
    }
}

/// Plans the VLAN links, the DHCP clients of this host with their macvlans, and the links to delete.
fn plan(view: &View, plan: &mut NetworkPlan) {
    let network = &view.config.network;
    for (name, vlan) in &network.vlans {
        if let Some(link) = vlan_link(view, name, vlan) {
            plan.links.insert(name.clone(), link);
        }
    }

    for (key, client) in network.dhcp.iter().filter(|(_, client)| client.is_admitted) {
        if let Some(link) = leftover(view, client) {
            plan.stale_links.push(link.index);
        } else if is_responsible(view, client) {
            let attached = attach(view, client, &mut plan.links);
            // A client whose links are not up yet gets no entry; one that cannot run gets its error.
            if let Some(attachment) = attached.transpose() {
                plan.dhcp.insert(key.clone(), attachment);
            }
        }
    }
    if !plan.dhcp.is_empty() {
        plan.node_macs = node_macs(view);
    }

    add_stale_links(view, plan);
}

fn node_macs(view: &View) -> BTreeSet<Mac> {
    let mut macs: Vec<Mac> = view.uplinks().map(|link| link.mac).collect();
    for hop in view.hops.values() {
        if let Hop::Neighbour { mac, .. } = hop {
            macs.push(*mac);
        }
    }
    BTreeSet::from_iter(macs)
}

/// Marks this agent's unused links for deletion.
fn add_stale_links(view: &View, plan: &mut NetworkPlan) {
    let groups = LinkGroups::of(&view.config.instance);
    for (name, link) in &view.links {
        if !groups.all().contains(&link.group) || plan.links.contains_key(name) {
            continue;
        }

        let has_client = view.dhcp_interfaces.contains(&link.index);
        let is_vlan_uplink = link.group == groups.vlan && view.is_uplink(name);
        if !has_client && !is_vlan_uplink {
            plan.stale_links.push(link.index);
        }
    }
}

/// Plans a VLAN link; `None` if the parent is missing, or the link is not this agent's.
fn vlan_link(view: &View, name: &str, vlan: &Vlan) -> Option<Sublink> {
    let parent = find(view, &vlan.parent)?.index;
    let found = view.links.get(name);
    if found.is_some_and(|link| link.group != LinkGroups::of(&view.config.instance).vlan) {
        return None;
    }

    // A Service must not divert the traffic of the node's own networks.
    let subnets = vlan.subnets.iter().filter(|subnet| !overlaps_node_network(view, subnet));
    let kind = SublinkKind::Vlan(vlan.id, subnets.copied().collect());
    Some(Sublink { parent, kind, found: found.map(|link| (link.index, link.up)) })
}

fn overlaps_node_network(view: &View, subnet: &IpNet) -> bool {
    let own = view.links.values().flat_map(|link| &link.addresses).copied().filter(is_network);
    let hosts = view.config.peers().flat_map(|peer| &peer.addresses).copied().map(IpNet::from);
    let pods = view.config.peers().flat_map(|peer| &peer.pods).copied();

    let mut networks = own.chain(hosts).chain(pods);
    networks.any(|network| network.contains(subnet) || subnet.contains(&network))
}

/// Whether this host runs a DHCP client: as the owner of its address, or else as the holder of its Lease while no other
/// host owns the address.
fn is_responsible(view: &View, client: &DhcpClient) -> bool {
    match client.address.and_then(|address| view.standings.get(&address)) {
        Some(VipRole::Owner { .. }) => true,
        Some(VipRole::Follower { owner: Some(owner) })
            if owner.as_str() != view.config.local_peer.id =>
        {
            false
        }
        _ => view.held_leases.contains(&client.lease),
    }
}

/// Finds where a client sends its frames, and adds its macvlan, if any, to `links`. `None` until its links are up.
fn attach(
    view: &View,
    client: &DhcpClient,
    links: &mut BTreeMap<String, Sublink>,
) -> Result<Option<Attachment>, String> {
    let name = client.interface.as_ref().unwrap_or(&view.config.interface);
    let parent = match find(view, name).filter(|link| link.mac != Mac::default()) {
        Some(parent) => parent,
        // The parent is a planned link that does not exist yet.
        None if links.contains_key(name) => return Ok(None),
        None => {
            return Err(format!(
                "node {} has no Ethernet interface {name}; name another",
                view.config.local_peer.id
            ));
        }
    };

    match &client.macvlan {
        Some(macvlan) => attach_macvlan(view, macvlan, parent, links),
        None => Ok(Some(Attachment { interface: parent.index, mac: parent.mac })),
    }
}

/// Adds a macvlan on `parent` to `links`. `None` until it is up, or while an outdated link is in its way.
fn attach_macvlan(
    view: &View,
    macvlan: &Arc<Macvlan>,
    parent: &Link,
    links: &mut BTreeMap<String, Sublink>,
) -> Result<Option<Attachment>, String> {
    reject_conflicts(view, macvlan)?;
    if is_outdated(view, macvlan, parent) {
        return Ok(None);
    }

    let sublink = Sublink {
        parent: parent.index,
        kind: SublinkKind::Macvlan(Arc::clone(macvlan)),
        found: view.links.get(&macvlan.name).map(|link| (link.index, link.up)),
    };
    links.insert(macvlan.name.clone(), sublink);

    Ok(is_up(view, macvlan)
        .then_some(Attachment { interface: parent.index, mac: Mac(macvlan.mac) }))
}

/// Fails if the macvlan's MAC address or name belongs to something else, such as a node or a VLAN.
fn reject_conflicts(view: &View, macvlan: &Macvlan) -> Result<(), String> {
    let mac = Mac(macvlan.mac);
    if is_mac_taken(view, mac) {
        return Err(format!(
            "MAC address {mac} belongs to a node or router; change or remove kube-vip.io/hwaddr"
        ));
    }

    let groups = LinkGroups::of(&view.config.instance);
    let found = view.links.get(&macvlan.name);
    let is_name_taken = found.is_some_and(|link| !groups.all().contains(&link.group));
    if is_name_taken || view.config.network.vlans.contains_key(&macvlan.name) {
        return Err(format!(
            "interface {} already exists; change kube-vip.io/macvlanName",
            macvlan.name
        ));
    }
    Ok(())
}

/// Whether a link is in the macvlan's way: one of its name with other settings, or else one with its MAC address.
fn is_outdated(view: &View, macvlan: &Macvlan, parent: &Link) -> bool {
    let mac = Mac(macvlan.mac);
    let Some(link) = view.links.get(&macvlan.name) else {
        return view.links.values().any(|link| link.mac == mac);
    };

    // A macvlan above a macvlan gets the same parent (drivers/net/macvlan.c, `macvlan_common_newlink`).
    let lower = if parent.kind == "macvlan" { parent.parent } else { Some(parent.index) };
    let group = LinkGroups::of(&view.config.instance).macvlan;
    link.mac != mac || link.parent != lower || link.group != group
}

/// Whether this agent has set up a macvlan.
pub(in crate::plan) fn is_up(view: &View, macvlan: &Macvlan) -> bool {
    let Some(link) = view.links.get(&macvlan.name) else { return false };

    let group = LinkGroups::of(&view.config.instance).macvlan;
    link.up && link.mac == Mac(macvlan.mac) && link.group == group
}

/// Whether a MAC address is this host's, a peer's or a router's.
fn is_mac_taken(view: &View, mac: Mac) -> bool {
    let groups = LinkGroups::of(&view.config.instance);
    let own_groups = [groups.macvlan, groups.deleted];
    if view.links.values().any(|link| link.mac == mac && !own_groups.contains(&link.group)) {
        return true;
    }

    view.hops.iter().any(|(address, hop)| match hop {
        Hop::Neighbour { mac: hop_mac, .. } | Hop::Routed { mac: Some(hop_mac), .. } => {
            *hop_mac == mac && !view.config.vips.contains(address)
        }
        _ => false,
    })
}

/// The macvlan that a killed Go kube-vip has left for this client. It would keep answering.
fn leftover<'a>(view: &'a View, client: &DhcpClient) -> Option<&'a Link> {
    let Macvlan { name, mac, .. } = client.macvlan.as_deref()?;
    let link = view.links.get(name)?;
    // Go kube-vip's links are in the default group, 0.
    if link.kind != "macvlan" || link.group != 0 || link.mac != Mac(*mac) || view.is_uplink(name) {
        return None;
    }

    let has_address = link.addresses.iter().any(|net| Some(net.addr()) == client.address);
    (has_address || mac.starts_with(&Macvlan::PREFIX)).then_some(link)
}
