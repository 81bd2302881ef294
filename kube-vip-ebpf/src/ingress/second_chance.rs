//! Second chance: forwards a segment of an unknown connection to the host that reported it
//! ([`kube_vip_common::stray`]), or to the next host in the slot's [history](kube_vip_common::history).
//!
//! A new flow from a peer that finds no local backend goes to the slot's host. As a last resort, a packet returns
//! to the peer once. If no candidate remains, the packet is rejected, or dropped while hosts may still be converging.

use kube_vip_common::address::Address;
use kube_vip_common::frontend::AWAITS_BACKEND;
use kube_vip_common::history::{self, History};
use kube_vip_common::mark;
use kube_vip_common::node::{Hop, LINK, NAT, THIS_NODE, is_tunnelled};
use kube_vip_common::stats::Reason;
use kube_vip_common::table::Slot;
use network_types::eth::EthHdr;

use super::forward::{Target, is_address_of};
use super::{
    Action, BackendChoice, FIRST_ATTEMPT, Refusal, TunnelTarget, Verdict, balance,
    drop_for_other_host, forward, is_for_other_host, is_unicast, pick, swap_macs, transport,
};
use crate::family::{Family, Ports, V4, V6};
use crate::frame::address_words;
use crate::hook::Hook;
use crate::maps::{self, NODES};
use crate::packet::Packet;
use crate::{abandoned, count, ownership};

stage!(run[second4, second6, tc_second4, tc_second6] = chosen(handle));

/// Node index meaning that no host reported the connection.
pub(super) const NO_NODE: u16 = 0;

/// Rank of a sender that is not a peer.
pub(super) const NO_RANK: u32 = u32::MAX;

/// The attempt number of a segment that goes back to its sender, which may then try one more host. A sender that only
/// routes it lowers that number by one, which still allows no second return.
pub(super) const RETURNED_TO_SENDER: u8 = mark::LAST - 1;

/// Handles a packet whose connection this host does not know, because the Maglev table may have changed. It tries
/// another host that may have the connection, then the peer that sent the packet, and otherwise refuses it. Returns
/// `None` if the headers cannot be parsed.
#[inline(always)]
fn handle<F: Family>(packet: &mut Packet<'_, impl Hook>, choice: BackendChoice) -> Option<Verdict> {
    let ctx = packet.context();
    let (ethernet, ip, transport) = transport::headers::<F>(packet)?;
    let ports = transport.ports;
    // A SYN, an SCTP INIT or any datagram may begin a flow.
    let may_be_new = transport.may_begin_flow();

    // Try another host first. If there is none, a segment of an existing connection goes back to the peer that has sent
    // it, which may have its record.
    if let Some(verdict) = forward_to_next::<F>(ctx, ethernet, ip, ports, choice, may_be_new) {
        return Some(verdict);
    }
    if !may_be_new && let Some(verdict) = return_to_sender::<F>(ctx, ethernet, ip, choice) {
        return Some(verdict);
    }

    // No host is left to try.
    let refusal = if may_be_new || is_settling::<F>(ip, ports) {
        // A retransmission may succeed, whereas a reset is final. `is_settling` covers the moments after a table
        // change, a failover or an upgrade. A new flow gets here only while hosts' tables differ.
        Refusal::Dropped(Reason::Unsettled)
    } else if !choice.is_from_peer() {
        Refusal::Reset(Reason::NoFlowReset)
    } else if choice.is_second_chance() && abandoned::may_be_restarting() {
        // Another host has already searched for the connection. This host's agent may be restarting, so its tables may
        // be too old to name the right host.
        Refusal::Dropped(Reason::Unsettled)
    } else {
        // A forwarded frame does not show the route to the client, so the segment is delivered to a closed port, and
        // the kernel sends the RST.
        Refusal::Closed(Reason::NoFlowReset)
    };
    Some(choice.refuse(refusal))
}

/// Sends a segment of an unknown connection back to the peer that has forwarded it. Either host may have missed a table
/// change, so the sender may have the connection or know its host.
///
/// Returns `None` if the segment must not be sent back.
#[inline(always)]
fn return_to_sender<F: Family>(
    ctx: impl Hook,
    ethernet: &mut EthHdr,
    ip: &mut F::Header,
    choice: BackendChoice,
) -> Option<Verdict> {
    // `attempt` counts from 0 how often the segment was passed on, and `?` gives up if no peer has sent it. A segment
    // that was sent back before has a count above 1, so none returns twice. During an upgrade, the segment stays
    // because its record may still appear here.
    if choice.attempt? > 1 || maps::is_upgrade_copying_flows() || is_for_other_host(ctx, ethernet) {
        return None;
    }

    let sender = maps::peer(ethernet.src_addr)? as u16;
    // This count is one below the limit, so the sender may try exactly one more host.
    let verdict = send_back::<F>(ctx, ethernet, ip, sender, RETURNED_TO_SENDER)?;
    count::reason(Reason::SecondChance);
    Some(verdict)
}

/// Whether a connection may be unknown here only for the moment, so that its segments should be dropped instead of
/// reset. That is so after a table change or failover, during an upgrade or network partition, and while no backend is
/// reachable.
#[inline(always)]
fn is_settling<F: Family>(ip: &F::Header, ports: Ports) -> bool {
    let frontend = maps::frontend(F::frontend_key(F::destination(ip), ports));
    let has_unsettled_table = frontend.is_some_and(|frontend| {
        frontend.flags & AWAITS_BACKEND != 0 || pick::is_settling(frontend, maps::clock())
    });
    let vip = maps::vip(&F::address(F::destination(ip)));

    has_unsettled_table
        || vip.is_some_and(ownership::awaits_replication)
        || maps::is_upgrade_copying_flows()
        || maps::is_cut_off()
}

/// Forwards a packet of an unknown connection to the next host that may have it. That is a host that has reported the
/// connection as its own (`stray_node`). Without one, it is the next of the hosts that the Maglev table selects now or
/// has selected before. Returns `None` if there is no candidate.
///
/// `may_be_new` says that the packet may start a new flow. All hosts try the candidates in the same order, in which
/// each host has a rank. Peers count their attempts to forward a packet in a reserved range of TTLs, the TTL mark.
#[inline(always)]
fn forward_to_next<F: Family>(
    ctx: impl Hook,
    ethernet: &mut EthHdr,
    ip: &mut F::Header,
    ports: Ports,
    choice: BackendChoice,
    may_be_new: bool,
) -> Option<Verdict> {
    // New flows ignore reports and previous hosts.
    let stray_node = if may_be_new { NO_NODE } else { reporter::<F>(ip, ports) };
    // Without a report or a history, a local slot has no other candidate.
    if stray_node == NO_NODE && choice.slot.node() == THIS_NODE && !choice.slot.has_history() {
        return None;
    }
    // During an upgrade the flow may be local but not yet copied, and another host would reset it.
    if stray_node == NO_NODE && !may_be_new && maps::is_upgrade_copying_flows() {
        return None;
    }
    // A switch may flood a frame to all hosts. Only the host that it is addressed to may forward it.
    if is_for_other_host(ctx, ethernet) {
        return Some(Verdict::done(drop_for_other_host()));
    }

    // Compare by rank, because one peer may have two `NODES` entries with different paths.
    let sender_rank = match maps::peer(ethernet.src_addr) {
        Some(sender) => NODES.get(sender)?.rank,
        None => NO_RANK,
    };
    // A host is a candidate if it is reachable and has not sent the packet.
    let candidate_rank =
        |node: u16| reachable_rank::<F>(ip, node).filter(|rank| *rank != sender_rank);

    // A packet directly from a client has no TTL mark yet, and gets its initial attempt number from `mark::entry`.
    let attempt = choice.attempt.unwrap_or(mark::entry(F::ttl(ip)));
    let stray_node = if candidate_rank(stray_node).is_some() { stray_node } else { NO_NODE };

    // Prefer the host that has reported the connection, and otherwise take the next of the slot's hosts. Both ways
    // yield the next attempt number too.
    let (node, attempt) = match history::to_reporter(attempt, stray_node) {
        Some(next) => {
            count::reason(Reason::StrayLed);
            next
        }
        None => {
            let frontend = maps::frontend(F::frontend_key(F::destination(ip), ports))?;
            let hash = balance::hash::<F>(frontend, F::source(ip), F::destination(ip), ports);
            let history =
                if may_be_new { History::default() } else { pick::history(frontend, hash) };
            let own_rank = NODES.get(THIS_NODE.into())?.rank;
            // Take the hashed slot's host even if session affinity overrides it, because the client may have opened
            // connections there.
            let slot_node = pick::node(frontend, hash);

            let next = match history.next(attempt, own_rank, slot_node, candidate_rank) {
                Some(next) => next,
                // This host has no backend for a new flow, and its table names the very peer that has sent it. So the
                // two tables differ. That peer may still have a backend, and gets the packet back once.
                None if may_be_new
                    && attempt == FIRST_ATTEMPT
                    && hop_and_rank::<F>(ip, slot_node).is_some() =>
                {
                    (slot_node, mark::LAST)
                }
                None => return None,
            };
            count::reason(Reason::SecondChance);
            next
        }
    };

    // A peer that does not know the VIP routes the packet back to the owner, which takes one off the count in its TTL.
    // `skip_position` returns the count, plus one where that is needed to prevent a loop.
    let may_be_routed = choice.is_from_peer() && is_owner::<F>(ip);
    let attempt = skip_position(attempt.into(), sender_rank, node.into(), may_be_routed.into());
    send_to_peer::<F>(ctx, ethernet, ip, node, attempt as u8)
}

/// Returns the forwarding count for a packet to `node`: `attempt`, or one more.
///
/// The count is kept in the TTL, and ends the search at its limit. But a host that does not know the VIP routes the
/// packet back to the owner (`may_be_routed`), which lowers the count by one. The owner then skips that sender and
/// tries the next host. Two such hosts would take turns forever, so skipping the sender adds one to the count.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn skip_position(attempt: u32, sender_rank: u32, node: u32, may_be_routed: u32) -> u32 {
    let (Some(here), Some(next)) = (NODES.get(THIS_NODE.into()), NODES.get(node)) else {
        return attempt;
    };

    // Hosts are tried in the cyclic order of their ranks. The sender was skipped if it comes before `node`.
    let skips_sender =
        history::distance(here.rank, sender_rank) < history::distance(here.rank, next.rank);
    attempt + u32::from(may_be_routed != 0 && skips_sender)
}

/// Whether this host owns the VIP to which the packet is addressed.
#[inline(always)]
pub(super) fn is_owner<F: Family>(ip: &F::Header) -> bool {
    maps::vip(&F::address(F::destination(ip))).is_some_and(|vip| vip.owner == THIS_NODE.into())
}

/// Forwards the packet to the peer `node`, directly on the link or through a tunnel. It gets a reserved TTL that
/// encodes `attempt`, the count of forwarding attempts. Returns `None` if there is no path.
#[inline(always)]
pub(super) fn send_to_peer<F: Family>(
    ctx: impl Hook,
    ethernet: &mut EthHdr,
    ip: &mut F::Header,
    node: u16,
    attempt: u8,
) -> Option<Verdict> {
    // The client is on a secondary interface that only this host is known to reach, so no peer has its flows.
    if ctx.is_from_side_device() {
        return None;
    }

    let (hop, _) = hop_and_rank::<F>(ip, node)?;
    Some(match hop.way {
        LINK => forward::over_link::<F>(ctx, ethernet, ip, hop, attempt),
        // The packet is for a node, not for a backend, so it has no slot.
        _ => Verdict::tunnel(TunnelTarget { target: Target::via(node, Slot::NONE), attempt }),
    })
}

/// Returns the packet to the peer `sender`. It gets a reserved TTL that encodes `attempt`, the count of forwarding
/// attempts. On a shared link, it goes back the way it came; otherwise it is forwarded by [`send_to_peer`].
#[inline(always)]
pub(super) fn send_back<F: Family>(
    ctx: impl Hook,
    ethernet: &mut EthHdr,
    ip: &mut F::Header,
    sender: u16,
    attempt: u8,
) -> Option<Verdict> {
    // The frame came over the link, and that is also how this host reaches the sender (`LINK`).
    let shares_link = is_unicast(ethernet)
        && !is_tunnelled(&ethernet.src_addr)
        && hop_and_rank::<F>(ip, sender).is_some_and(|(hop, _)| hop.way == LINK);
    if !shares_link {
        return send_to_peer::<F>(ctx, ethernet, ip, sender, attempt);
    }

    // Do not use the configured next hop: it may be on another link, where the sender's reverse path filter would
    // reject the client's address.
    swap_macs(ethernet);
    F::set_ttl(ctx, ip, mark::ttl(attempt));
    Some(Verdict::done(Action::Transmit))
}

/// Returns the host that has reported that it has this connection, or [`NO_NODE`]. The result is not an `Option`, whose
/// uninitialised payload the verifier would reject.
#[inline(always)]
pub(super) fn reporter<F: Family>(ip: &F::Header, ports: Ports) -> u16 {
    let flow = F::tuple(F::source(ip), F::destination(ip), ports);
    maps::get(F::peer_reports(), &flow).map_or(NO_NODE, |report| report.node as u16)
}

/// Returns the next hop to `node`, and its place in the order in which hosts are tried.
///
/// Returns `None` if the node is unreachable or needs NAT. The client's own host needs NAT, because replies there would
/// bypass the egress program.
#[inline(always)]
pub(super) fn hop_and_rank<F: Family>(ip: &F::Header, node: u16) -> Option<(&'static Hop, u32)> {
    hop_for_client::<F>(F::source(ip), node)
}

/// Returns the next hop to `node`, and that node's rank in the order in which hosts are tried. Returns `None` if the
/// node is unreachable or needs NAT, which includes the case that `client` runs on it.
#[inline(always)]
fn hop_for_client<F: Family>(client: F::Bytes, node: u16) -> Option<(&'static Hop, u32)> {
    let node = NODES.get(node.into())?;
    let hop = F::hop(node);

    let is_reachable = hop.ifindex != 0 && hop.way != NAT && !is_address_of::<F>(client, node);
    is_reachable.then_some((hop, node.rank))
}

/// Returns the rank of `node`, its place in the order in which hosts are tried, if this packet can be forwarded to it
/// without NAT. That depends on the packet's source, because the client's own host needs NAT. The check runs in a
/// global function, so that it is verified once and not for each candidate.
#[inline(always)]
pub(super) fn reachable_rank<F: Family>(ip: &F::Header, node: u16) -> Option<u32> {
    let [high, low] = address_words(&F::address(F::source(ip)).octets);
    // An IPv4 address is IPv4-mapped, so it is all in the low half.
    let rank = if F::IS_V4 { rank4(low, node.into()) } else { rank6(high, low, node.into()) };
    (rank != NO_RANK).then_some(rank)
}

/// Returns the place of `node` in the order in which hosts are tried, or [`NO_RANK`] if an IPv4 client's packets cannot
/// be forwarded to it. As a global function, this is verified only once.
///
/// `client_low` is the low half of the client's IPv4-mapped address, whose high half is 0.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn rank4(client_low: u64, node: u32) -> u32 {
    rank_for_client::<V4>(0, client_low, node)
}

/// Returns the place of `node` in the order in which hosts are tried, or [`NO_RANK`] if the packets of the IPv6 client
/// with these address halves cannot be forwarded to it. As a global function, this is verified only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn rank6(client_high: u64, client_low: u64, node: u32) -> u32 {
    rank_for_client::<V6>(client_high, client_low, node)
}

/// Returns the rank of `node`, its place in the order in which hosts are tried, or [`NO_RANK`] if a client's packets
/// cannot be forwarded to it. `high` and `low` are the halves of the client's address.
#[inline(always)]
fn rank_for_client<F: Family>(high: u64, low: u64, node: u32) -> u32 {
    let mut client = Address::default();
    client.octets[..8].copy_from_slice(&high.to_ne_bytes());
    client.octets[8..].copy_from_slice(&low.to_ne_bytes());

    hop_for_client::<F>(F::bytes(&client), node as u16).map_or(NO_RANK, |(_, rank)| rank)
}
