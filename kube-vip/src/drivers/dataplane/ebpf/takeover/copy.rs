//! Copies entries between maps in incremental rounds, while programs may write to both.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::os::fd::AsFd as _;

use kube_vip_common::frontend::Frontend;
use kube_vip_common::table::DEFAULT_TABLE_SLOTS;

use super::TakeoverError;
use crate::drivers::dataplane::ebpf::layout::{Conversion, Layout};
use crate::drivers::dataplane::ebpf::maps::Maps;
use crate::drivers::dataplane::ebpf::pins::{Leftover, Pins};
use crate::drivers::dataplane::ebpf::sys::{self, RawMap, SysError};
use crate::drivers::dataplane::ebpf::table_pins::TablePins;
use crate::drivers::dataplane::ebpf::table_pool;

/// A batch takes as long as a single update, but needs a descriptor per table.
const TABLES_PER_BATCH: usize = 512;

/// An incremental copy from an old map to a new one.
pub(super) struct Transfer {
    from: RawMap,
    to: RawMap,
    conversion: Conversion,
    hasher: RandomState,
    /// The copied entries: key hash to value hash and the last round in which the entry was seen.
    written: HashMap<u64, (u64, u32)>,
    round: u32,
}

impl Transfer {
    /// Returns `None` if the old layout lacks the map.
    ///
    /// # Errors
    ///
    /// The map cannot be opened, or the layouts are incompatible.
    pub(super) fn new(
        (old, old_layout): (&Leftover, &Layout),
        (new, new_layout): (&Pins, &Layout),
        name: &'static str,
    ) -> Result<Option<Self>, TakeoverError> {
        let Some(known) = old_layout.0.get(name) else { return Ok(None) };
        let known_here = new_layout.0.get(name).ok_or(TakeoverError::Untyped(name))?;
        let from = RawMap::open_pinned(&old.map(name), name)?;
        let to = RawMap::open_pinned(&new.maps().join(name), name)?;
        let sizes = |map: &RawMap| [map.info.key_size, map.info.value_size].map(|it| it as usize);
        let conversion = Conversion::new((known, sizes(&from)), (known_here, sizes(&to)))
            .map_err(|why| TakeoverError::Conversion { map: name, why })?;
        let (hasher, written) = (RandomState::new(), HashMap::new());
        Ok(Some(Self { from, to, conversion, hasher, written, round: 0 }))
    }

    /// The number of copied entries that still exist.
    pub(super) fn records(&self) -> usize {
        self.written.len()
    }

    /// Applies the changes and removals since the last round. Entries that the new programs have written take
    /// precedence.
    ///
    /// # Errors
    ///
    /// A map operation failed, with `E2BIG` if the new map is too small.
    pub(super) fn round(&mut self) -> Result<(), SysError> {
        self.round += 1;
        let Self { from, to, conversion, hasher, written, round } = self;
        let (key, value) = (to.info.key_size as usize, to.info.value_size as usize);
        from.read(|keys, values| {
            let (keys, values) = (conversion.keys(keys), conversion.values(values));
            let (mut new_keys, mut new_values) = (Vec::new(), Vec::new());
            for (key, value) in keys.chunks(key).zip(values.chunks(value)) {
                // Skip unused array elements.
                if from.is_array() && value.iter().all(|byte| *byte == 0) {
                    continue;
                }
                let (id, now) = (hasher.hash_one(key), hasher.hash_one(value));
                let before = written.insert(id, (now, *round));
                match before {
                    Some((before, _)) if before == now => continue,
                    Some((before, _)) => {
                        let there = to.get(key)?;
                        if there.is_none_or(|there| hasher.hash_one(&there[..]) != before) {
                            continue;
                        }
                    }
                    None if *round > 1 => {
                        to.insert(key, value)?;
                        continue;
                    }
                    None => {}
                }
                new_keys.extend_from_slice(key);
                new_values.extend_from_slice(value);
            }
            to.write(&new_keys, &new_values)
        })?;
        let before = written.len();
        let mut gone = HashMap::new();
        written.retain(|id, (value, seen)| {
            let stays = seen == round;
            if !stays {
                gone.insert(*id, *value);
            }
            stays
        });
        if before == written.len() {
            return Ok(());
        }
        let mut removed = Vec::new();
        to.read(|keys, values| {
            let elements = keys.chunks(key).zip(values.chunks(value));
            let theirs = elements.filter(|(key, value)| {
                gone.get(&hasher.hash_one(*key)) == Some(&hasher.hash_one(*value))
            });
            removed.extend(theirs.map(|(key, _)| key.to_vec()));
            Ok(())
        })?;
        removed.iter().try_for_each(|key| to.remove(key))
    }
}

/// Inserts the old Maglev tables into the new outer maps. Installed tables are immutable, so they need no copy.
///
/// # Errors
///
/// The table layout has changed, or a table cannot be opened.
pub(super) fn reuse_tables(
    (old, old_layout): (&Leftover, &Layout),
    (new, new_layout): (&Pins, &Layout),
    maps: &Maps,
) -> Result<(), TakeoverError> {
    let is_same = |name| old_layout.0.get(name) == new_layout.0.get(name);
    let (from, to) = (old.tables(), TablePins::create(new));
    let chunks = from.chunks();
    if !is_same("TABLE") || !chunks.is_empty() && !is_same("POOL_CHUNK") {
        return Err(TakeoverError::Tables);
    }
    (0..).zip(&chunks).for_each(|(index, chunk)| to.pin_chunk(index, chunk.as_fd()));
    table_pool::install(maps, 0, &chunks)?;

    let frontends: Vec<_> = maps.frontends.iter().filter_map(|entry| Some(entry.ok()?.1)).collect();
    if let Ok(cells) = sys::open_pinned(&old.map("POOL_CELLS")) {
        for Frontend { id, .. } in &frontends {
            let cell: u32 = sys::lookup(cells.as_fd(), "POOL_CELLS", id)?.unwrap_or(0);
            sys::update(maps.pool_cells.as_fd(), "POOL_CELLS", id, &cell)?;
        }
    }
    for (map, name, is_usual) in
        [(&maps.tables, "TABLES", true), (&maps.tables_sized, "TABLES_SIZED", false)]
    {
        let outer = RawMap::open_pinned(&old.map(name), name)?;
        for batch in frontends.chunks(TABLES_PER_BATCH) {
            let mut tables = Vec::new();
            for &Frontend { id, .. } in
                batch.iter().filter(|it| (it.slots == DEFAULT_TABLE_SLOTS) == is_usual)
            {
                let Some(number) = sys::inner_id(outer.map().as_fd(), name, id)? else { continue };
                let opened = from.get(id, number).map_or_else(|| sys::map_by_id(number), Ok);
                let table = opened.map_err(|_| TakeoverError::Table(id))?;
                if to.prepare(id, table.as_fd(), true) {
                    to.replace(id);
                }
                tables.push((id, table));
            }
            let (ids, fds): (Vec<_>, Vec<_>) =
                tables.iter().map(|(id, table)| (*id, sys::fd_number(table.as_fd()))).unzip();
            sys::update_batch(map.fd().as_fd(), name, &ids, &fds)?;
        }
    }
    Ok(())
}
