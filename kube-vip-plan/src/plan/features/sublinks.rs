//! Plans this host's VLAN links, and its DHCP clients with their macvlans.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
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

fn plan(view: &View, plan: &mut NetworkPlan) {
    let (network, groups) = (&view.config.network, LinkGroups::of(&view.config.instance));
    plan.links.extend(
        network.vlans.iter().filter_map(|(name, it)| Some((name.clone(), vlan(view, name, it)?))),
    );
    for (key, client) in network.dhcp.iter().filter(|(_, it)| it.is_admitted) {
        let leftover = leftover(view, client);
        plan.stale_links.extend(leftover.map(|link| link.index));
        if leftover.is_none() && is_responsible(view, client) {
            let attachment = attach(view, client, &mut plan.links).transpose();
            plan.dhcp.extend(attachment.map(|it| (key.clone(), it)));
        }
    }
    if !plan.dhcp.is_empty() {
        let own = view.config.interfaces().filter_map(|name| Some(view.links.get(name)?.mac));
        let peers = view
            .hops
            .values()
            .filter_map(|hop| if let Hop::Neighbour { mac, .. } = hop { Some(*mac) } else { None });
        plan.node_macs = own.chain(peers).collect();
    }
    let is_stale = |(name, link): &(&String, &Link)| {
        let is_used = || {
            plan.links.contains_key(*name)
                || view.dhcp_interfaces.contains(&link.index)
                || link.group == groups.vlan && view.config.interfaces().any(|it| it == *name)
        };
        groups.all().contains(&link.group) && !is_used()
    };
    plan.stale_links.extend(view.links.iter().filter(is_stale).map(|(_, link)| link.index));
}

/// `None` if the parent is missing, or the link is not this agent's.
fn vlan(view: &View, name: &str, vlan: &Vlan) -> Option<Sublink> {
    let (parent, found) = (find(view, &vlan.parent)?.index, view.links.get(name));
    if found.is_some_and(|it| it.group != LinkGroups::of(&view.config.instance).vlan) {
        return None;
    }
    // A Service must not divert the traffic of the node's own networks.
    let is_free = |subnet: &IpNet| {
        let own =
            view.links.values().flat_map(|it| &it.addresses).filter(|it| is_network(it)).copied();
        let peers = view
            .config
            .peers()
            .flat_map(|it| it.addresses.iter().map(|it| IpNet::from(*it)).chain(it.pods.clone()));
        own.chain(peers).all(|it| !it.contains(subnet) && !subnet.contains(&it))
    };
    let kind = SublinkKind::Vlan(vlan.id, vlan.subnets.iter().copied().filter(is_free).collect());
    Some(Sublink { parent, kind, found: found.map(|it| (it.index, it.up)) })
}

fn is_responsible(view: &View, client: &DhcpClient) -> bool {
    match client.address.and_then(|it| view.standings.get(&it)) {
        Some(VipRole::Owner { .. }) => true,
        Some(VipRole::Follower { owner: Some(owner) })
            if owner.as_str() != view.config.local_peer.id =>
        {
            false
        }
        _ => view.held_leases.contains(&client.lease),
    }
}

/// Plans a client's macvlan. `None` until its links are up.
fn attach(
    view: &View,
    client: &DhcpClient,
    links: &mut BTreeMap<String, Sublink>,
) -> Result<Option<Attachment>, String> {
    let name = client.interface.as_ref().unwrap_or(&view.config.interface);
    let parent = match find(view, name).filter(|it| it.mac != Mac::default()) {
        Some(parent) => parent,
        None if links.contains_key(name) => return Ok(None),
        None => {
            return Err(format!(
                "node {} has no Ethernet interface {name}; name another",
                view.config.local_peer.id
            ));
        }
    };
    let Some(macvlan) = &client.macvlan else {
        return Ok(Some(Attachment { interface: parent.index, mac: parent.mac }));
    };
    let (mac, groups) = (Mac(macvlan.mac), LinkGroups::of(&view.config.instance));
    if is_foreign(view, mac) {
        return Err(format!(
            "MAC address {mac} belongs to a node or router; change or remove kube-vip.io/hwaddr"
        ));
    }
    let found = view.links.get(&macvlan.name);
    if view.config.network.vlans.contains_key(&macvlan.name)
        || found.is_some_and(|it| !groups.all().contains(&it.group))
    {
        return Err(format!(
            "interface {} already exists; change kube-vip.io/macvlanName",
            macvlan.name
        ));
    }
    // A macvlan above a macvlan gets the same parent (drivers/net/macvlan.c, `macvlan_common_newlink`).
    let lower = if parent.kind == "macvlan" { parent.parent } else { Some(parent.index) };
    let is_outdated = match found {
        Some(it) => (it.mac, it.parent, it.group) != (mac, lower, groups.macvlan),
        None => view.links.values().any(|it| it.mac == mac),
    };
    if is_outdated {
        return Ok(None);
    }
    let kind = SublinkKind::Macvlan(Arc::clone(macvlan));
    links.insert(
        macvlan.name.clone(),
        Sublink { parent: parent.index, kind, found: found.map(|it| (it.index, it.up)) },
    );
    Ok(is_up(view, macvlan).then_some(Attachment { interface: parent.index, mac }))
}

/// Whether this agent has set up a macvlan.
pub(in crate::plan) fn is_up(view: &View, macvlan: &Macvlan) -> bool {
    let group = LinkGroups::of(&view.config.instance).macvlan;
    view.links
        .get(&macvlan.name)
        .is_some_and(|it| it.up && it.mac.0 == macvlan.mac && it.group == group)
}

/// Whether a MAC address is this host's, a peer's or a router's.
fn is_foreign(view: &View, mac: Mac) -> bool {
    let groups = LinkGroups::of(&view.config.instance);
    let is_hop = |(address, hop): (&IpAddr, &Hop)| {
        matches!(hop, Hop::Neighbour { mac: it, .. } | Hop::Routed { mac: Some(it), .. } if *it == mac)
            && !view.config.vips.contains(address)
    };
    view.links
        .values()
        .any(|it| it.mac == mac && ![groups.macvlan, groups.deleted].contains(&it.group))
        || view.hops.iter().any(is_hop)
}

/// The macvlan that a killed Go kube-vip has left for this client. It would keep answering.
fn leftover<'a>(view: &'a View, client: &DhcpClient) -> Option<&'a Link> {
    let Macvlan { name, mac, .. } = &**client.macvlan.as_ref()?;
    let link = view
        .links
        .get(name)
        .filter(|it| it.kind == "macvlan" && it.group == 0 && it.mac.0 == *mac)?;
    let has_address = link.addresses.iter().any(|it| Some(it.addr()) == client.address);
    let is_uplink = view.config.interfaces().any(|it| it == name);
    ((has_address || mac.starts_with(&Macvlan::PREFIX)) && !is_uplink).then_some(link)
}
