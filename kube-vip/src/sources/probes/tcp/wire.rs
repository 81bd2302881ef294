//! Encodes the segments of the TCP test.

use std::net::SocketAddr;
use std::ops::Range;

use kube_vip_common::mark::DEFAULT_TTL;
use kube_vip_common::probe::{Kind, Message, SEND_SYN_ACK};

use super::{Segment, Step};
use crate::linux::frames::{self, ACK, RST, SYN, TCP, TcpHeader};
use crate::sources::probes::inbox::LENGTH;
use crate::sources::probes::message;
use crate::view::ProbeHop;

/// Below the default node ports and ephemeral ports.
const SOURCE_PORTS: Range<u16> = 16384..30000;

/// Builds the Ethernet frame of a segment. `from` and `to` have the hosts' peer ports, and `digest`
/// is the receiver's.
pub(in crate::sources::probes) fn frame(
    segment: Segment,
    hop: ProbeHop,
    from: SocketAddr,
    to: SocketAddr,
    digest: u64,
) -> Vec<u8> {
    // The field `age` holds the UDP port for the answer, or the request for a SYN-ACK.
    let age = if segment.step == Step::SynForSynAck { SEND_SYN_ACK } else { from.port().into() };
    let question = Message { digest, age, ..message(Kind::Question, segment.nonce()) };

    let port_offset = (segment.connection >> 32) % SOURCE_PORTS.len() as u64;
    let source = SocketAddr::new(from.ip(), SOURCE_PORTS.start + port_offset as u16);

    let tcp = frames::tcp_with_data(source, to, header(segment), &question.words().concat());
    let packet = frames::ip(from.ip(), to.ip(), TCP, DEFAULT_TTL, &tcp);
    frames::ethernet(hop.source, hop.destination, to.is_ipv4(), &packet)
}

/// Both sides start from the same sequence number.
fn header(segment: Segment) -> TcpHeader {
    let initial = segment.connection as u32;
    let after_syn = initial.wrapping_add(1 + LENGTH as u32);

    match segment.step {
        Step::SynForSynAck | Step::Syn | Step::Control => {
            TcpHeader { sequence: initial, acknowledgement: 0, flags: SYN }
        }
        Step::Ack => {
            TcpHeader { sequence: after_syn, acknowledgement: initial.wrapping_add(1), flags: ACK }
        }
        Step::Reset => TcpHeader { sequence: after_syn, acknowledgement: 0, flags: RST },
    }
}
