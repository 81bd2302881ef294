//! A read-only view of the nodes, backends and tables in the maps, for flow replication.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use kube_vip_base::{CowMap, Symbol};
use kube_vip_common::hash;
use kube_vip_common::node::THIS_NODE;

use super::records::{Flow, Link};
use super::tables::TableSpec;
use crate::config::{TransportAddr, VipInterface, Vips};
use crate::plan::{Frontend, Vip};
use crate::view::Mac;

/// An immutable snapshot of the maps.
#[derive(Clone, Default)]
pub struct MapSnapshot {
    pub frontends: CowMap<TransportAddr, FrontendSnapshot>,
    /// The IPv4 and IPv6 next hops for NAT, by index into `NODES`.
    pub ways: BTreeMap<u16, [Option<Link>; 2]>,
    /// Each peer's index into `NODES`, by host id.
    pub nodes: BTreeMap<String, u32>,
    /// The host id for each index into `NODES` below 255.
    pub names: BTreeMap<u8, Symbol>,
    /// The eBPF programs are being reloaded with IPv6 support.
    pub awaits_ipv6: bool,
    /// The managed VIPs, with their owners.
    pub vips: CowMap<IpAddr, Vip>,
    /// This host's id.
    pub local: Option<Symbol>,
    /// The primary uplink.
    pub uplink: Option<Uplink>,
    /// All uplinks, by name.
    pub uplinks: BTreeMap<String, Uplink>,
    /// The VIPs as configured.
    pub records: Vips,
}

/// An interface's index and MAC address.
pub(crate) type Uplink = (u32, Mac);

/// A frontend and its Maglev table.
#[derive(Clone, PartialEq, Eq)]
pub struct FrontendSnapshot {
    /// NAT uses the node's address as the source.
    pub from_node: bool,
    /// Only the client's IP address is hashed (session affinity).
    pub by_client: bool,
    /// The planned frontend, including the backends that the table omits.
    pub frontend: Arc<Frontend>,
    pub(crate) table_spec: Arc<TableSpec>,
}

impl FrontendSnapshot {
    /// Creates a frontend without backends.
    #[cfg(test)]
    pub(crate) fn empty(seed: u64) -> Self {
        let table_spec = Arc::new(TableSpec::new(Default::default(), seed, &[], None));
        Self { from_node: false, by_client: false, frontend: Arc::default(), table_spec }
    }

    /// The host of each slot of the Maglev table, as an index into the map `NODES`; 0 for an empty slot. A slot stores
    /// that index in one byte, so it has 255 for all indices from 255 up.
    pub fn slots(&self) -> Vec<u8> {
        self.table_spec.table().slots.iter().map(|slot| slot.node() as u8).collect()
    }

    /// The host of each slot of the Maglev table, as a full 16-bit index into the map `NODES`; 0 for an empty slot.
    pub(crate) fn nodes(&self) -> Vec<u16> {
        self.table_spec.nodes()
    }

    /// The host that each slot of the Maglev table would have if this host failed, as an index into the map `NODES`.
    /// Empty if the frontend has no backend on this host.
    pub(crate) fn standby_nodes(&self) -> Vec<u16> {
        self.table_spec.without_this_host().map(|others| others.nodes()).unwrap_or_default()
    }

    /// The slot of the Maglev table to which a flow hashes. With session affinity, only the client's address is hashed.
    pub fn slot(&self, flow: &Flow) -> Option<usize> {
        let seed = self.table_spec.seed;
        let hash = if self.by_client {
            hash::of_client(seed, flow.client.ip())
        } else {
            hash::of_flow(seed, flow.client, flow.vip, flow.protocol)?
        };
        Some(hash.slot(self.table_spec.size.slots()) as usize)
    }
}

impl MapSnapshot {
    /// The uplink that a VIP is on: the one that its configuration names, or else the primary uplink.
    pub fn uplink_of(&self, vip: IpAddr) -> Option<Uplink> {
        match self.records.get(&vip).and_then(|record| record.interface.as_ref()) {
            Some(VipInterface::Named(name)) => self.uplinks.get(name).copied().or(self.uplink),
            _ => self.uplink,
        }
    }

    /// The id of a VIP's owner, if that is another host.
    pub fn owner(&self, vip: &IpAddr) -> Option<Symbol> {
        self.remote_owner(self.vips.get(vip)?)
    }

    /// Whether the peer `host` owns any VIP.
    pub fn is_owner(&self, host: Symbol) -> bool {
        self.vips.values().any(|vip| self.remote_owner(vip) == Some(host))
    }

    /// The VIP's owner, if that is another host. An entry for a host's own fixed address is no real VIP, and has none.
    fn remote_owner(&self, vip: &Vip) -> Option<Symbol> {
        let is_host_address = vip.host_address;
        vip.owner.filter(|owner| !is_host_address && Some(*owner) != self.local)
    }

    /// Whether this host owns a VIP.
    pub fn owns(&self, vip: &IpAddr) -> bool {
        self.vips.get(vip).is_some_and(|vip| self.is_own(vip))
    }

    /// Whether this host owns any VIP.
    pub fn owns_any(&self) -> bool {
        self.vips.values().any(|vip| self.is_own(vip))
    }

    /// Whether this host owns a VIP: the election has granted it to this host, and no other host is named as its owner.
    /// An entry for one of the host's fixed addresses is not a real VIP, and so has no owner.
    fn is_own(&self, vip: &Vip) -> bool {
        vip.grant.is_some() && !vip.host_address && self.remote_owner(vip).is_none()
    }

    /// Finds `server` among the backends of the frontend `port`, and returns its id, and its next hop if that is known.
    pub fn backend(&self, port: &TransportAddr, server: SocketAddr) -> Option<(u32, Option<Link>)> {
        let mut entries = self.frontends.get(port)?.table_spec.entries();
        let entry =
            entries.find(|entry| entry.address == server.ip() && entry.port == server.port())?;
        Some((entry.backend, self.next_hop(entry.node, server.ip())))
    }

    /// A node's next hop for the IP version of `address`.
    fn next_hop(&self, node: u16, address: IpAddr) -> Option<Link> {
        let [v4, v6] = *self.ways.get(&node)?;
        if address.is_ipv4() { v4 } else { v6 }
    }

    /// Selects the path by which a VIP's packets reach `peer`, as an index into the map `NODES`. A peer may have a path
    /// on each link. The one on the VIP's link is preferred, because the peer's reverse path filter would reject the
    /// packets on another.
    pub(crate) fn path_to(&self, peer: &str, vip: IpAddr) -> Option<u32> {
        let default_path_by_peer = &self.nodes;
        let peer_by_path = &self.names;

        let default_path = *default_path_by_peer.get(peer)?;
        let Some((vip_interface, _mac)) = self.uplink_of(vip) else { return Some(default_path) };
        if self.leaves_through(default_path, vip_interface, vip) {
            return Some(default_path);
        }

        for (&path, peer_of_path) in peer_by_path {
            let path = u32::from(path);
            if peer_of_path.as_str() == peer && self.leaves_through(path, vip_interface, vip) {
                return Some(path);
            }
        }
        Some(default_path)
    }

    /// Whether `path`, an index into the map `NODES`, leaves through this interface for the IP version of `vip`.
    fn leaves_through(&self, path: u32, ifindex: u32, vip: IpAddr) -> bool {
        self.next_hop(path as u16, vip).is_some_and(|link| link.interface == ifindex)
    }

    /// Returns the name of the peer for each index into the map `NODES`.
    pub(crate) fn all_names(&self) -> BTreeMap<u16, Symbol> {
        // This includes the alternate paths to peers, but only the indices below 255.
        let name_by_index = &self.names;
        // This has each peer's main index, however large.
        let index_by_name = &self.nodes;

        let low_indices = name_by_index.iter().map(|(node, name)| (u16::from(*node), *name));
        let main_indices = index_by_name.iter().map(|(name, node)| (*node as u16, name.into()));
        low_indices.chain(main_indices).collect()
    }

    /// The peer that handles the flows of a Maglev slot, given the slot's `node` (an index into `NODES`). That is the
    /// node itself if it runs an agent, and otherwise the VIP's owner. Returns `None` if it is this host or unknown.
    pub fn holder(&self, vip: SocketAddr, node: u8) -> Option<Symbol> {
        if node == THIS_NODE as u8 {
            return None;
        }
        // Only peers have a name. A backend without an agent is reached by NAT, which the VIP's owner does.
        let peer = self.names.get(&node).copied();
        peer.or_else(|| self.owner(&vip.ip()))
    }
}
