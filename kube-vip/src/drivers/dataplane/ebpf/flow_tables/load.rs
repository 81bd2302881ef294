//! Measures the load of a group of tables from one check to the next.

use std::os::fd::AsFd as _;
use std::time::Instant;

use kube_vip_common::growth::{Budget, Group, NewFlows};

use super::FlowTables;
use super::budget::{COUNTS_NOTHING, flows_since};
use super::eviction::EvictionDetector;
use super::recent::RecentFlows;
use super::shrinking::LowLoadPeriod;
use super::sizes::Demand;
use crate::drivers::dataplane::ebpf::sys::{self, SysError};

#[derive(Default)]
pub(super) struct Load {
    /// [`NewFlows::count`] at the last check.
    count_at_last_check: Option<u32>,
    /// The stored flows at the last check.
    stored: u32,
    recent: RecentFlows,
    unconfirmed: RecentFlows,
    pub(super) eviction_detector: EvictionDetector,
    /// The `CLOCK` second up to which the idle time of connections is counted.
    pub(super) idle_time_counted_until: Option<u32>,
    pub(super) low_load: Option<LowLoadPeriod>,
    pub(super) has_failed: bool,
}

impl Load {
    /// Updates the load statistics of a group of flow tables, and returns the number of flows that need room.
    ///
    /// `stored` is the number of flows in the tables, without half-open ones. `counter` is the programs' running count
    /// of new flows.
    fn record_check(&mut self, counter: &NewFlows, stored: u32) -> Demand {
        let begun = self.count_at_last_check.map_or(0, |count| flows_since(counter, count));
        // `stored` excludes half-open flows, so it has risen only by those whose handshake has completed.
        let confirmed = stored.saturating_sub(self.stored);
        self.count_at_last_check = Some(counter.count);
        self.stored = stored;

        let now = Instant::now();
        // Each `add` feeds a sliding window, and returns its sum over the last minute. "Unconfirmed" means half-open.
        let recent = self.recent.add(begun, now);
        let unconfirmed = self.unconfirmed.add(begun.saturating_sub(confirmed), now);
        Demand { stored, recent, unconfirmed }
    }
}

impl FlowTables {
    /// Returns the number of flows for which a group of related flow tables needs room: the `stored` ones, and an
    /// estimate of those that began recently. Records this check in `load`, from which the estimate is derived.
    ///
    /// The estimate is [`Demand::OVERRUN`] if new flows have exhausted the group's budget, the number that the programs
    /// may accept between two checks.
    pub(super) fn measure_demand(
        &self,
        group: Group,
        stored: u32,
        load: &mut Load,
    ) -> Result<Demand, SysError> {
        let budget: Budget =
            sys::lookup(self.budgets.as_fd(), "BUDGETS", &(group as u32))?.unwrap_or_default();
        let counter = self.read_new_flow_counter(group)?;
        let demand = load.record_check(&counter, stored);

        let Budget { is_limited: counting_mode, limit: counter_limit, .. } = budget;
        let is_budget_enforced = counting_mode != COUNTS_NOTHING;
        // `beyond` is `None` while the counter is below the limit.
        let has_reached_limit = counter.beyond(counter_limit).is_some();
        if is_budget_enforced && has_reached_limit {
            // The programs have stopped accepting flows, so the real number is unknown.
            return Ok(Demand { recent: Demand::OVERRUN, ..demand });
        }
        Ok(demand)
    }
}
