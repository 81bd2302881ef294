//! The ingress program, for XDP and TC. Rare cases run in **stages**: global functions that [`dispatch`] calls in
//! turn.
//!
//! ```text
//! fast: unrelated packets, forwarding and established flows; otherwise:
//! vlan: pop tags first, push them again at the end
//! handle ─┬─ arp, nd: answer requests for a VIP, drop conflicting claims
//!         └─ dispatch ─┬─ loops: drop a packet that circles
//!                      ├─ classify: pass a filter miss unchanged
//!                      ├─ decapsulate: tunnel packet ─> classify
//!                      ├─ slow_path: not plain TCP or UDP ─┬─> fragments: follow the first fragment
//!                      │                                   └─> nat_error, error: ICMP errors
//!                      ├─ located ─> balance ─┬─> deliver: known flow to a local backend
//!                      │                      └─> forward: to a peer
//!                      ├─ resume: datagram without an established flow ─> deliver, forward
//!                      ├─ unrouted: no route to the client, return to the owner ─> its service proxy
//!                      ├─ visit: look for its session on other hosts
//!                      ├─ open: new local flow ─> create_flow ─> deliver
//!                      │                          ├─ unrecorded: no room, pass only the service proxy's
//!                      │                          ├─ netfilter: instead, only label it for the DNAT rule
//!                      │                          └─ client_port: resolve a source port collision
//!                      ├─ nat: known NAT flow
//!                      ├─ nat_miss: moved slot without a NAT flow ─> forward
//!                      ├─ nat_open: new NAT flow, here or on the owner
//!                      ├─ nat_port: allocate its source port
//!                      ├─ nat_begin: record it and transmit
//!                      ├─ stray: complete a half-open flow ─> deliver
//!                      ├─ uncopied: flow not yet copied by an upgrade ─> deliver
//!                      ├─ second_chance: unknown connection, try another host
//!                      ├─ nat_reply: translate back to the client
//!                      ├─ egress_reply: reply to Pod egress, pass or tunnel
//!                      ├─ unbalanced: no frontend ─┬─> echo, probe
//!                      │                           └─> pass if the address is local
//!                      ├─ direct: to a backend's own address ─> direct_port: resolve a collision
//!                      ├─ guarded: Service address, pass replies only
//!                      ├─ tunnel: encapsulate for a peer behind a router
//!                      └─ refuse ─> reset, unreachable, closed
//! ```

use kube_vip_common::stats::Reason;
use network_types::eth::EthHdr;

use crate::family::{self, V4, V6};
use crate::frame::Cursor;
use crate::hook::Hook;
use crate::packet::Packet;
use crate::{count, ethertype, maps};

#[macro_use]
mod stage;

mod agent;
pub mod arp;
mod balance;
mod capture;
mod chosen;
pub mod classify;
pub mod client_port;
mod closed;
pub mod create_flow;
pub mod decapsulate;
mod deliver;
pub mod direct;
pub mod direct_port;
mod dispatch;
mod echo;
pub mod egress_reply;
pub mod error;
mod fast;
mod forward;
pub mod fragments;
pub mod guarded;
pub mod locate;
pub mod located;
pub mod loops;
pub mod nat;
pub mod nat_begin;
pub mod nat_error;
pub mod nat_miss;
pub mod nat_open;
pub mod nat_port;
pub mod nat_reply;
pub mod nd;
pub mod netfilter;
pub mod open;
pub(crate) mod pick;
pub mod probe;
mod rate_limit;
pub mod refuse;
mod reset;
pub mod resume;
pub mod second_chance;
pub mod slow_path;
mod source_ranges;
pub mod stray;
mod syn_ack;
mod trace;
pub(crate) mod transport;
pub mod tunnel;
pub mod unbalanced;
pub mod uncopied;
mod unreachable;
pub mod unrecorded;
pub mod unrouted;
mod verdict;
pub mod visit;
pub mod vlan;

use self::agent::Arrival;
pub use self::chosen::BackendChoice;
use self::dispatch::run_to_final_action;
pub use self::forward::TunnelTarget;
pub use self::locate::TransportOffset;
pub use self::refuse::Refusal;
pub(crate) use self::verdict::FIRST_FRAGMENT;
pub use self::verdict::{Action, Verdict};

/// The attempt number (the position in the TTL mark) of a packet that is forwarded to a peer for the first time.
const FIRST_ATTEMPT: u8 = 0;

/// The argument for a stage that needs none.
const NO_ARGUMENT: u64 = 0;

/// `BPF_ANY`: an insert replaces the key's value if it has one.
const OVERWRITE: u64 = 0;

/// The value of `Vip::owner` while this host does not know the owner.
const UNKNOWN_OWNER: u32 = 0;

/// Entry point: processes one incoming frame. It tries the fast path, and continues on the general path unless that has
/// reached a final verdict.
#[inline(always)]
pub fn handle(packet: &mut Packet<'_, impl Hook>) -> Action {
    let verdict = match fast::handle(packet).map(Verdict::pack) {
        Some(verdict) if Verdict::is_final(verdict) => return Action::from_number(verdict),
        Some(verdict) => verdict,
        None => {
            // The fast path has declined the frame. Without `black_box`, LLVM would reserve a register for this
            // constant throughout the fast path.
            core::hint::black_box(Verdict::CLASSIFY.pack())
        }
    };
    general_path(packet, verdict)
}

/// Handles a frame that the fast path has not finished: removes its VLAN tags, runs the stages for its protocol,
/// reports the result to tracing and `kube-vip capture`, and restores the tags. For an IP packet, the packed `verdict`
/// names the first stage.
#[inline(always)]
fn general_path(packet: &mut Packet<'_, impl Hook>, verdict: u64) -> Action {
    capture::arrival(packet);
    let mut cursor = Cursor::new(packet);
    let Some(mut ethernet) = cursor.take::<EthHdr>() else {
        return Action::Next;
    };

    // The removed VLAN tags, or 0 if none were removed.
    let mut tags = 0;
    if ethertype::is_tag(ethernet.ether_type) {
        tags = vlan::pop(packet);
        // The tags stay on a frame that does not concern us, and on every frame at TC.
        if tags == 0 {
            return Action::Next;
        }

        // Popping the tags invalidated the packet pointers.
        cursor = Cursor::new(packet);
        let Some(untagged) = cursor.take::<EthHdr>() else {
            return Action::Drop;
        };
        ethernet = untagged;
    }

    let action = match ethernet.ether_type {
        ethertype::IPV4 => run_to_final_action::<V4>(packet, verdict),
        ethertype::IPV6 if !family::has_v6() => Action::Next,
        // The IPv6 stages ignore packets that are not for one of our addresses. Neighbour solicitations go to a
        // multicast address, so they need their own handler.
        ethertype::IPV6 if nd::is_solicitation_or_advertisement(&cursor) => {
            Action::from_number(nd::run(packet))
        }
        ethertype::IPV6 => run_to_final_action::<V6>(packet, verdict),
        ethertype::ARP => Action::from_number(arp::run(packet)),
        _ => Action::Next,
    };

    trace::verdict(packet, action);
    capture::finish(packet, action);
    if tags != 0 && action != Action::Drop {
        // `push` returns the number of the same action, or that of a drop if it fails.
        return Action::from_number(vlan::push(packet, tags, action as u32).into());
    }
    action
}

/// Whether the frame has a unicast destination. Only such frames may be answered with an error (RFC 1122 §3.2.2).
#[inline(always)]
fn is_unicast(ethernet: &EthHdr) -> bool {
    ethernet.dst_addr[0] & 1 == 0
}

/// Whether the frame is unicast to another host. Such frames arrive through switch flooding or on a bridge port, and
/// must not be answered.
#[inline(always)]
fn is_for_other_host(ctx: impl Hook, ethernet: &EthHdr) -> bool {
    if ctx.is_for_host() || !is_unicast(ethernet) {
        return false;
    }
    maps::own_mac(ctx.ifindex()).is_some_and(|own| own != ethernet.dst_addr)
}

/// Drops another host's frame for a balanced port. The kernel would ignore it, but a later TC load balancer might
/// send it to a backend of its own, which would reset the connection.
#[inline(always)]
fn drop_for_other_host() -> Action {
    count::reason(Reason::Flooded);
    Action::Drop
}

/// Swaps the source and destination MAC addresses.
#[inline(always)]
fn swap_macs(ethernet: &mut EthHdr) {
    (ethernet.src_addr, ethernet.dst_addr) = (ethernet.dst_addr, ethernet.src_addr);
}
