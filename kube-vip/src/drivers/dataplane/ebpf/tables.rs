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
    /// The packed value of a table slot that selects this backend. A slot has one byte for the node index. A larger
    /// index is replaced by a marker, which sends the programs to the map `FAR_NODES`.
    fn slot_value(&self) -> Slot {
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
    targets: Box<[SlotTarget]>,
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

/// The index into `NODES` that an empty slot has.
const NO_NODE: u16 = 0;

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
    /// Collects the inputs of a Maglev table. Each of `entries` is split in two: its address and weight go into
    /// `backends`, and its map indices and health into `targets`.
    ///
    /// `shareable_backends` is an existing list. If it equals the resulting `backends`, it is shared instead of copied.
    /// That saves memory with thousands of tables.
    pub(crate) fn new(
        size: TableSize,
        seed: u64,
        entries: &[Entry],
        shareable_backends: Option<&Arc<[Backend]>>,
    ) -> Self {
        let backends = match shareable_backends {
            Some(shareable_backends) if has_same_backends(shareable_backends, entries) => {
                Arc::clone(shareable_backends)
            }
            _ => entries.iter().copied().map(Entry::to_backend).collect(),
        };
        let targets = entries.iter().map(Entry::target).collect();

        // By default, a backend's port is part of its hash. The caller may change that afterwards.
        Self { size, seed, ignores_ports: false, backends, targets }
    }

    /// The backends, in any order.
    pub(crate) fn entries(&self) -> impl Iterator<Item = Entry> {
        self.backends.iter().zip(&self.targets).map(|(backend, target)| {
            let Backend { address, port, weight, .. } = *backend;
            let SlotTarget { backend, node, is_down } = *target;
            Entry { address, port, weight, is_down, backend, node }
        })
    }

    /// Computes the Maglev table from the first `MAX_MEMBERS` backends: each slot's packed value and its host, and the
    /// list of the backends on this host.
    pub(crate) fn table(&self) -> Table {
        let (members, member_by_slot) = self.run_maglev();
        Table {
            slots: per_slot(&members, &member_by_slot, Entry::slot_value, Slot::NONE),
            nodes: per_slot(&members, &member_by_slot, |entry| entry.node, NO_NODE),
            locals: self.local_backends(&members),
        }
    }

    /// Computes the host of each slot of the Maglev table, as an index into the map `NODES`; 0 for an empty slot.
    pub(crate) fn nodes(&self) -> Vec<u16> {
        // Only backends with a weight get slots. If they are all on one node, the table need not be computed.
        let mut serving = self.entries().take(MAX_MEMBERS).filter(|entry| entry.weight > 0);
        let first_node = serving.next().map_or(NO_NODE, |entry| entry.node);
        if serving.all(|entry| entry.node == first_node) {
            return vec![first_node; self.size.slots() as usize];
        }

        let (members, member_by_slot) = self.run_maglev();
        per_slot(&members, &member_by_slot, |entry| entry.node, NO_NODE)
    }

    /// Distributes the table's slots among the first `MAX_MEMBERS` backends with the Maglev algorithm. Returns those
    /// backends, which the algorithm reorders, and for each slot the index of its backend in that list.
    fn run_maglev(&self) -> (Vec<Entry>, Vec<u16>) {
        let entries: Vec<Entry> = self.entries().take(MAX_MEMBERS).collect();
        let mut candidates = Vec::with_capacity(entries.len());
        for (tag, &Entry { address, port, weight, .. }) in (0..).zip(&entries) {
            // Without the port in the hash, all ports of a Service give a client the same Pod.
            let port = if self.ignores_ports { 0 } else { port };
            let candidate = Candidate::new(address.into(), port, weight, tag, self.seed, self.size);
            candidates.push(candidate);
        }

        let mut member_by_slot = vec![0; self.size.slots() as usize];
        maglev::fill(&mut member_by_slot, &mut candidates);

        // `fill` reorders the candidates. Each one's tag is its index into `entries`.
        let members = candidates.iter().map(|candidate| entries[candidate.tag as usize]).collect();
        (members, member_by_slot)
    }

    /// Lists the backends on this host that can take a new flow, as packed slot values, as far as the table has room.
    fn local_backends(&self, members: &[Entry]) -> Vec<Slot> {
        let local = members.iter().filter(|entry| entry.node == THIS_NODE);

        // A backend without a weight is draining or down. If no local backend has a weight, keep the draining ones:
        // they still answer, and peers may not have seen the change.
        let any_has_weight = local.clone().any(|entry| entry.weight > 0);
        let usable =
            local.filter(|entry| if any_has_weight { entry.weight > 0 } else { !entry.is_down });

        let has_default_size = self.size.is_usual();
        let room = if has_default_size { DEFAULT_TABLE_LOCALS } else { MAX_MEMBERS };
        usable.take(room).map(Entry::slot_value).collect()
    }

    /// Whether a connection that a backend on this host refuses could succeed with another backend if the client
    /// retries.
    pub(crate) fn has_spare_backend(&self) -> bool {
        let mut serving = self.entries().filter(|entry| entry.weight > 0);
        let Some(first_serving) = serving.next() else { return false };
        let has_second_serving_backend = serving.next().is_some();

        // A backend that is marked as down counts as a spare too, because it may have recovered since its last check.
        if has_second_serving_backend || self.entries().any(|entry| entry.is_down) {
            return true;
        }

        // Only one backend serves. If it is on another host, it is the spare for a draining backend on this host, to
        // which a peer with an older table may still send connections.
        first_serving.node != THIS_NODE && self.entries().any(|entry| entry.node == THIS_NODE)
    }

    /// The inputs of the same table without the backends on this host, which is the table that peers use while this
    /// host is absent. Returns `None` if this host has no backend in the table.
    pub(crate) fn without_this_host(&self) -> Option<Self> {
        let entries: Vec<_> = self.entries().filter(|entry| entry.node != THIS_NODE).collect();
        let backend_count = self.targets.len();
        let has_local_backend = entries.len() < backend_count;
        if !has_local_backend {
            return None;
        }

        let shareable_backends = None;
        let others = Self::new(self.size, self.seed, &entries, shareable_backends);
        Some(Self { ignores_ports: self.ignores_ports, ..others })
    }
}

fn has_same_backends(backends: &[Backend], entries: &[Entry]) -> bool {
    let known = backends.iter().map(|backend| (backend.address, backend.port, backend.weight));
    let wanted = entries.iter().map(|entry| (entry.address, entry.port, entry.weight));
    known.eq(wanted)
}

/// Maps each slot of a Maglev table to the `value` of its backend, or to `empty` if it has none. `member_by_slot` holds
/// each slot's index into `members`.
fn per_slot<T: Copy>(
    members: &[Entry],
    member_by_slot: &[u16],
    value: impl Fn(&Entry) -> T,
    empty: T,
) -> Vec<T> {
    let values: Vec<T> = members.iter().map(value).collect();
    member_by_slot
        .iter()
        .map(|index| values.get(usize::from(*index)).copied().unwrap_or(empty))
        .collect()
}

impl Table {
    /// Serialises the Maglev table into the elements ("lines") of its eBPF array: its slots, the list of this host's
    /// backends, and the `histories`.
    ///
    /// `histories` has each slot's previous hosts, or is empty. `changed_at` is the `CLOCK` second of the table's
    /// installation.
    pub(crate) fn lines(&self, histories: &[Past], changed_at: u32) -> Vec<Line> {
        let Self { slots, locals: local_backends, .. } = self;
        let geometry = Geometry {
            slots: slots.len() as u32,
            locals: local_backends.len() as u32,
            histories: !histories.is_empty(),
        };

        let empty = Line { slots: [Slot::NONE; SLOTS_PER_LINE as usize] };
        let mut lines = vec![empty; geometry.lines() as usize];
        geometry.write(&mut lines, slots, local_backends, histories, changed_at);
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
