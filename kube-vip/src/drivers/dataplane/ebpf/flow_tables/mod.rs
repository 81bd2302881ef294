//! Grows the flow tables with their load; [`kube_vip_common::growth`] describes the programs' side.

mod census;
mod monitor;
pub(crate) mod sizes;
mod table;

use std::os::fd::{AsFd as _, OwnedFd};
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI64, AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use aya::Ebpf;
use kube_vip_common::growth::{Budget, Group, NewFlows};
use tracing::{info, warn};

use self::census::Census;
pub(crate) use self::monitor::Monitor;
pub(crate) use self::table::FlowTable;
use super::attach::chain;
use super::maps::owned_fd;
use super::object::LoadError;
use super::records::ip_version::{V4, V6};
use super::sys::{self, SysError};
use crate::config::Limits;

/// Half-open connections, fragments and token buckets have no timestamp. They are taken to be needed this long.
const LIFETIME: Duration = Duration::from_secs(60);

/// A group is checked whenever new flows have taken one in this many of its entries.
const CHECKS: u32 = 16;

pub(crate) struct FlowTables {
    /// By [`Group`].
    groups: Vec<Tables>,
    budgets: OwnedFd,
    new_flows: OwnedFd,
    low_budgets: OwnedFd,
    census: Census,
    limits: Mutex<Limits>,
    pins: Mutex<Option<PathBuf>>,
}

struct Tables {
    tables: Vec<FlowTable>,
    /// Locked during a check.
    load: Mutex<Load>,
    /// The flows that the agent may add before the next check.
    allowance: AtomicI64,
    open: AtomicU32,
}

#[derive(Default)]
struct Load {
    /// [`NewFlows::count`] at the last check, and its time.
    counted: Option<(u32, Instant)>,
    /// New flows, decaying over [`LIFETIME`].
    recent: f64,
    has_failed: bool,
}

impl FlowTables {
    pub(crate) fn new(
        programs: &Ebpf,
        limits: &Limits,
        pins: Option<&PathBuf>,
    ) -> Result<Self, LoadError> {
        let fd = |name| owned_fd(programs, name);
        let table =
            |spec: &sizes::Spec| Ok(FlowTable::new(*spec, fd(spec.outer)?, fd(spec.name)?)?);
        let group = |group| {
            let tables =
                sizes::tables(group).iter().map(table).collect::<Result<_, LoadError>>()?;
            Ok(Tables { tables, load: Mutex::default(), allowance: 0.into(), open: 0.into() })
        };
        Ok(Self {
            groups: Group::ALL.into_iter().map(group).collect::<Result<_, LoadError>>()?,
            budgets: fd("BUDGETS")?,
            new_flows: fd("NEW_FLOWS")?,
            low_budgets: fd("LOW_BUDGETS")?,
            census: Census {
                clock: fd("CLOCK")?,
                settings: fd("SETTINGS")?,
                frontends: fd("FRONTENDS")?,
            },
            limits: Mutex::new(limits.clone()),
            pins: Mutex::new(pins.cloned()),
        })
    }

    /// Makes the tables available to the programs.
    pub(crate) fn install(&self) -> Result<(), SysError> {
        concurrently(self.groups.iter().flat_map(|group| &group.tables), FlowTable::install)
    }

    /// Completes any growth during which the previous agent exited.
    pub(crate) fn recover(pins: &Path) -> Result<(), SysError> {
        sizes::all().try_for_each(|(_, spec)| FlowTable::recover(spec, pins))
    }

    /// Follows a renamed pin directory.
    pub(crate) fn set_pins(&self, pins: Option<&PathBuf>) {
        *lock(&self.pins) = pins.cloned();
    }

    pub(crate) fn raise_limits(&self, limits: &Limits) -> Result<(), SysError> {
        lock(&self.limits).clone_from(limits);
        concurrently(Group::ALL, |group| {
            self.resize(group, 0, &mut lock(&self.groups[group as usize].load))
        })
    }

    /// The tables of a group, in the order of [`sizes::tables`].
    pub(crate) fn of(&self, group: Group) -> &[FlowTable] {
        &self.groups[group as usize].tables
    }

    /// Makes room for flows that the agent is about to add. This may block.
    pub(crate) fn reserve(&self, group: Group, flows: u32) {
        let allowance = &self.groups[group as usize].allowance;
        if flows > 0 && allowance.fetch_sub(flows.into(), Ordering::Relaxed) < flows.into() {
            self.check(group, flows);
        }
    }

    /// The open flows of the busier IP version at the last check, and their limit.
    pub(crate) fn usage(&self) -> [(&'static str, (u64, u64)); 2] {
        let open = |group| u64::from(self.groups[group as usize].open.load(Ordering::Relaxed));
        let limits = lock(&self.limits);
        [
            (
                "flows",
                (open(Group::Flows4).max(open(Group::Flows6)), sizes::max_flows(&limits).into()),
            ),
            ("nat", (open(Group::Nat4).max(open(Group::Nat6)), limits.nat.into())),
        ]
    }

    fn check(&self, group: Group, incoming: u32) {
        let load = &mut lock(&self.groups[group as usize].load);
        let result = self.resize(group, incoming, load);
        if let Err(error) = &result {
            if !load.has_failed {
                let (table, error) = (self.of(group)[0].spec.name, chain(error));
                warn!(table, %error, "failed to grow a flow table, so new flows may evict old ones; raise the memory limit");
            }
            let _ = self.renew_budget(group, None, 0);
        }
        load.has_failed = result.is_err();
    }

    fn resize(&self, group: Group, incoming: u32, load: &mut Load) -> Result<(), SysError> {
        let (limits, pins, tables) =
            (lock(&self.limits).clone(), lock(&self.pins).clone(), self.of(group));
        let size = |table: &FlowTable, flows| sizes::entries(group, table.spec, &limits, flows);
        let too_small =
            |flows| tables.iter().filter(move |table| table.max_entries() < size(table, flows));
        let capacity = || {
            too_small(u32::MAX).map(|table| table.max_entries() / table.spec.entries_per_flow).min()
        };

        let stored = self.count(group, capacity().is_some())?;
        let flows = stored.max(self.recent_flows(group, load)?).saturating_add(incoming);
        let growing: Vec<_> = too_small(flows).collect();
        let started =
            concurrently(&growing, |table| table.begin_growth(size(table, flows), pins.as_deref()));
        let granted = started.and_then(|()| self.renew_budget(group, capacity(), flows));
        concurrently(&growing, |table| table.finish_growth(pins.as_deref())).and(granted)?;
        if let Some(table) = growing.first().filter(|_| flows > 0) {
            info!(table = table.spec.name, entries = table.max_entries(), "grew a flow table");
        }
        Ok(())
    }

    /// Updates the number of open flows. If the group `can_grow`, returns the flows that it must keep.
    fn count(&self, group: Group, can_grow: bool) -> Result<u32, SysError> {
        let tables = self.of(group);
        let (open, lasting) = match group {
            Group::Flows4 => {
                (self.census.flows::<V4>(&tables[0], &tables[1], can_grow)?, &tables[..2])
            }
            Group::Flows6 => {
                (self.census.flows::<V6>(&tables[0], &tables[1], can_grow)?, &tables[..2])
            }
            Group::Nat4 => (self.census.nat::<V4>(&tables[0], can_grow)?, tables),
            Group::Nat6 => (self.census.nat::<V6>(&tables[0], can_grow)?, tables),
            Group::Strays4 | Group::Strays6 | Group::Clients => (0, tables),
            Group::Rates | Group::Fragments => return Ok(0),
        };
        self.groups[group as usize].open.store(open, Ordering::Relaxed);
        let mut lasting = lasting.iter().filter(|_| can_grow);
        lasting.try_fold(0, |most, table| {
            Ok(most.max(table.current().count()? / table.spec.entries_per_flow))
        })
    }

    /// The flows that began recently; the maximum if they have outrun the agent.
    fn recent_flows(&self, group: Group, load: &mut Load) -> Result<u32, SysError> {
        let budget: Budget =
            sys::lookup(self.budgets.as_fd(), "BUDGETS", &(group as u32))?.unwrap_or_default();
        let new = self.new_flows(group)?;
        if let Some((count, at)) = load.counted.replace((new.count, Instant::now())) {
            let decay = (-at.elapsed().div_duration_f64(LIFETIME)).exp();
            load.recent = load.recent * decay + f64::from(new.beyond(count).unwrap_or(0));
        }
        let is_exhausted = budget.is_limited != 0 && new.beyond(budget.limit).is_some();
        Ok(if is_exhausted { u32::MAX } else { load.recent as u32 })
    }

    fn new_flows(&self, group: Group) -> Result<NewFlows, SysError> {
        Ok(sys::lookup(self.new_flows.as_fd(), "NEW_FLOWS", &(group as u32))?.unwrap_or_default())
    }

    /// Renews the budget. `capacity` is `None` if the group cannot grow.
    fn renew_budget(
        &self,
        group: Group,
        capacity: Option<u32>,
        flows: u32,
    ) -> Result<(), SysError> {
        // The last quarter is for the CPUs' reserves, handshakes in progress and the agent's own entries.
        let remaining = capacity.map_or(0, |capacity| (capacity / 4 * 3).saturating_sub(flows));
        let step = capacity.map_or(u32::MAX, |capacity| capacity / CHECKS);
        self.groups[group as usize].allowance.store(step.into(), Ordering::Relaxed);
        let count = self.new_flows(group)?.count;
        let budget = Budget {
            threshold: count.wrapping_add(step.min(remaining)),
            limit: count.wrapping_add(remaining),
            is_limited: (remaining > 0).into(),
        };
        sys::update(self.budgets.as_fd(), "BUDGETS", &(group as u32), &budget)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Each write to an array of maps waits for an RCU grace period, which threads can share.
fn concurrently<T: Copy + Send>(
    items: impl IntoIterator<Item = T>,
    step: impl Fn(T) -> Result<(), SysError> + Sync,
) -> Result<(), SysError> {
    let step = &step;
    thread::scope(|scope| {
        let spawn = |item| (item, thread::Builder::new().spawn_scoped(scope, move || step(item)));
        let threads: Vec<_> = items.into_iter().map(spawn).collect();
        threads.into_iter().try_for_each(|(item, thread)| match thread {
            Ok(thread) => thread.join().unwrap_or_else(|panic| resume_unwind(panic)),
            Err(_) => step(item),
        })
    })
}
