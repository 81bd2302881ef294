//! Carries each slot's previous hosts over to a new Maglev table.

use std::collections::BTreeSet;

use kube_vip_common::history::{DEPTH, History, Past, PreviousSlot};
use kube_vip_common::node::THIS_NODE;
use kube_vip_common::pool::{Entry, PooledTable};
use kube_vip_common::table::{SLOTS_PER_LINE, Slot};

use super::tables::Table;

/// One element of a table map, as raw words.
pub(crate) type Words = [u32; SLOTS_PER_LINE as usize];

/// The slots of the table being replaced, with their histories.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PreviousTable(Vec<PreviousSlot>);

impl PreviousTable {
    /// A table without history, from the nodes of its slots.
    pub(crate) fn of(nodes: &[u16]) -> Self {
        Self(nodes.iter().map(|&node| PreviousSlot { node, ..PreviousSlot::default() }).collect())
    }

    /// Parses a table read from the kernel; `None` if its size is not `slots`. See [`kube_vip_common::table`] for the
    /// layout.
    pub(crate) fn read(lines: &[Words], slots: u32, node_of: impl Fn(Slot) -> u16) -> Option<Self> {
        let [slot_count, _, first_history_line, ..] = *lines.first()?;
        if slot_count != slots {
            return None;
        }

        let words = words_from(lines, 1, slots)?;
        let mut table: Vec<_> = words
            .iter()
            .map(|word| previous(Slot::from_bits(*word), Past::NONE, &node_of))
            .collect();

        if first_history_line != 0 {
            let pasts = words_from(lines, first_history_line, slots)?;
            for (slot, past) in table.iter_mut().zip(pasts) {
                slot.history = Past { nodes: past.to_ne_bytes() }.into();
            }
        }
        Some(Self(table))
    }

    pub(crate) fn pooled(table: &PooledTable, slots: u32, node_of: impl Fn(Slot) -> u16) -> Self {
        let mut all = Vec::with_capacity(slots as usize);
        for index in 0..slots as usize {
            let Some(&Entry { slot, past }) = table.entry(index) else { break };
            all.push(previous(slot, past, &node_of));
        }
        Self(all)
    }

    /// The predecessor of a table with another size or hash function. Any of its `slots` may get the connections of
    /// any of this table's hosts. `is_hop` selects NAT next hops.
    pub(crate) fn rehashed(&self, slots: u32, is_hop: impl Fn(u16) -> bool) -> Self {
        let current = self.0.iter().map(|slot| slot.node);
        let earlier = self.0.iter().flat_map(|slot| slot.history.0);

        let mut was_here = self.0.iter().any(|slot| slot.was_here);
        // A slot names at most `DEPTH + 1` hosts. The connections of further ones are found by their stray reports.
        let mut hosts = Vec::new();
        for node in current.chain(earlier).filter(|node| *node != 0) {
            if node == THIS_NODE || is_hop(node) {
                was_here = true;
            } else if hosts.len() <= DEPTH && !hosts.contains(&node) {
                hosts.push(node);
            }
        }

        // The first host becomes each slot's node and the rest its history. Node 0 means none.
        hosts.resize(DEPTH + 1, 0);
        let history = History(std::array::from_fn(|index| hosts[index + 1]));
        Self(vec![PreviousSlot { history, node: hosts[0], was_here }; slots as usize])
    }

    /// For each slot that `nodes` gives to this host, adds the slot's host in `standbys` to its history, if there is
    /// room. Peers send new connections there while this host is silent, which it may never notice.
    pub(crate) fn add_standbys(&mut self, nodes: &[u16], standbys: &[u16]) {
        for ((slot, &node), &standby) in self.0.iter_mut().zip(nodes).zip(standbys) {
            if node != THIS_NODE || slot.history.names(standby) {
                continue;
            }
            if let Some(free) = slot.history.0.iter_mut().find(|host| **host == 0) {
                *free = standby;
            }
        }
    }

    /// Makes this host look for a local flow before it forwards a packet of any slot.
    pub(crate) fn add_this_host(&mut self) {
        for slot in &mut self.0 {
            slot.was_here = true;
        }
    }

    /// Like [`Self::add_this_host`], for some slots.
    pub(crate) fn add_this_host_to(&mut self, slots: &BTreeSet<u32>) {
        for index in slots {
            if let Some(slot) = self.0.get_mut(*index as usize) {
                slot.was_here = true;
            }
        }
    }

    /// Fills the free places in the histories of this host's slots.
    pub(crate) fn add_hosts(&mut self, nodes: &[u16], hosts: &BTreeSet<u32>) {
        let others = hosts.iter().map(|host| *host as u16).filter(|host| *host != THIS_NODE);
        for host in others.take(DEPTH) {
            self.add_standbys(nodes, &vec![host; nodes.len()]);
        }
    }

    /// Whether any slot's history names a host that `kept` rejects.
    pub(crate) fn references_removed_host(&self, kept: impl Fn(u16) -> bool) -> bool {
        self.0.iter().flat_map(|slot| slot.history.0).any(|node| node != 0 && !kept(node))
    }

    /// Sets the history flags of the new table's slots, and returns their histories (empty if there are none). See
    /// [`PreviousSlot::follow`].
    pub(crate) fn carry_over(
        &self,
        Table { slots, nodes, .. }: &mut Table,
        kept: impl Fn(u16) -> bool,
        is_hop: impl Fn(u16) -> bool,
    ) -> Vec<Past> {
        // A table has few distinct pairs of an old and a new slot, so their results are cached.
        let mut cache = [None; 256];
        let mut pasts = Vec::with_capacity(slots.len());

        for ((old, slot), node) in self.0.iter().zip(slots).zip(nodes) {
            let key = (*old, *slot, *node);
            // Any cheap hash will do, because a hit is confirmed by the whole key.
            let hosts_hash = u32::from(old.node) * 37 + u32::from(old.history.0[0]) * 101;
            let entry = &mut cache[(slot.backend() + hosts_hash) as usize % 256];

            if let Some((cached_key, cached_slot, past)) = entry
                && *cached_key == key
            {
                *slot = *cached_slot;
                pasts.push(*past);
            } else {
                let past = old.follow(slot, *node, &kept, &is_hop);
                *entry = Some((key, *slot, past));
                pasts.push(past);
            }
        }

        if pasts.iter().any(|past| past.is_some()) { pasts } else { Vec::new() }
    }
}

/// The first `count` words from the start of a line.
fn words_from(lines: &[Words], first_line: u32, count: u32) -> Option<&[u32]> {
    let words = lines.get(first_line as usize..)?.as_flattened();
    words.get(..count as usize)
}

fn previous(slot: Slot, past: Past, node_of: impl Fn(Slot) -> u16) -> PreviousSlot {
    PreviousSlot { history: History::from(past), node: node_of(slot), was_here: slot.was_here() }
}

#[cfg(test)]
mod tests {
    use kube_vip_common::node::THIS_NODE;
    use proptest::prelude::*;

    use super::*;
    use crate::drivers::dataplane::ebpf::sys::words;

    const HERE: u16 = THIS_NODE;

    /// Each node's backend has the node's index as its id.
    fn table(nodes: &[u16]) -> Table {
        let slots = nodes.iter().map(|node| Slot::on_any_node((*node).into(), *node)).collect();
        Table { slots, nodes: nodes.to_vec(), locals: Vec::new() }
    }

    fn follow(before: &PreviousTable, table: &mut Table) -> Vec<Past> {
        before.carry_over(table, |_| true, |_| false)
    }

    fn read_back(table: &Table, pasts: &[Past]) -> PreviousTable {
        let lines: Vec<_> = table.lines(pasts, 7).iter().map(words).collect();
        let node_of = |slot: Slot| slot.backend() as u16;
        PreviousTable::read(&lines, table.slots.len() as u32, node_of).expect("a table")
    }

    fn past(nodes: &[u16]) -> Past {
        let mut history = History::default();
        history.0[..nodes.len()].copy_from_slice(nodes);
        history.into()
    }

    #[test]
    fn changed_slots_record_and_flag_their_history() {
        let before = PreviousTable::of(&[2, 2, HERE, 3, 0, 300]);
        let mut now = table(&[2, 3, 3, HERE, 2, 4000]);
        let pasts = follow(&before, &mut now);
        assert_eq!(pasts, [&[][..], &[2], &[1], &[3], &[], &[300]].map(past));
        assert_eq!(
            [0, 1, 2, 3, 4].map(|n| (now.slots[n].has_history(), now.slots[n].was_here())),
            [(false, false), (true, false), (true, true), (true, false), (false, false)]
        );
        assert_eq!(now.slots[1].backend(), 3);
    }

    #[test]
    fn added_hosts_follow_the_previous_one_in_local_slots() {
        let mut before = PreviousTable::of(&[HERE, 3, 2]);
        let mut now = table(&[HERE, HERE, 2]);
        before.add_hosts(&now.nodes, &BTreeSet::from([HERE.into(), 2, 3]));
        assert_eq!(follow(&before, &mut now), [past(&[2, 3]), past(&[3, 2]), past(&[])]);
    }

    #[test]
    fn unchanged_slots_get_no_history() {
        let mut now = table(&[2, 300, 0]);
        assert_eq!(follow(&PreviousTable::of(&[2, 300, 0]), &mut now), []);
        assert!(now.slots.iter().all(|slot| !slot.has_history()));
    }

    #[test]
    fn removed_hosts_are_dropped_from_slot_history() {
        let but = |gone: u16| move |node| node != gone;
        let old = |node, nodes| PreviousSlot { node, history: past(nodes).into(), was_here: false };
        let before = PreviousTable(vec![old(2, &[4, 3]), old(3, &[])]);
        assert!(before.references_removed_host(but(4)));
        assert!(!before.references_removed_host(but(5)));
        let mut now = table(&[2, 3]);
        assert_eq!(before.carry_over(&mut now, but(4), |_| false), [past(&[3]), past(&[])]);
        assert_eq!(before.carry_over(&mut now, |node| node == 2, |_| false), []);
    }

    #[test]
    fn the_was_here_flag_outlives_slot_history() {
        let mut before = PreviousTable::of(&[HERE]);
        for other in 2..9 {
            let mut now = table(&[other]);
            let pasts = follow(&before, &mut now);
            assert!(now.slots[0].was_here() && now.slots[0].has_history(), "{other}");
            before = read_back(&now, &pasts);
        }
        assert!(before.0.iter().all(|slot| !slot.history.names(HERE)));
        let mut back = table(&[HERE]);
        follow(&before, &mut back);
        assert!(!back.slots[0].was_here(), "the slot is local again");
    }

    fn tables() -> impl Strategy<Value = Vec<Vec<u16>>> {
        (1usize..70).prop_flat_map(|slots| {
            let node = proptest::sample::select(vec![0, 1, 2, 3, 4, 5, 252, 255, 256, 8191]);
            proptest::collection::vec(proptest::collection::vec(node, slots), 1..8)
        })
    }

    proptest! {
        #[test]
        fn the_kernel_map_matches_the_written_history(tables in tables(), locals in 0usize..40) {
            let mut before = PreviousTable::of(&tables[0]);
            for nodes in &tables {
                let mut now = Table { locals: vec![Slot::new(1, HERE); locals], ..table(nodes) };
                let pasts = follow(&before, &mut now);
                let read = read_back(&now, &pasts);
                for (index, (old, new)) in before.0.iter().zip(&read.0).enumerate() {
                    let past = pasts.get(index).copied().unwrap_or_default();
                    let slot = now.slots[index];
                    let node = nodes[index];
                    let history = History::from(past);
                    let was_here = node != HERE && (old.node == HERE || old.was_here);
                    prop_assert_eq!(*new, PreviousSlot { history, node, was_here });
                    prop_assert_eq!(slot.has_history(), past.is_some() || was_here);
                    prop_assert!(old.node == 0 || old.node == node || history.0[0] == old.node);
                    prop_assert!(!history.names(node), "a slot's own host is no history");
                }
                before = read;
            }
            prop_assert_eq!(PreviousTable::read(&[], 251, Slot::node), None);
        }
    }
}
