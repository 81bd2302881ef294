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
        let cells = 0..self.chunks.len() as u32 * CHUNK_CELLS;
        let (mut used, mut lost) = (HashSet::new(), Vec::new());
        sys::read_batches(maps.pool_cells.as_fd(), "POOL_CELLS", |ids: &[u32], values: &[u32]| {
            used.extend(values.iter().filter_map(|value| value.checked_sub(1)));
            lost.extend(
                ids.iter().zip(values).filter(|(_, value)| **value > cells.end).map(|(id, _)| *id),
            );
        })?;
        self.retired = cells.filter(|cell| !used.contains(cell)).collect();
        // A chunk without a pin will be replaced, and its cells given to other frontends.
        sys::update_batch(maps.pool_cells.as_fd(), "POOL_CELLS", &lost, &vec![0_u32; lost.len()])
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
        self.reserve(maps, pins, tables.iter().filter(|(_, table)| table.is_some()).count())?;
        let mut outdated = Vec::new();
        for (id, table) in tables {
            let old = cell_of(maps, *id)?;
            let new = table.and_then(|table| Some((table, self.free.pop()?)));
            if let Some((table, cell)) = new {
                let chunk = &self.chunks[(cell / CHUNK_CELLS) as usize];
                sys::update(chunk.as_fd(), "POOL_CHUNK", &(cell % CHUNK_CELLS), table)?;
                if old.is_none()
                    && sys::inner_id(maps.tables_sized.fd().as_fd(), "TABLES_SIZED", *id)?.is_some()
                {
                    outdated.push(*id);
                }
            }
            sys::update(
                maps.pool_cells.as_fd(),
                "POOL_CELLS",
                id,
                &new.map_or(0, |(_, cell)| cell + 1),
            )?;
            self.retired.extend(old);
        }
        if !outdated.is_empty() {
            self.install_from(maps, self.chunks.len() - 1)?;
            sys::remove_batch(maps.tables_sized.fd().as_fd(), "TABLES_SIZED", &outdated)?;
            outdated.into_iter().for_each(|id| pins.remove(id));
        }
        Ok(())
    }

    fn reserve(&mut self, maps: &Maps, pins: &TablePins, cells: usize) -> Result<(), SysError> {
        if self.free.len() >= cells {
            return Ok(());
        }
        while self.free.len() + self.retired.len() < cells + SPARE_CELLS {
            let (chunk, index) =
                (self.template.create(CHUNK_CELLS, Length::One)?, self.chunks.len() as u32);
            pins.pin_chunk(index, chunk.as_fd());
            self.chunks.push(chunk);
            self.retired.extend(index * CHUNK_CELLS..(index + 1) * CHUNK_CELLS);
        }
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
    let (indices, fds): (Vec<u32>, Vec<u32>) =
        (first..).zip(chunks.iter().map(|it| sys::fd_number(it.as_fd()))).unzip();
    sys::update_batch(maps.pool.as_fd(), "POOL", &indices, &fds)
}

fn cell_of(maps: &Maps, id: u32) -> Result<Option<u32>, SysError> {
    let cell: Option<u32> = sys::lookup(maps.pool_cells.as_fd(), "POOL_CELLS", &id)?;
    Ok(cell.and_then(|cell| cell.checked_sub(1)))
}
