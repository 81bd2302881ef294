//! Gives other tasks their handles to the fence and the eBPF maps.

use std::sync::Arc;

use aya::maps::{MapData, RingBuf};

use super::Driver;
use crate::config::Config;
use crate::drivers::dataplane::HandshakeCounters;
use crate::drivers::dataplane::ebpf::affinity::Sessions;
use crate::drivers::dataplane::ebpf::clock::ClockWriter;
use crate::drivers::dataplane::ebpf::counters::TrafficReader;
use crate::drivers::dataplane::ebpf::flow_tables::ConnectionCounter;
use crate::drivers::dataplane::ebpf::records::{Records, ReplicationMaps};
use crate::drivers::dataplane::ebpf::snapshot::MapSnapshot;
use crate::drivers::dataplane::fence::Fence;
use crate::plan::DataPlane;

impl Driver {
    /// A handle to the fence, through which the election renews leases.
    pub fn fence(&self) -> Fence {
        self.fence.clone()
    }

    /// Takes the writer of the eBPF map `CLOCK`, from which the programs read the time. Only the first call gets it:
    /// later calls return a writer that does nothing.
    pub fn clock_writer(&mut self) -> ClockWriter {
        ClockWriter::new(self.kernel.as_mut().and_then(|kernel| kernel.object.maps.clock.take()))
    }

    /// Takes the `EVENTS` ring buffer; `None` if it was already taken.
    pub fn events(&mut self) -> Option<RingBuf<MapData>> {
        self.kernel.as_mut()?.object.maps.events.take()
    }

    /// Takes a handle to the eBPF flow maps, for tracking the next hops of clients. Returns `None` without eBPF, or if
    /// it was already taken.
    pub fn records(&mut self) -> Option<Records> {
        let [for_next_hops, _for_affinity] = &mut self.kernel.as_mut()?.object.maps.records;
        for_next_hops.take()
    }

    /// Returns a shared handle to the session affinity state; `None` without eBPF. The first call also gives that state
    /// its handle to the flow maps, from which it learns the sessions.
    pub fn sessions(&mut self) -> Option<Sessions> {
        let kernel = self.kernel.as_mut()?;
        let sessions = kernel.map_sync.sessions();
        // `records` has one handle to the flow maps for each of two users, and each can be taken once.
        let [_for_next_hops, for_affinity] = &mut kernel.object.maps.records;
        if let Some(flow_maps) = for_affinity.take() {
            sessions.set_flow_maps(flow_maps);
        }
        Some(sessions)
    }

    /// Takes the eBPF map handles that flow replication needs. Returns `None` without eBPF, or if they were already
    /// taken.
    pub fn travels(&mut self) -> Option<ReplicationMaps> {
        let kernel = self.kernel.as_mut()?;
        let mut replication_maps = kernel.object.maps.travels.take()?;
        replication_maps.records.is_inherited = !kernel.started_empty;
        Some(ReplicationMaps { sessions: kernel.map_sync.sessions(), ..replication_maps })
    }

    /// A snapshot of the maps. `desired` must have been applied.
    pub fn snapshot(&self, desired: &DataPlane, config: &Config) -> Option<MapSnapshot> {
        Some(self.kernel.as_ref()?.map_sync.snapshot(desired, config))
    }

    /// Returns a reader that counts the open connections of each backend; `None` without eBPF.
    pub(crate) fn connection_counter(&self) -> Option<ConnectionCounter> {
        Some(ConnectionCounter::new(&self.kernel.as_ref()?.object.maps.flow_tables))
    }

    pub(crate) fn traffic(&self) -> TrafficReader {
        let Some(kernel) = &self.kernel else { return TrafficReader::default() };
        kernel.map_sync.traffic(&kernel.object.maps)
    }

    pub(crate) fn handshakes(&self) -> Option<Arc<HandshakeCounters>> {
        self.kernel.as_ref().map(|kernel| Arc::clone(&kernel.object.maps.handshakes))
    }
}
