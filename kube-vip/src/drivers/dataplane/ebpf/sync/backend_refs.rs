//! Counts the frontends that reference each backend.

use std::sync::Arc;

use super::MapSync;
use crate::config::TransportAddr;
use crate::drivers::dataplane::ebpf::tables::{Entry, TableSpec};

/// The reference counts of one backend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RefCounts {
    /// The frontends that include the backend.
    all: u32,
    /// The frontends for which it is down.
    down: u32,
    /// The frontends that send it new flows, or would if it were up.
    serving: u32,
}

impl RefCounts {
    /// Whether no frontend references the backend.
    pub(super) const fn is_free(self) -> bool {
        self.all == 0
    }

    pub(super) const fn is_shared(self) -> bool {
        self.all > 1
    }

    /// Whether the backend is down for all its frontends, whose health checks may differ.
    pub(super) const fn is_down(self) -> bool {
        self.down > 0 && self.down == self.all
    }

    /// Whether the backend accepts new flows.
    pub(super) const fn serves(self) -> bool {
        self.serving > 0
    }

    fn add(&mut self, entry: &Entry) {
        self.all += 1;
        self.down += u32::from(entry.is_down);
        self.serving += u32::from(entry.weight > 0 || entry.is_down);
    }

    fn remove(&mut self, entry: &Entry) {
        self.all -= 1;
        self.down -= u32::from(entry.is_down);
        self.serving -= u32::from(entry.weight > 0 || entry.is_down);
    }
}

/// A backend whose reference counts may have changed.
pub(super) struct Touched {
    pub(super) server: TransportAddr,
    /// The index into `BACKENDS`; `None` if it was removed.
    pub(super) id: Option<u32>,
    /// The new counts.
    pub(super) uses: RefCounts,
}

impl MapSync {
    /// Updates the counts for changed and removed frontends. Returns the affected backends, or all unless `was_synced`.
    pub(super) fn update_ref_counts(
        &mut self,
        changed: &[(TransportAddr, Arc<TableSpec>)],
        gone: &[TransportAddr],
        was_synced: bool,
    ) -> Vec<Touched> {
        let mut affected = Vec::new();
        let mut old_tables = Vec::new();
        for (port, spec) in changed {
            let (.., protocol) = *port;
            for entry in spec.entries() {
                self.ref_counts_mut(entry.backend).add(&entry);
                affected.push((entry.backend, (entry.address, entry.port, protocol)));
            }
            if let Some(old) = self.counted_tables.insert(*port, Arc::clone(spec)) {
                old_tables.push((*port, old));
            }
        }
        for port in gone {
            old_tables.extend(self.counted_tables.remove_entry(port));
        }

        for ((.., protocol), spec) in &old_tables {
            for entry in spec.entries() {
                self.ref_counts[entry.backend as usize].remove(&entry);
                affected.push((entry.backend, (entry.address, entry.port, *protocol)));
            }
        }

        if !was_synced {
            return self.all_backends();
        }

        // With up to 100,000 backends, sorting once is faster than inserting into a set.
        affected.sort_by_key(|(id, _)| *id);
        affected.dedup_by_key(|(id, _)| *id);
        affected.into_iter().map(|(id, server)| self.touched(server, Some(id))).collect()
    }

    /// Includes the local backends that have been removed.
    fn all_backends(&self) -> Vec<Touched> {
        let mut all = Vec::new();
        for (server, id) in self.backends.iter() {
            all.push(self.touched(*server, Some(id)));
        }
        for server in &self.served {
            if self.backends.get(server).is_none() {
                all.push(self.touched(*server, None));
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

    fn touched(&self, server: TransportAddr, id: Option<u32>) -> Touched {
        let uses = id.and_then(|id| self.ref_counts.get(id as usize));
        Touched { server, id, uses: uses.copied().unwrap_or_default() }
    }
}
