//! `POOL` and `POOL_CELLS`: small Maglev tables, packed into shared maps.
//!
//! A map of its own costs a [table](crate::table) of 953 slots 8 KiB and a pin. Most have few distinct slots, so a
//! pooled table stores those once, and one byte for each slot.

use crate::assert_size;
use crate::history::Past;
use crate::table::Slot;

/// Tables in each inner map of `POOL`.
pub const CHUNK_CELLS: u32 = 128;
/// Capacity of `POOL`: a cell for each of 2^20 frontends, and spare ones for replacing tables.
pub const MAX_CHUNKS: usize = 8200;

const MAX_SLOTS: usize = 960;
const MAX_ENTRIES: usize = 64;
const MAX_LOCALS: usize = 14;

/// A slot with its history.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    pub slot: Slot,
    pub past: Past,
}

/// An element of an inner map of `POOL`. It does not change while `POOL_CELLS` refers to it.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PooledTable {
    /// As [`Header::changed`](crate::table::Header::changed).
    pub changed: u32,
    /// The number of `locals` in use.
    pub local_count: u32,
    /// The backends on this host.
    pub locals: [Slot; MAX_LOCALS],
    entries: [Entry; MAX_ENTRIES],
    /// Each slot's index into `entries`.
    indices: [u8; MAX_SLOTS],
}

assert_size!(Entry: 8, PooledTable: 1536);

impl Entry {
    /// A cheap hash of the backend and the most recent previous host.
    fn hint_hash(self) -> usize {
        let [newest_host, ..] = self.past.nodes;
        self.slot.backend() as usize + 37 * usize::from(newest_host)
    }
}

/// Returns the position of `entry` among the first `count` of `entries`. A new entry is appended and increments
/// `count`, or yields `None` if there is no room.
fn find_or_append(entries: &mut [Entry], count: &mut usize, entry: Entry) -> Option<usize> {
    if let Some(position) = entries[..*count].iter().position(|stored| *stored == entry) {
        return Some(position);
    }

    let position = *count;
    *entries.get_mut(position)? = entry;
    *count += 1;
    Some(position)
}

impl Default for PooledTable {
    fn default() -> Self {
        Self {
            changed: 0,
            local_count: 0,
            locals: [Slot::NONE; MAX_LOCALS],
            entries: [Entry { slot: Slot::NONE, past: Past::NONE }; MAX_ENTRIES],
            indices: [0; MAX_SLOTS],
        }
    }
}

impl PooledTable {
    /// Compresses a Maglev table: each distinct pair of slot and history is stored once in `entries`, and each slot
    /// becomes a one-byte index into them. Returns `None` if the table has too many slots, local backends or distinct
    /// pairs.
    ///
    /// `locals` are the backends on this host, and `changed` is the time of the table's last change. `histories` has
    /// each slot's previous hosts, and may be empty if no slot has any.
    pub fn new(slots: &[Slot], locals: &[Slot], histories: &[Past], changed: u32) -> Option<Self> {
        let mut table = Self { changed, local_count: locals.len() as u32, ..Self::default() };
        table.locals.get_mut(..locals.len())?.copy_from_slice(locals);

        let indices = table.indices.get_mut(..slots.len())?;
        let mut entry_count = 0;
        // A cache that saves most searches. It maps the hash of an entry to the index in `entries` where such an entry
        // was last found.
        let mut index_cache = [0_u8; 256];

        for (slot_number, index) in indices.iter_mut().enumerate() {
            let past = histories.get(slot_number).copied().unwrap_or(Past::NONE);
            let entry = Entry { slot: slots[slot_number], past };

            // If the cached index leads to another entry, search for this one and update the cache.
            let cached_index = &mut index_cache[entry.hint_hash() % 256];
            let cached_entry = table.entries[..entry_count].get(usize::from(*cached_index));
            if cached_entry != Some(&entry) {
                *cached_index = find_or_append(&mut table.entries, &mut entry_count, entry)? as u8;
            }
            *index = *cached_index;
        }

        Some(table)
    }

    /// Returns the entry of the Maglev table at `slot_number`. Each slot stores only a one-byte index into `entries`.
    #[inline(always)]
    pub fn entry(&self, slot_number: usize) -> Option<&Entry> {
        // Stored indices are always below `MAX_ENTRIES`, so the remainder only makes that bound explicit.
        self.entries.get(usize::from(*self.indices.get(slot_number)?) % MAX_ENTRIES)
    }
}

#[cfg(test)]
mod tests {
    use std::vec::Vec;

    use super::*;

    fn slots(length: u32, backends: u32) -> Vec<Slot> {
        (0..length).map(|index| Slot::new(index % backends, 2)).collect()
    }

    #[test]
    fn keeps_each_slot_with_its_history() {
        let slots = slots(953, 21);
        let pasts: Vec<_> =
            (0..953).map(|index| Past { nodes: [(index / 400) as u8, 0, 0, 0] }).collect();
        let table = PooledTable::new(&slots, &slots[..3], &pasts, 7).unwrap();
        for (index, (slot, past)) in slots.iter().copied().zip(pasts).enumerate() {
            assert_eq!(table.entry(index), Some(&Entry { slot, past }));
        }
        assert_eq!(table.locals[..table.local_count as usize], slots[..3]);
    }

    #[test]
    fn rejects_tables_that_do_not_fit() {
        assert!(PooledTable::new(&slots(953, 64), &slots(14, 14), &[], 0).is_some());
        assert!(PooledTable::new(&slots(953, 65), &[], &[], 0).is_none());
        assert!(PooledTable::new(&slots(953, 15), &slots(15, 15), &[], 0).is_none());
        assert!(PooledTable::new(&slots(1021, 2), &[], &[], 0).is_none());
    }
}
