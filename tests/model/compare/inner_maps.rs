//! Fills the arrays of maps for flow tables and pooled Maglev tables, as an agent would.

use aya::Ebpf;
use aya::maps::{Array, ArrayOfMaps, Map, MapData, MapError};
use kube_vip_common::flow_cache::{BUCKETS, Bucket, MAP_FLAGS, Seeds};
use kube_vip_common::growth::CURRENT;
use kube_vip_common::hash::FlowHash;
use kube_vip_common::pool::{CHUNK_CELLS, PooledTable};

pub(super) const FLOW_TABLES: [&str; 12] = [
    "FLOWS4", "FLOWS6", "REVERSE4", "REVERSE6", "HALF4", "HALF6", "NAT4", "NAT6", "STRAYS4",
    "STRAYS6", "FRAGS", "RATES",
];

pub(super) fn take<M: TryFrom<Map, Error = MapError>>(programs: &mut Ebpf, name: &str) -> M {
    let map = programs.take_map(name).unwrap_or_else(|| panic!("no map {name}"));
    map.try_into().unwrap_or_else(|error| panic!("map {name}: {error}"))
}

pub(super) fn install_flow_tables(programs: &mut Ebpf) {
    for name in FLOW_TABLES {
        let mut outer: ArrayOfMaps<MapData, MapData> = take(programs, &format!("{name}_REF"));
        let Some(Map::LruHashMap(table)) = programs.map(name) else { panic!("no table {name}") };
        outer.set(CURRENT, table, 0).expect(name);
    }
}

pub(super) struct FlowCache {
    seeds: Array<MapData, Seeds>,
    seed: FlowHash,
}

impl FlowCache {
    pub(super) fn install(programs: &mut Ebpf) -> Self {
        let array = Array::create(2 * BUCKETS, MAP_FLAGS).expect("a cache");
        let mut outer: ArrayOfMaps<MapData, Array<MapData, Bucket>> = take(programs, "FLOW_CACHE");
        outer.set(0, &array, 0).expect("FLOW_CACHE");
        Self { seeds: take(programs, "CACHE_SEEDS"), seed: FlowHash::new(0) }
    }

    pub(super) fn clear(&mut self) {
        self.seed = self.seed.mix(1);
        let seed = self.seed.value();
        self.seeds.set(0, &Seeds { handshakes: seed, connections: seed }, 0).expect("CACHE_SEEDS");
    }
}

/// A pool in which each frontend has a fixed cell of the second chunk.
pub(super) struct Pool {
    cells: Array<MapData, u32>,
    chunk: Array<MapData, PooledTable>,
}

impl Pool {
    pub(super) fn new(programs: &mut Ebpf) -> Self {
        let chunk = Array::create(CHUNK_CELLS, 0).expect("a chunk");
        let mut outer: ArrayOfMaps<MapData, Array<MapData, PooledTable>> = take(programs, "POOL");
        outer.set(1, &chunk, 0).expect("POOL");
        Self { cells: take(programs, "POOL_CELLS"), chunk }
    }

    pub(super) fn set(&mut self, id: u32, table: Option<&PooledTable>) {
        if let Some(table) = table {
            self.chunk.set(id, table, 0).expect("a cell");
        }
        self.cells.set(id, &table.map_or(0, |_| CHUNK_CELLS + id + 1), 0).expect("POOL_CELLS");
    }
}
