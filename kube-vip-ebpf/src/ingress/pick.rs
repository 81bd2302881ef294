//! Maglev table lookups. The layouts are in [`kube_vip_common::table`] and [`kube_vip_common::pool`].

use kube_vip_common::frontend::Frontend;
use kube_vip_common::hash::FlowHash;
use kube_vip_common::history::{History, Past};
use kube_vip_common::pool::{CHUNK_CELLS, Entry, PooledTable};
use kube_vip_common::table::{self, DEFAULT_TABLE_SLOTS, Geometry, Line, SLOTS_PER_LINE, Slot};

use crate::maps::{self, POOL, POOL_CELLS, TABLES, TABLES_SIZED, line};
use crate::plain::or_decline;

/// A table's own array consists of lines. The first is its header, and the slots follow, `SLOTS_PER_LINE` in each.
const HEADER_LINE: u32 = 0;
const FIRST_SLOT_LINE: u32 = 1;

/// Returns the entry (slot) that a packet's `hash` selects in the frontend's Maglev table. It names a backend and its
/// host.
#[inline(always)]
pub(crate) fn slot(frontend: Frontend, hash: FlowHash) -> Slot {
    Slot::from_bits(table_slot(frontend.id, frontend.slots, hash.value()))
}

/// Looks up the slot for `hash` in the frontend's Maglev table, inlined for the fast path. Returns `None` if there is
/// no table (`or_decline!` works like `?`).
///
/// A table is stored in one of three ways: in an array of the default size, in a pool that small tables share, or in an
/// array of another size. The elements of an array are cache lines: a header line, and then lines of `SLOTS_PER_LINE`
/// slots.
#[inline(always)]
pub(super) fn slot_inlined(frontend: &Frontend, hash: FlowHash) -> Option<Slot> {
    if frontend.slots == DEFAULT_TABLE_SLOTS {
        let index = hash.slot(DEFAULT_TABLE_SLOTS);
        let table = or_decline!(TABLES.get(frontend.id));
        return Some(line::slot(
            or_decline!(table.get(FIRST_SLOT_LINE + index / SLOTS_PER_LINE)),
            index,
        ));
    }

    let index = hash.slot(frontend.slots);
    if let Some(pooled) = (Table { id: frontend.id, slots: frontend.slots }).pooled() {
        return Some(or_decline!(pooled_entry(pooled, index)).slot);
    }

    let table = or_decline!(TABLES_SIZED.get(frontend.id));
    Some(line::slot(or_decline!(table.get(FIRST_SLOT_LINE + index / SLOTS_PER_LINE)), index))
}

/// Selects among the local backends only.
#[inline(always)]
pub(super) fn local_slot(frontend: Frontend, hash: FlowHash) -> Slot {
    Slot::from_bits(table_local(frontend.id, frontend.slots, hash.value()))
}

/// Whether the frontend's Maglev table changed in the last two seconds or so, while other hosts may still use the old
/// one. `table_changed` returns the time of that change.
#[inline(always)]
pub(super) fn is_settling(frontend: Frontend, now: u32) -> bool {
    table::is_settling(table_changed(frontend.id, frontend.slots), now)
}

/// Whether any host may have changed the frontend's Maglev table within the last `seconds`. This allows for about two
/// more seconds, because hosts do not apply a change at the same time.
#[inline(always)]
pub(super) fn has_changed_within(seconds: u32, frontend: Frontend) -> bool {
    table::has_changed_within(seconds, table_changed(frontend.id, frontend.slots), maps::clock())
}

/// The previous hosts of the packet's slot.
#[inline(always)]
pub(super) fn history(frontend: Frontend, hash: FlowHash) -> History {
    let word = table_history(frontend.id, frontend.slots, hash.value());
    History([word as u16, (word >> 16) as u16, (word >> 32) as u16, (word >> 48) as u16])
}

/// Returns the index into `NODES` of the host that `hash` selects in the frontend's Maglev table.
#[inline(always)]
pub(super) fn node(frontend: Frontend, hash: FlowHash) -> u16 {
    slot_node(slot(frontend, hash).to_bits()) as u16
}

// Global functions, so that the verifier walks the three kinds of table only once.

/// Returns the packed entry (slot) that `hash` selects in the Maglev table of frontend `id`, or 0 if there is none.
///
/// A small table is in a shared pool. Any other has an array of its own, whose entries begin at `FIRST_SLOT_LINE`.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn table_slot(id: u32, size: u32, hash: u64) -> u32 {
    let table = Table { id, slots: size };
    let index = FlowHash::new(hash).slot(size);
    match table.pooled() {
        Some(pooled) => pooled_entry(pooled, index).map_or(0, |entry| entry.slot.to_bits()),
        None => table.word(FIRST_SLOT_LINE, index),
    }
}

/// Selects one of a Maglev table's local backends by `hash`, and returns its packed slot, or 0 if there is none. The
/// table is that of frontend `id`, and has `slots` slots. `hash.slot(n)` gives an index below `n`.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn table_local(id: u32, slots: u32, hash: u64) -> u32 {
    let table = Table { id, slots };
    let hash = FlowHash::new(hash);
    // A small table is in a shared pool, with an array of its local backends.
    if let Some(pooled) = table.pooled() {
        let index = opaque_index(hash.slot(pooled.local_count));
        return pooled.locals.get(index).map_or(0, |slot| slot.to_bits());
    }

    // The table has an array of its own, whose elements are cache lines. The header line gives the layout: the number
    // of local backends (`locals`), and the line where their list starts.
    match table.line(HEADER_LINE).map(|header_line| Geometry::of(line::header(header_line))) {
        Some(geometry) if geometry.locals != 0 => {
            table.word(geometry.locals_start(), hash.slot(geometry.locals))
        }
        _ => 0,
    }
}

/// Returns the time of a Maglev table's last change in `CLOCK` seconds, or 0. The table is that of frontend `id`, and
/// has `slots` slots. It is either in the shared pool, or in an array of its own with a header.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn table_changed(id: u32, slots: u32) -> u32 {
    let table = Table { id, slots };
    match table.pooled() {
        Some(pooled) => pooled.changed,
        None => table.line(HEADER_LINE).map_or(0, |header_line| line::header(header_line).changed),
    }
}

/// Returns the previous hosts of the slot for `hash` in a Maglev table: four node indices of 16 bits, the most recent
/// in the lowest bits. The table is that of frontend `id`, and has `slots` slots.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn table_history(id: u32, slots: u32, hash: u64) -> u64 {
    let table = Table { id, slots };
    let index = FlowHash::new(hash).slot(slots);
    let stored_history = match table.pooled() {
        Some(pooled) => {
            pooled_entry(pooled, index).map_or(0, |entry| u32::from_ne_bytes(entry.past.nodes))
        }
        // The table has an array of its own, whose elements are cache lines. The header line says at which line the
        // histories start, one 32-bit word for each slot.
        None => {
            let start = table
                .line(HEADER_LINE)
                .map_or(0, |header_line| line::header(header_line).histories);
            // A start of 0 means that no slot of this table has a history.
            if start == 0 { 0 } else { table.word(start, index) }
        }
    };

    // `Past` is the stored form, of four bytes. Converting it to `History` widens each node index to 16 bits.
    let History([newest, second, third, oldest]) =
        Past { nodes: stored_history.to_ne_bytes() }.into();
    u64::from(newest) | u64::from(second) << 16 | u64::from(third) << 32 | u64::from(oldest) << 48
}

/// Returns the index into `NODES` of the host in a packed Maglev table entry. As a global function, this is verified
/// only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn slot_node(packed_slot: u32) -> u32 {
    maps::node_index(Slot::from_bits(packed_slot))
}

#[derive(Clone, Copy)]
struct Table {
    id: u32,
    slots: u32,
}

impl Table {
    /// Returns the table if it is in the pool that small tables share, and `None` if it has an array of its own.
    #[inline(always)]
    fn pooled(self) -> Option<&'static PooledTable> {
        // The map holds the table's number in the pool plus one, or 0.
        let cell = POOL_CELLS.get(self.id)?.checked_sub(1)?;
        POOL.get(cell / CHUNK_CELLS)?.get(cell % CHUNK_CELLS)
    }

    /// Returns the cache line at `index` of a Maglev table that has an array of its own. Tables of the default size are
    /// in the map `TABLES`, and all others in `TABLES_SIZED`.
    #[inline(always)]
    fn line(self, index: u32) -> Option<&'static Line> {
        match self.slots {
            DEFAULT_TABLE_SLOTS => TABLES.get(self.id)?.get(index),
            _ => TABLES_SIZED.get(self.id)?.get(index),
        }
    }

    /// Returns element `index` of a list of 32-bit words in the table's array, or 0 if it is missing. The list begins
    /// at the cache line `first_line`, and each line holds `SLOTS_PER_LINE` words.
    #[inline(always)]
    fn word(self, first_line: u32, index: u32) -> u32 {
        // `line::slot` reduces the index to the position within its line.
        self.line(first_line + index / SLOTS_PER_LINE)
            .map_or(0, |words| line::slot(words, index).to_bits())
    }
}

/// Returns entry `index` of a pooled table. `opaque_index` keeps the bounds check in a form that the verifier accepts.
#[inline(always)]
fn pooled_entry(pooled: &PooledTable, index: u32) -> Option<&Entry> {
    pooled.entry(opaque_index(index))
}

/// Converts an array index to `usize`, and hides from LLVM how it was computed.
///
/// The index is the upper half of the product of a hash and a length. LLVM would move the bounds check to that product,
/// and the verifier would then not know that the index is in bounds.
#[inline(always)]
fn opaque_index(index: u32) -> usize {
    core::hint::black_box(index as usize)
}
