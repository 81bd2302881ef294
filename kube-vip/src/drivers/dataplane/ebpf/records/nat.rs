//! Reads and writes the NAT flows in `NAT4` and `NAT6`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use kube_vip_common::nat::REPLY;

use super::ip_version::{Direction, Version, decode_next_hop, encode_macs, flow};
use super::{Link, Put, Translation};
use crate::drivers::dataplane::ebpf::flow_tables::FlowTable;
use crate::drivers::dataplane::ebpf::sys::SysError;

/// Looks up a NAT flow by the key of either direction.
pub(super) fn get<V: Version>(
    map: &FlowTable,
    key: &V::Tuple,
) -> Result<Option<Translation>, SysError> {
    let Some(entry) = lookup::<V>(map, key)? else { return Ok(None) };
    if entry.flags & REPLY == 0 {
        return join_with_reply_entry::<V>(map, key, &entry);
    }

    // A reply is rewritten to go from the VIP to the client. Reversed, that is the forward key.
    let (.., protocol) = V::parts(key);
    let forward_key = V::tuple(entry.destination, entry.source, protocol);
    let Some(forward) = lookup::<V>(map, &forward_key)? else { return Ok(None) };
    join_with_reply_entry::<V>(map, &forward_key, &forward)
}

fn lookup<V: Version>(map: &FlowTable, key: &V::Tuple) -> Result<Option<Direction>, SysError> {
    let entry = map.lookup::<_, V::Nat>(key)?;
    Ok(entry.map(|entry| V::direction(&entry)))
}

/// Assembles both directions of a NAT flow from its client-to-backend entry, `forward`. An entry's `source` and
/// `destination` are the addresses after rewriting.
///
/// Returns `None` for a reply entry, and for a flow that has lost its reply entry. Also skips a flow whose NAT source
/// is the node's address instead of the VIP, because that cannot survive a failover.
fn join_with_reply_entry<V: Version>(
    map: &FlowTable,
    key: &V::Tuple,
    forward: &Direction,
) -> Result<Option<Translation>, SysError> {
    let flow = flow::<V>(key);
    let is_reply = forward.flags & REPLY != 0;
    let has_vip_as_source = forward.source.ip() == flow.vip.ip();
    if is_reply || !has_vip_as_source {
        return Ok(None);
    }

    let reply_key = V::tuple(forward.destination, forward.source, flow.protocol);
    let Some(reply) = lookup::<V>(map, &reply_key)? else { return Ok(None) };
    // Another connection may have reused the reply entry.
    if reply.destination != flow.client || reply.source != flow.vip {
        return Ok(None);
    }

    Ok(Some(Translation {
        flow,
        port: forward.source.port(),
        server: forward.destination,
        backend: forward.backend,
        state: forward.state,
        seen: forward.seen,
        to_client: decode_next_hop(&reply),
        to_server: decode_next_hop(forward),
    }))
}

/// Passes the NAT flows to `each` in batches, while `wants_more` is true. Each result of `each` is stored in
/// `wants_more`, which the caller shares between its IPv4 and IPv6 calls.
///
/// A flow that cannot be read is skipped, and the last such error is returned at the end.
pub(super) fn visit_batches<V: Version>(
    map: &FlowTable,
    wants_more: &mut bool,
    each: &mut impl FnMut(Vec<Translation>) -> bool,
) -> Result<(), SysError> {
    let mut result = Ok(());
    map.read_batches(|keys: &[V::Tuple], values: &[V::Nat]| {
        if !*wants_more {
            return;
        }

        let mut batch = Vec::new();
        for (key, nat) in keys.iter().zip(values) {
            // A flow has two entries. Only its forward entry yields a translation, so each flow is passed once.
            match join_with_reply_entry::<V>(map, key, &V::direction(nat)) {
                Ok(translation) => batch.extend(translation),
                Err(error) => result = Err(error),
            }
        }

        if !batch.is_empty() {
            *wants_more = each(batch);
        }
    })?;
    result
}

/// Gives a `known` NAT flow the connection state of the `reported` one, if both have the same NAT port and backend, and
/// the reported state is later. Otherwise returns [`Put::Kept`].
fn advance_state<V: Version>(
    map: &FlowTable,
    known: &Translation,
    reported: &Translation,
) -> Result<Put, SysError> {
    let is_same = known.port == reported.port && known.server == reported.server;
    // A later state has all flags of the known one, and more.
    let is_later = known.state != reported.state && known.state & reported.state == known.state;
    if !is_same || !is_later {
        return Ok(Put::Kept);
    }

    NatRecords::<V>::new(&Translation { state: reported.state, ..*known }).overwrite(map)
}

/// Points the NAT replies to each client in `next_hops` at its new next hop, and returns the number of changed flows.
///
/// `next_hops` holds `(next_hop, is_routed)` for each client. If `is_routed`, the next hop is a router, and the replies
/// to all other clients behind the same old router move too.
pub(super) fn update_client_next_hops<V: Version>(
    map: &FlowTable,
    next_hops: &BTreeMap<IpAddr, (Link, bool)>,
) -> Result<usize, SysError> {
    let changed_routers = changed_routers::<V>(map, next_hops)?;

    let mut moved_replies = Vec::new();
    visit_replies::<V>(map, &mut |key, client, old_hop| {
        let new_hop = match next_hops.get(&client) {
            Some(&(next_hop, _)) => next_hop,
            None => replacement_router(&changed_routers, old_hop).unwrap_or(old_hop),
        };
        if new_hop != old_hop {
            moved_replies.push((*key, new_hop));
        }
    })?;

    for (key, new_hop) in &moved_replies {
        if let Some(reply) = lookup::<V>(map, key)? {
            let reply =
                Direction { ifindex: new_hop.interface, link: encode_macs(new_hop), ..reply };
            map.update(key, &V::nat(&reply))?;
        }
    }
    Ok(moved_replies.len())
}

/// The router that replaces `router` according to the `(old, new)` pairs in `changed_routers`, if any.
fn replacement_router(changed_routers: &[(Link, Link)], router: Link) -> Option<Link> {
    let (_, new) = changed_routers.iter().find(|(old, _)| *old == router)?;
    Some(*new)
}

/// Lists the routers that have changed, as `(old, new)` next hops. A change shows when the recorded next hop of a
/// routed client differs from the one in `next_hops`, which holds `(next_hop, is_routed)` for each client.
fn changed_routers<V: Version>(
    map: &FlowTable,
    next_hops: &BTreeMap<IpAddr, (Link, bool)>,
) -> Result<Vec<(Link, Link)>, SysError> {
    let mut routers = Vec::new();
    visit_replies::<V>(map, &mut |_, client, old| {
        let Some(&(new, is_routed)) = next_hops.get(&client) else { return };
        if is_routed && new != old && !routers.contains(&(old, new)) {
            routers.push((old, new));
        }
    })?;
    Ok(routers)
}

/// Visits the reply entries that have a next hop, each with its key, its client and that hop.
fn visit_replies<V: Version>(
    map: &FlowTable,
    each: &mut dyn FnMut(&V::Tuple, IpAddr, Link),
) -> Result<(), SysError> {
    map.read_batches(|keys: &[V::Tuple], values: &[V::Nat]| {
        for (key, nat) in keys.iter().zip(values) {
            let direction = V::direction(nat);
            if direction.flags & REPLY != 0
                && let Some(next_hop) = decode_next_hop(&direction)
            {
                each(key, direction.destination.ip(), next_hop);
            }
        }
    })
}

/// Writes both directions of a NAT flow. With `keeps_existing`, a known flow only has its state advanced, and no other
/// entry is overwritten.
pub(super) fn put<V: Version>(
    map: &FlowTable,
    translation: &Translation,
    keeps_existing: bool,
) -> Result<Put, SysError> {
    let records = NatRecords::<V>::new(translation);
    if !keeps_existing {
        return records.overwrite(map);
    }

    match get::<V>(map, &records.forward_key)? {
        Some(known) => advance_state::<V>(map, &known, translation),
        None => records.insert(map),
    }
}

/// The two map entries of a NAT flow.
struct NatRecords<V: Version> {
    forward_key: V::Tuple,
    forward: V::Nat,
    reply_key: V::Tuple,
    reply: V::Nat,
}

impl<V: Version> NatRecords<V> {
    /// Builds both entries of a NAT flow. The forward one rewrites the client's packets to go from the VIP and the NAT
    /// port to the backend. The reply one rewrites the backend's packets to go from the frontend to the client.
    fn new(translation: &Translation) -> Self {
        const NO_FLAGS: u16 = 0;

        let Translation { flow, port: nat_port, server, to_client, to_server, .. } = *translation;
        let nat_source = SocketAddr::new(flow.vip.ip(), nat_port);
        let forward = direction(translation, nat_source, server, to_server, NO_FLAGS);
        let reply = direction(translation, flow.vip, flow.client, to_client, REPLY);

        Self {
            forward_key: V::tuple(flow.client, flow.vip, flow.protocol),
            forward: V::nat(&forward),
            reply_key: V::tuple(server, nat_source, flow.protocol),
            reply: V::nat(&reply),
        }
    }

    fn overwrite(&self, map: &FlowTable) -> Result<Put, SysError> {
        map.update(&self.reply_key, &self.reply)?;
        map.update(&self.forward_key, &self.forward)?;
        Ok(Put::Written)
    }

    /// Adds both entries of the NAT flow. If either key exists already, the existing entry stays, nothing is added, and
    /// the result is [`Put::Kept`].
    fn insert(&self, map: &FlowTable) -> Result<Put, SysError> {
        // Claim the NAT port with the reply entry first, or replies could reach another client.
        if !map.insert(&self.reply_key, &self.reply)? {
            return Ok(Put::Kept);
        }
        if !map.insert(&self.forward_key, &self.forward)? {
            map.remove(&self.reply_key)?;
            return Ok(Put::Kept);
        }
        Ok(Put::Written)
    }
}

/// Builds the NAT record for one direction of a flow. It rewrites packets to `source` and `destination`, and sends them
/// to `next_hop`, whose fields are zero if it is unknown.
fn direction(
    translation: &Translation,
    source: SocketAddr,
    destination: SocketAddr,
    next_hop: Option<Link>,
    flags: u16,
) -> Direction {
    Direction {
        source,
        destination,
        backend: translation.backend,
        seen: translation.seen,
        ifindex: next_hop.map_or(0, |link| link.interface),
        link: next_hop.map_or([0; 3], |link| encode_macs(&link)),
        state: translation.state,
        flags,
    }
}
