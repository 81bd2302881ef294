//! The backends that are down because they accept no connections.

use std::collections::BTreeSet;

use super::{Check, View};
use crate::config::AllDown;

#[derive(Debug, Default, PartialEq, Eq)]
struct UnreachableBackends(BTreeSet<Check>);

impl View {
    /// Whether the backend of this health check is down because it accepts no connections.
    ///
    /// The answer is kept only while a load balancer has [`AllDown::Local`], since nothing else needs it.
    pub fn is_unreachable(&self, check: &Check) -> bool {
        let stored = self.config.features.data.get::<UnreachableBackends>();
        stored.is_some_and(|UnreachableBackends(checks)| checks.contains(check))
    }

    /// Stores the health checks whose backends accept no connections.
    pub fn set_unreachable(&mut self, checks: &BTreeSet<Check>) {
        // Storing the set clones the whole configuration, so it is skipped unless a load balancer needs the set.
        if self.config.load_balancers.iter().any(|balancer| balancer.all_down == AllDown::Local) {
            self.store_by_type(UnreachableBackends(checks.clone()));
        }
    }
}
