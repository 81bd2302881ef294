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
    pub(super) affects_source_ranges: bool,
}

impl MapSync {
    /// Lists the frontends that must be written or removed, by comparing `desired` with the last plan. Unless that plan
    /// was fully applied (`was_synced`), also looks for stale frontends in the maps.
    ///
    /// Some frontends must be written even if their plan is unchanged: those in `must_rewrite`, those whose replaced
    /// Pods have `expired` and leave the table now, and those that lacked a backend last time because its node had no
    /// id.
    pub(super) fn delta(
        &self,
        desired: &DataPlane,
        expired: BTreeSet<TransportAddr>,
        mut must_rewrite: BTreeSet<TransportAddr>,
        was_synced: bool,
    ) -> Delta {
        let mut delta = Delta { expired, ..Delta::default() };
        for change in self.applied_frontends.changes(&desired.frontends) {
            delta.affects_source_ranges |=
                change.values().any(|frontend| frontend.sources.is_some());
            match change.new {
                Some(new) => delta.changed.push((*change.key, Arc::clone(new))),
                None => delta.gone.push(*change.key),
            }
        }

        must_rewrite.extend(self.incomplete_frontends.union(&delta.expired));
        for port in &must_rewrite {
            let Some(frontend) = desired.frontends.get(port) else { continue };
            // The loop above has listed the frontends whose plan has changed.
            let is_listed = self.applied_frontends.get(port) != Some(frontend);
            if !is_listed {
                delta.changed.push((*port, Arc::clone(frontend)));
            }
        }

        if !was_synced {
            let known = self.frontend_entries.keys().copied();
            delta.gone = known.filter(|port| !desired.frontends.contains_key(port)).collect();
        }
        delta
    }
}
