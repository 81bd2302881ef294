//! Ends the flows of draining local backends after `drainTimeout`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

use kube_vip_common::flow::{Endpoint4, Endpoint6, Tuple4, Tuple6};

use super::backend_refs::AffectedBackend;
use super::frontends::protocol_of;
use crate::config::TransportAddr;
use crate::drivers::dataplane::ebpf::maps::Maps;
use crate::drivers::dataplane::ebpf::records::ip_version::{V4, V6};
use crate::drivers::dataplane::ebpf::sys::SysError;
use crate::plan::DataPlane;

#[derive(Debug, Default)]
pub(super) struct Drains {
    /// When each local backend began to drain; `None` once its flows have been ended.
    started: BTreeMap<TransportAddr, Option<Instant>>,
}

/// Lists the backends that have flows, including those that a previous agent removed.
pub(super) fn recover(maps: &Maps) -> Result<BTreeSet<TransportAddr>, SysError> {
    let mut backends = BTreeSet::new();
    maps.flow_tables.established::<V4>().read_batches(
        |keys: &[Tuple4], values: &[Endpoint4]| {
            for (tuple, endpoint) in keys.iter().zip(values) {
                backends.insert(server(tuple.protocol, endpoint.address.into(), endpoint.port));
            }
        },
    )?;
    maps.flow_tables.established::<V6>().read_batches(
        |keys: &[Tuple6], values: &[Endpoint6]| {
            for (tuple, endpoint) in keys.iter().zip(values) {
                backends.insert(server(tuple.protocol, endpoint.address.into(), endpoint.port));
            }
        },
    )?;
    Ok(backends)
}

impl Drains {
    /// Starts the drain timer of each affected backend that is `local` and gets no new flows, and cancels the timer of
    /// each that serves again. A timer that has already started is left alone.
    pub(super) fn update_timers(
        &mut self,
        local: &BTreeSet<TransportAddr>,
        affected_backends: &[AffectedBackend],
    ) {
        let now = Instant::now();
        for AffectedBackend { server, uses, .. } in affected_backends {
            if uses.serves() {
                self.started.remove(server);
            } else if local.contains(server) {
                self.started.entry(*server).or_insert(Some(now));
            }
        }
    }

    /// The local backends that get no new flows, including removed ones.
    pub(super) fn backends(&self) -> impl Iterator<Item = &TransportAddr> {
        self.started.keys()
    }

    pub(super) fn forget(&mut self, backend: &TransportAddr) {
        self.started.remove(backend);
    }

    /// Deletes the flows of backends whose drain has timed out, so that their next segment is reset.
    pub(super) fn expire(&mut self, maps: &Maps, desired: &DataPlane) -> Result<(), SysError> {
        let Some(limit) = desired.drain_timeout else {
            return Ok(());
        };

        let now = Instant::now();
        let mut ended = BTreeSet::new();
        for (server, start) in &self.started {
            if start.is_some_and(|start| now - start >= limit) {
                ended.insert(*server);
            }
        }
        if ended.is_empty() {
            return Ok(());
        }

        remove_flows(maps, &ended)?;
        for server in ended {
            // `None` marks the drain as finished, so that it does not start again.
            self.started.insert(server, None);
        }
        Ok(())
    }
}

/// Removes the established and half-open flows to these backends.
fn remove_flows(maps: &Maps, backends: &BTreeSet<TransportAddr>) -> Result<(), SysError> {
    let tables = &maps.flow_tables;
    for table in [tables.established::<V4>(), tables.half_open::<V4>()] {
        table.remove_if(|tuple: &Tuple4, endpoint: &Endpoint4| {
            backends.contains(&server(tuple.protocol, endpoint.address.into(), endpoint.port))
        })?;
    }
    for table in [tables.established::<V6>(), tables.half_open::<V6>()] {
        table.remove_if(|tuple: &Tuple6, endpoint: &Endpoint6| {
            backends.contains(&server(tuple.protocol, endpoint.address.into(), endpoint.port))
        })?;
    }

    // A handshake in the flow cache, which exists only for IPv4, has no flow record that the passes above could find.
    // It has only a reply record, whose key has the backend as its source. Removing that ends the handshake.
    tables.half_open::<V4>().remove_if(|reply: &Tuple4, _: &Endpoint4| {
        backends.contains(&server(reply.protocol, reply.source.into(), reply.source_port))
    })?;

    // The flow cache may still have copies of the removed connections.
    tables.cache.pause()
}

pub(super) fn server(protocol: u32, address: IpAddr, port: u16) -> TransportAddr {
    (address, port, protocol_of(protocol as u16))
}
