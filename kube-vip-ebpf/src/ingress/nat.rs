//! Full NAT for backends on hosts without an agent, or on the client's own host. Both addresses and ports are
//! rewritten, so that replies return to the owner ([`nat_reply`](super::nat_reply)).
//!
//! This stage handles existing flows; [`nat_open`](super::nat_open) handles new ones.

use kube_vip_common::mark::{self, DEFAULT_TTL};
use kube_vip_common::nat;
use kube_vip_common::node::Hop;
use kube_vip_common::stats::Reason;
use kube_vip_common::table::Slot;
use network_types::eth::EthHdr;

use super::transport::Transport;
use super::{
    Action, BackendChoice, Refusal, Verdict, agent, deliver, drop_for_other_host,
    is_for_other_host, is_unicast, locate,
};
use crate::family::{Family, Link, NatEntry as _, NatState};
use crate::frame::{addresses, addresses_of, is_for_source_mac_of, reversed, set_addresses};
use crate::hook::Hook;
use crate::packet::{Packet, frame_length};
use crate::{count, event, handshake, maps, record};

stage!(run[nat4, nat6, tc_nat4, tc_nat6] = raw(stage));

/// The argument of `NatEntry::ports` where only the port numbers are used.
const UNUSED_PROTOCOL: u8 = 0;

#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, word: u64) -> u64 {
    let verdict = handle::<F>(packet, word);
    verdict.unwrap_or(Verdict::done(Action::Drop)).pack()
}

/// Translates a client's packet of an existing NAT flow, or refuses it if the backend's replies can no longer reach the
/// client. A stale flow is deleted. Without a flow, the returned verdict opens one, or has the connection looked up in
/// the half-open table.
///
/// `previous_verdict` is the previous stage's result, and holds the chosen backend. Returns `None` if the headers
/// cannot be parsed.
#[inline(always)]
fn handle<F: Family>(packet: &mut Packet<'_, impl Hook>, previous_verdict: u64) -> Option<Verdict> {
    let ctx = packet.context();
    // The chosen backend is unpacked anew at each use, to save stack.
    let choice = || BackendChoice::unpack(core::hint::black_box(previous_verdict));

    let (ethernet, ip, transport) = locate::headers::<F>(packet)?;
    let flow = F::tuple(F::source(ip), F::destination(ip), transport.ports);
    let is_mid_connection = transport.is_tcp() && !transport.opens_connection;

    let mut former_port = 0;
    if let Some(entry) = F::nat_entry(&flow) {
        if is_stale::<F>(entry, &transport) {
            // The new connection tries the old one's NAT port first.
            if transport.opens_connection {
                former_port = entry.ports(UNUSED_PROTOCOL).source;
            }
            remove_flow::<F>(&flow, entry);
        } else if is_mid_connection && is_cut_off_from_replies::<F>(ethernet, ip, choice(), entry) {
            return Some(choice().refuse(Refusal::Closed(Reason::NoFlowReset)));
        } else if let Some(verdict) =
            translate_existing::<F>(ctx, ethernet, ip, transport, &flow, entry, Some(choice()))
        {
            return Some(verdict);
        }
    }

    // Only a first packet whose backend needs NAT may open a flow. The others came here just to look for an existing
    // one.
    let cannot_open = Verdict::is_try_nat_flow(previous_verdict)
        || Verdict::is_try_nat_then_peer(previous_verdict)
        || is_mid_connection;
    Some(if cannot_open {
        Verdict::try_half_open(choice())
    } else {
        Verdict::admit_nat_flow(choice(), former_port)
    })
}

/// Whether the replies of the NAT flow in `entry` can no longer reach the client, because the VIP has moved to another
/// host. That is checked only for a packet that a peer has sent here in search of its connection (a second chance).
#[inline(always)]
fn is_cut_off_from_replies<F: Family>(
    ethernet: &EthHdr,
    ip: &F::Header,
    choice: BackendChoice,
    entry: &F::Nat,
) -> bool {
    if !choice.is_second_chance() || entry.is_reply() {
        return false;
    }

    // The entry's link has the MAC address of the backend's next hop. If that has sent this frame, the backend's host
    // is the VIP's new owner. Its kernel drops our translated packets, whose source is the VIP, a local address there.
    let is_backend_on_new_owner = is_for_source_mac_of(entry.link().addresses, addresses(ethernet));
    // If the flow's NAT source is the VIP, replies arrive at the new owner. That host can translate them only with a
    // copy of the flow.
    let lacks_copy = entry.source() == F::destination(ip) && !maps::replicates_flows();
    (is_backend_on_new_owner || lacks_copy) && !agent::receives_traffic_for::<F>(F::destination(ip))
}

/// Whether the NAT entry is stale, so that this packet starts a new flow: its connection has ended or timed out, or its
/// backend is no longer in service. For TCP, only a SYN finds it stale.
#[inline(always)]
pub(super) fn is_stale<F: Family>(entry: &F::Nat, transport: &Transport<'_>) -> bool {
    let NatState { state, seen } = entry.tracking();
    let is_tcp = transport.is_tcp();
    if is_tcp && !transport.opens_connection {
        return false;
    }

    (is_tcp && nat::has_ended(state))
        || nat::is_idle(seen, maps::clock(), state, is_tcp)
        || !deliver::is_healthy_backend_at::<F>(
            entry.backend(),
            entry.destination(),
            entry.ports(UNUSED_PROTOCOL).destination,
        )
}

/// Translates and sends a packet of an existing NAT flow, whose `entry` has the key `flow`, and updates its connection
/// state. A packet that must not be forwarded is dropped.
///
/// `choice` is the backend selection for a client's packet, and `None` for a reply. Returns `None` if the entry for the
/// opposite direction is gone.
#[inline(always)]
pub(super) fn translate_existing<F: Family>(
    ctx: impl Hook,
    ethernet: &mut EthHdr,
    ip: &mut F::Header,
    transport: Transport<'_>,
    flow: &F::Tuple,
    entry: &F::Nat,
    choice: Option<BackendChoice>,
) -> Option<Verdict> {
    if let Some(verdict) = drop_if_unforwardable::<F>(ctx, ethernet, ip, &entry.link()) {
        return Some(verdict);
    }

    let state = nat::next(entry.tracking().state, entry.is_reply(), transport.tcp_flags);
    // The entries are renewed only if the state has changed, or the clock has advanced.
    if (NatState { state, seen: maps::clock() }) != entry.tracking() {
        // The calls below are not inlined, so the choice is passed as one word.
        let packed_choice = choice.map_or(FOR_REPLY, BackendChoice::pack);
        if choice.is_some() {
            report_changed_client_hop::<F>(ctx, ethernet, flow, packed_choice);
        }
        if !renew::<F>(ctx, ethernet, flow, packed_choice, state.into()) {
            return None;
        }
    }

    Some(translate_and_send::<F>(ctx, ethernet, ip, transport, entry))
}

/// Sentinel passed instead of a packed [`BackendChoice`] for replies.
const FOR_REPLY: u64 = u64::MAX;

/// Stores the connection `state` and the current time in both entries of a NAT flow; a client's packet also refreshes
/// the next hop to the backend, and sets that to the client if it is unknown. If the opposite entry is gone, deletes
/// the flow and returns false.
///
/// `packed_choice` is a client packet's [`BackendChoice`], or [`FOR_REPLY`]. Not inlined, to save the caller's stack.
#[inline(never)]
fn renew<F: Family>(
    ctx: impl Hook,
    ethernet: &EthHdr,
    flow: &F::Tuple,
    packed_choice: u64,
    state: u32,
) -> bool {
    let Some(entry) = F::nat_entry(flow) else { return false };
    let reverse = reverse_tuple::<F>(entry, flow);
    if !F::nat_is_reverse(&reverse, flow) {
        F::nat_remove(flow);
        return false;
    }

    let tracking = NatState { state: state as u16, seen: maps::clock() };
    let has_new_state = tracking.state != entry.tracking().state;
    count_handshake::<F>(entry, tracking.state);

    // `Link::UNKNOWN` leaves an entry's next hop as it is.
    let mut to_backend = Link::UNKNOWN;
    let mut to_client = Link::UNKNOWN;
    if packed_choice != FOR_REPLY {
        let choice = BackendChoice::unpack(packed_choice);
        to_backend = link_to_backend::<F>(choice, entry);
        to_client = client_link(ctx, ethernet, choice);
        // Never overwrite a known next hop, or one spoofed packet could hijack the replies.
        if F::nat_entry(&reverse).is_some_and(|reverse| reverse.link().ifindex != 0) {
            to_client = Link::UNKNOWN;
        }
    }

    // Only a client's packet refreshes the next hops, and normally only if its entry's timestamp is older than the
    // clock. Steady replies would always keep that timestamp current. So a reply that is the first in a new second sets
    // the client's entry to the second before.
    let lag_seconds =
        u32::from(packed_choice == FOR_REPLY && tracking.seen != entry.tracking().seen);
    F::nat_update(flow, tracking, to_backend);
    F::nat_update(
        &reverse,
        NatState { seen: tracking.seen.wrapping_sub(lag_seconds), ..tracking },
        to_client,
    );

    // Tell the agent, which copies the flow to other hosts. Timestamp-only updates are not replicated.
    if has_new_state {
        record::replicate::<F>(flow);
    }
    true
}

/// Counts the steps of the handshake that a NAT flow takes by moving to `new_state`, unless it is established already.
#[inline(always)]
fn count_handshake<F: Family>(entry: &F::Nat, new_state: u16) {
    if entry.tracking().state & nat::ESTABLISHED == 0 {
        let events =
            handshake::events_of_nat_change(entry.tracking().state, new_state, entry.is_reply());
        handshake::count(entry.backend(), events);
    }
}

/// Notifies the agent if a client's packet of the NAT `flow` came from another next hop than the one to which the
/// replies are sent. The agent verifies which of them is correct.
#[inline(never)]
fn report_changed_client_hop<F: Family>(
    ctx: impl Hook,
    ethernet: &EthHdr,
    flow: &F::Tuple,
    packed_choice: u64,
) {
    let Some(entry) = F::nat_entry(flow) else { return };
    let Some(reverse) = F::nat_entry(&reverse_tuple::<F>(entry, flow)) else { return };
    let recorded = reverse.link();
    let current = client_link(ctx, ethernet, BackendChoice::unpack(packed_choice));

    // An interface index of 0 means that the next hop is unknown.
    if recorded.ifindex != 0 && current.ifindex != 0 && recorded != current {
        let (client, ..) = F::tuple_parts(flow);
        event::client_elsewhere(ctx, F::address(client));
    }
}

/// Counts a drop and returns its verdict if the packet must not be sent on to the next hop `link`: the switch has
/// flooded a frame for another host, or the TTL has expired. Otherwise returns `None`.
#[inline(always)]
pub(super) fn drop_if_unforwardable<F: Family>(
    ctx: impl Hook,
    ethernet: &EthHdr,
    ip: &F::Header,
    link: &Link,
) -> Option<Verdict> {
    // A switch may flood a frame to all hosts. Only the host that it is addressed to may forward it. If the frame has
    // arrived on the interface that it will leave by, the source in `link` is this host's MAC address, which saves a
    // map lookup. The kernel may also accept other addresses as its own, as on a bond.
    let is_flooded = if link.ifindex == ctx.ifindex() {
        !is_for_source_mac_of(addresses(ethernet), link.addresses) && !ctx.is_for_host()
    } else {
        is_for_other_host(ctx, ethernet)
    };
    if is_flooded {
        return Some(Verdict::done(drop_for_other_host()));
    }

    // Enforce the TTL like a router, to prevent loops (RFC 1812 §5.3.1).
    if F::ttl(ip) <= 1 {
        count::reason(Reason::NatTtlExceeded);
        return Some(Verdict::done(Action::Drop));
    }
    None
}

/// Rewrites the packet's addresses and ports as the NAT `entry` says, decrements its TTL, and sends it to the next hop.
#[inline(always)]
pub(super) fn translate_and_send<F: Family>(
    ctx: impl Hook,
    ethernet: &mut EthHdr,
    ip: &mut F::Header,
    mut transport: Transport<'_>,
    entry: &F::Nat,
) -> Verdict {
    let address_delta = F::checksum_delta(F::source(ip), entry.source())
        .join(F::checksum_delta(F::destination(ip), entry.destination()));
    let ports = entry.ports(transport.ports.protocol);
    transport.translate(ctx, ports.source, ports.destination, address_delta);

    let bytes = frame_length(ctx, F::total_length(ip));
    F::translate(ctx, ip, entry.source(), entry.destination(), next_ttl(F::ttl(ip)), address_delta);
    transmit::<F>(ctx, ethernet, entry, bytes)
}

/// Counts a translated packet and sends it to its next hop.
#[inline(always)]
pub(super) fn transmit<F: Family>(
    ctx: impl Hook,
    ethernet: &mut EthHdr,
    entry: &F::Nat,
    bytes: u64,
) -> Verdict {
    let link = entry.link();
    set_addresses(ethernet, link.addresses);

    if entry.is_reply() {
        count::replied(entry.backend(), ctx.segments(), bytes);
    } else {
        count::sent(ctx, entry.backend(), bytes);
    }

    if link.ifindex == ctx.ifindex() {
        return Verdict::done(Action::Transmit);
    }
    Verdict::redirect(link.ifindex)
}

/// Decrements the TTL, avoiding the mark range so that the packet is not mistaken for a peer's.
#[inline(always)]
pub(super) fn next_ttl(ttl: u8) -> u8 {
    let next = ttl.wrapping_sub(1);
    if mark::position(ttl).is_some() || mark::position(next).is_some() { DEFAULT_TTL } else { next }
}

/// The tuple of the other direction.
#[inline(always)]
fn reverse_tuple<F: Family>(entry: &F::Nat, flow: &F::Tuple) -> F::Tuple {
    let (_, _, ports) = F::tuple_parts(flow);
    F::tuple(entry.destination(), entry.source(), entry.ports(ports.protocol).reversed())
}

/// Deletes both entries of a NAT flow.
#[inline(always)]
pub(super) fn remove_flow<F: Family>(flow: &F::Tuple, entry: &F::Nat) {
    F::nat_remove(&reverse_tuple::<F>(entry, flow));
    F::nat_remove(flow);
}

/// Returns the current next hop to a NAT flow's backend, taken from the packet's Maglev slot. It is unknown if that
/// slot now has another backend. Backends are compared by address, because their ids are reused.
#[inline(always)]
fn link_to_backend<F: Family>(choice: BackendChoice, entry: &F::Nat) -> Link {
    // The key is only built for its first two words, which are the backend's address.
    let [high, low, _] = F::frontend_key(entry.destination(), entry.ports(UNUSED_PROTOCOL));
    let node = maps::NODES.get(node_of_address(choice.slot.to_bits(), high, low));
    node.map_or(Link::UNKNOWN, |node| link_of(F::hop(node)))
}

/// Returns the index into `NODES` of the host or next hop in the packed `slot`, if the slot's backend has the address
/// `high` and `low`. Otherwise returns an invalid index. As a global function it is verified only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn node_of_address(slot: u32, high: u64, low: u64) -> u32 {
    let slot = Slot::from_bits(slot);
    let Some(backend) = maps::BACKENDS.get(slot.backend()) else { return u32::MAX };

    let [backend_high, backend_low] = crate::frame::address_words(&backend.address.octets);
    if backend_high == high && backend_low == low { maps::node_index(slot) } else { u32::MAX }
}

#[inline(always)]
pub(super) fn link_of(hop: &Hop) -> Link {
    Link { ifindex: hop.ifindex, addresses: addresses_of(hop) }
}

/// Returns the next hop for replies to the client: the frame's interface, with its MAC addresses swapped. It is unknown
/// (interface index 0) if a peer has forwarded the frame, or the frame is not unicast.
#[inline(always)]
pub(super) fn client_link(ctx: impl Hook, ethernet: &EthHdr, choice: BackendChoice) -> Link {
    let addresses = reversed(addresses(ethernet));
    let is_direct = !choice.is_from_peer() && is_unicast(ethernet);
    let ifindex = if is_direct { maps::bond_bridge_or_self(ctx.ifindex()) } else { 0 };
    Link { ifindex, addresses }
}
