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
use kube_vip_common::history::Past;
use kube_vip_common::node::THIS_NODE;
use kube_vip_common::pool::PooledTable;
use kube_vip_common::rate;
use kube_vip_common::table::{DEFAULT_TABLE_LINES, Line, Slot, TableSize};

use super::absent_nodes::AbsentNodes;
use super::delta::Delta;
use super::hosts_ahead::HostsAhead;
use super::inherited_flows::{UsedSlots, used_slots};
use super::{MapSync, SyncError, flag_if, ignore_missing, map_error};
use crate::config::{NatSource, TransportAddr};
use crate::drivers::dataplane::ebpf::history::{PreviousTable, Words};
use crate::drivers::dataplane::ebpf::maps::Maps;
use crate::drivers::dataplane::ebpf::sys::{self, Length};
use crate::drivers::dataplane::ebpf::tables::{Table, TableSpec};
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

/// One of the two arrays of maps that hold the Maglev tables which have a map of their own.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OuterMap {
    DefaultSize,
    OtherSizes,
}

impl OuterMap {
    fn for_size(size: TableSize) -> Self {
        if size.is_usual() { Self::DefaultSize } else { Self::OtherSizes }
    }

    fn fd_and_name(self, maps: &Maps) -> (BorrowedFd<'_>, &'static str) {
        match self {
            Self::DefaultSize => (maps.tables.fd().as_fd(), "TABLES"),
            Self::OtherSizes => (maps.tables_sized.fd().as_fd(), "TABLES_SIZED"),
        }
    }
}

/// Pending writes to `FRONTENDS`.
#[derive(Default)]
struct FrontendUpdates {
    keys: Vec<FrontendKey>,
    values: Vec<Frontend>,
    /// The old entries whose ids become free.
    entries_with_unused_id: Vec<(TransportAddr, Frontend)>,
}

/// The inputs of slot histories, other than the tables.
struct HistoryInputs<'a> {
    desired: &'a DataPlane,
    /// The hosts that may remain in a history.
    running_hosts: &'a BTreeSet<u32>,
    absent: &'a AbsentNodes,
    /// No host has to leave an existing history.
    keeps_all_hosts: bool,
    hosts_ahead: &'a HostsAhead,
    /// The frontends whose flows get other slots, with the id and size of their present table.
    rehashed_frontends: BTreeMap<TransportAddr, (u32, TableSize)>,
    inherited_slots: UsedSlots,
}

impl HistoryInputs<'_> {
    /// Whether the programs should keep searching the host `node` for a frontend's older flows. The host must be
    /// running, and the planner must not have stopped waiting for it (`is_lost`). For UDP, it must also be among the
    /// `udp_hosts`, which may have sessions.
    fn keeps_host(
        &self,
        port: &TransportAddr,
        node: u32,
        udp_hosts: Option<&BTreeSet<u32>>,
    ) -> bool {
        self.running_hosts.contains(&node)
            && !self.absent.is_lost(port, node)
            && udp_hosts.is_none_or(|hosts| hosts.contains(&node))
    }
}

impl MapSync {
    /// Builds and installs new Maglev tables for the frontends in `specs`, and returns their number.
    ///
    /// Each slot has a history, a list of the hosts that it pointed to before, where the programs look for connections
    /// that they do not know. A new table inherits these histories, without the hosts that are not among
    /// `running_hosts`. If a host must leave or join the histories, the tables of all other frontends are checked too.
    pub(super) fn update_tables(
        &mut self,
        maps: &Maps,
        desired: &DataPlane,
        delta: &Delta,
        mut specs: Vec<(TransportAddr, Arc<TableSpec>)>,
        running_hosts: &BTreeSet<u32>,
    ) -> Result<usize, SyncError> {
        // Absent hosts run without an agent, or have been away so long that the planner has stopped waiting ("lost").
        let absent = AbsentNodes::new(&self.open_flows, &self.node_ids);
        absent.remove_flows_on_lost_peers(&maps.flow_tables)?;
        // Peers with a newer view of the cluster ("ahead") may have connections to Pods that this host does not know.
        let hosts_ahead = HostsAhead::new(&self.open_flows, &self.node_ids);

        let has_host_stopped = !self.history_hosts.is_subset(running_hosts);
        let inputs = HistoryInputs {
            desired,
            running_hosts,
            absent: &absent,
            // No host has to leave the histories if none has stopped, and the absent ones are the same.
            keeps_all_hosts: !has_host_stopped && absent == self.absent_nodes,
            hosts_ahead: &hosts_ahead,
            // The frontends whose flows move to other slots, because the table size or the hash changes.
            rehashed_frontends: self.find_rehashed_frontends(delta),
            // The slots that have flows from before this agent's start.
            inherited_slots: self.slots_with_inherited_flows(maps)?,
        };

        let may_affect_all_tables = !inputs.keeps_all_hosts || hosts_ahead != self.hosts_ahead;
        if may_affect_all_tables {
            self.add_unchanged_frontends(&mut specs);
        }

        // Until all tables are replaced, histories may name both the old and the new hosts.
        self.history_hosts.extend(running_hosts);
        let count = self.rebuild_tables(maps, &specs, &inputs)?;

        self.history_hosts.clone_from(running_hosts);
        self.absent_nodes = absent;
        self.hosts_ahead = hosts_ahead;
        Ok(count)
    }

    /// The Maglev slots that have flows on this host, by frontend id. Empty once all tables of a previous agent are
    /// replaced.
    ///
    /// New tables must flag these slots, so that the programs look for a local flow first. The previous agent's tables
    /// might lack those flags, so the slots are computed from the flows themselves.
    fn slots_with_inherited_flows(&self, maps: &Maps) -> Result<UsedSlots, SyncError> {
        if self.inherited_tables.is_empty() {
            return Ok(UsedSlots::new());
        }
        Ok(used_slots(&maps.flow_tables, &self.frontend_entries)?)
    }

    /// Builds and installs a new Maglev table for each frontend in `specs` whose table is outdated, and returns their
    /// number.
    fn rebuild_tables(
        &mut self,
        maps: &Maps,
        specs: &[(TransportAddr, Arc<TableSpec>)],
        inputs: &HistoryInputs<'_>,
    ) -> Result<usize, SyncError> {
        let mut requests = Vec::with_capacity(specs.len());
        for (port, spec) in specs {
            let id = self.frontend_ids.get_or_take(&(*port, spec.size), "frontends")?;
            requests.push(TableRequest { port: *port, id, spec });
        }

        let mut installed = Vec::new();
        let result = self.replace_tables(maps, &requests, inputs, &mut installed);
        // Record the installed tables even if a later batch has failed.
        let count = installed.len();
        for (id, spec) in installed {
            self.inherited_tables.remove(&id);
            self.installed_specs.insert(id, spec);
        }
        result.map(|()| count)
    }

    /// The frontends whose flows hash to other slots after `delta`, because the table size, the seed or the session
    /// affinity changes. Each comes with the id and size of its present Maglev table.
    fn find_rehashed_frontends(&self, delta: &Delta) -> BTreeMap<TransportAddr, (u32, TableSize)> {
        let mut rehashed = BTreeMap::new();
        for (port, new) in &delta.changed {
            let Some(old) = self.frontend_entries.get(port) else { continue };
            let Some(size) = TableSize::from_slots(old.slots) else { continue };

            let had_affinity = old.flags & CLIENT_AFFINITY != 0;
            let has_affinity = new.affinity == Affinity::ClientIp;
            if size != new.size || old.seed != new.seed || had_affinity != has_affinity {
                rehashed.insert(*port, (old.id, size));
            }
        }
        rehashed
    }

    /// Builds and installs the outdated Maglev tables among `requests` in batches, and appends the frontend id and spec
    /// of each to `installed`. Installing is slow, so a thread installs one batch while the next is built.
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
                let is_last_batch = batches.peek().is_none();
                if is_last_batch {
                    installed.extend(self.install_tables(maps, built)?);
                } else {
                    installer = Some(scope.spawn(|| self.install_tables(maps, built)));
                }
                (self.progress)();
            }
            Ok(())
        })
    }

    /// Makes the programs use the `built` Maglev tables, and returns the frontend id and spec of each.
    ///
    /// A table either has a map of its own, which is stored in an outer array of maps, or lives in the shared table
    /// pool.
    fn install_tables(
        &self,
        maps: &Maps,
        built: Vec<BuiltTable>,
    ) -> Result<Vec<(u32, Arc<TableSpec>)>, SyncError> {
        install_table_maps(maps, OuterMap::DefaultSize, &built)?;
        install_table_maps(maps, OuterMap::OtherSizes, &built)?;

        // The new maps are in use, so their pins can replace those of the old ones.
        for table in &built {
            if matches!(table.storage, Storage::Map { has_temporary_pin: true, .. }) {
                self.table_pins.commit_temporary_pin(table.id);
            }
        }

        // The pool also gets the other frontends, as `None`, because their previous table may have been in it.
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

    /// Builds a new Maglev table for each request whose present table is outdated.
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

    /// Builds a frontend's new Maglev table; `None` if the installed one is up to date. Each slot gets a history: the
    /// previous hosts that may still have its connections.
    fn build_table(
        &self,
        maps: &Maps,
        request: &TableRequest<'_>,
        inputs: &HistoryInputs<'_>,
    ) -> Result<Option<BuiltTable>, SyncError> {
        let TableRequest { port, id, spec } = *request;
        // An unchanged table is rebuilt only to remove a host from its histories. First test cheaply whether that is
        // possible at all, before reading the table.
        let is_unchanged = self.is_table_unchanged(request, inputs);
        if is_unchanged && !self.may_remove_host_from_histories(&port, inputs) {
            return Ok(None);
        }

        let udp_hosts = self.udp_hosts(request, inputs);
        let is_kept = |node: u16| inputs.keeps_host(&port, node.into(), udp_hosts.as_ref());
        let previous = self.read_history(maps, request, inputs)?;
        if is_unchanged {
            // This is the exact test.
            let must_remove_host =
                previous.as_ref().is_some_and(|table| table.references_removed_host(is_kept));
            if !must_remove_host {
                return Ok(None);
            }
        }

        // Add the hosts that may have flows although the old table never named them. `carry_over` then derives the new
        // histories, and flags the slots of `table` that have one. It must tell NAT next hops from hosts, because their
        // flows are recorded on this host.
        let mut table = spec.table();
        let completed_previous =
            self.complete_history(previous, &table.nodes, request, inputs, udp_hosts.as_ref());
        let histories =
            completed_previous.carry_over(&mut table, is_kept, |node| self.is_nat_hop(node.into()));

        // For a moment after `changed_at`, the programs drop segments of unknown connections instead of resetting them.
        // If the only change is to remove a host that has been away for too long (`lost`), its clients have waited
        // enough. The time 0 then skips that grace period.
        let skips_grace_period = is_unchanged && inputs.absent.lost.contains_key(&port);
        let changed_at = if skips_grace_period { 0 } else { clock::seconds() };

        let storage = self.create_storage(request, &table, &histories, changed_at)?;
        Ok(Some(BuiltTable { id, spec: Arc::clone(spec), storage }))
    }

    /// Converts a computed Maglev `table` to the form in which it will be installed. `histories` has each slot's
    /// previous hosts, and `changed_at` is the second that is recorded as the time of the change.
    ///
    /// The first frontends get an eBPF map each. Later ones share the table pool, if their table fits its compact form.
    fn create_storage(
        &self,
        request: &TableRequest<'_>,
        table: &Table,
        histories: &[Past],
        changed_at: u32,
    ) -> Result<Storage, SyncError> {
        if request.id >= FIRST_POOLED_ID
            && let Some(pooled) =
                PooledTable::new(&table.slots, &table.locals, histories, changed_at)
        {
            return Ok(Storage::Pooled(Box::new(pooled)));
        }
        self.create_table_map(request.id, request.spec.size, &table.lines(histories, changed_at))
    }

    /// Whether a host may have to leave the slots' lists of previous hosts in a frontend's Maglev table.
    fn may_remove_host_from_histories(
        &self,
        port: &TransportAddr,
        inputs: &HistoryInputs<'_>,
    ) -> bool {
        // `keeps_all_hosts` is false if a host has stopped, or if the set of absent hosts has changed. `hosts_ahead`
        // has the peers that know Pods which this host does not.
        !inputs.keeps_all_hosts || inputs.hosts_ahead.get(port) != self.hosts_ahead.get(port)
    }

    /// Whether the installed Maglev table has the requested backends, size and hash, and no host must be added to its
    /// slots' lists of previous hosts (their histories). Whether a host must be removed from those is not checked here.
    fn is_table_unchanged(&self, request: &TableRequest<'_>, inputs: &HistoryInputs<'_>) -> bool {
        !self.must_add_host_to_histories(request, inputs)
            && !inputs.rehashed_frontends.contains_key(&request.port)
            && self.installed_specs.get(&request.id) == Some(request.spec)
    }

    /// Whether a frontend's table must be rebuilt to name another peer that knows Pods which this host does not. Such a
    /// peer is "ahead", and may have flows to those Pods. The programs find them only if the table's slots list that
    /// peer.
    fn must_add_host_to_histories(
        &self,
        request: &TableRequest<'_>,
        inputs: &HistoryInputs<'_>,
    ) -> bool {
        let port = &request.port;
        let old = &self.hosts_ahead;
        let new = inputs.hosts_ahead;

        // A port that is left to the service proxy is searched only once it has its own list of such peers. All peers
        // in a new list are therefore new to its table.
        let has_new_list =
            new.has_hosts_for_delegated_port(port) && !old.has_hosts_for_delegated_port(port);
        let has_new_host = has_new_list || !new.get(port).is_subset(old.get(port));

        // The search is needless if this host forwards all of the frontend's packets to other hosts anyway.
        has_new_host && self.must_search_hosts_ahead(request, inputs)
    }

    /// The hosts that may have sessions of a UDP frontend; `None` for other protocols.
    fn udp_hosts(
        &self,
        request: &TableRequest<'_>,
        inputs: &HistoryInputs<'_>,
    ) -> Option<BTreeSet<u32>> {
        // Start with this host and those of the backends, even if they run without an agent. This returns `None` for a
        // frontend that is not UDP.
        let hosts_without_agent = &inputs.absent.without_agent;
        let mut hosts =
            self.session_hosts(inputs.desired, &request.port, request.spec, hosts_without_agent)?;

        // Add the peers that know Pods which this host does not. That is needed only if this host could otherwise
        // deliver their sessions' datagrams locally.
        if self.must_search_hosts_ahead(request, inputs) {
            hosts.extend(inputs.hosts_ahead.get(&request.port));
        }
        Some(hosts)
    }

    /// Whether this host must search certain peers for a frontend's unknown flows: the "hosts ahead", which know Pods
    /// that this host does not.
    ///
    /// The search is needed if this host would otherwise give such a flow's packets to its own service proxy or to a
    /// local backend. In all other cases, it forwards them anyway.
    fn must_search_hosts_ahead(
        &self,
        request: &TableRequest<'_>,
        inputs: &HistoryInputs<'_>,
    ) -> bool {
        let TableRequest { port, spec, .. } = *request;
        // A port that is left to the service proxy is searched only if the plan lists such peers for that port.
        if inputs.hosts_ahead.has_hosts_for_delegated_port(&port) {
            return true;
        }

        let frontend = inputs.desired.frontends.get(&port);
        let is_service = self.service_ports.contains_key(&port);
        // A delegated frontend is left to the service proxy.
        let is_balanced_here = frontend.is_some_and(|frontend| frontend.delegated.is_none());
        is_service && is_balanced_here && spec.entries().any(|entry| entry.node == THIS_NODE)
    }

    /// Reads a frontend's installed Maglev table, with each slot's present and previous hosts; `None` if there is none.
    fn read_history(
        &self,
        maps: &Maps,
        request: &TableRequest<'_>,
        inputs: &HistoryInputs<'_>,
    ) -> Result<Option<PreviousTable>, SyncError> {
        let size = request.spec.size;
        let Some(&(old_id, old_size)) = inputs.rehashed_frontends.get(&request.port) else {
            return self.read_previous_table(maps, request.id, size);
        };

        // The table's size or hash changes, so flows move to unrelated slots. Every new slot inherits the hosts of the
        // whole old table.
        let Some(old) = self.read_previous_table(maps, old_id, old_size)? else { return Ok(None) };
        // NAT next hops are not listed as hosts, because their flows are recorded on this host.
        Ok(Some(old.rehashed(size.slots(), |node| self.is_nat_hop(node.into()))))
    }

    /// Adds hosts to the slot histories of the `previous` Maglev table, and returns it. A history lists the hosts that
    /// may have a slot's flows. Some hosts may have flows although the table never pointed to them, and those are added
    /// here.
    ///
    /// `new_nodes` has each slot's host in the new table. Peers are added only to the slots that point to this host
    /// there. `udp_hosts` lists the hosts that may have sessions, and is `None` unless the frontend is for UDP.
    fn complete_history(
        &self,
        previous: Option<PreviousTable>,
        new_nodes: &[u16],
        request: &TableRequest<'_>,
        inputs: &HistoryInputs<'_>,
        udp_hosts: Option<&BTreeSet<u32>>,
    ) -> PreviousTable {
        let TableRequest { port, id, spec } = *request;
        let is_recreated = previous.is_none() && self.deleted_ports.contains(&port);

        // Peers that consider this host dead compute a table without this host's backends. `standbys` has each slot's
        // host in that table.
        let standbys = spec.without_this_host().map(|others| others.nodes());
        // Without a previous table, assume that the peers have used the standbys so far.
        let substitute_nodes = standbys.as_deref().unwrap_or(new_nodes);
        let mut previous = previous.unwrap_or_else(|| PreviousTable::of(substitute_nodes));
        if let Some(standbys) = &standbys {
            previous.add_standbys(new_nodes, standbys);
        }

        // Some peers know Pods that this host does not, and may have connections to them.
        let hosts_ahead = inputs.hosts_ahead.get(&port);
        if !hosts_ahead.is_empty() && self.must_search_hosts_ahead(request, inputs) {
            previous.add_hosts(new_nodes, hosts_ahead);
        }

        // This host may have flows in any slot: those of a deleted frontend at the same port, or those of the service
        // proxy.
        if is_recreated || self.adoption.ports_with_connections.contains(&port) {
            previous.add_this_host();
        }
        // These slots have flows that arrived here before this agent started.
        if let Some(slots) = inputs.inherited_slots.get(&id) {
            previous.add_this_host_to(slots);
        }

        // While a host runs without its agent, and after a restart, any of these hosts may have a slot's UDP sessions.
        if let Some(udp_hosts) = udp_hosts
            && self.may_have_sessions_anywhere(id, udp_hosts, inputs.absent)
        {
            previous.add_hosts(new_nodes, udp_hosts);
        }
        previous
    }

    /// Whether a session of the UDP frontend `id` may be on any of `udp_hosts`, whatever its Maglev slot says.
    ///
    /// That happens in two cases. A host that runs without its agent has another table than its peers. And if this
    /// host's table comes from a previous agent, it has missed the changes made while no agent ran here.
    fn may_have_sessions_anywhere(
        &self,
        id: u32,
        udp_hosts: &BTreeSet<u32>,
        absent: &AbsentNodes,
    ) -> bool {
        let has_host_without_agent = !udp_hosts.is_disjoint(&absent.without_agent);
        has_host_without_agent || self.inherited_tables.contains(&id)
    }

    /// Creates an eBPF array for the Maglev table of frontend `id`, fills it with `lines` (its elements, which hold
    /// several slots each), and pins it. The programs do not use it until it is installed.
    fn create_table_map(
        &self,
        id: u32,
        size: TableSize,
        lines: &[Line],
    ) -> Result<Storage, SyncError> {
        // Tables of the default size share an outer map whose arrays all have one length, so their unused lines stay
        // empty. The outer map for the other sizes accepts any length.
        let has_default_size = size.is_usual();
        let table = if has_default_size {
            self.table_template.create(DEFAULT_TABLE_LINES, Length::Fixed)?
        } else {
            self.table_template.create(lines.len() as u32, Length::Any)?
        };

        let keys: Vec<u32> = (0..lines.len() as u32).collect();
        sys::update_batch(table.as_fd(), "a table", &keys, lines)?;

        // An installed table keeps its pin until it is replaced. Until then, its successor gets a temporary pin.
        let is_first_table = !self.has_table(id);
        let has_temporary_pin = self.table_pins.pin_new_table(id, table.as_fd(), is_first_table);
        Ok(Storage::Map { table, has_temporary_pin })
    }

    /// Whether this agent or an earlier one has installed a table for a frontend id.
    fn has_table(&self, id: u32) -> bool {
        self.installed_specs.contains_key(&id) || self.inherited_tables.contains(&id)
    }

    /// Adds each frontend that is not in `specs` yet, with the inputs of its installed Maglev table.
    fn add_unchanged_frontends(&self, specs: &mut Vec<(TransportAddr, Arc<TableSpec>)>) {
        let changed: BTreeSet<TransportAddr> = specs.iter().map(|(port, _)| *port).collect();
        for (port, frontend) in &self.frontend_entries {
            if !changed.contains(port)
                && let Some(spec) = self.installed_specs.get(&frontend.id)
            {
                specs.push((*port, Arc::clone(spec)));
            }
        }
    }

    /// Reads the installed Maglev table of frontend `id` from the kernel; `None` if there is none. A table is stored
    /// either in the pool that all frontends share, or in a map of its own.
    fn read_previous_table(
        &self,
        maps: &Maps,
        id: u32,
        size: TableSize,
    ) -> Result<Option<PreviousTable>, SyncError> {
        if !self.has_table(id) {
            return Ok(None);
        }

        if let Some(table) =
            self.pool.read().unwrap_or_else(PoisonError::into_inner).get(maps, id)?
        {
            // A node index that is too large for a slot is stored separately.
            let node_of = |slot: Slot| self.far_nodes.node_of(slot);
            return Ok(Some(PreviousTable::from_pooled(&table, size.slots(), node_of)));
        }
        self.read_table_map(maps, id, size)
    }

    /// Reads the installed Maglev table of frontend `id` from its own eBPF map; `None` if it has none. If the map
    /// cannot be opened, the table is recomputed. It then has each slot's present host, but not the earlier ones.
    fn read_table_map(
        &self,
        maps: &Maps,
        id: u32,
        size: TableSize,
    ) -> Result<Option<PreviousTable>, SyncError> {
        let (outer_fd, outer_name) = OuterMap::for_size(size).fd_and_name(maps);
        let Some(map_id) = sys::inner_id(outer_fd, outer_name, id)? else {
            return Ok(None);
        };

        // Opening a map that is not pinned needs `CAP_SYS_ADMIN`.
        let pinned = self.table_pins.get(id, map_id);
        let Some(table_map) = pinned.or_else(|| sys::map_by_id(map_id).ok()) else {
            let spec = self.installed_specs.get(&id);
            let recomputed_table = spec.map(|spec| PreviousTable::of(&spec.nodes()));
            return Ok(recomputed_table);
        };

        // Each element of the map is one cache line of 32-bit words.
        let mut lines = Vec::new();
        let name_in_errors = "a table";
        sys::read_batches(table_map.as_fd(), name_in_errors, |_: &[u32], batch: &[Words]| {
            lines.extend_from_slice(batch);
        })?;

        // A slot has one byte for its host's index. `far_nodes` has the indices that do not fit.
        let node_of = |slot: Slot| self.far_nodes.node_of(slot);
        Ok(PreviousTable::read(&lines, size.slots(), node_of))
    }

    /// Sets [`THROUGH_NETFILTER`] on the existing frontends that are about to leave their DNAT to netfilter. Call this
    /// before installing their new tables. Otherwise the programs would translate packets to the new backends
    /// themselves, and the firewall would not see the VIP.
    pub(super) fn switch_to_netfilter(
        &mut self,
        maps: &mut Maps,
        delta: &Delta,
    ) -> Result<(), SyncError> {
        let mut keys = Vec::new();
        let mut values = Vec::new();
        for (port, _) in &delta.changed {
            if let Some(old) = self.frontend_entries.get(port)
                && old.flags & THROUGH_NETFILTER == 0
                && self.uses_netfilter(port)
            {
                keys.push(frontend_key(port));
                values.push(Frontend { flags: old.flags | THROUGH_NETFILTER, ..*old });
            }
        }
        if keys.is_empty() {
            return Ok(());
        }

        sys::update_batch(maps.frontends_fd.as_fd(), "FRONTENDS", &keys, &values)?;
        self.copy_frontend_entries(&keys, &values);
        let removed_frontends = [];
        self.update_frontend_cache(maps, &keys, &removed_frontends)
    }

    /// Writes the changed frontends to `FRONTENDS` and removes those that are gone. Also updates the map's lookup cache
    /// and the agent's copy (`frontend_entries`), and frees unused ids. Returns the number of changed entries.
    pub(super) fn switch_frontends(
        &mut self,
        maps: &mut Maps,
        delta: &Delta,
    ) -> Result<usize, SyncError> {
        let FrontendUpdates { keys, values, mut entries_with_unused_id } =
            self.prepare_frontend_updates(maps, delta)?;
        sys::update_batch(maps.frontends_fd.as_fd(), "FRONTENDS", &keys, &values)?;
        self.copy_frontend_entries(&keys, &values);

        for port in &delta.gone {
            let result = maps.frontends.remove(&frontend_key(port));
            ignore_missing(result).map_err(map_error("FRONTENDS"))?;
            self.incomplete_frontends.remove(port);
            self.deleted_ports.insert(*port);
            entries_with_unused_id.extend(self.frontend_entries.remove_entry(port));
        }

        // An id is free only when the cache no longer refers to it either.
        self.update_frontend_cache(maps, &keys, &delta.gone)?;
        for (port, entry) in entries_with_unused_id {
            self.release_frontend_id(port, &entry);
        }
        Ok(keys.len() + delta.gone.len())
    }

    /// Computes the entries of `FRONTENDS` for the changed frontends, and returns those that differ from the map.
    /// Allocates ids as needed, and clears the counters that a previous user of such an id has left.
    fn prepare_frontend_updates(
        &mut self,
        maps: &mut Maps,
        delta: &Delta,
    ) -> Result<FrontendUpdates, SyncError> {
        let mut updates = FrontendUpdates::default();
        for (port, frontend) in &delta.changed {
            let id = self.frontend_ids.get_or_take(&(*port, frontend.size), "frontends")?;
            let new_entry = self.frontend_entry(port, frontend, id);
            let old_entry = self.frontend_entries.get(port).copied();
            if old_entry == Some(new_entry) {
                continue;
            }

            // An existing frontend gets a new id when its table size changes.
            let has_new_id = old_entry.is_none_or(|old_entry| old_entry.id != id);
            if has_new_id {
                if self.frontend_ids.take_reuse_flag(id) {
                    counters::clear(&mut maps.frontend_stats, id);
                }
                if let Some(old_entry) = old_entry {
                    updates.entries_with_unused_id.push((*port, old_entry));
                }
            }

            updates.keys.push(frontend_key(port));
            updates.values.push(new_entry);
        }
        Ok(updates)
    }

    /// Stores entries that were written to `FRONTENDS` in the agent's copy of that map.
    fn copy_frontend_entries(&mut self, keys: &[FrontendKey], values: &[Frontend]) {
        for (key, value) in keys.iter().zip(values) {
            self.frontend_entries.insert(frontend_port(key), *value);
        }
    }

    /// Builds a frontend's value in the eBPF map `FRONTENDS`. Its Maglev table must be installed under `id`.
    fn frontend_entry(&self, port: &TransportAddr, frontend: &plan::Frontend, id: u32) -> Frontend {
        Frontend {
            seed: frontend.seed,
            id,
            slots: frontend.size.slots(),
            flags: self.frontend_flags(port, frontend, id),
            // The nanoseconds between a client's connections under the rate limit; 0 means no limit.
            interval: frontend.rate_limit.map_or(0, rate::interval),
        }
    }

    /// Computes the flags of a frontend's value in the eBPF map `FRONTENDS`. Its Maglev table must be installed under
    /// `id`. "Proxy" means the host's service proxy, such as kube-proxy.
    fn frontend_flags(&self, port: &TransportAddr, frontend: &plan::Frontend, id: u32) -> u32 {
        // At a host's own address, or a port that is left to the proxy, the kernel may have connections for which there
        // is no flow record. In both cases, the flag `HOST_ADDRESS` makes unknown packets pass to the kernel.
        let is_left_to_proxy = frontend.delegated.is_some();
        let is_shared_with_host = frontend.host_address || is_left_to_proxy;

        let is_service = self.service_ports.contains_key(port);
        let spec = self.installed_specs.get(&id);

        // A spare backend is one to which a refused connection could go instead.
        let has_spare_backend = may_retry_other_backend(port, frontend, is_service)
            && spec.is_some_and(|spec| spec.has_spare_backend());
        let has_no_serving_backend =
            spec.is_none_or(|spec| spec.entries().all(|entry| entry.weight == 0));

        let uses_node_address_for_nat = frontend.from_node;
        let has_source_ranges = frontend.sources.is_some();
        let leaves_pod_clients_to_proxy = is_service && !self.options.redirects_pods;
        let proxy_reaches_all_backends = self.proxy_can_serve(port);
        let remains_only_for_open_connections = self.retained.retired_ports.contains(port);
        let drops_instead_of_rejecting = frontend.silent;

        flag_if(CLIENT_AFFINITY, frontend.affinity == Affinity::ClientIp)
            | flag_if(AWAITS_BACKEND, has_no_serving_backend && frontend.awaits_backend())
            | flag_if(HAS_SPARE_BACKEND, has_spare_backend)
            | flag_if(HOST_ADDRESS, is_shared_with_host)
            | flag_if(FROM_NODE, uses_node_address_for_nat)
            | flag_if(RESTRICTED, has_source_ranges)
            | flag_if(PROXY_SERVES_PODS, leaves_pod_clients_to_proxy)
            | flag_if(PROXY_CAN_SERVE, proxy_reaches_all_backends)
            | flag_if(THROUGH_NETFILTER, self.uses_netfilter(port))
            | flag_if(RETIRED, remains_only_for_open_connections)
            | flag_if(SILENT, drops_instead_of_rejecting)
    }

    /// Whether this node's service proxy can reach all backends of the port. That holds for a Service with
    /// `externalTrafficPolicy: Cluster`, which is the policy that allows source NAT.
    pub(super) fn proxy_can_serve(&self, port: &TransportAddr) -> bool {
        let service_port = self.service_ports.get(port);
        service_port.is_some_and(|balancer| balancer.nat_source != NatSource::Nobody)
    }

    /// Frees the id of a frontend's old `entry`, and forgets which Maglev table is installed for it. The table itself
    /// stays in the kernel until the id is reused, because removing it would wait for an RCU grace period.
    fn release_frontend_id(&mut self, port: TransportAddr, entry: &Frontend) {
        if let Some(size) = TableSize::from_slots(entry.slots)
            && let Some(id) = self.frontend_ids.release(&(port, size))
        {
            self.installed_specs.remove(&id);
            self.inherited_tables.remove(&id);
        }
    }

    /// Writes the `changed` frontends to the cache through which the programs look up `FRONTENDS`, and removes those
    /// that are `gone`. If the cache's contents are unknown, as after a restart, all frontends are written.
    pub(super) fn update_frontend_cache(
        &mut self,
        maps: &Maps,
        changed: &[FrontendKey],
        gone: &[TransportAddr],
    ) -> Result<(), SyncError> {
        let mut entries = Vec::new();
        if self.frontend_cache.are_unknown() {
            for (port, frontend) in &self.frontend_entries {
                entries.push((frontend_key(port), *frontend));
            }
        } else {
            for key in changed {
                if let Some(frontend) = self.frontend_entries.get(&frontend_port(key)) {
                    entries.push((*key, *frontend));
                }
            }
        }

        let gone: Vec<_> = gone.iter().map(frontend_key).collect();
        Ok(self.frontend_cache.update(maps, &entries, &gone)?)
    }
}

fn join_thread<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| resume_unwind(panic))
}

/// Stores the `built` Maglev tables in the array of maps `outer_map`, each at its frontend's id. Skips the tables whose
/// size belongs in the other array, and those that live in the shared table pool.
fn install_table_maps(
    maps: &Maps,
    outer_map: OuterMap,
    built: &[BuiltTable],
) -> Result<(), SyncError> {
    let mut ids = Vec::new();
    let mut fds = Vec::new();
    for BuiltTable { id, spec, storage } in built {
        if OuterMap::for_size(spec.size) == outer_map
            && let Storage::Map { table, .. } = storage
        {
            ids.push(*id);
            fds.push(sys::fd_number(table.as_fd()));
        }
    }

    let (outer_fd, outer_name) = outer_map.fd_and_name(maps);
    Ok(sys::update_batch(outer_fd, outer_name, &ids, &fds)?)
}

/// Whether a refused connection to this frontend may be retried with another backend. That holds for TCP, unless the
/// service proxy selects the backend, all backends fail their health checks, or a Service's client must stay with its
/// backend.
fn may_retry_other_backend(
    port: &TransportAddr,
    frontend: &plan::Frontend,
    is_service: bool,
) -> bool {
    let is_tcp = matches!(port, (_, _, Protocol::Tcp));
    let is_left_to_proxy = frontend.delegated.is_some();
    let has_service_affinity = is_service && frontend.affinity == Affinity::ClientIp;
    is_tcp && !is_left_to_proxy && !frontend.all_down && !has_service_affinity
}

pub(crate) fn frontend_key((address, port, protocol): &TransportAddr) -> FrontendKey {
    FrontendKey { address: (*address).into(), port: *port, protocol: *protocol as u16, pad: 0 }
}

pub(crate) fn frontend_port(key: &FrontendKey) -> TransportAddr {
    (key.address.to_ip(), key.port, protocol_of(key.protocol))
}

/// Converts an IP protocol number from a map entry. Anything but UDP and SCTP is taken as TCP.
pub(super) fn protocol_of(number: u16) -> Protocol {
    match number {
        number if number == Protocol::Udp as u16 => Protocol::Udp,
        number if number == Protocol::Sctp as u16 => Protocol::Sctp,
        _ => Protocol::Tcp,
    }
}
