//! Copies entries between maps in incremental rounds, while programs may write to both.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::os::fd::{AsFd as _, OwnedFd};

use kube_vip_common::frontend::Frontend;
use kube_vip_common::table::DEFAULT_TABLE_SLOTS;

use super::{NewDataPlane, OldDataPlane, TakeoverError};
use crate::drivers::dataplane::ebpf::layout::Conversion;
use crate::drivers::dataplane::ebpf::maps::Maps;
use crate::drivers::dataplane::ebpf::pins::Leftover;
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
    copied: CopiedEntries,
}

/// Remembers hashes of the entries that have been copied, to tell the old programs' changes from the new programs'.
struct CopiedEntries {
    hasher: RandomState,
    by_key_hash: HashMap<u64, CopiedEntry>,
    /// The number of the current round of copying, from 1.
    round: u32,
}

/// How an entry of the old map gets into the new one.
enum CopyAction {
    Skip,
    InsertIfAbsent,
    Overwrite,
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
        old: &OldDataPlane<'_>,
        new: &NewDataPlane<'_>,
        name: &'static str,
    ) -> Result<Option<Self>, TakeoverError> {
        // A layout has the key and value types of each map. A map without BTF is missing from it, and so "untyped".
        let Some(old_types) = old.layout.maps.get(name) else { return Ok(None) };
        let new_types = new.layout.maps.get(name).ok_or(TakeoverError::Untyped(name))?;

        let from = RawMap::open_pinned(&old.pins.map(name), name)?;
        let to = RawMap::open_pinned(&new.pins.maps().join(name), name)?;
        let conversion = Conversion::new((old_types, sizes(&from)), (new_types, sizes(&to)))
            .map_err(|why| TakeoverError::Conversion { map: name, why })?;

        let copied =
            CopiedEntries { hasher: RandomState::new(), by_key_hash: HashMap::new(), round: 0 };
        Ok(Some(Self { from, to, conversion, copied }))
    }

    /// The number of entries that the old map had in the last round of copying.
    pub(super) fn entry_count(&self) -> usize {
        self.copied.by_key_hash.len()
    }

    /// Brings the new map up to date with the old one, by applying the changes and removals since the last call.
    /// Entries that the new programs have written take precedence.
    ///
    /// # Errors
    ///
    /// A map operation failed, with `E2BIG` if the new map is too small.
    pub(super) fn round(&mut self) -> Result<(), SysError> {
        self.copied.round += 1;
        self.copy_changes()?;
        self.remove_deleted_entries()
    }

    /// Copies the entries of the old map that are new or have changed since the last round, converted to the new
    /// layout. Entries that the new programs have written to the new map are not overwritten.
    fn copy_changes(&mut self) -> Result<(), SysError> {
        let Self { from, to, conversion, copied } = self;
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

                match copied.record_entry_and_choose_action(key, value, to)? {
                    CopyAction::Skip => {}
                    CopyAction::InsertIfAbsent => {
                        to.insert(key, value)?;
                    }
                    CopyAction::Overwrite => {
                        changed_keys.extend_from_slice(key);
                        changed_values.extend_from_slice(value);
                    }
                }
            }
            to.write(&changed_keys, &changed_values)
        })
    }

    /// Removes from the new map the entries that have been deleted from the old map since they were copied. An entry
    /// stays if the new programs have changed it meanwhile.
    fn remove_deleted_entries(&mut self) -> Result<(), SysError> {
        // An entry that this round has not seen is no longer in the old map. Only the hashes of its key and value are
        // known, so the new map must be searched for them.
        let CopiedEntries { hasher, by_key_hash, round } = &mut self.copied;
        let deleted: HashMap<_, _> =
            by_key_hash.extract_if(|_, copied| copied.last_seen_round != *round).collect();
        if deleted.is_empty() {
            return Ok(());
        }

        let [key_size, value_size] = sizes(&self.to);
        let mut stale_keys = Vec::new();
        self.to.read(|keys, values| {
            for (key, value) in keys.chunks(key_size).zip(values.chunks(value_size)) {
                if let Some(copied) = deleted.get(&hasher.hash_one(key))
                    && copied.value_hash == hasher.hash_one(value)
                {
                    stale_keys.push(key.to_vec());
                }
            }
            Ok(())
        })?;

        for key in &stale_keys {
            self.to.remove(key)?;
        }
        Ok(())
    }
}

impl CopiedEntries {
    /// Decides how to copy an entry of the old map to `new_map`, and remembers it as seen in this round.
    ///
    /// From the second round on, the new programs may write to `new_map` too. Their entries take precedence.
    fn record_entry_and_choose_action(
        &mut self,
        key: &[u8],
        value: &[u8],
        new_map: &RawMap,
    ) -> Result<CopyAction, SysError> {
        let value_hash = self.hasher.hash_one(value);
        let entry = CopiedEntry { value_hash, last_seen_round: self.round };
        let earlier_copy = self.by_key_hash.insert(self.hasher.hash_one(key), entry);

        let Some(earlier_copy) = earlier_copy else {
            // After the first round, the new programs may have added this key themselves.
            return Ok(if self.round > 1 {
                CopyAction::InsertIfAbsent
            } else {
                CopyAction::Overwrite
            });
        };

        let is_unchanged_in_old_map = earlier_copy.value_hash == value_hash;
        if is_unchanged_in_old_map {
            return Ok(CopyAction::Skip);
        }

        let hash_in_new_map = new_map.get(key)?.map(|value| self.hasher.hash_one(&value[..]));
        let is_changed_by_new_programs = hash_in_new_map != Some(earlier_copy.value_hash);
        Ok(if is_changed_by_new_programs { CopyAction::Skip } else { CopyAction::Overwrite })
    }
}

/// The key and value sizes that the kernel reports.
fn sizes(map: &RawMap) -> [usize; 2] {
    [map.info.key_size as usize, map.info.value_size as usize]
}

/// Carries the old data plane's Maglev tables over to the new `maps`. A table never changes once it is installed, so
/// the kernel maps that hold the tables are shared instead of copied.
///
/// # Errors
///
/// The table layout has changed, or a table cannot be opened.
pub(super) fn reuse_tables(
    old: &OldDataPlane<'_>,
    new: &NewDataPlane<'_>,
    maps: &Maps,
) -> Result<(), TakeoverError> {
    let old_pins = old.pins.tables();
    let new_pins = TablePins::create(new.pins);
    let chunks = old_pins.chunks();

    let has_new_layout = |name| old.layout.maps.get(name) != new.layout.maps.get(name);
    if has_new_layout("TABLE") || (!chunks.is_empty() && has_new_layout("POOL_CHUNK")) {
        return Err(TakeoverError::Tables);
    }

    // Some tables are stored in the table pool, whose maps (chunks) are reused as they are.
    for (index, chunk) in (0..).zip(&chunks) {
        new_pins.pin_chunk(index, chunk.as_fd());
    }
    table_pool::install(maps, 0, &chunks)?;

    let frontends: Vec<_> = maps.frontends.iter().flatten().map(|(_, frontend)| frontend).collect();
    copy_pool_cells(old.pins, &frontends, maps)?;

    // The other tables have a map each.
    fill_outer_maps(old.pins, &old_pins, &new_pins, &frontends, maps)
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
    for (new_outer, name) in [(&maps.tables, "TABLES"), (&maps.tables_sized, "TABLES_SIZED")] {
        // `TABLES` holds the tables of the default size, and `TABLES_SIZED` all others.
        let is_for_default_size = name == "TABLES";
        let old_outer = RawMap::open_pinned(&old.map(name), name)?;

        for batch in frontends.chunks(TABLES_PER_BATCH) {
            let mut ids = Vec::new();
            let mut tables = Vec::new();
            for &Frontend { id, slots, .. } in batch {
                let has_default_size = slots == DEFAULT_TABLE_SLOTS;
                if has_default_size != is_for_default_size {
                    continue;
                }
                // A table that is stored in the shared pool has no map of its own.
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

    // The final pin name is usually free. If it is taken, the table gets a temporary pin, which then replaces that one.
    let tries_final_name_first = true;
    let has_temporary_pin =
        new_pins.pin_new_table(frontend_id, table.as_fd(), tries_final_name_first);
    if has_temporary_pin {
        new_pins.commit_temporary_pin(frontend_id);
    }
    Ok(table)
}
