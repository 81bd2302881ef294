//! How many balanced ports use each backend, and how.

use std::sync::Arc;

use super::Mirror;
use crate::config::TransportAddr;
use crate::dataplane::ebpf::tables::{Entry, Recipe};

/// Of one backend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Uses {
    /// Ports in whose table it is.
    all: u32,
    /// Of these, ports for which it is down.
    down: u32,
    /// Of these, ports that give it new flows, or would if it were up.
    serving: u32,
}

impl Uses {
    /// Nobody uses it.
    pub(super) const fn is_free(self) -> bool {
        self.all == 0
    }

    /// Ports may look at it in different ways: one that takes it for up is enough.
    pub(super) const fn is_down(self) -> bool {
        self.down > 0 && self.down == self.all
    }

    /// It takes new flows.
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

/// A backend that may be used in another way than before.
pub(super) struct Touched {
    pub(super) server: TransportAddr,
    /// In `BACKENDS`; nothing where it is there no more.
    pub(super) id: Option<u32>,
    /// From now on.
    pub(super) uses: Uses,
}

impl Mirror {
    /// Follows a change of these ports' tables. The backends that may be used in another way now, and those that are
    /// to be looked at `besides`.
    pub(super) fn count_uses(
        &mut self,
        changed: &[(TransportAddr, Arc<Recipe>)],
        gone: &[TransportAddr],
        besides: Vec<TransportAddr>,
    ) -> Vec<Touched> {
        let mut touched = besides;
        let mut left = Vec::new();
        for (port, recipe) in changed {
            for entry in recipe.entries() {
                let place = entry.backend as usize;
                if self.uses.len() <= place {
                    self.uses.resize(place + 1, Uses::default());
                }
                self.uses[place].add(&entry);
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
        // There may be a hundred thousand: a set would put each in its place by itself.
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
