//! Builds a frontend's Maglev table in the format of the eBPF maps.

use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_common::history::Past;
use kube_vip_common::maglev::{self, Candidate};
use kube_vip_common::node::THIS_NODE;
use kube_vip_common::table::{
    DEFAULT_TABLE_LOCALS, Geometry, Line, MAX_MEMBERS, SLOTS_PER_LINE, Slot, TableSize,
};

use crate::config::Backend;

/// A backend of a Maglev table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    /// Identifies the backend, together with `port`.
    pub address: IpAddr,
    pub port: u16,
    pub weight: u16,
    /// The backend is failing its health checks.
    pub is_down: bool,
    /// Index into `BACKENDS`.
    pub backend: u32,
    /// Index into `NODES`.
    pub node: u16,
}

impl Entry {
    fn slot(&self) -> Slot {
        Slot::on_any_node(self.backend, self.node)
    }

    fn to_backend(self) -> Backend {
        Backend { address: self.address, port: self.port, weight: self.weight, node: None }
    }

    fn target(&self) -> SlotTarget {
        SlotTarget { backend: self.backend, node: self.node, is_down: self.is_down }
    }
}

/// The inputs of a Maglev table. Equal inputs produce equal tables.
#[derive(Clone, Debug)]
pub(crate) struct TableSpec {
    /// Number of slots.
    pub size: TableSize,
    /// The hash seed, which is the same on all hosts.
    pub seed: u64,
    /// Backends are placed by their address alone, so that all ports of a Service give a client the same Pod.
    pub ignores_ports: bool,
    /// The backends, in any order.
    backends: Arc<[Backend]>,
    /// The map indices of each entry in `backends`.
    places: Box<[SlotTarget]>,
}

/// Ignores the backend fields that do not affect the table.
impl PartialEq for TableSpec {
    fn eq(&self, other: &Self) -> bool {
        self.size == other.size
            && self.seed == other.seed
            && self.ignores_ports == other.ignores_ports
            && self.entries().eq(other.entries())
    }
}

impl Eq for TableSpec {}

/// A backend's map indices and health.
#[derive(Clone, Copy, Debug)]
struct SlotTarget {
    backend: u32,
    node: u16,
    is_down: bool,
}

/// A computed Maglev table.
pub(crate) struct Table {
    /// Indexed by flow hash.
    pub slots: Vec<Slot>,
    /// Each slot's whole index into `NODES`; 0 for an empty slot.
    pub nodes: Vec<u16>,
    /// The backends on this host.
    pub locals: Vec<Slot>,
}

impl TableSpec {
    /// Shares the list `known` if it matches `entries`, to save memory with thousands of tables.
    pub(crate) fn new(
        size: TableSize,
        seed: u64,
        entries: &[Entry],
        known: Option<&Arc<[Backend]>>,
    ) -> Self {
        let backends = match known {
            Some(known) if has_same_backends(known, entries) => Arc::clone(known),
            _ => entries.iter().copied().map(Entry::to_backend).collect(),
        };
        let places = entries.iter().map(Entry::target).collect();
        Self { size, seed, ignores_ports: false, backends, places }
    }

    /// The backends, in any order.
    pub(crate) fn entries(&self) -> impl Iterator<Item = Entry> {
        self.backends.iter().zip(&self.places).map(|(backend, place)| {
            let Backend { address, port, weight, .. } = *backend;
            let SlotTarget { backend, node, is_down } = *place;
            Entry { address, port, weight, is_down, backend, node }
        })
    }

    /// Computes the table from the first `MAX_MEMBERS` backends.
    pub(crate) fn table(&self) -> Table {
        let (members, indices) = self.fill();
        Table {
            slots: per_slot(&members, &indices, Entry::slot, Slot::NONE),
            nodes: per_slot(&members, &indices, |entry| entry.node, 0),
            locals: self.locals(&members),
        }
    }

    /// Computes only [`Table::nodes`].
    pub(crate) fn nodes(&self) -> Vec<u16> {
        // If all serving backends are on one node, the table need not be computed.
        let mut serving = self.entries().take(MAX_MEMBERS).filter(|entry| entry.weight > 0);
        let first = serving.next().map_or(0, |entry| entry.node);
        if serving.all(|entry| entry.node == first) {
            return vec![first; self.size.slots() as usize];
        }

        let (members, indices) = self.fill();
        per_slot(&members, &indices, |entry| entry.node, 0)
    }

    /// Returns the backends in Maglev's order, and each slot's index into them.
    fn fill(&self) -> (Vec<Entry>, Vec<u16>) {
        let entries: Vec<Entry> = self.entries().take(MAX_MEMBERS).collect();
        let mut candidates = Vec::with_capacity(entries.len());
        for (tag, &Entry { address, port, weight, .. }) in (0..).zip(&entries) {
            let port = if self.ignores_ports { 0 } else { port };
            let candidate = Candidate::new(address.into(), port, weight, tag, self.seed, self.size);
            candidates.push(candidate);
        }

        let mut indices = vec![0; self.size.slots() as usize];
        maglev::fill(&mut indices, &mut candidates);

        let members = candidates.iter().map(|candidate| entries[candidate.tag as usize]).collect();
        (members, indices)
    }

    fn locals(&self, members: &[Entry]) -> Vec<Slot> {
        let local = members.iter().filter(|entry| entry.node == THIS_NODE);

        // If all local backends are draining, keep them: they still answer, and peers may not have seen the change.
        let any_serves = local.clone().any(|entry| entry.weight > 0);
        let usable =
            local.filter(|entry| if any_serves { entry.weight > 0 } else { !entry.is_down });

        let room = if self.size.is_usual() { DEFAULT_TABLE_LOCALS } else { MAX_MEMBERS };
        usable.take(room).map(Entry::slot).collect()
    }

    /// Whether a connection that this host delivers could have gone to another backend.
    pub(crate) fn has_spare_backend(&self) -> bool {
        let mut serving = self.entries().filter(|entry| entry.weight > 0);
        let Some(first) = serving.next() else { return false };

        // A backend that is down may have returned.
        if serving.next().is_some() || self.entries().any(|entry| entry.is_down) {
            return true;
        }

        // A peer with an older table still reaches a draining local backend.
        first.node != THIS_NODE && self.entries().any(|entry| entry.node == THIS_NODE)
    }

    /// The inputs that peers used before this host joined; `None` if it has no backend.
    pub(crate) fn without_this_host(&self) -> Option<Self> {
        let entries: Vec<_> = self.entries().filter(|entry| entry.node != THIS_NODE).collect();
        if entries.len() == self.places.len() {
            return None;
        }

        let others = Self::new(self.size, self.seed, &entries, None);
        Some(Self { ignores_ports: self.ignores_ports, ..others })
    }
}

fn has_same_backends(backends: &[Backend], entries: &[Entry]) -> bool {
    let known = backends.iter().map(|backend| (backend.address, backend.port, backend.weight));
    let wanted = entries.iter().map(|entry| (entry.address, entry.port, entry.weight));
    known.eq(wanted)
}

/// The `value` of each slot's backend, or `empty`.
fn per_slot<T: Copy>(
    members: &[Entry],
    indices: &[u16],
    value: impl Fn(&Entry) -> T,
    empty: T,
) -> Vec<T> {
    let values: Vec<T> = members.iter().map(value).collect();
    indices.iter().map(|index| values.get(usize::from(*index)).copied().unwrap_or(empty)).collect()
}

impl Table {
    /// Serialises the table and its slot histories. `changed` is the `CLOCK` second of its installation.
    pub(crate) fn lines(&self, pasts: &[Past], changed: u32) -> Vec<Line> {
        let Self { slots, locals, .. } = self;
        let geometry = Geometry {
            slots: slots.len() as u32,
            locals: locals.len() as u32,
            histories: !pasts.is_empty(),
        };

        let empty = Line { slots: [Slot::NONE; SLOTS_PER_LINE as usize] };
        let mut lines = vec![empty; geometry.lines() as usize];
        geometry.write(&mut lines, slots, locals, pasts, changed);
        lines
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_table_without_this_host_is_the_one_that_peers_compute() {
        let pod_on = |node: u16| {
            let address = IpAddr::from([10, 244, node as u8, 2]);
            Entry { address, port: 80, weight: 1, is_down: false, backend: node.into(), node }
        };
        let spec_of = |entries: &[Entry]| TableSpec {
            ignores_ports: true,
            ..TableSpec::new(TableSize::S251, 7, entries, None)
        };

        let own = spec_of(&[pod_on(THIS_NODE), pod_on(2), pod_on(3)]);
        let peers = spec_of(&[pod_on(2), pod_on(3)]);
        assert_eq!(own.without_this_host().unwrap().nodes(), peers.nodes());
    }

    proptest! {
        #[test]
        fn nodes_match_the_whole_table(backends in prop::collection::vec((0..3_u16, 1..4_u16), 0..5)) {
            let address = IpAddr::from([192, 0, 2, 1]);
            let mut entries = Vec::new();
            for (port, (weight, node)) in (1..).zip(backends) {
                entries.push(Entry { address, port, weight, is_down: false, backend: port.into(), node });
            }

            let spec = TableSpec::new(TableSize::S953, 7, &entries, None);
            prop_assert_eq!(spec.nodes(), spec.table().nodes);
        }
    }
}
