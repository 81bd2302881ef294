//! Models full NAT for a client on its backend's host: the owner rewrites both addresses and both ports.

use std::net::IpAddr;

use kube_vip_common::stats::Reason;

use super::balance::{DEFAULT_TTL, excluded, flow, forward};
use super::host::{Host, Link, Slot, THIS, Translation, Tuple, add};
use super::packet::{ACK, FIN, Frame, Ip, RST, SYN, TCP, Transport};
use super::refuse::{Refusal, refuse};
use super::{Action, Verdict, owned};

/// The ingress interface index of test runs.
const ARRIVED_ON: u32 = 1;

/// Connection state flags.
const REPLIED: u16 = 1;
const ESTABLISHED: u16 = 2;
const CLIENT_DONE: u16 = 4;
const BACKEND_DONE: u16 = 8;
const RESET: u16 = 16;

/// The balancer's context for a packet to a backend.
#[derive(Clone, Copy)]
pub(super) struct NatContext {
    pub(super) slot: Slot,
    pub(super) from_agent: bool,
    /// Another host has looked for the connection in vain.
    pub(super) sought: bool,
}

/// Handles a packet of an existing NAT flow; `None` if there is no such flow.
pub(super) fn known(
    host: &mut Host,
    frame: &Frame,
    ip: &Ip,
    transport: &Transport,
    way: NatContext,
) -> Option<Action> {
    let key = flow(ip, transport);
    let to = *host.has.translations.get(&key)?;
    if is_over(host, transport, &to) {
        host.has.translations.remove(&to.other(key.protocol));
        host.has.translations.remove(&key);
        return None;
    }
    // The VIP's new owner is looking for a connection whose replies would stay on that host: it has the backend, or
    // they are addressed to the VIP. The model's hosts never copy flows to each other.
    let replies_stay = to.link.mac == frame.from || to.source == ip.destination;
    let back = way.sought && !to.reply && replies_stay && !owned(host, ip);
    if back && transport.protocol == TCP && !transport.opens() {
        return Some(refuse(host, frame, ip, Refusal::Closed(Reason::NoFlowReset)));
    }
    translate(host, frame, ip, transport, to, Some(way))
}

fn is_over(host: &Host, transport: &Transport, to: &Translation) -> bool {
    let gone = is_backend_gone(host, to);
    let ended =
        to.state & RESET != 0 || to.state & CLIENT_DONE != 0 && to.state & BACKEND_DONE != 0;
    match transport.protocol {
        TCP => transport.opens() && (ended || gone),
        _ => gone,
    }
}

/// The NAT port to try first: that of the connection that a SYN replaces, or else the client's own.
pub(super) fn preferred_port(host: &Host, ip: &Ip, transport: &Transport) -> u16 {
    match host.has.translations.get(&flow(ip, transport)) {
        Some(to) if transport.protocol == TCP && is_over(host, transport, to) => to.source_port,
        _ => transport.source,
    }
}

/// Whether a UDP flow is translated to a backend that is still in service.
pub(super) fn has_session(host: &Host, flow: &Tuple) -> bool {
    host.has.translations.get(flow).is_some_and(|to| !is_backend_gone(host, to))
}

fn is_backend_gone(host: &Host, to: &Translation) -> bool {
    let backend = host.is.backends.get(&to.backend);
    backend.is_none_or(|b| b.down || (b.address, b.port) != (to.destination, to.destination_port))
}

/// Handles a backend's reply to a NAT port of the VIP.
pub(super) fn reply(
    host: &mut Host,
    frame: &Frame,
    ip: &Ip,
    transport: &Transport,
) -> Option<Action> {
    let to = *host.has.translations.get(&flow(ip, transport)).filter(|to| to.reply)?;
    if to.link.interface == 0 {
        return Some(Action::Dropped(Reason::NatClientUnknown));
    }
    translate(host, frame, ip, transport, to, None)
}

fn translate(
    host: &mut Host,
    frame: &Frame,
    ip: &Ip,
    transport: &Transport,
    to: Translation,
    way: Option<NatContext>,
) -> Option<Action> {
    if let Some(end) = unfit(host, frame, ip, to.link) {
        return Some(end);
    }
    let key = flow(ip, transport);
    let state = next(to.state, to.reply, transport);
    if state != to.state {
        let other = to.other(key.protocol);
        let leads_back = host.has.translations.get(&other).is_some_and(|back| {
            (back.source, back.source_port) == (key.destination, key.destination_port)
                && (back.destination, back.destination_port) == (key.source, key.source_port)
        });
        if !leads_back {
            host.has.translations.remove(&key);
            return None;
        }
        let link = way
            .filter(|way| {
                host.is
                    .backends
                    .get(&way.slot.backend)
                    .is_some_and(|it| it.address == to.destination)
            })
            .map(|way| link(host, way.slot, ip.is_v4()));
        // Once the client's next hop is known, only the agent may change it.
        let known = host.has.translations.get(&other).is_some_and(|to| to.link.interface != 0);
        let client = way.filter(|_| !known).map(|way| client_link(frame, way.from_agent));
        for (key, link) in [(key, link), (other, client)] {
            if let Some(entry) = host.has.translations.get_mut(&key) {
                entry.state = state;
                entry.link = link.filter(|link| link.interface != 0).unwrap_or(entry.link);
            }
        }
    }
    // A packet that advances the connection state already uses the updated next hop.
    let to = host.has.translations.get(&key).copied().unwrap_or(to);
    Some(send(host, frame, ip, to))
}

/// The first packet of a flow to be translated.
pub(super) fn open(
    host: &mut Host,
    frame: &Frame,
    ip: &Ip,
    transport: &Transport,
    NatContext { slot, from_agent, .. }: NatContext,
    preferred_port: u16,
) -> Action {
    if host.is_anothers(frame.to) {
        return Action::Dropped(Reason::Flooded);
    }
    let vip = host.is.vips.get(&ip.destination);
    let (owner, routed) = vip.map_or((0, false), |vip| (vip.owner, vip.routed));
    if owner != THIS && !routed {
        return hand_over(host, frame, ip, slot, owner, from_agent);
    }
    let there = link(host, slot, ip.is_v4());
    if there.interface == 0 {
        return Action::Dropped(Reason::NoNextHop);
    }
    if let Some(end) = unfit(host, frame, ip, there) {
        return end;
    }
    let frontend = (ip.destination, transport.destination, transport.protocol);
    if host.is.frontends.get(&frontend).is_some_and(|it| !it.is_for(ip.source)) {
        return excluded(host, frame);
    }
    let Some(backend) = host.is.backends.get(&slot.backend).copied() else {
        return Action::Many(vec![], Verdict::Drop);
    };
    let Some(port) = port(host, ip, transport, preferred_port, backend.address, backend.port)
    else {
        return Action::Dropped(Reason::NatPortsExhausted);
    };
    let key = flow(ip, transport);
    let to = Translation {
        source: ip.destination,
        source_port: port,
        destination: backend.address,
        destination_port: backend.port,
        backend: slot.backend,
        reply: false,
        link: there,
        state: next(0, false, transport),
    };
    let back = Translation {
        source: ip.destination,
        source_port: transport.destination,
        destination: ip.source,
        destination_port: transport.source,
        reply: true,
        link: client_link(frame, from_agent),
        ..to
    };
    host.has.translations.insert(to.other(key.protocol), back);
    host.has.translations.insert(key, to);
    send(host, frame, ip, to)
}

/// Only the owner translates.
fn hand_over(
    host: &mut Host,
    frame: &Frame,
    ip: &Ip,
    slot: Slot,
    owner: u32,
    from_agent: bool,
) -> Action {
    let node = host.is.nodes.get(&owner).copied().unwrap_or_default();
    if from_agent {
        Action::Dropped(Reason::NatNotOwner)
    } else if owner == 0 || node.hop(ip.is_v4()).interface == 0 {
        Action::Dropped(Reason::NatNoOwner)
    } else {
        forward(host, frame, ip, Slot { node: owner, ..slot })
    }
}

/// Allocates a NAT port: the preferred one, or else the first of 64 pseudo-random ports from 1024 up that is neither
/// in use nor a frontend's.
fn port(
    host: &mut Host,
    ip: &Ip,
    transport: &Transport,
    preferred: u16,
    server: IpAddr,
    server_port: u16,
) -> Option<u16> {
    let (vip, protocol) = (ip.destination, transport.protocol);
    let mut port = preferred;
    for _ in 0..65 {
        let reply = Tuple {
            source: server,
            source_port: server_port,
            destination: vip,
            destination_port: port,
            protocol,
        };
        if port >= 1024
            && !host.is.frontends.contains_key(&(vip, port, protocol))
            && !host.has.translations.contains_key(&reply)
        {
            return Some(port);
        }
        let fraction = host.has.next_try.wrapping_mul(0x9e37_79b1);
        host.has.next_try = host.has.next_try.wrapping_add(1);
        port = 1024 + ((u64::from(fraction) * 64512) >> 32) as u16;
    }
    None
}

fn next(state: u16, reply: bool, transport: &Transport) -> u16 {
    let is = |flag| transport.protocol == TCP && transport.flags & flag != 0;
    let mut state = state;
    if is(RST) {
        return state | RESET;
    }
    if is(ACK) {
        state &= !RESET;
    }
    if reply {
        state |= REPLIED;
    } else if state & REPLIED != 0 && !is(SYN) {
        state |= ESTABLISHED;
    }
    match (is(FIN), reply) {
        (true, true) => state | BACKEND_DONE,
        (true, false) => state | CLIENT_DONE,
        _ => state,
    }
}

pub(super) fn unfit(host: &Host, frame: &Frame, ip: &Ip, link: Link) -> Option<Action> {
    let flooded = match link.interface {
        ARRIVED_ON => link.own != frame.to,
        _ => host.is_anothers(frame.to),
    };
    if flooded {
        return Some(Action::Dropped(Reason::Flooded));
    }
    (ip.ttl <= 1).then_some(Action::Dropped(Reason::NatTtlExceeded))
}

fn link(host: &Host, slot: Slot, v4: bool) -> Link {
    let hop = host.is.nodes.get(&slot.node).copied().unwrap_or_default().hop(v4);
    Link { interface: hop.interface, mac: hop.mac, own: hop.own }
}

fn client_link(frame: &Frame, from_agent: bool) -> Link {
    let interface = if from_agent || !frame.is_unicast() { 0 } else { ARRIVED_ON };
    Link { interface, mac: frame.from, own: frame.to }
}

fn send(host: &mut Host, frame: &Frame, ip: &Ip, to: Translation) -> Action {
    let (_, at) = ip.content();
    let mut ip = ip.clone();
    ip.change(|ip| {
        (ip.source, ip.destination) = (to.source, to.destination);
        ip.set_port(at, to.source_port);
        ip.set_port(at + 2, to.destination_port);
        ip.ttl = next_ttl(ip.ttl);
    });
    sent(host, frame, &ip, to)
}

/// The outgoing TTL, which must not look like an agent's mark.
pub(super) fn next_ttl(ttl: u8) -> u8 {
    let marked = |ttl: u8| (240..248).contains(&ttl);
    if marked(ttl) || marked(ttl - 1) { DEFAULT_TTL } else { ttl - 1 }
}

/// Applies the translation and transmits the packet.
pub(super) fn sent(host: &mut Host, frame: &Frame, ip: &Ip, to: Translation) -> Action {
    let counter = if to.reply { &mut host.has.replied } else { &mut host.has.sent };
    add(counter, to.backend, frame.length(ip));
    out(frame, ip, to.link)
}

fn out(frame: &Frame, ip: &Ip, link: Link) -> Action {
    let frame = Frame { to: link.mac, from: link.own, rest: ip.bytes(), ..frame.clone() };
    let same_link = link.interface == ARRIVED_ON;
    let verdict = if same_link { Verdict::Transmit } else { Verdict::Redirect };
    Action::Changed(verdict, frame, vec![])
}
