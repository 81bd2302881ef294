//! Carries each slot's previous hosts over to a new Maglev table.

use std::collections::BTreeSet;

use kube_vip_common::history::{DEPTH, History, Past, PreviousSlot};
use kube_vip_common::node::THIS_NODE;
use kube_vip_common::pool::{Entry, PooledTable};
use kube_vip_common::table::{SLOTS_PER_LINE, Slot};

use super::tables::Table;

/// One element of a table map, as raw words.
pub(crate) type Words = [u32; SLOTS_PER_LINE as usize];

/// The index into `NODES` that stands for no host.
const NO_HOST: u16 = 0;

/// The number of results that [`PreviousTable::carry_over`] caches.
const CACHE_SIZE: usize = 256;

/// The slots of the table being replaced, with their histories.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PreviousTable {
    slots: Vec<PreviousSlot>,
}

impl PreviousTable {
    /// Creates a table whose slots have no previous hosts. `node_by_slot` has the index of each Maglev slot's host.
    pub(crate) fn of(node_by_slot: &[u16]) -> Self {
        let slots =
            node_by_slot.iter().map(|&node| PreviousSlot { node, ..PreviousSlot::default() });
        Self { slots: slots.collect() }
    }

    /// Parses an installed Maglev table from `lines`, the elements of its kernel map. Returns `None` if it does not
    /// have `slot_count` slots. `node_of` gives the host of a slot.
    ///
    /// Each element is a line of 32-bit words. Line 0 is the header, and the slots follow it, one per word. If any slot
    /// has a history of previous hosts, the header says at which line the histories begin, also one per word.
    pub(crate) fn read(
        lines: &[Words],
        slot_count: u32,
        node_of: impl Fn(Slot) -> u16,
    ) -> Option<Self> {
        const FIRST_SLOT_LINE: u32 = 1;

        let [stored_slot_count, _local_backend_count, first_history_line, ..] = *lines.first()?;
        if stored_slot_count != slot_count {
            return None;
        }

        let words = words_from(lines, FIRST_SLOT_LINE, slot_count)?;
        let mut slots: Vec<_> = words
            .iter()
            .map(|word| decode_slot(Slot::from_bits(*word), Past::NONE, &node_of))
            .collect();

        let has_histories = first_history_line != 0;
        if has_histories {
            let packed_histories = words_from(lines, first_history_line, slot_count)?;
            for (slot, packed) in slots.iter_mut().zip(packed_histories) {
                let packed_history = Past { nodes: packed.to_ne_bytes() };
                slot.history = History::from(packed_history);
            }
        }
        Some(Self { slots })
    }

    /// Decodes the slots of the Maglev table that is being replaced, if that is stored in the compact form of the
    /// shared table pool. `node_of` gives the host of a slot.
    pub(crate) fn from_pooled(
        table: &PooledTable,
        slot_count: u32,
        node_of: impl Fn(Slot) -> u16,
    ) -> Self {
        let mut slots = Vec::with_capacity(slot_count as usize);
        for index in 0..slot_count as usize {
            let Some(&Entry { slot, past: packed_history }) = table.entry(index) else { break };
            slots.push(decode_slot(slot, packed_history, &node_of));
        }
        Self { slots }
    }

    /// Adapts this old Maglev table to a new size or hash function, so that its open flows are still found.
    ///
    /// A slot lists the hosts on which to search for its flows. After the change, any flow may land in any slot. So
    /// each of the `new_slot_count` slots gets the same list, drawn from the whole old table. Hosts are node indices,
    /// and `is_nat_hop` selects the indices that stand for NAT next hops.
    pub(crate) fn rehashed(&self, new_slot_count: u32, is_nat_hop: impl Fn(u16) -> bool) -> Self {
        let current_hosts = self.slots.iter().map(|slot| slot.node);
        let all_hosts = current_hosts.chain(self.previous_hosts());

        // A slot has room for its own host and `DEPTH` previous ones. The flows of a host that does not fit are found
        // only if it reports them to its peers (flow replication).
        let max_hosts = 1 + DEPTH;
        let mut hosts = Vec::new();

        // `was_here` marks a slot that may have flows on this host.
        let mut had_local_flows = self.slots.iter().any(|slot| slot.was_here);
        for host in all_hosts.filter(|host| *host != NO_HOST) {
            // This host does the NAT for such a next hop, so it has the records of those flows itself.
            if host == THIS_NODE || is_nat_hop(host) {
                had_local_flows = true;
            } else if hosts.len() < max_hosts && !hosts.contains(&host) {
                hosts.push(host);
            }
        }

        // The first host becomes the slot's own, and the rest its history.
        hosts.resize(max_hosts, NO_HOST);
        let history = History(std::array::from_fn(|index| hosts[index + 1]));
        let slot = PreviousSlot { node: hosts[0], history, was_here: had_local_flows };
        Self { slots: vec![slot; new_slot_count as usize] }
    }

    /// The entries of all slots' histories, including duplicates and [`NO_HOST`].
    fn previous_hosts(&self) -> impl Iterator<Item = u16> {
        self.slots.iter().flat_map(|slot| slot.history.0)
    }

    /// Adds a standby host to the history of each slot that the new table gives to this host, if the history has room.
    /// `new_nodes` has each slot's host in the new table, and `standbys` the host that would have the slot without this
    /// one.
    ///
    /// If peers lose contact with this host, they send the slot's new connections to the standby. This host may never
    /// notice that, so it must always be able to look for connections there.
    pub(crate) fn add_standbys(&mut self, new_nodes: &[u16], standbys: &[u16]) {
        for ((slot, &new_node), &standby) in self.slots.iter_mut().zip(new_nodes).zip(standbys) {
            let is_in_history = slot.history.names(standby);
            if new_node != THIS_NODE || is_in_history {
                continue;
            }

            let History(previous_hosts) = &mut slot.history;
            if let Some(free_entry) = previous_hosts.iter_mut().find(|host| **host == NO_HOST) {
                *free_entry = standby;
            }
        }
    }

    /// Makes this host look for a local flow before it forwards a packet of any slot.
    pub(crate) fn add_this_host(&mut self) {
        for slot in &mut self.slots {
            slot.was_here = true;
        }
    }

    /// Makes this host look for a local flow before it forwards a packet of one of these Maglev `slots`.
    pub(crate) fn add_this_host_to(&mut self, slots: &BTreeSet<u32>) {
        for index in slots {
            if let Some(slot) = self.slots.get_mut(*index as usize) {
                slot.was_here = true;
            }
        }
    }

    /// Adds `extra_hosts` to the history (the list of previous hosts) of each slot that the new table gives to this
    /// host, as far as there is room. `new_nodes` has each slot's host in the new table.
    pub(crate) fn add_hosts(&mut self, new_nodes: &[u16], extra_hosts: &BTreeSet<u32>) {
        let others = extra_hosts.iter().map(|host| *host as u16).filter(|host| *host != THIS_NODE);
        for host in others.take(DEPTH) {
            // `add_standbys` adds one given host to each such slot. Give it the same host for all of them.
            let host_for_every_slot = vec![host; new_nodes.len()];
            self.add_standbys(new_nodes, &host_for_every_slot);
        }
    }

    /// Whether any slot's history names a host that `is_kept` rejects.
    pub(crate) fn references_removed_host(&self, is_kept: impl Fn(u16) -> bool) -> bool {
        self.previous_hosts().any(|host| host != NO_HOST && !is_kept(host))
    }

    /// Derives the history (the list of previous hosts) of each slot of a new table from the same slot of this old one.
    /// Sets the history flags in the new slots, and returns the histories in their packed form (`Past`), or an empty
    /// list if no slot has one.
    ///
    /// Hosts that `is_kept` rejects leave the histories. `is_nat_hop` selects the nodes that are NAT next hops.
    pub(crate) fn carry_over(
        &self,
        new_table: &mut Table,
        is_kept: impl Fn(u16) -> bool,
        is_nat_hop: impl Fn(u16) -> bool,
    ) -> Vec<Past> {
        /// The old slot, the new slot, and the new slot's host.
        type CacheKey = (PreviousSlot, Slot, u16);

        // A table has few distinct pairs of an old and a new slot, so their results are cached.
        let mut cache: [Option<(CacheKey, Slot, Past)>; CACHE_SIZE] = [None; CACHE_SIZE];
        let mut histories = Vec::with_capacity(new_table.slots.len());

        let new_slots = new_table.slots.iter_mut().zip(&new_table.nodes);
        for (old_slot, (new_slot, &new_node)) in self.slots.iter().zip(new_slots) {
            let key = (*old_slot, *new_slot, new_node);
            let cache_entry = &mut cache[cache_index(old_slot, *new_slot)];

            if let Some((cached_key, flagged_slot, history)) = cache_entry
                && *cached_key == key
            {
                *new_slot = *flagged_slot;
                histories.push(*history);
            } else {
                // This computes the history, and also sets the flags in `new_slot`.
                let history = old_slot.follow(new_slot, new_node, &is_kept, &is_nat_hop);
                *cache_entry = Some((key, *new_slot, history));
                histories.push(history);
            }
        }

        let names_any_host = histories.iter().any(|history| history.is_some());
        if names_any_host { histories } else { Vec::new() }
    }
}

/// Hashes an old and a new slot to a position in the cache of [`PreviousTable::carry_over`]. Any cheap hash will do,
/// because a hit is confirmed by the whole key.
fn cache_index(old_slot: &PreviousSlot, new_slot: Slot) -> usize {
    let History([latest_previous_host, ..]) = old_slot.history;
    let hosts_hash = u32::from(old_slot.node) * 37 + u32::from(latest_previous_host) * 101;
    (new_slot.backend() + hosts_hash) as usize % CACHE_SIZE
}

/// Reads `count` consecutive `u32`s from a table's map elements (`lines`), beginning at the element `first_line`.
/// Returns `None` if there are too few.
fn words_from(lines: &[Words], first_line: u32, count: u32) -> Option<&[u32]> {
    let words = lines.get(first_line as usize..)?.as_flattened();
    words.get(..count as usize)
}

fn decode_slot(slot: Slot, packed_history: Past, node_of: impl Fn(Slot) -> u16) -> PreviousSlot {
    PreviousSlot {
        history: History::from(packed_history),
        node: node_of(slot),
        was_here: slot.was_here(),
    }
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
        let before = PreviousTable { slots: vec![old(2, &[4, 3]), old(3, &[])] };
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
        assert!(before.slots.iter().all(|slot| !slot.history.names(HERE)));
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
                for (index, (old, new)) in before.slots.iter().zip(&read.slots).enumerate() {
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
