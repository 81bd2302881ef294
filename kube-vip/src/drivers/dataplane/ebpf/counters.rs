//! Reads the eBPF programs' per-CPU counters.

use aya::maps::{MapData, PerCpuArray, PerCpuValues};
use kube_vip_common::stats::{BackendTraffic, Count, Reason, Traffic};

use super::maps::Maps;

/// The non-zero packet counters, by reason.
pub fn reasons(maps: &Maps) -> Vec<(Reason, u64)> {
    read(&maps.stats)
}

/// Sums the counters in `STATS` over all CPUs, omitting zeros.
pub(crate) fn read(stats: &PerCpuArray<MapData, Count>) -> Vec<(Reason, u64)> {
    let read = |reason: &Reason| {
        let values = stats.get(&(*reason as u32), 0).ok()?;
        let sum = values.iter().map(|count| count.packets).sum();
        (sum > 0).then_some((*reason, sum))
    };
    Reason::ALL.iter().filter_map(read).collect()
}

/// The packets and bytes received for a frontend.
pub fn frontend(maps: &Maps, id: u32) -> Traffic {
    let values = maps.frontend_stats.get(&id, 0);
    values.map_or_else(
        |_| Traffic::default(),
        |values| values.iter().copied().fold(Traffic::default(), add),
    )
}

/// The packets and bytes to and from a backend.
pub fn backend(maps: &Maps, id: u32) -> BackendTraffic {
    let Ok(values) = maps.backend_stats.get(&id, 0) else {
        return BackendTraffic::default();
    };
    values.iter().fold(BackendTraffic::default(), |sum, value| BackendTraffic {
        sent: add(sum.sent, value.sent),
        replies: add(sum.replies, value.replies),
    })
}

/// Resets the counters of a reused id.
pub fn clear<T: aya::Pod + Default>(map: &mut PerCpuArray<MapData, T>, id: u32) {
    // The lookup yields the number of possible CPUs. A failure only leaves stale counts.
    if let Ok(values) = map.get(&id, 0) {
        let zeros = values.iter().map(|_| T::default()).collect::<Vec<_>>();
        if let Ok(zeros) = PerCpuValues::try_from(zeros) {
            let _ = map.set(id, zeros, 0);
        }
    }
}

fn add(a: Traffic, b: Traffic) -> Traffic {
    Traffic { packets: a.packets + b.packets, bytes: a.bytes + b.bytes }
}
