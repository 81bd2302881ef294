//! Ends the flows of draining local backends after `drainTimeout`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use kube_vip_common::flow::{Endpoint4, Tuple4};

use super::backend_refs::AffectedBackend;
use super::frontends::protocol_of;
use super::server;
use crate::config::TransportAddr;
use crate::drivers::dataplane::ebpf::flow_tables::FlowTables;
use crate::drivers::dataplane::ebpf::maps::Maps;
use crate::drivers::dataplane::ebpf::records::ip_version::{V4, V6, Version};
use crate::drivers::dataplane::ebpf::sys::SysError;
use crate::plan::DataPlane;

#[derive(Debug, Default)]
pub(super) struct Drains {
    /// When each local backend began to drain; `None` once its flows have been ended.
    started: BTreeMap<TransportAddr, Option<Instant>>,
}

/// Lists the local backends that have established flows, including those that a previous agent removed.
pub(super) fn backends_with_flows(maps: &Maps) -> Result<BTreeSet<TransportAddr>, SysError> {
    let mut backends = BTreeSet::new();
    add_backends_with_flows::<V4>(&maps.flow_tables, &mut backends)?;
    add_backends_with_flows::<V6>(&maps.flow_tables, &mut backends)?;
    Ok(backends)
}

/// Adds the backend of each established flow of IP version `V` to `backends`.
fn add_backends_with_flows<V: Version>(
    tables: &FlowTables,
    backends: &mut BTreeSet<TransportAddr>,
) -> Result<(), SysError> {
    tables.established::<V>().read_batches(|keys: &[V::Tuple], records: &[V::Endpoint]| {
        for (key, record) in keys.iter().zip(records) {
            backends.insert(backend_of_flow::<V>(key, record));
        }
    })
}

impl Drains {
    /// Starts the drain timer of each affected backend that is `local` and gets no new flows, and cancels the timer of
    /// each that serves again. A timer that has already started is left alone.
    ///
    /// An entry of `started` is a timer's start time, or `None` once the timer has expired. That entry stays too.
    pub(super) fn update_timers(
        &mut self,
        local: &BTreeSet<TransportAddr>,
        affected_backends: &[AffectedBackend],
    ) {
        let now = Instant::now();
        for AffectedBackend { server, ref_counts, .. } in affected_backends {
            if ref_counts.accepts_new_flows() {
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
    remove_flow_records::<V4>(tables, backends)?;
    remove_flow_records::<V6>(tables, backends)?;

    // A handshake in the flow cache, which exists only for IPv4, has no flow record that the passes above could find.
    // It has only a reply record, whose key has the backend as its source. Removing that ends the handshake.
    tables.half_open::<V4>().remove_if(|reply_key: &Tuple4, _: &Endpoint4| {
        backends.contains(&backend_of_reply(reply_key))
    })?;

    // The flow cache may still have copies of the removed connections. Pausing invalidates them, and the next check of
    // the flow tables resumes the cache.
    tables.cache.pause()
}

/// Removes the records of the established and half-open flows of IP version `V` that lead to one of `backends`.
fn remove_flow_records<V: Version>(
    tables: &FlowTables,
    backends: &BTreeSet<TransportAddr>,
) -> Result<(), SysError> {
    for table in [tables.established::<V>(), tables.half_open::<V>()] {
        table.remove_if(|key: &V::Tuple, record: &V::Endpoint| {
            backends.contains(&backend_of_flow::<V>(key, record))
        })?;
    }
    Ok(())
}

/// The backend to which a flow's record rewrites its packets.
pub(super) fn backend_of_flow<V: Version>(key: &V::Tuple, record: &V::Endpoint) -> TransportAddr {
    let (.., protocol) = V::parts(key);
    server(protocol_of(protocol.into()), V::address(record))
}

/// The address, port and protocol of the backend that sends the IPv4 replies with this key.
pub(super) fn backend_of_reply(reply_key: &Tuple4) -> TransportAddr {
    let (backend, _, protocol) = V4::parts(reply_key);
    // `server` only combines these into a `TransportAddr`.
    server(protocol_of(protocol.into()), backend)
}
