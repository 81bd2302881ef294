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
    copied_entries: HashMap<u64, CopiedEntry>,
    round: u32,
}

struct CopiedEntry {
    value_hash: u64,
    /// The last round in which the old map had the entry.
    last_seen_round: u32,
}

impl Transfer {
    /// Prepares copying the entries of the map `name` from a previous agent's data plane to the new one, converting
    /// them between the two layouts. Returns `None` if the old layout lacks the map.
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
            copied_entries: HashMap::new(),
            round: 0,
        }))
    }

    /// The number of copied entries that still exist.
    pub(super) fn records(&self) -> usize {
        self.copied_entries.len()
    }

    /// Brings the new map up to date with the old one, by applying the changes and removals since the last call.
    /// Entries that the new programs have written take precedence.
    ///
    /// # Errors
    ///
    /// A map operation failed, with `E2BIG` if the new map is too small.
    pub(super) fn round(&mut self) -> Result<(), SysError> {
        self.round += 1;
        self.copy_changes()?;
        self.remove_deleted_entries()
    }

    /// Copies the entries of the old map that are new or have changed since the last round.
    ///
    /// From the second round on, the new programs may write to the new map too, and their entries must not be
    /// overwritten. To recognise those, `copied_entries` remembers the hash of each value that was copied, by the hash
    /// of its key.
    fn copy_changes(&mut self) -> Result<(), SysError> {
        let Self { from, to, conversion, hasher, copied_entries, round } = self;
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
                let entry = CopiedEntry { value_hash, last_seen_round: *round };
                let earlier_copy = copied_entries.insert(hasher.hash_one(key), entry);
                if let Some(earlier_copy) = earlier_copy {
                    let is_original_unchanged = earlier_copy.value_hash == value_hash;
                    if is_original_unchanged {
                        continue;
                    }

                    let hash_in_new_map = to.get(key)?.map(|value| hasher.hash_one(&value[..]));
                    let is_changed_by_new_programs =
                        hash_in_new_map != Some(earlier_copy.value_hash);
                    if is_changed_by_new_programs {
                        continue;
                    }
                } else if *round > 1 {
                    // The new programs may have this key by now. Unlike the batch, an insert would not overwrite it.
                    to.insert(key, value)?;
                    continue;
                }

                changed_keys.extend_from_slice(key);
                changed_values.extend_from_slice(value);
            }
            to.write(&changed_keys, &changed_values)
        })
    }

    /// Removes from the new map the entries that have been deleted from the old map since they were copied. An entry
    /// stays if the new programs have changed it meanwhile.
    fn remove_deleted_entries(&mut self) -> Result<(), SysError> {
        // An entry that this round has not seen is no longer in the old map. Only the hashes of its key and value are
        // known, so the new map must be searched for them.
        let gone: HashMap<_, _> = self
            .copied_entries
            .extract_if(|_, copied| copied.last_seen_round != self.round)
            .collect();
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

    // Some tables are stored in the table pool, whose maps (chunks) are reused as they are.
    for (index, chunk) in (0..).zip(&chunks) {
        new_pins.pin_chunk(index, chunk.as_fd());
    }
    table_pool::install(maps, 0, &chunks)?;

    let frontends: Vec<_> = maps.frontends.iter().flatten().map(|(_, frontend)| frontend).collect();
    copy_pool_cells(old, &frontends, maps)?;

    // The other tables have a map each.
    fill_outer_maps(old, &old_pins, &new_pins, &frontends, maps)
}

/// Carries the previous agent's Maglev tables over to the new data plane: pins the table of each of `frontends` in the
/// new directory, and inserts it into the new array of maps for its size.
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

/// Copies the map `POOL_CELLS`, which says where in the table pool each frontend's Maglev table is, from a previous
/// agent's data plane. Does nothing if that has no pool.
fn copy_pool_cells(old: &Leftover, frontends: &[Frontend], maps: &Maps) -> Result<(), SysError> {
    let Ok(cells) = sys::open_pinned(&old.map("POOL_CELLS")) else { return Ok(()) };
    for Frontend { id, .. } in frontends {
        let cell: u32 = sys::lookup(cells.as_fd(), "POOL_CELLS", id)?.unwrap_or(0);
        sys::update(maps.pool_cells.as_fd(), "POOL_CELLS", id, &cell)?;
    }
    Ok(())
}

/// Opens a frontend's Maglev table, which is the kernel's map `map_id`, and pins it among `new_pins`.
fn repin_table(
    old_pins: &TablePins,
    new_pins: &TablePins,
    frontend_id: u32,
    map_id: u32,
) -> Result<OwnedFd, TakeoverError> {
    let table = match old_pins.get(frontend_id, map_id) {
        Some(pinned) => pinned,
        None => sys::map_by_id(map_id).map_err(|_| TakeoverError::Table(frontend_id))?,
    };

    // The new directory usually has no pin for this frontend yet. If it has, the table gets a temporary pin, which then
    // replaces that one.
    let is_first_table = true;
    let has_temporary_pin = new_pins.pin_new_table(frontend_id, table.as_fd(), is_first_table);
    if has_temporary_pin {
        new_pins.commit_temporary_pin(frontend_id);
    }
    Ok(table)
}
