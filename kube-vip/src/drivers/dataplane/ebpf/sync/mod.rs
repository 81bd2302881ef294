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
mod inherited_flows;
mod inherited_hops;
mod leases;
mod nodes;
mod proxy_sessions;
mod recovery;
mod snapshot;
mod source_ranges;
mod udp_flows;
mod unrouted;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd as _;
use std::sync::{Arc, RwLock};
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
use tracing::info;

use self::absent_nodes::AbsentNodes;
use self::addresses::{VipInputs, closed_ports};
use self::adoption::Adoption;
use self::affinities::Affinities;
use self::backend_refs::RefCounts;
use self::backends::local_backends;
use self::deleted_ports::DeletedPorts;
use self::deliveries::Deliveries;
use self::delta::Delta;
use self::drains::Drains;
use self::far_nodes::FarNodes;
pub(super) use self::frontends::{key as frontend_key, port as frontend_port};
use self::inherited_hops::InheritedHops;
pub(crate) use self::leases::Placed;
use self::proxy_sessions::ProxyPods;
use self::unrouted::Unrouted;
use super::counters::TrafficReader;
use super::frontend_cache::FrontendCache;
use super::ids::{CapacityError, Ids};
use super::maps::Maps;
use super::snapshot::FrontendSnapshot;
use super::sys::{MapTemplate, SysError, network_namespace};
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

/// Builds a backend's key from its protocol and socket address.
pub fn server(protocol: Protocol, address: SocketAddr) -> TransportAddr {
    (address.ip(), address.port(), protocol)
}

/// Writes the maps, and tracks their contents in order to write only changes.
pub struct MapSync {
    nodes: Ids<String>,
    node_values: BTreeMap<u32, Node>,
    /// A previous agent's nodes that have not been matched to the plan yet.
    leftover_nodes: BTreeMap<u32, Node>,
    inherited_hops: InheritedHops,
    /// The entries that found no room in the last update of `NODES` and its indexes.
    omitted_paths: usize,
    far_nodes: FarNodes,
    peers: BTreeMap<MacAddress, u32>,
    peer_ips: BTreeMap<IpAddr, u32>,
    backends: Ids<TransportAddr>,
    /// Reference counts, by backend id.
    ref_counts: Vec<RefCounts>,
    /// The tables that `ref_counts` currently counts.
    counted_tables: BTreeMap<TransportAddr, Arc<TableSpec>>,
    /// The backends flagged `DOWN` in the map.
    down: BTreeSet<TransportAddr>,
    /// A change of size is a new table, so the size is part of the identity.
    frontends: Ids<(TransportAddr, TableSize)>,
    /// The contents of `FRONTENDS`.
    ports: BTreeMap<TransportAddr, Frontend>,
    /// The last applied frontends; empty after a restart or a failed update.
    applied_frontends: CowMap<TransportAddr, Arc<plan::Frontend>>,
    /// The applied frontends with their tables, for snapshots.
    balanced: CowMap<TransportAddr, FrontendSnapshot>,
    /// The frontends with a backend on a node that is not known yet.
    incomplete_frontends: BTreeSet<TransportAddr>,
    /// The last update completed, so the next can be incremental.
    is_synced: bool,
    /// The contents of `SOURCE_RANGES`.
    sources: BTreeSet<source_ranges::Range>,
    unrouted: Unrouted,
    frontend_cache: FrontendCache,
    specs: BTreeMap<u32, Arc<TableSpec>>,
    /// Hosts that histories in the tables may name.
    history_hosts: BTreeSet<u32>,
    /// The input of the next update.
    open_flows: OpenFlows,
    /// What the histories in the tables follow.
    absent_nodes: AbsentNodes,
    /// The hosts of [`OpenFlows::ahead`] that the histories name.
    hosts_ahead: BTreeSet<u32>,
    /// Frontends whose table is an earlier agent's.
    leftover_tables: BTreeSet<u32>,
    vips: BTreeMap<IpAddr, Vip>,
    /// The inputs from which `vips` was last written.
    applied_vips: Option<VipInputs>,
    /// The node addresses that NAT uses or has used. Removed backends still reply to theirs.
    nat_sources: BTreeSet<IpAddr>,
    /// The number of addresses removed since `FILTER` was rebuilt, whose bits are still set.
    stale_bits: usize,
    leases: Ids<IpAddr>,
    /// The lease indices found in a previous agent's maps.
    leftover_leases: BTreeMap<IpAddr, u32>,
    /// Current and former local backends. Connections to a removed backend continue, so its replies must still be
    /// rewritten.
    served: BTreeSet<TransportAddr>,
    /// The size of `served` at which its unused entries are removed.
    sweep_at: usize,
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

fn flag_if(flag: u32, condition: bool) -> u32 {
    if condition { flag } else { 0 }
}

impl MapSync {
    pub(crate) fn usage(&self) -> [(&'static str, (u64, u64)); 2] {
        [("frontends", self.frontends.usage()), ("backends", self.backends.usage())]
    }

    /// Creates the state for empty maps.
    ///
    /// # Errors
    ///
    /// Querying the `TABLE` map failed.
    pub fn new(maps: &Maps, limits: &Limits) -> Result<Self, SyncError> {
        Ok(Self {
            nodes: Ids::new(u32::from(THIS_NODE) + 1, maps.nodes.len()),
            node_values: BTreeMap::new(),
            leftover_nodes: BTreeMap::new(),
            inherited_hops: InheritedHops::default(),
            omitted_paths: 0,
            far_nodes: FarNodes::default(),
            peers: BTreeMap::new(),
            peer_ips: BTreeMap::new(),
            // Id 0 means no backend.
            backends: Ids::new(1, limits.backends),
            ref_counts: Vec::new(),
            counted_tables: BTreeMap::new(),
            down: BTreeSet::new(),
            frontends: Ids::new(0, limits.frontends),
            ports: BTreeMap::new(),
            applied_frontends: CowMap::new(),
            balanced: CowMap::new(),
            incomplete_frontends: BTreeSet::new(),
            is_synced: false,
            sources: BTreeSet::new(),
            unrouted: Unrouted::default(),
            frontend_cache: FrontendCache::default(),
            specs: BTreeMap::new(),
            history_hosts: BTreeSet::new(),
            open_flows: OpenFlows::default(),
            absent_nodes: AbsentNodes::default(),
            hosts_ahead: BTreeSet::new(),
            leftover_tables: BTreeSet::new(),
            vips: BTreeMap::new(),
            applied_vips: None,
            nat_sources: BTreeSet::new(),
            stale_bits: 0,
            leases: Ids::new(0, LEASES as u32),
            leftover_leases: BTreeMap::new(),
            served: BTreeSet::new(),
            sweep_at: former_backends::SWEEP_AFTER,
            adoption: Adoption::default(),
            proxy_pods: ProxyPods::new(),
            deliveries: Deliveries::default(),
            drains: Drains::default(),
            deleted_ports: DeletedPorts::default(),
            service_ports: ServicePorts::new(),
            retained: Retained::default(),
            options: Options::default(),
            affinities: Affinities::default(),
            table_pins: TablePins::default(),
            pool: RwLock::new(TablePool::new(maps)?),
            table_template: MapTemplate::of(maps.table.fd().as_fd(), "TABLE")?,
            namespace: network_namespace().unwrap_or(0),
            progress: Box::new(|| {}),
        })
    }

    /// Sets a callback that runs after each batch of tables.
    pub(crate) fn set_progress(&mut self, progress: impl Fn() + Send + Sync + 'static) {
        self.progress = Box::new(progress);
    }

    /// Takes effect with the next [`apply`](Self::apply).
    pub(crate) fn set_open_flows(&mut self, flows: OpenFlows, view: &View) {
        self.open_flows = flows;
        self.service_ports = view.ports.clone();
    }

    /// Takes effect with the next [`apply`](Self::apply).
    pub(super) fn set_retained(&mut self, retained: Retained) {
        self.retained = retained;
    }

    pub(super) fn state(&self) -> MapState {
        let is_crowded = self.usage().iter().any(|(_, (used, capacity))| 2 * used > *capacity);
        MapState { is_crowded, is_synced: self.is_synced }
    }

    /// Takes effect with the next [`apply`](Self::apply).
    pub(crate) fn set_options(&mut self, options: Options) {
        self.options = options;
    }

    /// Pins tables from now on.
    pub(crate) fn pin_tables(&mut self, pins: TablePins) {
        self.table_pins = pins;
    }

    pub(crate) fn has_frontends(&self) -> bool {
        !self.ports.is_empty()
    }

    /// A frontend's index into `FRONTEND_STATS`.
    pub fn frontend_id(&self, port: &TransportAddr) -> Option<u32> {
        self.ports.get(port).map(|frontend| frontend.id)
    }

    /// A backend's index into `BACKEND_STATS`.
    pub fn backend_id(&self, backend: &TransportAddr) -> Option<u32> {
        self.backends.get(backend)
    }

    pub(crate) fn traffic(&self, maps: &Maps) -> TrafficReader {
        TrafficReader {
            maps: Some(Arc::clone(&maps.traffic)),
            frontends: self.frontends.all(),
            backends: self.backends.all(),
            shared: self.ref_counts.iter().map(|uses| uses.is_shared()).collect(),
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
        let was_synced = std::mem::replace(&mut self.is_synced, false);
        if !was_synced {
            // The maps may hold a partial update, so resynchronise everything.
            self.applied_frontends = CowMap::default();
            self.balanced = CowMap::default();
            self.ref_counts.clear();
            self.counted_tables.clear();
            self.applied_vips = None;
        }

        let changes = self.write_changes(maps, desired, &changed_vips, closed_port, was_synced)?;
        self.applied_frontends = desired.frontends.clone();
        self.is_synced = true;
        if changes.frontends > COMPACTION_THRESHOLD {
            self.pack();
        }
        Ok(changes)
    }

    /// Completes [`apply`](Self::apply) once the programs are attached.
    pub(crate) fn finish_adoption(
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

    /// Releases spare memory after a bulk update.
    fn pack(&mut self) {
        self.frontend_cache.pack();
        pack(&mut self.counted_tables);
        pack(&mut self.ports);
        pack(&mut self.specs);
        pack(&mut self.vips);
        pack(&mut self.served);
        self.ref_counts.shrink_to_fit();
    }

    /// Makes the next [`apply`](Self::apply) a full resynchronisation.
    pub(crate) fn force_resync(&mut self) {
        self.is_synced = false;
    }

    /// Makes the next [`apply`](Self::apply) rebuild `FILTER`.
    pub(crate) fn audit(&mut self) {
        self.stale_bits = usize::MAX;
    }

    /// Adds the new entries, switches the frontends over, then removes what is unused. `changed_vips` lists the VIPs
    /// whose plan may differ. `was_synced` is false if the maps may hold a partial update.
    fn write_changes(
        &mut self,
        maps: &mut Maps,
        desired: &DataPlane,
        changed_vips: &[IpAddr],
        closed_port: u16,
        was_synced: bool,
    ) -> Result<Changes, SyncError> {
        let settings = self.settings(desired, closed_port);
        maps.settings.set(0, settings, 0).map_err(map_error("SETTINGS"))?;
        maps.flow_tables.set_service_proxy(desired.clients.leaves_udp);
        self.add_nodes(maps, desired)?;
        self.write_egress_tunnels(maps, desired)?;

        let expired = std::mem::take(&mut self.retained.expired);
        let outdated = self.deliveries.take_outdated(desired);
        let delta = self.delta(desired, expired, outdated, was_synced);
        let specs = self.add_backends(maps, desired, &delta.changed)?;
        let delivery_removals = self.add_deliveries(&delta, &specs);
        let leaving_fast_path = self.udp_ports_leaving_fast_path(&delta);

        self.adopt_new_ports(maps, desired, &delta)?;
        self.sweep_former_backends(maps, desired, closed_port);
        let local_backends = self.served_locally(&specs);
        self.assign_lease_indices(changed_vips, desired)?;
        let served = local_backends.into_iter().chain(closed_ports(desired, closed_port));
        let (written_vips, unwanted_vips) = self.add_vips(maps, desired, changed_vips, served)?;
        self.watch_proxy_replies(maps, &delta)?;

        let changes = self.update_frontends(maps, desired, &delta, &specs, was_synced)?;
        // `HAS_UNATTENDED_PEER` must stay set until a peer whose agent has returned is back in the tables.
        self.clear_unattended_flag(maps, settings)?;
        self.update_snapshot_frontends(&delta);

        udp_flows::end_dropped_flows(maps, &leaving_fast_path)?;
        self.unrouted.end_sessions(&maps.flow_tables, desired)?;

        // The remaining steps only remove unreferenced entries.
        self.deliveries.write(delivery_removals);
        self.remove_vips(maps, desired, &unwanted_vips)?;
        self.release_nodes(maps, desired)?;
        for (vip, _) in self.lost_leases(changed_vips, desired) {
            self.leases.release(&vip);
        }
        Ok(Changes { vips: written_vips + unwanted_vips.len(), ..changes })
    }

    /// Begins to adopt the existing connections of the frontends that the maps do not have yet.
    fn adopt_new_ports(
        &mut self,
        maps: &Maps,
        desired: &DataPlane,
        delta: &Delta,
    ) -> Result<(), SysError> {
        let changed = delta.changed.iter().map(|(port, _)| *port);
        let new_ports = changed.filter(|port| !self.ports.contains_key(port));
        let last_owned = &self.open_flows.last_owned;
        self.adoption.begin(&maps.flow_tables, desired, new_ports, &self.deleted_ports, last_owned)
    }

    /// The local backends in `specs`, and the ports that count as one at their own address because the service proxy
    /// or netfilter translates them.
    fn served_locally(&self, specs: &[(TransportAddr, Arc<TableSpec>)]) -> Vec<TransportAddr> {
        let mut local = local_backends(specs);
        local.extend(&self.adoption.ports);
        local.extend(specs.iter().map(|(port, _)| *port).filter(|port| self.uses_netfilter(port)));
        local
    }

    /// Rewrites `settings` without [`HAS_UNATTENDED_PEER`] if that flag no longer applies.
    fn clear_unattended_flag(&self, maps: &mut Maps, settings: Settings) -> Result<(), SyncError> {
        if settings.flags & HAS_UNATTENDED_PEER != 0 && !self.has_unattended_peer() {
            let flags = settings.flags & !HAS_UNATTENDED_PEER;
            maps.settings
                .set(0, Settings { flags, ..settings }, 0)
                .map_err(map_error("SETTINGS"))?;
        }
        Ok(())
    }

    /// Updates the frontends and their tables, then releases unused backends.
    fn update_frontends(
        &mut self,
        maps: &mut Maps,
        desired: &DataPlane,
        delta: &Delta,
        specs: &[(TransportAddr, Arc<TableSpec>)],
        was_synced: bool,
    ) -> Result<Changes, SyncError> {
        let moved_backends = self.far_nodes.add(maps, specs)?;
        let affinity_entries = self.add_affinities(maps, delta, specs)?;

        let running_nodes = self.running_nodes(desired);
        // A host may have left or stopped, so forget the UDP sessions that it has reported.
        if !was_synced || !self.history_hosts.is_subset(&running_nodes) {
            udp_flows::retain_hosts(maps, &running_nodes)?;
        }

        self.leave_fast_path(maps, delta)?;
        let tables = self.swap_tables(maps, desired, delta, specs.to_vec(), &running_nodes)?;
        self.far_nodes.write(maps, &moved_backends)?;

        let touched = self.update_ref_counts(specs, &delta.gone, was_synced);
        self.mark_down(maps, &touched)?;

        let ranges_may_change = !was_synced || delta.restricted || self.unrouted.has_changed;
        let sources = if ranges_may_change { Some(self.add_sources(maps, desired)?) } else { None };
        let frontends = self.switch_frontends(maps, delta)?;
        self.remove_affinities(maps, affinity_entries)?;
        if let Some(sources) = sources {
            self.remove_sources(maps, sources)?;
        }

        self.end_udp_flows(maps, desired, delta, was_synced)?;
        self.drains.update_timers(&self.served, &touched);
        self.release_backends(maps, &touched)?;
        self.drains.expire(maps, desired)?;
        Ok(Changes { tables, frontends, vips: 0 })
    }

    /// A peer whose agent has returned counts until the tables have it again. Only visits find its sessions meanwhile.
    fn has_unattended_peer(&self) -> bool {
        !self.open_flows.unattended.is_empty() || !self.absent_nodes.unattended.is_empty()
    }

    fn settings_flags(&self, desired: &DataPlane) -> u32 {
        let local = desired.local().map(|(name, _)| Symbol::from(name));
        let owns_vip = desired.vips.values().any(|vip| vip.owner.is_some() && vip.owner == local);
        // With replication, a host that has just lost its VIPs can still apply NAT to late packets.
        let translates = owns_vip || desired.replicates;
        let can_exclude = self.options.has_peers || self.options.is_plain_host || owns_vip;
        let has_side_devices = desired.reply_devices.values().any(plan::is_side_device);

        LIMITS_ERRORS
            | self.affinities.flag()
            | flag_if(LOG, desired.logging)
            | flag_if(ALL_CLIENTS, desired.clients.whose == LocalClients::All)
            | flag_if(SKIP_UDP_SOCKETS, desired.clients.leaves_udp)
            | flag_if(TRANSLATES, translates)
            | flag_if(REPLICATES, desired.replicates)
            | flag_if(HAS_UNATTENDED_PEER, self.has_unattended_peer())
            | flag_if(REDIRECT_WITHOUT_AGENT, desired.vips.values().any(|vip| vip.held))
            | flag_if(ADDRESSES_EXPIRE, desired.addresses_expire)
            | flag_if(ROUTED_VIPS, desired.vips.values().any(|vip| vip.routed))
            | flag_if(ROUTES_EXPIRE, desired.routes_expire)
            | flag_if(USES_NETFILTER, self.deliveries.is_possible())
            | flag_if(LACKS_ROUTES, !self.unrouted.networks.is_empty())
            | flag_if(HAS_SIDE_DEVICES, has_side_devices)
            | flag_if(PARTITIONED, desired.cut_off)
            | flag_if(EXCLUDES_BACKENDS, self.options.outlier_detection && can_exclude)
    }

    fn settings(&self, desired: &DataPlane, closed_port: u16) -> Settings {
        Settings {
            flags: self.settings_flags(desired),
            closed_port,
            probe_port: desired.probe_port,
            digest: desired.digest,
            namespace: self.namespace,
            nat_ports: desired.nat_ports,
            udp_idle: desired.udp_idle.as_secs() as u32,
            mss4: desired.mss.v4,
            mss6: desired.mss.v6,
            abandoned_after: desired.abandoned_after.as_secs() as u32,
        }
    }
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
