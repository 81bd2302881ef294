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
pub(super) const NEW_BACKENDS_PER_SWEEP: usize = 256;

impl MapSync {
    /// Forgets the removed local backends that have no flows, once enough backends have accumulated. Takes effect with
    /// the next update of the eBPF map `VIPS`.
    ///
    /// `closed_port` is a local port without a listener, to which the programs send segments to have them reset; 0 if
    /// there is none. It is registered like a backend, and must not be forgotten.
    pub(super) fn sweep_former_backends(
        &mut self,
        maps: &Maps,
        desired: &DataPlane,
        closed_port: u16,
    ) {
        if self.known_local_backends.len() < self.backend_count_for_next_sweep {
            return;
        }

        let removed = self.removed_local_backends(desired, closed_port);
        match backends_without_flows(maps, removed) {
            Ok(unused) => self.forget_backends(&unused),
            Err(error) => warn!(%error, "failed to read the flow maps; keeping removed backends"),
        }
        self.backend_count_for_next_sweep =
            self.known_local_backends.len() + NEW_BACKENDS_PER_SWEEP;
    }

    /// Lists the local backends that have left all frontends, and are remembered only for the sake of their open flows.
    ///
    /// `closed_port` is a local port without a listener, to which the programs send segments to have them reset; 0 if
    /// there is none.
    fn removed_local_backends(
        &self,
        desired: &DataPlane,
        closed_port: u16,
    ) -> BTreeSet<TransportAddr> {
        let mut former_backends = BTreeSet::new();
        // `drains` lists all local backends that get no new flows.
        for backend @ (address, ..) in self.drains.backends() {
            let is_removed = self.backend_ids.get(backend).is_none();
            // A backend with a VIP's address represents the service proxy, whose connections may have no flow records.
            let is_service_proxy = desired.vips.contains_key(address);
            if is_removed && !is_service_proxy {
                former_backends.insert(*backend);
            }
        }

        // The closed port is registered as a local backend at each of this node's addresses. It is still in use.
        for closed_address in closed_ports(desired, closed_port) {
            former_backends.remove(&closed_address);
        }
        former_backends
    }

    /// Forgets these removed local backends, and makes the next update compare all of the map `VIPS`, so that their
    /// addresses leave it.
    fn forget_backends(&mut self, backends: &BTreeSet<TransportAddr>) {
        for backend in backends {
            self.known_local_backends.remove(backend);
            self.drains.forget(backend);
        }

        if !backends.is_empty() {
            self.applied_vip_inputs = None;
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

    // First take out the backends with a handshake in the flow cache, which exists only for IPv4. Such a handshake has
    // only a reply record in the half-open table. The source in a reply's key is the backend. Records do not show their
    // direction, so every key is treated as a reply's. At worst, a backend is then remembered for longer.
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
                let has_left_time_wait = is_forgotten(V::flags(record), V::stamp(record), now);
                if !has_left_time_wait {
                    backends.remove(&backend_of_flow::<V>(key, record));
                }
            }
        })?;
    }
    Ok(())
}
