//! Shrinks a group's tables once a burst is over.
//!
//! A flood leaves records without a timestamp behind. They are recognised by not having changed for a minute.

use std::hash::{BuildHasher as _, RandomState};
use std::time::Instant;

use kube_vip_common::growth::{COUNTS_NEW, Group};
use tracing::info;

use super::classification::LocalFlows;
use super::{FlowTable, FlowTables, LIFETIME, concurrently, sizes};
use crate::drivers::dataplane::ebpf::records::ip_version::{V4, V6, Version};
use crate::drivers::dataplane::ebpf::sys::{self, SysError};

/// A table shrinks only to a size at which this many times its flows would not make it grow.
const HEADROOM: u32 = 2;

/// A time in which a group's tables are larger than its flows need.
pub(super) struct LowLoadPeriod {
    since: Instant,
    hasher: RandomState,
    /// Sorted hashes of the records without a timestamp, as they were at the start.
    initial_record_hashes: Vec<u64>,
}

impl LowLoadPeriod {
    /// Starts a period of low load, after which the tables may shrink. Remembers a hash of each record in
    /// `table_without_expiry`, whose records have no timeout. Those that are unchanged at the end of the period count
    /// as abandoned.
    fn begin(table_without_expiry: Option<&FlowTable>) -> Result<Self, SysError> {
        let hasher = RandomState::new();
        let mut initial_record_hashes = Vec::new();
        if let Some(table) = table_without_expiry {
            table.for_each_raw(|key, value| {
                initial_record_hashes.push(hasher.hash_one((key, value)));
                Ok(())
            })?;
        }

        initial_record_hashes.sort_unstable();
        Ok(Self { since: Instant::now(), hasher, initial_record_hashes })
    }

    fn is_unchanged(&self, key: &[u8], value: &[u8]) -> bool {
        self.initial_record_hashes.binary_search(&self.hasher.hash_one((key, value))).is_ok()
    }
}

impl FlowTables {
    /// Shrinks a group of related flow tables once they have been too large for their `flows` for a minute. `low_load`
    /// tracks that period between calls.
    ///
    /// Returns true if shrinking was attempted. That lowers the number of new flows that the programs accept, so the
    /// caller must then raise it again.
    pub(super) fn shrink_after_low_load(
        &self,
        group: Group,
        flows: u32,
        low_load: &mut Option<LowLoadPeriod>,
    ) -> Result<bool, SysError> {
        if self.oversized_tables(group, flows).is_empty() {
            *low_load = None;
            return Ok(false);
        }

        if low_load.is_none() {
            // Some records, such as half-open flows, are never expired. Remember them, to see later which are unused.
            *low_load = Some(LowLoadPeriod::begin(self.table_without_expiry(group))?);
        }
        // Such a record is assumed to be needed for one minute.
        let period_length = LIFETIME;
        let Some(ended_period) = low_load.take_if(|period| period.since.elapsed() >= period_length)
        else {
            return Ok(false);
        };

        // A flood leaves many of those behind. Remove the ones that have not changed during the whole period.
        self.remove_abandoned_records(group, &ended_period)?;
        let stored_flows = self.flows_in_fullest_table(group)?;
        self.shrink(group, flows.max(stored_flows))?;
        Ok(true)
    }

    /// Shrinks each table of `group` that is too large for `flows`, unless a new burst has filled the group meanwhile.
    ///
    /// This lowers the number of new flows that the programs accept, even if it then shrinks nothing. The caller must
    /// raise that number again.
    fn shrink(&self, group: Group, flows: u32) -> Result<(), SysError> {
        let shrinking = self.oversized_tables(group, flows);
        let capacities =
            shrinking.iter().map(|(table, new_entries)| new_entries / table.spec.entries_per_flow);
        let Some(new_capacity) = capacities.min() else { return Ok(()) };

        // First limit the new flows that the programs accept to what the smaller maps can take. `max_flows` is the load
        // at which those would have to grow again. `COUNTS_NEW` makes every new flow count, even a half-open one.
        let max_flows = sizes::max_load(new_capacity);
        self.renew_budget_until_growth(group, new_capacity, max_flows, COUNTS_NEW)?;
        // A burst may have come just before the budget was lowered.
        if self.flows_in_fullest_table(group)? > max_flows {
            return Ok(());
        }

        self.resize_tables(&shrinking)?;
        if let Some(&(table, entries)) = shrinking.first() {
            info!(table = table.spec.name, entries, "shrank a flow table");
        }
        Ok(())
    }

    /// Resizes each of `tables` to the number of entries beside it, all at the same time.
    fn resize_tables(&self, tables: &[(&FlowTable, u32)]) -> Result<(), SysError> {
        let pins = self.pins.lock().clone();
        concurrently(tables, |(table, new_entries)| {
            let begin_result = table.begin_resize(*new_entries, pins.as_deref());
            // A resize that has begun must finish even after an error.
            table.finish_resize(pins.as_deref())?;
            begin_result
        })
    }

    /// The tables of `group` that are larger than `flows` need, even with headroom. Each comes with the number of
    /// entries to shrink it to.
    fn oversized_tables(&self, group: Group, flows: u32) -> Vec<(&FlowTable, u32)> {
        let limits = self.limits.lock();
        let mut tables = Vec::new();
        for table in self.tables(group) {
            let needed = sizes::entries(group, table.spec, &limits, flows.saturating_mul(HEADROOM));

            // `needed` is capped at the configured maximum, so a table above that would always seem oversized. Capping
            // its size too lets it shrink only under low load.
            let max_size = sizes::full_size(group, table.spec, &limits);
            let capped_size = table.max_entries().min(max_size);
            if needed < capped_size {
                tables.push((table, needed));
            }
        }
        tables
    }

    /// The most flows that one of the group's tables holds.
    fn flows_in_fullest_table(&self, group: Group) -> Result<u32, SysError> {
        let mut flows = 0;
        for table in self.tables(group) {
            flows = flows.max(table.current().count()? / table.spec.entries_per_flow);
        }
        Ok(flows)
    }

    /// Returns the group's table in which the periodic sweep expires no records, if it has one.
    fn table_without_expiry(&self, group: Group) -> Option<&FlowTable> {
        match group {
            Group::Flows4 => Some(self.half_open::<V4>()),
            Group::Flows6 => Some(self.half_open::<V6>()),
            // These groups have only one table.
            Group::Rates | Group::Fragments => self.tables(group).first(),
            _ => None,
        }
    }

    /// Removes the records that have no timeout and have not changed since the period of low load began. Nothing uses
    /// them any more, and they would keep the table from shrinking.
    fn remove_abandoned_records(
        &self,
        group: Group,
        low_load: &LowLoadPeriod,
    ) -> Result<(), SysError> {
        let Some(table) = self.table_without_expiry(group) else { return Ok(()) };

        match group {
            Group::Flows4 => self.remove_abandoned_flows::<V4>(low_load),
            Group::Flows6 => self.remove_abandoned_flows::<V6>(low_load),
            _ => table.for_each_raw(|key, value| {
                if low_load.is_unchanged(key, value) {
                    table.current().remove(key)?;
                }
                Ok(())
            }),
        }
    }

    /// Removes the half-open flows whose records in both directions have not changed during the period of low load. A
    /// UDP flow stays while it is within its idle timeout.
    fn remove_abandoned_flows<V: Version>(&self, low_load: &LowLoadPeriod) -> Result<(), SysError> {
        let flows = LocalFlows::<V>::new(self)?;
        let table = self.half_open::<V>();
        let is_abandoned = |key: &V::Tuple, record: &V::Endpoint| {
            low_load.is_unchanged(sys::bytes(key), sys::bytes(record))
                && !flows.is_live_udp(key, record)
        };

        // A flow may be active in one direction only, like a stream that answers a single request.
        table.remove_if(|key, record| {
            if !is_abandoned(key, record) {
                return false;
            }
            let opposite = flows.opposite_half(key, record);
            opposite.is_none_or(|(key, record)| is_abandoned(&key, &record))
        })
    }
}
