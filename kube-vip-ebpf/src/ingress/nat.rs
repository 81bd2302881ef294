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
use crate::frame::{hop_mac_pair, is_addressed_to_sender_of, mac_pair, reversed, set_mac_pair};
use crate::hook::Hook;
use crate::packet::{Packet, frame_length};
use crate::{count, event, handshake, maps, record};

stage!(run[nat4, nat6, tc_nat4, tc_nat6] = raw(stage));

/// The argument of `NatEntry::ports` where only the port numbers are used.
const UNUSED_PROTOCOL: u8 = 0;

/// Translates a client's packet of an existing NAT flow, or names the stage that continues without one. Takes and
/// returns a packed [`Verdict`].
#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, previous_verdict: u64) -> u64 {
    let verdict = handle::<F>(packet, previous_verdict);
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
            // The new connection tries the old one's NAT port first. Only the port number is read, so any protocol will
            // do.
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

    // No usable flow is left; `translate_existing` also returns `None` if the flow's other direction is gone. A packet
    // may not open a new flow if the previous stage has only asked for a lookup, or if it is in mid-connection.
    let cannot_open = Verdict::is_try_nat_flow(previous_verdict)
        || Verdict::is_try_nat_then_peer(previous_verdict)
        || is_mid_connection;
    Some(if cannot_open {
        Verdict::try_half_open(choice())
    } else {
        Verdict::admit_nat_flow(choice(), former_port)
    })
}

/// Whether the replies of the NAT flow in `entry` can no longer reach the client, because the VIP has moved away from
/// this host. That is checked only for a packet that a peer has sent here in search of its connection.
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

    // If the frame has come from the next hop to the backend, then the backend's own host is the VIP's new owner. Its
    // kernel would drop our translated packets, because their source, the VIP, is a local address there.
    let is_backend_on_new_owner =
        is_addressed_to_sender_of(entry.link().addresses, mac_pair(ethernet));
    // If the flow's NAT source is the VIP, replies arrive at the new owner. That host can translate them only with a
    // copy of the flow.
    let lacks_copy = entry.source() == F::destination(ip) && !maps::replicates_flows();
    // Both cases matter only once the VIP's traffic has left this host.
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

    let new_state = nat::next(entry.tracking().state, entry.is_reply(), transport.tcp_flags);
    // The entries are renewed only if the state has changed, or the clock has advanced.
    if (NatState { state: new_state, seen: maps::clock() }) != entry.tracking() {
        // The calls below are not inlined, so the choice is passed as one word.
        let packed_choice = choice.map_or(FOR_REPLY, BackendChoice::pack);
        if choice.is_some() {
            // This compares the client's next hop with the recorded one, and tells the agent if they differ.
            report_changed_client_hop::<F>(ctx, ethernet, flow, packed_choice);
        }
        if !renew::<F>(ctx, ethernet, flow, packed_choice, new_state.into()) {
            return None;
        }
    }

    Some(translate_and_send::<F>(ctx, ethernet, ip, transport, entry))
}

/// Sentinel passed instead of a packed [`BackendChoice`] for replies.
const FOR_REPLY: u64 = u64::MAX;

/// Stores the connection `state` and the current time in both entries of a NAT flow. A client's packet also updates the
/// next hop to the backend, and fills in a missing next hop to the client. If the opposite entry is gone, deletes the
/// flow and returns false.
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

    // The caller skips this function while an entry's state and timestamp are current. If replies always kept the
    // client's entry current, no client packet would get here to update the next hops. So the first reply in each
    // second leaves that entry one second behind.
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

/// Counts a drop and returns its verdict if the packet must not be sent on to `next_hop`: the switch has
/// flooded a frame for another host, or the TTL has expired. Otherwise returns `None`.
#[inline(always)]
pub(super) fn drop_if_unforwardable<F: Family>(
    ctx: impl Hook,
    ethernet: &EthHdr,
    ip: &F::Header,
    next_hop: &Link,
) -> Option<Verdict> {
    // A switch may flood a frame to all hosts. Only the host that it is addressed to may forward it. On the outgoing
    // interface, `next_hop` already has this host's MAC address as its sender, which saves a map lookup. The kernel may
    // also accept other addresses as its own, as on a bond.
    let is_flooded = if next_hop.ifindex == ctx.ifindex() {
        !is_addressed_to_sender_of(mac_pair(ethernet), next_hop.addresses) && !ctx.is_for_host()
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

    let frame_bytes = frame_length(ctx, F::total_length(ip));
    F::translate(ctx, ip, entry.source(), entry.destination(), next_ttl(F::ttl(ip)), address_delta);
    transmit::<F>(ctx, ethernet, entry, frame_bytes)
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
    set_mac_pair(ethernet, link.addresses);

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

/// Returns the TTL for a translated packet, which is normally one less.
///
/// Peers mark the packets that they forward with TTLs from a reserved range, for which `mark::position` is `Some`. A
/// packet that has or would get such a TTL leaves with `DEFAULT_TTL`, so that it is not mistaken for a peer's.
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
    // Get the backend's address as two words. They are the start of a frontend key, whose port is not needed.
    let [address_high, address_low, _] =
        F::frontend_key(entry.destination(), entry.ports(UNUSED_PROTOCOL));
    // `node_of_address` gives the slot's node if the slot's backend has that address, and otherwise an invalid index.
    let node = maps::NODES.get(node_of_address(choice.slot.to_bits(), address_high, address_low));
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
    Link { ifindex: hop.ifindex, addresses: hop_mac_pair(hop) }
}

/// Returns the next hop for replies to the client: the frame's interface, with its MAC addresses swapped. It is unknown
/// (interface index 0) if a peer has forwarded the frame, or the frame is not unicast.
#[inline(always)]
pub(super) fn client_link(ctx: impl Hook, ethernet: &EthHdr, choice: BackendChoice) -> Link {
    let addresses = reversed(mac_pair(ethernet));
    let is_direct = !choice.is_from_peer() && is_unicast(ethernet);
    let ifindex = if is_direct { maps::bond_bridge_or_self(ctx.ifindex()) } else { 0 };
    Link { ifindex, addresses }
}
