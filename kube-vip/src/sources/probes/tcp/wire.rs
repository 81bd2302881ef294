//! Encodes the segments of the TCP test.

use std::net::SocketAddr;
use std::ops::Range;

use kube_vip_common::mark::DEFAULT_TTL;
use kube_vip_common::probe::{Kind, Message, SEND_SYN_ACK};

use super::{Segment, Step};
use crate::linux::frames::{self, ACK, RST, SYN, TCP, TcpHeader};
use crate::sources::probes::inbox::LENGTH as MESSAGE_LENGTH;
use crate::sources::probes::message;
use crate::view::ProbeHop;

/// Below the default node ports and ephemeral ports.
const SOURCE_PORTS: Range<u16> = 16384..30000;

/// Builds the Ethernet frame of a test segment, whose data is a probe message for the receiver's eBPF program.
///
/// `from` and `to` are the addresses and probe ports of the two agents. `digest` is the receiver's configuration
/// digest, without which it ignores the segment.
pub(in crate::sources::probes) fn frame(
    segment: Segment,
    hop: ProbeHop,
    from: SocketAddr,
    to: SocketAddr,
    digest: u64,
) -> Vec<u8> {
    // The message's `age` field is reused to tell the receiver what to do. It holds either the UDP port to which a
    // confirmation is to be sent, or the special value `SEND_SYN_ACK`.
    let wants_syn_ack = segment.step == Step::SynRequestingSynAck;
    let port_or_command = if wants_syn_ack { SEND_SYN_ACK } else { from.port().into() };
    let question =
        Message { digest, age: port_or_command, ..message(Kind::Question, segment.nonce()) };

    // `attempt_id` is a random number that identifies the attempt. Its upper half chooses the source port, and its
    // lower half is the sequence number.
    let port_offset = (segment.attempt_id >> 32) % SOURCE_PORTS.len() as u64;
    let source = SocketAddr::new(from.ip(), SOURCE_PORTS.start + port_offset as u16);

    let tcp = frames::tcp_with_data(source, to, header(segment), &question.words().concat());
    let packet = frames::ip(from.ip(), to.ip(), TCP, DEFAULT_TTL, &tcp);
    frames::ethernet(hop.source, hop.destination, to.is_ipv4(), &packet)
}

/// Builds the TCP header of a test segment.
///
/// This host never receives the peer's SYN-ACK, but must acknowledge it. So both hosts use the same initial sequence
/// number: the lower half of the attempt's random id.
fn header(segment: Segment) -> TcpHeader {
    let initial = segment.attempt_id as u32;
    // The SYN flag takes one sequence number, and the probe message that the SYN carries as data takes the others.
    let after_syn = initial.wrapping_add(1 + MESSAGE_LENGTH as u32);

    match segment.step {
        Step::SynRequestingSynAck | Step::Syn | Step::RepeatedSyn => {
            TcpHeader { sequence: initial, acknowledgement: 0, flags: SYN }
        }
        Step::Ack => {
            TcpHeader { sequence: after_syn, acknowledgement: initial.wrapping_add(1), flags: ACK }
        }
        Step::Reset => TcpHeader { sequence: after_syn, acknowledgement: 0, flags: RST },
    }
}
