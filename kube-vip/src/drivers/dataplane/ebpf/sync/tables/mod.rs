//! Replaces the outdated Maglev tables (`POOL`, `TABLES`, `TABLES_SIZED`), in batches.

mod histories;
mod storage;

use std::collections::BTreeSet;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::thread::{self, ScopedJoinHandle, available_parallelism};

use self::histories::HistoryInputs;
use self::storage::BuiltTable;
use super::absent_nodes::AbsentNodes;
use super::delta::Delta;
use super::hosts_ahead::HostsAhead;
use super::{MapSync, SyncError};
use crate::config::TransportAddr;
use crate::drivers::dataplane::ebpf::clock;
use crate::drivers::dataplane::ebpf::maps::Maps;
use crate::drivers::dataplane::ebpf::tables::TableSpec;
use crate::plan::DataPlane;

/// Tables installed per system call. A batch takes as long as a single update, but needs a descriptor per table.
const BATCH_SIZE: usize = 512;

/// The smallest number of tables that justifies a thread.
const MIN_TABLES_PER_THREAD: usize = 32;

/// A table that may have to be built.
struct TableRequest<'a> {
    port: TransportAddr,
    /// The frontend id.
    id: u32,
    spec: &'a Arc<TableSpec>,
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

    /// Whether the installed Maglev table has the requested backends, size and hash, and no host must be added to its
    /// slots' lists of previous hosts (their histories). Whether a host must be removed from those is not checked here.
    fn is_table_unchanged(&self, request: &TableRequest<'_>, inputs: &HistoryInputs<'_>) -> bool {
        !self.must_add_host_to_histories(request, inputs)
            && !inputs.rehashed_frontends.contains_key(&request.port)
            && self.installed_specs.get(&request.id) == Some(request.spec)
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
}

fn join_thread<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| resume_unwind(panic))
}
