//! Writes the Maglev tables (`POOL`, `TABLES`, `TABLES_SIZED`), `FRONTENDS` and the frontend cache.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::panic::resume_unwind;
use std::sync::{Arc, PoisonError};
use std::thread::{self, ScopedJoinHandle, available_parallelism};

use kube_vip_common::frontend::{
    AWAITS_BACKEND, Affinity, CLIENT_AFFINITY, FROM_NODE, Frontend, FrontendKey, HAS_SPARE_BACKEND,
    HOST_ADDRESS, PROXY_CAN_SERVE, PROXY_SERVES_PODS, Protocol, RESTRICTED, RETIRED, SILENT,
    THROUGH_NETFILTER,
};
use kube_vip_common::node::THIS_NODE;
use kube_vip_common::pool::PooledTable;
use kube_vip_common::rate;
use kube_vip_common::table::{DEFAULT_TABLE_LINES, Line, Slot, TableSize};

use super::absent_nodes::AbsentNodes;
use super::delta::Delta;
use super::inherited_flows::{UsedSlots, used_slots};
use super::{MapSync, SyncError, flag_if, ignore_missing, map_error};
use crate::config::{NatSource, TransportAddr};
use crate::drivers::dataplane::ebpf::history::{PreviousTable, Words};
use crate::drivers::dataplane::ebpf::maps::Maps;
use crate::drivers::dataplane::ebpf::sys::{self, Length};
use crate::drivers::dataplane::ebpf::tables::TableSpec;
use crate::drivers::dataplane::ebpf::{clock, counters};
use crate::plan::{self, DataPlane};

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
    spec: &'a Arc<TableSpec>,
}

/// A table that is not installed yet.
struct BuiltTable {
    /// The frontend id.
    id: u32,
    spec: Arc<TableSpec>,
    storage: Storage,
}

enum Storage {
    Pooled(Box<PooledTable>),
    Map {
        table: OwnedFd,
        /// The table has a temporary pin, which must replace the old one after installation.
        has_temporary_pin: bool,
    },
}

impl BuiltTable {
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
    /// See [`plan::OpenFlows::ahead`].
    ahead: &'a BTreeSet<u32>,
    /// The existing histories lack one of those hosts.
    has_new_host_ahead: bool,
    /// The frontends whose flows get other slots, with the id and size of their present table.
    rehashed: BTreeMap<TransportAddr, (u32, TableSize)>,
    inherited_slots: UsedSlots,
}

impl MapSync {
    /// Builds and installs new tables. Each inherits the slot histories of its predecessor, without the hosts outside
    /// `kept`. Returns the number of installed tables.
    pub(super) fn swap_tables(
        &mut self,
        maps: &Maps,
        desired: &DataPlane,
        delta: &Delta,
        mut specs: Vec<(TransportAddr, Arc<TableSpec>)>,
        kept: &BTreeSet<u32>,
    ) -> Result<usize, SyncError> {
        let absent = AbsentNodes::new(&self.open_flows, &self.nodes);
        absent.remove_lost_strays(&maps.flow_tables)?;

        let inherited_slots = if self.leftover_tables.is_empty() {
            UsedSlots::new()
        } else {
            used_slots(&maps.flow_tables, &self.ports)?
        };
        let ahead: BTreeSet<u32> =
            self.open_flows.ahead.iter().filter_map(|name| self.nodes.get(name)).collect();
        let all_kept = self.history_hosts.is_subset(kept)
            && absent == self.absent_nodes
            && self.hosts_ahead.is_subset(&ahead);
        let inputs = HistoryInputs {
            desired,
            kept,
            absent: &absent,
            all_kept,
            ahead: &ahead,
            has_new_host_ahead: !ahead.is_subset(&self.hosts_ahead),
            rehashed: self.rehashed(delta),
            inherited_slots,
        };

        // A host must leave or join the histories, which may affect unchanged frontends too.
        if !inputs.all_kept || inputs.has_new_host_ahead {
            self.add_unchanged(&mut specs);
        }
        // Until all tables are replaced, histories may name both the old and the new hosts.
        self.history_hosts.extend(kept);

        let count = self.rebuild_tables(maps, &specs, &inputs)?;
        self.history_hosts.clone_from(kept);
        self.absent_nodes = absent;
        self.hosts_ahead = ahead;
        Ok(count)
    }

    /// Replaces the outdated tables among `specs`, and returns their number.
    fn rebuild_tables(
        &mut self,
        maps: &Maps,
        specs: &[(TransportAddr, Arc<TableSpec>)],
        inputs: &HistoryInputs<'_>,
    ) -> Result<usize, SyncError> {
        let mut requests = Vec::with_capacity(specs.len());
        for (port, spec) in specs {
            let id = self.frontends.get_or_take(&(*port, spec.size), "frontends")?;
            requests.push(TableRequest { port: *port, id, spec });
        }

        let mut installed = Vec::new();
        let result = self.replace_tables(maps, &requests, inputs, &mut installed);
        // Record the installed tables even if a later batch has failed.
        let count = installed.len();
        for (id, spec) in installed {
            self.leftover_tables.remove(&id);
            self.specs.insert(id, spec);
        }
        result.map(|()| count)
    }

    /// The frontends whose table size or hash has changed, each with the id and size of its present table.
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

    /// Builds and installs tables, and appends them to `installed`. Installing is slow, so the next batch is built
    /// meanwhile.
    fn replace_tables(
        &self,
        maps: &Maps,
        requests: &[TableRequest<'_>],
        inputs: &HistoryInputs<'_>,
        installed: &mut Vec<(u32, Arc<TableSpec>)>,
    ) -> Result<(), SyncError> {
        thread::scope(|scope| {
            let mut installer: Option<ScopedJoinHandle<'_, _>> = None;
            let mut batches = requests.chunks(BATCH_SIZE).peekable();
            while let Some(batch) = batches.next() {
                let built = self.build_tables_in_parallel(maps, batch, inputs);
                // Record the previous batch even if building this one has failed.
                if let Some(previous) = installer.take() {
                    installed.extend(join_thread(previous)?);
                }

                let built = built?;
                if batches.peek().is_some() {
                    installer = Some(scope.spawn(|| self.install_tables(maps, built)));
                } else {
                    installed.extend(self.install_tables(maps, built)?);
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
        built: Vec<BuiltTable>,
    ) -> Result<Vec<(u32, Arc<TableSpec>)>, SyncError> {
        for is_default_size in [true, false] {
            let mut ids = Vec::new();
            let mut fds = Vec::new();
            for BuiltTable { id, spec, storage } in &built {
                if spec.size.is_usual() == is_default_size
                    && let Storage::Map { table, .. } = storage
                {
                    ids.push(*id);
                    fds.push(sys::fd_number(table.as_fd()));
                }
            }
            let (map, name) = outer_map(maps, is_default_size);
            sys::update_batch(map, name, &ids, &fds)?;
        }

        for table in &built {
            if matches!(table.storage, Storage::Map { has_temporary_pin: true, .. }) {
                self.table_pins.replace(table.id);
            }
        }

        let pooled: Vec<_> = built.iter().map(|table| (table.id, table.pooled())).collect();
        let mut pool = self.pool.write().unwrap_or_else(PoisonError::into_inner);
        pool.set(maps, &self.table_pins, &pooled)?;
        drop(pool);

        Ok(built.into_iter().map(|table| (table.id, table.spec)).collect())
    }

    /// Builds replacements for outdated tables. Large batches use all CPUs, because clients wait for them at startup.
    fn build_tables_in_parallel(
        &self,
        maps: &Maps,
        requests: &[TableRequest<'_>],
        inputs: &HistoryInputs<'_>,
    ) -> Result<Vec<BuiltTable>, SyncError> {
        if requests.len() <= MIN_TABLES_PER_THREAD {
            return self.build_tables(maps, requests, inputs);
        }

        let processors = available_parallelism().map_or(1, usize::from);
        let per_thread = requests.len().div_ceil(processors).max(MIN_TABLES_PER_THREAD);
        thread::scope(|scope| {
            let mut threads = Vec::new();
            for chunk in requests.chunks(per_thread) {
                threads.push(scope.spawn(move || self.build_tables(maps, chunk, inputs)));
            }

            let mut tables = Vec::with_capacity(requests.len());
            for thread in threads {
                tables.extend(join_thread(thread)?);
            }
            Ok(tables)
        })
    }

    fn build_tables(
        &self,
        maps: &Maps,
        requests: &[TableRequest<'_>],
        inputs: &HistoryInputs<'_>,
    ) -> Result<Vec<BuiltTable>, SyncError> {
        let mut tables = Vec::new();
        for request in requests {
            if let Some(table) = self.build_table(maps, request, inputs)? {
                tables.push(table);
            }
        }
        Ok(tables)
    }

    /// Builds a frontend's new table; `None` if the current one is up to date.
    fn build_table(
        &self,
        maps: &Maps,
        request: &TableRequest<'_>,
        inputs: &HistoryInputs<'_>,
    ) -> Result<Option<BuiltTable>, SyncError> {
        let TableRequest { port, id, spec } = *request;
        let is_unchanged = self.is_table_unchanged(request, inputs);
        if is_unchanged && inputs.all_kept {
            return Ok(None);
        }

        let udp_hosts = self.udp_hosts(request, inputs);
        let is_kept = |node: u16| {
            let node = u32::from(node);
            inputs.kept.contains(&node)
                && !inputs.absent.is_lost(&port, node)
                && udp_hosts.as_ref().is_none_or(|hosts| hosts.contains(&node))
        };
        let previous = self.read_history(maps, request, inputs)?;
        // An unchanged table is rebuilt only to remove a host from its histories.
        if is_unchanged {
            let must_remove_host =
                previous.as_ref().is_some_and(|old| old.references_removed_host(is_kept));
            if !must_remove_host {
                return Ok(None);
            }
        }

        let mut table = spec.table();
        let history =
            self.complete_history(previous, &table.nodes, request, inputs, udp_hosts.as_ref());
        let pasts = history.carry_over(&mut table, is_kept, |node| self.is_hop(node.into()));

        // A table resets nothing just after a change, but the clients of a lost host have waited long enough.
        let resets_at_once = is_unchanged && inputs.absent.lost.contains_key(&port);
        let changed_at = if resets_at_once { 0 } else { clock::seconds() };

        let storage = if id >= FIRST_POOLED_ID
            && let Some(pooled) = PooledTable::new(&table.slots, &table.locals, &pasts, changed_at)
        {
            Storage::Pooled(Box::new(pooled))
        } else {
            self.create_table_map(id, spec.size, &table.lines(&pasts, changed_at))?
        };
        Ok(Some(BuiltTable { id, spec: Arc::clone(spec), storage }))
    }

    /// Whether the installed table is the requested one, apart from hosts that must leave its histories.
    fn is_table_unchanged(&self, request: &TableRequest<'_>, inputs: &HistoryInputs<'_>) -> bool {
        let lacks_host_ahead =
            inputs.has_new_host_ahead && self.searches_hosts_ahead(request, inputs);
        !lacks_host_ahead
            && !inputs.rehashed.contains_key(&request.port)
            && self.specs.get(&request.id) == Some(request.spec)
    }

    /// The [hosts that may have sessions](Self::session_hosts), with those whose Pods this host has missed.
    fn udp_hosts(
        &self,
        request: &TableRequest<'_>,
        inputs: &HistoryInputs<'_>,
    ) -> Option<BTreeSet<u32>> {
        let unattended = &inputs.absent.unattended;
        let mut hosts =
            self.session_hosts(inputs.desired, &request.port, request.spec, unattended)?;
        if self.searches_hosts_ahead(request, inputs) {
            hosts.extend(inputs.ahead);
        }
        Some(hosts)
    }

    /// Whether this host would itself take a port's flows from the Pods that it has missed. It forwards the packets of
    /// other hosts' slots anyway.
    fn searches_hosts_ahead(&self, request: &TableRequest<'_>, inputs: &HistoryInputs<'_>) -> bool {
        let TableRequest { port, spec, .. } = *request;
        let frontend = inputs.desired.frontends.get(&port);

        self.service_ports.contains_key(&port)
            && frontend.is_some_and(|frontend| frontend.delegated.is_none())
            && spec.entries().any(|entry| entry.node == THIS_NODE)
    }

    /// Reads the slot histories that a new table inherits.
    fn read_history(
        &self,
        maps: &Maps,
        request: &TableRequest<'_>,
        inputs: &HistoryInputs<'_>,
    ) -> Result<Option<PreviousTable>, SyncError> {
        let size = request.spec.size;
        let Some(&(old_id, old_size)) = inputs.rehashed.get(&request.port) else {
            return self.read_previous_table(maps, request.id, size);
        };

        let Some(old) = self.read_previous_table(maps, old_id, old_size)? else { return Ok(None) };
        Ok(Some(old.rehashed(size.slots(), |node| self.is_hop(node.into()))))
    }

    /// Adds the hosts that may have flows although `previous` does not name them. `nodes` are those of the new slots.
    fn complete_history(
        &self,
        previous: Option<PreviousTable>,
        nodes: &[u16],
        request: &TableRequest<'_>,
        inputs: &HistoryInputs<'_>,
        udp_hosts: Option<&BTreeSet<u32>>,
    ) -> PreviousTable {
        let TableRequest { port, id, spec } = *request;
        let is_recreated = previous.is_none() && self.deleted_ports.contains(&port);
        // The node that each slot has for peers that do not count on this host.
        let standbys = spec.without_this_host().map(|others| others.nodes());
        let initial_nodes = standbys.as_deref().unwrap_or(nodes);
        let mut history = previous.unwrap_or_else(|| PreviousTable::of(initial_nodes));

        if let Some(standbys) = &standbys {
            history.add_standbys(nodes, standbys);
        }
        if !inputs.ahead.is_empty() && self.searches_hosts_ahead(request, inputs) {
            history.add_hosts(nodes, inputs.ahead);
        }
        let has_proxy_connections = self.adoption.ports.contains(&port);
        if is_recreated || has_proxy_connections {
            history.add_this_host();
        }
        if let Some(slots) = inputs.inherited_slots.get(&id) {
            history.add_this_host_to(slots);
        }

        // Peers notice an absent agent at different times, and one that still forwards starts sessions on any host.
        // An inherited table has missed the changes of that time.
        if let Some(hosts) = udp_hosts {
            let has_absent_agent = !hosts.is_disjoint(&inputs.absent.unattended);
            let is_inherited = self.leftover_tables.contains(&id);
            if has_absent_agent || is_inherited {
                history.add_hosts(nodes, hosts);
            }
        }
        history
    }

    /// Creates, fills and pins the map for the table of frontend `id`.
    fn create_table_map(
        &self,
        id: u32,
        size: TableSize,
        lines: &[Line],
    ) -> Result<Storage, SyncError> {
        // Default-size tables have a fixed length, and their unused lines stay empty.
        let table = if size.is_usual() {
            self.table_template.create(DEFAULT_TABLE_LINES, Length::One)?
        } else {
            self.table_template.create(lines.len() as u32, Length::Any)?
        };

        let keys: Vec<u32> = (0..lines.len() as u32).collect();
        sys::update_batch(table.as_fd(), "a table", &keys, lines)?;

        let is_first = !self.has_table(id);
        let has_temporary_pin = self.table_pins.prepare(id, table.as_fd(), is_first);
        Ok(Storage::Map { table, has_temporary_pin })
    }

    /// Whether this agent or an earlier one has installed a table for a frontend id.
    fn has_table(&self, id: u32) -> bool {
        self.specs.contains_key(&id) || self.leftover_tables.contains(&id)
    }

    /// Appends the table inputs of all unchanged frontends.
    fn add_unchanged(&self, specs: &mut Vec<(TransportAddr, Arc<TableSpec>)>) {
        let changed: BTreeSet<TransportAddr> = specs.iter().map(|(port, _)| *port).collect();
        for (port, frontend) in &self.ports {
            if !changed.contains(port)
                && let Some(spec) = self.specs.get(&frontend.id)
            {
                specs.push((*port, Arc::clone(spec)));
            }
        }
    }

    /// Reads the frontend's current table from the kernel.
    fn read_previous_table(
        &self,
        maps: &Maps,
        id: u32,
        size: TableSize,
    ) -> Result<Option<PreviousTable>, SyncError> {
        if !self.has_table(id) {
            return Ok(None);
        }

        let node_of = |slot: Slot| self.far_nodes.node_of(slot);
        if let Some(table) =
            self.pool.read().unwrap_or_else(PoisonError::into_inner).get(maps, id)?
        {
            return Ok(Some(PreviousTable::pooled(&table, size.slots(), node_of)));
        }

        let (map, name) = outer_map(maps, size.is_usual());
        let Some(map_id) = sys::inner_id(map, name, id)? else {
            return Ok(None);
        };
        let pinned = self.table_pins.get(id, map_id);
        let Some(table) = pinned.or_else(|| sys::map_by_id(map_id).ok()) else {
            // An unpinned table needs `CAP_SYS_ADMIN` to open. Recompute its slots, without their histories.
            let spec = self.specs.get(&id);
            return Ok(spec.map(|spec| PreviousTable::of(&spec.nodes())));
        };

        let mut lines = Vec::new();
        sys::read_batches(table.as_fd(), "a table", |_: &[u32], batch: &[Words]| {
            lines.extend_from_slice(batch);
        })?;
        Ok(PreviousTable::read(&lines, size.slots(), node_of))
    }

    /// Switches frontends to netfilter ahead of their tables, whose new backends would otherwise skip the firewall.
    pub(super) fn leave_fast_path(
        &mut self,
        maps: &mut Maps,
        delta: &Delta,
    ) -> Result<(), SyncError> {
        let mut keys = Vec::new();
        let mut values = Vec::new();
        for (port, _) in &delta.changed {
            if let Some(old) = self.ports.get(port)
                && old.flags & THROUGH_NETFILTER == 0
                && self.uses_netfilter(port)
            {
                keys.push(key(port));
                values.push(Frontend { flags: old.flags | THROUGH_NETFILTER, ..*old });
            }
        }
        if keys.is_empty() {
            return Ok(());
        }

        sys::update_batch(maps.frontends_fd.as_fd(), "FRONTENDS", &keys, &values)?;
        self.ports.extend(keys.iter().map(port).zip(values));
        self.update_cache(maps, &keys, &[])
    }

    /// Updates `FRONTENDS` and its cache. Returns the number of changed entries.
    pub(super) fn switch_frontends(
        &mut self,
        maps: &mut Maps,
        Delta { changed, gone, .. }: &Delta,
    ) -> Result<usize, SyncError> {
        let mut keys = Vec::new();
        let mut values = Vec::new();
        let mut replaced_entries = Vec::new();
        for (port, frontend) in changed {
            let id = self.frontends.get_or_take(&(*port, frontend.size), "frontends")?;
            let value = self.frontend_entry(port, frontend, id);
            let previous = self.ports.get(port).copied();
            if previous == Some(value) {
                continue;
            }

            let has_new_id = previous.is_none_or(|previous| previous.id != id);
            if has_new_id && self.frontends.take_reused(id) {
                counters::clear(&mut maps.frontend_stats, id);
            }
            if has_new_id && let Some(previous) = previous {
                replaced_entries.push((*port, previous));
            }
            keys.push(key(port));
            values.push(value);
        }

        sys::update_batch(maps.frontends_fd.as_fd(), "FRONTENDS", &keys, &values)?;
        for (key, value) in keys.iter().zip(&values) {
            self.ports.insert(port(key), *value);
        }

        for port in gone {
            ignore_missing(maps.frontends.remove(&key(port))).map_err(map_error("FRONTENDS"))?;
            self.incomplete_frontends.remove(port);
            self.deleted_ports.insert(*port);
            replaced_entries.extend(self.ports.remove_entry(port));
        }

        self.update_cache(maps, &keys, gone)?;
        for (port, entry) in replaced_entries {
            self.release_frontend_id(port, &entry);
        }
        Ok(keys.len() + gone.len())
    }

    /// A frontend's value in `FRONTENDS`. Its table must be installed.
    fn frontend_entry(&self, port: &TransportAddr, frontend: &plan::Frontend, id: u32) -> Frontend {
        // The service proxy may have connections that were never recorded here, or were evicted.
        let is_shared_with_host = frontend.host_address || frontend.delegated.is_some();
        let is_service = self.service_ports.contains_key(port);
        let proxy_serves_pods = is_service && !self.options.redirects_pods;
        let has_affinity = frontend.affinity == Affinity::ClientIp;

        let spec = self.specs.get(&id);
        let may_switch_backend = matches!(port, (_, _, Protocol::Tcp))
            && frontend.delegated.is_none()
            && !frontend.all_down
            && !(is_service && has_affinity);
        let has_spare_backend =
            may_switch_backend && spec.is_some_and(|spec| spec.has_spare_backend());
        let is_empty = spec.is_none_or(|spec| spec.entries().all(|entry| entry.weight == 0));

        let flags = flag_if(CLIENT_AFFINITY, has_affinity)
            | flag_if(AWAITS_BACKEND, is_empty && frontend.awaits_backend())
            | flag_if(HAS_SPARE_BACKEND, has_spare_backend)
            | flag_if(HOST_ADDRESS, is_shared_with_host)
            | flag_if(FROM_NODE, frontend.from_node)
            | flag_if(RESTRICTED, frontend.sources.is_some())
            | flag_if(PROXY_SERVES_PODS, proxy_serves_pods)
            | flag_if(PROXY_CAN_SERVE, self.proxy_can_serve(port))
            | flag_if(THROUGH_NETFILTER, self.uses_netfilter(port))
            | flag_if(RETIRED, self.retained.retired_ports.contains(port))
            | flag_if(SILENT, frontend.silent);

        Frontend {
            seed: frontend.seed,
            id,
            slots: frontend.size.slots(),
            flags,
            interval: frontend.rate_limit.map_or(0, rate::interval),
        }
    }

    /// Whether the port belongs to a Service with policy Cluster.
    pub(super) fn proxy_can_serve(&self, port: &TransportAddr) -> bool {
        let service_port = self.service_ports.get(port);
        service_port.is_some_and(|balancer| balancer.nat_source != NatSource::Nobody)
    }

    /// The outer map keeps the old table until the id is reused, because each removal waits for an RCU grace period.
    fn release_frontend_id(&mut self, port: TransportAddr, entry: &Frontend) {
        if let Some(size) = TableSize::from_slots(entry.slots)
            && let Some(id) = self.frontends.release(&(port, size))
        {
            self.specs.remove(&id);
            self.leftover_tables.remove(&id);
        }
    }

    /// Updates the frontend cache for these changes, or for all frontends if its contents are unknown.
    pub(super) fn update_cache(
        &mut self,
        maps: &Maps,
        changed: &[FrontendKey],
        gone: &[TransportAddr],
    ) -> Result<(), SyncError> {
        let mut entries = Vec::new();
        if self.frontend_cache.are_unknown() {
            entries.extend(self.ports.iter().map(|(port, frontend)| (key(port), *frontend)));
        } else {
            for key in changed {
                if let Some(frontend) = self.ports.get(&port(key)) {
                    entries.push((*key, *frontend));
                }
            }
        }

        let gone: Vec<_> = gone.iter().map(key).collect();
        Ok(self.frontend_cache.update(maps, &entries, &gone)?)
    }
}

fn join_thread<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| resume_unwind(panic))
}

fn outer_map(maps: &Maps, is_default_size: bool) -> Outer<'_> {
    if is_default_size {
        (maps.tables.fd().as_fd(), "TABLES")
    } else {
        (maps.tables_sized.fd().as_fd(), "TABLES_SIZED")
    }
}

pub(crate) fn key((address, port, protocol): &TransportAddr) -> FrontendKey {
    FrontendKey { address: (*address).into(), port: *port, protocol: *protocol as u16, pad: 0 }
}

pub(crate) fn port(key: &FrontendKey) -> TransportAddr {
    (key.address.to_ip(), key.port, protocol_of(key.protocol))
}

pub(super) fn protocol_of(number: u16) -> Protocol {
    match number {
        number if number == Protocol::Udp as u16 => Protocol::Udp,
        number if number == Protocol::Sctp as u16 => Protocol::Sctp,
        _ => Protocol::Tcp,
    }
}
