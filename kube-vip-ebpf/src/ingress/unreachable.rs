//! Sends ICMP destination unreachable and MTU errors (RFC 792, RFC 4443 §3.1). They quote the IP headers and eight
//! more bytes, enough for the receiver to find the socket.

use kube_vip_common::checksum::Sum;
use network_types::eth::EthHdr;

use super::{Action, agent, is_unicast};
use crate::family::{Family, protocol};
use crate::frame::{Cursor, Word};
use crate::hook::{Headroom, Hook};
use crate::packet::Packet;

/// Type and code: port unreachable.
const PORT_V4: [u8; 2] = [3, 3];
const PORT_V6: [u8; 2] = [1, 4];
/// Type and code: host unreachable.
const HOST_V4: [u8; 2] = [3, 1];
const HOST_V6: [u8; 2] = [1, 3];

/// Type and code: fragmentation needed, packet too big (RFC 1191 §4, RFC 4443 §3.2).
const TOO_BIG_V4: [u8; 2] = [3, 4];
const TOO_BIG_V6: [u8; 2] = [2, 0];

/// Words of the ICMP header.
const ICMP_HEADER_WORDS: usize = 2;

/// Words that an error quotes after the IP headers.
const QUOTED_TRANSPORT_WORDS: usize = 2;

/// Maximum quoted words: an IPv6 header, 88 bytes of extension headers and eight transport bytes. Any IPv4 header
/// fits. Packets with longer headers are not answered.
const MAX_QUOTED_WORDS: usize = 34;

/// Turns the packet into an ICMP error that quotes it, and returns the action that transmits it. A non-zero `mtu`
/// selects "packet too big", and otherwise the error is "port unreachable" for UDP and "host unreachable" for the rest.
/// Returns `None` if the packet must not or cannot be answered.
#[inline(never)]
pub(super) fn answer<F: Family>(mut packet: Packet<'_, impl Hook>, mtu: u16) -> Option<Action> {
    let ctx = packet.context();
    let mut cursor = Cursor::new(&mut packet);
    let ethernet = *cursor.take::<EthHdr>()?;
    let ip = cursor.take::<F::Header>()?;
    let protocol = F::skip_to_payload(ctx, ip, &mut cursor).protocol()?;

    // The error quotes the IP headers and eight more bytes. Lengths here are in words of four bytes.
    let quoted_words = (cursor.offset(ctx) - size_of::<EthHdr>()) / 4 + QUOTED_TRANSPORT_WORDS;
    let client = F::source(ip);
    let vip = F::destination(ip);
    // The resize below fails if the frame is shorter than its IP header claims.
    let request_ip_length = F::total_length(ip);

    // A frame that a peer has forwarded cannot be answered, because it does not reveal the next hop to the client.
    let is_from_peer = agent::attempt_if_from_peer::<F>(&ethernet, ip).is_some();
    if !is_unicast(&ethernet)
        || !F::is_answerable(client)
        || is_from_peer
        || quoted_words > MAX_QUOTED_WORDS
    {
        return None;
    }

    let type_and_code = if mtu != 0 {
        if F::IS_V4 { TOO_BIG_V4 } else { TOO_BIG_V6 }
    } else if protocol == protocol::UDP {
        if F::IS_V4 { PORT_V4 } else { PORT_V6 }
    } else if F::IS_V4 {
        HOST_V4
    } else {
        HOST_V6
    };

    // Cut the frame behind the quotation, and make room for the new headers in front. The old IP header stays where it
    // is.
    let new_headers_length = size_of::<F::Header>() + ICMP_HEADER_WORDS * 4;
    packet.resize_for_reply(request_ip_length, (size_of::<EthHdr>() + quoted_words * 4) as u64)?;
    packet.adjust_head(Headroom::Bytes(new_headers_length as i32))?;

    let mut cursor = Cursor::new(&mut packet);
    let reply_ethernet = cursor.take::<EthHdr>()?;
    let ip = cursor.take::<F::Header>()?;
    let icmp = cursor.take::<[Word; ICMP_HEADER_WORDS]>()?;

    *reply_ethernet = EthHdr {
        dst_addr: ethernet.src_addr,
        src_addr: ethernet.dst_addr,
        ether_type: ethernet.ether_type,
    };
    let icmp_length = ((ICMP_HEADER_WORDS + quoted_words) * 4) as u16;
    F::write(ip, vip, client, F::ICMP, icmp_length);

    // The checksum covers the ICMP header and the quotation, and for ICMPv6 also the pseudo-header (RFC 4443 §2.3).
    let mut sum = if F::ICMP == protocol::ICMPV6 {
        F::pseudo(vip, client, F::ICMP, icmp_length)
    } else {
        Sum::default()
    };
    let [mtu_high, mtu_low] = mtu.to_be_bytes();
    sum = sum
        .add(u16::from_ne_bytes(type_and_code).into())
        .add(u16::from_ne_bytes([mtu_high, mtu_low]).into());
    // The cursor is at the quotation. The verifier needs a constant bound for the loop.
    for index in 0..MAX_QUOTED_WORDS {
        if index == quoted_words {
            break;
        }
        sum = sum.add(u32::from_ne_bytes(*cursor.take::<Word>()?));
    }

    let [icmp_type, code] = type_and_code;
    let [checksum0, checksum1] = sum.checksum().to_ne_bytes();
    // The 16-bit MTU field of ICMP coincides with the low half of the 32-bit field of ICMPv6.
    *icmp = [[icmp_type, code, checksum0, checksum1], [0, 0, mtu_high, mtu_low]];
    Some(Action::Transmit)
}
