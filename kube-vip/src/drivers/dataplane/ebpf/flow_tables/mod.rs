//! Resizes the flow tables with their load, and keeps room in them; [`kube_vip_common::growth`] describes the
//! programs' side.

mod budget;
pub(crate) mod cache;
mod classification;
mod connections;
mod eviction;
mod eviction_warning;
mod group_sweep;
mod growth;
mod idle;
mod load;
mod monitor;
mod recent;
mod shrinking;
pub(crate) mod sizes;
mod sweep;
mod table;

use std::os::fd::OwnedFd;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use aya::Ebpf;
use kube_vip_common::growth::Group;
use kube_vip_common::settings::MIGRATING_FLOWS;
use parking_lot::Mutex;
use tracing::warn;

use self::cache::FlowCache;
pub(crate) use self::connections::ConnectionCounter;
use self::eviction_warning::Evictions;
use self::load::Load;
pub(crate) use self::monitor::Monitor;
use self::sweep::Sweeper;
pub(crate) use self::table::FlowTable;
use super::attach::chain;
use super::maps::owned_fd;
use super::object::LoadError;
use super::records::ip_version::{V4, Version};
use super::sys::SysError;
use crate::config::Limits;

/// Half-open connections, fragments and token buckets have no timestamp. They are taken to be needed this long.
const LIFETIME: Duration = Duration::from_secs(60);

/// Positions among the tables of the flows to local backends; see [`sizes::tables`].
const REPLIES_INDEX: usize = 1;
const HALF_OPEN_INDEX: usize = 2;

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
        *self.pins.lock() = pins.cloned();
    }

    /// Records whether this host runs a service proxy such as kube-proxy. If it does, idle connections get conntrack's
    /// timeouts, so that they last as long as those through the proxy.
    pub(crate) fn set_service_proxy(&self, has_service_proxy: bool) {
        self.has_service_proxy.store(has_service_proxy, Ordering::Relaxed);
    }

    /// Adopts new `limits`, and grows the flow tables to the sizes that those require.
    pub(crate) fn raise_limits(&self, limits: &Limits) -> Result<(), SysError> {
        self.limits.lock().clone_from(limits);
        concurrently(Group::ALL, |group| {
            let mut load = self.groups[group as usize].load.lock();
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
        if udp_sessions.load(Ordering::Relaxed) >= sizes::max_flows(&self.limits.lock()) / 2 {
            return false;
        }

        self.reserve(V::STRAYS, 1);
        udp_sessions.fetch_add(1, Ordering::Relaxed);
        true
    }

    pub(crate) fn is_migrating(&self) -> Result<bool, SysError> {
        Ok(self.sweeper.settings()?.flags & MIGRATING_FLOWS != 0)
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
        let limits = self.limits.lock();
        let flows = self.open_flows(Group::Flows4).max(self.open_flows(Group::Flows6));
        let nat = self.open_flows(Group::Nat4).max(self.open_flows(Group::Nat6));
        [("flows", (flows, sizes::max_flows(&limits).into())), ("nat", (nat, limits.nat.into()))]
    }

    fn open_flows(&self, group: Group) -> u64 {
        self.groups[group as usize].open_flow_count.load(Ordering::Relaxed).into()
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
