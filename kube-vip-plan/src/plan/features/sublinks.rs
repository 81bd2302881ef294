//! Plans this host's VLAN links, and its DHCP clients with their macvlans.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ipnet::IpNet;

use super::Feature;
use crate::config::{DhcpClient, LinkGroups, Macvlan, Vlan, is_network};
use crate::plan::uplinks::find_link;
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
    for (name, vlan) in &view.config.network.vlans {
        if let Some(link) = vlan_link(view, name, vlan) {
            plan.links.insert(name.clone(), link);
        }
    }

    add_dhcp_clients(view, plan);
    if !plan.dhcp.is_empty() {
        // Go kube-vip derives the identifier (IAID) of a DHCPv6 client from its node's MAC address. Our clients need
        // these addresses to take over such a client's lease.
        plan.node_macs = node_macs(view);
    }

    add_stale_links(view, plan);
}

/// Plans the DHCP clients that this host must run, and their macvlans. If the Go version of kube-vip has left a
/// client's macvlan behind, that link is marked for deletion instead.
fn add_dhcp_clients(view: &View, plan: &mut NetworkPlan) {
    for (key, client) in &view.config.network.dhcp {
        // A client is admitted once the recorded leases have been read, if no other client has its identity.
        if !client.is_admitted {
            continue;
        }

        if let Some(link) = macvlan_left_by_go(view, client) {
            plan.stale_links.push(link.index);
        } else if must_run_client(view, client) {
            // A client whose links are not up yet gets no entry; one that cannot run gets its error.
            let attachment = plan_attachment(view, client, &mut plan.links);
            if let Some(attachment_or_error) = attachment.transpose() {
                plan.dhcp.insert(key.clone(), attachment_or_error);
            }
        }
    }
}

/// The MAC addresses of this host's uplinks and of its known neighbours.
fn node_macs(view: &View) -> BTreeSet<Mac> {
    let mut macs: Vec<Mac> = view.uplinks().map(|link| link.mac).collect();
    for hop in view.hops.values() {
        if let Hop::Neighbour { mac, .. } = hop {
            macs.push(*mac);
        }
    }
    BTreeSet::from_iter(macs)
}

/// Marks for deletion the VLAN and macvlan links that this agent has created and no longer needs. It recognises them by
/// their link group. A link stays while a DHCP client runs on it, or while it is a VLAN that serves as an uplink.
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

/// Plans the VLAN interface `name`. Returns `None` if its parent is missing, or if an interface of that name exists
/// that this agent did not create.
fn vlan_link(view: &View, name: &str, vlan: &Vlan) -> Option<Sublink> {
    let parent = find_link(view, &vlan.parent)?.index;

    // The agent marks its own VLAN interfaces with a link group.
    let existing = view.links.get(name);
    if existing.is_some_and(|link| link.group != LinkGroups::of(&view.config.instance).vlan) {
        return None;
    }

    // These subnets are routed to the VLAN. A Service must not divert the traffic of the node's own networks.
    let subnets = vlan.subnets.iter().filter(|subnet| !overlaps_node_network(view, subnet));
    let kind = SublinkKind::Vlan(vlan.id, subnets.copied().collect());
    Some(Sublink { parent, kind, found: existing.map(|link| (link.index, link.up)) })
}

/// Whether `subnet` overlaps a subnet of this host's interfaces, the address of any host, or a Pod network.
fn overlaps_node_network(view: &View, subnet: &IpNet) -> bool {
    let own = view.links.values().flat_map(|link| &link.addresses).copied().filter(is_network);
    let hosts = view.config.peers().flat_map(|peer| &peer.addresses).copied().map(IpNet::from);
    let pods = view.config.peers().flat_map(|peer| &peer.pods).copied();

    let mut networks = own.chain(hosts).chain(pods);
    networks.any(|network| network.contains(subnet) || subnet.contains(&network))
}

/// Whether this host must run the DHCP client. The owner of the client's address runs it. While no other host owns that
/// address, the holder of the client's Kubernetes Lease does.
fn must_run_client(view: &View, client: &DhcpClient) -> bool {
    let roles_by_vip = &view.standings;
    let role = client.address.and_then(|address| roles_by_vip.get(&address));
    let local_id = &view.config.local_peer.id;
    match role {
        Some(VipRole::Owner { .. }) => true,
        Some(VipRole::Follower { owner: Some(owner) }) if owner.as_str() != local_id.as_str() => {
            false
        }
        // No other host is known to own the address: it has no owner, or this host is named but is not acting as one.
        _ => view.held_leases.contains(&client.lease),
    }
}

/// Finds the interface and MAC address from which a DHCP client sends its frames. If the client needs a macvlan, that
/// is added to the planned `links`.
///
/// Returns `Ok(None)` while the client must wait for an interface to be set up, and an error if it cannot run at all.
fn plan_attachment(
    view: &View,
    client: &DhcpClient,
    links: &mut BTreeMap<String, Sublink>,
) -> Result<Option<Attachment>, String> {
    let name = client.interface.as_ref().unwrap_or(&view.config.interface);
    // An interface without Ethernet has an all-zero MAC address.
    let Some(parent) = find_link(view, name).filter(|link| link.mac != Mac::default()) else {
        let is_yet_to_be_created = links.contains_key(name);
        if is_yet_to_be_created {
            return Ok(None);
        }
        return Err(format!(
            "node {} has no Ethernet interface {name}; name another",
            view.config.local_peer.id
        ));
    };

    match &client.macvlan {
        Some(macvlan) => attach_macvlan(view, macvlan, parent, links),
        None => Ok(Some(Attachment { interface: parent.index, mac: parent.mac })),
    }
}

/// Adds a DHCP client's macvlan on `parent` to the planned `links`, and returns the interface and MAC address from
/// which the client sends.
///
/// Returns `Ok(None)` until the macvlan is up, and while an outdated link has its name or MAC address.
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

    let existing_index_and_is_up = view.links.get(&macvlan.name).map(|link| (link.index, link.up));
    let sublink = Sublink {
        parent: parent.index,
        kind: SublinkKind::Macvlan(Arc::clone(macvlan)),
        found: existing_index_and_is_up,
    };
    links.insert(macvlan.name.clone(), sublink);

    if !is_up(view, macvlan) {
        return Ok(None);
    }
    // The client sends its frames on the parent, with the macvlan's MAC address as their source.
    Ok(Some(Attachment { interface: parent.index, mac: Mac(macvlan.mac) }))
}

/// Fails if the macvlan's MAC address or name belongs to something else, such as a node or a VLAN.
fn reject_conflicts(view: &View, macvlan: &Macvlan) -> Result<(), String> {
    let mac = Mac(macvlan.mac);
    if is_mac_taken(view, mac) {
        return Err(format!(
            "MAC address {mac} belongs to a node or router; change or remove kube-vip.io/hwaddr"
        ));
    }

    // The agent marks the interfaces that it creates with its own link groups.
    let own_groups = LinkGroups::of(&view.config.instance);
    let existing = view.links.get(&macvlan.name);
    let is_name_taken = existing.is_some_and(|link| !own_groups.all().contains(&link.group));
    if is_name_taken || view.config.network.vlans.contains_key(&macvlan.name) {
        return Err(format!(
            "interface {} already exists; change kube-vip.io/macvlanName",
            macvlan.name
        ));
    }
    Ok(())
}

/// Whether an existing link must be removed before the macvlan can be created on `parent`. That is a link of the same
/// name with other settings or, if the name is free, a link with the same MAC address.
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

/// Whether a MAC address already belongs to this host, a peer or a router. This agent's own macvlans do not count, nor
/// does a neighbour entry for a VIP.
fn is_mac_taken(view: &View, mac: Mac) -> bool {
    let groups = LinkGroups::of(&view.config.instance);
    // The agent marks its macvlans with a link group, and moves links to another group just before it deletes them.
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

/// Finds the macvlan that the Go version of kube-vip has left behind for this DHCP client, as it does when it is
/// killed. The link must be deleted, or it would keep answering for the address.
fn macvlan_left_by_go<'a>(view: &'a View, client: &DhcpClient) -> Option<&'a Link> {
    let Macvlan { name, mac, .. } = client.macvlan.as_deref()?;
    let link = view.links.get(name)?;
    // Go kube-vip's links are in the default group, 0.
    let is_go_macvlan = link.kind == "macvlan" && link.group == 0;
    if !is_go_macvlan || link.mac != Mac(*mac) || view.is_uplink(name) {
        return None;
    }

    // The link belongs to this client if it has the leased address, or a MAC address that kube-vip has generated.
    let has_address = link.addresses.iter().any(|net| Some(net.addr()) == client.address);
    let has_generated_mac = mac.starts_with(&Macvlan::PREFIX);
    (has_address || has_generated_mac).then_some(link)
}
