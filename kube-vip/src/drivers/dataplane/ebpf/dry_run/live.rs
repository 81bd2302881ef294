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

    /// Repeats the programs' choice of a backend for a new flow, from the running agent's maps: hashes the flow to a
    /// slot of its frontend's Maglev table, and reads that slot. Returns `None` if the flow matches no frontend.
    pub fn chosen(&self, flow: &Flow) -> Result<Option<TableLookup>, SysError> {
        let key = FrontendKey {
            address: flow.vip.ip().into(),
            port: flow.vip.port(),
            protocol: flow.protocol.into(),
            pad: 0,
        };
        let Some(Frontend { seed, id, slots, flags, .. }) = self.get("FRONTENDS", &key)? else {
            return Ok(None);
        };

        let has_affinity = flags & CLIENT_AFFINITY != 0;
        let hash = if has_affinity {
            Some(hash::of_client(seed, flow.client.ip()))
        } else {
            hash::of_flow(seed, flow.client, flow.vip, flow.protocol)
        };
        let Some(hash) = hash else { return Ok(None) };
        let slot = hash.slot(slots);

        let client = Client { address: flow.client.ip().into(), frontend: id, pad: 0 };
        let affinity: Option<Affinity> =
            if has_affinity { self.get("AFFINITIES", &client)? } else { None };
        let pooled = self.pooled_slot(id, slot)?;
        let outer_name = if slots == DEFAULT_TABLE_SLOTS { "TABLES" } else { "TABLES_SIZED" };
        let table_map_id = sys::inner_id(self.map(outer_name)?.as_fd(), outer_name, id)?;

        // A session affinity entry overrides the table. The table is in the pool that frontends share, or else in a map
        // of its own.
        let backend = if let Some(affinity) = affinity {
            self.backend_in(affinity.slot)?
        } else if let Some(pooled) = pooled {
            self.backend_in(pooled)?
        } else if let Some(table_map_id) = table_map_id {
            self.backend(id, table_map_id, slot)?
        } else {
            None
        };
        Ok(Some(TableLookup { slot, slots, backend, stays: affinity.is_some() }))
    }

    /// Reads a slot of the Maglev table of frontend `id` from the table pool, which stores many tables in shared maps
    /// (chunks), one per cell. Returns `None` if the table is not in the pool.
    fn pooled_slot(&self, id: u32, slot: u32) -> Result<Option<Slot>, SysError> {
        // `POOL_CELLS` holds the cell plus one, so that 0 means none.
        let number: Option<u32> = self.get("POOL_CELLS", &id)?;
        let Some(cell) = number.and_then(|number| number.checked_sub(1)) else { return Ok(None) };
        let Some(chunk) = self.tables.chunk(cell / CHUNK_CELLS) else { return Ok(None) };

        let table: Option<PooledTable> =
            sys::lookup(chunk.as_fd(), "POOL_CHUNK", &(cell % CHUNK_CELLS))?;
        let Some(table) = table else { return Ok(None) };
        Ok(table.entry(slot as usize).map(|entry| entry.slot))
    }

    /// Reads the backend in a slot of frontend `id`, whose table is the kernel's map `map_id`.
    fn backend(&self, id: u32, map_id: u32, slot: u32) -> Result<Option<SocketAddr>, SysError> {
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
        type ToFlowRecord = fn(SocketAddr) -> FlowRecord;

        let ipv4 = flow.vip.is_ipv4();
        let [flows, half_open, nat, strays] = if ipv4 {
            ["FLOWS4", "HALF4", "NAT4", "STRAYS4"]
        } else {
            ["FLOWS6", "HALF6", "NAT6", "STRAYS6"]
        };
        let key = Key::of(flow.client, flow.vip, flow.protocol);

        let searched_maps: [(_, ToFlowRecord); 3] = [
            (flows, FlowRecord::Delivered),
            (half_open, FlowRecord::HalfOpen),
            (nat, FlowRecord::Translated),
        ];
        for (name, to_flow_record) in searched_maps {
            if let Some(record) = self.record(name, &key, flow)?
                && !record.has_ended
            {
                return Ok(Some(to_flow_record(record.server)));
            }
        }
        if let Some(backend) = self.cached_handshake(flow)? {
            return Ok(Some(FlowRecord::HalfOpen(backend)));
        }

        let stray = self.get_raw(strays, &key)?.and_then(|value| sys::read(&value));
        let Some(Stray { node, .. }) = stray else { return Ok(None) };
        let node: Option<Node> = self.get("NODES", &node)?;
        Ok(node.and_then(|node| address_of(&node, ipv4)).map(FlowRecord::Elsewhere))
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

    /// Finds the next hop with these source and destination MAC addresses.
    pub fn next_hop(&self, own: Mac, to: Mac, ipv4: bool) -> Result<Option<NextHop>, SysError> {
        let mut found = None;
        sys::read_batches(self.map("NODES")?.as_fd(), "NODES", |_: &[u32], nodes: &[Node]| {
            if found.is_none() {
                found = nodes.iter().find_map(|node| matching_hop(node, own, to, ipv4));
            }
        })?;
        Ok(found)
    }
}

/// A node's next hop, if it has these source and destination MAC addresses.
fn matching_hop(node: &Node, Mac(own): Mac, Mac(to): Mac, ipv4: bool) -> Option<NextHop> {
    let hop = if ipv4 { node.hop4 } else { node.hop6 };
    if hop.ifindex == 0 || hop.source_mac.octets != own || hop.mac.octets != to {
        return None;
    }
    Some(NextHop { interface: hop.ifindex, host: address_of(node, ipv4) })
}

/// A node's IPv4 or IPv6 address, if it has one.
fn address_of(node: &Node, ipv4: bool) -> Option<IpAddr> {
    let address = if ipv4 { node.v4 } else { node.v6 };
    (address != Address::default()).then(|| address.to_ip())
}
