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

    /// Builds the step that sends the datagram to `node` with the forwarding count `attempt`. It is counted like any
    /// packet that is passed on to another candidate host.
    #[inline(always)]
    const fn to(node: u16, attempt: u8) -> Self {
        Self { node, attempt, reason: Reason::SecondChance }
    }

    /// Builds the step that sends the datagram to a `node` that has reported having its UDP session. Such steps have a
    /// counter of their own.
    #[inline(always)]
    const fn to_reporter(node: u16, attempt: u8) -> Self {
        Self { node, attempt, reason: Reason::StrayLed }
    }
}

/// Whether this forwarding count, which peers encode in the TTL, marks a visit: the datagram was sent to a host only to
/// look for its UDP session there.
#[inline(always)]
pub(super) const fn is_visit(attempt: u8) -> bool {
    attempt == FIRST_VISIT || attempt == SECOND_VISIT
}

/// Whether a datagram goes back to its sender after looking for its UDP session here in vain. It came with the
/// forwarding count `arrived`, and leaves with `next`.
///
/// A return lowers the count by one, just as a kernel lowers the TTL when it routes the datagram back.
#[inline(always)]
pub(super) const fn is_return(arrived: u8, next: u8) -> bool {
    is_visit(arrived) && next == arrived - 1
}

/// Sends a datagram to other hosts that may have its UDP session, before it starts a new flow here.
///
/// `verdict` is the packed verdict that would start the flow. It is returned unchanged if the datagram stays on this
/// host.
#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, verdict: u64) -> u64 {
    let needs_nat = verdict & STAGE_MASK == ADMIT_NAT_FLOW;
    handle::<F>(packet, BackendChoice::unpack(verdict), needs_nat).map_or(verdict, Verdict::pack)
}

/// Looks for a UDP datagram's session on other hosts before it starts a new flow here. Returns `None` if the datagram
/// stays on this host.
///
/// The datagram visits at most two hosts, and a host without the session sends it back. A number in its TTL shows the
/// progress:
///
/// * 0: the search has not begun.
/// * 3 (`FIRST_VISIT`), and 2 on the way back.
/// * 6 (`SECOND_VISIT`), and 5 on the way back, which ends the search.
/// * 4 (`LAST`): the receiver must keep the datagram.
///
/// `needs_nat` says that the new flow would use NAT.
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
    // A NAT flow searches only if it comes directly from the client.
    let must_stay =
        (attempt >= LAST && attempt != SECOND_VISIT) || (needs_nat && choice.is_from_peer());
    if !transport.is_udp() || must_stay {
        return None;
    }

    // Either this host is being visited and lacks the session, or it is the one that searches.
    let mut step = if is_visit(attempt) {
        end_visit::<F>(ethernet, ip, transport.ports, attempt)
    } else {
        // Skip the host that has just returned the datagram. A host may have several node indices, but only one `rank`.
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

/// Chooses where a datagram goes that a peer has sent here to look for its UDP session, which this host lacks.
///
/// A datagram makes at most two such visits, and `attempt` says which one this is. After the first, it may go on to a
/// host that has reported the session. Otherwise it returns to its sender.
#[inline(always)]
fn end_visit<F: Family>(ethernet: &EthHdr, ip: &F::Header, ports: Ports, attempt: u8) -> Step {
    let sender = sender_node(ethernet);
    if attempt == FIRST_VISIT {
        let reporter = find_and_refresh_reporter::<F>(ip, ports);
        // The reporting host must be reachable, and must not be the sender, which may have several node indices but
        // only one `rank`.
        if can_visit::<F>(ip, reporter, rank_of(sender)) {
            return Step::to_reporter(reporter, SECOND_VISIT);
        }
    }
    // A return lowers the number by one, just as a kernel lowers the TTL when it routes the datagram back.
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
    // A datagram visits at most two hosts, and a number in its TTL says which visit it is on. If it has been passed on
    // before, only the second visit is left.
    let visit_attempt = if choice.is_second_chance() { SECOND_VISIT } else { FIRST_VISIT };

    // A peer has sent the datagram here, but this host's table may differ, and name another host for the slot.
    let slot_node =
        if choice.is_from_peer() { maps::node_index(choice.slot) as u16 } else { NO_NODE };
    if can_visit::<F>(ip, slot_node, NO_RANK) && !pick::local_slot(frontend, hash).is_some() {
        // This host has no backend, so the slot's host takes over the search, as if the datagram returned to it from a
        // visit. A return has the visit's number minus one.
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
        // A datagram that needs NAT cannot come back, so the visited host would serve it even if it is new. Only the
        // most recent host is tried, because older ones may have only terminating Pods left.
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

/// Whether a datagram should look for its UDP session on the hosts that earlier Maglev tables have selected for it.
///
/// Hosts report their sessions to each other, so the search is needed only while such reports may be missing: shortly
/// after a table change, or if a peer cannot send any.
#[inline(always)]
fn searches_history(frontend: Frontend, choice: BackendChoice, needs_nat: bool) -> bool {
    // With session affinity, the table may still name an unresponsive host, from which no datagram would return.
    const HAS_SILENT_HOST: u32 = CLIENT_AFFINITY | SILENT;
    if frontend.flags & HAS_SILENT_HOST == HAS_SILENT_HOST {
        return false;
    }

    // Without reports, the search has no time limit, unless the flow needs NAT.
    if !needs_nat && maps::lacks_reports() {
        return true;
    }

    // In two cases the search is limited to the moments in which hosts switch to the new table. Without a backend, it
    // would delay the refusal. With NAT, the datagram cannot come back, so an old host would get a new flow.
    let extra_seconds = if needs_nat || !choice.slot.is_some() { 0 } else { SEARCH_SECONDS };
    pick::has_changed_within(extra_seconds, frontend)
}

/// Whether this host must check the peers' reports of UDP sessions before it forwards a datagram of this frontend.
/// After a table change, the host that the table selects may not know yet where a session is.
#[inline(always)]
pub(super) fn may_have_session_reports(frontend: &Frontend) -> bool {
    recently_moved(frontend.id, frontend.slots) != 0
}

/// Returns 1 if this host may know better where a UDP session is than the host that the Maglev table selects. That is
/// possible after a recent table change, and while some peer has no agent. It is never so if hosts exchange no reports
/// of their sessions.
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
    // A datagram that a peer has routed back must not circle. It is recognised by its TTL, which peers overwrite: with
    // a high, reserved value when they forward a packet, and with `DELIVERED_TTL` when they deliver it.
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
    // This counts the packets that have followed a peer's report.
    count::reason(Reason::StrayLed);
    Some(verdict)
}

/// Refreshes the timestamp of a peer's report that it has this UDP session, so that the report does not expire. Returns
/// that peer's index, or [`NO_NODE`] if there is no report.
#[inline(always)]
fn find_and_refresh_reporter<F: Family>(ip: &F::Header, ports: Ports) -> u16 {
    let flow = F::tuple(F::source(ip), F::destination(ip), ports);
    let Some(report) = maps::get_mut(F::peer_reports(), &flow) else {
        return NO_NODE;
    };

    // For UDP, `since` is the time of the report's last use.
    report.since = maps::clock();
    report.node as u16
}

/// Whether a datagram can be sent to `node` to look for its UDP session. The node must be a reachable peer, and must
/// not have `visited_rank`, which identifies the host that was just tried.
#[inline(always)]
pub(super) fn can_visit<F: Family>(ip: &F::Header, node: u16, visited_rank: u32) -> bool {
    // Index 0 means no node, and all peers have higher indices than this host.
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
