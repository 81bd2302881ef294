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
    /// Updates the counts for changed and removed frontends. Returns the affected backends, plus those in `additional`.
    pub(super) fn update_ref_counts(
        &mut self,
        changed: &[(TransportAddr, Arc<TableSpec>)],
        gone: &[TransportAddr],
        additional: Vec<TransportAddr>,
    ) -> Vec<Touched> {
        let mut touched = additional;
        let mut outdated = Vec::new();
        for (port, spec) in changed {
            let (.., protocol) = *port;
            for entry in spec.entries() {
                self.ref_counts_mut(entry.backend).add(&entry);
                touched.push((entry.address, entry.port, protocol));
            }
            if let Some(old) = self.counted.insert(*port, Arc::clone(spec)) {
                outdated.push((*port, old));
            }
        }
        for port in gone {
            outdated.extend(self.counted.remove_entry(port));
        }

        for ((.., protocol), spec) in &outdated {
            for entry in spec.entries() {
                self.uses[entry.backend as usize].remove(&entry);
                touched.push((entry.address, entry.port, *protocol));
            }
        }

        // With up to 100,000 backends, sorting once is faster than inserting into a set.
        touched.sort_unstable();
        touched.dedup();
        touched.into_iter().map(|server| self.look_up_backend(server)).collect()
    }

    fn ref_counts_mut(&mut self, backend: u32) -> &mut RefCounts {
        let index = backend as usize;
        if self.uses.len() <= index {
            self.uses.resize(index + 1, RefCounts::default());
        }
        &mut self.uses[index]
    }

    fn look_up_backend(&self, server: TransportAddr) -> Touched {
        let id = self.backends.get(&server);
        let uses = id.and_then(|id| self.uses.get(id as usize));
        Touched { server, id, uses: uses.copied().unwrap_or_default() }
    }
}
