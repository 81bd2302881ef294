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
    /// Lists the frontends that must be written or removed, by comparing `desired` with the last plan. Also takes the
    /// pending requests to rewrite frontends whose plan is unchanged.
    ///
    /// `was_synced` is false if the last plan was not fully applied. The frontends to remove are then found by
    /// comparing `desired` with the maps' contents.
    pub(super) fn take_delta(&mut self, desired: &DataPlane, was_synced: bool) -> Delta {
        // A replaced local Pod stays in its frontend's Maglev table for a while, because peers may still send it new
        // flows. These are the frontends for which that time is over.
        let expired = std::mem::take(&mut self.retained.expired);
        let mut delta = Delta { expired, ..self.compare_with_applied_plan(desired) };

        // Also rewrite the frontends that may switch between eBPF and netfilter DNAT, and those that lacked a backend
        // because its node had no id yet.
        let mut must_rewrite = self.deliveries.take_outdated(desired);
        must_rewrite.extend(&self.incomplete_frontends);
        must_rewrite.extend(&delta.expired);
        for port in &must_rewrite {
            let Some(frontend) = desired.frontends.get(port) else { continue };
            // The comparison above has listed the frontends whose plan has changed.
            let is_listed_already = self.applied_frontends.get(port) != Some(frontend);
            if !is_listed_already {
                delta.changed.push((*port, Arc::clone(frontend)));
            }
        }

        if !was_synced {
            let in_maps = self.frontend_entries.keys().copied();
            delta.gone = in_maps.filter(|port| !desired.frontends.contains_key(port)).collect();
        }
        delta
    }

    /// Lists the frontends that `desired` adds, modifies or removes, compared with the last applied plan.
    fn compare_with_applied_plan(&self, desired: &DataPlane) -> Delta {
        let mut delta = Delta::default();
        for change in self.applied_frontends.changes(&desired.frontends) {
            let has_or_had_source_ranges =
                change.values().any(|frontend| frontend.sources.is_some());
            delta.affects_source_ranges |= has_or_had_source_ranges;

            match change.new {
                Some(new) => delta.changed.push((*change.key, Arc::clone(new))),
                None => delta.gone.push(*change.key),
            }
        }
        delta
    }
}
