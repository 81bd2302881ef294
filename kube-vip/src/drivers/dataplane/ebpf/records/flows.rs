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

/// Whether start time `one` is so much later than `other` that it must belong to a new connection with the same
/// ports.
fn is_newer(one: u32, other: u32) -> bool {
    one != 0 && other != 0 && one > other.saturating_add(AGE_TOLERANCE)
}

/// Visits the flows that are still open, each with whether it was left to the service proxy.
pub(super) fn live<V: Version>(
    map: &FlowTable,
    each: &mut impl FnMut(Recorded, bool),
) -> Result<(), SysError> {
    map.read_batches(|keys: &[V::Tuple], values: &[V::Endpoint]| {
        for (key, endpoint) in keys.iter().zip(values) {
            if let Some(since) = V::since(endpoint) {
                let flow = flow::<V>(key);
                let (server, _) = V::server(endpoint);
                // A flow that the service proxy has is recorded with the VIP as its backend.
                let is_proxied = server == flow.vip && V::flags(endpoint) & UNTRANSLATED == 0;
                each(Recorded { flow, since }, is_proxied);
            }
        }
    })
}

pub(super) fn get<V: Version>(
    map: &FlowTable,
    servers: &Servers<'_>,
    key: &V::Tuple,
) -> Result<Option<(Flow, SocketAddr, u32)>, SysError> {
    let Some(endpoint) = map.lookup::<_, V::Endpoint>(key)? else { return Ok(None) };
    let Some((server, since)) = servers.of::<V>(&endpoint) else { return Ok(None) };
    Ok(Some((flow::<V>(key), server, since)))
}

/// Visits each flow whose backend is known, with that backend and its timestamp.
pub(super) fn all<V: Version>(
    map: &FlowTable,
    servers: &Servers<'_>,
    each: &mut impl FnMut(&Flow, SocketAddr, u32),
) -> Result<(), SysError> {
    map.read_batches(|keys: &[V::Tuple], values: &[V::Endpoint]| {
        for (key, endpoint) in keys.iter().zip(values) {
            if let Some((server, stamp)) = servers.of::<V>(endpoint) {
                each(&flow::<V>(key), server, stamp);
            }
        }
    })
}

/// Stores that the peer `node` has these flows, and removes older local flows with the same key. Returns the known
/// flows that are newer than their report, which is then ignored.
pub(super) fn put_strays<'a, V: Version>(
    tables: &FlowTables,
    reported: impl Iterator<Item = &'a Recorded> + Clone,
    node: u32,
) -> Result<Vec<Recorded>, SysError> {
    tables.reserve(V::STRAYS, reported.clone().count() as u32);

    let mut keys = Vec::new();
    let mut values = Vec::new();
    let mut newer = Vec::new();
    for &Recorded { flow, since } in reported {
        let key = V::tuple(flow.client, flow.vip, flow.protocol);
        let conflicts = conflicting_flows::<V>(tables, &key, node)?;

        let latest = conflicts.latest().unwrap_or(0);
        if is_newer(latest, since) {
            newer.push(Recorded { flow, since: latest });
            continue;
        }

        if conflicts.local.is_some_and(|local| is_newer(since, local)) {
            tables.established::<V>().remove(&key)?;
            tables.cache.pause()?;
        }
        keys.push(key);
        values.push(Stray { node, since });
    }

    tables.strays::<V>().update_batch(&keys, &values)?;
    Ok(newer)
}

/// Stores that the peer `node` has a flow, unless this host or another peer has it. Also returns that conflicting flow
/// if it is newer than the report.
pub(super) fn offer_stray<V: Version>(
    tables: &FlowTables,
    reported: &Recorded,
    node: u32,
) -> Result<(Put, Option<Recorded>), SysError> {
    tables.reserve(V::STRAYS, 1);

    let Recorded { flow, since } = *reported;
    let key = V::tuple(flow.client, flow.vip, flow.protocol);
    let conflicts = conflicting_flows::<V>(tables, &key, node)?;
    if let Some(latest) = conflicts.latest() {
        let newer = is_newer(latest, since).then_some(Recorded { flow, since: latest });
        return Ok((Put::Kept, newer));
    }

    // Without a start time, any other host's report overrides this entry.
    tables.strays::<V>().update(&key, &Stray { node, since: 0 })?;
    Ok((Put::Written, None))
}

/// Stores that the peer `node` has a UDP session, unless the table has no room for it. With `displaces`, a local flow
/// with the same key ends.
pub(super) fn put_udp_stray<V: Version>(
    tables: &FlowTables,
    flow: &Flow,
    node: u32,
    displaces: bool,
) -> Result<Put, SysError> {
    let key = V::tuple(flow.client, flow.vip, flow.protocol);
    let strays = tables.strays::<V>();
    let is_known = strays.lookup::<_, Stray>(&key)?.is_some();
    if !is_known && !tables.reserve_udp_stray::<V>() {
        return Ok(Put::Kept);
    }

    strays.update(&key, &Stray { node, since: Records::now() })?;
    if displaces {
        tables.half_open::<V>().remove(&key)?;
        tables.established::<V>().remove(&key)?;
    }
    Ok(Put::Written)
}

/// Like [`put_udp_stray`], unless the session is already known, here or on a peer.
pub(super) fn offer_udp_stray<V: Version>(
    tables: &FlowTables,
    flow: &Flow,
    node: u32,
) -> Result<Put, SysError> {
    let key = V::tuple(flow.client, flow.vip, flow.protocol);
    let is_reported = tables.strays::<V>().lookup::<_, Stray>(&key)?.is_some();
    let is_local = tables.established::<V>().lookup::<_, V::Endpoint>(&key)?.is_some();
    if is_reported || is_local {
        return Ok(Put::Kept);
    }

    let displaces = false;
    put_udp_stray::<V>(tables, flow, node, displaces)
}

pub(super) fn strays<V: Version>(
    tables: &FlowTables,
    each: &mut impl FnMut(Flow, u32),
) -> Result<(), SysError> {
    tables.strays::<V>().read_batches(|keys: &[V::Tuple], values: &[Stray]| {
        for (key, stray) in keys.iter().zip(values) {
            each(flow::<V>(key), stray.node);
        }
    })
}

pub(super) fn stray_node<V: Version>(
    tables: &FlowTables,
    flow: &Flow,
) -> Result<Option<u32>, SysError> {
    let key = V::tuple(flow.client, flow.vip, flow.protocol);
    Ok(tables.strays::<V>().lookup::<_, Stray>(&key)?.map(|stray| stray.node))
}

pub(super) fn remove_stray<V: Version>(tables: &FlowTables, flow: &Flow) -> Result<(), SysError> {
    tables.strays::<V>().remove(&V::tuple(flow.client, flow.vip, flow.protocol))
}

pub(super) fn may_be_open<V: Version>(tables: &FlowTables, flow: &Flow) -> Result<bool, SysError> {
    const FINS: u16 = CLIENT_DONE | BACKEND_DONE;

    let key = V::tuple(flow.client, flow.vip, flow.protocol);
    let record = tables.established::<V>().lookup::<_, V::Endpoint>(&key)?;
    Ok(record.is_some_and(|record| V::flags(&record) & FINS != FINS))
}

/// The start times of the known flows that have the key of a reported one.
struct Conflicts {
    local: Option<u32>,
    /// The flow is on a peer other than the reporting one.
    remote: Option<u32>,
}

impl Conflicts {
    fn latest(&self) -> Option<u32> {
        self.local.max(self.remote)
    }
}

/// Looks up the flows with this key on hosts other than `node`.
fn conflicting_flows<V: Version>(
    tables: &FlowTables,
    key: &V::Tuple,
    node: u32,
) -> Result<Conflicts, SysError> {
    let endpoint = tables.established::<V>().lookup::<_, V::Endpoint>(key)?;
    let stray = tables.strays::<V>().lookup::<_, Stray>(key)?;

    let local = endpoint.and_then(|endpoint| V::since(&endpoint));
    let remote = stray.filter(|stray| stray.node != node).map(|stray| stray.since);
    Ok(Conflicts { local, remote })
}
