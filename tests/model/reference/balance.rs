//! Models load balancing of packets addressed to a frontend.

use std::net::IpAddr;

use kube_vip_common::stats::Reason;

use super::host::{Endpoint, Frontend, Host, Node, Slot, THIS, Teardown, Tuple, add};
use super::packet::{ACK, FIN, Frame, IP6IP6, IPIP, Ip, RST, SCTP, TCP, Transport, UDP, octets};
use super::refuse::{self, Refusal};
use super::{Action, LAST, Verdict, marked, nat, position, visit};

/// TTL of a frame that an agent sends on at position 0.
pub(super) const FIRST: u8 = 240;

/// TTL mark of an agent's health checks, which are not balanced.
const HEALTH_CHECK_TTL: u8 = 239;

/// TTL that replaces a mark before the kernel sees the packet.
pub(super) const DEFAULT_TTL: u8 = 64;

/// TTL of a forwarded packet on delivery, and the position for packets whose original TTL was no higher.
const DELIVERED: u8 = 16;
const LOW_TTL_POSITION: u8 = 7;

pub(super) fn handle(
    host: &mut Host,
    frame: &Frame,
    ip: &Ip,
    frontend: Frontend,
    transport: Transport,
) -> Action {
    if frontend.host_address && ip.ttl == HEALTH_CHECK_TTL {
        return Action::Untouched;
    }
    add(&mut host.has.arrived, frontend.id, frame.length(ip));
    let position = position(host, frame.from, ip);
    let from_agent = position.is_some();
    let hash = hash(&frontend, ip, &transport);
    let slot = choose(host, &frontend, ip, &transport);
    let table = host.is.tables.get(&frontend.id);
    // A frame from an agent gets a local backend even if the table selects a remote one.
    let local = table.map(|table| pick(&table.locals, hash)).unwrap_or_default();
    let settling = table.is_some_and(|table| table.settling);
    // The slot has moved, or another host has looked elsewhere already.
    let elsewhere = slot.past != [0; 4] || position.is_some_and(|position| position > 0);
    // A datagram is not sought on previous hosts while one of them may be silent.
    let is_held = frontend.silent && frontend.by_client;
    let searched = if is_held { Slot { past: [0; 4], ..slot } } else { slot };
    // Honour the sending agent's choice of node. Existing connections continue even without backends.
    let ours = from_agent || slot.node == THIS || slot.node == 0;
    if !ours && slot.was_here() && transport.opens() {
        // The client's local connection is over.
        host.has.flows.remove(&flow(ip, &transport));
    }
    if (ours || slot.was_here())
        && let Some(endpoint) = known(host, ip, &transport, elsewhere)
    {
        return deliver(host, frame, ip, endpoint, from_agent);
    }
    let way = nat::NatContext { slot, from_agent, sought: matches!(position, Some(1..)) };
    if transport.protocol == UDP && (ours || slot.was_here()) {
        if let Some(endpoint) = again(host, ip, &transport) {
            return deliver(host, frame, ip, endpoint, from_agent);
        }
        if !from_agent
            && nat::has_session(host, &flow(ip, &transport))
            && let Some(end) = nat::known(host, frame, ip, &transport, way)
        {
            return end;
        }
        if ours
            && let Some(end) =
                visit::before_delivery(host, frame, ip, &transport, searched, local.node != 0)
        {
            return end;
        }
    }
    let has_visited = transport.protocol == UDP && way.sought;
    let local = if has_visited && slot.node == 0 { Slot::default() } else { local };
    let node = host.is.nodes.get(&slot.node).copied().unwrap_or_default();
    // The reply would never leave the client's own host.
    let client_there = slot.node != THIS && slot.node != 0 && node.address(ip.is_v4()) == ip.source;
    let mut translated = false;
    if !ours {
        let hop = node.hop(ip.is_v4());
        if hop.interface == 0 {
            return Action::Dropped(Reason::NoNextHop);
        }
        // The peer's kernel has routed a forwarded packet back.
        if hop.tunnel.is_none() && frame.from == hop.mac && ip.ttl == FIRST - 1 {
            return Action::Dropped(Reason::BackToSender);
        }
        if !client_there && (hop.tunnel.is_some() || frame.from != hop.mac) {
            // The connection may date from when that host had no agent, or replace one that does.
            let may_be_here = slot.was_here() && transport.protocol == TCP;
            if may_be_here && let Some(end) = nat::known(host, frame, ip, &transport, way) {
                return end;
            }
            // It may also have just started here and still be half-open.
            let has_begun = settling && completes_handshake(host, ip, &transport);
            if !(may_be_here && transport.goes_on() && has_begun) {
                return forward(host, frame, ip, slot);
            }
        } else {
            translated = true;
        }
        if translated && transport.protocol == SCTP {
            if frontend.host_address {
                return Action::Untouched;
            }
            let refusal = Refusal::Unreachable(Reason::NoBackendUnreachable);
            return refuse::refuse(host, frame, ip, refusal);
        }
    }
    let goes_on = transport.goes_on();
    let translatable = transport.protocol != SCTP;
    let stays = has_visited && local.node != 0;
    translated |= translatable && !goes_on && from_agent && client_there && !stays;
    if !goes_on && !translated && !frontend.is_for(ip.source) {
        return excluded(host, frame);
    }
    let preferred_port = nat::preferred_port(host, ip, &transport);
    if translatable
        && (translated || goes_on)
        && let Some(end) = nat::known(host, frame, ip, &transport, way)
    {
        return end;
    }
    let refusal = if goes_on {
        restore_handshake(host, ip, &transport, slot.backend);
        if let Some(endpoint) = half_open(host, ip, &transport, elsewhere) {
            return deliver(host, frame, ip, endpoint, from_agent);
        }
        let position = position.unwrap_or(onward(ip));
        let reported = host.is.strays.get(&flow(ip, &transport)).copied();
        if let Some(end) = second_chance(host, frame, ip, slot, reported, position, false) {
            return end;
        }
        if settling || frontend.awaits_backend {
            Refusal::Dropped(Reason::Unsettled)
        } else {
            Refusal::tcp(from_agent, Reason::NoFlowReset)
        }
    } else if translated {
        let visit = visit::before_nat(host, frame, ip, &transport, searched, settling);
        return visit
            .unwrap_or_else(|| nat::open(host, frame, ip, &transport, way, preferred_port));
    } else {
        let tables = slot;
        let slot = if from_agent && slot.node != THIS { local } else { slot };
        if let Some(backend) = host.is.backends.get(&slot.backend).filter(|_| slot.node != 0) {
            if host.is_anothers(frame.to) {
                return Action::Dropped(Reason::Flooded);
            }
            let backend = Endpoint::new(backend.address, backend.port, slot.backend);
            let Some((endpoint, changed)) = begin(host, backend, flow(ip, &transport)) else {
                return Action::Dropped(Reason::FlowTableFull);
            };
            let end = deliver(host, frame, ip, endpoint, from_agent);
            return if changed { end.and(Reason::PortChanged) } else { end };
        }
        // The sender's table and the local one differ, and the local one may be newer.
        let elsewhere = from_agent && tables.node != 0 && slot.node == 0;
        if elsewhere {
            let only = Slot { past: [0; 4], ..tables };
            let position = position.unwrap_or_default();
            if let Some(end) = second_chance(host, frame, ip, only, None, position, true) {
                return end;
            }
        }
        match transport.protocol {
            _ if elsewhere => Refusal::Dropped(Reason::Unsettled),
            _ if frontend.silent => Refusal::Dropped(Reason::NoBackendDropped),
            TCP => Refusal::tcp(from_agent, Reason::NoBackendReset),
            _ => Refusal::Unreachable(Reason::NoBackendUnreachable),
        }
    };
    // On a host's own address the kernel may have a connection of its own.
    if frontend.host_address && !from_agent {
        return Action::Untouched;
    }
    refuse::refuse(host, frame, ip, refusal)
}

/// Handles a client outside the frontend's source ranges.
pub(super) fn excluded(host: &Host, frame: &Frame) -> Action {
    match host.is_anothers(frame.to) {
        true => Action::Dropped(Reason::Flooded),
        false => Action::Dropped(Reason::SourceExcluded),
    }
}

/// The slot of a client's packet.
pub(super) fn choose(host: &Host, frontend: &Frontend, ip: &Ip, transport: &Transport) -> Slot {
    let table = host.is.tables.get(&frontend.id);
    table.map(|table| pick(&table.slots, hash(frontend, ip, transport))).unwrap_or_default()
}

/// Selects a slot by scaling the upper half of the hash.
fn pick(slots: &[Slot], hash: u64) -> Slot {
    let index = (u128::from(hash >> 32) * slots.len() as u128) >> 32;
    slots.get(index as usize).copied().unwrap_or_default()
}

/// The flow hash, identical on all hosts: `MurmurHash3`'s finalizer over the seed and the tuple, or the client
/// address alone.
fn hash(frontend: &Frontend, ip: &Ip, transport: &Transport) -> u64 {
    let number = |bytes: &[u8]| bytes.iter().fold(0, |n: u128, byte| n << 8 | u128::from(*byte));
    let (client, vip) = (number(&octets(ip.source)), number(&octets(ip.destination)));
    let ports = u64::from(transport.source) << 16 | u64::from(transport.destination);
    let ports = u64::from(transport.protocol) << 32 | ports;
    let halves = |n: u128| [(n >> 64) as u64, n as u64];
    let words = match (ip.is_v4(), frontend.by_client) {
        (true, true) => vec![client as u64],
        (true, false) => vec![(client << 32 | vip) as u64, ports],
        (false, true) => halves(client).to_vec(),
        (false, false) => {
            let [high, low] = halves(vip);
            [&halves(client)[..], &[high ^ low.rotate_left(32), ports]].concat()
        }
    };
    words.iter().fold(frontend.seed, |hash, word| {
        let mut h = (hash ^ word).wrapping_mul(0xff51_afd7_ed55_8ccd);
        h ^= h >> 32;
        h = h.wrapping_mul(0xc4ce_b9fe_1a85_ec53);
        h ^ h >> 29
    })
}

/// Forwards a packet to a peer.
pub(super) fn forward(host: &mut Host, frame: &Frame, ip: &Ip, slot: Slot) -> Action {
    let node = host.is.nodes.get(&slot.node).copied().unwrap_or_default();
    let hop = node.hop(ip.is_v4());
    if hop.interface == 0 {
        return Action::Dropped(Reason::NoNextHop);
    }
    let same_link = hop.interface == 1;
    let flooded = if same_link { frame.to != hop.own } else { host.is_anothers(frame.to) };
    if flooded {
        // The host that the frame was addressed to forwards it.
        return Action::Dropped(Reason::Flooded);
    }
    if ip.ttl <= 1 {
        return Action::Dropped(Reason::NatTtlExceeded);
    }
    if hop.tunnel.is_some() {
        return tunnel(host, frame, ip, (slot, onward(ip)));
    }
    if frame.from == hop.mac {
        return Action::Dropped(Reason::BackToSender);
    }
    add(&mut host.has.sent, slot.backend, frame.length(ip));
    towards(host, frame, ip, &node, onward(ip))
}

/// The position that a client's packet gets; the last one where it may be an agent's.
pub(super) fn onward(ip: &Ip) -> u8 {
    match marked(ip) {
        Some(_) => LAST,
        None if ip.ttl <= DELIVERED => LOW_TTL_POSITION,
        None => 0,
    }
}

/// The TTL with which a forwarded packet is delivered.
pub(super) fn delivered(ttl: u8) -> u8 {
    if ttl == FIRST + LOW_TTL_POSITION { 2 } else { DELIVERED }
}

/// Tunnels a packet to a peer behind a router, marked with `position`.
pub(super) fn tunnel(
    host: &mut Host,
    frame: &Frame,
    ip: &Ip,
    (slot, position): (Slot, u8),
) -> Action {
    host.has.onward = Some((slot, position));
    let node = host.is.nodes.get(&slot.node).copied().unwrap_or_default();
    let hop = node.hop(ip.is_v4());
    let Some(mtu) = hop.tunnel.filter(|_| hop.interface != 0) else {
        return Action::Dropped(Reason::NoNextHop);
    };
    if let Some(most) = too_big(ip, mtu) {
        return refuse::refuse(host, frame, ip, Refusal::TooBig(most));
    }
    add(&mut host.has.sent, slot.backend, frame.length(ip));
    towards(host, frame, ip, &node, position)
}

/// The maximum inner packet size, if this packet exceeds it.
fn too_big(ip: &Ip, mtu: u32) -> Option<u16> {
    let room = if ip.is_v4() { 20 } else { 40 };
    (ip.total() as u32 + room > mtu).then(|| mtu.saturating_sub(room) as u16)
}

/// Sends a packet to `node`: rewrites the MAC addresses, marks it with `position`, and encapsulates it if needed.
fn towards(host: &Host, frame: &Frame, ip: &Ip, node: &Node, position: u8) -> Action {
    let (v4, hop) = (ip.is_v4(), node.hop(ip.is_v4()));
    let mut ip = ip.clone();
    ip.change(|ip| ip.ttl = FIRST + position);
    let (mut rest, mut counted) = (ip.bytes(), vec![]);
    if hop.tunnel.is_some() {
        let here = host.is.nodes.get(&THIS).copied().unwrap_or_default();
        let protocol = if v4 { IPIP } else { IP6IP6 };
        let outer = Ip::around(here.address(v4), node.address(v4), protocol, ip.total());
        rest = [outer.bytes(), rest].concat();
        counted.push(Reason::Tunnelled);
    }
    let frame = Frame { to: hop.mac, from: hop.own, rest, ..frame.clone() };
    let verdict = if hop.interface == 1 { Verdict::Transmit } else { Verdict::Redirect };
    Action::Changed(verdict, frame, counted)
}

/// Forwards to a host that may have the connection: the one in its stray entry, or else the next by rank among the
/// slot's current and past nodes.
fn second_chance(
    host: &mut Host,
    frame: &Frame,
    ip: &Ip,
    slot: Slot,
    reported: Option<u32>,
    position: u8,
    begins: bool,
) -> Option<Action> {
    // Only the low byte is the node id.
    let reported = reported.map(|id| id & 0xff).filter(|id| *id != 0);
    let may_return = !begins && super::position(host, frame.from, ip).is_some_and(|at| at <= 1);
    if slot.node == THIS && slot.past == [0; 4] && reported.is_none() && !may_return {
        return None;
    }
    if host.is_anothers(frame.to) {
        return Some(Action::Dropped(Reason::Flooded));
    }
    let v4 = ip.is_v4();
    let sender = host.is.peers.get(&frame.from).copied().filter(|id| *id != 0);
    let here = host.is.nodes.get(&THIS).copied().unwrap_or_default();
    let node = |id: u32| host.is.nodes.get(&id).copied().unwrap_or_default();
    let reached = |id: &u32| {
        ![0, THIS].contains(id)
            && node(*id).hop(v4).interface != 0
            // Equal rank means the same host over another path.
            && sender.is_none_or(|sender| node(sender).rank != node(*id).rank)
            // A packet is never delivered on its client's own host.
            && node(*id).address(v4) != ip.source
    };
    if position >= LAST {
        return None;
    }
    let (id, reason) = match reported.filter(reached) {
        Some(id) => (id, Reason::StrayLed),
        None => {
            let candidates = [&[slot.node][..], &slot.past].concat();
            // A silent host is tried last.
            let wants_silent = position + 1 == LAST;
            let by_rank = |id: &u32| {
                let candidate = node(*id);
                (candidate.is_silent != wants_silent, candidate.rank.wrapping_sub(here.rank), *id)
            };
            let Some(next) = candidates.into_iter().filter(reached).min_by_key(by_rank) else {
                // The sender's table differs; return the packet once, in case it belongs there.
                if may_return {
                    return visit::send_back(host, frame, ip, sender?, LAST - 1);
                }
                if !begins || position != 0 {
                    return None;
                }
                return Some(send(host, frame, ip, slot.node, LAST)?.and(Reason::SecondChance));
            };
            (next, Reason::SecondChance)
        }
    };

    let distance = |id: u32| node(id).rank.wrapping_sub(here.rank);
    let skips_sender = super::position(host, frame.from, ip).is_some()
        && sender.is_some_and(|sender| distance(sender) < distance(id));
    let is_owner = host.virtual_ip(ip.destination).is_some_and(|vip| vip.owner == THIS);
    let step = if skips_sender && is_owner { 2 } else { 1 };
    Some(send(host, frame, ip, id, position + step)?.and(reason))
}

/// Whether a node is a peer with a path, and not the client's own host.
pub(super) fn can_reach(host: &Host, ip: &Ip, id: u32) -> bool {
    let node = host.is.nodes.get(&id).copied().unwrap_or_default();
    id > THIS && node.hop(ip.is_v4()).interface != 0 && node.address(ip.is_v4()) != ip.source
}

/// Passes a packet to a peer that may have its flow; `None` if that is unreachable.
pub(super) fn send(
    host: &mut Host,
    frame: &Frame,
    ip: &Ip,
    id: u32,
    position: u8,
) -> Option<Action> {
    if !can_reach(host, ip, id) {
        return None;
    }

    let node = *host.is.nodes.get(&id)?;
    if node.hop(ip.is_v4()).tunnel.is_some() {
        // The backend is unknown here.
        return Some(tunnel(host, frame, ip, (Slot { node: id, ..Slot::default() }, position)));
    }
    Some(towards(host, frame, ip, &node, position))
}

pub(super) fn flow(ip: &Ip, transport: &Transport) -> Tuple {
    Tuple {
        source: ip.source,
        source_port: transport.source,
        destination: ip.destination,
        destination_port: transport.destination,
        protocol: transport.protocol,
    }
}

/// Looks up a locally delivered flow. A SYN starts a new one; a UDP flow moves if its backend is removed or down.
/// Expiry of closed connections needs a clock and is not modelled.
fn known(host: &mut Host, ip: &Ip, transport: &Transport, elsewhere: bool) -> Option<Endpoint> {
    let flow = flow(ip, transport);
    let endpoint = *host.has.flows.get(&flow)?;
    if transport.protocol == UDP {
        return Some(endpoint).filter(|endpoint| is_there(host, endpoint));
    }
    if transport.opens() {
        let Teardown { client_done, backend_done, reset } = endpoint.ends;
        if elsewhere && (reset || client_done && backend_done) {
            host.has.flows.remove(&flow);
        }
        return None;
    }
    if transport.has(FIN) || transport.has(RST) || endpoint.ends != Teardown::default() {
        host.has.ends(&flow, transport, true);
    }
    Some(endpoint)
}

/// Whether a flow's backend is still available.
fn is_there(host: &Host, endpoint: &Endpoint) -> bool {
    host.is.backends.get(&endpoint.backend).is_some_and(|backend| {
        !backend.down && (backend.address, backend.port) == (endpoint.address, endpoint.port)
    })
}

/// Looks up a half-open flow. A correct acknowledgment proves that the client is not spoofed and establishes the
/// flow. If the connection may have restarted elsewhere, only replies to the local backend match.
fn half_open(host: &mut Host, ip: &Ip, transport: &Transport, elsewhere: bool) -> Option<Endpoint> {
    let flow = flow(ip, transport);
    let endpoint = *host.has.half.get(&flow)?;
    let answers = |answer| transport.acknowledged() == Some(answer);
    confirm(host, flow, endpoint, answers);
    // The client rejects the local backend's response to a SYN.
    let declines = transport.has(RST) && !transport.has(ACK);
    (!elsewhere || declines || host.has.flows.contains_key(&flow)).then_some(endpoint)
}

/// An IPv4 handshake with the slot's backend can be completed from the record of its replies alone.
fn restore_handshake(host: &mut Host, ip: &Ip, transport: &Transport, id: u32) {
    let flow = flow(ip, transport);
    let Some(backend) = host.is.backends.get(&id) else { return };
    let endpoint = Endpoint::new(backend.address, backend.port, id);
    let Some(vip) = host.has.half.get(&Tuple::reply_to(&flow, &endpoint)) else { return };

    let is_ours =
        (vip.address, vip.port, vip.client_port) == (flow.destination, flow.destination_port, 0);
    let is_acknowledged = vip.answer.is_some() && vip.answer == transport.acknowledged();
    if flow.source.is_ipv4() && is_ours && is_acknowledged {
        host.has.half.entry(flow).or_insert(endpoint);
    }
}

fn completes_handshake(host: &Host, ip: &Ip, transport: &Transport) -> bool {
    let flow = flow(ip, transport);
    let Some(endpoint) = host.has.half.get(&flow) else { return false };
    let Some(vip) = host.has.half.get(&Tuple::reply_to(&flow, endpoint)) else { return false };
    vip.answer.is_some() && vip.answer == transport.acknowledged()
}

/// Looks up a UDP flow that is half-open or delivered unchanged. It is established once the backend has replied.
fn again(host: &mut Host, ip: &Ip, transport: &Transport) -> Option<Endpoint> {
    let flow = flow(ip, transport);
    let established = host.has.flows.get(&flow);
    let endpoint = *established.or_else(|| host.has.half.get(&flow))?;
    let is_unchanged =
        (endpoint.address, endpoint.port) == (flow.destination, flow.destination_port);
    if !is_there(host, &endpoint) && !is_unchanged {
        return None;
    }

    let reply = Tuple::reply_to(&flow, &endpoint);
    if established.is_some() {
        return host.has.replies.contains_key(&reply).then_some(endpoint);
    }
    host.has.half.get(&reply)?;
    confirm(host, flow, endpoint, |_| true);
    Some(endpoint)
}

fn confirm(host: &mut Host, flow: Tuple, endpoint: Endpoint, proved: impl Fn(u32) -> bool) {
    let reply = Tuple::reply_to(&flow, &endpoint);
    let Some(vip) = host.has.half.get(&reply).copied() else { return };
    if vip.answer.is_some_and(proved) {
        host.has.half.remove(&flow);
        host.has.half.remove(&reply);
        host.has.flows.insert(flow, endpoint);
        host.has.replies.insert(reply, Endpoint { answer: None, ..vip });
    }
}

/// Records both directions of a new flow, and reports whether the client port was remapped.
fn begin(host: &mut Host, backend: Endpoint, flow: Tuple) -> Option<(Endpoint, bool)> {
    let same = |other: &&Endpoint| {
        (other.address, other.port, other.backend)
            == (backend.address, backend.port, backend.backend)
    };
    if let Some(old) = host.has.flows.get(&flow).copied() {
        if flow.protocol != UDP && same(&&old) {
            // A spurious SYN must not break a connection. The backend's response still comes from the VIP.
            host.has.not_direct(&Tuple::reply_to(&flow, &old));
            host.has.flows.insert(flow, Endpoint { ends: Teardown::default(), ..old });
            return Some((old, false));
        }
        host.has.flows.remove(&flow);
    }
    let before = host.has.half.get(&flow).filter(same).map_or(0, |half| half.client_port);
    let own = flow.source_port;
    let others = || (1..8).filter(|_| flow.protocol != SCTP).map(|turn| another_port(&flow, turn));
    let all = || std::iter::once(own).chain(others()).filter(|port| *port != 0);
    let tries = std::iter::once((before, false, false))
        .chain(all().map(|port| (port, true, false)))
        .chain(all().map(|port| (port, true, true)));
    for (port, seeks, hurries) in tries {
        let client_port = if port == own { 0 } else { port };
        let endpoint = Endpoint { client_port, ..backend };
        let reply = Tuple::reply_to(&flow, &endpoint);
        let vip = Endpoint {
            client_port: if client_port == 0 { 0 } else { own },
            ..Endpoint::new(flow.destination, flow.destination_port, backend.backend)
        };
        let ours = |other: &Endpoint| {
            (other.address, other.port, other.client_port)
                == (vip.address, vip.port, vip.client_port)
        };
        if seeks {
            if !is_free(host, &reply, hurries) {
                continue;
            }
        } else if !host.has.replies.get(&reply).is_none_or(ours) {
            continue;
        }
        if flow.protocol == UDP {
            host.has.replies.remove(&reply);
        }
        if host.has.direct.contains(&reply) {
            if let Some(vip) = host.has.replies.get_mut(&reply) {
                vip.direct = false;
            }
            continue;
        }
        if ours(host.has.half.entry(reply).or_insert(vip)) {
            host.has.not_direct(&reply);
            if flow.protocol != UDP {
                host.has.translations.remove(&flow);
            }
            host.has.half.insert(flow, endpoint);
            return Some((endpoint, client_port != 0 && seeks));
        }
    }
    None
}

/// Whether the reply tuple is unused, or its flow has moved to another backend. Expiry is not modelled.
pub(super) fn is_free(host: &mut Host, reply: &Tuple, hurries: bool) -> bool {
    if host.has.direct.contains(reply) {
        return false;
    }
    if let Some(vip) = host.has.half.get(reply).copied() {
        if !hurries {
            return false;
        }
        host.has.half.remove(&flow_of(reply, &vip));
        host.has.half.remove(reply);
    }
    let Some(vip) = host.has.replies.get(reply).copied() else { return true };
    let backend = host.has.flows.get(&flow_of(reply, &vip));
    if backend.is_some_and(|it| (it.address, it.port) == (reply.source, reply.source_port)) {
        return false;
    }
    host.has.replies.remove(reply);
    true
}

fn flow_of(reply: &Tuple, vip: &Endpoint) -> Tuple {
    Tuple {
        source: reply.destination,
        source_port: if vip.client_port == 0 { reply.destination_port } else { vip.client_port },
        destination: vip.address,
        destination_port: vip.port,
        protocol: reply.protocol,
    }
}

pub(super) fn another_port(flow: &Tuple, turn: u32) -> u16 {
    let ports = u32::from(flow.source_port) ^ turn << 16 ^ u32::from(flow.destination_port) << 8;
    let host = match flow.destination {
        IpAddr::V4(address) => address.to_bits(),
        IpAddr::V6(address) => address.to_bits() as u32,
    };
    let seed = ports ^ host.wrapping_mul(0x9e37_79b1);
    (1024 + (seed.wrapping_mul(0x9e37_79b1) >> 16) % 64512) as u16
}

/// Delivers to a local backend by DNAT.
fn deliver(
    host: &mut Host,
    frame: &Frame,
    ip: &Ip,
    endpoint: Endpoint,
    from_agent: bool,
) -> Action {
    add(&mut host.has.sent, endpoint.backend, frame.length(ip));
    let mut ip = ip.clone();
    ip.change(|ip| {
        ip.destination = endpoint.address;
        ip.set_port(ip.content().1 + 2, endpoint.port);
        if endpoint.client_port != 0 {
            ip.set_port(ip.content().1, endpoint.client_port);
        }
        if from_agent {
            ip.ttl = delivered(ip.ttl);
        }
    });
    let counted = if from_agent { vec![Reason::DeliveredForPeer] } else { vec![] };
    Action::Delivered(Frame { rest: ip.bytes(), ..frame.clone() }, counted)
}
