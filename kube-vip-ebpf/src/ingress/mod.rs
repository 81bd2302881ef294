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
//!                   ├─ egress_reply: up, or into a tunnel
//!                   ├─ unbalanced: ours, no frontend ─┬─> echo, probe
//!                   │                                 └─> up where held
//!                   ├─ guarded: up only what was asked for
//!                   └─ refuse: reset, unreachable, too big or closed
//! ```

use kube_vip_common::filter::{ADDRESSES, TRANSPORT};
use kube_vip_common::stats::Reason;
use network_types::eth::EthHdr;

use crate::family::{self, Family, V4, V6, protocol};
use crate::frame::Cursor;
use crate::hook::Hook;
use crate::maps::{self, FILTER};
use crate::packet::Packet;
use crate::{count, ethertype};

#[macro_use]
mod stage;

mod agent;
pub mod arp;
mod balance;
mod chosen;
pub mod client_port;
mod closed;
pub mod create_flow;
pub mod decapsulate;
mod deliver;
mod direct;
mod dispatch;
mod echo;
pub mod egress_reply;
pub mod error;
mod forward;
pub mod fragments;
pub mod guarded;
pub mod locate;
pub mod located;
pub mod nat;
pub mod nat_begin;
pub mod nat_error;
pub mod nat_miss;
pub mod nat_open;
pub mod nat_port;
pub mod nat_reply;
pub mod nd;
pub mod open;
pub(crate) mod pick;
pub mod probe;
mod rate_limit;
pub mod recorded;
pub mod refuse;
mod reset;
pub mod second_chance;
pub mod slow_path;
mod source_ranges;
pub mod stray;
pub(crate) mod transport;
pub mod tunnel;
pub mod unbalanced;
pub mod uncopied;
mod unreachable;
mod verdict;
pub mod vlan;

use self::agent::Arrival;
pub use self::chosen::Chosen;
use self::dispatch::finish;
pub use self::forward::Onward;
pub use self::locate::TransportOffset;
pub use self::refuse::Refusal;
pub(crate) use self::verdict::FIRST_FRAGMENT;
pub use self::verdict::{Action, Verdict};

/// Judges one frame.
#[inline(always)]
pub fn handle(packet: &mut Packet<'_, impl Hook>) -> Action {
    let ctx = packet.context();
    let mut cursor = Cursor::new(packet);
    let Some(mut ethernet) = cursor.take::<EthHdr>() else {
        return Action::Next;
    };
    let mut tags = 0;
    if ethertype::is_tag(ethernet.ether_type) {
        tags = vlan::pop(packet);
        if tags == 0 {
            return Action::Next;
        }
        // What was taken off has moved everything else.
        cursor = Cursor::new(packet);
        let Some(again) = cursor.take::<EthHdr>() else {
            return Action::Drop;
        };
        ethernet = again;
    }
    let action = match ethernet.ether_type {
        ethertype::IPV4 => {
            let verdict = judge::<V4>(Arrival::Link, ctx, ethernet, cursor);
            finish::<V4>(packet, verdict)
        }
        ethertype::IPV6 if !family::has_v6() => Action::Next,
        // Solicitations go to a multicast address, so they are looked for before the filter.
        ethertype::IPV6 if nd::is_solicitation_or_advertisement(&cursor) => {
            Action::from_number(nd::run(packet))
        }
        ethertype::IPV6 => {
            let verdict = judge::<V6>(Arrival::Link, ctx, ethernet, cursor);
            finish::<V6>(packet, verdict)
        }
        ethertype::ARP => Action::from_number(arp::run(packet)),
        _ => Action::Next,
    };
    if tags != 0 && action != Action::Drop {
        return Action::from_number(vlan::push(packet, tags, action as u32).into());
    }
    action
}

/// No protocol's number.
const NO_PROTOCOL: u32 = 1 << 8;

#[inline(always)]
fn judge<F: Family>(
    arrival: Arrival,
    ctx: impl Hook,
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
        return balance::handle::<F, true>(arrival, ctx, ethernet, ip, transport);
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
fn is_anothers(ctx: impl Hook, ethernet: &EthHdr) -> bool {
    let own = maps::own_mac(ctx.ifindex());
    is_unicast(ethernet) && own.is_some_and(|own| own != ethernet.dst_addr) && !ctx.is_for_host()
}

/// Drops another host's frame for a balanced port. The kernel would ignore it, but a later TC load balancer might
/// send it to a backend of its own, which would reset the connection.
#[inline(always)]
fn flooded() -> Action {
    count::reason(Reason::Flooded);
    Action::Drop
}

/// Turns the frame's direction on the link.
#[inline(always)]
fn turn(ethernet: &mut EthHdr) {
    (ethernet.src_addr, ethernet.dst_addr) = (ethernet.dst_addr, ethernet.src_addr);
}
