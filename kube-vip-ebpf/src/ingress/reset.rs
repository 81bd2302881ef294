//! Answers a TCP segment with RST (RFC 9293 §3.10.7.1), as a host without the connection would.

use kube_vip_common::checksum::Sum;
use network_types::eth::EthHdr;
use network_types::tcp::TcpHdr;

use super::{Action, is_unicast, swap_macs};
use crate::family::{Family, Payload, protocol};
use crate::frame::{Cursor, Word};
use crate::hook::Hook;
use crate::packet::Packet;

/// TCP flag bits (RFC 9293 §3.1).
const RST: u8 = 0x04;
const ACK: u8 = 0x10;

/// Shortest frame without its check sequence (IEEE 802.3 §3.2.8).
const MIN_FRAME: usize = 60;

/// Rewrites a TCP segment in place into the RST that answers it (RFC 9293 §3.10.7.1). Returns `None` if the segment
/// must not or cannot be answered.
#[inline(never)]
pub(super) fn answer<F: Family>(mut packet: Packet<'_, impl Hook>) -> Option<Action> {
    let ctx = packet.context();
    let mut cursor = Cursor::new(&mut packet);
    let ethernet = cursor.take::<EthHdr>()?;
    let ip = cursor.take::<F::Header>()?;
    let Payload::Protocol(protocol::TCP) = F::skip_to_payload(ctx, ip, &mut cursor) else {
        return None;
    };

    let ip_headers_length = cursor.offset(ctx) - size_of::<EthHdr>();
    let tcp = *cursor.take::<TcpHdr>()?;
    let client = F::source(ip);
    let vip = F::destination(ip);
    let claimed_length = F::total_length(ip);
    // An RST is never answered, else two hosts could reset each other for ever.
    if tcp.rst() != 0 || !is_unicast(ethernet) || !F::is_answerable(client) {
        return None;
    }

    // The RST takes its sequence number from the segment's ACK. Without one, it acknowledges the segment instead.
    let (sequence, acknowledgement, flags) = if tcp.ack() != 0 {
        (tcp.ack_seq, [0; 4], RST)
    } else {
        let segment_end = segment_end(&tcp, ip_headers_length, claimed_length);
        ([0; 4], segment_end.to_be_bytes(), RST | ACK)
    };

    let frame_length = size_of::<EthHdr>() + size_of::<F::Header>() + size_of::<TcpHdr>();
    packet.resize_for_reply(claimed_length, frame_length.max(MIN_FRAME) as u64)?;
    let mut cursor = Cursor::new(&mut packet);
    let ethernet = cursor.take::<EthHdr>()?;
    let ip = cursor.take::<F::Header>()?;
    let segment = cursor.take::<[Word; 5]>()?;

    swap_macs(ethernet);
    let length = size_of::<TcpHdr>() as u16;
    F::write(ip, vip, client, protocol::TCP, length);
    let pseudo_header = F::pseudo(vip, client, protocol::TCP, length);
    write_header(segment, &tcp, &sequence, &acknowledgement, flags, pseudo_header);
    Some(Action::Transmit)
}

/// Returns the sequence number that follows a TCP segment. Its payload counts, and so do SYN and FIN. `ip_length` is
/// that of the whole IP packet.
#[inline(always)]
fn segment_end(tcp: &TcpHdr, ip_headers_length: usize, ip_length: u32) -> u32 {
    let headers_length = ip_headers_length as u32 + u32::from(tcp.doff()) * 4;
    let payload_length = ip_length.wrapping_sub(headers_length);
    let control_bits = u32::from(tcp.syn()) + u32::from(tcp.fin());
    u32::from_be_bytes(tcp.seq).wrapping_add(payload_length).wrapping_add(control_bits)
}

/// Writes the `header` of a TCP segment without options or data that answers `request`, including its checksum.
#[inline(always)]
fn write_header(
    header: &mut [Word; 5],
    request: &TcpHdr,
    sequence: &Word,
    acknowledgement: &Word,
    flags: u8,
    pseudo_header: Sum,
) {
    let [source_high, source_low] = request.dest;
    let [destination_high, destination_low] = request.source;
    let ports = [source_high, source_low, destination_high, destination_low];
    // The header has five words, and the window is 0.
    let offset_and_flags = [5 << 4, flags, 0, 0];

    let words = [ports, *sequence, *acknowledgement, offset_and_flags];
    let sum = words.into_iter().fold(pseudo_header, |sum, word| sum.add(u32::from_ne_bytes(word)));
    let [checksum0, checksum1] = sum.checksum().to_ne_bytes();

    // The last word has the checksum, and no urgent pointer.
    *header = [ports, *sequence, *acknowledgement, offset_and_flags, [checksum0, checksum1, 0, 0]];
}
