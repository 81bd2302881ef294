//! Answers a TCP segment with RST (RFC 9293 §3.10.7.1), as a host without the connection would.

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
    let Payload::Protocol(protocol::TCP) = F::payload(ctx, ip, &mut cursor) else {
        return None;
    };

    let ip_headers_length = cursor.offset(ctx) - size_of::<EthHdr>();
    let tcp = *cursor.take::<TcpHdr>()?;
    let client = F::source(ip);
    let vip = F::destination(ip);
    let claimed_length = F::length(ip);
    // An RST is never answered, else two hosts could reset each other for ever.
    if tcp.rst() != 0 || !is_unicast(ethernet) || !F::is_answerable(client) {
        return None;
    }

    // The RST takes its sequence number from the segment's ACK. Without one, it acknowledges the segment instead.
    let (sequence, acknowledgement, flags) = if tcp.ack() != 0 {
        (tcp.ack_seq, [0; 4], RST)
    } else {
        let headers_length = ip_headers_length as u32 + u32::from(tcp.doff()) * 4;
        let payload_length = claimed_length.wrapping_sub(headers_length);
        let control_bits = u32::from(tcp.syn()) + u32::from(tcp.fin());
        let segment_end =
            u32::from_be_bytes(tcp.seq).wrapping_add(payload_length).wrapping_add(control_bits);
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

    let [dst0, dst1] = tcp.dest;
    let [src0, src1] = tcp.source;
    // Five words of header, no window, no urgent pointer.
    let offset_and_flags = [5 << 4, flags, 0, 0];
    let words = [[dst0, dst1, src0, src1], sequence, acknowledgement, offset_and_flags];

    let sum = words.into_iter().fold(F::pseudo(vip, client, protocol::TCP, length), |sum, word| {
        sum.add(u32::from_ne_bytes(word))
    });
    let [check0, check1] = sum.checksum().to_ne_bytes();
    let [ports, sequence, acknowledgement, offset_and_flags] = words;
    *segment = [ports, sequence, acknowledgement, offset_and_flags, [check0, check1, 0, 0]];
    Some(Action::Transmit)
}
