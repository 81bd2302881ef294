//! Writes the Maglev tables (`POOL`, `TABLES`, `TABLES_SIZED`), `FRONTENDS` and the frontend cache.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::panic::resume_unwind;
use std::sync::{Arc, PoisonError};
use std::thread::{self, ScopedJoinHandle, available_parallelism};

use kube_vip_common::frontend::{
    Affinity, CLIENT_AFFINITY, FROM_NODE, Frontend, FrontendKey, HAS_SPARE_BACKEND, HOST_ADDRESS,
    PROXY_SERVES_PODS, Protocol, RESTRICTED, SILENT,
};
use kube_vip_common::pool::PooledTable;
use kube_vip_common::rate;
use kube_vip_common::table::{DEFAULT_TABLE_LINES, Line, Slot, TableSize};

use super::absent_nodes::AbsentNodes;
use super::delta::Delta;
use super::inherited_flows::{UsedSlots, used_slots};
use super::{MapSync, SyncError, ignore_missing, map_error};
use crate::config::TransportAddr;
use crate::drivers::dataplane::ebpf::history::{PreviousTable, Words};
use crate::drivers::dataplane::ebpf::maps::Maps;
use crate::drivers::dataplane::ebpf::sys::{self, Length};
use crate::drivers::dataplane::ebpf::tables::TableSpec;
use crate::drivers::dataplane::ebpf::{clock, counters};
use crate::plan::DataPlane;

/// Tables installed per system call. A batch takes as long as a single update, but needs a descriptor per table.
const BATCH_SIZE: usize = 512;

/// The smallest number of tables that justifies a thread.
const MIN_TABLES_PER_THREAD: usize = 32;

/// Lower frontend ids keep a map of their own. That costs at most 4 MiB, and their connections survive a downgrade to
/// a version without the pool.
const FIRST_POOLED_ID: u32 = 256;

/// A table that may have to be built.
struct TableRequest<'a> {
    port: TransportAddr,
    /// The frontend id.
    id: u32,
    recipe: &'a Arc<TableSpec>,
}

/// A table that is not installed yet.
struct Filled {
    /// The frontend id.
    id: u32,
    recipe: Arc<TableSpec>,
    storage: Storage,
}

enum Storage {
    Pooled(Box<PooledTable>),
    Map {
        table: OwnedFd,
        /// The table has a temporary pin, which must replace the old one after installation.
        succeeds: bool,
    },
}

impl Filled {
    fn own_map(&self) -> Option<(u32, u32)> {
        let Storage::Map { table, .. } = &self.storage else { return None };
        Some((self.id, sys::fd_number(table.as_fd())))
    }

    fn pooled(&self) -> Option<&PooledTable> {
        let Storage::Pooled(table) = &self.storage else { return None };
        Some(table)
    }
}

/// A map of tables, and its name.
type Outer<'a> = (BorrowedFd<'a>, &'static str);

/// The inputs of slot histories, other than the tables.
struct HistoryInputs<'a> {
    desired: &'a DataPlane,
    /// The hosts that may remain in a history.
    kept: &'a BTreeSet<u32>,
    absent: &'a AbsentNodes,
    /// No host has to leave an existing history.
    all_kept: bool,
    /// The frontends whose flows get other slots, with the id and size of their present table.
    rehashed: BTreeMap<TransportAddr, (u32, TableSize)>,
    inherited_slots: UsedSlots,
}

impl MapSync {
    /// Builds and installs new tables. Each inherits the slot histories of its predecessor, without the hosts outside
    /// `kept`.
    pub(super) fn swap_tables(
        &mut self,
        maps: &Maps,
        desired: &DataPlane,
        delta: &Delta,
        mut recipes: Vec<(TransportAddr, Arc<TableSpec>)>,
        kept: &BTreeSet<u32>,
    ) -> Result<usize, SyncError> {
        let absent = AbsentNodes::new(&self.open_flows, &self.nodes);
        absent.remove_lost_strays(&maps.flow_tables)?;

        let inherited_slots = if self.leftover_tables.is_empty() {
            UsedSlots::new()
        } else {
            used_slots(&maps.flow_tables, &self.ports)?
        };
        let known = HistoryInputs {
            desired,
            kept,
            absent: &absent,
            all_kept: self.remembered.is_subset(kept) && absent == self.absent_nodes,
            rehashed: self.rehashed(delta),
            inherited_slots,
        };
        if !known.all_kept {
            self.add_unchanged(&mut recipes);
        }
        self.remembered.extend(kept);
        let mut numbered = Vec::with_capacity(recipes.len());
        for (port, recipe) in &recipes {
            let id = self.frontends.get_or_take(&(*port, recipe.size), "frontends")?;
            numbered.push(TableRequest { port: *port, id, recipe });
        }
        let mut placed = Vec::new();
        let result = self.replace_tables(maps, &numbered, &known, &mut placed);
        let count = placed.len();
        for (id, recipe) in placed {
            self.leftover_tables.remove(&id);
            self.recipes.insert(id, recipe);
        }
        result?;
        self.remembered.clone_from(kept);
        self.absent_nodes = absent;
        Ok(count)
    }

    /// See [`HistoryInputs::rehashed`].
    fn rehashed(&self, delta: &Delta) -> BTreeMap<TransportAddr, (u32, TableSize)> {
        let mut rehashed = BTreeMap::new();
        for (port, new) in &delta.changed {
            let Some(old) = self.ports.get(port) else { continue };
            let Some(size) = TableSize::from_slots(old.slots) else { continue };

            let had_affinity = old.flags & CLIENT_AFFINITY != 0;
            let has_affinity = new.affinity == Affinity::ClientIp;
            if size != new.size || old.seed != new.seed || had_affinity != has_affinity {
                rehashed.insert(*port, (old.id, size));
            }
        }
        rehashed
    }

    /// Builds and installs tables, and appends them to `placed`. Installing is slow, so the next batch is built
    /// meanwhile.
    fn replace_tables(
        &self,
        maps: &Maps,
        recipes: &[TableRequest<'_>],
        known: &HistoryInputs<'_>,
        placed: &mut Vec<(u32, Arc<TableSpec>)>,
    ) -> Result<(), SyncError> {
        thread::scope(|scope| {
            let mut under_way: Option<ScopedJoinHandle<'_, _>> = None;
            let mut parts = recipes.chunks(BATCH_SIZE).peekable();
            while let Some(some) = parts.next() {
                let filled = self.fill_all(maps, some, known);
                if let Some(before) = under_way.take() {
                    placed.extend(join_thread(before)?);
                }
                let filled = filled?;
                if parts.peek().is_some() {
                    under_way = Some(scope.spawn(|| self.install_tables(maps, filled)));
                } else {
                    placed.extend(self.install_tables(maps, filled)?);
                }
                (self.progress)();
            }
            Ok(())
        })
    }

    /// Installs tables in the outer maps.
    fn install_tables(
        &self,
        maps: &Maps,
        filled: Vec<Filled>,
    ) -> Result<Vec<(u32, Arc<TableSpec>)>, SyncError> {
        for usual in [true, false] {
            let (map, name) = outer(maps, usual);
            let tables = filled.iter().filter(|it| it.recipe.size.is_usual() == usual);
            let (ids, fds): (Vec<u32>, Vec<u32>) = tables.filter_map(Filled::own_map).unzip();
            sys::update_batch(map, name, &ids, &fds)?;
        }
        let successors =
            filled.iter().filter(|it| matches!(it.storage, Storage::Map { succeeds: true, .. }));
        successors.for_each(|it| self.table_pins.replace(it.id));
        let tables: Vec<_> = filled.iter().map(|it| (it.id, it.pooled())).collect();
        self.pool.write().unwrap_or_else(PoisonError::into_inner).set(
            maps,
            &self.table_pins,
            &tables,
        )?;
        Ok(filled.into_iter().map(|it| (it.id, it.recipe)).collect())
    }

    /// Builds replacements for outdated tables. Large batches use all CPUs, because clients wait for them at startup.
    fn fill_all(
        &self,
        maps: &Maps,
        recipes: &[TableRequest<'_>],
        known: &HistoryInputs<'_>,
    ) -> Result<Vec<Filled>, SyncError> {
        let fill = |some: &[TableRequest<'_>]| -> Result<Vec<Filled>, SyncError> {
            let filled = some.iter().map(|request| self.fill(maps, request, known));
            filled.filter_map(Result::transpose).collect()
        };
        if recipes.len() <= MIN_TABLES_PER_THREAD {
            return fill(recipes);
        }
        let processors = available_parallelism().map_or(1, usize::from);
        thread::scope(|scope| {
            let each = recipes.len().div_ceil(processors).max(MIN_TABLES_PER_THREAD);
            let parts = recipes.chunks(each);
            let parts: Vec<_> = parts.map(|some| scope.spawn(move || fill(some))).collect();
            let mut filled = Vec::with_capacity(recipes.len());
            for part in parts {
                filled.extend(join_thread(part)?);
            }
            Ok(filled)
        })
    }

    /// Builds a frontend's new table; `None` if the current one is up to date.
    fn fill(
        &self,
        maps: &Maps,
        &TableRequest { port, id, recipe }: &TableRequest<'_>,
        inputs: &HistoryInputs<'_>,
    ) -> Result<Option<Filled>, SyncError> {
        let rehashed = inputs.rehashed.get(&port);
        let same = rehashed.is_none() && self.recipes.get(&id) == Some(recipe);
        if same && inputs.all_kept {
            return Ok(None);
        }

        let udp_hosts =
            self.session_hosts(inputs.desired, &port, recipe, &inputs.absent.unattended);
        let kept = |node: u16| {
            let node = u32::from(node);
            inputs.kept.contains(&node)
                && !inputs.absent.is_lost(&port, node)
                && udp_hosts.as_ref().is_none_or(|hosts| hosts.contains(&node))
        };
        let before = match rehashed {
            Some(&(old_id, old_size)) => self
                .read_previous_table(maps, old_id, old_size)?
                .map(|old| old.rehashed(recipe.size.slots(), |node| self.is_hop(node.into()))),
            None => self.read_previous_table(maps, id, recipe.size)?,
        };
        if same && before.as_ref().is_none_or(|before| !before.references_removed_host(kept)) {
            return Ok(None);
        }

        let has_returned = before.is_none() && self.removed_ports.was_deleted(&port);
        let mut new = recipe.table();
        let standbys = recipe.without_this_host().map(|others| others.table().nodes);
        let mut before =
            before.unwrap_or_else(|| PreviousTable::of(standbys.as_ref().unwrap_or(&new.nodes)));
        if let Some(standbys) = &standbys {
            before.add_standbys(&new.nodes, standbys);
        }
        if has_returned || self.adoption.ports.contains(&port) {
            before.add_this_host();
        }
        if let Some(slots) = inputs.inherited_slots.get(&id) {
            before.add_this_host_to(slots);
        }

        // Peers notice an absent agent at different times, and one that still forwards starts sessions on any host.
        // An inherited table has missed the changes of that time.
        if let Some(hosts) = &udp_hosts
            && (!hosts.is_disjoint(&inputs.absent.unattended) || self.leftover_tables.contains(&id))
        {
            before.add_hosts(&new.nodes, hosts);
        }
        let pasts = before.carry_over(&mut new, kept, |node| self.is_hop(node.into()));

        // A table resets nothing just after a change, but these clients have waited long enough.
        let changed_at =
            if same && inputs.absent.lost.contains_key(&port) { 0 } else { clock::seconds() };
        let filled = |storage| Ok(Some(Filled { id, recipe: Arc::clone(recipe), storage }));
        if id >= FIRST_POOLED_ID
            && let Some(table) = PooledTable::new(&new.slots, &new.locals, &pasts, changed_at)
        {
            return filled(Storage::Pooled(Box::new(table)));
        }
        let lines = new.lines(&pasts, changed_at);
        // Default-size tables have a fixed length, and their unused lines stay empty.
        let (entries, length) = match recipe.size.is_usual() {
            true => (DEFAULT_TABLE_LINES, Length::One),
            false => (lines.len() as u32, Length::Any),
        };
        let table = self.pattern.create(entries, length)?;
        let keys: Vec<u32> = (0..lines.len() as u32).collect();
        sys::update_batch::<u32, Line>(table.as_fd(), "a table", &keys, &lines)?;
        let is_first = !self.recipes.contains_key(&id) && !self.leftover_tables.contains(&id);
        let succeeds = self.table_pins.prepare(id, table.as_fd(), is_first);
        filled(Storage::Map { table, succeeds })
    }

    /// Appends the table inputs of all unchanged frontends.
    fn add_unchanged(&self, recipes: &mut Vec<(TransportAddr, Arc<TableSpec>)>) {
        let changed: BTreeSet<TransportAddr> = recipes.iter().map(|(port, _)| *port).collect();
        let others = self.ports.iter().filter(|(port, _)| !changed.contains(port));
        let known =
            others.filter_map(|(port, it)| Some((*port, Arc::clone(self.recipes.get(&it.id)?))));
        recipes.extend(known);
    }

    /// Reads the frontend's current table from the kernel.
    fn read_previous_table(
        &self,
        maps: &Maps,
        id: u32,
        size: TableSize,
    ) -> Result<Option<PreviousTable>, SyncError> {
        if !self.recipes.contains_key(&id) && !self.leftover_tables.contains(&id) {
            return Ok(None);
        }
        let node_of = |slot: Slot| self.far_nodes.node_of(slot);
        if let Some(table) =
            self.pool.read().unwrap_or_else(PoisonError::into_inner).get(maps, id)?
        {
            return Ok(Some(PreviousTable::pooled(&table, size.slots(), node_of)));
        }
        let (map, name) = outer(maps, size.is_usual());
        let Some(number) = sys::inner_id(map, name, id)? else {
            return Ok(None);
        };
        let opened = self.table_pins.get(id, number).map_or_else(|| sys::map_by_id(number), Ok);
        let Ok(table) = opened else {
            // An unpinned table needs `CAP_SYS_ADMIN` to open. Recompute its slots, without their histories.
            return Ok(self
                .recipes
                .get(&id)
                .map(|recipe| PreviousTable::of(&recipe.table().nodes)));
        };
        let mut lines = Vec::new();
        sys::read_batches(table.as_fd(), "a table", |_: &[u32], some: &[Words]| {
            lines.extend_from_slice(some);
        })?;
        Ok(PreviousTable::read(&lines, size.slots(), node_of))
    }

    pub(super) fn switch_frontends(
        &mut self,
        maps: &mut Maps,
        Delta { changed, gone, .. }: &Delta,
    ) -> Result<usize, SyncError> {
        let (mut keys, mut values, mut old) = (Vec::new(), Vec::new(), Vec::new());
        for (port, frontend) in changed {
            let id = self.frontends.get_or_take(&(*port, frontend.size), "frontends")?;
            let affinity = frontend.affinity == Affinity::ClientIp;
            // The service proxy may have connections that were never recorded here, or were evicted.
            let is_shared = frontend.host_address || frontend.delegated.is_some();
            let leaves_pods =
                !self.options.redirects_pods && self.removed_ports.is_service_port(port);
            let has_spare = port.2 == Protocol::Tcp
                && frontend.delegated.is_none()
                && !frontend.all_down
                && self.recipes.get(&id).is_some_and(|recipe| recipe.has_spare_backend());

            let flags = if affinity { CLIENT_AFFINITY } else { 0 }
                | if has_spare { HAS_SPARE_BACKEND } else { 0 }
                | if is_shared { HOST_ADDRESS } else { 0 }
                | if frontend.from_node { FROM_NODE } else { 0 }
                | if frontend.sources.is_some() { RESTRICTED } else { 0 }
                | if leaves_pods { PROXY_SERVES_PODS } else { 0 }
                | if frontend.silent { SILENT } else { 0 };
            let (seed, slots) = (frontend.seed, frontend.size.slots());
            let interval = frontend.rate_limit.map_or(0, rate::interval);
            let value = Frontend { seed, id, slots, flags, interval };
            let before = self.ports.get(port).copied();
            if before == Some(value) {
                continue;
            }
            if before.is_none_or(|before| before.id != id) && self.frontends.take_reused(id) {
                counters::clear(&mut maps.frontend_stats, id);
            }
            keys.push(key(port));
            values.push(value);
            old.extend(before.and_then(|before| {
                let size = TableSize::from_slots(before.slots)?;
                (before.id != id).then_some((*port, size))
            }));
        }
        sys::update_batch(maps.frontends_fd.as_fd(), "FRONTENDS", &keys, &values)?;
        for (key, value) in keys.iter().zip(&values) {
            self.ports.insert(port(key), *value);
        }
        for port in gone {
            ignore_missing(maps.frontends.remove(&key(port))).map_err(map_error("FRONTENDS"))?;
            self.partial.remove(port);
            self.removed_ports.note_deleted(*port);
            let size = self.ports.remove(port).map(|it| it.slots);
            old.extend(size.and_then(TableSize::from_slots).map(|size| (*port, size)));
        }
        self.update_cache(maps, &keys, gone)?;
        for identity in old {
            if let Some(id) = self.frontends.release(&identity) {
                self.recipes.remove(&id);
                self.leftover_tables.remove(&id);
                // The outer map keeps the old table until the id is reused, because each removal waits for an RCU
                // grace period.
            }
        }
        Ok(keys.len() + gone.len())
    }

    pub(super) fn update_cache(
        &mut self,
        maps: &Maps,
        changed: &[FrontendKey],
        gone: &[TransportAddr],
    ) -> Result<(), SyncError> {
        let changed: Vec<_> = if self.places.are_unknown() {
            self.ports.iter().map(|(port, it)| (key(port), *it)).collect()
        } else {
            changed.iter().filter_map(|key| Some((*key, *self.ports.get(&port(key))?))).collect()
        };
        let gone: Vec<_> = gone.iter().map(key).collect();
        Ok(self.places.update(maps, &changed, &gone)?)
    }
}

fn join_thread<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| resume_unwind(panic))
}

/// The outer map for default-size tables if `usual`, otherwise that for other sizes.
fn outer(maps: &Maps, usual: bool) -> Outer<'_> {
    let (map, name) =
        if usual { (&maps.tables, "TABLES") } else { (&maps.tables_sized, "TABLES_SIZED") };
    (map.fd().as_fd(), name)
}

pub(crate) fn key((address, port, protocol): &TransportAddr) -> FrontendKey {
    FrontendKey { address: (*address).into(), port: *port, protocol: *protocol as u16, pad: 0 }
}

pub(super) fn port(key: &FrontendKey) -> TransportAddr {
    (key.address.to_ip(), key.port, protocol_of(key.protocol))
}

pub(super) fn protocol_of(number: u16) -> Protocol {
    match number {
        number if number == Protocol::Udp as u16 => Protocol::Udp,
        number if number == Protocol::Sctp as u16 => Protocol::Sctp,
        _ => Protocol::Tcp,
    }
}
