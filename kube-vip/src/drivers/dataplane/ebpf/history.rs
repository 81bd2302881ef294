//! Carries each slot's previous hosts over to a new Maglev table, using [`history::follow`].

use kube_vip_common::history::{self, Hosts, OldSlot, Past};
use kube_vip_common::pool::{Entry, PooledTable};
use kube_vip_common::table::{SLOTS_PER_LINE, Slot};

/// One element of a table map, as raw words.
pub(crate) type Words = [u32; SLOTS_PER_LINE as usize];

/// The slots of the table being replaced, with their histories.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PreviousTable(Vec<OldSlot>);

impl PreviousTable {
    /// Wraps the slots of a table that has no history.
    pub(crate) fn of(slots: &[Slot]) -> Self {
        Self(slots.iter().map(|slot| OldSlot::new(*slot)).collect())
    }

    /// Parses a table read from the kernel; `None` if its size is not `slots`. See [`kube_vip_common::table`] for the
    /// layout.
    pub(crate) fn read(lines: &[Words], slots: u32) -> Option<Self> {
        let [found, _, histories, ..] = *lines.first()?;
        let length = slots as usize;
        let words = |start: usize| {
            let words = lines.get(start..)?.as_flattened();
            words.get(..length)
        };
        if found != slots {
            return None;
        }
        let slots = words(1)?.iter().map(|word| Slot::from_bits(*word));
        let old = |slot: Slot| OldSlot { was_here: slot.was_here(), ..OldSlot::new(slot) };
        let mut before: Vec<_> = slots.map(old).collect();
        if histories != 0 {
            for (slot, past) in before.iter_mut().zip(words(histories as usize)?) {
                slot.past = Past { nodes: past.to_ne_bytes() };
            }
        }
        Some(Self(before))
    }

    pub(crate) fn pooled(table: &PooledTable, slots: u32) -> Self {
        let entries = (0..slots as usize).map_while(|index| table.entry(index));
        Self(
            entries
                .map(|&Entry { slot, past }| OldSlot {
                    was_here: slot.was_here(),
                    past,
                    ..OldSlot::new(slot)
                })
                .collect(),
        )
    }

    /// Whether any slot's history names a host outside `kept`.
    pub(crate) fn names_other_than(&self, kept: &Hosts) -> bool {
        let mut named = self.0.iter().flat_map(|slot| slot.past.nodes);
        named.any(|node| node != 0 && !kept[usize::from(node)])
    }

    /// Sets the history flags of the new `slots`, and returns their histories (empty if there are none). Flows to
    /// `hops` used NAT, so their state is on this host.
    pub(crate) fn follow(&self, slots: &mut [Slot], kept: &Hosts, hops: &Hosts) -> Vec<Past> {
        let mut pasts = vec![Past::NONE; self.0.len()];
        let any = history::follow(slots, &self.0, &mut pasts, kept, hops);
        if any { pasts } else { Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use std::array::from_fn;

    use kube_vip_common::node::THIS_NODE;
    use proptest::prelude::*;

    use super::*;
    use crate::drivers::dataplane::ebpf::sys::words;
    use crate::drivers::dataplane::ebpf::tables::Table;

    const HERE: u16 = THIS_NODE;
    const ALL: Hosts = [true; 256];
    const NONE: Hosts = [false; 256];

    fn slots(nodes: &[u16]) -> Vec<Slot> {
        let slot = |(backend, node): (u32, &u16)| match node {
            0 => Slot::NONE,
            node => Slot::new(backend, *node),
        };
        (7..).zip(nodes).map(slot).collect()
    }

    fn past(nodes: &[u8]) -> Past {
        let mut past = Past::NONE;
        past.nodes[..nodes.len()].copy_from_slice(nodes);
        past
    }

    #[test]
    fn changed_slots_record_and_flag_their_history() {
        let before = PreviousTable::of(&slots(&[2, 2, HERE, 3, 0]));
        let mut now = slots(&[2, 3, 3, HERE, 2]);
        let pasts = before.follow(&mut now, &ALL, &NONE);
        assert_eq!(pasts, [past(&[]), past(&[2]), past(&[1]), past(&[3]), past(&[])]);
        assert_eq!(
            [0, 1, 2, 3, 4].map(|n| (now[n].has_history(), now[n].was_here())),
            [(false, false), (true, false), (true, true), (true, false), (false, false)]
        );
        assert_eq!(now[1].backend(), 8);
    }

    #[test]
    fn nothing_is_kept_where_nothing_changed() {
        let before = PreviousTable::of(&slots(&[2, 3, 0]));
        let mut now = slots(&[2, 3, 0]);
        assert_eq!(before.follow(&mut now, &ALL, &NONE), []);
        assert!(now.iter().all(|slot| !slot.has_history()));
    }

    #[test]
    fn hosts_that_are_gone_are_forgotten() {
        let but = |gone: usize| from_fn(|node| node != gone);
        let old = |node, nodes| OldSlot { node, past: past(nodes), was_here: false };
        let before = PreviousTable(vec![old(2, &[4, 3]), old(3, &[])]);
        assert!(before.names_other_than(&but(4)));
        assert!(!before.names_other_than(&but(5)));
        let mut now = slots(&[2, 3]);
        assert_eq!(before.follow(&mut now, &but(4), &NONE), [past(&[3]), past(&[])]);
        assert_eq!(before.follow(&mut now, &from_fn(|node| node == 2), &NONE), []);
    }

    #[test]
    fn that_a_slot_was_here_outlives_its_history() {
        let mut kept = slots(&[HERE]);
        let mut before = PreviousTable::of(&kept);
        for other in 2..9 {
            kept = slots(&[other]);
            let pasts = before.follow(&mut kept, &ALL, &NONE);
            assert!(kept[0].was_here() && kept[0].has_history(), "{other}");
            let table = Table { slots: kept.clone(), locals: vec![] };
            let lines: Vec<_> = table.lines(&pasts, 7).iter().map(words).collect();
            before = PreviousTable::read(&lines, 1).expect("a table");
        }
        assert!(before.0.iter().all(|slot| !slot.past.names(HERE as u8)));
        let mut back = slots(&[HERE]);
        before.follow(&mut back, &ALL, &NONE);
        assert!(!back[0].was_here(), "the slot is local again");
    }

    fn tables() -> impl Strategy<Value = Vec<Vec<u16>>> {
        (1usize..70).prop_flat_map(|slots| {
            let table = proptest::collection::vec(0u16..6, slots);
            proptest::collection::vec(table, 1..8)
        })
    }

    proptest! {
        #[test]
        fn the_kernel_map_matches_the_written_history(tables in tables(), locals in 0usize..40) {
            let mut before = PreviousTable::of(&slots(&tables[0]));
            for nodes in &tables {
                let mut now = slots(nodes);
                let pasts = before.follow(&mut now, &ALL, &NONE);
                let table = Table { slots: now.clone(), locals: vec![Slot::new(1, HERE); locals] };
                let lines: Vec<_> = table.lines(&pasts, 7).iter().map(words).collect();
                let read = PreviousTable::read(&lines, now.len() as u32).expect("a table");
                let pasts = if pasts.is_empty() { vec![Past::NONE; now.len()] } else { pasts };
                for ((slot, past), (old, new)) in now.iter().zip(pasts).zip(before.0.iter().zip(&read.0)) {
                    let node = slot.node() as u8;
                    let was_here = past.names(HERE as u8) || old.was_here && slot.node() != HERE;
                    prop_assert_eq!(*new, OldSlot { past, node, was_here });
                    prop_assert_eq!(slot.has_history(), past.is_some() || was_here);
                    prop_assert_eq!(slot.was_here(), was_here);
                    prop_assert!(!past.names(node), "a slot's own host is no history");
                }
                before = read;
            }
            prop_assert_eq!(PreviousTable::read(&[], 251), None);
        }
    }
}
