//! `TABLES` and `TABLES_SIZED`: Maglev tables by frontend id, each replaced atomically.
//!
//! A table is an array of cache lines. The kernel inlines lookups only if all inner arrays have the same length,
//! which saves a fifth of the forwarding cost. Default-size tables are therefore in `TABLES`, padded to their maximum
//! length. Other sizes are in `TABLES_SIZED`, unpadded.
//!
//! ```text
//! line 0            Header
//! line 1 …          slots, 16 to a line
//! then              locals, 16 to a line: backends on this host
//! then              histories of the slots, 16 to a line, if any slot has one
//! ```

use crate::assert_size;
use crate::history::Past;
use crate::node::{FAR, THIS_NODE};

/// Number of slots in a table. It is a configured prime and independent of the number of backends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TableSize {
    S251,
    /// The largest table that fits into 8 KiB of kernel memory, including histories. The next size takes 16 KiB.
    S953,
    S1021,
    #[default]
    S4093,
    S16381,
    S65537,
}

impl TableSize {
    /// All sizes, ascending.
    pub const ALL: [Self; 6] =
        [Self::S251, Self::S953, Self::S1021, Self::S4093, Self::S16381, Self::S65537];

    pub const fn slots(self) -> u32 {
        match self {
            Self::S251 => 251,
            Self::S953 => 953,
            Self::S1021 => 1021,
            Self::S4093 => 4093,
            Self::S16381 => 16381,
            Self::S65537 => 65537,
        }
    }

    /// Whether this is the default size, whose tables are stored in `TABLES`.
    pub const fn is_usual(self) -> bool {
        self.slots() == DEFAULT_TABLE_SLOTS
    }

    /// `None` if `slots` is not a supported size.
    pub const fn from_slots(slots: u32) -> Option<Self> {
        match slots {
            251 => Some(Self::S251),
            953 => Some(Self::S953),
            1021 => Some(Self::S1021),
            4093 => Some(Self::S4093),
            16381 => Some(Self::S16381),
            65537 => Some(Self::S65537),
            _ => None,
        }
    }
}

/// Seconds allowed for all hosts to converge after a change. They poll files twice a second, and may be slow.
const CONVERGENCE_SECONDS: u32 = 2;

/// Maximum seconds by which `CLOCK` may lag behind [`Header::changed`].
const MAX_CLOCK_LAG: u32 = 60;

impl Header {
    /// Whether the table changed so recently that other hosts may not have converged.
    #[inline(always)]
    pub const fn is_settling(&self, now: u32) -> bool {
        is_settling(self.changed, now)
    }
}

/// Whether a Maglev table changed so recently that other hosts may still use the old one. `changed_at` is the time of
/// that change in seconds, or 0 for none.
#[inline(always)]
pub const fn is_settling(changed_at: u32, now: u32) -> bool {
    // This function always allows `CONVERGENCE_SECONDS`, and 0 adds nothing to that.
    has_changed_within(0, changed_at, now)
}

/// Whether any host may have applied the table's last change within the last `seconds`. `changed` is the time of that
/// change in seconds, or 0 for none. Hosts apply it up to `CONVERGENCE_SECONDS` apart.
#[inline(always)]
pub const fn has_changed_within(seconds: u32, changed: u32, now: u32) -> bool {
    // The coarse clock `now` may lag behind `changed`, so both sides of the comparison include the maximum lag.
    let age_with_lag = now.wrapping_add(MAX_CLOCK_LAG).wrapping_sub(changed);
    changed != 0 && age_with_lag <= MAX_CLOCK_LAG + CONVERGENCE_SECONDS + seconds
}

/// Slots in a line.
pub const SLOTS_PER_LINE: u32 = 16;

/// Slots of the tables in `TABLES`.
pub const DEFAULT_TABLE_SLOTS: u32 = TableSize::S4093.slots();

/// Maximum local backends listed in a default-size table. The list is only a fallback for new flows that a peer
/// forwarded here by a different table, so unlisted backends still get their normal share.
pub const DEFAULT_TABLE_LOCALS: usize = 256;

/// Lines of each table in `TABLES`, histories included.
pub const DEFAULT_TABLE_LINES: u32 = 1
    + 2 * DEFAULT_TABLE_SLOTS.div_ceil(SLOTS_PER_LINE)
    + DEFAULT_TABLE_LOCALS as u32 / SLOTS_PER_LINE;

/// Maximum number of backends in a table.
pub const MAX_MEMBERS: usize = 0x7fff;

/// One cache line of a table. Its index determines the active field.
#[repr(C, align(8))]
#[derive(Clone, Copy)]
pub union Line {
    /// Line 0.
    pub header: Header,
    /// Slots, or local backends.
    pub slots: [Slot; SLOTS_PER_LINE as usize],
    /// Histories of slots.
    pub pasts: [Past; SLOTS_PER_LINE as usize],
}

/// First line of a table.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// Number of slots.
    pub slots: u32,
    /// Number of local backends.
    pub locals: u32,
    /// First line with histories; 0 if no slot has one.
    pub histories: u32,
    /// When this table replaced its predecessor, in [`Clock`](crate::clock::Clock) seconds; 0 for the first table.
    pub changed: u32,
    /// Always 0; fills the line, so that every byte of it is defined.
    pub pad: [u32; 12],
}

/// A table entry: an index into `BACKENDS` (bits 0–21), an index into `NODES` up to [`FAR`] (bits 22–29) and two
/// history flags.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Slot {
    packed: u32,
}

assert_size!(Line: 64, Header: 64, Slot: 4);

impl Slot {
    /// An empty slot. Node 0 is never a host.
    pub const NONE: Self = Self { packed: 0 };

    const BACKEND_BITS: u32 = 22;
    const BACKEND_MASK: u32 = Self::MAX_BACKENDS - 1;
    const NODE_MASK: u32 = Self::MAX_NODES - 1;
    /// The slot previously mapped to this host.
    const WAS_HERE: u32 = 1 << 31;
    /// The slot has a history.
    const HAS_HISTORY: u32 = 1 << 30;

    /// Number of backend ids that a slot can encode.
    pub const MAX_BACKENDS: u32 = 1 << Self::BACKEND_BITS;
    /// Number of node indices that a slot can encode.
    pub const MAX_NODES: u32 = 256;

    pub const fn new(backend: u32, node: u16) -> Self {
        assert!(backend < Self::MAX_BACKENDS && (node as u32) < Self::MAX_NODES);
        Self { packed: backend | (node as u32) << Self::BACKEND_BITS }
    }

    /// Builds a slot for a backend on any `node`, even if that index does not fit into the slot's byte for it. A large
    /// index is stored as [`FAR`], which tells readers to look the backend up in `FAR_NODES`.
    pub const fn on_any_node(backend: u32, node: u16) -> Self {
        Self::new(backend, if node < FAR { node } else { FAR })
    }

    /// The packed form, for passing between eBPF functions.
    #[inline(always)]
    pub const fn to_bits(self) -> u32 {
        self.packed
    }

    /// Inverse of [`Self::to_bits`].
    #[inline(always)]
    pub const fn from_bits(packed: u32) -> Self {
        Self { packed }
    }

    /// Replaces the node index.
    #[inline(always)]
    #[must_use]
    pub const fn with_node(self, node: u32) -> Self {
        let rest = self.packed & !(Self::NODE_MASK << Self::BACKEND_BITS);
        Self { packed: rest | (node & Self::NODE_MASK) << Self::BACKEND_BITS }
    }

    /// Index into `BACKENDS`.
    #[inline(always)]
    pub const fn backend(self) -> u32 {
        self.packed & Self::BACKEND_MASK
    }

    /// Index into `NODES`, stored in the slot to save a lookup when forwarding.
    #[inline(always)]
    pub const fn node(self) -> u16 {
        (self.packed >> Self::BACKEND_BITS & Self::NODE_MASK) as u16
    }

    /// Marks the slot as having named other hosts before. `was_here` says that this host may still have connections
    /// that hash to the slot.
    #[inline(always)]
    #[must_use]
    pub const fn with_history(self, was_here: bool) -> Self {
        let bits = Self::HAS_HISTORY | if was_here { Self::WAS_HERE } else { 0 };
        Self { packed: self.packed | bits }
    }

    /// Returns this slot for use in place of `hashed`. Session affinity has pinned a client to this slot, and `hashed`
    /// is the one that the client would otherwise get.
    ///
    /// If `hashed` has named other hosts before, the result says so too, so that older connections are still found.
    #[inline(always)]
    #[must_use]
    pub const fn instead_of(self, hashed: Self) -> Self {
        if !hashed.has_history() {
            return self;
        }
        // The argument says whether this host may have such connections. It may if `hashed` names it or has named it,
        // because the client may have connected before the frontend had affinity.
        self.with_history(hashed.was_here() || hashed.node() == THIS_NODE)
    }

    /// Whether the slot previously mapped to this host, which may still have its connections.
    #[inline(always)]
    pub const fn was_here(self) -> bool {
        self.packed & Self::WAS_HERE != 0
    }

    /// Whether the slot previously mapped to other nodes.
    #[inline(always)]
    pub const fn has_history(self) -> bool {
        self.packed & Self::HAS_HISTORY != 0
    }

    /// Whether there is a backend.
    #[inline(always)]
    pub const fn is_some(self) -> bool {
        self.node() != 0
    }
}

/// Sizes and offsets of a table's sections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Geometry {
    /// Number of slots.
    pub slots: u32,
    /// Number of local backends.
    pub locals: u32,
    /// Whether any slot has a history.
    pub histories: bool,
}

impl Geometry {
    /// Reads the sizes of a table's sections from its header: the numbers of slots and of local backends, and whether
    /// there are histories.
    #[inline(always)]
    pub const fn of(header: &Header) -> Self {
        // In the header, `histories` is the line at which they start, or 0 if there are none.
        let Header { slots, locals, histories, .. } = *header;
        Self { slots, locals, histories: histories != 0 }
    }

    /// Returns the table's length in cache lines, which are the elements of its eBPF array.
    pub const fn lines(self) -> u32 {
        let history_lines = if self.histories { self.slots.div_ceil(SLOTS_PER_LINE) } else { 0 };
        self.histories_start() + history_lines
    }

    /// First line with histories, or the end of the table.
    const fn histories_start(self) -> u32 {
        self.locals_start() + self.locals.div_ceil(SLOTS_PER_LINE)
    }

    /// Returns the index of the first cache line that lists this host's backends. One header line and the slots come
    /// first.
    #[inline(always)]
    pub const fn locals_start(self) -> u32 {
        1 + self.slots.div_ceil(SLOTS_PER_LINE)
    }

    /// Serialises a Maglev table into `lines`, the elements of its eBPF array. `self` has the sizes of its sections,
    /// and [`Self::lines`] gives the length that the array must have.
    ///
    /// `previous_hosts` has the history of each slot, and is used only if the flag `self.histories` is set.
    /// `changed_at` is the time of the table's last change.
    pub fn write(
        self,
        lines: &mut [Line],
        slot_entries: &[Slot],
        local_backends: &[Slot],
        previous_hosts: &[Past],
        changed_at: u32,
    ) {
        // The header stores the numbers of slots and local backends, and the line at which the histories start.
        let header = Header {
            slots: self.slots,
            locals: self.locals,
            histories: if self.histories { self.histories_start() } else { 0 },
            changed: changed_at,
            pad: [0; 12],
        };
        lines[0] = Line { header };

        // The header is followed by the slots, the local backends and the histories.
        let slot_line_count = self.locals_start() as usize - 1;
        let local_line_count = (self.histories_start() - self.locals_start()) as usize;
        let (slot_lines, rest) = lines[1..].split_at_mut(slot_line_count);
        let (local_lines, history_lines) = rest.split_at_mut(local_line_count);

        write_slots(slot_lines, slot_entries);
        write_slots(local_lines, local_backends);
        write_histories(history_lines, previous_hosts);
    }
}

/// Packs the slots' histories into `lines`, and pads the last line with empty ones.
fn write_histories(lines: &mut [Line], pasts: &[Past]) {
    for (line, chunk) in lines.iter_mut().zip(pasts.chunks(SLOTS_PER_LINE as usize)) {
        let mut pasts = [Past::NONE; SLOTS_PER_LINE as usize];
        pasts[..chunk.len()].copy_from_slice(chunk);
        *line = Line { pasts };
    }
}

/// Packs `slots` into `lines`, and pads the last line with empty slots.
fn write_slots(lines: &mut [Line], slots: &[Slot]) {
    for (line, chunk) in lines.iter_mut().zip(slots.chunks(SLOTS_PER_LINE as usize)) {
        let mut slots = [Slot::NONE; SLOTS_PER_LINE as usize];
        slots[..chunk.len()].copy_from_slice(chunk);
        *line = Line { slots };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_prime_and_name_themselves() {
        for size in TableSize::ALL {
            let slots = size.slots();
            assert!((2..slots).take_while(|d| d * d <= slots).all(|d| slots % d != 0), "{slots}");
            assert_eq!(TableSize::from_slots(slots), Some(size));
        }
        assert_eq!(TableSize::from_slots(4096), None);
    }

    #[test]
    fn a_table_settles_after_a_change_by_a_clock_that_may_be_late() {
        let at = |changed, now| Header { changed, ..Header::default() }.is_settling(now);
        assert_eq!(
            [39, 40, 99, 100, 102, 103].map(|now| at(100, now)),
            [false, true, true, true, true, false]
        );
        assert!(!at(0, 0) && !at(0, 1), "it never changed");
    }

    #[test]
    fn parts_of_a_table_do_not_overlap() {
        let geometry = Geometry { slots: 251, locals: 33, histories: false };
        assert_eq!((geometry.locals_start(), geometry.lines()), (1 + 16, 1 + 16 + 3));
        assert_eq!(Geometry { locals: 0, ..geometry }.lines(), 17);
        let geometry = Geometry { histories: true, ..geometry };
        assert_eq!((geometry.histories_start(), geometry.lines()), (20, 20 + 16));
    }

    #[test]
    fn a_usual_table_has_room_for_all_it_can_have() {
        let full = Geometry {
            slots: DEFAULT_TABLE_SLOTS,
            locals: DEFAULT_TABLE_LOCALS as u32,
            histories: true,
        };
        assert_eq!(full.lines(), DEFAULT_TABLE_LINES);
        assert_eq!(
            TableSize::ALL.map(TableSize::is_usual),
            [false, false, false, true, false, false]
        );
        assert!(TableSize::default().is_usual());
    }

    #[test]
    fn a_table_of_953_slots_takes_8_kib() {
        // `struct bpf_array` comes before its elements.
        const BEFORE: u32 = 312;
        let full = |size: TableSize| Geometry { slots: size.slots(), locals: 32, histories: true };
        let bytes = |size| BEFORE + full(size).lines() * size_of::<Line>() as u32;
        assert!(bytes(TableSize::S953) <= 8192 && bytes(TableSize::S1021) > 8192);
    }

    #[test]
    fn slots_hold_any_backend_and_node() {
        for (backend, node) in [(0, 1), (1, 1), (Slot::MAX_BACKENDS - 1, 255), (12345, 77)] {
            let slot = Slot::new(backend, node);
            assert_eq!((slot.backend(), slot.node(), slot.is_some()), (backend, node, true));
        }
        assert!(!Slot::NONE.is_some());
        let all = Slot::new(12345, 77).with_history(true);
        assert_eq!(Slot::from_bits(all.to_bits()), all);
        let slot = Slot::new(12345, 77);
        let (before, here) = (slot.with_history(false), slot.with_history(true));
        assert_eq!((before.backend(), before.node()), (12345, 77));
        assert_eq!((here.backend(), here.node()), (12345, 77));
        assert_eq!([slot, before, here].map(Slot::has_history), [false, true, true]);
        assert_eq!([slot, before, here].map(Slot::was_here), [false, false, true]);
        let other = here.with_node(3);
        assert_eq!((other.backend(), other.node(), other.was_here()), (12345, 3, true));
    }
}
