//! Keeps the previous agent's next hops to hosts that this one has not yet resolved.
//!
//! Such a host may have been silent for only a moment. Without a next hop, its connections would be reset.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kube_vip_common::node::Node;

/// As long as a running agent waits for a silent host.
const LIFETIME: Duration = Duration::from_secs(15);

/// The previous agent's entries in `NODES`, and when they expire.
#[derive(Default)]
pub(super) struct InheritedHops {
    entries: BTreeMap<u32, (Node, Instant)>,
}

impl InheritedHops {
    pub(super) fn insert(&mut self, id: u32, node: Node, now: Instant) {
        self.entries.insert(id, (node, now + LIFETIME));
    }

    /// If this agent has not resolved a next hop to the host `node` yet, fills in the ones that the previous agent had
    /// under the same `id`. Those are forgotten once the host has its own, or the id belongs to another host.
    pub(super) fn fill_in_if_unresolved(&mut self, id: u32, node: &mut Node) {
        let Some((old, _)) = self.entries.get(&id) else { return };
        let is_same_host = old.v4 == node.v4 && old.v6 == node.v6;
        let is_unresolved = node.hop4.ifindex == 0 && node.hop6.ifindex == 0;
        if is_same_host && is_unresolved {
            node.hop4 = old.hop4;
            node.hop6 = old.hop6;
        } else {
            self.entries.remove(&id);
        }
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.entries.retain(|_, (_, deadline)| now < *deadline);
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.entries.values().map(|(_, deadline)| *deadline).min()
    }
}
