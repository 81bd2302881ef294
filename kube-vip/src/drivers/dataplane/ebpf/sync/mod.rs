//! Synchronises the eBPF maps with the desired state: adds new entries, switches over, then removes old ones.
//!
//! Writes are ordered so that no packet meets a gap: nodes and backends; filters with old and new addresses; VIPs;
//! tables; source ranges; frontends; last, the removal of what is unused, and its filter bits. Tables are read back
//! from the kernel, so the agent keeps no copy.

mod absent_nodes;
mod addresses;
mod adoption;
mod affinities;
mod backend_refs;
mod backends;
mod deleted_ports;
mod deliveries;
mod delta;
mod drains;
mod egress;
mod far_nodes;
mod former_backends;
mod frontends;
mod hosts_ahead;
mod inherited_flows;
mod inherited_hops;
mod leases;
mod nodes;
mod proxy_sessions;
mod recovery;
mod snapshot;
mod source_ranges;
mod tables;
mod udp_flows;
mod unrouted;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Instant;

use aya::maps::MapError;
use kube_vip_base::{CowMap, Symbol};
use kube_vip_common::address::MacAddress;
use kube_vip_common::frontend::{Frontend, Protocol};
use kube_vip_common::lease::LEASES;
use kube_vip_common::node::{Node, THIS_NODE};
use kube_vip_common::settings::{
    ADDRESSES_EXPIRE, ALL_CLIENTS, EXCLUDES_BACKENDS, HAS_SIDE_DEVICES, HAS_UNATTENDED_PEER,
    LACKS_ROUTES, LIMITS_ERRORS, LOG, PARTITIONED, REDIRECT_WITHOUT_AGENT, REPLICATES, ROUTED_VIPS,
    ROUTES_EXPIRE, SKIP_UDP_SOCKETS, Settings, TRANSLATES, USES_NETFILTER,
};
use kube_vip_common::table::TableSize;
use kube_vip_common::vip::Vip;
use parking_lot::RwLock;
use tracing::info;

use self::absent_nodes::AbsentNodes;
use self::addresses::{FORCE_FILTER_REBUILD, VipInputs, closed_ports};
use self::adoption::Adoption;
use self::affinities::Affinities;
use self::backend_refs::RefCounts;
use self::backends::local_backends;
use self::deleted_ports::DeletedPorts;
use self::deliveries::Deliveries;
use self::delta::Delta;
use self::drains::Drains;
use self::far_nodes::FarNodes;
pub(super) use self::frontends::{frontend_key, frontend_port};
use self::hosts_ahead::HostsAhead;
use self::inherited_hops::InheritedHops;
pub(crate) use self::leases::LeaseAssignment;
use self::proxy_sessions::ProxyPods;
use self::unrouted::Unrouted;
use super::affinity::Entries;
use super::counters::TrafficReader;
use super::frontend_cache::FrontendCache;
use super::ids::{CapacityError, Ids};
use super::maps::Maps;
use super::snapshot::FrontendSnapshot;
use super::sys::{MapTemplate, SysError, network_namespace_cookie};
use super::table_pins::TablePins;
use super::table_pool::TablePool;
use super::tables::TableSpec;
use crate::config::{Limits, LocalClients, ServicePorts, TransportAddr};
use crate::linux::memory::pack;
use crate::plan::{self, DataPlane, MapState, OpenFlows, Retained};
use crate::view::View;

/// A map could not be written.
#[derive(Debug, thiserror::Error)]
pub enum SyncError {
    /// An aya map operation failed.
    #[error("failed to write the eBPF map {map}")]
    Map { map: &'static str, source: MapError },
    /// A direct `bpf` system call failed.
    #[error(transparent)]
    Sys(#[from] SysError),
    /// The map is full.
    #[error(transparent)]
    Full(#[from] CapacityError),
}

/// An update with more changes than this is followed by compacting the in-memory state.
pub(crate) const COMPACTION_THRESHOLD: usize = 100;

/// The index of the only element of the array `SETTINGS`.
const SETTINGS_INDEX: u32 = 0;

/// Builds a backend's key from its protocol and socket address.
pub fn server(protocol: Protocol, address: SocketAddr) -> TransportAddr {
    (address.ip(), address.port(), protocol)
}

/// Writes the maps, and tracks their contents in order to write only changes.
pub struct MapSync {
    node_ids: Ids<String>,
    node_values: BTreeMap<u32, Node>,
    /// A previous agent's nodes that have not been matched to the plan yet.
    inherited_nodes: BTreeMap<u32, Node>,
    inherited_hops: InheritedHops,
    /// The entries that found no room in the last update of `NODES` and its indexes.
    omitted_paths: usize,
    far_nodes: FarNodes,
    peers: BTreeMap<MacAddress, u32>,
    peer_ips: BTreeMap<IpAddr, u32>,
    backend_ids: Ids<TransportAddr>,
    /// Reference counts, by backend id.
    ref_counts: Vec<RefCounts>,
    /// The tables that `ref_counts` currently counts.
    ref_counted_specs: BTreeMap<TransportAddr, Arc<TableSpec>>,
    /// The backends flagged `DOWN` in the map.
    down: BTreeSet<TransportAddr>,
    /// A change of size is a new table, so the size is part of the identity.
    frontend_ids: Ids<(TransportAddr, TableSize)>,
    /// The contents of `FRONTENDS`.
    frontend_entries: BTreeMap<TransportAddr, Frontend>,
    /// The last applied frontends; empty after a restart or a failed update.
    applied_frontends: CowMap<TransportAddr, Arc<plan::Frontend>>,
    /// The applied frontends with their tables, for snapshots.
    frontend_snapshots: CowMap<TransportAddr, FrontendSnapshot>,
    /// The frontends with a backend on a node that is not known yet.
    incomplete_frontends: BTreeSet<TransportAddr>,
    /// The last update completed, so the next can be incremental.
    is_synced: bool,
    /// The contents of `SOURCE_RANGES`.
    source_ranges: BTreeSet<source_ranges::TrieKey>,
    unrouted: Unrouted,
    frontend_cache: FrontendCache,
    /// The inputs of the installed tables, by frontend id.
    installed_specs: BTreeMap<u32, Arc<TableSpec>>,
    /// Hosts that histories in the tables may name.
    history_hosts: BTreeSet<u32>,
    /// The input of the next update.
    open_flows: OpenFlows,
    /// What the histories in the tables follow.
    absent_nodes: AbsentNodes,
    /// The hosts of [`OpenFlows::ahead`] that the histories name.
    hosts_ahead: HostsAhead,
    /// Frontends whose table is an earlier agent's.
    inherited_tables: BTreeSet<u32>,
    vips: BTreeMap<IpAddr, Vip>,
    /// The inputs from which `vips` was last written.
    applied_vip_inputs: Option<VipInputs>,
    /// The node addresses that NAT uses or has used. Removed backends still reply to theirs.
    nat_sources: BTreeSet<IpAddr>,
    /// The number of addresses removed since `FILTER` was rebuilt, whose bits are still set.
    stale_filter_addresses: usize,
    lease_indices: Ids<IpAddr>,
    /// The lease indices found in a previous agent's maps.
    inherited_lease_indices: BTreeMap<IpAddr, u32>,
    /// Current and former local backends. Connections to a removed backend continue, so its replies must still be
    /// rewritten.
    known_local_backends: BTreeSet<TransportAddr>,
    /// The size of `known_local_backends` at which its unused entries are removed.
    backend_count_for_next_sweep: usize,
    adoption: Adoption,
    proxy_pods: ProxyPods,
    deliveries: Deliveries,
    drains: Drains,
    deleted_ports: DeletedPorts,
    service_ports: ServicePorts,
    retained: Retained,
    options: Options,
    affinities: Affinities,
    table_pins: TablePins,
    /// Tables are built and installed on several threads.
    pool: RwLock<TablePool>,
    table_template: MapTemplate,
    /// As in [`Settings::namespace`].
    namespace: u64,
    /// Called after each batch of tables.
    progress: Box<dyn Fn() + Send + Sync>,
}

/// Settings of the programs that the released [`DataPlane`] has no fields for.
#[derive(Clone, Copy, Default)]
pub(crate) struct Options {
    /// See [`View::redirects_pods`].
    pub(crate) redirects_pods: bool,
    pub(crate) outlier_detection: bool,
    /// Without reports to its peers, a node can exclude a backend only as an owner.
    pub(crate) has_peers: bool,
    pub(crate) is_plain_host: bool,
}

/// The number of entries that a reconciliation changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// Tables computed and swapped.
    pub tables: usize,
    /// Frontends added, changed or removed.
    pub frontends: usize,
    /// Addresses added, changed or removed.
    pub vips: usize,
}

impl Changes {
    /// Logs the counts, unless all are zero.
    pub(crate) fn log(self) {
        let Self { tables, frontends, vips } = self;
        if self != Self::default() {
            info!(tables, frontends, vips, "data plane changed");
        }
    }
}

fn map_error(map: &'static str) -> impl FnOnce(MapError) -> SyncError {
    move |source| SyncError::Map { map, source }
}

fn write_settings(maps: &mut Maps, settings: Settings) -> Result<(), SyncError> {
    maps.settings.set(SETTINGS_INDEX, &settings, 0).map_err(map_error("SETTINGS"))
}

fn flag_if(flag: u32, condition: bool) -> u32 {
    if condition { flag } else { 0 }
}

impl MapSync {
    /// Returns the name, the number of ids in use and the number of all ids, for frontends and for backends.
    pub(crate) fn usage(&self) -> [(&'static str, (u64, u64)); 2] {
        [("frontends", self.frontend_ids.usage()), ("backends", self.backend_ids.usage())]
    }

    /// Creates the state for empty maps.
    ///
    /// # Errors
    ///
    /// Querying the `TABLE` map failed.
    pub fn new(maps: &Maps, limits: &Limits) -> Result<Self, SyncError> {
        Ok(Self {
            // Hosts and next hops.
            node_ids: Ids::new(u32::from(THIS_NODE) + 1, maps.nodes.len()),
            node_values: BTreeMap::new(),
            inherited_nodes: BTreeMap::new(),
            inherited_hops: InheritedHops::default(),
            // The number of hosts and next hops that found no room in the maps.
            omitted_paths: 0,
            // The node indices that are too large for a Maglev slot.
            far_nodes: FarNodes::default(),
            peers: BTreeMap::new(),
            peer_ips: BTreeMap::new(),

            // Backends. Id 0 means no backend.
            backend_ids: Ids::new(1, limits.backends).with_quarantine(backends::QUARANTINED_IDS),
            ref_counts: Vec::new(),
            ref_counted_specs: BTreeMap::new(),
            down: BTreeSet::new(),

            // Frontends.
            frontend_ids: Ids::new(0, limits.frontends),
            frontend_entries: BTreeMap::new(),
            applied_frontends: CowMap::new(),
            frontend_snapshots: CowMap::new(),
            incomplete_frontends: BTreeSet::new(),
            is_synced: false,
            source_ranges: BTreeSet::new(),
            unrouted: Unrouted::default(),
            frontend_cache: FrontendCache::default(),

            // Maglev tables, and the other hosts that may still have a slot's flows.
            installed_specs: BTreeMap::new(),
            history_hosts: BTreeSet::new(),
            open_flows: OpenFlows::default(),
            absent_nodes: AbsentNodes::default(),
            // The peers that know Pods which this host does not.
            hosts_ahead: HostsAhead::default(),
            inherited_tables: BTreeSet::new(),

            // The addresses that the programs handle.
            vips: BTreeMap::new(),
            applied_vip_inputs: None,
            nat_sources: BTreeSet::new(),
            stale_filter_addresses: 0,
            lease_indices: Ids::new(0, LEASES as u32),
            inherited_lease_indices: BTreeMap::new(),
            known_local_backends: BTreeSet::new(),
            backend_count_for_next_sweep: former_backends::NEW_BACKENDS_PER_SWEEP,

            // Cooperation with the service proxy and with netfilter.
            // The connections that the service proxy accepted before this host balanced their port.
            adoption: Adoption::default(),
            proxy_pods: ProxyPods::new(),
            deliveries: Deliveries::default(),

            // What is being removed, and the inputs that come beside the plan.
            drains: Drains::default(),
            deleted_ports: DeletedPorts::default(),
            service_ports: ServicePorts::new(),
            // The parts of earlier plans that stay in the maps for a while.
            retained: Retained::default(),
            options: Options::default(),

            // Session affinity, and the storage of the Maglev tables.
            affinities: Affinities::default(),
            table_pins: TablePins::default(),
            pool: RwLock::new(TablePool::new(maps)?),
            table_template: MapTemplate::of(maps.table.fd().as_fd(), "TABLE")?,
            // The cookie of this network namespace. If the kernel has none, 0 stands for the initial namespace.
            namespace: network_namespace_cookie().unwrap_or(0),
            // A callback that runs after each batch of tables.
            progress: Box::new(|| {}),
        })
    }

    /// Sets a callback that runs after each batch of tables.
    pub(crate) fn set_progress(&mut self, progress: impl Fn() + Send + Sync + 'static) {
        self.progress = Box::new(progress);
    }

    /// Stores two inputs of the next [`apply`](Self::apply). `flows` says which other hosts may have open flows. `view`
    /// supplies the list of Service ports.
    pub(crate) fn set_open_flows(&mut self, flows: OpenFlows, view: &View) {
        self.open_flows = flows;
        self.service_ports = view.ports.clone();
    }

    /// Sets the parts of earlier plans that the next [`apply`](Self::apply) keeps in the maps.
    pub(super) fn set_retained(&mut self, retained: Retained) {
        self.retained = retained;
    }

    /// Reports whether more than half of the frontend or backend ids are in use, and whether the last update completed.
    pub(super) fn state(&self) -> MapState {
        let is_crowded = self.usage().iter().any(|(_, (used, capacity))| 2 * used > *capacity);
        MapState { is_crowded, is_synced: self.is_synced }
    }

    /// Takes effect with the next [`apply`](Self::apply).
    pub(crate) fn set_options(&mut self, options: Options) {
        self.options = options;
    }

    /// Sets the directory in which the Maglev tables that are built from here on get pinned.
    pub(crate) fn set_table_pins(&mut self, pins: TablePins) {
        self.table_pins = pins;
    }

    pub(crate) fn has_frontends(&self) -> bool {
        !self.frontend_entries.is_empty()
    }

    /// A frontend's index into `FRONTEND_STATS`.
    pub fn frontend_id(&self, port: &TransportAddr) -> Option<u32> {
        self.frontend_entries.get(port).map(|frontend| frontend.id)
    }

    /// A backend's index into `BACKEND_STATS`.
    pub fn backend_id(&self, backend: &TransportAddr) -> Option<u32> {
        self.backend_ids.get(backend)
    }

    /// Creates a reader for the traffic counters. It has its own copy of the current ids, so it can be used while the
    /// maps are being updated.
    pub(crate) fn traffic(&self, maps: &Maps) -> TrafficReader {
        TrafficReader {
            maps: Some(Arc::clone(&maps.traffic)),
            frontends: self.frontend_ids.all(),
            backends: self.backend_ids.all(),
            // By backend id: whether more than one frontend uses the backend.
            is_backend_shared: self.ref_counts.iter().map(|counts| counts.is_shared()).collect(),
        }
    }

    /// Updates the maps to match `desired`. `closed_port` is the port used for TCP resets, or 0.
    ///
    /// # Errors
    ///
    /// A write failed. Earlier writes remain, and the maps stay usable.
    pub fn apply(
        &mut self,
        maps: &mut Maps,
        desired: &DataPlane,
        closed_port: u16,
    ) -> Result<Changes, SyncError> {
        let changed_vips = self.changed_vips(desired);
        // `is_synced` stays false unless this update completes.
        let was_synced = std::mem::replace(&mut self.is_synced, false);
        if !was_synced {
            // The maps may hold a partial update, so resynchronise everything.
            self.forget_applied_plan();
        }

        let changes = self.write_changes(maps, desired, &changed_vips, closed_port, was_synced)?;
        self.applied_frontends = desired.frontends.clone();
        self.is_synced = true;

        if changes.frontends > COMPACTION_THRESHOLD {
            self.release_spare_memory();
        }
        Ok(changes)
    }

    /// Forgets which plan was applied last, so that all frontends and VIPs count as changed.
    fn forget_applied_plan(&mut self) {
        self.applied_frontends = CowMap::default();
        self.frontend_snapshots = CowMap::default();
        self.ref_counts.clear();
        self.ref_counted_specs.clear();
        self.applied_vip_inputs = None;
    }

    /// Records the connections that the service proxy has accepted at new ports since [`apply`](Self::apply), so that
    /// the programs leave them to the proxy. Call this once the programs are attached.
    pub(crate) fn adopt_late_proxy_connections(
        &mut self,
        maps: &Maps,
        desired: &DataPlane,
    ) -> Result<(), SyncError> {
        Ok(self.adoption.finish(&maps.flow_tables, desired)?)
    }

    /// When [`apply`](Self::apply) has work even if the plan is unchanged.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let deadlines = [self.inherited_hops.next_deadline(), self.unrouted.deadline];
        deadlines.into_iter().flatten().min()
    }

    /// Shrinks the largest collections to fit their contents, after a bulk update.
    fn release_spare_memory(&mut self) {
        self.frontend_cache.pack();
        pack(&mut self.ref_counted_specs);
        pack(&mut self.frontend_entries);
        pack(&mut self.installed_specs);
        pack(&mut self.vips);
        pack(&mut self.known_local_backends);
        self.ref_counts.shrink_to_fit();
    }

    /// Makes the next [`apply`](Self::apply) a full resynchronisation.
    pub(crate) fn force_resync(&mut self) {
        self.is_synced = false;
    }

    /// Requests that the next [`apply`](Self::apply) rebuild the bitmaps of handled addresses (the eBPF map `FILTER`).
    pub(crate) fn audit(&mut self) {
        // The bitmaps are rebuilt when enough addresses are stale. This count exceeds any threshold.
        self.stale_filter_addresses = FORCE_FILTER_REBUILD;
    }

    /// Brings the maps up to date in three phases, so that no packet meets a missing entry: adds the new entries,
    /// switches the frontends over, and then removes what is unused.
    ///
    /// `changed_vips` lists the VIPs whose plan may differ. `closed_port` is a local port without a listener, to which
    /// the programs deliver segments that the kernel should reset. `was_synced` is false if the maps may hold a partial
    /// update.
    fn write_changes(
        &mut self,
        maps: &mut Maps,
        desired: &DataPlane,
        changed_vips: &[IpAddr],
        closed_port: u16,
        was_synced: bool,
    ) -> Result<Changes, SyncError> {
        // Phase 1: add. First the global settings, the hosts and the egress tunnels.
        let settings = self.apply_settings(maps, desired, closed_port)?;
        self.add_nodes(maps, desired)?;
        self.write_egress_tunnels(maps, desired)?;

        // Find the changed frontends, and add their backends. Those that netfilter translates also need DNAT rules.
        let delta = self.take_delta(desired, was_synced);
        let specs = self.add_backends(maps, desired, &delta.changed)?;
        let dnat_rules_to_keep = self.add_dnat_rules(&delta, &specs);
        let switching_to_netfilter = self.udp_ports_switching_to_netfilter(&delta);

        // The service proxy may have open connections at new frontends. Record them, so that they stay with the proxy.
        self.adopt_proxy_connections(maps, desired, &delta)?;

        // Prepare the address map: forget unused former backends, and give each VIP a slot for its ownership deadline.
        self.sweep_former_backends(maps, desired, closed_port);
        self.assign_lease_indices(changed_vips, desired)?;

        // Add the addresses that the programs must recognise: the VIPs, the local backends, and the sources of the
        // service proxy's replies.
        let destinations = self.local_destinations(desired, &specs, closed_port);
        let (written_vips, unwanted_vips) =
            self.add_vips(maps, desired, changed_vips, destinations)?;
        self.watch_proxy_replies(maps, &delta)?;

        // Phase 2: switch the frontends to their new tables.
        let changes = self.update_frontends(maps, desired, &delta, &specs, was_synced)?;

        // The flag "a peer runs without its agent" may be cleared only once that peer is back in the tables.
        self.clear_unattended_flag(maps, settings)?;
        self.update_snapshot_frontends(&delta);

        // End the UDP flows that cannot work any more, so that their next datagram starts afresh.
        udp_flows::end_flows_dropped_by_firewall(maps, &switching_to_netfilter)?;

        // This host cannot reply to clients to which it has lost its route, so their sessions end too.
        self.unrouted.end_sessions(&maps.flow_tables, desired)?;

        // Phase 3: remove the entries and rules that nothing refers to any more.
        self.deliveries.remove_old_rules(dnat_rules_to_keep);
        self.remove_vips(maps, desired, &unwanted_vips)?;
        self.release_nodes(maps, desired)?;
        self.release_lease_indices(changed_vips, desired);
        Ok(Changes { vips: written_vips + unwanted_vips.len(), ..changes })
    }

    /// Writes the programs' global settings and returns them. Also tells the flow tables whether this host runs a
    /// service proxy such as kube-proxy.
    ///
    /// `closed_port` is a local port without a listener, or 0 if there is none. The programs send segments there to
    /// make the kernel reset them.
    fn apply_settings(
        &self,
        maps: &mut Maps,
        desired: &DataPlane,
        closed_port: u16,
    ) -> Result<Settings, SyncError> {
        let settings = self.settings(desired, closed_port);
        write_settings(maps, settings)?;
        maps.flow_tables.set_service_proxy(has_service_proxy(desired));
        Ok(settings)
    }

    /// Keeps the service proxy's open connections working at the frontends that are new to the maps. Each connection
    /// gets a flow record that makes the programs leave it to the proxy (such as kube-proxy).
    fn adopt_proxy_connections(
        &mut self,
        maps: &Maps,
        desired: &DataPlane,
        delta: &Delta,
    ) -> Result<(), SysError> {
        let changed = delta.changed.iter().map(|(port, _)| *port);
        let new_ports = changed.filter(|port| !self.frontend_entries.contains_key(port));

        // Two hints say where to expect such connections: the VIPs that this node owned before the agent started, and
        // the recently deleted ports.
        let last_owned = &self.open_flows.last_owned;
        self.adoption.begin(&maps.flow_tables, desired, new_ports, &self.deleted_ports, last_owned)
    }

    /// The addresses and ports to which this host delivers balanced packets: the local backends in `specs`, and the
    /// frontends whose DNAT is left to the service proxy or to netfilter.
    ///
    /// `closed_port` is included too. It has no listener, so the programs deliver segments there to have them reset.
    fn local_destinations(
        &self,
        desired: &DataPlane,
        specs: &[(TransportAddr, Arc<TableSpec>)],
        closed_port: u16,
    ) -> Vec<TransportAddr> {
        let mut destinations = local_backends(specs);

        // Add the new frontends at which the service proxy has open connections. It keeps doing their DNAT.
        destinations.extend(&self.adoption.ports_with_connections);
        for (port, _) in specs {
            if self.uses_netfilter(port) {
                destinations.push(*port);
            }
        }

        destinations.extend(closed_ports(desired, closed_port));
        destinations
    }

    /// Clears [`HAS_UNATTENDED_PEER`], which says that a peer's programs run without an agent, if all peers have an
    /// agent again. Call this after updating the Maglev tables, because the flag must stay set until such a peer is
    /// back in them.
    fn clear_unattended_flag(&self, maps: &mut Maps, settings: Settings) -> Result<(), SyncError> {
        if settings.flags & HAS_UNATTENDED_PEER != 0 && !self.has_unattended_peer() {
            let flags = settings.flags & !HAS_UNATTENDED_PEER;
            write_settings(maps, Settings { flags, ..settings })?;
        }
        Ok(())
    }

    /// Switches the frontends to new Maglev tables that are built from `specs`, and then cleans up after the backends
    /// that have left. The order of the steps ensures that no entry ever refers to a missing one.
    ///
    /// `was_synced` is false if the maps may hold a partial update. Returns the numbers of changed tables and
    /// frontends; the caller fills in that of the VIPs.
    fn update_frontends(
        &mut self,
        maps: &mut Maps,
        desired: &DataPlane,
        delta: &Delta,
        specs: &[(TransportAddr, Arc<TableSpec>)],
        was_synced: bool,
    ) -> Result<Changes, SyncError> {
        // Write the node indices that are too large for a slot. This only adds entries, and returns the changes to
        // existing ones, which must wait.
        let moved_backends = self.far_nodes.add(maps, specs)?;
        // Write the entries that keep clients with session affinity on their backends.
        let wanted_affinities = self.add_affinities(maps, delta, specs)?;

        // `history_hosts` are the hosts that the old tables may name. If one has left or stopped, forget the UDP
        // sessions that it has reported.
        let running_hosts = self.running_nodes(desired);
        if !was_synced || !self.history_hosts.is_subset(&running_hosts) {
            udp_flows::retain_sessions_of(maps, &running_hosts)?;
        }

        // A frontend that moves its DNAT to netfilter must do so before its table names new backends. Otherwise the
        // programs would translate those packets themselves, and the firewall would not see the VIP.
        self.switch_to_netfilter(maps, delta)?;

        // Install the tables. A backend that has moved gets its new node index only afterwards, because the new tables
        // must first record its old node.
        let changed_tables =
            self.update_tables(maps, desired, delta, specs.to_vec(), &running_hosts)?;
        self.far_nodes.write(maps, &moved_backends)?;

        let affected_backends = self.update_ref_counts(specs, &delta.gone, was_synced);
        self.update_down_flags(maps, &affected_backends)?;

        let changed_frontends =
            self.update_frontend_entries(maps, desired, delta, wanted_affinities, was_synced)?;

        // Clean up after the backends that have left or are draining.
        self.end_udp_flows(maps, desired, delta, was_synced)?;
        self.drains.update_timers(&self.known_local_backends, &affected_backends);
        self.release_backends(maps, &affected_backends)?;
        self.drains.expire(maps, desired)?;
        Ok(Changes { tables: changed_tables, frontends: changed_frontends, vips: 0 })
    }

    /// Updates the eBPF map `FRONTENDS`, and returns the number of changed entries. New source ranges (the clients that
    /// a frontend allows) are added beforehand. Old ones are removed afterwards, as are the session affinity entries
    /// that are not in `wanted_affinities`.
    ///
    /// `was_synced` is false if the maps may hold a partial update.
    fn update_frontend_entries(
        &mut self,
        maps: &mut Maps,
        desired: &DataPlane,
        delta: &Delta,
        wanted_affinities: Vec<Entries>,
        was_synced: bool,
    ) -> Result<usize, SyncError> {
        // Source ranges share a map with the networks to which this host has no route, so a change of either rewrites
        // that map.
        let ranges_may_change =
            !was_synced || delta.affects_source_ranges || self.unrouted.has_changed;
        let wanted_ranges =
            if ranges_may_change { Some(self.add_source_ranges(maps, desired)?) } else { None };

        let changed_entries = self.switch_frontends(maps, delta)?;

        self.retain_affinities(maps, wanted_affinities)?;
        if let Some(wanted_ranges) = wanted_ranges {
            self.retain_source_ranges(maps, wanted_ranges)?;
        }
        Ok(changed_entries)
    }

    /// Whether a peer is "unattended": its programs run without an agent, so it cannot report its UDP sessions.
    ///
    /// A peer whose agent has returned still counts until this host's Maglev tables are updated.
    fn has_unattended_peer(&self) -> bool {
        let in_latest_plan = &self.open_flows.unattended;
        let in_installed_tables = &self.absent_nodes.without_agent;
        !in_latest_plan.is_empty() || !in_installed_tables.is_empty()
    }

    /// Computes [`Settings::flags`], the global switches of the programs.
    fn settings_flags(&self, desired: &DataPlane) -> u32 {
        let owns_vip = owns_any_vip(desired);
        // Even a host without a VIP may have to apply NAT. It gets late packets of replicated flows. And if its own
        // address is a NAT source, it gets those flows' replies.
        let has_own_nat_source = !desired.nat_ports.is_empty() || !desired.hop_sources.is_empty();
        let applies_nat = owns_vip || desired.replicates || has_own_nat_source;

        // Outlier detection excludes failing backends. On Kubernetes, a node can do so only if it owns a VIP, or has
        // peers to which it can report. A "plain" host, outside Kubernetes, always can.
        let can_exclude_backends = self.options.has_peers || self.options.is_plain_host || owns_vip;
        // Some interfaces that are no uplinks (`reply_devices`) run the balancer too. Those are the side devices.
        let has_side_devices = desired.reply_devices.values().any(plan::is_side_device);
        // A local client's connection to a VIP on this host never leaves the host. Only the socket programs can balance
        // it, so they must keep doing that even without an agent.
        let has_assigned_vip = desired.vips.values().any(|vip| vip.held);
        let is_partitioned_from_peers = desired.cut_off;
        let balances_all_local_clients = desired.clients.whose == LocalClients::All;
        let skips_udp_sockets = desired.clients.leaves_udp;

        // ICMP errors are always rate-limited.
        LIMITS_ERRORS
            | self.affinities.flag()
            | flag_if(LOG, desired.logging)
            | flag_if(ALL_CLIENTS, balances_all_local_clients)
            | flag_if(SKIP_UDP_SOCKETS, skips_udp_sockets)
            | flag_if(TRANSLATES, applies_nat)
            | flag_if(REPLICATES, desired.replicates)
            // A peer's programs run without an agent.
            | flag_if(HAS_UNATTENDED_PEER, self.has_unattended_peer())
            | flag_if(REDIRECT_WITHOUT_AGENT, has_assigned_vip)
            | flag_if(ADDRESSES_EXPIRE, desired.addresses_expire)
            | flag_if(ROUTED_VIPS, desired.vips.values().any(|vip| vip.routed))
            | flag_if(ROUTES_EXPIRE, desired.routes_expire)
            | flag_if(USES_NETFILTER, self.deliveries.may_use_netfilter())
            | flag_if(LACKS_ROUTES, !self.unrouted.networks.is_empty())
            | flag_if(HAS_SIDE_DEVICES, has_side_devices)
            | flag_if(PARTITIONED, is_partitioned_from_peers)
            | flag_if(EXCLUDES_BACKENDS, self.options.outlier_detection && can_exclude_backends)
    }

    /// Builds the programs' global settings from the plan.
    ///
    /// `closed_port` is a local port without a listener, or 0 if there is none. The programs send segments there to
    /// make the kernel reset them.
    fn settings(&self, desired: &DataPlane, closed_port: u16) -> Settings {
        Settings {
            flags: self.settings_flags(desired),
            closed_port,
            probe_port: desired.probe_port,
            // Peers compare this digest of the hash seed's inputs, to see whether they compute the same tables.
            digest: desired.digest,
            // The cookie of the agent's network namespace.
            namespace: self.namespace,
            nat_ports: desired.nat_ports,
            udp_idle: desired.udp_idle.as_secs() as u32,
            mss4: desired.mss.v4,
            mss6: desired.mss.v6,
            // After this long without an agent, the programs pass all traffic untouched.
            abandoned_after: desired.abandoned_after.as_secs() as u32,
        }
    }
}

/// Whether this host runs a service proxy such as kube-proxy.
fn has_service_proxy(desired: &DataPlane) -> bool {
    // The plan has no field for that. But it leaves local UDP sockets unredirected if and only if there is a proxy.
    desired.clients.leaves_udp
}

fn owns_any_vip(desired: &DataPlane) -> bool {
    let this_host = desired.local().map(|(name, _)| Symbol::from(name));
    this_host.is_some() && desired.vips.values().any(|vip| vip.owner == this_host)
}

/// Treats the removal of a missing key as success.
fn ignore_missing(result: Result<(), MapError>) -> Result<(), MapError> {
    match result {
        Err(MapError::SyscallError(error))
            if error.io_error.raw_os_error() == Some(libc::ENOENT) =>
        {
            Ok(())
        }
        Err(MapError::KeyNotFound) => Ok(()),
        result => result,
    }
}
