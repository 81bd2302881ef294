//! Looks for a UDP session on other hosts before a datagram starts a new flow.
//!
//! UDP has no SYN, so only the host with the session can tell that a datagram is not the first. The host that would
//! start the flow sends it on at most two **visits**: to the host that has reported the session as a
//! [stray](kube_vip_common::stray), and shortly after a table change to the slot's previous hosts. A visited host
//! without the session returns the datagram. The attempt number (the position in the TTL mark) shows how far the
//! search has come:
//!
//! ```text
//! client ─> owner ── 0 ──> D ── 3 ──> A ── 2 ──> D ── 6 ──> B ── 5 ──> D, which starts the flow
//! ```
//!
//! A return lowers the position by one, because that is also what a host does that has rebooted or does not know the
//! VIP: its kernel routes the datagram back to the owner. If a return raised it, the two would cancel out in a loop.
//!
//! The histories of UDP tables name only hosts with a backend. An older release, which returns nothing, can therefore
//! serve the datagram itself.

use kube_vip_common::frontend::{CLIENT_AFFINITY, Frontend, SILENT};
use kube_vip_common::history::History;
use kube_vip_common::mark::{self, DELIVERED_TTL, LAST};
use kube_vip_common::nat::idle;
use kube_vip_common::node::THIS_NODE;
use kube_vip_common::stats::Reason;
use network_types::eth::EthHdr;

use super::second_chance::{NO_NODE, NO_RANK, reachable_rank, send_back, send_to_peer};
use super::verdict::{ADMIT_NAT_FLOW, STAGE_MASK};
use super::{
    BackendChoice, FIRST_ATTEMPT, Verdict, balance, is_for_other_host, locate, loops, pick,
};
use crate::count;
use crate::family::{Family, Ports};
use crate::hook::Hook;
use crate::maps::{self, NODES};
use crate::packet::Packet;

stage!(run[visit4, visit6, tc_visit4, tc_visit6] = raw(stage));

const FIRST_VISIT: u8 = 3;
const SECOND_VISIT: u8 = 6;

/// Unconfirmed sessions are not reported. They are looked for as long as conntrack would keep them.
const SEARCH_SECONDS: u32 = idle::UDP_UNANSWERED;

/// Where the datagram goes next. Not an `Option`, whose uninitialised payload older verifiers reject.
#[derive(Clone, Copy)]
struct Step {
    node: u16,
    attempt: u8,
    reason: Reason,
}

impl Step {
    const STAY: Self = Self::to(NO_NODE, 0);

    #[inline(always)]
    const fn to(node: u16, attempt: u8) -> Self {
        Self { node, attempt, reason: Reason::SecondChance }
    }

    #[inline(always)]
    const fn to_reporter(node: u16, attempt: u8) -> Self {
        Self { node, attempt, reason: Reason::StrayLed }
    }
}

#[inline(always)]
pub(super) const fn is_visit(attempt: u8) -> bool {
    attempt == FIRST_VISIT || attempt == SECOND_VISIT
}

/// Whether a datagram that came with the attempt number `arrived` goes back with the number `next`.
#[inline(always)]
pub(super) const fn is_return(arrived: u8, next: u8) -> bool {
    is_visit(arrived) && next == arrived - 1
}

/// Entry point of the stage. `word` is the packed verdict that would start the flow, and is returned unchanged if the
/// datagram stays on this host.
#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, word: u64) -> u64 {
    let needs_nat = word & STAGE_MASK == ADMIT_NAT_FLOW;
    handle::<F>(packet, BackendChoice::unpack(word), needs_nat).map_or(word, Verdict::pack)
}

/// Looks for a UDP datagram's session on other hosts before it starts a new flow here. Returns `None` if the datagram
/// stays on this host.
///
/// The datagram is sent on up to two visits to hosts that may have the session, and a host without it sends the
/// datagram back. An attempt number, encoded in a reserved TTL, shows how far this search has come: 0 at its start,
/// `FIRST_VISIT` (3) and `SECOND_VISIT` (6) on a visit, and one less on the way back. `needs_nat` says that the new
/// flow would use NAT.
#[inline(always)]
fn handle<F: Family>(
    packet: &mut Packet<'_, impl Hook>,
    choice: BackendChoice,
    needs_nat: bool,
) -> Option<Verdict> {
    let ctx = packet.context();
    let (ethernet, ip, transport) = locate::headers::<F>(packet)?;

    // A datagram that comes directly from a client gets its initial attempt number.
    let attempt = choice.attempt.unwrap_or(mark::entry(F::ttl(ip)));
    // Numbers from `LAST` (4) on end the search, except that of the second visit. A NAT flow searches only if it comes
    // directly from the client.
    let must_stay =
        (attempt >= LAST && attempt != SECOND_VISIT) || (needs_nat && choice.is_from_peer());
    if !transport.is_udp() || must_stay {
        return None;
    }

    // Either this host is being visited and lacks the session, or it is the one that searches.
    let mut step = if is_visit(attempt) {
        end_visit::<F>(ethernet, ip, transport.ports, attempt)
    } else {
        // Skip the host that has just returned the datagram. Its rank identifies it.
        let visited_rank =
            if attempt == FIRST_ATTEMPT { NO_RANK } else { rank_of(sender_node(ethernet)) };
        next_visit::<F>(ip, transport.ports, choice, visited_rank, needs_nat)
    };
    // `NO_NODE` means that no host is left to visit.
    if step.node == NO_NODE || is_for_other_host(ctx, ethernet) {
        return None;
    }

    // NAT needs the client's next hop, which a returned frame no longer shows. So the visited host keeps the flow.
    if needs_nat {
        step.attempt = LAST;
    }

    let verdict = if is_return(attempt, step.attempt) {
        send_back::<F>(ctx, ethernet, ip, step.node, step.attempt)?
    } else {
        send_to_peer::<F>(ctx, ethernet, ip, step.node, step.attempt)?
    };
    count::reason(step.reason);
    Some(verdict)
}

/// Chooses where a datagram goes after it has looked for its UDP session on this host in vain. On the first of its two
/// visits, it may go on to a host that has reported the session. Otherwise it returns to its sender.
///
/// `attempt` is the number in the datagram's TTL that says which visit this is. A return lowers it by one, just as the
/// kernel of a host without our programs would when it routes the datagram back.
#[inline(always)]
fn end_visit<F: Family>(ethernet: &EthHdr, ip: &F::Header, ports: Ports, attempt: u8) -> Step {
    let sender = sender_node(ethernet);
    if attempt == FIRST_VISIT {
        let reporter = find_and_refresh_reporter::<F>(ip, ports);
        // The reporting host must be reachable, and must not be the sender, which is identified by its rank.
        if can_visit::<F>(ip, reporter, rank_of(sender)) {
            return Step::to_reporter(reporter, SECOND_VISIT);
        }
    }
    Step::to(sender, attempt - 1)
}

/// Chooses the next host on which a datagram looks for its UDP session: the host that has reported the session, then
/// the Maglev slot's current host, then its previous hosts. `Step::STAY` ends the search.
///
/// Each host has a rank, which identifies it. The host with `visited_rank` has just returned the datagram, and is
/// skipped. `needs_nat` says that a new flow would use NAT.
#[inline(always)]
fn next_visit<F: Family>(
    ip: &F::Header,
    ports: Ports,
    choice: BackendChoice,
    visited_rank: u32,
    needs_nat: bool,
) -> Step {
    let Some(frontend) = maps::frontend(F::frontend_key(F::destination(ip), ports)) else {
        return Step::STAY;
    };
    let hash = balance::hash::<F>(frontend, F::source(ip), F::destination(ip), ports);
    // The attempt number in the datagram's TTL says which of its two visits it is on. One less means that it returns
    // from that visit.
    let visit_attempt = if choice.is_second_chance() { SECOND_VISIT } else { FIRST_VISIT };

    // A peer has sent the datagram here, but this host's table may differ, and name another host for the slot.
    let slot_node =
        if choice.is_from_peer() { maps::node_index(choice.slot) as u16 } else { NO_NODE };
    if can_visit::<F>(ip, slot_node, NO_RANK) && !pick::local_slot(frontend, hash).is_some() {
        // This host has no backend, so the slot's host takes over the search, as if the datagram returned to it from a
        // visit.
        return Step::to(slot_node, visit_attempt - 1);
    }

    let reporter = find_and_refresh_reporter::<F>(ip, ports);
    if can_visit::<F>(ip, reporter, visited_rank) {
        return Step::to_reporter(reporter, visit_attempt);
    }
    if can_visit::<F>(ip, slot_node, visited_rank) {
        return Step::to(slot_node, visit_attempt);
    }

    if !choice.slot.has_history() || !searches_history(frontend, choice, needs_nat) {
        return Step::STAY;
    }

    let History([newest, second, third, oldest]) = pick::history(frontend, hash);
    if needs_nat {
        // The visited host would keep a new flow. An earlier host than the newest may have only terminating Pods left.
        let can_visit_newest = can_visit::<F>(ip, newest, visited_rank);
        return if can_visit_newest { Step::to(newest, visit_attempt) } else { Step::STAY };
    }

    // Session affinity may have replaced the slot that the hash selects. That slot's host is then a candidate too.
    let hashed_node = pick::node(frontend, hash);
    for node in [hashed_node, newest, second, third, oldest] {
        if can_visit::<F>(ip, node, visited_rank) {
            return Step::to(node, visit_attempt);
        }
    }
    Step::STAY
}

/// Whether a datagram should look for its UDP session on the previous hosts of its Maglev slot. It should while they
/// may have sessions that they have not reported: shortly after a table change, or if reports are unavailable.
#[inline(always)]
fn searches_history(frontend: Frontend, choice: BackendChoice, needs_nat: bool) -> bool {
    // With session affinity, the table may still name an unresponsive host, from which no datagram would return.
    const HAS_SILENT_HOST: u32 = CLIENT_AFFINITY | SILENT;
    if frontend.flags & HAS_SILENT_HOST == HAS_SILENT_HOST {
        return false;
    }

    // Without reports, the search has no time limit. NAT flows are the exception, as explained below.
    if !needs_nat && maps::lacks_reports() {
        return true;
    }

    // The search has a cost in two cases. If the slot has no backend, it delays the refusal. If the flow should use
    // NAT, the visited host keeps it instead. So it then lasts only for the moments in which hosts may still be
    // switching to the new table.
    let extra_seconds = if needs_nat || !choice.slot.is_some() { 0 } else { SEARCH_SECONDS };
    pick::has_changed_within(extra_seconds, frontend)
}

/// Whether this host may have reports of the frontend's UDP sessions that the new hosts of moved slots lack.
#[inline(always)]
pub(super) fn may_have_session_reports(frontend: &Frontend) -> bool {
    recently_moved(frontend.id, frontend.slots) != 0
}

/// Returns 1 if this host may know of UDP sessions that their slots' new hosts do not know of. Hosts must exchange
/// reports of sessions, and either the table has changed recently, or a peer has no agent to take part.
///
/// The table is that of frontend `id`, and has `slots` slots. As a global function, this is verified only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn recently_moved(id: u32, slots: u32) -> u32 {
    // Only `id` and `slots` are needed to find the table.
    let frontend = Frontend { id, slots, seed: 0, flags: 0, interval: 0 };
    let may_lack_reports =
        maps::lacks_reports() || pick::has_changed_within(SEARCH_SECONDS, frontend);
    u32::from(may_lack_reports && maps::replicates_flows())
}

/// Forwards a client's datagram to the peer that has reported having its UDP session, if that is not the host that the
/// Maglev slot names. Returns `None` otherwise.
#[inline(always)]
pub(super) fn to_reporter<F: Family>(
    ctx: impl Hook,
    ethernet: &mut EthHdr,
    ip: &mut F::Header,
    ports: Ports,
    choice: BackendChoice,
) -> Option<Verdict> {
    // A datagram that a peer has routed back must not circle. Its TTL shows that: it is near the range that peers
    // reserve for forwarding, or no higher than the TTL with which they deliver packets.
    let may_have_returned = F::ttl(ip) <= DELIVERED_TTL || loops::is_near_reserved_ttl(F::ttl(ip));
    if may_have_returned || !maps::replicates_flows() {
        return None;
    }

    let reporter = find_and_refresh_reporter::<F>(ip, ports);
    // Peers have higher indices than this host, and 0 means that there is no report.
    if reporter <= THIS_NODE || reporter == choice.slot.node() || is_for_other_host(ctx, ethernet) {
        return None;
    }

    let verdict = send_to_peer::<F>(ctx, ethernet, ip, reporter, FIRST_ATTEMPT)?;
    count::reason(Reason::StrayLed);
    Some(verdict)
}

/// Refreshes the timestamp of a peer's report that it has this UDP session, so that the report does not expire. Returns
/// that peer's index, or [`NO_NODE`] if there is no report.
#[inline(always)]
fn find_and_refresh_reporter<F: Family>(ip: &F::Header, ports: Ports) -> u16 {
    let flow = F::tuple(F::source(ip), F::destination(ip), ports);
    let Some(report) = maps::get_mut(F::strays(), &flow) else {
        return NO_NODE;
    };

    report.since = maps::clock();
    report.node as u16
}

/// Whether `node` is a reachable peer, other than the one with `visited_rank`.
#[inline(always)]
pub(super) fn can_visit<F: Family>(ip: &F::Header, node: u16, visited_rank: u32) -> bool {
    node > THIS_NODE && reachable_rank::<F>(ip, node).is_some_and(|rank| rank != visited_rank)
}

/// Returns the index into `NODES` of the peer that has sent the frame, or [`NO_NODE`].
#[inline(always)]
pub(super) fn sender_node(ethernet: &EthHdr) -> u16 {
    maps::peer(ethernet.src_addr).map_or(NO_NODE, |node| node as u16)
}

/// Returns the rank of `node`, its place in the order in which hosts are tried. Hosts are compared by rank, because one
/// may have several entries in `NODES`.
#[inline(always)]
pub(super) fn rank_of(node: u16) -> u32 {
    NODES.get(node.into()).map_or(NO_RANK, |node| node.rank)
}
