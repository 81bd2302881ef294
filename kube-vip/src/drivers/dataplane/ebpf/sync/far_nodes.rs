//! Writes `FAR_NODES`: the nodes of those backends whose slots have no room for the index.

use std::collections::BTreeMap;
use std::os::fd::AsFd as _;
use std::sync::Arc;

use kube_vip_common::node::FAR;
use kube_vip_common::table::Slot;

use crate::config::TransportAddr;
use crate::drivers::dataplane::ebpf::maps::Maps;
use crate::drivers::dataplane::ebpf::sys::{self, SysError};
use crate::drivers::dataplane::ebpf::tables::TableSpec;

const MAP_NAME: &str = "FAR_NODES";

/// The map's contents by backend id, up to the last entry that was ever set.
#[derive(Default)]
pub(super) struct FarNodes {
    nodes: Vec<u16>,
}

/// Entries by backend id. Zero clears one.
type Updates = BTreeMap<u32, u16>;

impl FarNodes {
    /// Reads a previous agent's entries of the eBPF map `FAR_NODES`, which holds the node index of each backend whose
    /// index is too large for a Maglev slot.
    pub(super) fn recover(&mut self, maps: &Maps) -> Result<(), SysError> {
        sys::read_batches(maps.far_nodes.as_fd(), MAP_NAME, |backends: &[u32], nodes: &[u32]| {
            for (&backend, &node) in backends.iter().zip(nodes) {
                if node != 0 {
                    self.set(backend, node as u16);
                }
            }
        })
    }

    /// The host of a slot in an installed Maglev table, as an index into `NODES`. A slot has only one byte for that
    /// index. For larger indices it holds the marker [`FAR`], and the real index is stored here, by backend id.
    pub(super) fn node_of(&self, slot: Slot) -> u16 {
        if slot.node() == FAR { self.get(slot.backend()) } else { slot.node() }
    }

    /// Stores the node indices that overflow a Maglev slot, for the backends in `tables`. A slot has one byte for the
    /// index, so those from [`FAR`] up go into the eBPF map `FAR_NODES`.
    ///
    /// Only backends without an entry are written now. Returns the updates for backends that have moved to another
    /// node. The caller must write those after installing the tables: only the new tables remember the previous node,
    /// and so keep its open connections working.
    pub(super) fn add(
        &mut self,
        maps: &Maps,
        tables: &[(TransportAddr, Arc<TableSpec>)],
    ) -> Result<Updates, SysError> {
        let mut new = Updates::new();
        let mut changed = Updates::new();
        for member in tables.iter().flat_map(|(_, table)| table.entries()) {
            // A small index needs no entry. Any old entry stays, because another table may still need it.
            if member.node < FAR {
                continue;
            }

            let stored_node = self.get(member.backend);
            let is_missing = stored_node == 0;
            if is_missing {
                new.insert(member.backend, member.node);
            } else if stored_node != member.node {
                changed.insert(member.backend, member.node);
            }
        }

        self.write(maps, &new)?;
        Ok(changed)
    }

    /// Clears the node indices that the eBPF map `FAR_NODES` holds for these backend ids, which are no longer in use.
    pub(super) fn release(&mut self, maps: &Maps, backends: &[u32]) -> Result<(), SysError> {
        let mut updates = Updates::new();
        for &backend in backends {
            if self.get(backend) != 0 {
                updates.insert(backend, 0);
            }
        }
        self.write(maps, &updates)
    }

    /// Writes node indices, by backend id, to the eBPF map `FAR_NODES` and to its copy in memory.
    pub(super) fn write(&mut self, maps: &Maps, updates: &Updates) -> Result<(), SysError> {
        let backends: Vec<u32> = updates.keys().copied().collect();
        let nodes: Vec<u32> = updates.values().copied().map(u32::from).collect();
        sys::update_batch(maps.far_nodes.as_fd(), MAP_NAME, &backends, &nodes)?;

        for (&backend, &node) in updates {
            self.set(backend, node);
        }
        Ok(())
    }

    /// The stored node index of a backend whose index is too large for a Maglev slot; 0 if it has no entry.
    fn get(&self, backend: u32) -> u16 {
        self.nodes.get(backend as usize).copied().unwrap_or(0)
    }

    fn set(&mut self, backend: u32, node: u16) {
        let index = backend as usize;
        if self.nodes.len() <= index {
            self.nodes.resize(index + 1, 0);
        }
        self.nodes[index] = node;
    }
}
