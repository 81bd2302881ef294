//! Forgets the removed local backends that have no connection left.
//!
//! Each has an entry in `VIPS`. Where Pods get ever new addresses, as with IPv6, they would fill that map.

use std::collections::BTreeSet;

use kube_vip_common::flow::{Endpoint4, Endpoint6, Tuple4, Tuple6, is_forgotten};
use tracing::warn;

use super::MapSync;
use super::addresses::closed_ports;
use super::drains::server;
use crate::config::TransportAddr;
use crate::drivers::dataplane::ebpf::clock;
use crate::drivers::dataplane::ebpf::maps::Maps;
use crate::drivers::dataplane::ebpf::records::ip_version::{V4, V6};
use crate::drivers::dataplane::ebpf::sys::SysError;
use crate::plan::DataPlane;

/// A sweep reads all flows, so it waits for this many new local backends.
pub(super) const SWEEP_AFTER: usize = 256;

impl MapSync {
    /// Forgets the removed local backends that have no flows, once enough backends have accumulated. Takes effect with
    /// the next update of `VIPS`.
    pub(super) fn sweep_former_backends(
        &mut self,
        maps: &Maps,
        desired: &DataPlane,
        closed_port: u16,
    ) {
        if self.known_local_backends.len() < self.sweep_at {
            return;
        }

        // The candidates are the local backends that get no new flows.
        let mut former = BTreeSet::new();
        for backend @ (address, ..) in self.drains.backends() {
            let is_removed = self.backend_ids.get(backend).is_none();
            // A backend with a VIP's address represents the service proxy, whose connections may have no flow records.
            let is_service_proxy = desired.vips.contains_key(address);
            if is_removed && !is_service_proxy {
                former.insert(*backend);
            }
        }
        // The port to which segments are delivered to be reset is listed like a backend, and must stay.
        for port in closed_ports(desired, closed_port) {
            former.remove(&port);
        }

        match without_flows(maps, former) {
            Ok(unused) => self.forget_backends(&unused),
            Err(error) => warn!(%error, "failed to read the flow maps; keeping removed backends"),
        }
        self.sweep_at = self.known_local_backends.len() + SWEEP_AFTER;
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
fn without_flows(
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
        for reply in keys {
            backends.remove(&server(reply.protocol, reply.source.into(), reply.source_port));
        }
    })?;

    // All other flows have a record with the backend as its value. Half-open ones are read first, so that a flow whose
    // handshake completes meanwhile is not missed.
    for table in [tables.half_open::<V4>(), tables.established::<V4>()] {
        table.read_batches(|keys: &[Tuple4], values: &[Endpoint4]| {
            for (tuple, flow) in keys.iter().zip(values) {
                if !is_forgotten(flow.flags, flow.stamp, now) {
                    backends.remove(&server(tuple.protocol, flow.address.into(), flow.port));
                }
            }
        })?;
    }

    for table in [tables.half_open::<V6>(), tables.established::<V6>()] {
        table.read_batches(|keys: &[Tuple6], values: &[Endpoint6]| {
            for (tuple, flow) in keys.iter().zip(values) {
                if !is_forgotten(flow.flags, flow.stamp, now) {
                    backends.remove(&server(tuple.protocol, flow.address.into(), flow.port));
                }
            }
        })?;
    }
    Ok(backends)
}
