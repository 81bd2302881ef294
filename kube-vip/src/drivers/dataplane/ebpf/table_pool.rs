//! Allocates and writes the cells of `POOL`; see [`kube_vip_common::pool`].
//!
//! A new table goes into a free cell, and one write to `POOL_CELLS` switches its frontend over.

use std::collections::HashSet;
use std::os::fd::{AsFd as _, OwnedFd};

use kube_vip_common::pool::{CHUNK_CELLS, PooledTable};

use super::maps::Maps;
use super::sys::{self, Length, MapTemplate, SysError};
use super::table_pins::TablePins;

/// Cells kept beyond the need, so that few updates wait for retired ones.
const SPARE_CELLS: usize = 32;

pub(crate) struct TablePool {
    template: MapTemplate,
    chunks: Vec<OwnedFd>,
    free: Vec<u32>,
    /// Cells that a running program may still be reading.
    retired: Vec<u32>,
}

impl TablePool {
    pub(crate) fn new(maps: &Maps) -> Result<Self, SysError> {
        let template = MapTemplate::of(maps.pool_chunk.as_fd(), "POOL_CHUNK")?;
        Ok(Self { template, chunks: Vec::new(), free: Vec::new(), retired: Vec::new() })
    }

    /// Adopts a previous agent's chunks.
    pub(crate) fn recover(&mut self, maps: &Maps, pins: &TablePins) -> Result<(), SysError> {
        self.chunks = pins.chunks();
        let cell_count = self.chunks.len() as u32 * CHUNK_CELLS;

        let mut used = HashSet::new();
        let mut lost_frontends = Vec::new();
        sys::read_batches(maps.pool_cells.as_fd(), "POOL_CELLS", |ids: &[u32], values: &[u32]| {
            for (id, value) in ids.iter().zip(values) {
                // `POOL_CELLS` holds the cell plus one, so that 0 means none.
                let Some(cell) = value.checked_sub(1) else { continue };
                used.insert(cell);
                if cell >= cell_count {
                    lost_frontends.push(*id);
                }
            }
        })?;
        self.retired = (0..cell_count).filter(|cell| !used.contains(cell)).collect();

        // A chunk without a pin will be replaced, and its cells given to other frontends.
        sys::update_batch(
            maps.pool_cells.as_fd(),
            "POOL_CELLS",
            &lost_frontends,
            &vec![0_u32; lost_frontends.len()],
        )
    }

    /// A frontend's table, if it is pooled.
    pub(crate) fn get(&self, maps: &Maps, id: u32) -> Result<Option<PooledTable>, SysError> {
        let Some(cell) = cell_of(maps, id)? else { return Ok(None) };
        let Some(chunk) = self.chunks.get((cell / CHUNK_CELLS) as usize) else { return Ok(None) };
        sys::lookup(chunk.as_fd(), "POOL_CHUNK", &(cell % CHUNK_CELLS))
    }

    /// Switches frontends to their new tables; `None` selects the frontend's own map.
    pub(crate) fn set(
        &mut self,
        maps: &Maps,
        pins: &TablePins,
        tables: &[(u32, Option<&PooledTable>)],
    ) -> Result<(), SysError> {
        let pooled = tables.iter().filter(|(_, table)| table.is_some()).count();
        self.reserve(maps, pins, pooled)?;

        let mut with_obsolete_map = Vec::new();
        let own_maps = maps.tables_sized.fd().as_fd();
        for &(id, table) in tables {
            let old_cell = cell_of(maps, id)?;
            let new_cell = match table {
                Some(table) => self.store(table)?,
                None => None,
            };

            let enters_pool = old_cell.is_none() && new_cell.is_some();
            if enters_pool && sys::inner_id(own_maps, "TABLES_SIZED", id)?.is_some() {
                with_obsolete_map.push(id);
            }

            // `POOL_CELLS` holds the cell plus one, so that 0 means none.
            let value = new_cell.map_or(0, |cell| cell + 1);
            sys::update(maps.pool_cells.as_fd(), "POOL_CELLS", &id, &value)?;
            self.retired.extend(old_cell);
        }

        if !with_obsolete_map.is_empty() {
            // Rewriting a chunk waits for the running programs, which may still look for the old maps.
            self.install_from(maps, self.chunks.len() - 1)?;
            sys::remove_batch(own_maps, "TABLES_SIZED", &with_obsolete_map)?;
            for id in with_obsolete_map {
                pins.remove(id);
            }
        }
        Ok(())
    }

    /// Writes a table to a free cell, and returns that cell.
    fn store(&mut self, table: &PooledTable) -> Result<Option<u32>, SysError> {
        let Some(cell) = self.free.pop() else { return Ok(None) };
        let chunk = &self.chunks[(cell / CHUNK_CELLS) as usize];
        sys::update(chunk.as_fd(), "POOL_CHUNK", &(cell % CHUNK_CELLS), table)?;
        Ok(Some(cell))
    }

    /// Ensures that this many cells are free, by adding chunks and freeing the retired cells.
    fn reserve(&mut self, maps: &Maps, pins: &TablePins, cells: usize) -> Result<(), SysError> {
        if self.free.len() >= cells {
            return Ok(());
        }

        while self.free.len() + self.retired.len() < cells + SPARE_CELLS {
            let chunk = self.template.create(CHUNK_CELLS, Length::One)?;
            let index = self.chunks.len() as u32;
            pins.pin_chunk(index, chunk.as_fd());
            self.chunks.push(chunk);
            self.retired.extend(index * CHUNK_CELLS..(index + 1) * CHUNK_CELLS);
        }

        // Install the chunks that `POOL` lacks. The last one is always written, because only a write frees retired
        // cells.
        let mut first = self.chunks.len() - 1;
        while first > 0 && sys::inner_id(maps.pool.as_fd(), "POOL", first as u32 - 1)?.is_none() {
            first -= 1;
        }
        self.install_from(maps, first)
    }

    /// Writes chunks to `POOL`. That waits for running programs (Linux kernel/bpf/syscall.c,
    /// `maybe_wait_bpf_programs`), so it also frees the retired cells.
    fn install_from(&mut self, maps: &Maps, first: usize) -> Result<(), SysError> {
        install(maps, first as u32, &self.chunks[first..])?;
        self.free.append(&mut self.retired);
        Ok(())
    }
}

pub(crate) fn install(maps: &Maps, first: u32, chunks: &[OwnedFd]) -> Result<(), SysError> {
    let indices: Vec<u32> = (first..).take(chunks.len()).collect();
    let fds: Vec<u32> = chunks.iter().map(|chunk| sys::fd_number(chunk.as_fd())).collect();
    sys::update_batch(maps.pool.as_fd(), "POOL", &indices, &fds)
}

fn cell_of(maps: &Maps, id: u32) -> Result<Option<u32>, SysError> {
    let cell: Option<u32> = sys::lookup(maps.pool_cells.as_fd(), "POOL_CELLS", &id)?;
    Ok(cell.and_then(|cell| cell.checked_sub(1)))
}
