//! Stores a Maglev table in the pool or in a map of its own, and reads it back.

use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::Arc;

use kube_vip_common::history::Past;
use kube_vip_common::pool::PooledTable;
use kube_vip_common::table::{DEFAULT_TABLE_LINES, Line, Slot, TableSize};

use super::TableRequest;
use crate::drivers::dataplane::ebpf::history::{PreviousTable, Words};
use crate::drivers::dataplane::ebpf::maps::Maps;
use crate::drivers::dataplane::ebpf::sync::{MapSync, SyncError};
use crate::drivers::dataplane::ebpf::sys::{self, Length};
use crate::drivers::dataplane::ebpf::tables::{Table, TableSpec};

/// Lower frontend ids keep a map of their own, which costs at most 4 MiB.
const FIRST_POOLED_ID: u32 = 256;

/// A table that is not installed yet.
pub(super) struct BuiltTable {
    /// The frontend id.
    pub(super) id: u32,
    pub(super) spec: Arc<TableSpec>,
    pub(super) storage: Storage,
}

pub(super) enum Storage {
    Pooled(Box<PooledTable>),
    Map {
        table: OwnedFd,
        /// The table has a temporary pin, which must replace the old one after installation.
        has_temporary_pin: bool,
    },
}

impl BuiltTable {
    fn pooled(&self) -> Option<&PooledTable> {
        let Storage::Pooled(table) = &self.storage else { return None };
        Some(table)
    }
}

/// One of the two arrays of maps that hold the Maglev tables which have a map of their own.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OuterMap {
    DefaultSize,
    OtherSizes,
}

impl OuterMap {
    fn for_size(size: TableSize) -> Self {
        if size.is_usual() { Self::DefaultSize } else { Self::OtherSizes }
    }

    fn fd_and_name(self, maps: &Maps) -> (BorrowedFd<'_>, &'static str) {
        match self {
            Self::DefaultSize => (maps.tables.fd().as_fd(), "TABLES"),
            Self::OtherSizes => (maps.tables_sized.fd().as_fd(), "TABLES_SIZED"),
        }
    }
}

impl MapSync {
    /// Makes the programs use the `built` Maglev tables, and returns the frontend id and spec of each.
    ///
    /// A table either has a map of its own, which is stored in an outer array of maps, or lives in the shared table
    /// pool.
    pub(super) fn install_tables(
        &self,
        maps: &Maps,
        built: Vec<BuiltTable>,
    ) -> Result<Vec<(u32, Arc<TableSpec>)>, SyncError> {
        install_table_maps(maps, OuterMap::DefaultSize, &built)?;
        install_table_maps(maps, OuterMap::OtherSizes, &built)?;

        // The new maps are in use, so their pins can replace those of the old ones.
        for table in &built {
            if matches!(table.storage, Storage::Map { has_temporary_pin: true, .. }) {
                self.table_pins.commit_temporary_pin(table.id);
            }
        }

        // The pool also gets the other frontends, as `None`, because their previous table may have been in it.
        let pooled: Vec<_> = built.iter().map(|table| (table.id, table.pooled())).collect();
        let mut pool = self.pool.write();
        pool.set(maps, &self.table_pins, &pooled)?;
        drop(pool);

        Ok(built.into_iter().map(|table| (table.id, table.spec)).collect())
    }

    /// Converts a computed Maglev `table` to the form in which it will be installed. `histories` has each slot's
    /// previous hosts, and `changed_at` is the second that is recorded as the time of the change.
    ///
    /// The first frontends get an eBPF map each. Later ones share the table pool, if their table fits its compact form.
    pub(super) fn create_storage(
        &self,
        request: &TableRequest<'_>,
        table: &Table,
        histories: &[Past],
        changed_at: u32,
    ) -> Result<Storage, SyncError> {
        if request.id >= FIRST_POOLED_ID
            && let Some(pooled) =
                PooledTable::new(&table.slots, &table.locals, histories, changed_at)
        {
            return Ok(Storage::Pooled(Box::new(pooled)));
        }
        self.create_table_map(request.id, request.spec.size, &table.lines(histories, changed_at))
    }

    /// Creates an eBPF array for the Maglev table of frontend `id`, fills it with `lines` (its elements, which hold
    /// several slots each), and pins it. The programs do not use it until it is installed.
    fn create_table_map(
        &self,
        id: u32,
        size: TableSize,
        lines: &[Line],
    ) -> Result<Storage, SyncError> {
        // Tables of the default size share an outer map whose arrays all have one length, so their unused lines stay
        // empty. The outer map for the other sizes accepts any length.
        let has_default_size = size.is_usual();
        let table = if has_default_size {
            self.table_template.create(DEFAULT_TABLE_LINES, Length::Fixed)?
        } else {
            self.table_template.create(lines.len() as u32, Length::Any)?
        };

        let keys: Vec<u32> = (0..lines.len() as u32).collect();
        sys::update_batch(table.as_fd(), "a table", &keys, lines)?;

        // An installed table keeps its pin until it is replaced. Until then, its successor gets a temporary pin.
        let is_first_table = !self.has_table(id);
        let has_temporary_pin = self.table_pins.pin_new_table(id, table.as_fd(), is_first_table);
        Ok(Storage::Map { table, has_temporary_pin })
    }

    /// Whether this agent or an earlier one has installed a table for a frontend id.
    fn has_table(&self, id: u32) -> bool {
        self.installed_specs.contains_key(&id) || self.inherited_tables.contains(&id)
    }

    /// Reads the installed Maglev table of frontend `id` from the kernel; `None` if there is none. A table is stored
    /// either in the pool that all frontends share, or in a map of its own.
    pub(super) fn read_previous_table(
        &self,
        maps: &Maps,
        id: u32,
        size: TableSize,
    ) -> Result<Option<PreviousTable>, SyncError> {
        if !self.has_table(id) {
            return Ok(None);
        }

        if let Some(table) = self.pool.read().get(maps, id)? {
            // A node index that is too large for a slot is stored separately.
            let node_of = |slot: Slot| self.far_nodes.node_of(slot);
            return Ok(Some(PreviousTable::from_pooled(&table, size.slots(), node_of)));
        }
        self.read_table_map(maps, id, size)
    }

    /// Reads the installed Maglev table of frontend `id` from its own eBPF map; `None` if it has none. If the map
    /// cannot be opened, the table is recomputed. It then has each slot's present host, but not the earlier ones.
    fn read_table_map(
        &self,
        maps: &Maps,
        id: u32,
        size: TableSize,
    ) -> Result<Option<PreviousTable>, SyncError> {
        let (outer_fd, outer_name) = OuterMap::for_size(size).fd_and_name(maps);
        let Some(map_id) = sys::inner_id(outer_fd, outer_name, id)? else {
            return Ok(None);
        };

        // Opening a map that is not pinned needs `CAP_SYS_ADMIN`.
        let pinned = self.table_pins.get(id, map_id);
        let Some(table_map) = pinned.or_else(|| sys::map_by_id(map_id).ok()) else {
            let spec = self.installed_specs.get(&id);
            let recomputed_table = spec.map(|spec| PreviousTable::of(&spec.nodes()));
            return Ok(recomputed_table);
        };

        // Each element of the map is one cache line of 32-bit words.
        let mut lines = Vec::new();
        let name_in_errors = "a table";
        sys::read_batches(table_map.as_fd(), name_in_errors, |_: &[u32], batch: &[Words]| {
            lines.extend_from_slice(batch);
        })?;

        // A slot has one byte for its host's index. `far_nodes` has the indices that do not fit.
        let node_of = |slot: Slot| self.far_nodes.node_of(slot);
        Ok(PreviousTable::read(&lines, size.slots(), node_of))
    }
}

/// Stores the `built` Maglev tables in the array of maps `outer_map`, each at its frontend's id. Skips the tables whose
/// size belongs in the other array, and those that live in the shared table pool.
fn install_table_maps(
    maps: &Maps,
    outer_map: OuterMap,
    built: &[BuiltTable],
) -> Result<(), SyncError> {
    let mut ids = Vec::new();
    let mut fds = Vec::new();
    for BuiltTable { id, spec, storage } in built {
        if OuterMap::for_size(spec.size) == outer_map
            && let Storage::Map { table, .. } = storage
        {
            ids.push(*id);
            fds.push(sys::fd_number(table.as_fd()));
        }
    }

    let (outer_fd, outer_name) = outer_map.fd_and_name(maps);
    Ok(sys::update_batch(outer_fd, outer_name, &ids, &fds)?)
}
