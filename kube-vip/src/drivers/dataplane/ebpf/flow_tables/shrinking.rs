//! Shrinks a group's tables once a burst is over.
//!
//! A flood leaves records without a timestamp behind. They are recognised by not having changed for a minute.

use std::hash::{BuildHasher as _, RandomState};
use std::time::Instant;

use kube_vip_common::growth::{COUNTS_NEW, Group};
use tracing::info;

use super::subjects::LocalFlows;
use super::{FlowTable, FlowTables, LIFETIME, concurrently, lock, sizes};
use crate::drivers::dataplane::ebpf::records::ip_version::{V4, V6, Version};
use crate::drivers::dataplane::ebpf::sys::{self, SysError};

/// A table shrinks only to a size at which this many times its flows would not make it grow.
const HEADROOM: u32 = 2;

/// A time in which a group's tables are larger than its flows need.
pub(super) struct Lull {
    since: Instant,
    hasher: RandomState,
    /// Sorted hashes of the records without a timestamp, as they were at the start.
    records: Vec<u64>,
}

impl Lull {
    fn begin(untimed: Option<&FlowTable>) -> Result<Self, SysError> {
        let hasher = RandomState::new();
        let mut records = Vec::new();
        if let Some(table) = untimed {
            table.for_each_raw(|key, value| {
                records.push(hasher.hash_one((key, value)));
                Ok(())
            })?;
        }

        records.sort_unstable();
        Ok(Self { since: Instant::now(), hasher, records })
    }

    fn is_unchanged(&self, key: &[u8], value: &[u8]) -> bool {
        self.records.binary_search(&self.hasher.hash_one((key, value))).is_ok()
    }
}

impl FlowTables {
    /// Shrinks the tables if they have been too large for a minute. Returns whether their budget needs renewal.
    pub(super) fn shrink_after_lull(
        &self,
        group: Group,
        flows: u32,
        lull: &mut Option<Lull>,
    ) -> Result<bool, SysError> {
        if self.oversized_tables(group, flows).is_empty() {
            *lull = None;
            return Ok(false);
        }

        if lull.is_none() {
            *lull = Some(Lull::begin(self.untimed(group))?);
        }
        let Some(lull) = lull.take_if(|lull| lull.since.elapsed() >= LIFETIME) else {
            return Ok(false);
        };

        self.remove_unchanged(group, &lull)?;
        self.shrink(group, flows.max(self.fullest(group)?))?;
        Ok(true)
    }

    /// Shrinks the tables that are too large for `flows`, unless a new burst has filled them meanwhile.
    fn shrink(&self, group: Group, flows: u32) -> Result<(), SysError> {
        let shrinking = self.oversized_tables(group, flows);
        let capacities = shrinking.iter().map(|(table, size)| size / table.spec.entries_per_flow);
        let Some(capacity) = capacities.min() else { return Ok(()) };

        // From here on, no more flows begin than the smaller maps can take. A burst may have come just before.
        let max_load = sizes::max_load(capacity);
        self.renew_budget_until_growth(group, capacity, max_load, COUNTS_NEW)?;
        if self.fullest(group)? > max_load {
            return Ok(());
        }

        let pins = lock(&self.pins).clone();
        concurrently(&shrinking, |(table, size)| {
            let begun = table.begin_resize(*size, pins.as_deref());
            // A resize that has begun must finish even after an error.
            let finished = table.finish_resize(pins.as_deref());
            finished.and(begun)
        })?;

        let (table, entries) = shrinking[0];
        info!(table = table.spec.name, entries, "shrank a flow table");
        Ok(())
    }

    /// The tables that could be smaller, each with that size.
    fn oversized_tables(&self, group: Group, flows: u32) -> Vec<(&FlowTable, u32)> {
        let limits = lock(&self.limits);
        let mut tables = Vec::new();
        for table in self.of(group) {
            let needed = sizes::entries(group, table.spec, &limits, flows.saturating_mul(HEADROOM));
            let full_size = sizes::entries(group, table.spec, &limits, u32::MAX);
            if needed < table.max_entries().min(full_size) {
                tables.push((table, needed));
            }
        }
        tables
    }

    /// The most flows that one of the group's tables holds.
    fn fullest(&self, group: Group) -> Result<u32, SysError> {
        let mut flows = 0;
        for table in self.of(group) {
            flows = flows.max(table.current().count()? / table.spec.entries_per_flow);
        }
        Ok(flows)
    }

    /// The group's table from which no census removes records.
    fn untimed(&self, group: Group) -> Option<&FlowTable> {
        match group {
            Group::Flows4 => Some(self.half_open::<V4>()),
            Group::Flows6 => Some(self.half_open::<V6>()),
            Group::Rates | Group::Fragments => self.of(group).first(),
            _ => None,
        }
    }

    fn remove_unchanged(&self, group: Group, lull: &Lull) -> Result<(), SysError> {
        let Some(table) = self.untimed(group) else { return Ok(()) };

        match group {
            Group::Flows4 => self.remove_abandoned_flows::<V4>(lull),
            Group::Flows6 => self.remove_abandoned_flows::<V6>(lull),
            _ => table.for_each_raw(|key, value| {
                if lull.is_unchanged(key, value) { table.current().remove(key) } else { Ok(()) }
            }),
        }
    }

    /// Removes the half-open flows whose records in both directions have not changed during the lull.
    fn remove_abandoned_flows<V: Version>(&self, lull: &Lull) -> Result<(), SysError> {
        let flows = LocalFlows::<V>::new(self)?;
        let table = self.half_open::<V>();
        let is_abandoned = |key: &V::Tuple, record: &V::Endpoint| {
            lull.is_unchanged(sys::bytes(key), sys::bytes(record))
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
