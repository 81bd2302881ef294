//! Checks a group's tables for room, and grows those that are too small.

use std::path::Path;

use kube_vip_common::growth::Group;
use tracing::{info, warn};

use super::load::Load;
use super::sizes::{self, Demand};
use super::{FlowTable, FlowTables, concurrently};
use crate::config::Limits;
use crate::drivers::dataplane::ebpf::attach::chain;
use crate::drivers::dataplane::ebpf::sys::SysError;

impl FlowTables {
    /// Sweeps a group's tables, and resizes them for their flows and `incoming` more.
    ///
    /// The programs drop new flows once they have used up the group's budget, the number that they may add between two
    /// checks. If resizing fails, that budget is therefore lifted, so that new flows evict old ones instead. Only the
    /// first of consecutive failures is logged.
    pub(super) fn check_and_resize(&self, group: Group, incoming: u32) {
        let load = &mut self.groups[group as usize].load.lock();
        let result = self.resize(group, incoming, load);

        if let Err(error) = &result {
            if !load.has_failed {
                let table = self.main_table(group).spec.name;
                let error = chain(error);
                warn!(table, %error, "failed to grow a flow table, so new flows may evict old ones; raise the memory limit");
            }
            let _ = self.set_unlimited_budget(group);
            // Cached connections look idle to the LRU table, which would evict them first.
            let _ = self.cache.pause();
        }

        load.has_failed = result.is_err();
    }

    /// Grows a group's tables as needed for `incoming` more flows, or shrinks them after a period of low load.
    fn resize(&self, group: Group, incoming: u32, load: &mut Load) -> Result<(), SysError> {
        let needed_flows = self.make_room(group, incoming, load)?;
        if self.shrink_after_low_load(group, needed_flows, &mut load.low_load)? {
            // Shrinking has lowered the number of new flows that the programs accept. `make_room` recomputes that
            // quota.
            self.make_room(group, incoming, load)?;
        }
        Ok(())
    }

    /// Makes room in a group of related flow tables, for `incoming` flows and for those that will begin soon. It
    /// removes unneeded records, and grows the tables that are too small. Returns the number of flows that they must
    /// hold.
    ///
    /// It also renews the group's budget, the number of flows that the programs may add before the next check. `load`
    /// carries the group's measurements from one check to the next.
    pub(super) fn make_room(
        &self,
        group: Group,
        incoming: u32,
        load: &mut Load,
    ) -> Result<u32, SysError> {
        let limits = self.limits.lock().clone();
        let pins = self.pins.lock().clone();

        // This is `None` while the tables can still grow.
        let usable_entries = self.usable_entries_at_full_size(group, &limits);
        // Read the counter of new flows before scanning the tables ("sweep"). The scan may miss the flows that begin
        // while it runs, and they must count against the budget.
        let count_before_sweep = self.read_new_flow_counter(group)?.count;
        let stored_flows = self.sweep_and_count(group, usable_entries, load)?;

        let demand = self.measure_demand(group, stored_flows, load)?.plus_incoming(incoming);
        let growing = self.tables_to_grow(group, demand, &limits);

        // The budget is renewed as soon as the new maps take flows, before the slow copy of the old records.
        let before_copy = || self.renew_budget(group, &limits, count_before_sweep, demand);
        grow_tables(&growing, pins.as_deref(), before_copy)?;

        // Log one line for the whole group, and none if the tables have grown without any flows.
        if demand.needed_flows() > 0
            && let Some((table, entries)) = growing.first()
        {
            info!(table = table.spec.name, entries, "grew a flow table");
        }

        // The flow cache exists only for the IPv4 flows to local backends.
        if group == Group::Flows4 {
            self.renew_cache(stored_flows);
        }
        Ok(demand.needed_flows())
    }

    /// The number of records that fit into a group's main table without evictions; `None` while it can still grow.
    fn usable_entries_at_full_size(&self, group: Group, limits: &Limits) -> Option<u32> {
        let table = self.main_table(group);
        if can_grow(group, table, limits) {
            return None;
        }
        Some(sizes::usable_entries(table.max_entries()))
    }

    /// The tables of `group` that are too small for `demand`, each with the number of entries that it needs.
    fn tables_to_grow(
        &self,
        group: Group,
        demand: Demand,
        limits: &Limits,
    ) -> Vec<(&FlowTable, u32)> {
        let mut growing = Vec::new();
        for table in self.tables(group) {
            let flows = demand.for_table(group, table.spec, table.capacity());
            let size = sizes::entries(group, table.spec, limits, flows);
            if table.max_entries() < size {
                growing.push((table, size));
            }
        }
        growing
    }
}

/// Resizes each of `tables` to the number of entries beside it. `before_copy` runs when all new maps take flows, but
/// the old records have not been copied to them yet. `pins` is the directory in which the maps are pinned, if any.
fn grow_tables(
    tables: &[(&FlowTable, u32)],
    pins: Option<&Path>,
    before_copy: impl FnOnce() -> Result<(), SysError>,
) -> Result<(), SysError> {
    let mut result = concurrently(tables, |(table, entries)| table.begin_resize(*entries, pins));
    if result.is_ok() {
        result = before_copy();
    }

    // A resize that has begun must finish even after an error, so that error is returned only afterwards.
    concurrently(tables, |(table, _)| table.finish_resize(pins))?;
    result
}

pub(super) fn can_grow(group: Group, table: &FlowTable, limits: &Limits) -> bool {
    table.max_entries() < sizes::full_size(group, table.spec, limits)
}
