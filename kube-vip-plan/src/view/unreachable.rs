//! The backends that are down because they accept no connections.

use std::collections::BTreeSet;

use super::{Check, Health, View};
use crate::config::AllDown;

/// `None` until it is set.
#[derive(Debug, Default, PartialEq, Eq)]
struct UnreachableBackends(Option<BTreeSet<Check>>);

impl View {
    /// Whether a backend of a balancer with [`AllDown::Local`] is down because it accepts no connections.
    pub fn is_unreachable(&self, check: &Check) -> bool {
        if let Some(UnreachableBackends(Some(checks))) = self.config.features.data.get() {
            return checks.contains(check);
        }

        #[expect(deprecated, reason = "released callers set only `health`")]
        self.health.get(check).is_some_and(Health::is_unreachable)
    }

    pub fn set_unreachable(&mut self, checks: &BTreeSet<Check>) {
        // An observation copies the configuration, and only these balancers need this one.
        if self.config.load_balancers.iter().any(|balancer| balancer.all_down == AllDown::Local) {
            self.set_observation(UnreachableBackends(Some(checks.clone())));
        }
    }
}
