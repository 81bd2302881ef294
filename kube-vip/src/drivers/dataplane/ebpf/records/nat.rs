//! Reads and writes the NAT flows in `NAT4` and `NAT6`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use kube_vip_common::nat::REPLY;

use super::ip_version::{Direction, Version, flow, link, words};
use super::{Flow, Link, Put, Translation};
use crate::drivers::dataplane::ebpf::flow_tables::FlowTable;
use crate::drivers::dataplane::ebpf::sys::SysError;

pub(super) fn get<V: Version>(
    map: &FlowTable,
    key: &V::Tuple,
) -> Result<Option<Translation>, SysError> {
    let read = |key: &V::Tuple| map.lookup::<_, V::Nat>(key);
    let Some(nat) = read(key)? else { return Ok(None) };
    let (direction, protocol) = (V::direction(&nat), V::parts(key).2);
    if direction.flags & REPLY == 0 {
        return assemble::<V>(map, key, &direction);
    }
    let key = V::tuple(direction.destination, direction.source, protocol);
    let Some(nat) = read(&key)? else { return Ok(None) };
    assemble::<V>(map, &key, &V::direction(&nat))
}

/// Assembles both directions of a flow from its client-to-backend entry.
fn assemble<V: Version>(
    map: &FlowTable,
    key: &V::Tuple,
    there: &Direction,
) -> Result<Option<Translation>, SysError> {
    let flow = flow::<V>(key);
    if there.flags & REPLY != 0 || there.source.ip() != flow.vip.ip() {
        return Ok(None);
    }
    let back = V::tuple(there.destination, there.source, flow.protocol);
    let back = map.lookup::<_, V::Nat>(&back)?;
    let back = back.map(|nat| V::direction(&nat));
    // Another connection may have reused the reply entry.
    let back = back.filter(|back| back.destination == flow.client && back.source == flow.vip);
    let Some(back) = back else { return Ok(None) };
    Ok(Some(Translation {
        flow,
        port: there.source.port(),
        server: there.destination,
        backend: there.backend,
        state: there.state,
        seen: there.seen,
        to_client: link(&back),
        to_server: link(there),
    }))
}

pub(super) fn all<V: Version>(
    map: &FlowTable,
    wanted: &mut bool,
    each: &mut impl FnMut(Vec<Translation>) -> bool,
) -> Result<(), SysError> {
    let mut failed = Ok(());
    map.read_batches(|keys: &[V::Tuple], values: &[V::Nat]| {
        if !*wanted {
            return;
        }
        let mut some = Vec::new();
        for (key, nat) in keys.iter().zip(values) {
            match assemble::<V>(map, key, &V::direction(nat)) {
                Ok(assemble) => some.extend(assemble),
                Err(error) => failed = Err(error),
            }
        }
        *wanted = some.is_empty() || each(some);
    })?;
    failed
}

/// Updates a known flow if a peer reports a later connection state.
fn advance_state<V: Version>(
    map: &FlowTable,
    known: &Translation,
    to: &Translation,
) -> Result<Put, SysError> {
    let same = (known.port, known.server) == (to.port, to.server);
    let further = known.state != to.state && known.state & to.state == known.state;
    if !same || !further {
        return Ok(Put::Kept);
    }
    put::<V>(map, &Translation { state: to.state, ..*known }, false)
}

pub(super) fn update_client_next_hops<V: Version>(
    map: &FlowTable,
    ways: &BTreeMap<IpAddr, (Link, bool)>,
) -> Result<usize, SysError> {
    // Visits the reply entries that have a next hop.
    let replies = |each: &mut dyn FnMut(&V::Tuple, &Direction, Link)| {
        map.read_batches(|keys: &[V::Tuple], values: &[V::Nat]| {
            for (key, nat) in keys.iter().zip(values) {
                let to = V::direction(nat);
                if let Some(known) = link(&to).filter(|_| to.flags & REPLY != 0) {
                    each(key, &to, known);
                }
            }
        })
    };
    let mut routers = Vec::new();
    replies(&mut |_, to, known| match ways.get(&to.destination.ip()) {
        Some((link, true)) if *link != known && !routers.contains(&(known, *link)) => {
            routers.push((known, *link));
        }
        _ => {}
    })?;
    let mut moved = Vec::new();
    replies(&mut |key, to, known| {
        let own = ways.get(&to.destination.ip()).map(|(link, _)| *link);
        let routed = || routers.iter().find(|(old, _)| *old == known).map(|(_, new)| *new);
        if let Some(link) = own.or_else(routed).filter(|link| *link != known) {
            moved.push((*key, link));
        }
    })?;
    for (key, link) in &moved {
        if let Some(nat) = map.lookup::<_, V::Nat>(key)? {
            let to = Direction { ifindex: link.interface, link: words(link), ..V::direction(&nat) };
            map.update(key, &V::nat(&to))?;
        }
    }
    Ok(moved.len())
}

pub(super) fn put<V: Version>(
    map: &FlowTable,
    to: &Translation,
    keeps: bool,
) -> Result<Put, SysError> {
    let Flow { client, vip, protocol } = to.flow;
    let source = SocketAddr::new(vip.ip(), to.port);
    let link = |link: Option<Link>| link.map_or((0, [0; 3]), |link| (link.interface, words(&link)));
    let direction = |source, destination, (ifindex, link), flags| {
        let Translation { backend, seen, state, .. } = *to;
        V::nat(&Direction { source, destination, backend, seen, ifindex, link, state, flags })
    };
    let there = direction(source, to.server, link(to.to_server), 0);
    let back = direction(vip, client, link(to.to_client), REPLY);
    let there_key = V::tuple(client, vip, protocol);
    let back_key = V::tuple(to.server, source, protocol);
    if keeps {
        if let Some(known) = get::<V>(map, &there_key)? {
            return advance_state::<V>(map, &known, to);
        }
        // Claim the NAT port with the reply entry first, or replies could reach another client.
        let free = map.insert(&back_key, &back)?;
        let written = free && map.insert(&there_key, &there)?;
        if free && !written {
            map.remove(&back_key)?;
        }
        return Ok(if written { Put::Written } else { Put::Kept });
    }
    map.update(&back_key, &back)?;
    map.update(&there_key, &there)?;
    Ok(Put::Written)
}
