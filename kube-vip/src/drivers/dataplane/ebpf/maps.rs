//! Typed handles to the eBPF maps, and their sizes.

use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::Arc;

use aya::Ebpf;
use aya::maps::{Array, HashMap, LpmTrie, Map, MapData, MapError, PerCpuArray, RingBuf};
use kube_vip_common::address::Address;
use kube_vip_common::backend::Backend;
use kube_vip_common::clock::Clock;
use kube_vip_common::device::{Device, Mirror};
use kube_vip_common::egress::{FarTunnels, Tunnels};
use kube_vip_common::filter::Filter;
use kube_vip_common::frontend::{Frontend, FrontendKey};
use kube_vip_common::node::{MAX_ENTRIES, Node, Peer, PeerKey, Uplink};
use kube_vip_common::settings::Settings;
use kube_vip_common::source::Source;
use kube_vip_common::stats::{BackendTraffic, Count, Traffic};
use kube_vip_common::vip::Vip;

use super::affinity::Sessions;
use super::counters::TrafficMaps;
use super::flow_tables::{FlowTables, cache, sizes};
use super::handshakes::{self, HandshakeCounters};
use super::object::LoadError;
use super::records::{Records, ReplicationMaps};
use crate::config::Limits;
use crate::drivers::dataplane::Fence;

/// The eBPF maps. Each field is the lower-case name of its map.
pub struct Maps {
    pub filter: Array<MapData, Filter>,
    pub vips: HashMap<MapData, Address, Vip>,
    /// A second descriptor of `VIPS`, for batch operations.
    pub vips_fd: OwnedFd,
    /// `LEASES`, which only the fence writes.
    leases_fd: OwnedFd,
    pub frontends: HashMap<MapData, FrontendKey, Frontend>,
    /// A second descriptor of `FRONTENDS`, for batch operations.
    pub frontends_fd: OwnedFd,
    /// `FRONTEND_IDS`, for batch operations.
    pub frontend_ids_fd: OwnedFd,
    /// `FRONTEND_LIST`, for batch operations.
    pub frontend_list_fd: OwnedFd,
    pub source_ranges: LpmTrie<MapData, Source, u32>,
    /// `AFFINITIES`, for batch operations.
    pub affinities: OwnedFd,
    /// `TABLE`, the template for Maglev tables.
    pub table: MapData,
    pub tables: MapData,
    pub tables_sized: MapData,
    pub(crate) pool: OwnedFd,
    pub(crate) pool_cells: OwnedFd,
    pub(crate) pool_chunk: OwnedFd,
    pub backends: Array<MapData, Backend>,
    /// A second descriptor of `BACKENDS`, for batch operations.
    pub backends_fd: OwnedFd,
    pub nodes: Array<MapData, Node>,
    pub(crate) far_nodes: OwnedFd,
    pub peers: HashMap<MapData, PeerKey, Peer>,
    pub peer_ips: HashMap<MapData, Address, Peer>,
    pub uplinks: HashMap<MapData, u32, Uplink>,
    pub devices: HashMap<MapData, u32, Device>,
    pub vip_macs: HashMap<MapData, Address, Uplink>,
    pub egress_tunnels: HashMap<MapData, Address, Tunnels>,
    pub(crate) far_tunnels: HashMap<MapData, Address, FarTunnels>,
    pub mirror: Array<MapData, Mirror>,
    pub settings: Array<MapData, Settings>,
    /// `None` once the clock writer has taken it.
    pub clock: Option<Array<MapData, Clock>>,
    /// `FLOWS4` and `HALF4`, as they were before any growth.
    pub flows4: [MapData; 2],
    /// `FLOWS6` and `HALF6`, likewise.
    pub flows6: [MapData; 2],
    pub(crate) flow_tables: Arc<FlowTables>,
    /// Two handles to the flow maps: one for next-hop tracking and one for session affinity.
    pub records: [Option<Records>; 2],
    /// The handles for flow replication, until they are taken.
    pub travels: Option<ReplicationMaps>,
    pub stats: PerCpuArray<MapData, Count>,
    pub frontend_stats: PerCpuArray<MapData, Traffic>,
    pub backend_stats: PerCpuArray<MapData, BackendTraffic>,
    pub(crate) handshakes: Arc<HandshakeCounters>,
    pub(crate) traffic: Arc<TrafficMaps>,
    /// `None` once the event reader has taken it.
    pub events: Option<RingBuf<MapData>>,
}

/// The pinned maps: all except the log and the global variables, which belong to a single load of the programs.
pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    FIXED_MAPS.iter().copied().chain(sizes::all().flat_map(|(_, spec)| [spec.name, spec.outer]))
}

const FIXED_MAPS: &[&str] = &[
    "FILTER",
    "VIPS",
    "LEASES",
    "FRONTENDS",
    "FRONTEND_IDS",
    "FRONTEND_LIST",
    "SOURCE_RANGES",
    "TABLE",
    "TABLES",
    "TABLES_SIZED",
    "POOL",
    "POOL_CELLS",
    "POOL_CHUNK",
    "BUDGETS",
    "NEW_FLOWS",
    "LOW_BUDGETS",
    cache::NAME,
    cache::SEEDS,
    "BACKENDS",
    "NODES",
    "FAR_NODES",
    "PEERS",
    "PEER_IPS",
    "UPLINKS",
    "DEVICES",
    "VIP_MACS",
    "EGRESS_TUNNELS",
    "FAR_TUNNELS",
    "RELAYED",
    "DIRECT_FLOWS",
    "REPEATS",
    "MIRROR",
    "CAPTURE_DRAFT",
    "CAPTURED",
    "NEXT",
    "SETTINGS",
    "CLOCK",
    "STATS",
    "FRONTEND_STATS",
    "BACKEND_STATS",
    handshakes::NAME,
    handshakes::WITHHELD,
    handshakes::NO_RETRY,
    handshakes::UNROUTED,
    "EVENTS",
    "EVENT_TIMES",
    "AFFINITIES",
    "FRAG_KEY",
    "NAT_CHANGES4",
    "NAT_CHANGES6",
    "NAT_PORTS",
];

impl Maps {
    /// Moves the maps out of a loaded object.
    pub(crate) fn take(
        programs: &mut Ebpf,
        flow_tables: Arc<FlowTables>,
    ) -> Result<Self, LoadError> {
        let fd = |name| owned_fd(programs, name);
        let for_next_hops = records(programs, &flow_tables)?;
        let for_affinity = records(programs, &flow_tables)?;
        let for_replication = records(programs, &flow_tables)?;

        Ok(Self {
            leases_fd: fd("LEASES")?,
            backends_fd: fd("BACKENDS")?,
            vips_fd: fd("VIPS")?,
            frontends_fd: fd("FRONTENDS")?,
            frontend_ids_fd: fd("FRONTEND_IDS")?,
            frontend_list_fd: fd("FRONTEND_LIST")?,
            affinities: fd("AFFINITIES")?,
            far_nodes: fd("FAR_NODES")?,
            pool: fd("POOL")?,
            pool_cells: fd("POOL_CELLS")?,
            pool_chunk: fd("POOL_CHUNK")?,
            handshakes: Arc::new(HandshakeCounters::new(programs, Arc::clone(&flow_tables))?),
            traffic: Arc::new(TrafficMaps {
                frontends: duplicate(programs, "FRONTEND_STATS")?,
                backends: duplicate(programs, "BACKEND_STATS")?,
            }),
            flow_tables,
            records: [Some(for_next_hops), Some(for_affinity)],
            travels: Some(ReplicationMaps {
                records: for_replication,
                changes: [
                    duplicate(programs, "NAT_CHANGES4")?,
                    duplicate(programs, "NAT_CHANGES6")?,
                ],
                sessions: Sessions::default(),
            }),
            filter: typed(programs, "FILTER")?,
            vips: typed(programs, "VIPS")?,
            frontends: typed(programs, "FRONTENDS")?,
            source_ranges: typed(programs, "SOURCE_RANGES")?,
            table: data(programs, "TABLE")?,
            tables: data(programs, "TABLES")?,
            tables_sized: data(programs, "TABLES_SIZED")?,
            backends: typed(programs, "BACKENDS")?,
            nodes: typed(programs, "NODES")?,
            peers: typed(programs, "PEERS")?,
            peer_ips: typed(programs, "PEER_IPS")?,
            uplinks: typed(programs, "UPLINKS")?,
            devices: typed(programs, "DEVICES")?,
            egress_tunnels: typed(programs, "EGRESS_TUNNELS")?,
            far_tunnels: typed(programs, "FAR_TUNNELS")?,
            mirror: typed(programs, "MIRROR")?,
            vip_macs: typed(programs, "VIP_MACS")?,
            settings: typed(programs, "SETTINGS")?,
            clock: Some(duplicate(programs, "CLOCK")?),
            flows4: [data(programs, "FLOWS4")?, data(programs, "HALF4")?],
            flows6: [data(programs, "FLOWS6")?, data(programs, "HALF6")?],
            stats: typed(programs, "STATS")?,
            frontend_stats: typed(programs, "FRONTEND_STATS")?,
            backend_stats: typed(programs, "BACKEND_STATS")?,
            events: Some(duplicate(programs, "EVENTS")?),
        })
    }

    /// Points `flows4` and `flows6` at an empty map. They would keep a large table alive after it has shrunk.
    pub(super) fn release_flow_tables(&mut self) -> Result<(), MapError> {
        for table in self.flows4.iter_mut().chain(&mut self.flows6) {
            *table = MapData::from_fd(self.pool_chunk.try_clone()?)?;
        }
        Ok(())
    }

    /// Creates a fence over `LEASES`, which can be used while the other maps are being written.
    ///
    /// # Errors
    ///
    /// The descriptor could not be duplicated.
    pub fn fence(&self) -> Result<Fence, LoadError> {
        let error = |source| LoadError::Map { name: "LEASES", source };
        let fd = || self.leases_fd.try_clone().map_err(MapError::IoError).map_err(error);

        let data = MapData::from_fd(fd()?).map_err(error)?;
        let leases = Map::Array(data).try_into().map_err(error)?;
        Ok(Fence::new(leases, fd()?))
    }
}

fn records(programs: &Ebpf, tables: &Arc<FlowTables>) -> Result<Records, LoadError> {
    Ok(Records {
        tables: Arc::clone(tables),
        stats: owned_fd(programs, "STATS")?,
        backends: owned_fd(programs, "BACKENDS")?,
        is_inherited: false,
    })
}

/// The names and sizes of the maps that depend on `limits`.
pub(crate) fn sizes(limits: &Limits) -> impl Iterator<Item = (&'static str, u32)> {
    let sizes = [
        // Holds the addresses of both frontends and local backends.
        ("VIPS", limits.frontends.saturating_add(limits.backends)),
        ("FRONTENDS", limits.frontends),
        ("FRONTEND_LIST", limits.frontends),
        ("TABLES", limits.frontends),
        ("TABLES_SIZED", limits.frontends),
        ("BACKENDS", limits.backends),
        ("FAR_NODES", limits.backends),
        ("FRONTEND_STATS", limits.frontends),
        ("BACKEND_STATS", limits.backends),
        ("POOL_CELLS", limits.frontends),
    ];

    // Room for the largest cluster takes 2 MiB, which only agents with room for its Pods need.
    let nodes = [("NODES", MAX_ENTRIES), ("PEERS", 4 * MAX_ENTRIES), ("PEER_IPS", 2 * MAX_ENTRIES)];
    let is_large_cluster = limits.backends > Limits::default().backends;
    let nodes = is_large_cluster.then_some(nodes);

    let flow_tables =
        sizes::all().map(|(group, spec)| (spec.name, sizes::entries(group, spec, limits, 0)));
    sizes.into_iter().chain(nodes.into_iter().flatten()).chain(flow_tables)
}

pub(crate) fn map_fd<'a>(programs: &'a Ebpf, name: &str) -> Option<BorrowedFd<'a>> {
    let (Map::Array(data)
    | Map::PerCpuArray(data)
    | Map::HashMap(data)
    | Map::PerCpuHashMap(data)
    | Map::LruHashMap(data)
    | Map::LpmTrie(data)
    | Map::ArrayOfMaps(data)
    | Map::ProgramArray(data)
    | Map::RingBuf(data)) = programs.map(name)?
    else {
        return None;
    };
    Some(data.fd().as_fd())
}

/// Duplicates the descriptor of the named map.
pub(crate) fn owned_fd(programs: &Ebpf, name: &'static str) -> Result<OwnedFd, LoadError> {
    let map = map_fd(programs, name).ok_or(LoadError::Missing(name))?;
    map.try_clone_to_owned()
        .map_err(|source| LoadError::Map { name, source: MapError::IoError(source) })
}

fn take(programs: &mut Ebpf, name: &'static str) -> Result<Map, LoadError> {
    programs.take_map(name).ok_or(LoadError::Missing(name))
}

/// Moves the named map out of the object.
pub(crate) fn typed<M: TryFrom<Map, Error = MapError>>(
    programs: &mut Ebpf,
    name: &'static str,
) -> Result<M, LoadError> {
    take(programs, name)?.try_into().map_err(|source| LoadError::Map { name, source })
}

/// Duplicates a map that may be dropped before the programs. Their instructions embed the original descriptor, which
/// must stay open for programs that are loaded later.
fn duplicate<M: TryFrom<Map, Error = MapError>>(
    programs: &Ebpf,
    name: &'static str,
) -> Result<M, LoadError> {
    MapData::from_fd(owned_fd(programs, name)?)
        .and_then(Map::from_map_data)
        .and_then(M::try_from)
        .map_err(|source| LoadError::Map { name, source })
}

fn data(programs: &mut Ebpf, name: &'static str) -> Result<MapData, LoadError> {
    match take(programs, name)? {
        Map::Array(data) | Map::ArrayOfMaps(data) | Map::LruHashMap(data) => Ok(data),
        _ => Err(LoadError::Missing(name)),
    }
}
