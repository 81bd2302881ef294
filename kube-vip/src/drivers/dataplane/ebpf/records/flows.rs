//! Reads and writes local flows (`FLOWS4`, `FLOWS6`) and strays, the flows that peers report (`STRAYS4`, `STRAYS6`).

use std::net::SocketAddr;

use kube_vip_common::flow::{BACKEND_DONE, CLIENT_DONE, UNTRANSLATED};
use kube_vip_common::stray::Stray;

use super::ip_version::{Version, flow};
use super::servers::Servers;
use super::{Flow, Put, Recorded, Records};
use crate::drivers::dataplane::ebpf::flow_tables::{FlowTable, FlowTables};
use crate::drivers::dataplane::ebpf::sys::SysError;

/// The tolerance for comparing start times, in seconds. Peers report ages in whole seconds, and with a delay.
const AGE_TOLERANCE: u32 = 3;

/// Whether `start` is so much later than `other_start` that it must belong to a new connection with the same ports. A
/// start time of 0 is unknown.
fn is_newer(start: u32, other_start: u32) -> bool {
    start != 0 && other_start != 0 && start > other_start.saturating_add(AGE_TOLERANCE)
}

/// Calls `each(flow_with_start_time, is_proxied)` for every open flow in `map`. `is_proxied` is true if the flow was
/// left to the service proxy, such as kube-proxy.
pub(super) fn visit_open<V: Version>(
    map: &FlowTable,
    each: &mut impl FnMut(Recorded, bool),
) -> Result<(), SysError> {
    map.read_batches(|keys: &[V::Tuple], values: &[V::Endpoint]| {
        for (key, record) in keys.iter().zip(values) {
            if let Some(since) = V::start_time_if_open(record) {
                let flow = flow::<V>(key);
                let server = V::address(record);
                // Two kinds of flows are recorded with the VIP as their backend: the service proxy's, and those that
                // our own netfilter rules translate. The flag `UNTRANSLATED` marks only the second kind.
                let uses_our_netfilter_rules = V::flags(record) & UNTRANSLATED != 0;
                let is_proxied = server == flow.vip && !uses_our_netfilter_rules;
                each(Recorded { flow, since }, is_proxied);
            }
        }
    })
}

/// Looks up a flow to a local backend, and returns it with that backend and its timestamp. Returns `None` if the flow
/// or its backend is unknown.
pub(super) fn get<V: Version>(
    map: &FlowTable,
    servers: &Servers<'_>,
    key: &V::Tuple,
) -> Result<Option<(Flow, SocketAddr, u32)>, SysError> {
    let Some(endpoint) = map.lookup::<_, V::Endpoint>(key)? else { return Ok(None) };
    let Some((server, since)) = servers.of::<V>(&endpoint) else { return Ok(None) };
    Ok(Some((flow::<V>(key), server, since)))
}

/// Calls `each(flow, backend, timestamp)` for each flow whose backend is known. The timestamp is the record's own: a
/// start time or the time of a packet, depending on the flow's protocol and state.
pub(super) fn visit_with_backend<V: Version>(
    map: &FlowTable,
    backend_lookup: &Servers<'_>,
    each: &mut impl FnMut(&Flow, SocketAddr, u32),
) -> Result<(), SysError> {
    map.read_batches(|keys: &[V::Tuple], records: &[V::Endpoint]| {
        for (key, record) in keys.iter().zip(records) {
            let backend_and_timestamp = backend_lookup.of::<V>(record);
            if let Some((backend, stamp)) = backend_and_timestamp {
                each(&flow::<V>(key), backend, stamp);
            }
        }
    })
}

/// Stores the flows that the peer `node` has `reported` as its own, so that the programs forward their packets there.
/// Each `Recorded` is a flow with its start time.
///
/// Clients reuse ports, so a report may have the key of a flow that is known here or on another peer. If the known flow
/// began later, the report is not stored, and the known flow is returned. If a local flow began earlier, it is removed.
pub(super) fn put_strays<'a, V: Version>(
    tables: &FlowTables,
    reported: impl Iterator<Item = &'a Recorded> + Clone,
    node: u32,
) -> Result<Vec<Recorded>, SysError> {
    tables.reserve(V::STRAYS, reported.clone().count() as u32);

    let mut keys = Vec::new();
    let mut values = Vec::new();
    let mut newer_known_flows = Vec::new();
    for &Recorded { flow, since } in reported {
        let key = V::tuple(flow.client, flow.vip, flow.protocol);
        let conflicts = conflicting_start_times::<V>(tables, &key, node)?;

        if let Some(latest_known_start) = conflicts.latest_start()
            && is_newer(latest_known_start, since)
        {
            newer_known_flows.push(Recorded { flow, since: latest_known_start });
            continue;
        }

        let supersedes_local_flow =
            conflicts.local_start.is_some_and(|local_start| is_newer(since, local_start));
        if supersedes_local_flow {
            tables.established::<V>().remove(&key)?;
            // The flow cache may still have a copy of the removed flow. Pausing the cache invalidates it, and the task
            // that resizes the flow tables resumes the cache later.
            tables.cache.pause()?;
        }
        keys.push(key);
        values.push(Stray { node, since });
    }

    tables.strays::<V>().update_batch(&keys, &values)?;
    Ok(newer_known_flows)
}

/// Records that the peer `node` has the `reported` flow, so that the programs forward its packets there. This is for
/// reports that the caller cannot verify, so they never replace a flow on this host or on another peer.
///
/// If such a flow exists, it is kept, and the result is [`Put::Kept`]. The result includes that flow if it is newer.
pub(super) fn offer_stray<V: Version>(
    tables: &FlowTables,
    reported: &Recorded,
    node: u32,
) -> Result<(Put, Option<Recorded>), SysError> {
    tables.reserve(V::STRAYS, 1);

    let Recorded { flow, since } = *reported;
    let key = V::tuple(flow.client, flow.vip, flow.protocol);
    let conflicts = conflicting_start_times::<V>(tables, &key, node)?;
    if let Some(latest) = conflicts.latest_start() {
        let newer = is_newer(latest, since).then_some(Recorded { flow, since: latest });
        return Ok((Put::Kept, newer));
    }

    // With the start time 0 (unknown), this record never wins against another host's report.
    tables.strays::<V>().update(&key, &Stray { node, since: 0 })?;
    Ok((Put::Written, None))
}

/// Records that the peer `node` has a UDP session, so that the programs forward its packets there. If
/// `ends_local_flow`, also removes a flow with the same key on this host.
///
/// If there is no room for the record, the tables are kept as they are, and the result is [`Put::Kept`].
pub(super) fn put_udp_stray<V: Version>(
    tables: &FlowTables,
    flow: &Flow,
    node: u32,
    ends_local_flow: bool,
) -> Result<Put, SysError> {
    let key = V::tuple(flow.client, flow.vip, flow.protocol);
    let strays = tables.strays::<V>();
    let is_known = strays.lookup::<_, Stray>(&key)?.is_some();
    if !is_known && !tables.reserve_udp_stray::<V>() {
        return Ok(Put::Kept);
    }

    strays.update(&key, &Stray { node, since: Records::now() })?;
    if ends_local_flow {
        tables.half_open::<V>().remove(&key)?;
        tables.established::<V>().remove(&key)?;
    }
    Ok(Put::Written)
}

/// Stores a "stray", a record that leads a UDP session's packets to the peer `node`, unless this host has the session
/// itself or already has such a record for it.
pub(super) fn offer_udp_stray<V: Version>(
    tables: &FlowTables,
    flow: &Flow,
    node: u32,
) -> Result<Put, SysError> {
    let key = V::tuple(flow.client, flow.vip, flow.protocol);
    let is_known_on_peer = tables.strays::<V>().lookup::<_, Stray>(&key)?.is_some();
    let is_local = tables.established::<V>().lookup::<_, V::Endpoint>(&key)?.is_some();
    if is_known_on_peer || is_local {
        return Ok(Put::Kept);
    }

    let ends_local_flow = false;
    put_udp_stray::<V>(tables, flow, node, ends_local_flow)
}

/// Calls `each(flow, node)` for every flow that a peer has reported as its own. `node` is that peer's index into
/// `NODES`.
pub(super) fn for_each_stray<V: Version>(
    tables: &FlowTables,
    each: &mut impl FnMut(Flow, u32),
) -> Result<(), SysError> {
    tables.strays::<V>().read_batches(|keys: &[V::Tuple], values: &[Stray]| {
        for (key, stray) in keys.iter().zip(values) {
            each(flow::<V>(key), stray.node);
        }
    })
}

/// The index into `NODES` of the peer that has reported `flow` as its own, if one has.
pub(super) fn stray_node<V: Version>(
    tables: &FlowTables,
    flow: &Flow,
) -> Result<Option<u32>, SysError> {
    let key = V::tuple(flow.client, flow.vip, flow.protocol);
    Ok(tables.strays::<V>().lookup::<_, Stray>(&key)?.map(|stray| stray.node))
}

/// Forgets that a peer has reported `flow` as its own.
pub(super) fn remove_stray<V: Version>(tables: &FlowTables, flow: &Flow) -> Result<(), SysError> {
    tables.strays::<V>().remove(&V::tuple(flow.client, flow.vip, flow.protocol))
}

/// Whether this host has a record of the connection that lacks a FIN from at least one side. A reset does not count as
/// a close, because it may have been forged.
pub(super) fn may_be_open<V: Version>(tables: &FlowTables, flow: &Flow) -> Result<bool, SysError> {
    const BOTH_FINS: u16 = CLIENT_DONE | BACKEND_DONE;

    let key = V::tuple(flow.client, flow.vip, flow.protocol);
    let record = tables.established::<V>().lookup::<_, V::Endpoint>(&key)?;
    Ok(record.is_some_and(|record| V::flags(&record) & BOTH_FINS != BOTH_FINS))
}

/// The start times of the known flows that have the key of a reported one.
struct ConflictingStartTimes {
    local_start: Option<u32>,
    /// The flow is on a peer other than the reporting one.
    remote_start: Option<u32>,
}

impl ConflictingStartTimes {
    fn latest_start(&self) -> Option<u32> {
        self.local_start.max(self.remote_start)
    }
}

/// Looks for flows that conflict with the one that the peer `node` has reported under `key`. Returns the start time of
/// such a flow on this host, and of one that another peer has reported. The caller uses them to tell which is newest.
fn conflicting_start_times<V: Version>(
    tables: &FlowTables,
    key: &V::Tuple,
    node: u32,
) -> Result<ConflictingStartTimes, SysError> {
    let local_record = tables.established::<V>().lookup::<_, V::Endpoint>(key)?;

    // The table of strays holds the flows that peers have reported.
    let peer_report = tables.strays::<V>().lookup::<_, Stray>(key)?;

    let local_start = local_record.and_then(|local_record| V::start_time_if_open(&local_record));
    let remote_start = match peer_report {
        Some(report) if report.node != node => Some(report.since),
        _ => None,
    };
    Ok(ConflictingStartTimes { local_start, remote_start })
}
