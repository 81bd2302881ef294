//! Makes the maps say what is desired: what is new first, then the switch, then what is old goes.
//!
//! Writes are ordered so that no packet meets a gap: nodes and backends; filters with old and new addresses; VIPs;
//! tables; source ranges; frontends; last, the removal of what is unused, and its filter bits. Tables are read back
//! from the kernel, so the agent keeps no copy.

mod addresses;
mod affinities;
mod backend_refs;
mod backends;
mod delta;
mod drains;
mod egress;
mod frontends;
mod leases;
mod nodes;
mod snapshot;
mod source_ranges;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd as _;
use std::sync::Arc;

use aya::maps::MapError;
use kube_vip_base::{CowMap, Symbol};
use kube_vip_common::address::{Address, MacAddress};
use kube_vip_common::backend::{Backend, DOWN, IN_USE};
use kube_vip_common::frontend::{Frontend, Protocol};
use kube_vip_common::lease::LEASES;
use kube_vip_common::node::{Node, Range4, Range6, THIS_NODE};
use kube_vip_common::settings::{
    ADDRESSES_EXPIRE, ALL_CLIENTS, CUT_OFF, LEADS_ALONE, LEAVES_UDP, LIMITS_ERRORS, LOG,
    REPLICATES, ROUTED_VIPS, ROUTES_EXPIRE, Settings, TRANSLATES,
};
use kube_vip_common::table::TableSize;
use kube_vip_common::vip::{ROUTED, SERVED, VIRTUAL, Vip};
use tracing::{info, warn};

use self::addresses::{Origin, closed_ports};
use self::affinities::Affinities;
use self::backend_refs::Uses;
use self::backends::local_backends;
use self::delta::Delta;
use self::drains::Drains;
use self::frontends::{port, protocol_of};
use super::frontend_cache::Places;
use super::ids::{Full, Ids};
use super::maps::Maps;
use super::snapshot::Balanced;
use super::sys::{Pattern, SysError, network_namespace};
use super::table_pins::TablePins;
use super::tables::Recipe;
use crate::config::{Limits, LocalClients, TransportAddr};
use crate::host::memory::pack;
use crate::plan::{self, DataPlane};

/// A map could not be written.
#[derive(Debug, thiserror::Error)]
pub enum SyncError {
    /// By aya.
    #[error("writing {map}")]
    Map {
        /// Which map.
        map: &'static str,
        /// What the kernel said.
        source: MapError,
    },
    /// By a system call of our own.
    #[error(transparent)]
    Sys(#[from] SysError),
    /// It has no room.
    #[error(transparent)]
    Full(#[from] Full),
}

/// After so many changes it is worth the time to pack what is kept of them.
pub(crate) const MANY: usize = 100;

/// The backend there, for that protocol.
pub fn server(protocol: Protocol, address: SocketAddr) -> TransportAddr {
    (address.ip(), address.port(), protocol)
}

/// What the maps hold, as far as it has been written.
pub struct Mirror {
    nodes: Ids<String>,
    node_values: BTreeMap<u32, Node>,
    /// Hosts that an earlier agent numbered, not met again yet.
    leftover_nodes: BTreeMap<u32, Node>,
    peers: BTreeMap<MacAddress, u32>,
    peer_ips: BTreeMap<IpAddr, u32>,
    backends: Ids<TransportAddr>,
    /// By number of each.
    uses: Vec<Uses>,
    /// What these follow from.
    counted: BTreeMap<TransportAddr, Arc<Recipe>>,
    /// Those that the maps say are down.
    down: BTreeSet<TransportAddr>,
    /// A change of size is a new table, so the size is part of the identity.
    frontends: Ids<(TransportAddr, TableSize)>,
    /// `FRONTENDS`.
    ports: BTreeMap<TransportAddr, Frontend>,
    /// What these and all that hangs on them were made from; empty where somebody else wrote them, or where that failed.
    frontends_from: CowMap<TransportAddr, Arc<plan::Frontend>>,
    /// The same with their tables, for others to read.
    balanced: CowMap<TransportAddr, Balanced>,
    /// Those with a backend on a host that is not known yet.
    partial: BTreeSet<TransportAddr>,
    /// All of `ports` and `backends` is as the last call left it.
    is_sure: bool,
    /// Who may use those that are not for everybody.
    sources: BTreeSet<source_ranges::Range>,
    places: Places,
    recipes: BTreeMap<u32, Arc<Recipe>>,
    /// Hosts that histories in the tables may name.
    remembered: BTreeSet<u32>,
    /// Frontends whose table is an earlier agent's.
    leftover_tables: BTreeSet<u32>,
    vips: BTreeMap<IpAddr, Vip>,
    /// What these follow from, once they have been written.
    vips_from: Option<Origin>,
    /// So many addresses have gone since `FILTER` was written whole, and have left their bits there.
    stale_bits: usize,
    leases: Ids<IpAddr>,
    /// Of addresses in an earlier agent's maps.
    leftover_leases: BTreeMap<IpAddr, u32>,
    /// Where packets are or were delivered on this host: connections to a backend that was removed
    /// go on until they end, so their replies are still looked for.
    served: BTreeSet<TransportAddr>,
    drains: Drains,
    affinities: Affinities,
    table_pins: TablePins,
    pattern: Pattern,
    /// As in [`Settings::namespace`].
    namespace: u64,
    /// Told of each part of what takes long.
    progress: Box<dyn Fn() + Send + Sync>,
}

/// What a reconcile changed.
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
    /// Says in the log what has changed, if anything has.
    pub(crate) fn tell(self) {
        let Self { tables, frontends, vips } = self;
        if self != Self::default() {
            info!(tables, frontends, vips, "data plane changed");
        }
    }
}

fn map_error(map: &'static str) -> impl FnOnce(MapError) -> SyncError {
    move |source| SyncError::Map { map, source }
}

impl Mirror {
    /// Maps that hold nothing yet.
    ///
    /// # Errors
    ///
    /// The kernel does not tell the types of `TABLE`.
    pub fn new(maps: &Maps, limits: &Limits) -> Result<Self, SyncError> {
        Ok(Self {
            nodes: Ids::new(u32::from(THIS_NODE) + 1, 256),
            node_values: BTreeMap::new(),
            leftover_nodes: BTreeMap::new(),
            peers: BTreeMap::new(),
            peer_ips: BTreeMap::new(),
            // 0 is nobody.
            backends: Ids::new(1, limits.backends),
            uses: Vec::new(),
            counted: BTreeMap::new(),
            down: BTreeSet::new(),
            frontends: Ids::new(0, limits.frontends),
            ports: BTreeMap::new(),
            frontends_from: CowMap::new(),
            balanced: CowMap::new(),
            partial: BTreeSet::new(),
            is_sure: false,
            sources: BTreeSet::new(),
            places: Places::default(),
            recipes: BTreeMap::new(),
            remembered: BTreeSet::new(),
            leftover_tables: BTreeSet::new(),
            vips: BTreeMap::new(),
            vips_from: None,
            stale_bits: 0,
            leases: Ids::new(0, LEASES as u32),
            leftover_leases: BTreeMap::new(),
            served: BTreeSet::new(),
            drains: Drains::default(),
            affinities: Affinities::default(),
            table_pins: TablePins::default(),
            pattern: Pattern::of(maps.table.fd().as_fd(), "TABLE")?,
            namespace: network_namespace().unwrap_or(0),
            progress: Box::new(|| {}),
        })
    }

    /// Has this called whenever a part of something long is done.
    pub(crate) fn set_progress(&mut self, progress: impl Fn() + Send + Sync + 'static) {
        self.progress = Box::new(progress);
    }

    /// Pins tables from now on.
    pub(crate) fn pin_tables(&mut self, pins: TablePins) {
        self.table_pins = pins;
    }

    /// Takes up what an earlier agent left in the maps, so that connections keep their numbers.
    pub fn recover(&mut self, maps: &Maps) {
        self.backends.grow_old();
        self.frontends.grow_old();
        self.places = Places::unknown();
        for (key, frontend) in maps.frontends.iter().filter_map(Result::ok) {
            if let Some(size) = TableSize::from_slots(frontend.slots) {
                let port = port(&key);
                self.frontends.adopt((port, size), frontend.id);
                self.leftover_tables.insert(frontend.id);
                self.ports.insert(port, frontend);
            }
        }
        self.sources = source_ranges::recover(maps);
        let known = |(address, vip): (Address, Vip)| (address.to_ip(), vip);
        self.vips = maps.vips.iter().filter_map(Result::ok).map(known).collect();
        let is_here =
            |address: &IpAddr| self.vips.get(address).is_some_and(|vip| vip.flags & SERVED != 0);
        for id in 1..maps.backends.len() {
            match maps.backends.get(&id, 0) {
                Ok(Backend { address, port, flags, protocol, .. }) if flags & IN_USE != 0 => {
                    let address = address.to_ip();
                    let server = (address, port, protocol_of(protocol.into()));
                    self.backends.adopt(server, id);
                    if flags & DOWN != 0 {
                        self.down.insert(server);
                    }
                    if is_here(&address) {
                        self.served.insert(server);
                    }
                }
                _ => {}
            }
        }
        match drains::recover(maps) {
            Ok(servers) => self.served.extend(servers),
            Err(error) => warn!("connections to backends that were removed may end: {error}"),
        }
        if let Err(error) = self.recover_affinities(maps) {
            warn!("clients may lose the backends they stayed with: {error}");
        }
        for id in u32::from(THIS_NODE) + 1..maps.nodes.len() {
            match maps.nodes.get(&id, 0) {
                // What nobody has written yet is all zeros, which is not the default.
                Ok(node)
                    if Node { pods4: Range4::EMPTY, pods6: Range6::EMPTY, ..node }
                        != Node::default() =>
                {
                    self.leftover_nodes.insert(id, node);
                }
                _ => {}
            }
        }
        let fenced = self.vips.iter().filter(|(_, vip)| vip.flags & (VIRTUAL | ROUTED) == VIRTUAL);
        self.leftover_leases = fenced.map(|(address, vip)| (*address, vip.lease)).collect();
        self.peers = maps
            .peers
            .iter()
            .filter_map(Result::ok)
            .map(|(key, peer)| (key.mac, peer.node))
            .collect();
        self.peer_ips = maps
            .peer_ips
            .iter()
            .filter_map(Result::ok)
            .map(|(address, peer)| (address.to_ip(), peer.node))
            .collect();
    }

    /// The number of a frontend, for its counters.
    pub fn frontend_id(&self, port: &TransportAddr) -> Option<u32> {
        self.ports.get(port).map(|it| it.id)
    }

    /// The number of a backend, for its counters.
    pub fn backend_id(&self, backend: &TransportAddr) -> Option<u32> {
        self.backends.get(backend)
    }

    /// Brings the maps to what is desired. `closed` is the port that refuses (0: none).
    ///
    /// # Errors
    ///
    /// The first map that could not be written; what was written stays, and works.
    pub fn apply(
        &mut self,
        maps: &mut Maps,
        desired: &DataPlane,
        closed: u16,
    ) -> Result<Changes, SyncError> {
        let addresses = self.changed_vips(desired);
        let sure = std::mem::replace(&mut self.is_sure, false);
        if !sure {
            // Half of a change may be in the maps: everything is looked at.
            (self.frontends_from, self.balanced) = Default::default();
            self.uses.clear();
            self.counted.clear();
            self.vips_from = None;
        }
        let changes = self.change(maps, desired, &addresses, closed, sure)?;
        self.frontends_from = desired.frontends.clone();
        self.is_sure = true;
        if changes.frontends > MANY {
            self.pack();
        }
        Ok(changes)
    }

    /// Gives back the memory that maps have to spare after thousands of entries.
    fn pack(&mut self) {
        self.backends.pack();
        self.frontends.pack();
        self.leases.pack();
        self.places.pack();
        pack(&mut self.counted);
        pack(&mut self.ports);
        pack(&mut self.recipes);
        pack(&mut self.vips);
        pack(&mut self.served);
        self.uses.shrink_to_fit();
    }

    /// Has the next [`apply`](Self::apply) look at everything.
    pub(crate) fn distrust(&mut self) {
        self.is_sure = false;
    }

    /// Has the next [`apply`](Self::apply) write `FILTER` whole.
    pub(crate) fn audit(&mut self) {
        self.stale_bits = usize::MAX;
    }

    /// `addresses` are those that may be planned differently.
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
        let delta = self.delta(desired, sure);
        let recipes = self.add_backends(maps, desired, &delta.changed)?;
        let here = local_backends(&delta.changed);
        self.number_leases_of(addresses, desired)?;
        let served = here.into_iter().chain(closed_ports(desired, closed));
        let (vips, unwanted) = self.add_vips(maps, desired, addresses, served)?;
        let changes = self.change_ports(maps, desired, &delta, &recipes, sure)?;
        self.note_balanced(&delta);
        // From here on only what nothing points to any more.
        self.remove_vips(maps, desired, &unwanted)?;
        self.release_nodes(maps, desired)?;
        for (vip, _) in self.lost_leases(addresses, desired) {
            self.leases.release(&vip);
        }
        Ok(Changes { vips: vips + unwanted.len(), ..changes })
    }

    /// Balanced ports, their tables by these recipes, and what is left of their backends.
    fn change_ports(
        &mut self,
        maps: &mut Maps,
        desired: &DataPlane,
        delta: &Delta,
        recipes: &[(TransportAddr, Arc<Recipe>)],
        sure: bool,
    ) -> Result<Changes, SyncError> {
        let clients = self.keep_clients(maps, delta, recipes)?;
        let stopped = desired.stopped.iter().filter_map(|name| self.node_id(desired, name));
        let kept = &self.kept_nodes(desired) - &stopped.collect();
        let tables = self.swap_tables(maps, recipes.to_vec(), &kept)?;
        let besides = match sure {
            true => Vec::new(),
            false => self.backends.iter().map(|(it, _)| it).chain(&self.served).copied().collect(),
        };
        let touched = self.count_uses(recipes, &delta.gone, besides);
        self.mark_down(maps, &touched)?;
        let ranges_change = !sure || delta.restricted;
        let sources = ranges_change.then(|| self.add_sources(maps, desired)).transpose()?;
        let frontends = self.switch_frontends(maps, delta)?;
        self.let_clients_go(maps, clients)?;
        if let Some(sources) = sources {
            self.remove_sources(maps, sources)?;
        }
        self.drains.note(&self.served, &touched);
        self.release_backends(maps, &touched)?;
        self.drains.end(maps, desired)?;
        Ok(Changes { tables, frontends, vips: 0 })
    }

    fn settings(&self, desired: &DataPlane, closed: u16) -> Settings {
        let local = desired.local().map(|(name, _)| Symbol::from(name));
        let owns = desired.vips.values().any(|vip| vip.owner.is_some() && vip.owner == local);
        let mut flags = LIMITS_ERRORS | if desired.logging { LOG } else { 0 };
        flags |= if desired.clients.whose == LocalClients::All { ALL_CLIENTS } else { 0 };
        flags |= if desired.clients.leaves_udp { LEAVES_UDP } else { 0 };
        // What comes to a host that has just lost its VIPs is as good as to the next one.
        flags |= if owns || desired.replicates { TRANSLATES } else { 0 };
        flags |= if desired.replicates { REPLICATES } else { 0 };
        flags |= self.affinities.flag();
        flags |= if desired.vips.values().any(|vip| vip.held) { LEADS_ALONE } else { 0 };
        flags |= if desired.addresses_expire { ADDRESSES_EXPIRE } else { 0 };
        let first_vip = desired.vips.values().find(|vip| !vip.host_address);
        flags |= if first_vip.is_some_and(|vip| vip.routed) { ROUTED_VIPS } else { 0 };
        flags |= if desired.routes_expire { ROUTES_EXPIRE } else { 0 };
        flags |= if desired.cut_off { CUT_OFF } else { 0 };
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

/// Removing what is not there is no error.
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
