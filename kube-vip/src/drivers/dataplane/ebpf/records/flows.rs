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
    let found = map.lookup::<_, V::Endpoint>(key)?;
    Ok(found.and_then(|endpoint| {
        let (server, since) = servers.of::<V>(&endpoint)?;
        Some((flow::<V>(key), server, since))
    }))
}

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

pub(super) fn put_strays<'a, V: Version>(
    tables: &FlowTables,
    strays: &FlowTable,
    reported: impl Iterator<Item = &'a Recorded>,
    node: u32,
) -> Result<Vec<Recorded>, SysError> {
    let flows = tables.established::<V>();
    let (mut keys, mut values, mut newer) = (Vec::new(), Vec::new(), Vec::new());
    for Recorded { flow, since } in reported {
        let key = V::tuple(flow.client, flow.vip, flow.protocol);
        let (here, other) = conflicting_flows::<V>(flows, strays, &key, node)?;
        let last = here.max(other).unwrap_or(0);
        if is_newer(last, *since) {
            newer.push(Recorded { flow: *flow, since: last });
            continue;
        }
        if here.is_some_and(|here| is_newer(*since, here)) {
            flows.remove(&key)?;
            tables.cache.pause()?;
        }
        keys.push(key);
        values.push(Stray { node, since: *since });
    }
    strays.update_batch(&keys, &values)?;
    Ok(newer)
}

pub(super) fn offer_stray<V: Version>(
    flows: &FlowTable,
    strays: &FlowTable,
    reported: &Recorded,
    node: u32,
) -> Result<(Put, Option<Recorded>), SysError> {
    let Recorded { flow, since } = *reported;
    let key = V::tuple(flow.client, flow.vip, flow.protocol);
    let (here, other) = conflicting_flows::<V>(flows, strays, &key, node)?;
    if let Some(last) = here.max(other) {
        return Ok((Put::Kept, is_newer(last, since).then_some(Recorded { flow, since: last })));
    }
    // Without a start time, any other host's report overrides this entry.
    strays.update(&key, &Stray { node, since: 0 })?;
    Ok((Put::Written, None))
}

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
    put_udp_stray::<V>(tables, flow, node, false)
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

/// The start times of conflicting flows with the same key: a local one, and one on a host other than `node`.
fn conflicting_flows<V: Version>(
    flows: &FlowTable,
    strays: &FlowTable,
    key: &V::Tuple,
    node: u32,
) -> Result<(Option<u32>, Option<u32>), SysError> {
    let here = flows.lookup::<_, V::Endpoint>(key)?;
    let other = strays.lookup::<_, Stray>(key)?;
    Ok((here.and_then(|it| V::since(&it)), other.filter(|it| it.node != node).map(|it| it.since)))
}
