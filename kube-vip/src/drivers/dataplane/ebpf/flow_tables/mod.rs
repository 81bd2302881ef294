//! Resizes the flow tables with their load, and keeps room in them; [`kube_vip_common::growth`] describes the
//! programs' side.

pub(crate) mod cache;
mod classification;
mod connections;
mod eviction;
mod idle;
mod monitor;
mod recent;
mod shrinking;
pub(crate) mod sizes;
mod sweep;
mod table;

use std::os::fd::{AsFd as _, OwnedFd};
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard, Once, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use aya::Ebpf;
use kube_vip_common::growth::{Budget, COUNTS_CONFIRMED, COUNTS_NEW, Group, NewFlows};
use kube_vip_common::settings::MIGRATING_FLOWS;
use kube_vip_common::stray::Stray;
use tracing::{info, warn};

use self::cache::FlowCache;
use self::classification::{LocalFlows, NatFlows};
pub(crate) use self::connections::ConnectionCounter;
use self::eviction::EvictionDetector;
use self::idle::{Interval, Timeouts};
pub(crate) use self::monitor::Monitor;
use self::recent::RecentFlows;
use self::shrinking::LowLoadPeriod;
use self::sizes::Demand;
use self::sweep::{Count, Sweeper};
pub(crate) use self::table::FlowTable;
use super::attach::chain;
use super::maps::owned_fd;
use super::object::LoadError;
use super::records::ip_version::{V4, V6, Version, flow};
use super::sys::{self, SysError};
use crate::config::Limits;

/// Half-open connections, fragments and token buckets have no timestamp. They are taken to be needed this long.
const LIFETIME: Duration = Duration::from_secs(60);

/// Between two checks of a group, new flows may take at least one in this many of its entries.
const CHECKS_PER_CAPACITY: u32 = 16;

/// Seconds after its last report or use for which the stray record of a UDP session is kept.
const UDP_STRAY_LIFETIME: u32 = 300;

/// The value of [`Budget::is_limited`] for a budget that is not enforced.
const COUNTS_NOTHING: u32 = 0;

/// Positions among the tables of the flows to local backends; see [`sizes::tables`].
const REPLIES_INDEX: usize = 1;
const HALF_OPEN_INDEX: usize = 2;

/// How long the status warns after an eviction.
const EVICTION_WARNING_DURATION: Duration = Duration::from_mins(15);

pub(crate) struct FlowTables {
    /// By [`Group`].
    groups: Vec<TableGroup>,
    budgets: OwnedFd,
    new_flows: OwnedFd,
    low_budgets: OwnedFd,
    pub(crate) cache: FlowCache,
    sweeper: Sweeper,
    limits: Mutex<Limits>,
    pins: Mutex<Option<PathBuf>>,
    evictions: Mutex<Evictions>,
    has_service_proxy: AtomicBool,
}

/// The established flows that were lost for lack of room.
#[derive(Default)]
struct Evictions {
    count: u64,
    /// When the last was noticed, and the key under `limits` of its table.
    last: Option<(Instant, &'static str)>,
}

/// Flow tables that grow together.
struct TableGroup {
    tables: Vec<FlowTable>,
    /// Locked during a check.
    load: Mutex<Load>,
    /// The flows that the agent may add before the next check.
    agent_allowance: AtomicI64,
    /// The open flows; of strays, the UDP sessions.
    open_flow_count: AtomicU32,
}

impl TableGroup {
    /// Opens the flow tables of `group`, each with the outer array of maps through which the programs reach it.
    fn new(programs: &Ebpf, group: Group) -> Result<Self, LoadError> {
        let mut tables = Vec::new();
        for spec in sizes::tables(group) {
            let outer = owned_fd(programs, spec.outer_name)?;
            let map = owned_fd(programs, spec.name)?;
            tables.push(FlowTable::new(*spec, outer, map)?);
        }
        Ok(Self {
            tables,
            load: Mutex::default(),
            // The number of flows that the agent may add before the tables must be checked for room.
            agent_allowance: 0.into(),
            open_flow_count: 0.into(),
        })
    }
}

#[derive(Default)]
struct Load {
    /// [`NewFlows::count`] at the last check.
    count_at_last_check: Option<u32>,
    /// The stored flows at the last check.
    stored: u32,
    recent: RecentFlows,
    unconfirmed: RecentFlows,
    eviction_detector: EvictionDetector,
    /// The `CLOCK` second up to which the idle time of connections is counted.
    idle_time_counted_until: Option<u32>,
    low_load: Option<LowLoadPeriod>,
    has_failed: bool,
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
    /// Opens the flow tables of the loaded `programs`, and the maps that are needed to sweep and resize them. `pins` is
    /// the directory in which the maps are pinned, if they are.
    pub(crate) fn new(
        programs: &Ebpf,
        limits: &Limits,
        pins: Option<&PathBuf>,
    ) -> Result<Self, LoadError> {
        let mut groups = Vec::new();
        for group in Group::ALL {
            groups.push(TableGroup::new(programs, group)?);
        }

        Ok(Self {
            groups,
            budgets: owned_fd(programs, "BUDGETS")?,
            new_flows: owned_fd(programs, "NEW_FLOWS")?,
            low_budgets: owned_fd(programs, "LOW_BUDGETS")?,
            cache: FlowCache::new(programs)?,
            sweeper: Sweeper {
                clock: owned_fd(programs, "CLOCK")?,
                settings: owned_fd(programs, "SETTINGS")?,
                frontends: owned_fd(programs, "FRONTENDS")?,
            },
            limits: Mutex::new(limits.clone()),
            pins: Mutex::new(pins.cloned()),
            evictions: Mutex::default(),
            has_service_proxy: AtomicBool::new(false),
        })
    }

    /// Makes all flow tables available to the eBPF programs, and sets up the flow cache.
    pub(crate) fn install(&self) -> Result<(), SysError> {
        concurrently(self.groups.iter().flat_map(|group| &group.tables), FlowTable::install)?;
        // The flow count only serves to pause the cache of a nearly full table. The first check supplies the real one.
        let stored_flows = 0;
        self.renew_cache(stored_flows);
        Ok(())
    }

    /// Completes any resize of a flow table that the previous agent's exit has interrupted. The maps are pinned in
    /// `pins`.
    pub(crate) fn recover(pins: &Path) -> Result<(), SysError> {
        let mut flow_tables = sizes::all();
        flow_tables.try_for_each(|(_, spec)| FlowTable::recover(spec, pins))
    }

    /// Sets the directory in which the flow tables are pinned, as after a rename. `None` means that they are not
    /// pinned.
    pub(crate) fn set_pins(&self, pins: Option<&PathBuf>) {
        *lock(&self.pins) = pins.cloned();
    }

    /// Records whether this host runs a service proxy such as kube-proxy. If it does, idle connections get conntrack's
    /// timeouts, so that they last as long as those through the proxy.
    pub(crate) fn set_service_proxy(&self, has_service_proxy: bool) {
        self.has_service_proxy.store(has_service_proxy, Ordering::Relaxed);
    }

    /// Adopts new `limits`, and grows the flow tables to the sizes that those require.
    pub(crate) fn raise_limits(&self, limits: &Limits) -> Result<(), SysError> {
        lock(&self.limits).clone_from(limits);
        concurrently(Group::ALL, |group| {
            let mut load = lock(&self.groups[group as usize].load);
            let incoming = 0;
            self.make_room(group, incoming, &mut load)?;
            Ok(())
        })
    }

    /// The tables of a group, in the order of [`sizes::tables`].
    fn tables(&self, group: Group) -> &[FlowTable] {
        &self.groups[group as usize].tables
    }

    /// A group's only table, or, for the flows to local backends, the table of the established ones.
    pub(crate) fn main_table(&self, group: Group) -> &FlowTable {
        &self.tables(group)[0]
    }

    pub(crate) fn established<V: Version>(&self) -> &FlowTable {
        self.main_table(V::FLOWS)
    }

    pub(crate) fn replies<V: Version>(&self) -> &FlowTable {
        &self.tables(V::FLOWS)[REPLIES_INDEX]
    }

    pub(crate) fn half_open<V: Version>(&self) -> &FlowTable {
        &self.tables(V::FLOWS)[HALF_OPEN_INDEX]
    }

    pub(crate) fn nat<V: Version>(&self) -> &FlowTable {
        self.main_table(V::NAT)
    }

    /// The table of "strays", the flows that peers have reported as their own.
    pub(crate) fn strays<V: Version>(&self) -> &FlowTable {
        self.main_table(V::STRAYS)
    }

    /// Makes room in the table of strays (flows that peers report) for one more UDP session. Returns false if UDP
    /// sessions already take half of the table's limit, because the other half is kept for TCP.
    pub(crate) fn reserve_udp_stray<V: Version>(&self) -> bool {
        // In the table of strays, only UDP sessions are counted as open.
        let udp_sessions = &self.groups[V::STRAYS as usize].open_flow_count;
        if udp_sessions.load(Ordering::Relaxed) >= sizes::max_flows(&lock(&self.limits)) / 2 {
            return false;
        }

        self.reserve(V::STRAYS, 1);
        udp_sessions.fetch_add(1, Ordering::Relaxed);
        true
    }

    pub(crate) fn is_migrating(&self) -> Result<bool, SysError> {
        Ok(self.sweeper.settings()?.flags & MIGRATING_FLOWS != 0)
    }

    /// The number of established flows that were lost for lack of room.
    pub(crate) fn evicted(&self) -> u64 {
        lock(&self.evictions).count
    }

    pub(crate) fn eviction_warning(&self) -> Option<String> {
        let (evicted_at, limit) = lock(&self.evictions).last?;
        (evicted_at.elapsed() < EVICTION_WARNING_DURATION).then(|| eviction_message(limit))
    }

    /// Makes room for `flows` that the agent is about to add to a group of tables. The agent has an allowance of flows
    /// that it may add unchecked. Once that is used up, the tables are checked and perhaps resized, which blocks.
    pub(crate) fn reserve(&self, group: Group, flows: u32) {
        if flows == 0 {
            return;
        }

        let needed = i64::from(flows);
        let available =
            self.groups[group as usize].agent_allowance.fetch_sub(needed, Ordering::Relaxed);
        if available < needed {
            self.check_and_resize(group, flows);
        }
    }

    /// Returns the name, the number of open flows and the limit, for local flows and for NAT flows. Each number is that
    /// of the busier IP version at the last check.
    pub(crate) fn usage(&self) -> [(&'static str, (u64, u64)); 2] {
        let limits = lock(&self.limits);
        let flows = self.open_flows(Group::Flows4).max(self.open_flows(Group::Flows6));
        let nat = self.open_flows(Group::Nat4).max(self.open_flows(Group::Nat6));
        [("flows", (flows, sizes::max_flows(&limits).into())), ("nat", (nat, limits.nat.into()))]
    }

    fn open_flows(&self, group: Group) -> u64 {
        self.groups[group as usize].open_flow_count.load(Ordering::Relaxed).into()
    }

    /// Sweeps a group's tables, and resizes them for their flows and `incoming` more.
    ///
    /// The programs drop new flows once they have used up the group's budget, the number that they may add between two
    /// checks. If resizing fails, that budget is therefore lifted, so that new flows evict old ones instead. Only the
    /// first of consecutive failures is logged.
    fn check_and_resize(&self, group: Group, incoming: u32) {
        let load = &mut lock(&self.groups[group as usize].load);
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
    fn make_room(&self, group: Group, incoming: u32, load: &mut Load) -> Result<u32, SysError> {
        let limits = lock(&self.limits).clone();
        let pins = lock(&self.pins).clone();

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

    /// Creates, removes or resets the cache in front of the IPv4 flow table, depending on the table's size and on the
    /// number of flows in it. Only the first failure is logged.
    fn renew_cache(&self, flow_count: u32) {
        static WARNING: Once = Once::new();

        if let Err(error) = self.cache.renew(self.established::<V4>().max_entries(), flow_count) {
            WARNING.call_once(|| {
                warn!(
                    error = %chain(&error),
                    "failed to create the flow cache, so packets take longer; raise the memory limit by 8 MiB"
                );
            });
        }
    }

    /// Removes the records that a group's tables no longer need, and returns the number of flows that remain. Also
    /// updates the counts of open and of evicted flows. `usable_entries` is the number of records that fit without
    /// evictions, or `None` while the tables can grow.
    ///
    /// `load` carries the group's measurements from one sweep to the next. Returns 0 for a group that is not counted.
    fn sweep_and_count(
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

    /// Counts established flows that a full table has evicted. Logs a warning, unless there was another eviction within
    /// the last [`EVICTION_WARNING_DURATION`].
    fn record_evictions(&self, group: Group, flows: u64) {
        // The key under `limits` in the configuration that the operator should raise.
        let limit = if matches!(group, Group::Nat4 | Group::Nat6) { "nat" } else { "flows" };
        let has_warned_recently = self.eviction_warning().is_some();
        if !has_warned_recently {
            warn!(flows, "{}", eviction_message(limit));
        }

        let mut evictions = lock(&self.evictions);
        evictions.count += flows;
        evictions.last = Some((Instant::now(), limit));
    }

    /// Returns the number of flows for which a group of related flow tables needs room: the `stored` ones, and an
    /// estimate of those that began recently. Records this check in `load`, from which the estimate is derived.
    ///
    /// The estimate is [`Demand::OVERRUN`] if new flows have exhausted the group's budget, the number that the programs
    /// may accept between two checks.
    fn measure_demand(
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

    fn read_new_flow_counter(&self, group: Group) -> Result<NewFlows, SysError> {
        Ok(sys::lookup(self.new_flows.as_fd(), "NEW_FLOWS", &(group as u32))?.unwrap_or_default())
    }

    /// Renews the budget of a group of flow tables: the number of new flows that the programs accept before the agent
    /// must make room again. The agent makes room by growing a table or, at full size, by removing old records
    /// ("sweep").
    ///
    /// `count_before_sweep` is the programs' counter of new flows at the start of the last sweep. `demand` has the
    /// flows that need room.
    fn renew_budget(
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
    fn renew_budget_until_growth(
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
    fn set_unlimited_budget(&self, group: Group) -> Result<(), SysError> {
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

/// The number of flows that have begun since the programs' wrapping counter had the value `earlier_count`.
fn flows_since(counter: &NewFlows, earlier_count: u32) -> u32 {
    // `beyond` is the wrapping difference. It is `None` if that is negative, and then no flows count as begun.
    counter.beyond(earlier_count).unwrap_or(0)
}

fn can_grow(group: Group, table: &FlowTable, limits: &Limits) -> bool {
    table.max_entries() < sizes::full_size(group, table.spec, limits)
}

/// The number of flows that may be added to a table with `flows` until it is three quarters full. The last quarter is
/// left for the free entries that the kernel's LRU map sets aside for each CPU, for handshakes in progress, and for the
/// flows that the agent inserts itself.
fn remaining_room(capacity: u32, flows: u32) -> u32 {
    (capacity / 4 * 3).saturating_sub(flows)
}

fn eviction_message(limit: &str) -> String {
    format!(
        "a full flow table has evicted open connections; raise `limits.{limit}`, or vip_maxflows \
         in Kubernetes, and restart"
    )
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs `step` for each item on a thread of its own, or on this one if none can be spawned, and returns the first
/// error. The steps write to arrays of maps. Each such write waits for an RCU grace period, and concurrent writes share
/// one.
fn concurrently<T: Copy + Send>(
    items: impl IntoIterator<Item = T>,
    step: impl Fn(T) -> Result<(), SysError> + Sync,
) -> Result<(), SysError> {
    let step = &step;
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for item in items {
            let thread = thread::Builder::new().spawn_scoped(scope, move || step(item));
            threads.push((item, thread));
        }

        for (item, thread) in threads {
            match thread {
                Ok(thread) => thread.join().unwrap_or_else(|panic| resume_unwind(panic))?,
                Err(_) => step(item)?,
            }
        }
        Ok(())
    })
}
