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
    FIXED_MAPS
        .iter()
        .copied()
        .chain(sizes::all().flat_map(|(_, spec)| [spec.name, spec.outer_name]))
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
    /// Collects handles to the maps of a loaded object. Some maps are moved out of it (`take_*`), and others stay there
    /// and get a second descriptor (`duplicate_*`).
    pub(crate) fn take(
        programs: &mut Ebpf,
        flow_tables: Arc<FlowTables>,
    ) -> Result<Self, LoadError> {
        let duplicate_fd = |name| owned_fd(programs, name);
        // Three tasks use the flow maps, and each takes a handle of its own.
        let for_next_hops = flow_map_handle(programs, &flow_tables)?;
        let for_affinity = flow_map_handle(programs, &flow_tables)?;
        let for_replication = flow_map_handle(programs, &flow_tables)?;

        Ok(Self {
            leases_fd: duplicate_fd("LEASES")?,
            backends_fd: duplicate_fd("BACKENDS")?,
            vips_fd: duplicate_fd("VIPS")?,
            frontends_fd: duplicate_fd("FRONTENDS")?,
            frontend_ids_fd: duplicate_fd("FRONTEND_IDS")?,
            frontend_list_fd: duplicate_fd("FRONTEND_LIST")?,
            affinities: duplicate_fd("AFFINITIES")?,
            // The node indices that are too large for a Maglev slot.
            far_nodes: duplicate_fd("FAR_NODES")?,
            // The shared storage of Maglev tables: an outer map, each frontend's position in it, and the template for
            // its inner arrays.
            pool: duplicate_fd("POOL")?,
            pool_cells: duplicate_fd("POOL_CELLS")?,
            pool_chunk: duplicate_fd("POOL_CHUNK")?,
            handshakes: Arc::new(HandshakeCounters::new(programs, Arc::clone(&flow_tables))?),
            traffic: Arc::new(TrafficMaps {
                frontends: duplicate_typed(programs, "FRONTEND_STATS")?,
                backends: duplicate_typed(programs, "BACKEND_STATS")?,
            }),
            flow_tables,
            // Next-hop tracking later takes the first handle, and session affinity the second.
            records: [Some(for_next_hops), Some(for_affinity)],
            // The handles for replicating flows to other hosts.
            travels: Some(ReplicationMaps {
                records: for_replication,
                changes: [
                    duplicate_typed(programs, "NAT_CHANGES4")?,
                    duplicate_typed(programs, "NAT_CHANGES6")?,
                ],
                sessions: Sessions::default(),
            }),
            filter: take_typed(programs, "FILTER")?,
            vips: take_typed(programs, "VIPS")?,
            frontends: take_typed(programs, "FRONTENDS")?,
            source_ranges: take_typed(programs, "SOURCE_RANGES")?,
            // `TABLE` is the template for Maglev tables. `TABLES` holds those of the default size, and `TABLES_SIZED`
            // the others, unless they are in the pool.
            table: take_untyped(programs, "TABLE")?,
            tables: take_untyped(programs, "TABLES")?,
            tables_sized: take_untyped(programs, "TABLES_SIZED")?,
            backends: take_typed(programs, "BACKENDS")?,
            nodes: take_typed(programs, "NODES")?,
            peers: take_typed(programs, "PEERS")?,
            peer_ips: take_typed(programs, "PEER_IPS")?,
            uplinks: take_typed(programs, "UPLINKS")?,
            devices: take_typed(programs, "DEVICES")?,
            egress_tunnels: take_typed(programs, "EGRESS_TUNNELS")?,
            far_tunnels: take_typed(programs, "FAR_TUNNELS")?,
            // The source and target interface for mirroring frames.
            mirror: take_typed(programs, "MIRROR")?,
            vip_macs: take_typed(programs, "VIP_MACS")?,
            settings: take_typed(programs, "SETTINGS")?,
            clock: Some(duplicate_typed(programs, "CLOCK")?),
            flows4: [take_untyped(programs, "FLOWS4")?, take_untyped(programs, "HALF4")?],
            flows6: [take_untyped(programs, "FLOWS6")?, take_untyped(programs, "HALF6")?],
            stats: take_typed(programs, "STATS")?,
            frontend_stats: take_typed(programs, "FRONTEND_STATS")?,
            backend_stats: take_typed(programs, "BACKEND_STATS")?,
            events: Some(duplicate_typed(programs, "EVENTS")?),
        })
    }

    /// Replaces the handles `flows4` and `flows6`, which refer to the initial flow tables, with handles to an unrelated
    /// empty map. Otherwise they would keep a large table allocated after it has been replaced by a smaller one.
    pub(super) fn release_flow_tables(&mut self) -> Result<(), MapError> {
        let empty_map = &self.pool_chunk;
        for table in self.flows4.iter_mut().chain(&mut self.flows6) {
            *table = MapData::from_fd(empty_map.try_clone()?)?;
        }
        Ok(())
    }

    /// Creates the fence, which writes the deadlines in `LEASES` after which the programs stop answering for a VIP. It
    /// has descriptors of its own, and so can be used while the other maps are being written.
    ///
    /// # Errors
    ///
    /// The descriptor could not be duplicated.
    pub fn fence(&self) -> Result<Fence, LoadError> {
        let error = |source| LoadError::Map { name: "LEASES", source };
        let duplicate_fd = || self.leases_fd.try_clone().map_err(MapError::IoError).map_err(error);

        let data = MapData::from_fd(duplicate_fd()?).map_err(error)?;
        let leases = Map::Array(data).try_into().map_err(error)?;
        Ok(Fence::new(leases, duplicate_fd()?))
    }
}

/// Creates an independent handle to the flow tables, for a task that reads or writes flow records.
fn flow_map_handle(programs: &Ebpf, tables: &Arc<FlowTables>) -> Result<Records, LoadError> {
    Ok(Records {
        tables: Arc::clone(tables),
        stats: owned_fd(programs, "STATS")?,
        backends: owned_fd(programs, "BACKENDS")?,
        is_inherited: false,
    })
}

/// The names and sizes of the maps that depend on `limits`.
pub(crate) fn configured_sizes(limits: &Limits) -> impl Iterator<Item = (&'static str, u32)> {
    let frontend_and_backend_maps = [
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

    // The maps of nodes and peers take 2 MiB for the largest possible cluster. They get that size only if the limit of
    // backends has been raised, and otherwise keep the smaller size that the eBPF object declares.
    let large_node_maps =
        [("NODES", MAX_ENTRIES), ("PEERS", 4 * MAX_ENTRIES), ("PEER_IPS", 2 * MAX_ENTRIES)];
    let is_large_cluster = limits.backends > Limits::default().backends;
    let node_maps = is_large_cluster.then_some(large_node_maps).into_iter().flatten();

    // The flow tables get their initial size, which is the one that they need while empty.
    let stored_flows = 0;
    let flow_tables = sizes::all()
        .map(move |(group, spec)| (spec.name, sizes::entries(group, spec, limits, stored_flows)));

    frontend_and_backend_maps.into_iter().chain(node_maps).chain(flow_tables)
}

/// Borrows the descriptor of the named map; `None` if it is missing, or of a type that kube-vip does not use.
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
pub(crate) fn take_typed<M: TryFrom<Map, Error = MapError>>(
    programs: &mut Ebpf,
    name: &'static str,
) -> Result<M, LoadError> {
    take(programs, name)?.try_into().map_err(|source| LoadError::Map { name, source })
}

/// Returns a typed handle with a second descriptor of the named map, so that the caller may drop it at any time.
///
/// The original descriptor stays open in `programs`. Its number is embedded in the instructions of the programs that
/// are not loaded yet, so closing it would make them fail to load.
fn duplicate_typed<M: TryFrom<Map, Error = MapError>>(
    programs: &Ebpf,
    name: &'static str,
) -> Result<M, LoadError> {
    MapData::from_fd(owned_fd(programs, name)?)
        .and_then(Map::from_map_data)
        .and_then(M::try_from)
        .map_err(|source| LoadError::Map { name, source })
}

/// Moves the named map out of the object, as a raw handle without key and value types.
fn take_untyped(programs: &mut Ebpf, name: &'static str) -> Result<MapData, LoadError> {
    match take(programs, name)? {
        Map::Array(data) | Map::ArrayOfMaps(data) | Map::LruHashMap(data) => Ok(data),
        _ => Err(LoadError::Missing(name)),
    }
}
