//! Sets how many flows may be added to a group of tables before its next check.

use std::os::fd::AsFd as _;
use std::sync::atomic::Ordering;

use kube_vip_common::growth::{Budget, COUNTS_CONFIRMED, COUNTS_NEW, Group, NewFlows};

use super::FlowTables;
use super::growth::can_grow;
use super::sizes::{self, Demand};
use crate::config::Limits;
use crate::drivers::dataplane::ebpf::sys::{self, SysError};

/// Between two checks of a group, new flows may take at least one in this many of its entries.
const CHECKS_PER_CAPACITY: u32 = 16;

/// The value of [`Budget::is_limited`] for a budget that is not enforced.
pub(super) const COUNTS_NOTHING: u32 = 0;

impl FlowTables {
    pub(super) fn read_new_flow_counter(&self, group: Group) -> Result<NewFlows, SysError> {
        Ok(sys::lookup(self.new_flows.as_fd(), "NEW_FLOWS", &(group as u32))?.unwrap_or_default())
    }

    /// Renews the budget of a group of flow tables: the number of new flows that the programs accept before the agent
    /// must make room again. The agent makes room by growing a table or, at full size, by removing old records
    /// ("sweep").
    ///
    /// `count_before_sweep` is the programs' counter of new flows at the start of the last sweep. `demand` has the
    /// flows that need room.
    pub(super) fn renew_budget(
        &self,
        group: Group,
        limits: &Limits,
        count_before_sweep: u32,
        demand: Demand,
    ) -> Result<(), SysError> {
        let mut growable_tables = Vec::new();
        let mut half_open_can_grow = false;
        for table in self.tables(group) {
            if can_grow(group, table, limits) {
                let capacity = table.capacity();

                // The number of flows for which this table needs room.
                let flows = demand.for_table(group, table.spec, capacity);
                growable_tables.push((capacity, flows));
                half_open_can_grow |= sizes::is_half_open(group, table.spec);
            }
        }

        // The growable table with the least room sets the budget.
        let fullest = growable_tables
            .into_iter()
            .min_by_key(|&(capacity, flows)| remaining_room(capacity, flows));
        let Some((capacity, flows)) = fullest else {
            return self.renew_budget_until_sweep(group, count_before_sweep, demand.stored);
        };

        // Once the half-open table has its full size, count a flow only when its handshake completes. A SYN flood fills
        // only that table, and waking the agent would not make more room there.
        let has_half_open_table = matches!(group, Group::Flows4 | Group::Flows6);
        let counting_mode =
            if has_half_open_table && !half_open_can_grow { COUNTS_CONFIRMED } else { COUNTS_NEW };
        self.renew_budget_until_growth(group, capacity, flows, counting_mode)
    }

    /// Renews the budget of new flows for a group of flow tables that can still grow. The tables hold `flows` and have
    /// room for `capacity`. The budget says after how many new flows the programs wake the agent, and after how many
    /// they stop.
    ///
    /// `counting_mode` says which flows use up the budget: [`COUNTS_NEW`] or [`COUNTS_CONFIRMED`].
    pub(super) fn renew_budget_until_growth(
        &self,
        group: Group,
        capacity: u32,
        flows: u32,
        counting_mode: u32,
    ) -> Result<(), SysError> {
        let remaining = remaining_room(capacity, flows);
        // A check reads whole tables, so it should be rare. The next one is due when the tables could need to grow, but
        // not before a minimum number of new flows.
        let until_growth = sizes::max_load(capacity).saturating_sub(flows);
        let min_flows_between_checks = capacity / CHECKS_PER_CAPACITY;
        let until_check = until_growth.max(min_flows_between_checks);

        let count = self.read_new_flow_counter(group)?.count;
        // Without any room, the limit would refuse every new flow. It is then switched off.
        let enforced_counting_mode = if remaining > 0 { counting_mode } else { COUNTS_NOTHING };
        // At `threshold`, the programs wake the agent. At `limit`, they accept no further flows.
        let budget = Budget {
            threshold: count.wrapping_add(until_check.min(remaining)),
            limit: count.wrapping_add(remaining),
            is_limited: enforced_counting_mode,
        };

        // The agent inserts flows too, such as those that peers report. The programs do not count those.
        let agent_allowance = min_flows_between_checks;
        self.set_budget(group, budget, agent_allowance)
    }

    /// Renews the budget of new flows for a group of flow tables at their full size, so that the agent is woken in time
    /// to remove old records ("sweep").
    ///
    /// The last sweep left `flows` in the tables. `count_before_sweep` is the programs' counter of new flows at its
    /// start.
    fn renew_budget_until_sweep(
        &self,
        group: Group,
        count_before_sweep: u32,
        flows: u32,
    ) -> Result<(), SysError> {
        /// A limit that is never reached between two checks. It is not `u32::MAX`, because the counter wraps.
        const UNREACHABLE: u32 = u32::MAX / 4;

        let counting_mode = match group {
            // Local flows enter the main table only once their handshake is confirmed, but NAT flows at once.
            Group::Flows4 | Group::Flows6 => COUNTS_CONFIRMED,
            Group::Nat4 | Group::Nat6 => COUNTS_NEW,
            // The agent does not free room in the other tables, so their budget is unlimited.
            _ => return self.set_unlimited_budget(group),
        };

        let table = self.main_table(group);
        let capacity = sizes::usable_entries(table.max_entries()) / table.spec.entries_per_flow;
        let room = capacity.saturating_sub(flows);

        // A table that is nearly full even after a sweep holds established flows, which may be long dead. They must not
        // lock new clients out, so new flows get no limit, and the kernel evicts the oldest records for them. Nearly
        // full means room for at most half of the minimum number of flows between two checks.
        let min_room = capacity / (2 * CHECKS_PER_CAPACITY);
        let is_nearly_full = room <= min_room;
        let until_limit = if is_nearly_full { UNREACHABLE } else { room };

        // The next check is due when a third of the room is used, or, in a nearly full table, after a fixed number of
        // new flows.
        let flows_per_check = (capacity / CHECKS_PER_CAPACITY).max(1);
        let until_check = if is_nearly_full { flows_per_check } else { room / 3 };

        // At `threshold`, the programs wake the agent. At `limit`, they accept no further flows.
        let budget = Budget {
            threshold: count_before_sweep.wrapping_add(until_check),
            limit: count_before_sweep.wrapping_add(until_limit),
            // This selects which flows use up the budget.
            is_limited: counting_mode,
        };

        // The agent inserts flows too, such as those that peers report. The programs do not count those.
        let agent_allowance = until_check;
        self.set_budget(group, budget, agent_allowance)
    }

    /// Lets both the programs and the agent add any number of flows to a group without a check.
    pub(super) fn set_unlimited_budget(&self, group: Group) -> Result<(), SysError> {
        let agent_allowance = u32::MAX;
        self.set_budget(group, Budget::default(), agent_allowance)
    }

    /// Sets how many flows may be added to a group of tables before they must be checked for room: `budget` for the
    /// eBPF programs, and `agent_allowance` for the flows that the agent inserts itself.
    fn set_budget(
        &self,
        group: Group,
        budget: Budget,
        agent_allowance: u32,
    ) -> Result<(), SysError> {
        self.groups[group as usize]
            .agent_allowance
            .store(agent_allowance.into(), Ordering::Relaxed);
        sys::update(self.budgets.as_fd(), "BUDGETS", &(group as u32), &budget)
    }
}

/// The number of flows that have begun since the programs' wrapping counter had the value `earlier_count`.
pub(super) fn flows_since(counter: &NewFlows, earlier_count: u32) -> u32 {
    // `beyond` is the wrapping difference. It is `None` if that is negative, and then no flows count as begun.
    counter.beyond(earlier_count).unwrap_or(0)
}

/// The number of flows that may be added to a table with `flows` until it is three quarters full. The last quarter is
/// left for the free entries that the kernel's LRU map sets aside for each CPU, for handshakes in progress, and for the
/// flows that the agent inserts itself.
fn remaining_room(capacity: u32, flows: u32) -> u32 {
    (capacity / 4 * 3).saturating_sub(flows)
}
