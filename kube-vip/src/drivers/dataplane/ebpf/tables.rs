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

/// The inputs of a Maglev table. Equal inputs produce equal tables.
#[derive(Clone, Debug)]
pub(crate) struct TableSpec {
    /// Number of slots.
    pub size: TableSize,
    /// The hash seed, which is the same on all hosts.
    pub seed: u64,
    /// The backends, in any order.
    backends: Arc<[Backend]>,
    /// The map indices of each entry in `backends`.
    places: Box<[SlotTarget]>,
}

/// Ignores the backend fields that do not affect the table.
impl PartialEq for TableSpec {
    fn eq(&self, other: &Self) -> bool {
        (self.size, self.seed) == (other.size, other.seed) && self.entries().eq(other.entries())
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
        let backend = |it: &Entry| (it.address, it.port, it.weight);
        let says = |known: &&Arc<[Backend]>| {
            let backends = known.iter().map(|it| (it.address, it.port, it.weight));
            backends.eq(entries.iter().map(backend))
        };
        let make = || {
            let backends = entries.iter().map(backend);
            backends.map(|(address, port, weight)| Backend { address, port, weight, node: None })
        };
        let place =
            |it: &Entry| SlotTarget { backend: it.backend, node: it.node, is_down: it.is_down };
        Self {
            size,
            seed,
            backends: known.filter(says).map_or_else(|| make().collect(), Arc::clone),
            places: entries.iter().map(place).collect(),
        }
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
        let entries: Vec<Entry> = self.entries().take(MAX_MEMBERS).collect();
        let mut candidates: Vec<_> = (0..)
            .zip(&entries)
            .map(|(tag, Entry { address, port, weight, .. })| {
                Candidate::new((*address).into(), *port, *weight, tag, self.seed, self.size)
            })
            .collect();
        let mut indices = vec![0; self.size.slots() as usize];
        maglev::fill(&mut indices, &mut candidates);

        // `indices` refers to the candidates as `fill` has reordered them.
        let slot_of = |candidate: &Candidate| {
            let Entry { backend, node, .. } = entries[candidate.tag as usize];
            Slot::on_any_node(backend, node)
        };
        let members: Vec<_> = candidates.iter().map(slot_of).collect();
        let slots = indices
            .iter()
            .map(|index| members.get(usize::from(*index)).copied().unwrap_or(Slot::NONE))
            .collect();
        let of = |candidate: &Candidate| &entries[candidate.tag as usize];
        let node_of = |index: &u16| candidates.get(usize::from(*index)).map_or(0, |it| of(it).node);
        let nodes = indices.iter().map(node_of).collect();
        let is_here = |candidate: &&Candidate| of(candidate).node == THIS_NODE;
        let any_serves = candidates.iter().any(|it| is_here(&it) && it.weight > 0);
        // If all local backends are draining, keep them: they still answer, and peers may not have seen the change.
        let serves = |it: &&Candidate| match any_serves {
            true => it.weight > 0,
            false => !of(it).is_down,
        };
        let room = if self.size.is_usual() { DEFAULT_TABLE_LOCALS } else { MAX_MEMBERS };
        let locals = candidates.iter().filter(is_here).filter(serves);
        let locals = locals.take(room).map(slot_of).collect();
        Table { slots, nodes, locals }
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
        let is_less = entries.len() < self.places.len();
        is_less.then(|| Self::new(self.size, self.seed, &entries, None))
    }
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
        let mut lines =
            vec![Line { slots: [Slot::NONE; SLOTS_PER_LINE as usize] }; geometry.lines() as usize];
        geometry.write(&mut lines, slots, locals, pasts, changed);
        lines
    }
}
