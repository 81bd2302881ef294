//! Resizes the flow tables with their load, and keeps room in them; [`kube_vip_common::growth`] describes the
//! programs' side.

pub(crate) mod cache;
mod census;
mod connections;
mod eviction;
mod idle;
mod monitor;
mod recent;
mod shrinking;
pub(crate) mod sizes;
mod subjects;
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
use self::census::{Census, Count};
pub(crate) use self::connections::ConnectionCounter;
use self::eviction::Roll;
use self::idle::{Interval, Timeouts};
pub(crate) use self::monitor::Monitor;
use self::recent::RecentFlows;
use self::shrinking::Lull;
use self::sizes::Demand;
use self::subjects::{LocalFlows, NatFlows};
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
const CHECKS: u32 = 16;

/// Seconds after its last report or use for which the stray record of a UDP session is kept.
const UDP_STRAY_LIFETIME: u32 = 300;

/// How long the status warns after an eviction.
const EVICTION_WARNING: Duration = Duration::from_mins(15);

pub(crate) struct FlowTables {
    /// By [`Group`].
    groups: Vec<Tables>,
    budgets: OwnedFd,
    new_flows: OwnedFd,
    low_budgets: OwnedFd,
    pub(crate) cache: FlowCache,
    census: Census,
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

struct Tables {
    tables: Vec<FlowTable>,
    /// Locked during a check.
    load: Mutex<Load>,
    /// The flows that the agent may add before the next check.
    allowance: AtomicI64,
    /// The open flows; of strays, the UDP sessions.
    open: AtomicU32,
}

impl Tables {
    fn new(programs: &Ebpf, group: Group) -> Result<Self, LoadError> {
        let mut tables = Vec::new();
        for spec in sizes::tables(group) {
            let outer = owned_fd(programs, spec.outer)?;
            let map = owned_fd(programs, spec.name)?;
            tables.push(FlowTable::new(*spec, outer, map)?);
        }
        Ok(Self { tables, load: Mutex::default(), allowance: 0.into(), open: 0.into() })
    }
}

#[derive(Default)]
struct Load {
    /// [`NewFlows::count`] at the last check.
    counted: Option<u32>,
    recent: RecentFlows,
    roll: Roll,
    /// The `CLOCK` second up to which the idle time of connections is counted.
    idle_until: Option<u32>,
    lull: Option<Lull>,
    has_failed: bool,
}

impl FlowTables {
    pub(crate) fn new(
        programs: &Ebpf,
        limits: &Limits,
        pins: Option<&PathBuf>,
    ) -> Result<Self, LoadError> {
        let mut groups = Vec::new();
        for group in Group::ALL {
            groups.push(Tables::new(programs, group)?);
        }

        let fd = |name| owned_fd(programs, name);
        Ok(Self {
            groups,
            budgets: fd("BUDGETS")?,
            new_flows: fd("NEW_FLOWS")?,
            low_budgets: fd("LOW_BUDGETS")?,
            cache: FlowCache::new(programs)?,
            census: Census {
                clock: fd("CLOCK")?,
                settings: fd("SETTINGS")?,
                frontends: fd("FRONTENDS")?,
            },
            limits: Mutex::new(limits.clone()),
            pins: Mutex::new(pins.cloned()),
            evictions: Mutex::default(),
            has_service_proxy: AtomicBool::new(false),
        })
    }

    /// Makes the tables available to the programs.
    pub(crate) fn install(&self) -> Result<(), SysError> {
        concurrently(self.groups.iter().flat_map(|group| &group.tables), FlowTable::install)?;
        self.renew_cache(0);
        Ok(())
    }

    /// Completes any growth during which the previous agent exited.
    pub(crate) fn recover(pins: &Path) -> Result<(), SysError> {
        sizes::all().try_for_each(|(_, spec)| FlowTable::recover(spec, pins))
    }

    /// Follows a renamed pin directory.
    pub(crate) fn set_pins(&self, pins: Option<&PathBuf>) {
        *lock(&self.pins) = pins.cloned();
    }

    /// Beside a service proxy, idle connections last as long as its own.
    pub(crate) fn set_service_proxy(&self, has_service_proxy: bool) {
        self.has_service_proxy.store(has_service_proxy, Ordering::Relaxed);
    }

    pub(crate) fn raise_limits(&self, limits: &Limits) -> Result<(), SysError> {
        lock(&self.limits).clone_from(limits);
        concurrently(Group::ALL, |group| {
            let mut load = lock(&self.groups[group as usize].load);
            self.make_room(group, 0, &mut load)?;
            Ok(())
        })
    }

    /// The tables of a group, in the order of [`sizes::tables`].
    pub(crate) fn of(&self, group: Group) -> &[FlowTable] {
        &self.groups[group as usize].tables
    }

    pub(crate) fn established<V: Version>(&self) -> &FlowTable {
        &self.of(V::FLOWS)[0]
    }

    pub(crate) fn replies<V: Version>(&self) -> &FlowTable {
        &self.of(V::FLOWS)[1]
    }

    pub(crate) fn half_open<V: Version>(&self) -> &FlowTable {
        &self.of(V::FLOWS)[2]
    }

    pub(crate) fn nat<V: Version>(&self) -> &FlowTable {
        &self.of(V::NAT)[0]
    }

    pub(crate) fn strays<V: Version>(&self) -> &FlowTable {
        &self.of(V::STRAYS)[0]
    }

    /// Makes room for a UDP session's stray record. Returns false if such records have half of the table: the rest is
    /// for TCP.
    pub(crate) fn reserve_udp_stray<V: Version>(&self) -> bool {
        let sessions = &self.groups[V::STRAYS as usize].open;
        if sessions.load(Ordering::Relaxed) >= sizes::max_flows(&lock(&self.limits)) / 2 {
            return false;
        }

        self.reserve(V::STRAYS, 1);
        sessions.fetch_add(1, Ordering::Relaxed);
        true
    }

    pub(crate) fn is_migrating(&self) -> Result<bool, SysError> {
        Ok(self.census.settings()?.flags & MIGRATING_FLOWS != 0)
    }

    /// The number of established flows that were lost for lack of room.
    pub(crate) fn evicted(&self) -> u64 {
        lock(&self.evictions).count
    }

    pub(crate) fn eviction_warning(&self) -> Option<String> {
        let (at, limit) = lock(&self.evictions).last?;
        (at.elapsed() < EVICTION_WARNING).then(|| eviction_message(limit))
    }

    /// Makes room for flows that the agent is about to add. This may block.
    pub(crate) fn reserve(&self, group: Group, flows: u32) {
        if flows == 0 {
            return;
        }

        let needed = i64::from(flows);
        let available = self.groups[group as usize].allowance.fetch_sub(needed, Ordering::Relaxed);
        if available < needed {
            self.check(group, flows);
        }
    }

    /// The open flows of the busier IP version at the last check, and their limit.
    pub(crate) fn usage(&self) -> [(&'static str, (u64, u64)); 2] {
        let limits = lock(&self.limits);
        let flows = self.open_flows(Group::Flows4).max(self.open_flows(Group::Flows6));
        let nat = self.open_flows(Group::Nat4).max(self.open_flows(Group::Nat6));
        [("flows", (flows, sizes::max_flows(&limits).into())), ("nat", (nat, limits.nat.into()))]
    }

    fn open_flows(&self, group: Group) -> u64 {
        self.groups[group as usize].open.load(Ordering::Relaxed).into()
    }

    /// Resizes a group's tables for their flows and `incoming` more. On failure, lifts the budget, so that new flows
    /// evict old ones instead of waiting.
    fn check(&self, group: Group, incoming: u32) {
        let load = &mut lock(&self.groups[group as usize].load);
        let result = self.resize(group, incoming, load);

        if let Err(error) = &result {
            if !load.has_failed {
                let table = self.of(group)[0].spec.name;
                let error = chain(error);
                warn!(table, %error, "failed to grow a flow table, so new flows may evict old ones; raise the memory limit");
            }
            let _ = self.set_budget(group, Budget::default(), u32::MAX);
            let _ = self.cache.pause();
        }

        load.has_failed = result.is_err();
    }

    fn resize(&self, group: Group, incoming: u32, load: &mut Load) -> Result<(), SysError> {
        let flows = self.make_room(group, incoming, load)?;
        if self.shrink_after_lull(group, flows, &mut load.lull)? {
            self.make_room(group, incoming, load)?;
        }
        Ok(())
    }

    /// Sweeps or grows a group's tables, and renews their budget. Returns the number of flows that they must hold.
    fn make_room(&self, group: Group, incoming: u32, load: &mut Load) -> Result<u32, SysError> {
        let limits = lock(&self.limits).clone();
        let pins = lock(&self.pins).clone();
        let tables = self.of(group);

        let has_full_size = !can_grow(group, &tables[0], &limits);
        let usable = has_full_size.then(|| sizes::usable(tables[0].max_entries()));
        // The census may miss the flows that begin while it runs.
        let count_before_census = self.new_flows(group)?.count;
        let stored = self.sweep_and_count(group, usable, load)?;

        let demand = Demand {
            stored: stored.saturating_add(incoming),
            recent: self.update_recent_flows(group, load)?.saturating_add(incoming),
        };
        let growing = self.tables_to_grow(group, demand, &limits);

        // The budget is renewed as soon as the new maps take flows, before the slow copy.
        let pins = pins.as_deref();
        let started = concurrently(&growing, |(table, size)| table.begin_resize(*size, pins));
        let renewed =
            started.and_then(|()| self.renew_budget(group, &limits, count_before_census, demand));
        // A resize that has begun must finish even after an error.
        concurrently(&growing, |(table, _)| table.finish_resize(pins))?;
        renewed?;

        if demand.total() > 0
            && let Some((table, entries)) = growing.first()
        {
            info!(table = table.spec.name, entries, "grew a flow table");
        }

        if group == Group::Flows4 {
            self.renew_cache(stored);
        }
        Ok(demand.total())
    }

    /// The tables of `group` that are too small for `demand`, each with the number of entries that it needs.
    fn tables_to_grow(
        &self,
        group: Group,
        demand: Demand,
        limits: &Limits,
    ) -> Vec<(&FlowTable, u32)> {
        let mut growing = Vec::new();
        for table in self.of(group) {
            let flows = demand.of(group, table.spec, table.capacity());
            let size = sizes::entries(group, table.spec, limits, flows);
            if table.max_entries() < size {
                growing.push((table, size));
            }
        }
        growing
    }

    fn renew_cache(&self, flows: u32) {
        static WARNING: Once = Once::new();

        if let Err(error) = self.cache.renew(self.established::<V4>().max_entries(), flows) {
            WARNING.call_once(|| {
                warn!(
                    error = %chain(&error),
                    "failed to create the flow cache, so packets take longer; raise the memory limit by 8 MiB"
                );
            });
        }
    }

    /// Takes a group's [census](Census::take), and returns the number of flows that remain.
    fn sweep_and_count(
        &self,
        group: Group,
        usable: Option<u32>,
        load: &mut Load,
    ) -> Result<u32, SysError> {
        let roll = &mut load.roll;
        let count = match group {
            Group::Flows4 => self.count_flows::<V4>(usable, load)?,
            Group::Flows6 => self.count_flows::<V6>(usable, load)?,
            Group::Nat4 => self.census.take(&NatFlows::<V4>::new(self)?, usable, roll)?,
            Group::Nat6 => self.census.take(&NatFlows::<V6>::new(self)?, usable, roll)?,
            Group::Strays4 => self.count_strays::<V4>()?,
            Group::Strays6 => self.count_strays::<V6>()?,
            // These groups have no census. Only `CLIENTS` is counted, and only while it can grow.
            Group::Clients if usable.is_none() => return self.of(group)[0].current().count(),
            Group::Clients | Group::Rates | Group::Fragments => return Ok(0),
        };

        self.groups[group as usize].open.store(count.open, Ordering::Relaxed);
        if count.evicted > 0 {
            self.record_evictions(group, count.evicted);
        }
        Ok(count.stored)
    }

    /// Takes the census of the flows to local backends, and sweeps their reply records. `stored` covers the fuller of
    /// the two tables.
    fn count_flows<V: Version>(
        &self,
        usable: Option<u32>,
        load: &mut Load,
    ) -> Result<Count, SysError> {
        self.count_idle_time::<V>(&mut load.idle_until)?;

        let flows = LocalFlows::<V>::new(self)?;
        let count_before_census = self.new_flows(V::FLOWS)?.count;
        let count = self.census.take(&flows, usable, &mut load.roll)?;

        // Flows that began during the census have reply records too, and the budget has counted them.
        let begun = self.new_flows(V::FLOWS)?.beyond(count_before_census).unwrap_or(0);
        let all_replies = flows.sweep_replies(count.stored.saturating_add(begun))?;
        let earlier_replies = all_replies.saturating_sub(begun);
        Ok(Count { stored: count.stored.max(earlier_replies), ..count })
    }

    /// Adds the time since the `CLOCK` second `counted_until` to the idle time of connections, and advances that
    /// second.
    fn count_idle_time<V: Version>(&self, counted_until: &mut Option<u32>) -> Result<(), SysError> {
        /// A burst of connections causes many checks, which must be quick.
        const MIN_INTERVAL: u32 = 5;

        let now = self.census.now()?;
        let interval = Interval { from: *counted_until.get_or_insert(now), to: now };
        if now.saturating_sub(interval.from) < MIN_INTERVAL {
            return Ok(());
        }

        *counted_until = Some(now);
        if self.open_flows(V::FLOWS) == 0 {
            return Ok(());
        }

        let has_service_proxy = self.has_service_proxy.load(Ordering::Relaxed);
        let timeouts = if has_service_proxy { Timeouts::of_conntrack() } else { Timeouts::DEFAULT };
        idle::advance::<V>(self.established::<V>(), timeouts, interval)
    }

    /// Removes the expired stray records of UDP sessions, and counts the rest. Only UDP sessions count as `open`.
    fn count_strays<V: Version>(&self) -> Result<Count, SysError> {
        let now = self.census.now()?;
        let mut count = Count::default();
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

    fn record_evictions(&self, group: Group, flows: u64) {
        let limit = if matches!(group, Group::Nat4 | Group::Nat6) { "nat" } else { "flows" };
        if self.eviction_warning().is_none() {
            warn!(flows, "{}", eviction_message(limit));
        }

        let mut evictions = lock(&self.evictions);
        evictions.count += flows;
        evictions.last = Some((Instant::now(), limit));
    }

    /// Adds the flows since the last check to `load`, and returns how many began recently; `u32::MAX` if they have
    /// exhausted the budget.
    fn update_recent_flows(&self, group: Group, load: &mut Load) -> Result<u32, SysError> {
        let budget: Budget =
            sys::lookup(self.budgets.as_fd(), "BUDGETS", &(group as u32))?.unwrap_or_default();
        let counter = self.new_flows(group)?;

        let count_at_last_check = load.counted.replace(counter.count);
        let begun = count_at_last_check.and_then(|count| counter.beyond(count)).unwrap_or(0);
        let recent = load.recent.add(begun, Instant::now());

        let has_reached_limit = counter.beyond(budget.limit).is_some();
        let is_exhausted = budget.is_limited != 0 && has_reached_limit;
        Ok(if is_exhausted { u32::MAX } else { recent })
    }

    fn new_flows(&self, group: Group) -> Result<NewFlows, SysError> {
        Ok(sys::lookup(self.new_flows.as_fd(), "NEW_FLOWS", &(group as u32))?.unwrap_or_default())
    }

    /// Renews a group's budget, which is the number of flows that may begin before the next check.
    /// `count_before_census` is a [`NewFlows::count`].
    fn renew_budget(
        &self,
        group: Group,
        limits: &Limits,
        count_before_census: u32,
        demand: Demand,
    ) -> Result<(), SysError> {
        let mut loads = Vec::new();
        let mut half_open_can_grow = false;
        for table in self.of(group) {
            if can_grow(group, table, limits) {
                loads.push((table.capacity(), demand.of(group, table.spec, table.capacity())));
                half_open_can_grow |= sizes::is_half_open(group, table.spec);
            }
        }

        // The growable table with the least room sets the budget.
        let fullest =
            loads.into_iter().min_by_key(|&(capacity, flows)| remaining_room(capacity, flows));
        let Some((capacity, flows)) = fullest else {
            return self.renew_budget_until_sweep(group, count_before_census, demand.stored);
        };

        // Once the half-open table has its full size, a flood has nothing left to enlarge.
        let has_half_open_table = matches!(group, Group::Flows4 | Group::Flows6);
        let counting_mode =
            if has_half_open_table && !half_open_can_grow { COUNTS_CONFIRMED } else { COUNTS_NEW };
        self.renew_budget_until_growth(group, capacity, flows, counting_mode)
    }

    /// Renews the budget of a group that holds `flows` and can grow beyond `capacity`. `counting_mode` is a
    /// [`Budget::is_limited`].
    fn renew_budget_until_growth(
        &self,
        group: Group,
        capacity: u32,
        flows: u32,
        counting_mode: u32,
    ) -> Result<(), SysError> {
        let remaining = remaining_room(capacity, flows);
        // A check reads whole tables, and is useless before they could need to grow.
        let until_growth = sizes::max_load(capacity).saturating_sub(flows);
        let until_check = until_growth.max(capacity / CHECKS);

        let count = self.new_flows(group)?.count;
        let budget = Budget {
            threshold: count.wrapping_add(until_check.min(remaining)),
            limit: count.wrapping_add(remaining),
            is_limited: if remaining > 0 { counting_mode } else { 0 },
        };
        self.set_budget(group, budget, capacity / CHECKS)
    }

    /// Renews the budget of a group that has its full size. It held `flows` when [`NewFlows::count`] was `count`.
    fn renew_budget_until_sweep(
        &self,
        group: Group,
        count: u32,
        flows: u32,
    ) -> Result<(), SysError> {
        /// More flows than begin between two checks, yet few enough for a comparison of wrapping counts.
        const UNREACHABLE: u32 = u32::MAX / 4;

        let counting_mode = match group {
            Group::Flows4 | Group::Flows6 => COUNTS_CONFIRMED,
            Group::Nat4 | Group::Nat6 => COUNTS_NEW,
            // No census makes room in the other tables, so their budget is unlimited.
            _ => return self.set_budget(group, Budget::default(), u32::MAX),
        };

        let table = &self.of(group)[0];
        let usable = sizes::usable(table.max_entries()) / table.spec.entries_per_flow;
        let mut remaining = usable.saturating_sub(flows);
        let mut until_check = remaining / 3;
        let is_nearly_full = remaining <= usable / (2 * CHECKS);
        if is_nearly_full {
            // Established flows fill the table. Their ends may have vanished long ago, so new flows must not wait.
            remaining = UNREACHABLE;
            until_check = (usable / CHECKS).max(1);
        }

        let budget = Budget {
            threshold: count.wrapping_add(until_check),
            limit: count.wrapping_add(remaining),
            is_limited: counting_mode,
        };
        self.set_budget(group, budget, until_check)
    }

    /// Sets the programs' budget, and the number of flows that the agent itself may add before the next check.
    fn set_budget(&self, group: Group, budget: Budget, allowance: u32) -> Result<(), SysError> {
        self.groups[group as usize].allowance.store(allowance.into(), Ordering::Relaxed);
        sys::update(self.budgets.as_fd(), "BUDGETS", &(group as u32), &budget)
    }
}

fn can_grow(group: Group, table: &FlowTable, limits: &Limits) -> bool {
    table.max_entries() < sizes::entries(group, table.spec, limits, u32::MAX)
}

/// The last quarter of a table is for the CPUs' reserves, handshakes in progress and the agent's own entries.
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

/// Runs `step` for each item on a thread of its own, or on this one if none can be spawned. Each write to an array of
/// maps waits for an RCU grace period, which threads can share.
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
