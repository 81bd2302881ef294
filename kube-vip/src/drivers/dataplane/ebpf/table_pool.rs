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

        let mut used_cells = HashSet::new();
        let mut frontends_without_chunk = Vec::new();
        sys::read_batches(maps.pool_cells.as_fd(), "POOL_CELLS", |ids: &[u32], values: &[u32]| {
            for (id, value) in ids.iter().zip(values) {
                // `POOL_CELLS` holds the cell plus one, so that 0 means none.
                let Some(cell) = value.checked_sub(1) else { continue };
                used_cells.insert(cell);
                if cell >= cell_count {
                    frontends_without_chunk.push(*id);
                }
            }
        })?;
        // Running programs may still read the unused cells, so those do not become free at once.
        self.pending_free = (0..cell_count).filter(|cell| !used_cells.contains(cell)).collect();

        // Reset the frontends whose cell is in a chunk that has no pin. That chunk will be recreated, and its cells
        // will hold the tables of other frontends.
        let no_cells = vec![0_u32; frontends_without_chunk.len()];
        sys::update_batch(
            maps.pool_cells.as_fd(),
            "POOL_CELLS",
            &frontends_without_chunk,
            &no_cells,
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
        // Reserve all cells first, so that `store` always finds a free one.
        let needed_cells = tables.iter().filter(|(_, table)| table.is_some()).count();
        self.reserve(maps, pins, needed_cells)?;

        // `TABLES_SIZED` is an array of standalone table maps, indexed by frontend id.
        let standalone_tables = maps.tables_sized.fd().as_fd();
        let mut with_obsolete_map = Vec::new();
        for &(id, table) in tables {
            let old_cell = cell_of(maps, id)?;
            let new_cell = match table {
                Some(table) => self.store(table)?,
                None => None,
            };

            // A frontend that enters the pool may leave a standalone map behind.
            let enters_pool = old_cell.is_none() && new_cell.is_some();
            if enters_pool && sys::inner_id(standalone_tables, "TABLES_SIZED", id)?.is_some() {
                with_obsolete_map.push(id);
            }

            set_cell(maps, id, new_cell)?;
            // Running programs may still read the old cell, so it does not become free at once.
            self.pending_free.extend(old_cell);
        }

        self.remove_standalone_maps(maps, pins, &with_obsolete_map)
    }

    /// Removes the standalone Maglev table maps, and their pins, of frontends that have moved into the shared pool.
    fn remove_standalone_maps(
        &mut self,
        maps: &Maps,
        pins: &TablePins,
        frontend_ids: &[u32],
    ) -> Result<(), SysError> {
        if frontend_ids.is_empty() {
            return Ok(());
        }

        // Wait for the running programs, which may still look for the standalone maps. Every write to an array of maps
        // waits for them, so write the pool's last chunk (array of tables) again.
        let last_chunk = self.chunks.len() - 1;
        self.install_chunks_and_wait_for_programs(maps, last_chunk)?;

        // `TABLES_SIZED` is the array of standalone table maps, indexed by frontend id.
        let standalone_tables = maps.tables_sized.fd().as_fd();
        sys::remove_batch(standalone_tables, "TABLES_SIZED", frontend_ids)?;
        for id in frontend_ids {
            pins.remove(*id);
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

    /// Ensures that the pool has this many free `cells`. A cell holds one Maglev table, and a chunk is an array of
    /// cells.
    fn reserve(&mut self, maps: &Maps, pins: &TablePins, cells: usize) -> Result<(), SysError> {
        if self.free.len() >= cells {
            return Ok(());
        }

        // Cells in `pending_free` cannot be used yet: their chunk is not installed, or a program may still read them.
        while self.free.len() + self.pending_free.len() < cells + SPARE_CELLS {
            self.add_chunk(pins)?;
        }

        // Installing chunks also waits for the running programs, and then moves all those cells to `free`.
        let first_to_write = self.first_chunk_to_write(maps)?;
        self.install_chunks_and_wait_for_programs(maps, first_to_write)
    }

    /// Creates and pins another array of Maglev tables (a chunk). Its elements (cells) become free once it is written
    /// to the outer map `POOL`.
    fn add_chunk(&mut self, pins: &TablePins) -> Result<(), SysError> {
        // `template` has the key and value types of a chunk. All chunks have the same length.
        let chunk = self.template.create(CHUNK_CELLS, Length::Fixed)?;
        let index = self.chunks.len() as u32;
        pins.pin_chunk(index, chunk.as_fd());
        self.chunks.push(chunk);

        let first_cell = index * CHUNK_CELLS;
        self.pending_free.extend(first_cell..first_cell + CHUNK_CELLS);
        Ok(())
    }

    /// Returns the index of the first chunk (array of tables) to write to the outer map `POOL`. Chunks are installed in
    /// order, so only the newest can be missing there.
    ///
    /// The last chunk is always written. The write makes the kernel wait for the running programs, which may still read
    /// cells that are about to be reused.
    fn first_chunk_to_write(&self, maps: &Maps) -> Result<usize, SysError> {
        let mut first = self.chunks.len() - 1;
        while first > 0 {
            let preceding = (first - 1) as u32;
            let is_installed = sys::inner_id(maps.pool.as_fd(), "POOL", preceding)?.is_some();
            if is_installed {
                break;
            }
            first -= 1;
        }
        Ok(first)
    }

    /// Writes the pool's arrays of tables (chunks), from index `first` on, to the outer map `POOL`. That write waits
    /// for all running programs (Linux kernel/bpf/syscall.c, `maybe_wait_bpf_programs`), so afterwards none can still
    /// read the cells in `pending_free`, and they become free.
    fn install_chunks_and_wait_for_programs(
        &mut self,
        maps: &Maps,
        first: usize,
    ) -> Result<(), SysError> {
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

/// Points a frontend to the pool's element ("cell") that holds its Maglev table, or marks the table as not pooled.
fn set_cell(maps: &Maps, frontend_id: u32, cell: Option<u32>) -> Result<(), SysError> {
    // `POOL_CELLS` holds the cell plus one, so that 0 means none.
    let value = cell.map_or(0, |cell| cell + 1);
    sys::update(maps.pool_cells.as_fd(), "POOL_CELLS", &frontend_id, &value)
}
