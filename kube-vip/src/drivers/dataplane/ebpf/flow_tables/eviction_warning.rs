//! Counts the established flows that full tables have evicted, and warns of them.

use std::time::{Duration, Instant};

use kube_vip_common::growth::Group;
use tracing::warn;

use super::FlowTables;

/// How long the status warns after an eviction.
const EVICTION_WARNING_DURATION: Duration = Duration::from_mins(15);

/// The established flows that were lost for lack of room.
#[derive(Default)]
pub(super) struct Evictions {
    count: u64,
    /// When the last was noticed, and the key under `limits` of its table.
    last: Option<(Instant, &'static str)>,
}

impl FlowTables {
    /// The number of established flows that were lost for lack of room.
    pub(crate) fn evicted(&self) -> u64 {
        self.evictions.lock().count
    }

    pub(crate) fn eviction_warning(&self) -> Option<String> {
        let (evicted_at, limit) = self.evictions.lock().last?;
        (evicted_at.elapsed() < EVICTION_WARNING_DURATION).then(|| eviction_message(limit))
    }

    /// Counts established flows that a full table has evicted. Logs a warning, unless there was another eviction within
    /// the last [`EVICTION_WARNING_DURATION`].
    pub(super) fn record_evictions(&self, group: Group, flows: u64) {
        // The key under `limits` in the configuration that the operator should raise.
        let limit = if matches!(group, Group::Nat4 | Group::Nat6) { "nat" } else { "flows" };
        let has_warned_recently = self.eviction_warning().is_some();
        if !has_warned_recently {
            warn!(flows, "{}", eviction_message(limit));
        }

        let mut evictions = self.evictions.lock();
        evictions.count += flows;
        evictions.last = Some((Instant::now(), limit));
    }
}

fn eviction_message(limit: &str) -> String {
    format!(
        "a full flow table has evicted open connections; raise `limits.{limit}`, or vip_maxflows \
         in Kubernetes, and restart"
    )
}
