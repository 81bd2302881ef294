//! Computes which frontends differ between the plan and the maps.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::MapSync;
use crate::config::TransportAddr;
use crate::plan::{DataPlane, Frontend};

/// Pending changes to `FRONTENDS` and the maps that depend on it.
#[derive(Default)]
pub(super) struct Delta {
    /// Added or modified frontends.
    pub(super) changed: Vec<(TransportAddr, Arc<Frontend>)>,
    /// Removed frontends.
    pub(super) gone: Vec<TransportAddr>,
    /// The frontends whose replaced Pods leave now.
    pub(super) expired: BTreeSet<TransportAddr>,
    /// An affected frontend has or had source ranges.
    pub(super) restricted: bool,
}

impl MapSync {
    /// Compares `desired` with the last plan. Unless that was fully applied (`was_synced`), also looks for stale
    /// frontends in the maps.
    pub(super) fn delta(
        &self,
        desired: &DataPlane,
        expired: BTreeSet<TransportAddr>,
        mut outdated: BTreeSet<TransportAddr>,
        was_synced: bool,
    ) -> Delta {
        let mut delta = Delta { expired, ..Delta::default() };
        for change in self.applied_frontends.changes(&desired.frontends) {
            delta.restricted |= change.values().any(|frontend| frontend.sources.is_some());
            match change.new {
                Some(new) => delta.changed.push((*change.key, Arc::clone(new))),
                None => delta.gone.push(*change.key),
            }
        }

        // These frontends must be written even if their plan is unchanged.
        outdated.extend(self.incomplete_frontends.union(&delta.expired));
        for port in &outdated {
            let Some(frontend) = desired.frontends.get(port) else { continue };
            // A frontend whose plan has changed is listed already.
            let is_unchanged = self.applied_frontends.get(port) == Some(frontend);
            if is_unchanged {
                delta.changed.push((*port, Arc::clone(frontend)));
            }
        }

        if !was_synced {
            let known = self.ports.keys().copied();
            delta.gone = known.filter(|port| !desired.frontends.contains_key(port)).collect();
        }
        delta
    }
}
