//! Counts the frontends that reference each backend.

use std::sync::Arc;

use super::MapSync;
use crate::config::TransportAddr;
use crate::drivers::dataplane::ebpf::tables::{Entry, TableSpec};

/// The reference counts of one backend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RefCounts {
    /// The frontends that include the backend.
    frontends: u32,
    /// The frontends for which it is down.
    down: u32,
    /// The frontends that send it new flows, or would if it were up.
    active_frontends: u32,
}

impl RefCounts {
    /// Whether no frontend references the backend.
    pub(super) const fn is_unused(self) -> bool {
        self.frontends == 0
    }

    /// Whether more than one frontend references the backend.
    pub(super) const fn is_shared(self) -> bool {
        self.frontends > 1
    }

    /// Whether the backend is down for all its frontends, whose health checks may differ.
    pub(super) const fn is_down(self) -> bool {
        self.down > 0 && self.down == self.frontends
    }

    /// Whether some frontend sends the backend new flows, or would if it were up.
    pub(super) const fn accepts_new_flows(self) -> bool {
        self.active_frontends > 0
    }

    /// Counts a frontend's reference to the backend. A backend that is down gets no new flows, but it is not draining:
    /// it may recover.
    fn add(&mut self, entry: &Entry) {
        self.frontends += 1;
        self.down += u32::from(entry.is_down);
        self.active_frontends += u32::from(entry.weight > 0 || entry.is_down);
    }

    /// Takes back a frontend's reference to the backend, which [`add`](Self::add) has counted for the same `entry`.
    fn remove(&mut self, entry: &Entry) {
        self.frontends -= 1;
        self.down -= u32::from(entry.is_down);
        // A backend that is down has no weight, but may recover. So it counts as active, unlike a draining one.
        self.active_frontends -= u32::from(entry.weight > 0 || entry.is_down);
    }
}

/// A backend whose reference counts may have changed.
pub(super) struct AffectedBackend {
    pub(super) server: TransportAddr,
    /// The index into `BACKENDS`; `None` if it was removed.
    pub(super) id: Option<u32>,
    /// The new counts.
    pub(super) ref_counts: RefCounts,
}

impl MapSync {
    /// Updates how many frontends reference each backend, after the tables of the `changed` frontends were replaced and
    /// the `gone` ones removed.
    ///
    /// Returns the affected backends with their new counts. If the last update did not complete (`was_synced` is
    /// false), returns all backends.
    pub(super) fn update_ref_counts(
        &mut self,
        changed: &[(TransportAddr, Arc<TableSpec>)],
        gone: &[TransportAddr],
        was_synced: bool,
    ) -> Vec<AffectedBackend> {
        let mut affected = Vec::new();
        let mut old_tables = Vec::new();
        for (port, spec) in changed {
            self.add_references(port, spec, &mut affected);
            if let Some(old) = self.ref_counted_specs.insert(*port, Arc::clone(spec)) {
                old_tables.push((*port, old));
            }
        }
        for port in gone {
            old_tables.extend(self.ref_counted_specs.remove_entry(port));
        }
        for (port, spec) in &old_tables {
            self.remove_references(port, spec, &mut affected);
        }

        if !was_synced {
            return self.all_backends();
        }

        // Remove duplicates. With up to 100,000 backends, sorting once is faster than inserting into a set.
        affected.sort_by_key(|(id, _)| *id);
        affected.dedup_by_key(|(id, _)| *id);
        affected.into_iter().map(|(id, server)| self.with_ref_counts(server, Some(id))).collect()
    }

    /// Counts a reference to each backend in `spec`, the Maglev table of `frontend`. Appends the backends' ids and
    /// addresses to `affected`.
    fn add_references(
        &mut self,
        frontend: &TransportAddr,
        spec: &TableSpec,
        affected: &mut Vec<(u32, TransportAddr)>,
    ) {
        let (.., protocol) = *frontend;
        for entry in spec.entries() {
            self.ref_counts_mut(entry.backend).add(&entry);
            affected.push((entry.backend, (entry.address, entry.port, protocol)));
        }
    }

    /// Takes back the reference to each backend in `spec`, the former Maglev table of `frontend`. Appends the backends'
    /// ids and addresses to `affected`.
    fn remove_references(
        &mut self,
        frontend: &TransportAddr,
        spec: &TableSpec,
        affected: &mut Vec<(u32, TransportAddr)>,
    ) {
        let (.., protocol) = *frontend;
        for entry in spec.entries() {
            self.ref_counts[entry.backend as usize].remove(&entry);
            affected.push((entry.backend, (entry.address, entry.port, protocol)));
        }
    }

    /// Lists every backend with its reference counts. That includes the local backends that have been removed, and so
    /// have no id, but may still have connections.
    fn all_backends(&self) -> Vec<AffectedBackend> {
        let mut all = Vec::new();
        for (server, id) in self.backend_ids.iter() {
            all.push(self.with_ref_counts(*server, Some(id)));
        }
        for server in &self.known_local_backends {
            if self.backend_ids.get(server).is_none() {
                all.push(self.with_ref_counts(*server, None));
            }
        }
        all
    }

    fn ref_counts_mut(&mut self, backend: u32) -> &mut RefCounts {
        let index = backend as usize;
        if self.ref_counts.len() <= index {
            self.ref_counts.resize(index + 1, RefCounts::default());
        }
        &mut self.ref_counts[index]
    }

    fn with_ref_counts(&self, server: TransportAddr, id: Option<u32>) -> AffectedBackend {
        let ref_counts = id.and_then(|id| self.ref_counts.get(id as usize));
        AffectedBackend { server, id, ref_counts: ref_counts.copied().unwrap_or_default() }
    }
}
