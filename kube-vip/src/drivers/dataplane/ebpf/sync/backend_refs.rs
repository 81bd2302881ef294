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
    /// Updates the counts for changed and removed frontends. Returns the affected backends, plus those in `besides`.
    pub(super) fn count_uses(
        &mut self,
        changed: &[(TransportAddr, Arc<TableSpec>)],
        gone: &[TransportAddr],
        besides: Vec<TransportAddr>,
    ) -> Vec<Touched> {
        let mut touched = besides;
        let mut left = Vec::new();
        for (port, recipe) in changed {
            for entry in recipe.entries() {
                let index = entry.backend as usize;
                if self.uses.len() <= index {
                    self.uses.resize(index + 1, RefCounts::default());
                }
                self.uses[index].add(&entry);
                touched.push((entry.address, entry.port, port.2));
            }
            left.extend(self.counted.insert(*port, Arc::clone(recipe)).map(|old| (port.2, old)));
        }
        left.extend(gone.iter().filter_map(|it| Some((it.2, self.counted.remove(it)?))));
        for (protocol, recipe) in &left {
            for entry in recipe.entries() {
                self.uses[entry.backend as usize].remove(&entry);
                touched.push((entry.address, entry.port, *protocol));
            }
        }
        // With up to 100,000 backends, sorting once is faster than inserting into a set.
        touched.sort_unstable();
        touched.dedup();
        let look_up = |server: TransportAddr| {
            let id = self.backends.get(&server);
            let uses = id.and_then(|id| self.uses.get(id as usize)).copied();
            Touched { server, id, uses: uses.unwrap_or_default() }
        };
        touched.into_iter().map(look_up).collect()
    }
}
