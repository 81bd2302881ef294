//! What arrives on an uplink, stage by stage.
//!
//! ```text
//! vlan       tags are taken off, and put on again at the end
//! handle ─┬─ arp, nd        requests for a VIP, claims to it
//!         ├─ judge ─┬─ filter: not ours ────────────────> up, untouched
//!         │         ├─ balance: a frontend's packet ─┬─> deliver: its flow is known here, up
//!         │         │                                └─> forward: to a peer, out again
//!         │         └─ unusual: no plain TCP or UDP ─┬─> located: balance, where it has ports
//!         │                                          ├─> follow: a fragment, after its first
//!         │                                          └─> nat_error, error: an ICMP error, to whom
//!         │                                                  it concerns
//!         └─ finish ┬─ decapsulate: out of a tunnel ──> judge
//!                   ├─ open: a flow begins here ─> begin ─> recorded: deliver
//!                   │                              └─ client_port: its port is another flow's
//!                   ├─ nat: its flow is translated, out again
//!                   ├─ left: it might have been, and is not: to a peer
//!                   ├─ nat_open: such a flow begins, here or at the owner
//!                   ├─ nat_seek: its port is found
//!                   ├─ nat_begin: and goes, out again
//!                   ├─ stray: a connection goes on, unknown here ─> its client exists: deliver
//!                   ├─ uncopied: no, but its record is on the way: deliver
//!                   ├─ second: no, to a host that may know
//!                   ├─ tunnel: to a peer behind a router, out again
//!                   ├─ nat_reply: to its client, out again
//!                   ├─ unbalanced: ours, no frontend ─┬─> echo, probe
//!                   │                                 └─> up where held
//!                   ├─ guarded: up only what was asked for
//!                   └─ refuse: reset, unreachable, too big or closed
//! ```

use aya_ebpf::programs::XdpContext;
use kube_vip_common::filter::{ADDRESSES, TRANSPORT};
use network_types::eth::EthHdr;

use crate::family::{self, Family, V4, V6, protocol};
use crate::frame::Cursor;
use crate::maps::{self, FILTER};
use crate::{ethertype, stage};

mod agent;
pub(crate) mod arp;
mod balance;
pub(crate) mod begin;
mod chosen;
pub(crate) mod client_port;
mod closed;
pub(crate) mod decapsulate;
mod deliver;
mod direct;
mod echo;
pub(crate) mod error;
mod finish;
mod forward;
pub(crate) mod fragments;
pub(crate) mod guarded;
pub(crate) mod left;
mod limited;
pub(crate) mod locate;
pub(crate) mod located;
pub(crate) mod nat;
pub(crate) mod nat_begin;
pub(crate) mod nat_error;
pub(crate) mod nat_open;
pub(crate) mod nat_reply;
pub(crate) mod nat_seek;
pub(crate) mod nd;
pub(crate) mod open;
pub(crate) mod pick;
pub(crate) mod probe;
mod ranges;
pub(crate) mod recorded;
pub(crate) mod refuse;
mod reset;
pub(crate) mod second;
pub(crate) mod stray;
pub(crate) mod transport;
pub(crate) mod tunnel;
pub(crate) mod unbalanced;
pub(crate) mod uncopied;
mod unreachable;
pub(crate) mod unusual;
mod verdict;
pub(crate) mod vlan;

use self::agent::Arrival;
pub use self::chosen::Chosen;
use self::finish::finish;
pub use self::forward::Onward;
pub use self::locate::TransportOffset;
pub use self::refuse::Refusal;
pub(crate) use self::verdict::FIRST_FRAGMENT;
pub use self::verdict::{Action, Verdict};

/// Judges one frame.
#[inline(always)]
pub fn handle(ctx: &mut XdpContext) -> Action {
    handle_as::<true>(ctx)
}

/// The same as an agent's first program, which knows plain packets over IPv4 only. Without the rest the kernel has
/// much less to look at, and an agent answers sooner when it starts. What it drops is sent again.
#[inline(always)]
pub fn handle_first(ctx: &mut XdpContext) -> Action {
    handle_as::<false>(ctx)
}

#[inline(always)]
fn handle_as<const WHOLE: bool>(ctx: &mut XdpContext) -> Action {
    let mut cursor = Cursor::new(ctx);
    let Some(mut ethernet) = cursor.take::<EthHdr>() else {
        return Action::Next;
    };
    let mut tags = 0;
    if ethertype::is_tag(ethernet.ether_type) {
        tags = stage::pop_tags(ctx.ctx);
        if tags == 0 {
            return Action::Next;
        }
        // What was taken off has moved everything else.
        cursor = Cursor::new(ctx);
        let Some(again) = cursor.take::<EthHdr>() else {
            return Action::Drop;
        };
        ethernet = again;
    }
    let action = match ethernet.ether_type {
        ethertype::IPV4 => {
            let verdict = judge::<V4>(Arrival::Link, ctx, ethernet, cursor);
            finish::<V4, WHOLE>(ctx, verdict)
        }
        ethertype::IPV6 if !WHOLE || !family::has_v6() => Action::Next,
        // Solicitations go to a multicast address, so they are looked for before the filter.
        ethertype::IPV6 if nd::is_solicitation_or_advertisement(&cursor) => {
            Action::from_number(stage::nd(ctx.ctx).into())
        }
        ethertype::IPV6 => {
            let verdict = judge::<V6>(Arrival::Link, ctx, ethernet, cursor);
            finish::<V6, WHOLE>(ctx, verdict)
        }
        ethertype::ARP => Action::from_number(stage::arp(ctx.ctx).into()),
        _ => Action::Next,
    };
    if tags != 0 && action != Action::Drop {
        return Action::from_number(stage::push_tags(ctx.ctx, tags, action as u32).into());
    }
    action
}

/// No protocol's number.
const NO_PROTOCOL: u32 = 1 << 8;

#[inline(always)]
fn judge<F: Family>(
    arrival: Arrival,
    ctx: &XdpContext,
    ethernet: &mut EthHdr,
    mut cursor: Cursor<'_>,
) -> Verdict {
    const NOT_OURS: Verdict = Verdict::Done(Action::Next);
    let Some(ip) = cursor.take::<F::Header>() else {
        return NOT_OURS;
    };
    let bit = F::bit(F::destination(ip));
    // A number either way: kernels before 6.3 refuse to read what an `Option` leaves out.
    let number = F::plain(ip, &mut cursor).map_or(NO_PROTOCOL, u32::from);
    let protocol = number as u8;
    if number < NO_PROTOCOL
        && matches!(protocol, protocol::TCP | protocol::UDP)
        && let Some(transport) = transport::parse(&mut cursor, protocol)
        && let Some(filter) = FILTER.get(TRANSPORT)
    {
        if !bit.is_set(filter) && !bit.with_port(transport.ports.destination).is_set(filter) {
            return NOT_OURS;
        }
        return balance::handle::<F>(arrival, ctx, ethernet, ip, transport);
    }
    if !FILTER.get(ADDRESSES).is_some_and(|filter| bit.is_set(filter)) {
        return NOT_OURS;
    }
    if number == F::ENCAPSULATED.into() { Verdict::Decapsulate } else { Verdict::Unusual }
}

/// Whether the frame was for this host alone: errors are never sent about others (RFC 1122 §3.2.2).
#[inline(always)]
fn is_unicast(ethernet: &EthHdr) -> bool {
    ethernet.dst_addr[0] & 1 == 0
}

/// Whether the frame was for another host alone. A switch floods what it does not know the place of,
/// and a bridge's port takes everything up: the host it was for answers it.
#[inline(always)]
fn is_anothers(ctx: &XdpContext, ethernet: &EthHdr) -> bool {
    let own = maps::own_mac(ctx.ingress_ifindex() as u32);
    is_unicast(ethernet) && own.is_some_and(|own| own != ethernet.dst_addr)
}

/// Turns the frame's direction on the link.
#[inline(always)]
fn turn(ethernet: &mut EthHdr) {
    (ethernet.src_addr, ethernet.dst_addr) = (ethernet.dst_addr, ethernet.src_addr);
}
