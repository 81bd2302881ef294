//! What the maps say of hosts, backends and tables, for whoever reads or writes records beside the
//! driver.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use kube_vip_base::{CowMap, Symbol};
use kube_vip_common::hash;
use kube_vip_common::node::THIS_NODE;

use super::records::{Flow, Link};
use super::tables::Recipe;
use crate::config::{TransportAddr, VipInterface, Vips};
use crate::plan::{Frontend, Vip};
use crate::view::Mac;

/// A state of the maps. Nothing of it changes any more.
#[derive(Clone, Default)]
pub struct World {
    /// The balanced ports.
    pub frontends: CowMap<TransportAddr, Balanced>,
    /// The ways of translated packets, by index into `NODES`: over IPv4 and over IPv6.
    pub ways: BTreeMap<u16, [Option<Link>; 2]>,
    /// Index into `NODES` of each other host that takes part, by id.
    pub nodes: BTreeMap<String, u32>,
    /// The id of the host that an index into `NODES` leads to.
    pub names: BTreeMap<u8, Symbol>,
    /// The kernel programs know no IPv6 yet, and soon will.
    pub awaits_ipv6: bool,
    /// The addresses that are ours to judge, with their owners.
    pub vips: CowMap<IpAddr, Vip>,
    /// This host's id.
    pub local: Option<Symbol>,
    /// The first uplink, and this host's address there.
    pub uplink: Option<Uplink>,
    /// The same of all uplinks, by name.
    pub uplinks: BTreeMap<String, Uplink>,
    /// The VIPs as configured.
    pub records: Vips,
}

/// An interface, and this host's address there.
pub type Uplink = (u32, Mac);

/// A balanced port.
#[derive(Clone, PartialEq, Eq)]
pub struct Balanced {
    /// Translated connections come from this host's own address.
    pub from_node: bool,
    /// The client's address alone chooses the slot.
    pub by_client: bool,
    /// As planned: with the backends that the table leaves out, and the host of each.
    pub frontend: Arc<Frontend>,
    pub(crate) recipe: Arc<Recipe>,
}

impl Balanced {
    /// One without backends.
    #[cfg(test)]
    pub(crate) fn empty(seed: u64) -> Self {
        let recipe = Arc::new(Recipe::new(Default::default(), seed, &[], None));
        Self { from_node: false, by_client: false, frontend: Arc::default(), recipe }
    }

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
        match self.records.get(&vip).and_then(|it| it.interface.as_ref()) {
            Some(VipInterface::Named(name)) => self.uplinks.get(name).copied().or(self.uplink),
            _ => self.uplink,
        }
    }

    /// The id of a VIP's owner, where that is another host.
    pub fn owner(&self, vip: &IpAddr) -> Option<Symbol> {
        self.other(self.vips.get(vip)?)
    }

    /// Whether another host owns any VIP.
    pub fn is_owner(&self, host: Symbol) -> bool {
        self.vips.values().any(|vip| self.other(vip) == Some(host))
    }

    fn other(&self, vip: &Vip) -> Option<Symbol> {
        vip.owner.filter(|owner| !vip.host_address && Some(*owner) != self.local)
    }

    /// Whether this host owns a VIP.
    pub fn owns(&self, vip: &IpAddr) -> bool {
        self.vips.get(vip).is_some_and(|vip| self.is_own(vip))
    }

    /// Whether it owns any.
    pub fn owns_any(&self) -> bool {
        self.vips.values().any(|vip| self.is_own(vip))
    }

    fn is_own(&self, vip: &Vip) -> bool {
        vip.grant.is_some() && !vip.host_address && self.other(vip).is_none()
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
        self.names.get(&node).copied().or_else(|| self.owner(&vip.ip()))
    }
}
