//! Reads the eBPF programs' per-CPU counters.

use std::sync::Arc;

use aya::maps::{MapData, PerCpuArray, PerCpuValues};
use kube_vip_base::CowMap;
use kube_vip_common::stats::{BackendTraffic, Count, Reason, Traffic};
use kube_vip_common::table::TableSize;

use super::maps::Maps;
use crate::config::TransportAddr;

pub(crate) struct TrafficMaps {
    pub(super) frontends: PerCpuArray<MapData, Traffic>,
    pub(super) backends: PerCpuArray<MapData, BackendTraffic>,
}

/// Reads traffic counters while the maps are being written, by the ids that were assigned when it was created.
#[derive(Default)]
pub(crate) struct TrafficReader {
    pub(super) maps: Option<Arc<TrafficMaps>>,
    pub(super) frontends: CowMap<(TransportAddr, TableSize), u32>,
    pub(super) backends: CowMap<TransportAddr, u32>,
    /// By backend id.
    pub(super) is_backend_shared: Vec<bool>,
}

impl TrafficReader {
    /// The packets and bytes received for the frontend with this port and Maglev table size; zero if it is unknown.
    pub(crate) fn frontend(&self, port: TransportAddr, size: TableSize) -> Traffic {
        match (&self.maps, self.frontends.get(&(port, size))) {
            (Some(maps), Some(id)) => maps.frontend(*id),
            _ => Traffic::default(),
        }
    }

    /// The packets and bytes to and from a backend; zero if it is unknown.
    pub(crate) fn backend(&self, backend: &TransportAddr) -> BackendTraffic {
        match (&self.maps, self.backends.get(backend)) {
            (Some(maps), Some(id)) => maps.backend(*id),
            _ => BackendTraffic::default(),
        }
    }

    /// Whether several frontends add to a backend's counters.
    pub(crate) fn is_shared(&self, backend: &TransportAddr) -> bool {
        let Some(id) = self.backends.get(backend) else { return false };
        self.is_backend_shared.get(*id as usize) == Some(&true)
    }
}

impl TrafficMaps {
    fn frontend(&self, id: u32) -> Traffic {
        let Ok(values) = self.frontends.get(&id, 0) else { return Traffic::default() };
        values.iter().copied().fold(Traffic::default(), add)
    }

    /// Sums the traffic counters of the backend with this id over all CPUs.
    fn backend(&self, id: u32) -> BackendTraffic {
        let Ok(values) = self.backends.get(&id, 0) else { return BackendTraffic::default() };
        values.iter().fold(BackendTraffic::default(), |sum, value| BackendTraffic {
            sent: add(sum.sent, value.sent),
            replies: add(sum.replies, value.replies),
        })
    }
}

/// The non-zero packet counters, by reason.
pub fn reasons(maps: &Maps) -> Vec<(Reason, u64)> {
    read(&maps.stats)
}

/// Sums the counters in `STATS` over all CPUs, omitting zeros.
pub(crate) fn read(stats: &PerCpuArray<MapData, Count>) -> Vec<(Reason, u64)> {
    let mut counters = Vec::new();
    for &reason in Reason::ALL {
        let Ok(per_cpu) = stats.get(&(reason as u32), 0) else { continue };
        let packets = per_cpu.iter().map(|count| count.packets).sum();
        if packets > 0 {
            counters.push((reason, packets));
        }
    }
    counters
}

/// The packets and bytes received for a frontend.
pub fn frontend(maps: &Maps, id: u32) -> Traffic {
    maps.traffic.frontend(id)
}

/// The packets and bytes to and from a backend.
pub fn backend(maps: &Maps, id: u32) -> BackendTraffic {
    maps.traffic.backend(id)
}

/// Resets the per-CPU counters of an id that is given to another frontend or backend. A failure is ignored, because it
/// only leaves stale counts.
pub fn clear<T: aya::Pod + Default>(map: &mut PerCpuArray<MapData, T>, id: u32) {
    // A write needs one value for each possible CPU, and a lookup returns that many.
    let Ok(per_cpu) = map.get(&id, 0) else { return };
    let zeros: Vec<_> = per_cpu.iter().map(|_| T::default()).collect();

    if let Ok(zeros) = PerCpuValues::try_from(zeros) {
        let _ = map.set(id, zeros, 0);
    }
}

fn add(a: Traffic, b: Traffic) -> Traffic {
    Traffic { packets: a.packets + b.packets, bytes: a.bytes + b.bytes }
}
