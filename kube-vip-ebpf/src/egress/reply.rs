//! Rewrites the source of a backend's reply to the VIP.
//!
//! The packet may have a partial checksum or be a GSO packet, so all changes go through the kernel's helpers.

use aya_ebpf::programs::TcContext;
use kube_vip_common::flow::{DIRECT, UNTRANSLATED};
use kube_vip_common::stats::Reason;
use network_types::eth::EthHdr;
use network_types::tcp::TcpHdr;

use super::{Action, SlowPath, clamp, may_be_backend};
use crate::family::{Family, Ports, Record as _, encode_sequence, protocol};
use crate::frame::{Cursor, Word};
use crate::ingress::transport;
use crate::maps;
use crate::plain::{ACK, FLAGS, RST, SYN, TCP_CHECKSUM, UDP_CHECKSUM};
use crate::{count, handshake, helpers, record};

/// SCTP chunk type (RFC 9260 §3.3.3).
const INIT_ACK: u8 = 2;

/// Restores the VIP as the source of a backend's TCP or UDP reply without VLAN tags, fragmentation or extension
/// headers (a "plain" packet). It may then drop a reset, or lower a SYN-ACK's MSS. Other packets take the slow path.
///
/// The cursor is at the IP header.
#[inline(always)]
pub(super) fn handle<F: Family + SlowPath>(
    ctx: &TcContext,
    mut cursor: Cursor<'_, false>,
) -> Action {
    const IS_PLAIN: bool = true;

    let Some(ip) = cursor.take::<F::Header>() else {
        return Action::Next;
    };

    match F::protocol_after_options(ip, &mut cursor) {
        Some(protocol @ (protocol::TCP | protocol::UDP)) => {
            let flags = if protocol == protocol::TCP { handshake_flags(&cursor) } else { 0 };
            let outcome = rewrite::<F>(ctx, size_of::<EthHdr>(), ip, cursor, protocol, IS_PLAIN);
            let Outcome::Rewritten(reply_record) = &outcome else { return outcome.action() };

            // The backend may be refusing a connection. Such a reset can be dropped, so that the client retries.
            if flags == RST | ACK {
                return F::handle_reset(ctx, reply_record.backend_id());
            }
            if flags == SYN | ACK && clamp::is_enabled::<F>() {
                F::clamp_mss(ctx);
            }
            Action::Next
        }
        _ => F::run_slow_path(ctx, size_of::<EthHdr>()),
    }
}

/// The result of trying to rewrite a reply.
pub(super) enum Outcome<E> {
    /// Not a reply that needs translation.
    Unchanged,
    /// Rewritten according to this reply record.
    Rewritten(E),
    /// A helper failed; the packet must be dropped.
    Failed,
}

/// Returns the SYN, ACK and RST bits of the TCP header at the cursor, or 0 if that is truncated.
#[inline(always)]
fn handshake_flags(cursor: &Cursor<'_, false>) -> u8 {
    cursor.peek::<[u8; size_of::<TcpHdr>()]>().map_or(0, |tcp| tcp[FLAGS] & (SYN | ACK | RST))
}

impl<E> Outcome<E> {
    #[inline(always)]
    pub(super) fn action(self) -> Action {
        match self {
            Self::Unchanged | Self::Rewritten(_) => Action::Next,
            Self::Failed => Action::Drop,
        }
    }
}

/// Restores the VIP and its port as the source of a local backend's reply, or of its first fragment, and updates the
/// flow's state.
///
/// The IP header is at `ip_offset`, and the cursor is after it. FIN and RST are tracked only if the packet
/// `is_plain` (has no tags, fragmentation or extension headers), because the slow path lacks the stack space.
#[inline(always)]
pub(super) fn rewrite<F: Family>(
    ctx: &TcContext,
    ip_offset: usize,
    ip: &F::Header,
    mut cursor: Cursor<'_, false>,
    protocol: u8,
    is_plain: bool,
) -> Outcome<F::FlowRecord> {
    let transport_offset = cursor.offset(ctx);
    let Some([s0, s1, d0, d1]) = cursor.peek::<[u8; 4]>() else {
        return Outcome::Unchanged;
    };
    let source = F::source(ip);
    let ports = Ports {
        source: u16::from_be_bytes([s0, s1]),
        destination: u16::from_be_bytes([d0, d1]),
        protocol,
    };
    if !may_be_backend::<F>(source, ports.source) {
        return Outcome::Unchanged;
    }

    // Find the flow's reply record, which holds the VIP and port that the client has used.
    let client = F::destination(ip);
    let reply_tuple = F::tuple(source, client, ports);
    let ack_and_flags = pack_ack_and_flags(&mut cursor, protocol);
    // This is 0 unless the reply is a SYN-ACK or an SCTP INIT ACK.
    let expected_ack = ack_and_flags & EXPECTED_ACK_MASK;
    let Some(reply_record) = refresh_reply_record::<F>(&reply_tuple, protocol, expected_ack) else {
        return Outcome::Unchanged;
    };

    if reply_record.flags() & DIRECT != 0 && expected_ack != 0 {
        // The flag says that the client has reused its port to connect to the backend's own address. This SYN-ACK
        // answers that connection, so the records of the older flow through the VIP are stale.
        record::forget::<F>(&record::flow_tuple::<F>(client, ports, reply_record), &reply_tuple);
        count::reason(Reason::FlowReplaced);
        return Outcome::Unchanged;
    }

    track_refusal_and_close::<F>(&reply_tuple, reply_record, ack_and_flags, is_plain);

    let (vip, vip_port, backend_id) = F::record_parts(reply_record);
    // If the client's port was replaced to avoid a collision, restore it too.
    let new_ports = match reply_record.translated_client_port() {
        0 => Ports { source: vip_port, ..ports },
        client_port => Ports { source: vip_port, destination: client_port, ..ports },
    };

    let (packets, bytes) = segments_and_bytes(ctx, ip_offset);
    if is_plain
        && source == vip
        && new_ports.in_network_order() == ports.in_network_order()
        && reply_record.flags() & UNTRANSLATED == 0
    {
        // There is nothing to rewrite, as for the replies of a service proxy such as kube-proxy. Two kinds of reply
        // skip this shortcut and yield `Rewritten`, because the caller has more to do: one that may be a first
        // fragment, and one that netfilter has translated (`UNTRANSLATED`), whose RST or MSS may still need handling.
        count::replied(backend_id, packets, bytes);
        return Outcome::Unchanged;
    }

    let rewritten = match F::store_source(ctx, ip_offset, ip, vip) {
        Ok(()) => rewrite_transport::<F>(ctx, transport_offset, source, ports, vip, new_ports),
        failed => failed,
    };
    match rewritten {
        Ok(()) => {
            count::replied(backend_id, packets, bytes);
            Outcome::Rewritten(*reply_record)
        }
        // A partly rewritten reply would reach the client with the wrong source.
        Err(_) => {
            count::reason(Reason::ReplyFailed);
            Outcome::Failed
        }
    }
}

/// Counts a backend's refusal of a connection, and records a FIN or RST in the flow's record if the packet `is_plain`:
/// it has no VLAN tags, fragmentation or extension headers. The path for other packets lacks the stack space for that.
///
/// `ack_and_flags` comes from [`pack_ack_and_flags`].
#[inline(always)]
fn track_refusal_and_close<F: Family>(
    reply_tuple: &F::Tuple,
    reply_record: &F::FlowRecord,
    ack_and_flags: u64,
    is_plain: bool,
) {
    if ack_and_flags & REFUSAL_BIT != 0 {
        handshake::count(reply_record.backend_id(), handshake::REFUSED);
    }
    if is_plain && ack_and_flags & CLOSE_MASK != 0 {
        record::track_reply_close::<F>(reply_tuple, (ack_and_flags >> FLAGS_SHIFT) as u32);
    }
}

/// The skb's segment count, and its length without VLAN tags.
#[inline(always)]
pub(super) fn segments_and_bytes(ctx: &TcContext, ip_offset: usize) -> (u64, u64) {
    (helpers::segments(ctx), u64::from(ctx.len()) + size_of::<EthHdr>() as u64 - ip_offset as u64)
}

/// Reads what a backend's reply says about the state of its connection, and packs it into one word to save stack.
///
/// For a SYN-ACK or an SCTP INIT ACK, the low bits hold the number that the client must acknowledge (see
/// [`encode_sequence`]). Above them are the TCP flags as [`record::flag_bits`], and [`REFUSAL_BIT`] for an RST that
/// refuses a new connection.
#[inline(always)]
fn pack_ack_and_flags(cursor: &mut Cursor<'_, false>, protocol: u8) -> u64 {
    if protocol == protocol::TCP
        && let Some(tcp) = cursor.take::<TcpHdr>()
    {
        let flags = transport::read_tcp_flags(tcp);
        let ack_or_refusal = if flags.syn && flags.ack {
            encode_sequence(u32::from_be_bytes(tcp.seq).wrapping_add(1))
        } else if flags.rst && tcp.seq == [0; 4] {
            // The reset of a SYN has sequence number 0 (RFC 9293 §3.10.7.1).
            REFUSAL_BIT
        } else {
            0
        };
        ack_or_refusal | u64::from(record::flag_bits(flags)) << FLAGS_SHIFT
    } else if protocol == protocol::SCTP
        && let Some([_, _, _, [INIT_ACK, ..], initiate_tag]) = cursor.take::<[Word; 5]>()
    {
        // The pattern skips the common header (three words), and matches the chunk's type. The client echoes the
        // initiate tag like an acknowledgement number.
        encode_sequence(u32::from_be_bytes(*initiate_tag))
    } else {
        0
    }
}

const FLAGS_SHIFT: u32 = 33;
/// The bits from [`pack_ack_and_flags`] that hold the expected acknowledgement.
const EXPECTED_ACK_MASK: u64 = (1 << FLAGS_SHIFT) - 1;
/// The bits from [`pack_ack_and_flags`] for FIN and RST.
const CLOSE_MASK: u64 = (record::CLOSE_BITS as u64) << FLAGS_SHIFT;
/// The bit from [`pack_ack_and_flags`] for the reset of a SYN.
const REFUSAL_BIT: u64 = 1 << 40;

/// Looks up the record for a backend's replies, which holds the VIP to restore, in the tables of established and
/// half-open flows. Updates its handshake state or UDP timestamp.
///
/// `expected_ack` is non-zero only if the reply answers a handshake, as a SYN-ACK or an SCTP INIT ACK does. Its low 32
/// bits are then the number that the client must acknowledge.
#[inline(always)]
fn refresh_reply_record<F: Family>(
    reply_tuple: &F::Tuple,
    protocol: u8,
    expected_ack: u64,
) -> Option<&'static F::FlowRecord> {
    // Most replies belong to an established flow. The answer to a handshake skips this lookup, because its connection
    // may reuse the tuple of a closing one.
    if expected_ack == 0
        && let Some(established) = maps::get(F::replies(), reply_tuple)
    {
        let now = maps::clock();
        if protocol == protocol::UDP && established.timestamp() != now {
            maps::change(F::replies(), reply_tuple, |record| *record.timestamp_mut() = now);
        }
        return Some(established);
    }

    match maps::get_mut(F::half_open_table(), reply_tuple) {
        Some(half_open) => {
            if protocol == protocol::UDP {
                // UDP has no acknowledgement number, so the record keeps the time of the reply instead.
                *half_open.timestamp_mut() = maps::clock();
                record::mark_answered::<F>(half_open, half_open.timestamp());
            } else if expected_ack != 0 {
                record::mark_answered::<F>(half_open, expected_ack as u32);
            }
            Some(half_open)
        }
        None if expected_ack != 0 => {
            // There is no half-open record, so this connection has reused the established records of an earlier one.
            // Its last ACK will be delivered like any other segment, so count its handshake as completed now.
            let established = maps::get(F::replies(), reply_tuple)?;
            handshake::count(established.backend_id(), handshake::ANSWERED | handshake::COMPLETED);
            Some(established)
        }
        None => None,
    }
}

/// Replaces `ports` with `new_ports` in the TCP or UDP header at offset `transport`. Updates its checksum for that, and
/// for the change of the source address from `old_source` to `vip`. An SCTP header stays unchanged.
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
        let checksum_offset = transport + if is_udp { UDP_CHECKSUM } else { TCP_CHECKSUM };
        F::replace_in_pseudo(ctx, checksum_offset, old_source, vip, is_udp)?;

        if new_ports.source != ports.source {
            helpers::replace_port(ctx, checksum_offset, ports.source, new_ports.source, is_udp)?;
            ctx.store(transport, &new_ports.source.to_be_bytes(), 0)?;
        }
        if new_ports.destination != ports.destination {
            helpers::replace_port(
                ctx,
                checksum_offset,
                ports.destination,
                new_ports.destination,
                is_udp,
            )?;
            ctx.store(transport + 2, &new_ports.destination.to_be_bytes(), 0)?;
        }
    }
    Ok(())
}
