//! Runs the [sweep](super::sweep) that suits each group of tables, and counts the flows that remain.

use std::sync::atomic::Ordering;

use kube_vip_common::growth::Group;
use kube_vip_common::stray::Stray;

use super::FlowTables;
use super::budget::flows_since;
use super::classification::{LocalFlows, NatFlows};
use super::idle::{self, Interval, Timeouts};
use super::load::Load;
use super::sweep::Count;
use crate::drivers::dataplane::ebpf::records::ip_version::{V4, V6, Version, flow};
use crate::drivers::dataplane::ebpf::sys::SysError;

/// Seconds after its last report or use for which the stray record of a UDP session is kept.
const UDP_STRAY_LIFETIME: u32 = 300;

impl FlowTables {
    /// Removes the records that a group's tables no longer need, and returns the number of flows that remain. Also
    /// updates the counts of open and of evicted flows. `usable_entries` is the number of records that fit without
    /// evictions, or `None` while the tables can grow.
    ///
    /// `load` carries the group's measurements from one sweep to the next. Returns 0 for a group that is not counted.
    pub(super) fn sweep_and_count(
        &self,
        group: Group,
        usable_entries: Option<u32>,
        load: &mut Load,
    ) -> Result<u32, SysError> {
        let can_still_grow = usable_entries.is_none();
        let count = match group {
            Group::Flows4 => self.sweep_local_flows::<V4>(usable_entries, load)?,
            Group::Flows6 => self.sweep_local_flows::<V6>(usable_entries, load)?,
            Group::Nat4 => self.sweep_nat_flows::<V4>(usable_entries, load)?,
            Group::Nat6 => self.sweep_nat_flows::<V6>(usable_entries, load)?,
            // Strays are the flows that peers have reported.
            Group::Strays4 => self.sweep_strays::<V4>()?,
            Group::Strays6 => self.sweep_strays::<V6>()?,
            // These groups are not swept. The count of `CLIENTS` only decides on its growth, so it is skipped at full
            // size.
            Group::Clients if can_still_grow => return self.main_table(group).current().count(),
            Group::Clients | Group::Rates | Group::Fragments => return Ok(0),
        };

        self.groups[group as usize].open_flow_count.store(count.open, Ordering::Relaxed);
        if count.evicted > 0 {
            self.record_evictions(group, count.evicted);
        }
        Ok(count.stored)
    }

    /// Removes the NAT records that are no longer needed, and counts the rest. `usable_entries` is the number of
    /// records that fit without evictions, or `None` while the table can grow.
    fn sweep_nat_flows<V: Version>(
        &self,
        usable_entries: Option<u32>,
        load: &mut Load,
    ) -> Result<Count, SysError> {
        let flows = NatFlows::<V>::new(self)?;
        self.sweeper.sweep(&flows, usable_entries, &mut load.eviction_detector)
    }

    /// Removes the unneeded records of the flows to local backends, and counts the rest. A flow has a record in each of
    /// two tables, one for each direction. The result's `stored` is the higher of the two counts.
    ///
    /// `usable_entries` is the number of records that fit without evictions, or `None` while the tables can grow.
    /// `load` carries measurements from one sweep to the next.
    fn sweep_local_flows<V: Version>(
        &self,
        usable_entries: Option<u32>,
        load: &mut Load,
    ) -> Result<Count, SysError> {
        // Age the idle connections first, so that the sweep finds those that have timed out.
        self.advance_idle_time::<V>(&mut load.idle_time_counted_until)?;

        let flows = LocalFlows::<V>::new(self)?;
        let count_before_sweep = self.read_new_flow_counter(V::FLOWS)?.count;
        let swept = self.sweeper.sweep(&flows, usable_entries, &mut load.eviction_detector)?;

        // Each stored flow should have one reply record, and so should each that began meanwhile. If there are clearly
        // more, remove those whose flow is gone.
        let begun_during_sweep =
            flows_since(&self.read_new_flow_counter(V::FLOWS)?, count_before_sweep);
        let expected_replies = swept.stored.saturating_add(begun_during_sweep);
        let stored_replies = flows.sweep_replies(expected_replies)?;

        // The caller accounts for those new flows separately, so they are left out of the result.
        let replies_without_new_flows = stored_replies.saturating_sub(begun_during_sweep);
        Ok(Count { stored: swept.stored.max(replies_without_new_flows), ..swept })
    }

    /// Adds the time that has passed since `counted_until` to the idle time of all open connections, and sets
    /// `counted_until` to now. Does nothing if only a few seconds have passed. Times are seconds of the eBPF map
    /// `CLOCK`.
    fn advance_idle_time<V: Version>(
        &self,
        counted_until: &mut Option<u32>,
    ) -> Result<(), SysError> {
        /// The minimum seconds between two passes over the table. A burst of connections causes many calls, which must
        /// be quick.
        const MIN_INTERVAL: u32 = 5;

        let now = self.sweeper.now()?;
        // The first call only starts the clock.
        let from = *counted_until.get_or_insert(now);
        let interval = Interval { from, to: now };
        if now.saturating_sub(interval.from) < MIN_INTERVAL {
            return Ok(());
        }

        *counted_until = Some(now);
        if self.open_flows(V::FLOWS) == 0 {
            return Ok(());
        }

        // If the host runs a service proxy such as kube-proxy, use its conntrack timeouts. An idle connection then
        // lasts equally long, whether the proxy or this balancer handles it.
        let has_service_proxy = self.has_service_proxy.load(Ordering::Relaxed);
        let timeouts = if has_service_proxy { Timeouts::of_conntrack() } else { Timeouts::DEFAULT };
        idle::add_idle_time::<V>(self.established::<V>(), timeouts, interval)
    }

    /// Sweeps the table of flows that peers have reported as their own ("strays"): removes the expired UDP records, and
    /// counts the others.
    ///
    /// The result's `open` counts only UDP sessions, because it serves to limit their share of the table.
    fn sweep_strays<V: Version>(&self) -> Result<Count, SysError> {
        let now = self.sweeper.now()?;
        let mut count = Count::default();

        // One pass over the table both lists the expired records and counts the others.
        let expired = self.strays::<V>().filter(|key: &V::Tuple, stray: &Stray| {
            let is_udp = flow::<V>(key).is_udp();
            let has_expired = is_udp && now.saturating_sub(stray.since) > UDP_STRAY_LIFETIME;
            if !has_expired {
                count.stored += 1;
                count.open += u32::from(is_udp);
            }
            has_expired
        })?;

        for (key, _) in expired {
            self.strays::<V>().remove(&key)?;
        }
        Ok(count)
    }
}
