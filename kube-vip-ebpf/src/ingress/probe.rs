//! Answers peers' liveness probes in the data plane, without involving the agent.
//!
//! A path probe has a foreign source address and may come out of a tunnel, so its answer goes to the peer that it
//! names, by the next hop in `NODES`. A probe in a TCP segment is answered by UDP, so that no firewall sees a reply.

use kube_vip_common::address::Address;
use kube_vip_common::checksum::{self, Sum};
use kube_vip_common::hash::HASH_VERSION;
use kube_vip_common::node::{Hop, LINKED};
use kube_vip_common::probe::{Kind, Message, SEND_SYN_ACK, VERSION, WORDS};
use kube_vip_common::stats::Reason;
use network_types::eth::EthHdr;
use network_types::tcp::TcpHdr;
use network_types::udp::UdpHdr;

use super::{Action, Verdict, forward, swap_macs, syn_ack};
use crate::family::{Family, protocol};
use crate::frame::{Cursor, Word};
use crate::hook::Hook;
use crate::maps::{self, CLOCK, NODES, SETTINGS};
use crate::packet::Packet;
use crate::{count, helpers};

stage!(run[probe4, probe6, tc_probe4, tc_probe6] = raw(stage));

/// Shortest frame without its check sequence (IEEE 802.3 §3.2.8).
const MIN_FRAME: usize = 60;

#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, _: u64) -> u64 {
    // Anything but a peer's request is left to the next instance.
    handle::<F>(packet).unwrap_or(Verdict::done(Action::Next)).pack()
}

/// Answers a peer's liveness probe without involving the agent, normally by rewriting the packet into a UDP reply.
/// Returns `None` if the packet is not a valid request from a peer.
///
/// There are three kinds of request:
///
/// * A `Question` by UDP is answered to its source.
/// * A `Question` in a TCP segment names the UDP port for its answer, or asks for a SYN-ACK instead.
/// * A `PathProbe` has a foreign source address, so it names its sender in the payload.
#[inline(always)]
fn handle<F: Family>(packet: &mut Packet<'_, impl Hook>) -> Option<Verdict> {
    const NANOS_PER_SECOND: u64 = 1_000_000_000;

    // Make the headers, the message and a trailing address directly accessible.
    packet.pull(size_of::<(EthHdr, F::Header, UdpHdr, [Word; WORDS], [u8; 16])>());

    let mut cursor = Cursor::new(packet);
    let _ethernet = cursor.take::<EthHdr>()?;
    let ip = cursor.take::<F::Header>()?;

    // Agents send no options and no extension headers.
    let ip_protocol = F::protocol_if_no_options(ip)?;
    let is_tcp = ip_protocol == protocol::TCP;

    // TCP has its ports in the same place as UDP, so a UDP header serves to read both.
    let mut request_udp = *cursor.take::<UdpHdr>()?;
    if is_tcp {
        cursor.skip(size_of::<TcpHdr>() - size_of::<UdpHdr>());
    } else if ip_protocol != protocol::UDP {
        return None;
    }

    let request = Message::read(*cursor.take::<[Word; WORDS]>()?)?;
    let own_address = F::destination(ip);
    let claimed_length = F::total_length(ip);
    let settings = SETTINGS.get(0)?;
    let clock = CLOCK.get(0)?;

    if is_tcp {
        // The digest covers the inputs of the hash seed, so it is equal on the cluster's hosts.
        if request.kind != Kind::Question || request.digest != settings.digest {
            return None;
        }
        // A TCP probe reuses the field `age` for the UDP port to which the answer goes, or for `SEND_SYN_ACK`.
        request_udp.src = (request.age as u16).to_be_bytes();
    }

    let requester = match request.kind {
        Kind::Question => F::source(ip),
        // A path probe names its sender after the message. It must know the cluster's digest, or any client could have
        // answers sent to a peer.
        Kind::PathProbe if request.digest == settings.digest => {
            let sender = if F::IS_V4 {
                Address::from_v4(cursor.peek()?)
            } else {
                Address::from_v6(cursor.peek()?)
            };
            F::bytes(&sender)
        }
        _ => return None,
    };

    // Only peers get an answer. The lookup adds the flag `LINKED` to the node index of a peer on our link, so remove
    // it.
    let peer_index = maps::peer_at(&F::address(requester))? & !LINKED;
    // The peer asks for a SYN-ACK that never reaches it. A stateful firewall between the hosts then treats the probe
    // like a client's forwarded connection.
    if is_tcp && request.age == SEND_SYN_ACK {
        return Some(Verdict::done(
            syn_ack::send_undeliverable::<F>(packet).unwrap_or(Action::Drop),
        ));
    }

    // A path probe's answer takes the peer's next hop. Any other goes back the way that the request came.
    let hop = match request.kind {
        Kind::PathProbe => Some(NODES.get(peer_index).map(F::hop).filter(|hop| hop.ifindex != 0)?),
        _ => None,
    };

    // The answer's `age` is the time in seconds since this host's agent last set the clock.
    let now = (helpers::boot_time() / NANOS_PER_SECOND) as u32;
    let answer = Message {
        kind: Kind::Answer,
        // This field is the version of the flow hash function.
        hash: HASH_VERSION,
        nonce: request.nonce,
        digest: settings.digest,
        age: now.wrapping_sub(clock.seconds),
        version: VERSION,
    };

    send_answer::<F>(packet, &answer, &request_udp, &own_address, &requester, claimed_length, hop)
}

/// Overwrites a peer's probe with a UDP datagram that carries `answer`, and sends it to the next `hop`, or without one
/// back the way that the probe came. `request_udp` has the probe's ports, and `claimed_length` is the length in its IP
/// header.
///
/// Drops a probe that is shorter than it claims. Returns `None` if the resized frame cannot be parsed.
#[inline(always)]
fn send_answer<F: Family>(
    packet: &mut Packet<'_, impl Hook>,
    answer: &Message,
    request_udp: &UdpHdr,
    own_address: &F::Bytes,
    requester: &F::Bytes,
    claimed_length: u32,
    hop: Option<&Hop>,
) -> Option<Verdict> {
    let ctx = packet.context();

    // Requests may be padded to test the path MTU; replies are not.
    let udp_length = (size_of::<UdpHdr>() + WORDS * 4) as u16;
    let frame_length = size_of::<EthHdr>() + size_of::<F::Header>() + usize::from(udp_length);
    if packet.resize_for_reply(claimed_length, frame_length.max(MIN_FRAME) as u64).is_none() {
        // The packet was shorter than its IP length, and may already have been trimmed.
        count::reason(Reason::Malformed);
        return Some(Verdict::done(Action::Drop));
    }

    let mut cursor = Cursor::new(packet);
    let ethernet = cursor.take::<EthHdr>()?;
    let ip = cursor.take::<F::Header>()?;
    let udp_header = cursor.take::<[Word; 2]>()?;
    let body = cursor.take::<[Word; WORDS]>()?;

    F::write(ip, *own_address, *requester, protocol::UDP, udp_length);
    *body = answer.words();

    let pseudo_header = F::pseudo(*own_address, *requester, protocol::UDP, udp_length);
    write_udp_header(udp_header, request_udp, udp_length, pseudo_header, body);
    count::reason(Reason::ProbeAnswered);

    let Some(hop) = hop else {
        swap_macs(ethernet);
        return Some(Verdict::done(Action::Transmit));
    };

    ethernet.dst_addr = hop.mac.octets;
    ethernet.src_addr = hop.source_mac.octets;
    Some(forward::transmit(ctx, hop))
}

/// Writes the UDP header for the reply `body` to a request with the header `request`: the ports swapped, the `length`,
/// and the checksum.
#[inline(always)]
fn write_udp_header(
    header: &mut [Word; 2],
    request: &UdpHdr,
    length: u16,
    pseudo_header: Sum,
    body: &[Word; WORDS],
) {
    let [source_high, source_low] = request.dst;
    let [destination_high, destination_low] = request.src;
    let ports = [source_high, source_low, destination_high, destination_low];
    let [length_high, length_low] = length.to_be_bytes();

    // The checksum field counts as zero in its own sum.
    *header = [ports, [length_high, length_low, 0, 0]];
    let sum = header.iter().fold(pseudo_header, add_word);
    let sum = body.iter().fold(sum, add_word);

    let [checksum0, checksum1] = checksum::udp(sum.checksum()).to_ne_bytes();
    *header = [ports, [length_high, length_low, checksum0, checksum1]];
}

#[inline(always)]
fn add_word(sum: Sum, word: &Word) -> Sum {
    sum.add(u32::from_ne_bytes(*word))
}
