//! Copies entries between maps in incremental rounds, while programs may write to both.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::os::fd::{AsFd as _, OwnedFd};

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
    /// By the hash of their keys.
    written: HashMap<u64, CopiedEntry>,
    round: u32,
}

struct CopiedEntry {
    value_hash: u64,
    /// The last round in which the old map had the entry.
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
        let Some(old_elements) = old_layout.0.get(name) else { return Ok(None) };
        let new_elements = new_layout.0.get(name).ok_or(TakeoverError::Untyped(name))?;

        let from = RawMap::open_pinned(&old.map(name), name)?;
        let to = RawMap::open_pinned(&new.maps().join(name), name)?;
        let conversion = Conversion::new((old_elements, sizes(&from)), (new_elements, sizes(&to)))
            .map_err(|why| TakeoverError::Conversion { map: name, why })?;

        Ok(Some(Self {
            from,
            to,
            conversion,
            hasher: RandomState::new(),
            written: HashMap::new(),
            round: 0,
        }))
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
        self.copy_changes()?;
        self.copy_removals()
    }

    /// Copies the entries that are new or have changed since the last round, unless the new programs have written them.
    fn copy_changes(&mut self) -> Result<(), SysError> {
        let Self { from, to, conversion, hasher, written, round } = self;
        let [key_size, value_size] = sizes(to);

        from.read(|keys, values| {
            let keys = conversion.keys(keys);
            let values = conversion.values(values);
            let mut changed_keys = Vec::new();
            let mut changed_values = Vec::new();

            for (key, value) in keys.chunks(key_size).zip(values.chunks(value_size)) {
                let is_unused_element = from.is_array() && value.iter().all(|byte| *byte == 0);
                if is_unused_element {
                    continue;
                }

                let value_hash = hasher.hash_one(value);
                let entry = CopiedEntry { value_hash, round: *round };
                let earlier_copy = written.insert(hasher.hash_one(key), entry);
                let joins_batch = match earlier_copy {
                    // The new programs do not run yet in the first round.
                    None if *round == 1 => true,
                    // The new programs may have this key by now, so insert it singly: a batch would overwrite it.
                    None => {
                        to.insert(key, value)?;
                        false
                    }
                    Some(copied) if copied.value_hash == value_hash => false,
                    // The copy is updated only if the new programs have neither changed nor removed it.
                    Some(copied) => {
                        let current_hash = to.get(key)?.map(|value| hasher.hash_one(&value[..]));
                        current_hash == Some(copied.value_hash)
                    }
                };

                if joins_batch {
                    changed_keys.extend_from_slice(key);
                    changed_values.extend_from_slice(value);
                }
            }
            to.write(&changed_keys, &changed_values)
        })
    }

    /// Removes the unchanged copies of entries that have left the old map.
    fn copy_removals(&mut self) -> Result<(), SysError> {
        let gone: HashMap<_, _> =
            self.written.extract_if(|_, copied| copied.round != self.round).collect();
        if gone.is_empty() {
            return Ok(());
        }

        let [key_size, value_size] = sizes(&self.to);
        let mut stale = Vec::new();
        self.to.read(|keys, values| {
            for (key, value) in keys.chunks(key_size).zip(values.chunks(value_size)) {
                if let Some(copied) = gone.get(&self.hasher.hash_one(key))
                    && copied.value_hash == self.hasher.hash_one(value)
                {
                    stale.push(key.to_vec());
                }
            }
            Ok(())
        })?;

        for key in &stale {
            self.to.remove(key)?;
        }
        Ok(())
    }
}

/// The key and value sizes that the kernel reports.
fn sizes(map: &RawMap) -> [usize; 2] {
    [map.info.key_size as usize, map.info.value_size as usize]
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
    let old_pins = old.tables();
    let new_pins = TablePins::create(new);
    let chunks = old_pins.chunks();

    let has_changed = |name| old_layout.0.get(name) != new_layout.0.get(name);
    if has_changed("TABLE") || (!chunks.is_empty() && has_changed("POOL_CHUNK")) {
        return Err(TakeoverError::Tables);
    }

    for (index, chunk) in (0..).zip(&chunks) {
        new_pins.pin_chunk(index, chunk.as_fd());
    }
    table_pool::install(maps, 0, &chunks)?;

    let frontends: Vec<_> = maps.frontends.iter().flatten().map(|(_, frontend)| frontend).collect();
    copy_pool_cells(old, &frontends, maps)?;

    fill_outer_maps(old, &old_pins, &new_pins, &frontends, maps)
}

/// Pins the tables of `frontends` anew, and inserts each into the new outer map for its size.
fn fill_outer_maps(
    old: &Leftover,
    old_pins: &TablePins,
    new_pins: &TablePins,
    frontends: &[Frontend],
    maps: &Maps,
) -> Result<(), TakeoverError> {
    let outer_maps = [(&maps.tables, "TABLES", true), (&maps.tables_sized, "TABLES_SIZED", false)];
    for (new_outer, name, is_for_default_size) in outer_maps {
        let old_outer = RawMap::open_pinned(&old.map(name), name)?;

        for batch in frontends.chunks(TABLES_PER_BATCH) {
            let mut ids = Vec::new();
            let mut tables = Vec::new();
            for &Frontend { id, slots, .. } in batch {
                let has_default_size = slots == DEFAULT_TABLE_SLOTS;
                if has_default_size != is_for_default_size {
                    continue;
                }
                if let Some(map_id) = sys::inner_id(old_outer.map().as_fd(), name, id)? {
                    ids.push(id);
                    tables.push(repin_table(old_pins, new_pins, id, map_id)?);
                }
            }

            let fds: Vec<_> = tables.iter().map(|table| sys::fd_number(table.as_fd())).collect();
            sys::update_batch(new_outer.fd().as_fd(), name, &ids, &fds)?;
        }
    }
    Ok(())
}

fn copy_pool_cells(old: &Leftover, frontends: &[Frontend], maps: &Maps) -> Result<(), SysError> {
    let Ok(cells) = sys::open_pinned(&old.map("POOL_CELLS")) else { return Ok(()) };
    for Frontend { id, .. } in frontends {
        let cell: u32 = sys::lookup(cells.as_fd(), "POOL_CELLS", id)?.unwrap_or(0);
        sys::update(maps.pool_cells.as_fd(), "POOL_CELLS", id, &cell)?;
    }
    Ok(())
}

/// Opens the table of frontend `id`, and pins it in the new directory.
fn repin_table(
    from: &TablePins,
    to: &TablePins,
    id: u32,
    map_id: u32,
) -> Result<OwnedFd, TakeoverError> {
    let table = match from.get(id, map_id) {
        Some(pinned) => pinned,
        None => sys::map_by_id(map_id).map_err(|_| TakeoverError::Table(id))?,
    };

    let is_first = true;
    let has_temporary_pin = to.prepare(id, table.as_fd(), is_first);
    if has_temporary_pin {
        to.replace(id);
    }
    Ok(table)
}
