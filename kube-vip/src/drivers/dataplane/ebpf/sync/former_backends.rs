//! Forgets the removed local backends that have no connection left.
//!
//! Each has an entry in `VIPS`. Where Pods get ever new addresses, as with IPv6, they would fill that map.

use std::collections::BTreeSet;

use kube_vip_common::flow::{Endpoint4, Tuple4, is_forgotten};
use tracing::warn;

use super::MapSync;
use super::addresses::closed_ports;
use super::drains::{backend_of_flow, backend_of_reply};
use crate::config::TransportAddr;
use crate::drivers::dataplane::ebpf::clock;
use crate::drivers::dataplane::ebpf::flow_tables::FlowTables;
use crate::drivers::dataplane::ebpf::maps::Maps;
use crate::drivers::dataplane::ebpf::records::ip_version::{V4, V6, Version};
use crate::drivers::dataplane::ebpf::sys::SysError;
use crate::plan::DataPlane;

/// A sweep reads all flows, so it waits for this many new local backends.
pub(super) const SWEEP_AFTER: usize = 256;

impl MapSync {
    /// Forgets the removed local backends that have no flows, once enough backends have accumulated. Takes effect with
    /// the next update of the eBPF map `VIPS`. `closed_port` is the port used for TCP resets, or 0.
    pub(super) fn sweep_former_backends(
        &mut self,
        maps: &Maps,
        desired: &DataPlane,
        closed_port: u16,
    ) {
        if self.known_local_backends.len() < self.sweep_at {
            return;
        }

        let removed = self.removed_local_backends(desired, closed_port);
        match backends_without_flows(maps, removed) {
            Ok(unused) => self.forget_backends(&unused),
            Err(error) => warn!(%error, "failed to read the flow maps; keeping removed backends"),
        }
        self.sweep_at = self.known_local_backends.len() + SWEEP_AFTER;
    }

    /// The local backends that have left all frontends, and are remembered only for the sake of their open flows.
    /// `closed_port` is the port used for TCP resets, or 0.
    fn removed_local_backends(
        &self,
        desired: &DataPlane,
        closed_port: u16,
    ) -> BTreeSet<TransportAddr> {
        let mut removed = BTreeSet::new();
        // `drains` lists all local backends that get no new flows.
        for backend @ (address, ..) in self.drains.backends() {
            let is_removed = self.backend_ids.get(backend).is_none();
            // A backend with a VIP's address represents the service proxy, whose connections may have no flow records.
            let is_service_proxy = desired.vips.contains_key(address);
            if is_removed && !is_service_proxy {
                removed.insert(*backend);
            }
        }

        // The closed port is listed like a backend, and must stay.
        for port in closed_ports(desired, closed_port) {
            removed.remove(&port);
        }
        removed
    }

    /// Forgets these removed local backends, and makes the next update compare all of the map `VIPS`, so that their
    /// addresses leave it.
    fn forget_backends(&mut self, backends: &BTreeSet<TransportAddr>) {
        for backend in backends {
            self.known_local_backends.remove(backend);
            self.drains.forget(backend);
        }

        if !backends.is_empty() {
            self.applied_vips = None;
        }
    }
}

/// Returns those of `backends` that no flow record needs any more.
fn backends_without_flows(
    maps: &Maps,
    mut backends: BTreeSet<TransportAddr>,
) -> Result<BTreeSet<TransportAddr>, SysError> {
    if backends.is_empty() {
        return Ok(backends);
    }

    let tables = &maps.flow_tables;
    let now = clock::seconds();

    // A handshake in the flow cache, which exists only for IPv4, has just a reply record, whose key has the backend as
    // its source. Records do not show their direction, so this pass takes every key for a reply. At worst, that keeps a
    // backend for longer.
    tables.half_open::<V4>().read_batches(|keys: &[Tuple4], _: &[Endpoint4]| {
        for key in keys {
            backends.remove(&backend_of_reply(key));
        }
    })?;

    exclude_backends_with_flows::<V4>(tables, &mut backends, now)?;
    exclude_backends_with_flows::<V6>(tables, &mut backends, now)?;
    Ok(backends)
}

/// Removes from `backends` those that have a flow record of IP version `V`. A closed connection counts until it has
/// left TIME-WAIT. `now` is in seconds.
fn exclude_backends_with_flows<V: Version>(
    tables: &FlowTables,
    backends: &mut BTreeSet<TransportAddr>,
    now: u32,
) -> Result<(), SysError> {
    // Half-open flows are read first, so that a flow whose handshake completes meanwhile is not missed.
    for table in [tables.half_open::<V>(), tables.established::<V>()] {
        table.read_batches(|keys: &[V::Tuple], records: &[V::Endpoint]| {
            for (key, record) in keys.iter().zip(records) {
                if !is_forgotten(V::flags(record), V::stamp(record), now) {
                    backends.remove(&backend_of_flow::<V>(key, record));
                }
            }
        })?;
    }
    Ok(())
}
