//! A packet for a backend without agent, or for one on its client's own host: both addresses and
//! both ports are rewritten, so that the reply comes back to the owner. The way of a reply is
//! [`nat_reply`](super::nat_reply).
//!
//! Here a flow that is known goes on; one that begins is [`nat_open`](super::nat_open)'s.

use kube_vip_common::mark::{self, ORDINARY_TTL};
use kube_vip_common::nat;
use kube_vip_common::node::Hop;
use kube_vip_common::stats::Reason;
use network_types::eth::EthHdr;

use super::transport::Transport;
use super::{
    Action, Chosen, Refusal, Verdict, agent, deliver, flooded, is_anothers, is_unicast, locate,
};
use crate::family::{Family, Life, Link, Rewriting as _};
use crate::frame::{addresses, addresses_of, is_for, set_addresses, turned};
use crate::hook::Hook;
use crate::maps::{self, NODES};
use crate::packet::{Packet, length};
use crate::{count, event, record};

stage!(run[nat4, nat6, tc_nat4, tc_nat6] = raw(stage));

#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, word: u64) -> u64 {
    let verdict = handle::<F>(packet, word);
    verdict.unwrap_or(Verdict::Done(Action::Drop)).pack()
}

/// Nothing where the packet is not what the caller saw.
#[inline(always)]
fn handle<F: Family>(packet: &mut Packet<'_, impl Hook>, word: u64) -> Option<Verdict> {
    let ctx = packet.context();
    // Unpacked where it is needed, its parts take no stack meanwhile.
    let chosen = || Chosen::unpack(core::hint::black_box(word));
    let (ethernet, ip, transport) = locate::headers::<F>(packet)?;
    let flow = F::tuple(F::source(ip), F::destination(ip), transport.ports);
    let goes_on = transport.is_tcp() && !transport.opens;
    if let Some(to) = F::translation(&flow) {
        if is_over::<F>(to, &transport) {
            forget::<F>(&flow, to);
        } else if goes_on && is_seekers_own::<F>(ethernet, ip, chosen(), to) {
            return Some(chosen().refuse(Refusal::Closed(Reason::NoFlowReset)));
        } else if let Some(verdict) =
            known::<F>(ctx, ethernet, ip, transport, &flow, to, Some(chosen()))
        {
            return Some(verdict);
        }
    }
    let is_lost = Verdict::is_stray(word) || Verdict::is_left(word) || goes_on;
    Some(if is_lost { Verdict::Lost(chosen()) } else { Verdict::NatOpen(chosen()) })
}

/// Whether the VIP's new owner seeks a connection to a server of its own. That knows the client by the
/// VIP, which is the owner's own address now: its kernel takes no packet that comes from there.
#[inline(always)]
fn is_seekers_own<F: Family>(
    ethernet: &EthHdr,
    ip: &F::Header,
    chosen: Chosen,
    to: &F::Nat,
) -> bool {
    chosen.is_sought()
        && !to.is_reply()
        && is_for(to.link().addresses, addresses(ethernet))
        && !agent::owned::<F>(F::destination(ip))
}

/// Whether a packet cannot belong to the connection that its tuple had.
#[inline(always)]
fn is_over<F: Family>(to: &F::Nat, transport: &Transport<'_>) -> bool {
    let Life { state, seen } = to.life();
    let tcp = transport.is_tcp();
    // TCP stays where it is until a SYN; UDP has no end of its own.
    if tcp && !transport.opens {
        return false;
    }
    tcp && nat::has_ended(state)
        || nat::is_idle(seen, maps::clock(), state, tcp)
        || !deliver::is_backend::<F>(to.backend(), to.destination(), to.ports(0).destination)
}

/// Translates a packet of a flow that is known; nothing where it is not whole any more. `chosen` is
/// what balancing says of a packet to the backend.
#[inline(always)]
pub(super) fn known<F: Family>(
    ctx: impl Hook,
    ethernet: &mut EthHdr,
    ip: &mut F::Header,
    transport: Transport<'_>,
    flow: &F::Tuple,
    to: &F::Nat,
    chosen: Option<Chosen>,
) -> Option<Verdict> {
    if let Some(verdict) = unfit::<F>(ctx, ethernet, ip, &to.link()) {
        return Some(verdict);
    }
    let state = nat::next(to.life().state, to.is_reply(), transport.signs);
    if (Life { state, seen: maps::clock() }) != to.life() {
        let word = chosen.map_or(NOT_BALANCED, Chosen::pack);
        if chosen.is_some() {
            follow::<F>(ctx, ethernet, flow, word);
        }
        if !renew::<F>(ctx, ethernet, flow, word, state.into()) {
            return None;
        }
    }
    Some(send::<F>(ctx, ethernet, ip, transport, to))
}

/// In place of a packed [`Chosen`]: the packet is a reply.
const NOT_BALANCED: u64 = u64::MAX;

/// Notes that a flow goes on: once a second, and when the connection comes a step further. Where its other
/// direction is gone it is forgotten, and the answer is no. Few packets need the stack for that.
#[inline(never)]
fn renew<F: Family>(
    ctx: impl Hook,
    ethernet: &EthHdr,
    flow: &F::Tuple,
    word: u64,
    state: u32,
) -> bool {
    let Some(to) = F::translation(flow) else { return false };
    let other = other_way::<F>(to, flow);
    if !F::nat_answers(&other, flow) {
        F::nat_remove(flow);
        return false;
    }
    let life = Life { state: state as u16, seen: maps::clock() };
    // A second more is nothing to tell of.
    let steps = life.state != to.life().state;
    let (mut there, mut back) = (Link::UNKNOWN, Link::UNKNOWN);
    if word != NOT_BALANCED {
        let chosen = Chosen::unpack(word);
        (there, back) = (hop::<F>(chosen, to.backend()), client_link(ctx, ethernet, chosen));
        // Anybody on the link could have the replies by one packet.
        if F::translation(&other).is_some_and(|other| other.link().ifindex != 0) {
            back = Link::UNKNOWN;
        }
    }
    F::nat_update(flow, life, there);
    F::nat_update(&other, life, back);
    if steps {
        record::replicate::<F>(flow);
    }
    true
}

/// Tells the agent where replies would go elsewhere than the client seems to be now: it finds out which is true.
#[inline(never)]
fn follow<F: Family>(ctx: impl Hook, ethernet: &EthHdr, flow: &F::Tuple, word: u64) {
    let Some(to) = F::translation(flow) else { return };
    let Some(other) = F::translation(&other_way::<F>(to, flow)) else { return };
    let (known, now) = (other.link(), client_link(ctx, ethernet, Chosen::unpack(word)));
    if known.ifindex != 0 && now.ifindex != 0 && known != now {
        event::client_elsewhere(ctx, F::address(F::tuple_parts(flow).0));
    }
}

/// What keeps a packet from being translated: it is somebody else's, or has gone too far.
#[inline(always)]
pub(super) fn unfit<F: Family>(
    ctx: impl Hook,
    ethernet: &EthHdr,
    ip: &F::Header,
    link: &Link,
) -> Option<Verdict> {
    let is_flooded = if link.ifindex == ctx.ifindex() {
        !is_for(addresses(ethernet), link.addresses) && !ctx.is_for_host()
    } else {
        is_anothers(ctx, ethernet)
    };
    if is_flooded {
        return Some(Verdict::Done(flooded()));
    }
    // As a router does, so that nothing circles (RFC 1812 §5.3.1).
    if F::ttl(ip) <= 1 {
        count::reason(Reason::NatTtlExceeded);
        return Some(Verdict::Done(Action::Drop));
    }
    None
}

/// Rewrites the packet and sends it on.
#[inline(always)]
pub(super) fn send<F: Family>(
    ctx: impl Hook,
    ethernet: &mut EthHdr,
    ip: &mut F::Header,
    mut transport: Transport<'_>,
    to: &F::Nat,
) -> Verdict {
    let change =
        F::change(F::source(ip), to.source()).join(F::change(F::destination(ip), to.destination()));
    let ports = to.ports(transport.ports.protocol);
    transport.translate(ctx, ports.source, ports.destination, change);
    let bytes = length(ctx, F::length(ip));
    F::translate(ctx, ip, to.source(), to.destination(), next_ttl(F::ttl(ip)), change);
    out::<F>(ctx, ethernet, to, bytes)
}

/// Sends on what has been rewritten.
#[inline(always)]
pub(super) fn out<F: Family>(
    ctx: impl Hook,
    ethernet: &mut EthHdr,
    to: &F::Nat,
    bytes: u64,
) -> Verdict {
    let link = to.link();
    set_addresses(ethernet, link.addresses);
    if to.is_reply() {
        count::replied(to.backend(), ctx.segments(), bytes);
    } else {
        count::sent(ctx, to.backend(), bytes);
    }
    if link.ifindex == ctx.ifindex() {
        return Verdict::Done(Action::Transmit);
    }
    Verdict::Redirect(link.ifindex)
}

/// One less, and never a mark: what leaves here is no agent's frame.
#[inline(always)]
pub(super) fn next_ttl(ttl: u8) -> u8 {
    let next = ttl.wrapping_sub(1);
    if mark::position(ttl).is_some() || mark::position(next).is_some() {
        ORDINARY_TTL
    } else {
        next
    }
}

/// The tuple of the other direction.
#[inline(always)]
fn other_way<F: Family>(to: &F::Nat, flow: &F::Tuple) -> F::Tuple {
    let (_, _, ports) = F::tuple_parts(flow);
    F::tuple(to.destination(), to.source(), to.ports(ports.protocol).turned())
}

/// Forgets both directions.
#[inline(always)]
pub(super) fn forget<F: Family>(flow: &F::Tuple, to: &F::Nat) {
    F::nat_remove(&other_way::<F>(to, flow));
    F::nat_remove(flow);
}

/// The way to the backend of a slot, if it is that one.
#[inline(always)]
fn hop<F: Family>(chosen: Chosen, backend: u32) -> Link {
    match NODES.get(chosen.slot.node().into()) {
        Some(node) if chosen.slot.backend() == backend => link(F::hop(node)),
        _ => Link::UNKNOWN,
    }
}

/// The way to a next hop.
#[inline(always)]
pub(super) fn link(hop: &Hop) -> Link {
    Link { ifindex: hop.ifindex, addresses: addresses_of(hop) }
}

/// The way back to a client, unless the frame comes from another agent.
#[inline(always)]
pub(super) fn client_link(ctx: impl Hook, ethernet: &EthHdr, chosen: Chosen) -> Link {
    let addresses = turned(addresses(ethernet));
    let is_direct = !chosen.from_agent() && is_unicast(ethernet);
    let ifindex = if is_direct { maps::bond_or_self(ctx.ifindex()) } else { 0 };
    Link { ifindex, addresses }
}
