//! What the maps say of hosts, backends and tables, for whoever reads or writes records beside the
//! driver.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use kube_vip_base::Symbol;
use kube_vip_common::hash;
use kube_vip_common::node::THIS_NODE;

use super::records::{Flow, Link};
use super::tables::Recipe;
use crate::config::TransportAddr;
use crate::plan::Frontend;
use crate::view::Mac;

/// A state of the maps. Nothing of it changes any more.
#[derive(Clone, Default)]
pub struct World {
    /// The balanced ports.
    pub frontends: BTreeMap<TransportAddr, Balanced>,
    /// The ways of translated packets, by index into `NODES`: over IPv4 and over IPv6.
    pub ways: BTreeMap<u16, [Option<Link>; 2]>,
    /// Index into `NODES` of each other host that takes part, by id.
    pub nodes: BTreeMap<String, u32>,
    /// The id of the host that an index into `NODES` leads to.
    pub names: BTreeMap<u8, Symbol>,
    /// The kernel programs know no IPv6 yet, and soon will.
    pub awaits_ipv6: bool,
    /// VIPs that this host owns.
    pub owned: BTreeSet<IpAddr>,
    /// The other hosts that own VIPs, by id.
    pub owners: BTreeMap<IpAddr, Symbol>,
    /// The first uplink, and this host's address there.
    pub uplink: Option<Uplink>,
    /// The same of VIPs that are on another one.
    pub vip_uplinks: BTreeMap<IpAddr, Uplink>,
}

/// An interface, and this host's address there.
pub type Uplink = (u32, Mac);

/// A balanced port.
#[derive(Clone)]
pub struct Balanced {
    /// Translated connections come from this host's own address.
    pub from_node: bool,
    /// The client's address alone chooses the slot.
    pub by_client: bool,
    /// As planned: with the backends that the table leaves out, and the host of each.
    pub frontend: Arc<Frontend>,
    pub(super) recipe: Arc<Recipe>,
}

impl Balanced {
    /// The index into `NODES` that each slot leads to; 0 where it leads nowhere.
    pub fn slots(&self) -> Vec<u8> {
        self.recipe.nodes()
    }

    /// The slot of a connection.
    pub fn slot(&self, flow: &Flow) -> Option<usize> {
        let (seed, slots) = (self.recipe.seed, self.recipe.size.slots());
        let hash = match self.by_client {
            true => hash::of_client(seed, flow.client.ip()),
            false => hash::of_flow(seed, flow.client, flow.vip, flow.protocol)?,
        };
        Some(hash.slot(slots) as usize)
    }
}

impl World {
    /// The interface that a VIP is on.
    pub fn uplink_of(&self, vip: IpAddr) -> Option<Uplink> {
        self.vip_uplinks.get(&vip).copied().or(self.uplink)
    }

    /// The number of a port's backend, and the way there where it is known.
    pub fn backend(&self, port: &TransportAddr, server: SocketAddr) -> Option<(u32, Option<Link>)> {
        let mut entries = self.frontends.get(port)?.recipe.entries();
        let entry = entries.find(|it| (it.address, it.port) == (server.ip(), server.port()))?;
        let [v4, v6] = self.ways.get(&entry.node).copied().unwrap_or_default();
        Some((entry.backend, if server.is_ipv4() { v4 } else { v6 }))
    }

    /// The host that gets packets of a VIP's slot: the one it leads to, or else, where no agent is
    /// there, the VIP's owner. Nothing where that is this host, or not known.
    pub fn holder(&self, vip: SocketAddr, node: u8) -> Option<Symbol> {
        if node == THIS_NODE as u8 {
            return None;
        }
        self.names.get(&node).or_else(|| self.owners.get(&vip.ip())).copied()
    }
}
