//! Answers the SYN of a peer's probe as a backend answers a forwarded one: with a SYN-ACK that the peer never sees.
//!
//! A firewall that serves both hosts does see it, and then passes the probe as it passes clients.

use kube_vip_common::checksum::Sum;
use kube_vip_common::mark::DEFAULT_TTL;
use kube_vip_common::probe::WORDS;
use network_types::eth::EthHdr;
use network_types::tcp::TcpHdr;

use super::{Action, swap_macs};
use crate::family::{Family, protocol};
use crate::frame::{Cursor, Word};
use crate::hook::Hook;
use crate::packet::Packet;

/// Five words of header, SYN and ACK, and the largest window (RFC 9293 §3.1).
const OFFSET_FLAGS_AND_WINDOW: Word = [5 << 4, 0x12, 0xff, 0xff];

/// The sequence numbers that the SYN and its message take up.
const SYN_AND_PAYLOAD_LENGTH: u32 = 1 + WORDS as u32 * 4;

/// Shortest frame without its check sequence (IEEE 802.3 §3.2.8).
const MIN_FRAME: usize = 60;

/// Turns the SYN of a peer's probe into a SYN-ACK that leaves this host but never reaches the peer.
///
/// The probe tests whether a stateful firewall would pass forwarded connections. Their replies bypass the peer, so this
/// reply must do so too. It reuses the SYN's sequence number, so the peer knows what to acknowledge without seeing it.
#[inline(always)]
pub(super) fn send_undeliverable<F: Family>(packet: &mut Packet<'_, impl Hook>) -> Option<Action> {
    let ctx = packet.context();
    let mut cursor = Cursor::new(packet);
    let _ethernet = cursor.take::<EthHdr>()?;
    let request_ip_length = F::total_length(cursor.take::<F::Header>()?);

    let frame_length = size_of::<EthHdr>() + size_of::<F::Header>() + size_of::<TcpHdr>();
    packet.resize_for_reply(request_ip_length, frame_length.max(MIN_FRAME) as u64)?;
    let mut cursor = Cursor::new(packet);
    let ethernet = cursor.take::<EthHdr>()?;
    let ip = cursor.take::<F::Header>()?;
    let tcp_header = cursor.take::<[Word; 5]>()?;

    // The peer sends with `DEFAULT_TTL`, so the difference counts the routers. Behind routers, the reply gets a TTL
    // that expires at the last one. On a shared link, it is addressed to this host's own MAC, and a switch never
    // returns a frame to the port it came from (IEEE 802.1Q §8.6.1).
    let router_count = DEFAULT_TTL.saturating_sub(F::ttl(ip));
    if router_count > 0 {
        swap_macs(ethernet);
    } else {
        ethernet.src_addr = ethernet.dst_addr;
    }

    let own_address = F::destination(ip);
    let peer = F::source(ip);
    let length = size_of::<TcpHdr>() as u16;
    F::write(ip, own_address, peer, protocol::TCP, length);
    F::set_ttl(ctx, ip, router_count.max(1));
    rewrite_tcp_header(tcp_header, F::pseudo(own_address, peer, protocol::TCP, length));
    Some(Action::Transmit)
}

/// Rewrites the TCP `header` of a probe's SYN into that of its SYN-ACK.
///
/// The peer will never see the SYN-ACK, but must acknowledge it. So its sequence number is one that the peer knows:
/// that of the SYN.
#[inline(always)]
fn rewrite_tcp_header(header: &mut [Word; 5], pseudo_header: Sum) {
    /// The index of the word with the checksum and the urgent pointer.
    const CHECKSUM_WORD: usize = 4;

    let [[source_high, source_low, destination_high, destination_low], sequence, ..] = *header;
    let swapped_ports = [destination_high, destination_low, source_high, source_low];
    let acknowledgement = u32::from_be_bytes(sequence).wrapping_add(SYN_AND_PAYLOAD_LENGTH);
    *header =
        [swapped_ports, sequence, acknowledgement.to_be_bytes(), OFFSET_FLAGS_AND_WINDOW, [0; 4]];

    let mut sum = pseudo_header;
    for word in *header {
        sum = sum.add(u32::from_ne_bytes(word));
    }
    let [checksum0, checksum1] = sum.checksum().to_ne_bytes();
    header[CHECKSUM_WORD] = [checksum0, checksum1, 0, 0];
}
