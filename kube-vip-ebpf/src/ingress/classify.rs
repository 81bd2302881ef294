//! Filters the IP packets that the [fast path](super::fast) declined, and names the next stage for the others.

use kube_vip_common::filter::{ADDRESSES, TRANSPORT};
use kube_vip_common::frontend::HOST_ADDRESS;
use kube_vip_common::mark;
use network_types::eth::EthHdr;

use super::transport::{self, Transport};
use super::{Action, Arrival, TransportOffset, Verdict, is_for_other_host};
use crate::abandoned;
use crate::family::{Family, protocol};
use crate::frame::Cursor;
use crate::hook::Hook;
use crate::maps::{self, FILTER};
use crate::packet::Packet;

stage!(run[classify4, classify6, tc_classify4, tc_classify6] = raw(stage));

/// The stage's argument for a decapsulated packet.
pub(super) const FROM_TUNNEL: u64 = 1;

/// Entry point of the stage that filters IP packets and chooses their next stage. `argument` says whether the packet
/// came out of a tunnel. Returns a packed [`Verdict`].
#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, argument: u64) -> u64 {
    let arrival = if argument == FROM_TUNNEL { Arrival::Tunnel } else { Arrival::Link };
    let ctx = packet.context();
    let mut cursor = Cursor::new(packet);
    match cursor.take::<EthHdr>() {
        Some(ethernet) => handle::<F>(arrival, ctx, ethernet, cursor).pack(),
        None => Verdict::done(Action::Next).pack(),
    }
}

/// Sentinel outside the range of IP protocol numbers.
const NO_PROTOCOL: u32 = 1 << 8;

/// Checks an IP packet against the bitmaps of hashed addresses and ports that kube-vip handles, and returns the verdict
/// that names its next stage. An unrelated packet passes unchanged. So does a new flow if the agent is gone and another
/// program has taken over the VIP.
#[inline(always)]
fn handle<F: Family>(
    arrival: Arrival,
    ctx: impl Hook,
    ethernet: &EthHdr,
    mut cursor: Cursor<'_>,
) -> Verdict {
    const NOT_OURS: Verdict = Verdict::done(Action::Next);

    let Some(ip) = cursor.take::<F::Header>() else {
        return NOT_OURS;
    };

    let address_bit = F::filter_bit(F::destination(ip));
    // `NO_PROTOCOL` replaces `None`, because kernels before 6.3 reject reading the uninitialised payload of an
    // `Option`. `protocol` is valid only if `protocol_or_none` is below that sentinel.
    let protocol_or_none =
        F::protocol_after_options(ip, &mut cursor).map_or(NO_PROTOCOL, u32::from);
    let protocol = protocol_or_none as u8;
    let offset = TransportOffset::of::<F>(protocol, &cursor, ctx);

    // Plain TCP and UDP match either an address whose ports are all ours, or a single address and port. The bitmap has
    // bits of both kinds. All other packets are filtered by address alone.
    if protocol_or_none < NO_PROTOCOL
        && matches!(protocol, protocol::TCP | protocol::UDP)
        && let Some(transport) = transport::parse(&mut cursor, protocol)
        && let Some(filter) = FILTER.get(TRANSPORT)
    {
        if !address_bit.is_set(filter)
            && !address_bit.with_port(transport.ports.destination).is_set(filter)
        {
            return NOT_OURS;
        }
        // A packet out of a tunnel comes from a peer, so only one from the link can show a takeover.
        if arrival == Arrival::Link && yield_if_replaced::<F>(ctx, ethernet, ip, &transport) {
            return NOT_OURS;
        }
        return Verdict::select_backend(offset);
    }

    if !FILTER.get(ADDRESSES).is_some_and(|filter| address_bit.is_set(filter)) {
        return NOT_OURS;
    }
    if protocol_or_none == F::ENCAPSULATED.into() {
        Verdict::DECAPSULATE
    } else {
        Verdict::PARSE_UNUSUAL
    }
}

/// Stops all balancing and returns true if another program has taken over a routed VIP.
///
/// When the agent is gone, routers drop its routes. If a client's new flow still arrives after that, another program on
/// this host must be announcing the VIP.
#[inline(always)]
fn yield_if_replaced<F: Family>(
    ctx: impl Hook,
    ethernet: &EthHdr,
    ip: &F::Header,
    transport: &Transport<'_>,
) -> bool {
    // Only the first packet of a flow is checked, and only if VIPs are announced by routes. A SYN is always checked
    // then, but a datagram only once the agent is known to be gone.
    if !transport.may_begin_flow() || !abandoned::must_check_routes(transport.opens_connection) {
        return false;
    }
    // Packets that a peer has forwarded (they have a reserved TTL), or that a switch has flooded, say nothing about
    // routes. `mark::position` is `Some` for such a TTL.
    if mark::position(F::ttl(ip)).is_some() || is_for_other_host(ctx, ethernet) {
        return false;
    }

    // A host address is reachable without those routes, so only a VIP counts. `yield_routes` has the side effect: if
    // the agent and its routes are gone, it stops all balancing and returns 1.
    let frontend = maps::frontend(F::frontend_key(F::destination(ip), transport.ports));
    frontend.is_some_and(|frontend| frontend.flags & HOST_ADDRESS == 0)
        && abandoned::yield_routes() != 0
}
