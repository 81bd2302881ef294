//! The backends that are down because they accept no connections.

use std::collections::BTreeSet;

use super::{Check, Health, View};
use crate::config::AllDown;

/// `None` until it is set.
#[derive(Debug, Default, PartialEq, Eq)]
struct UnreachableBackends(Option<BTreeSet<Check>>);

impl View {
    /// Whether the backend of this health check is down because it accepts no connections.
    ///
    /// The answer is kept only while a load balancer has [`AllDown::Local`], since nothing else needs it.
    pub fn is_unreachable(&self, check: &Check) -> bool {
        let stored = self.config.features.data.get::<UnreachableBackends>();
        if let Some(UnreachableBackends(Some(checks))) = stored {
            return checks.contains(check);
        }

        // Code written for an earlier release never calls `set_unreachable`, so fall back to the error of the check.
        #[expect(deprecated, reason = "released callers set only `health`")]
        self.health.get(check).is_some_and(Health::is_unreachable)
    }

    /// Stores the health checks whose backends accept no connections.
    pub fn set_unreachable(&mut self, checks: &BTreeSet<Check>) {
        // Storing the set clones the whole configuration, so it is skipped unless a load balancer needs the set.
        if self.config.load_balancers.iter().any(|balancer| balancer.all_down == AllDown::Local) {
            self.store_by_type(UnreachableBackends(Some(checks.clone())));
        }
    }
}
