//! Allocates and writes the cells of `POOL`; see [`kube_vip_common::pool`].
//!
//! A new table goes into a free cell, and one write to `POOL_CELLS` switches its frontend over.

use std::collections::HashSet;
use std::os::fd::{AsFd as _, OwnedFd};

use kube_vip_common::pool::{CHUNK_CELLS, PooledTable};

use super::maps::Maps;
use super::sys::{self, Length, MapTemplate, SysError};
use super::table_pins::TablePins;

/// Cells kept beyond the need, so that few updates wait for cells to become free.
const SPARE_CELLS: usize = 32;

pub(crate) struct TablePool {
    template: MapTemplate,
    chunks: Vec<OwnedFd>,
    free: Vec<u32>,
    /// Unused cells that are free only after the next write to `POOL`: a running program may still be reading them, or
    /// their chunk is not installed yet.
    pending_free: Vec<u32>,
}

impl TablePool {
    pub(crate) fn new(maps: &Maps) -> Result<Self, SysError> {
        let template = MapTemplate::of(maps.pool_chunk.as_fd(), "POOL_CHUNK")?;
        Ok(Self { template, chunks: Vec::new(), free: Vec::new(), pending_free: Vec::new() })
    }

    /// Takes over a previous agent's pool of Maglev tables. The pool consists of pinned arrays ("chunks"), each of
    /// whose elements ("cells") holds one table. `POOL_CELLS` says which cell each frontend uses.
    pub(crate) fn recover(&mut self, maps: &Maps, pins: &TablePins) -> Result<(), SysError> {
        self.chunks = pins.chunks();
        let cell_count = self.chunks.len() as u32 * CHUNK_CELLS;

        let mut used = HashSet::new();
        let mut frontends_without_chunk = Vec::new();
        sys::read_batches(maps.pool_cells.as_fd(), "POOL_CELLS", |ids: &[u32], values: &[u32]| {
            for (id, value) in ids.iter().zip(values) {
                // `POOL_CELLS` holds the cell plus one, so that 0 means none.
                let Some(cell) = value.checked_sub(1) else { continue };
                used.insert(cell);
                if cell >= cell_count {
                    frontends_without_chunk.push(*id);
                }
            }
        })?;
        // Running programs may still read the unused cells, so those do not become free at once.
        self.pending_free = (0..cell_count).filter(|cell| !used.contains(cell)).collect();

        // Reset the frontends whose cell is in a chunk that has no pin. That chunk will be recreated, and its cells
        // will hold the tables of other frontends.
        sys::update_batch(
            maps.pool_cells.as_fd(),
            "POOL_CELLS",
            &frontends_without_chunk,
            &vec![0_u32; frontends_without_chunk.len()],
        )
    }

    /// Reads the Maglev table of frontend `id` from the table pool; `None` if it is not stored there. The pool consists
    /// of arrays (chunks), each of whose elements (cells) holds one table.
    pub(crate) fn get(&self, maps: &Maps, id: u32) -> Result<Option<PooledTable>, SysError> {
        let Some(cell) = cell_of(maps, id)? else { return Ok(None) };
        let Some(chunk) = self.chunks.get((cell / CHUNK_CELLS) as usize) else { return Ok(None) };
        sys::lookup(chunk.as_fd(), "POOL_CHUNK", &(cell % CHUNK_CELLS))
    }

    /// Switches frontends, given by id, to their new Maglev tables. A pooled table is written to a free element
    /// ("cell") of the shared pool. `None` means that the frontend's table is a standalone map, which is installed
    /// already.
    pub(crate) fn set(
        &mut self,
        maps: &Maps,
        pins: &TablePins,
        tables: &[(u32, Option<&PooledTable>)],
    ) -> Result<(), SysError> {
        let pooled = tables.iter().filter(|(_, table)| table.is_some()).count();
        self.reserve(maps, pins, pooled)?;

        let mut with_obsolete_map = Vec::new();
        let standalone_tables = maps.tables_sized.fd().as_fd();
        for &(id, table) in tables {
            let old_cell = cell_of(maps, id)?;
            let new_cell = match table {
                Some(table) => self.store(table)?,
                None => None,
            };

            let enters_pool = old_cell.is_none() && new_cell.is_some();
            if enters_pool && sys::inner_id(standalone_tables, "TABLES_SIZED", id)?.is_some() {
                with_obsolete_map.push(id);
            }

            // `POOL_CELLS` holds the cell plus one, so that 0 means none.
            let value = new_cell.map_or(0, |cell| cell + 1);
            sys::update(maps.pool_cells.as_fd(), "POOL_CELLS", &id, &value)?;
            self.pending_free.extend(old_cell);
        }

        if !with_obsolete_map.is_empty() {
            // These frontends have moved into the pool, but running programs may still look for their standalone maps.
            // Rewriting a part of the pool makes the kernel wait for those programs.
            self.install_chunks_and_free_cells(maps, self.chunks.len() - 1)?;
            sys::remove_batch(standalone_tables, "TABLES_SIZED", &with_obsolete_map)?;
            for id in with_obsolete_map {
                pins.remove(id);
            }
        }
        Ok(())
    }

    /// Writes a Maglev table to a free cell, an element of one of the pool's arrays (chunks), and returns that cell's
    /// index. Returns `None` if no cell is free.
    fn store(&mut self, table: &PooledTable) -> Result<Option<u32>, SysError> {
        let Some(cell) = self.free.pop() else { return Ok(None) };
        let chunk = &self.chunks[(cell / CHUNK_CELLS) as usize];
        sys::update(chunk.as_fd(), "POOL_CHUNK", &(cell % CHUNK_CELLS), table)?;
        Ok(Some(cell))
    }

    /// Ensures that this many cells (places for one table) are free. Adds chunks (arrays of cells) if necessary, and
    /// writes them to `POOL`. The kernel waits for all running programs in that write, which makes the cells in
    /// `pending_free` safe to use.
    fn reserve(&mut self, maps: &Maps, pins: &TablePins, cells: usize) -> Result<(), SysError> {
        if self.free.len() >= cells {
            return Ok(());
        }

        while self.free.len() + self.pending_free.len() < cells + SPARE_CELLS {
            let chunk = self.template.create(CHUNK_CELLS, Length::One)?;
            let index = self.chunks.len() as u32;
            pins.pin_chunk(index, chunk.as_fd());
            self.chunks.push(chunk);
            self.pending_free.extend(index * CHUNK_CELLS..(index + 1) * CHUNK_CELLS);
        }

        // The chunks that `POOL` lacks are at the end. The last one is written even if it is installed, for the wait.
        let mut first_to_write = self.chunks.len() - 1;
        for index in (0..first_to_write).rev() {
            let is_installed = sys::inner_id(maps.pool.as_fd(), "POOL", index as u32)?.is_some();
            if is_installed {
                break;
            }
            first_to_write = index;
        }
        self.install_chunks_and_free_cells(maps, first_to_write)
    }

    /// Writes the pool's arrays of tables (chunks), from index `first` on, to the outer map `POOL`. That write waits
    /// for all running programs (Linux kernel/bpf/syscall.c, `maybe_wait_bpf_programs`), so afterwards none can still
    /// read the cells in `pending_free`, and they become free.
    fn install_chunks_and_free_cells(&mut self, maps: &Maps, first: usize) -> Result<(), SysError> {
        install(maps, first as u32, &self.chunks[first..])?;
        self.free.append(&mut self.pending_free);
        Ok(())
    }
}

/// Stores `chunks`, which are arrays of Maglev tables, in the outer map `POOL`, beginning at index `first`.
pub(crate) fn install(maps: &Maps, first: u32, chunks: &[OwnedFd]) -> Result<(), SysError> {
    let indices: Vec<u32> = (first..).take(chunks.len()).collect();
    let fds: Vec<u32> = chunks.iter().map(|chunk| sys::fd_number(chunk.as_fd())).collect();
    sys::update_batch(maps.pool.as_fd(), "POOL", &indices, &fds)
}

/// The index of the pool's element ("cell") that holds a frontend's Maglev table; `None` if the table is not pooled.
fn cell_of(maps: &Maps, frontend_id: u32) -> Result<Option<u32>, SysError> {
    // `POOL_CELLS` holds the cell plus one, so that 0 means none.
    let value: Option<u32> = sys::lookup(maps.pool_cells.as_fd(), "POOL_CELLS", &frontend_id)?;
    Ok(value.and_then(|value| value.checked_sub(1)))
}
