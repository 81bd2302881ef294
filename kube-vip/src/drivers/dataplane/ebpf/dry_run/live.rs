//! Looks up a flow in a running agent's maps.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::{Path, PathBuf};

use kube_vip_common::address::Address;
use kube_vip_common::affinity::Affinity;
use kube_vip_common::backend::Backend;
use kube_vip_common::frontend::{CLIENT_AFFINITY, Frontend, FrontendKey, Protocol};
use kube_vip_common::hash;
use kube_vip_common::node::{Node, THIS_NODE, Uplink};
use kube_vip_common::pool::{CHUNK_CELLS, PooledTable};
use kube_vip_common::rate::Client;
use kube_vip_common::stray::Stray;
use kube_vip_common::table::{DEFAULT_TABLE_SLOTS, SLOTS_PER_LINE, Slot};

use super::record::Record;
use crate::drivers::dataplane::ebpf::history::Words;
use crate::drivers::dataplane::ebpf::records::{Flow, Key};
use crate::drivers::dataplane::ebpf::sys::{self, RawMap, SysError};
use crate::drivers::dataplane::ebpf::table_pins::TablePins;
use crate::view::Mac;

/// An agent's maps, opened through their pins.
pub struct Live {
    directory: PathBuf,
    tables: TablePins,
}

/// The result of looking up a flow in a frontend's Maglev table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableLookup {
    pub slot: u32,
    /// The size of the table.
    pub slots: u32,
    /// `None` if the slot is empty.
    pub backend: Option<SocketAddr>,
    /// Session affinity chose the backend, overriding the table.
    pub stays: bool,
}

/// The recorded state of an active flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlowRecord {
    /// Delivered to this local backend.
    Delivered(SocketAddr),
    /// Delivered to this local backend, but the handshake is incomplete.
    HalfOpen(SocketAddr),
    /// Forwarded to this backend with NAT.
    Translated(SocketAddr),
    /// Reported by the peer with this address.
    Elsewhere(IpAddr),
}

/// The outgoing interface and destination of a forwarded frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NextHop {
    pub interface: u32,
    /// The destination host; `None` for a router or a host without an agent.
    pub host: Option<IpAddr>,
}

impl Live {
    pub(super) fn at(directory: &Path) -> Self {
        Self { directory: directory.to_owned(), tables: TablePins::at(directory) }
    }

    fn map(&self, name: &'static str) -> Result<OwnedFd, SysError> {
        let error = |source| SysError { call: "BPF_OBJ_GET", what: name, source };
        sys::open_pinned(&self.directory.join(name)).map_err(error)
    }

    fn get<K: aya::Pod, V: aya::Pod + Default>(
        &self,
        name: &'static str,
        key: &K,
    ) -> Result<Option<V>, SysError> {
        sys::lookup(self.map(name)?.as_fd(), name, key)
    }

    fn get_raw(&self, name: &'static str, key: &Key) -> Result<Option<Vec<u8>>, SysError> {
        RawMap::open_pinned(&self.directory.join(name), name)?.get(key.bytes())
    }

    /// Looks up `key` in the flow map `name`, and decodes the value as a record of `flow`.
    fn record(
        &self,
        name: &'static str,
        key: &Key,
        flow: &Flow,
    ) -> Result<Option<Record>, SysError> {
        let value = self.get_raw(name, key)?;
        Ok(value.and_then(|value| Record::read(flow, name, &value)))
    }

    /// The MAC address of an uplink; `None` for other interfaces.
    pub fn own_mac(&self, interface: u32) -> Result<Option<Mac>, SysError> {
        let uplink: Option<Uplink> = self.get("UPLINKS", &interface)?;
        Ok(uplink.map(|uplink| Mac(uplink.mac.octets)))
    }

    /// Whether an address is this host's own.
    pub fn is_here(&self, address: IpAddr) -> Result<bool, SysError> {
        let here: Option<Node> = self.get("NODES", &u32::from(THIS_NODE))?;
        let address = Address::from(address);
        Ok(here.is_some_and(|here| [here.v4, here.v6].contains(&address)))
    }

    /// Returns the backend that the programs would choose for a new flow, according to the running agent's maps. Like
    /// them, it hashes the flow to a slot of its frontend's Maglev table, and reads that slot, unless a session
    /// affinity entry overrides it. Returns `None` if the flow matches no frontend.
    pub fn chosen(&self, flow: &Flow) -> Result<Option<TableLookup>, SysError> {
        let Some(frontend) = self.frontend(flow)? else { return Ok(None) };
        let Some(index) = slot_index(&frontend, flow) else { return Ok(None) };

        let affinity = self.affinity(&frontend, flow.client.ip())?;
        // The table is in the pool that frontends share, or else in a map of its own.
        let pooled_slot = self.pooled_slot(frontend.id, index)?;
        let table_map_id = self.table_map_id(&frontend)?;

        let backend = if let Some(affinity) = affinity {
            self.backend_in(affinity.slot)?
        } else if let Some(pooled_slot) = pooled_slot {
            self.backend_in(pooled_slot)?
        } else if let Some(table_map_id) = table_map_id {
            self.backend_in_table_map(frontend.id, table_map_id, index)?
        } else {
            None
        };
        let is_chosen_by_affinity = affinity.is_some();
        Ok(Some(TableLookup {
            slot: index,
            slots: frontend.slots,
            backend,
            stays: is_chosen_by_affinity,
        }))
    }

    /// Looks up the frontend to which `flow` is addressed.
    fn frontend(&self, flow: &Flow) -> Result<Option<Frontend>, SysError> {
        let key = FrontendKey {
            address: flow.vip.ip().into(),
            port: flow.vip.port(),
            protocol: flow.protocol.into(),
            pad: 0,
        };
        self.get("FRONTENDS", &key)
    }

    /// Looks up the entry that keeps `client` on its backend; `None` if it has none, or the frontend has no session
    /// affinity.
    fn affinity(&self, frontend: &Frontend, client: IpAddr) -> Result<Option<Affinity>, SysError> {
        if frontend.flags & CLIENT_AFFINITY == 0 {
            return Ok(None);
        }
        self.get("AFFINITIES", &Client { address: client.into(), frontend: frontend.id, pad: 0 })
    }

    /// The kernel's id of the map that holds a frontend's Maglev table, if it has a map of its own.
    fn table_map_id(&self, frontend: &Frontend) -> Result<Option<u32>, SysError> {
        let outer_name =
            if frontend.slots == DEFAULT_TABLE_SLOTS { "TABLES" } else { "TABLES_SIZED" };
        sys::inner_id(self.map(outer_name)?.as_fd(), outer_name, frontend.id)
    }

    /// Reads a slot of the Maglev table of frontend `id` from the table pool. Returns `None` if the table is not there.
    ///
    /// The pool consists of eBPF arrays, called chunks. Each array element, called a cell, holds one table.
    fn pooled_slot(&self, id: u32, slot: u32) -> Result<Option<Slot>, SysError> {
        // `POOL_CELLS` holds the cell plus one, so that 0 means none.
        let cell_plus_one: u32 = self.get("POOL_CELLS", &id)?.unwrap_or(0);
        let Some(cell) = cell_plus_one.checked_sub(1) else { return Ok(None) };
        let Some(chunk) = self.tables.chunk(cell / CHUNK_CELLS) else { return Ok(None) };

        let table: Option<PooledTable> =
            sys::lookup(chunk.as_fd(), "POOL_CHUNK", &(cell % CHUNK_CELLS))?;
        let Some(table) = table else { return Ok(None) };
        Ok(table.entry(slot as usize).map(|entry| entry.slot))
    }

    /// Reads the backend in a slot of frontend `id`, whose table is the kernel's map `map_id`.
    fn backend_in_table_map(
        &self,
        id: u32,
        map_id: u32,
        slot: u32,
    ) -> Result<Option<SocketAddr>, SysError> {
        let what = "a table";
        let table = match self.tables.get(id, map_id) {
            Some(pinned) => pinned,
            None => sys::map_by_id(map_id).map_err(|source| SysError {
                call: "BPF_MAP_GET_FD_BY_ID",
                what,
                source,
            })?,
        };

        // Each map element is a line of several slots. Line 0 is the header.
        let line_index = 1 + slot / SLOTS_PER_LINE;
        let line: Option<Words> = sys::lookup(table.as_fd(), what, &line_index)?;
        let Some(line) = line else { return Ok(None) };

        let word = line[(slot % SLOTS_PER_LINE) as usize];
        self.backend_in(Slot::from_bits(word))
    }

    /// The address of the backend to which a Maglev slot points; `None` if the slot is empty.
    fn backend_in(&self, slot: Slot) -> Result<Option<SocketAddr>, SysError> {
        if !slot.is_some() {
            return Ok(None);
        }
        let backend: Option<Backend> = self.get("BACKENDS", &slot.backend())?;
        Ok(backend.map(|backend| SocketAddr::new(backend.address.to_ip(), backend.port)))
    }

    /// Returns what the maps know about an active flow, if anything. The flow may go to a local backend, be half-open,
    /// be forwarded with NAT, or be a "stray": a flow that a peer has reported as its own.
    pub fn known(&self, flow: &Flow) -> Result<Option<FlowRecord>, SysError> {
        let [established_map, half_open_map, nat_map, stray_map] = if flow.vip.is_ipv4() {
            ["FLOWS4", "HALF4", "NAT4", "STRAYS4"]
        } else {
            ["FLOWS6", "HALF6", "NAT6", "STRAYS6"]
        };

        if let Some(backend) = self.backend_of_open_flow(established_map, flow)? {
            return Ok(Some(FlowRecord::Delivered(backend)));
        }
        if let Some(backend) = self.backend_of_open_flow(half_open_map, flow)? {
            return Ok(Some(FlowRecord::HalfOpen(backend)));
        }
        if let Some(backend) = self.backend_of_open_flow(nat_map, flow)? {
            return Ok(Some(FlowRecord::Translated(backend)));
        }
        if let Some(backend) = self.cached_handshake(flow)? {
            return Ok(Some(FlowRecord::HalfOpen(backend)));
        }
        Ok(self.reporting_peer(stray_map, flow)?.map(FlowRecord::Elsewhere))
    }

    /// The backend that the flow map `map_name` records for `flow`; `None` if there is no record, or the flow has
    /// ended.
    fn backend_of_open_flow(
        &self,
        map_name: &'static str,
        flow: &Flow,
    ) -> Result<Option<SocketAddr>, SysError> {
        let key = Key::of(flow.client, flow.vip, flow.protocol);
        match self.record(map_name, &key, flow)? {
            Some(record) if !record.has_ended => Ok(Some(record.server)),
            _ => Ok(None),
        }
    }

    /// The address of the peer that has reported `flow` as its own, according to the map of such reports, `stray_map`.
    fn reporting_peer(
        &self,
        stray_map: &'static str,
        flow: &Flow,
    ) -> Result<Option<IpAddr>, SysError> {
        let key = Key::of(flow.client, flow.vip, flow.protocol);
        let Some(value) = self.get_raw(stray_map, &key)? else { return Ok(None) };
        let Some(stray) = sys::read::<Stray>(&value) else { return Ok(None) };

        let peer: Option<Node> = self.get("NODES", &stray.node)?;
        Ok(peer.and_then(|peer| address_of(&peer, flow.vip.is_ipv4())))
    }

    /// The backend of a TCP handshake that is kept in the flow cache.
    ///
    /// Such a handshake has no entry for the client's direction in `HALF4`, but it has one for the replies. So this
    /// guesses the backend from the Maglev table, and confirms the guess by finding that entry.
    fn cached_handshake(&self, flow: &Flow) -> Result<Option<SocketAddr>, SysError> {
        if flow.vip.is_ipv6() || flow.protocol != Protocol::Tcp as u8 {
            return Ok(None);
        }
        let Some(TableLookup { backend: Some(backend), .. }) = self.chosen(flow)? else {
            return Ok(None);
        };

        let reply_key = Key::of(backend, flow.client, flow.protocol);
        let Some(reply_record) = self.record("HALF4", &reply_key, flow)? else { return Ok(None) };

        // A reply record holds the addresses that the client sees, so its server is the VIP.
        let is_this_flow = reply_record.server == flow.vip && reply_record.client == flow.client;
        Ok(is_this_flow.then_some(backend))
    }

    /// Searches the eBPF map `NODES` for the first IPv4 or IPv6 next hop whose frames go from the MAC address `source`
    /// to `destination`.
    pub fn next_hop(
        &self,
        source: Mac,
        destination: Mac,
        ipv4: bool,
    ) -> Result<Option<NextHop>, SysError> {
        let mut found = None;
        sys::read_batches(self.map("NODES")?.as_fd(), "NODES", |_: &[u32], nodes: &[Node]| {
            if found.is_none() {
                found = nodes.iter().find_map(|node| matching_hop(node, source, destination, ipv4));
            }
        })?;
        Ok(found)
    }
}

/// The index of the slot in a frontend's Maglev table to which a flow hashes. With session affinity, only the client's
/// address is hashed.
fn slot_index(frontend: &Frontend, flow: &Flow) -> Option<u32> {
    let hash = if frontend.flags & CLIENT_AFFINITY == 0 {
        hash::of_flow(frontend.seed, flow.client, flow.vip, flow.protocol)?
    } else {
        hash::of_client(frontend.seed, flow.client.ip())
    };
    Some(hash.slot(frontend.slots))
}

/// A node's next hop, if it has these source and destination MAC addresses.
fn matching_hop(
    node: &Node,
    Mac(source): Mac,
    Mac(destination): Mac,
    ipv4: bool,
) -> Option<NextHop> {
    let hop = if ipv4 { node.hop4 } else { node.hop6 };
    if hop.ifindex == 0 || hop.source_mac.octets != source || hop.mac.octets != destination {
        return None;
    }
    Some(NextHop { interface: hop.ifindex, host: address_of(node, ipv4) })
}

/// A node's IPv4 or IPv6 address, if it has one.
fn address_of(node: &Node, ipv4: bool) -> Option<IpAddr> {
    let address = if ipv4 { node.v4 } else { node.v6 };
    (address != Address::default()).then(|| address.to_ip())
}
