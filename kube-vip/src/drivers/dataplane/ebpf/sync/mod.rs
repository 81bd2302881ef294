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
mod delta;
mod drains;
mod egress;
mod far_nodes;
mod frontends;
mod inherited_flows;
mod inherited_hops;
mod leases;
mod nodes;
mod recovery;
mod removed_ports;
mod replaced;
mod snapshot;
mod source_ranges;
mod udp_flows;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd as _;
use std::sync::{Arc, RwLock};
use std::time::{Duration, Instant};

use aya::maps::MapError;
use kube_vip_base::{CowMap, Symbol};
use kube_vip_common::address::MacAddress;
use kube_vip_common::frontend::{Frontend, Protocol};
use kube_vip_common::lease::LEASES;
use kube_vip_common::node::{Node, THIS_NODE};
use kube_vip_common::settings::{
    ADDRESSES_EXPIRE, ALL_CLIENTS, EXCLUDES_BACKENDS, HAS_UNATTENDED_PEER, LIMITS_ERRORS, LOG,
    PARTITIONED, REDIRECT_WITHOUT_AGENT, REPLICATES, ROUTED_VIPS, ROUTES_EXPIRE, SKIP_UDP_SOCKETS,
    Settings, TRANSLATES,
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
use self::delta::Delta;
use self::drains::Drains;
use self::far_nodes::FarNodes;
pub(super) use self::frontends::key as frontend_key;
use self::inherited_hops::InheritedHops;
use self::removed_ports::RemovedPorts;
use self::replaced::Replaced;
use super::counters::TrafficReader;
use super::frontend_cache::FrontendCache;
use super::ids::{CapacityError, Ids};
use super::maps::Maps;
use super::snapshot::FrontendSnapshot;
use super::sys::{MapTemplate, SysError, network_namespace};
use super::table_pins::TablePins;
use super::table_pool::TablePool;
use super::tables::TableSpec;
use crate::config::{Limits, LocalClients, TransportAddr};
use crate::linux::memory::pack;
use crate::plan::{self, DataPlane, OpenFlows};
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
    uses: Vec<RefCounts>,
    /// The tables that `uses` currently counts.
    counted: BTreeMap<TransportAddr, Arc<TableSpec>>,
    /// The backends flagged `DOWN` in the map.
    down: BTreeSet<TransportAddr>,
    /// A change of size is a new table, so the size is part of the identity.
    frontends: Ids<(TransportAddr, TableSize)>,
    /// The contents of `FRONTENDS`.
    ports: BTreeMap<TransportAddr, Frontend>,
    /// The last applied frontends; empty after a restart or a failed update.
    frontends_from: CowMap<TransportAddr, Arc<plan::Frontend>>,
    /// The applied frontends with their tables, for snapshots.
    balanced: CowMap<TransportAddr, FrontendSnapshot>,
    /// The frontends with a backend on a node that is not known yet.
    partial: BTreeSet<TransportAddr>,
    /// The last update completed, so the next can be incremental.
    is_synced: bool,
    /// The contents of `SOURCE_RANGES`.
    sources: BTreeSet<source_ranges::Range>,
    places: FrontendCache,
    recipes: BTreeMap<u32, Arc<TableSpec>>,
    /// Hosts that histories in the tables may name.
    remembered: BTreeSet<u32>,
    /// The input of the next update.
    open_flows: OpenFlows,
    /// What the histories in the tables follow.
    absent_nodes: AbsentNodes,
    /// Frontends whose table is an earlier agent's.
    leftover_tables: BTreeSet<u32>,
    vips: BTreeMap<IpAddr, Vip>,
    /// The inputs from which `vips` was last written.
    vips_from: Option<VipInputs>,
    /// The number of addresses removed since `FILTER` was rebuilt, whose bits are still set.
    stale_bits: usize,
    leases: Ids<IpAddr>,
    /// The lease indices found in a previous agent's maps.
    leftover_leases: BTreeMap<IpAddr, u32>,
    /// Current and former local backends. Connections to a removed backend continue, so its replies must still be
    /// rewritten.
    served: BTreeSet<TransportAddr>,
    adoption: Adoption,
    drains: Drains,
    replaced: Replaced,
    removed_ports: RemovedPorts,
    options: Options,
    affinities: Affinities,
    table_pins: TablePins,
    /// Tables are built and installed on several threads.
    pool: RwLock<TablePool>,
    pattern: MapTemplate,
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
    /// Without reports to its peers, only an owner can exclude a backend.
    pub(crate) has_peers: bool,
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
            uses: Vec::new(),
            counted: BTreeMap::new(),
            down: BTreeSet::new(),
            frontends: Ids::new(0, limits.frontends),
            ports: BTreeMap::new(),
            frontends_from: CowMap::new(),
            balanced: CowMap::new(),
            partial: BTreeSet::new(),
            is_synced: false,
            sources: BTreeSet::new(),
            places: FrontendCache::default(),
            recipes: BTreeMap::new(),
            remembered: BTreeSet::new(),
            open_flows: OpenFlows::default(),
            absent_nodes: AbsentNodes::default(),
            leftover_tables: BTreeSet::new(),
            vips: BTreeMap::new(),
            vips_from: None,
            stale_bits: 0,
            leases: Ids::new(0, LEASES as u32),
            leftover_leases: BTreeMap::new(),
            served: BTreeSet::new(),
            adoption: Adoption::default(),
            drains: Drains::default(),
            replaced: Replaced::default(),
            removed_ports: RemovedPorts::default(),
            options: Options::default(),
            affinities: Affinities::default(),
            table_pins: TablePins::default(),
            pool: RwLock::new(TablePool::new(maps)?),
            pattern: MapTemplate::of(maps.table.fd().as_fd(), "TABLE")?,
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
        self.removed_ports.follow(&view.ports, &self.frontends_from, Instant::now());
    }

    /// Takes effect with the next [`apply`](Self::apply).
    pub(crate) fn set_options(&mut self, options: Options) {
        self.options = options;
    }

    /// Pins tables from now on.
    pub(crate) fn pin_tables(&mut self, pins: TablePins) {
        self.table_pins = pins;
    }

    /// A frontend's index into `FRONTEND_STATS`.
    pub fn frontend_id(&self, port: &TransportAddr) -> Option<u32> {
        self.ports.get(port).map(|it| it.id)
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
            shared: self.uses.iter().map(|uses| uses.is_shared()).collect(),
        }
    }

    /// Updates the maps to match `desired`. `closed` is the port used for TCP resets, or 0.
    ///
    /// # Errors
    ///
    /// A write failed. Earlier writes remain, and the maps stay usable.
    pub fn apply(
        &mut self,
        maps: &mut Maps,
        desired: &DataPlane,
        closed: u16,
    ) -> Result<Changes, SyncError> {
        // Removed ports must not take the room of others.
        let is_crowded = self.usage().iter().any(|(_, (used, capacity))| 2 * used > *capacity);
        if is_crowded || !self.is_synced {
            self.removed_ports.clear();
        }
        let extended = self.removed_ports.add_to(desired, Instant::now());
        let desired = extended.as_ref().unwrap_or(desired);

        let addresses = self.changed_vips(desired);
        let sure = std::mem::replace(&mut self.is_synced, false);
        if !sure {
            // The maps may hold a partial update, so resynchronise everything.
            (self.frontends_from, self.balanced) = Default::default();
            self.uses.clear();
            self.counted.clear();
            self.vips_from = None;
        }
        let changes = self.change(maps, desired, &addresses, closed, sure)?;
        self.frontends_from = desired.frontends.clone();
        self.is_synced = true;
        if changes.frontends > COMPACTION_THRESHOLD {
            self.pack();
        }
        Ok(changes)
    }

    /// The time after which [`apply`](Self::apply) has work even if the plan is unchanged.
    pub(crate) fn changes_in(&self) -> Option<Duration> {
        let deadlines = [
            self.replaced.next_deadline(),
            self.removed_ports.next_deadline(),
            self.inherited_hops.next_deadline(),
        ];
        Some(deadlines.into_iter().flatten().min()?.saturating_duration_since(Instant::now()))
    }

    /// Releases spare memory after a bulk update.
    fn pack(&mut self) {
        self.places.pack();
        pack(&mut self.counted);
        pack(&mut self.ports);
        pack(&mut self.recipes);
        pack(&mut self.vips);
        pack(&mut self.served);
        self.uses.shrink_to_fit();
    }

    /// Makes the next [`apply`](Self::apply) a full resynchronisation.
    pub(crate) fn force_resync(&mut self) {
        self.is_synced = false;
    }

    /// Makes the next [`apply`](Self::apply) rebuild `FILTER`.
    pub(crate) fn audit(&mut self) {
        self.stale_bits = usize::MAX;
    }

    /// Writes the changes. `addresses` lists the VIPs whose plan may differ.
    fn change(
        &mut self,
        maps: &mut Maps,
        desired: &DataPlane,
        addresses: &[IpAddr],
        closed: u16,
        sure: bool,
    ) -> Result<Changes, SyncError> {
        let settings = self.settings(desired, closed);
        maps.settings.set(0, settings, 0).map_err(map_error("SETTINGS"))?;
        self.add_nodes(maps, desired)?;
        self.write_egress_tunnels(maps, desired)?;
        let expired = self.replaced.expire(Instant::now());
        let delta = self.delta(desired, expired, sure);
        let recipes = self.add_backends(maps, desired, &delta.changed)?;

        let changed = delta.changed.iter().map(|(port, _)| *port);
        let new_ports = changed.filter(|port| !self.ports.contains_key(port));
        self.adoption.begin(&maps.flow_tables, desired, new_ports, &self.removed_ports)?;

        let mut here = local_backends(&delta.changed);
        here.extend(&self.adoption.ports);
        self.assign_lease_indices(addresses, desired)?;
        let served = here.into_iter().chain(closed_ports(desired, closed));
        let (vips, unwanted) = self.add_vips(maps, desired, addresses, served)?;
        let changes = self.change_ports(maps, desired, &delta, &recipes, sure)?;
        self.adoption.finish(&maps.flow_tables, desired)?;
        self.update_snapshot_frontends(&delta);
        // The remaining steps only remove unreferenced entries.
        self.remove_vips(maps, desired, &unwanted)?;
        self.release_nodes(maps, desired)?;
        for (vip, _) in self.lost_leases(addresses, desired) {
            self.leases.release(&vip);
        }
        Ok(Changes { vips: vips + unwanted.len(), ..changes })
    }

    /// Updates the frontends and their tables, then releases unused backends.
    fn change_ports(
        &mut self,
        maps: &mut Maps,
        desired: &DataPlane,
        delta: &Delta,
        recipes: &[(TransportAddr, Arc<TableSpec>)],
        sure: bool,
    ) -> Result<Changes, SyncError> {
        let moved_backends = self.far_nodes.add(maps, recipes)?;
        let clients = self.add_affinities(maps, delta, recipes)?;
        let stopped = desired.stopped.iter().filter_map(|name| self.node_id(desired, name));
        let kept = &self.kept_nodes(desired) - &stopped.collect();
        if !sure || !self.remembered.is_subset(&kept) {
            udp_flows::retain_hosts(maps, &kept)?;
        }
        let tables = self.swap_tables(maps, desired, delta, recipes.to_vec(), &kept)?;
        self.far_nodes.write(maps, &moved_backends)?;
        let besides = match sure {
            true => Vec::new(),
            false => self.backends.iter().map(|(it, _)| it).chain(&self.served).copied().collect(),
        };
        let touched = self.count_uses(recipes, &delta.gone, besides);
        self.mark_down(maps, &touched)?;
        let ranges_change = !sure || delta.restricted;
        let sources = ranges_change.then(|| self.add_sources(maps, desired)).transpose()?;
        let frontends = self.switch_frontends(maps, delta)?;
        self.remove_affinities(maps, clients)?;
        if let Some(sources) = sources {
            self.remove_sources(maps, sources)?;
        }
        self.end_udp_flows(maps, desired, delta, sure)?;
        self.drains.update_timers(&self.served, &touched);
        self.release_backends(maps, &touched)?;
        self.drains.expire(maps, desired)?;
        Ok(Changes { tables, frontends, vips: 0 })
    }

    fn settings(&self, desired: &DataPlane, closed: u16) -> Settings {
        let local = desired.local().map(|(name, _)| Symbol::from(name));
        let owns = desired.vips.values().any(|vip| vip.owner.is_some() && vip.owner == local);
        let mut flags = LIMITS_ERRORS | if desired.logging { LOG } else { 0 };
        flags |= if desired.clients.whose == LocalClients::All { ALL_CLIENTS } else { 0 };
        flags |= if desired.clients.leaves_udp { SKIP_UDP_SOCKETS } else { 0 };
        // With replication, a host that has just lost its VIPs can still apply NAT to late packets.
        flags |= if owns || desired.replicates { TRANSLATES } else { 0 };
        flags |= if desired.replicates { REPLICATES } else { 0 };
        flags |= if self.open_flows.unattended.is_empty() { 0 } else { HAS_UNATTENDED_PEER };
        flags |= self.affinities.flag();
        flags |= if desired.vips.values().any(|vip| vip.held) { REDIRECT_WITHOUT_AGENT } else { 0 };
        flags |= if desired.addresses_expire { ADDRESSES_EXPIRE } else { 0 };
        flags |= if desired.vips.values().any(|vip| vip.routed) { ROUTED_VIPS } else { 0 };
        flags |= if desired.routes_expire { ROUTES_EXPIRE } else { 0 };
        flags |= if desired.cut_off { PARTITIONED } else { 0 };
        if self.options.outlier_detection && (self.options.has_peers || owns) {
            flags |= EXCLUDES_BACKENDS;
        }

        Settings {
            flags,
            closed_port: closed,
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
