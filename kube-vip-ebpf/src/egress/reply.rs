//! Rewrites the source of a backend's reply to the VIP.
//!
//! The packet may have a partial checksum or be a GSO packet, so all changes go through the kernel's helpers.

use aya_ebpf::programs::TcContext;
use kube_vip_common::filter::BACKENDS;
use kube_vip_common::flow::{DIRECT, UNTRANSLATED};
use kube_vip_common::stats::Reason;
use network_types::eth::EthHdr;
use network_types::tcp::TcpHdr;

use super::{Action, SlowPath, clamp};
use crate::family::{Family, Ports, Record as _, protocol, sequence};
use crate::frame::{Cursor, Word};
use crate::ingress::transport;
use crate::maps::{self, FILTER};
use crate::plain::{ACK, FLAGS, RST, SYN, TCP_CHECK, UDP_CHECK};
use crate::{count, handshake, helpers, record};

/// SCTP chunk type (RFC 9260 §3.3.3).
const INIT_ACK: u8 = 2;

/// Restores the VIP as the source of a backend's TCP or UDP reply without VLAN tags, fragmentation or extension
/// headers. Other packets take the slow path. The cursor is at the IP header.
#[inline(always)]
pub(super) fn handle<F: Family + SlowPath>(
    ctx: &TcContext,
    mut cursor: Cursor<'_, false>,
) -> Action {
    const IS_PLAIN: bool = true;

    let Some(ip) = cursor.take::<F::Header>() else {
        return Action::Next;
    };

    match F::plain(ip, &mut cursor) {
        Some(protocol @ (protocol::TCP | protocol::UDP)) => {
            let flags = if protocol == protocol::TCP { handshake_flags(&cursor) } else { 0 };
            let outcome = rewrite::<F>(ctx, size_of::<EthHdr>(), ip, cursor, protocol, IS_PLAIN);
            let Outcome::Rewritten(origin) = &outcome else { return outcome.action() };

            // The backend may be refusing a connection. Such a reset can be dropped, so that the client retries. The
            // third part of the flow record is the backend's id.
            if flags == RST | ACK {
                return <F as SlowPath>::reset(ctx, F::parts(origin).2);
            }
            // Lower the MSS if that is configured.
            if flags == SYN | ACK && clamp::is_wanted::<F>() {
                F::clamp(ctx);
            }
            Action::Next
        }
        _ => F::unusual(ctx, size_of::<EthHdr>()),
    }
}

/// The result of trying to rewrite a reply.
pub(super) enum Outcome<E> {
    /// Not a reply that needs translation.
    None,
    /// Rewritten according to this reply record.
    Rewritten(E),
    /// A helper failed; the packet must be dropped.
    Failed,
}

#[inline(always)]
fn handshake_flags(cursor: &Cursor<'_, false>) -> u8 {
    cursor.peek::<[u8; size_of::<TcpHdr>()]>().map_or(0, |tcp| tcp[FLAGS] & (SYN | ACK | RST))
}

impl<E> Outcome<E> {
    #[inline(always)]
    pub(super) fn action(self) -> Action {
        match self {
            Self::None | Self::Rewritten(_) => Action::Next,
            Self::Failed => Action::Drop,
        }
    }
}

/// Restores the VIP and its port as the source of a local backend's reply, or of its first fragment, and updates the
/// flow's state.
///
/// The IP header is at offset `network`, and the cursor is after it. FIN and RST are tracked only if the packet
/// `is_plain` (has no tags, fragmentation or extension headers), because the slow path lacks the stack space.
#[inline(always)]
pub(super) fn rewrite<F: Family>(
    ctx: &TcContext,
    network: usize,
    ip: &F::Header,
    mut cursor: Cursor<'_, false>,
    protocol: u8,
    is_plain: bool,
) -> Outcome<F::Endpoint> {
    let transport_start = cursor.offset(ctx);
    let Some([s0, s1, d0, d1]) = cursor.peek::<[u8; 4]>() else {
        return Outcome::None;
    };
    let (source, ports) = (
        F::source(ip),
        Ports {
            source: u16::from_be_bytes([s0, s1]),
            destination: u16::from_be_bytes([d0, d1]),
            protocol,
        },
    );

    // A bitmap of local backends' addresses and ports rules out most packets.
    let is_backend = |filter| F::bit(source).with_port(ports.source).is_set(filter);
    if !FILTER.get(BACKENDS).is_some_and(is_backend) {
        return Outcome::None;
    }

    let client = F::destination(ip);
    let reply = F::tuple(source, client, ports);
    // `tracking` packs what the segment says about the connection; `OPENS`, `REFUSES` and `ENDS` select its parts.
    let tracking = pack_tracking(&mut cursor, protocol);
    // This is 0 unless the reply is a SYN-ACK or an INIT ACK.
    let expected_ack = tracking & OPENS;
    // `origin` is the flow's reply record, which holds the VIP and port that the client has used.
    let Some(origin) = refresh_origin::<F>(&reply, protocol, expected_ack) else {
        return Outcome::None;
    };

    if origin.marks() & DIRECT != 0 && expected_ack != 0 {
        // The client has since connected directly to the backend from the same port, and this SYN-ACK answers that
        // connection. The balanced flow's records are stale.
        record::forget::<F>(&record::flow_tuple::<F>(client, ports, origin), &reply);
        count::reason(Reason::FlowReplaced);
        return Outcome::None;
    }

    if tracking & REFUSES != 0 {
        handshake::count(F::parts(origin).2, handshake::REFUSED);
    }
    if is_plain && tracking & ENDS != 0 {
        record::track_reply_close::<F>(&reply, (tracking >> FLAGS_SHIFT) as u32);
    }

    let (vip, vip_port, backend_id) = F::parts(origin);
    // If the client's port was replaced to avoid a collision, restore it too.
    let new_ports = match origin.substitute_port() {
        0 => Ports { source: vip_port, ..ports },
        client_port => Ports { source: vip_port, destination: client_port, ..ports },
    };

    let (packets, bytes) = size(ctx, network);
    if is_plain
        && source == vip
        && new_ports.wire() == ports.wire()
        && origin.marks() & UNTRANSLATED == 0
    {
        // Nothing needs to change, as for the replies of a service proxy such as kube-proxy.
        count::replied(backend_id, packets, bytes);
        return Outcome::None;
    }

    let rewritten = match F::store_source(ctx, network, ip, vip) {
        Ok(()) => rewrite_transport::<F>(ctx, transport_start, source, ports, vip, new_ports),
        failed => failed,
    };
    match rewritten {
        Ok(()) => {
            count::replied(backend_id, packets, bytes);
            Outcome::Rewritten(*origin)
        }
        // A partly rewritten reply would reach the client with the wrong source.
        Err(_) => {
            count::reason(Reason::ReplyFailed);
            Outcome::Failed
        }
    }
}

/// The skb's segment count, and its length without VLAN tags.
#[inline(always)]
pub(super) fn size(ctx: &TcContext, network: usize) -> (u64, u64) {
    (helpers::segments(ctx), u64::from(ctx.len()) + size_of::<EthHdr>() as u64 - network as u64)
}

/// Reads what a backend's reply says about the state of its connection, and packs it into one word to save stack.
///
/// The low bits hold the acknowledgement that a SYN-ACK or an SCTP INIT ACK expects (see [`sequence`]). The high bits
/// hold the TCP flags as [`record::flag_bits`], and [`REFUSES`] for the reset of a SYN.
#[inline(always)]
fn pack_tracking(cursor: &mut Cursor<'_, false>, protocol: u8) -> u64 {
    if protocol == protocol::TCP
        && let Some(tcp) = cursor.take::<TcpHdr>()
    {
        let flags = transport::signs(tcp);
        let handshake_bits = match flags.syn && flags.ack {
            true => sequence(u32::from_be_bytes(tcp.seq).wrapping_add(1)),
            // The reset of a SYN has sequence number 0 (RFC 9293 §3.10.7.1).
            false if flags.rst && tcp.seq == [0; 4] => REFUSES,
            false => 0,
        };
        handshake_bits | u64::from(record::flag_bits(flags)) << FLAGS_SHIFT
    } else if protocol == protocol::SCTP
        && let Some([_, _, _, [INIT_ACK, ..], tag]) = cursor.take::<[Word; 5]>()
    {
        // The initiate tag follows the common header (three words) and the chunk header (one word).
        sequence(u32::from_be_bytes(*tag))
    } else {
        0
    }
}

const FLAGS_SHIFT: u32 = 33;
/// The bits from [`pack_tracking`] that hold the expected acknowledgement.
const OPENS: u64 = (1 << FLAGS_SHIFT) - 1;
/// The bits from [`pack_tracking`] for FIN and RST.
const ENDS: u64 = (record::CLOSE_BITS as u64) << FLAGS_SHIFT;
/// The bit from [`pack_tracking`] for the reset of a SYN.
const REFUSES: u64 = 1 << 40;

/// Looks up the record for a backend's `reply` tuple, which holds the VIP to restore, in the tables of established and
/// half-open flows. Updates its handshake state or UDP timestamp.
///
/// `expected_ack` is the acknowledgement that a SYN-ACK or an SCTP INIT ACK expects, and 0 for other packets.
#[inline(always)]
fn refresh_origin<F: Family>(
    reply: &F::Tuple,
    protocol: u8,
    expected_ack: u64,
) -> Option<&'static F::Endpoint> {
    if expected_ack == 0
        && let Some(origin) = maps::in_place(F::replies(), reply)
    {
        let now = maps::clock();
        if protocol == protocol::UDP && origin.seen() != now {
            maps::change(F::replies(), reply, |origin| *origin.stamp() = now);
        }
        return Some(origin);
    }

    // A new connection may reuse the tuple of a closing one, so the half-open table comes first.
    match maps::in_place_mut(F::half(), reply) {
        Some(origin) => {
            if protocol == protocol::UDP {
                *origin.stamp() = maps::clock();
                record::answered::<F>(origin, origin.seen());
            } else if expected_ack != 0 {
                record::answered::<F>(origin, expected_ack as u32);
            }
            Some(origin)
        }
        // The connection reuses established records, so its last ACK will not be noticed. It counts as completed now.
        None if expected_ack != 0 => maps::in_place(F::replies(), reply).inspect(|origin| {
            handshake::count(F::parts(origin).2, handshake::ANSWERED | handshake::COMPLETED);
        }),
        None => None,
    }
}

/// Stores `new_ports` in the header at offset `transport`, and updates its checksum for them and for the new source,
/// `vip`.
#[inline(always)]
fn rewrite_transport<F: Family>(
    ctx: &TcContext,
    transport: usize,
    old_source: F::Bytes,
    ports: Ports,
    vip: F::Bytes,
    new_ports: Ports,
) -> Result<(), i64> {
    // The SCTP checksum does not cover addresses, and SCTP ports are never rewritten (RFC 9260 §6.8).
    if ports.protocol != protocol::SCTP {
        let is_udp = ports.protocol == protocol::UDP;
        let check = transport + if is_udp { UDP_CHECK } else { TCP_CHECK };
        F::replace_in_pseudo(ctx, check, old_source, vip, is_udp)?;
        if new_ports.source != ports.source {
            helpers::replace_port(ctx, check, ports.source, new_ports.source, is_udp)?;
            ctx.store(transport, &new_ports.source.to_be_bytes(), 0)?;
        }
        if new_ports.destination != ports.destination {
            helpers::replace_port(ctx, check, ports.destination, new_ports.destination, is_udp)?;
            ctx.store(transport + 2, &new_ports.destination.to_be_bytes(), 0)?;
        }
    }
    Ok(())
}
