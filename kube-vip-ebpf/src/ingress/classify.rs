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

/// Checks an IP packet against the bitmaps of hashed addresses and ports that kube-vip handles. An unrelated packet
/// passes unchanged; for any other, the verdict names the next processing stage.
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

    let bit = F::bit(F::destination(ip));
    // Avoids `Option`: kernels before 6.3 reject reading the uninitialised payload of `None`.
    let protocol_number = F::plain(ip, &mut cursor).map_or(NO_PROTOCOL, u32::from);
    let protocol = protocol_number as u8;
    let offset = TransportOffset::of::<F>(protocol, &cursor, ctx);

    // Plain TCP and UDP are filtered by address and port, and all other packets by address alone.
    if protocol_number < NO_PROTOCOL
        && matches!(protocol, protocol::TCP | protocol::UDP)
        && let Some(transport) = transport::parse(&mut cursor, protocol)
        && let Some(filter) = FILTER.get(TRANSPORT)
    {
        if !bit.is_set(filter) && !bit.with_port(transport.ports.destination).is_set(filter) {
            return NOT_OURS;
        }
        if arrival == Arrival::Link && follows_successor::<F>(ctx, ethernet, ip, &transport) {
            return NOT_OURS;
        }
        return Verdict::located(offset);
    }

    if !FILTER.get(ADDRESSES).is_some_and(|filter| bit.is_set(filter)) {
        return NOT_OURS;
    }
    if protocol_number == F::ENCAPSULATED.into() {
        Verdict::DECAPSULATE
    } else {
        Verdict::SLOW_PATH
    }
}

/// Whether a client's new flow to a VIP has arrived although the agent is gone and routers have dropped its routes.
/// Another program must then have announced the VIP, so this also stops balancing.
#[inline(always)]
fn follows_successor<F: Family>(
    ctx: impl Hook,
    ethernet: &EthHdr,
    ip: &F::Header,
    transport: &Transport<'_>,
) -> bool {
    if !transport.begins() || !abandoned::watches_routes(transport.opens) {
        return false;
    }
    // Packets that a peer has forwarded, or a switch has flooded, say nothing about routes.
    if mark::position(F::ttl(ip)).is_some() || is_for_other_host(ctx, ethernet) {
        return false;
    }

    let frontend = maps::frontend(F::frontend_key(F::destination(ip), transport.ports));
    frontend.is_some_and(|frontend| frontend.flags & HOST_ADDRESS == 0)
        && abandoned::yield_routes() != 0
}
