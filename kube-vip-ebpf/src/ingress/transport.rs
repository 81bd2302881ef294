//! Parses and rewrites TCP, UDP and SCTP headers.

use kube_vip_common::checksum::Sum;
use kube_vip_common::nat::TcpFlags;
use network_types::eth::EthHdr;
use network_types::tcp::TcpHdr;
use network_types::udp::UdpHdr;

use crate::family::{Family, Ports, encode_sequence, protocol};
use crate::frame::{Cursor, HeaderPair, Word};
use crate::hook::{ChecksumChange, Hook};
use crate::packet::Packet;
use crate::plain;

/// The common header of SCTP (RFC 9260 §3.1): ports, verification tag, checksum.
type Sctp =
    HeaderPair<HeaderPair<[u8; 2], [u8; 2]>, HeaderPair<Word, HeaderPair<[u8; 2], [u8; 2]>>>;

/// Type of the chunk that begins an association (RFC 9260 §3.3.2).
const INIT: u8 = 1;

/// The parts of a header that are read or rewritten.
pub(crate) struct Transport<'a> {
    pub(super) ports: Ports,
    source: &'a mut [u8; 2],
    destination: &'a mut [u8; 2],
    check: &'a mut [u8; 2],
    /// See [`Hook::may_be_partial`]. Only the fast path tests it.
    may_be_partial: bool,
    /// A SYN without ACK, or an SCTP INIT. Always false for UDP.
    pub(super) opens_connection: bool,
    /// TCP flags; all false for other protocols.
    pub(super) tcp_flags: TcpFlags,
    /// The TCP acknowledgement number or SCTP verification tag, encoded by [`encode_sequence`]; 0 if absent.
    pub(super) ack_number: u64,
}

/// The headers of a packet with ports.
pub(super) type Headers<'a, F> = (&'a mut EthHdr, &'a mut <F as Family>::Header, Transport<'a>);

/// Reads a TCP segment's SYN, ACK, FIN and RST flags.
#[inline(always)]
pub(crate) fn read_tcp_flags(tcp: &TcpHdr) -> TcpFlags {
    TcpFlags { syn: tcp.syn() != 0, ack: tcp.ack() != 0, fin: tcp.fin() != 0, rst: tcp.rst() != 0 }
}

/// Parses the Ethernet, IP and transport headers of a packet or first fragment.
#[inline(always)]
pub(super) fn headers<'a, F: Family>(
    packet: &'a mut Packet<'_, impl Hook>,
) -> Option<Headers<'a, F>> {
    let ctx = packet.context();
    let mut cursor = Cursor::new(packet);
    let ethernet = cursor.take::<EthHdr>()?;
    let ip = cursor.take::<F::Header>()?;

    let protocol = F::skip_to_payload(ctx, ip, &mut cursor).protocol()?;
    let transport = parse(&mut cursor, protocol)?;
    Some((ethernet, ip, transport))
}

/// Parses the transport header at the cursor; `None` if it is truncated. Any protocol but TCP and SCTP is read as UDP.
///
/// The checksum is not examined here, so it is assumed that it may be partial (offloaded).
#[inline(always)]
pub(super) fn parse<'a>(cursor: &mut Cursor<'a>, protocol: u8) -> Option<Transport<'a>> {
    if protocol == protocol::TCP {
        let tcp = cursor.take::<TcpHdr>()?;
        let tcp_flags = read_tcp_flags(tcp);
        let opens = tcp_flags.syn && !tcp_flags.ack && !tcp_flags.rst;
        // Only the ACK of a segment without SYN can complete a handshake. 0 stands for none, so `encode_sequence` makes
        // any real number non-zero.
        let ack_number = if tcp_flags.ack && !tcp_flags.syn {
            encode_sequence(u32::from_be_bytes(tcp.ack_seq))
        } else {
            0
        };

        let TcpHdr { source, dest, check, .. } = tcp;
        Some(Transport {
            ports: ports(*source, *dest, protocol),
            source,
            destination: dest,
            check,
            may_be_partial: true,
            opens_connection: opens,
            tcp_flags,
            ack_number,
        })
    } else if protocol == protocol::SCTP {
        // The common header has the ports, the verification tag and a 32-bit checksum. `check` gets only half of that,
        // since SCTP headers are never rewritten.
        let HeaderPair(HeaderPair(source, destination), HeaderPair(tag, HeaderPair(check, _))) =
            cursor.take::<Sctp>()?;
        // The first chunk's type follows the header.
        let opens = cursor.peek::<u8>() == Some(INIT);
        // The tag plays the role of TCP's acknowledgement number.
        let ack_number = encode_sequence(u32::from_be_bytes(*tag));
        let ports = ports(*source, *destination, protocol);

        Some(Transport {
            ports,
            source,
            destination,
            check,
            may_be_partial: true,
            opens_connection: opens,
            tcp_flags: TcpFlags::default(),
            ack_number,
        })
    } else {
        let UdpHdr { src, dst, check, .. } = cursor.take::<UdpHdr>()?;
        Some(Transport {
            ports: ports(*src, *dst, protocol),
            source: src,
            destination: dst,
            check,
            may_be_partial: true,
            opens_connection: false,
            tcp_flags: TcpFlags::default(),
            ack_number: 0,
        })
    }
}

#[inline(always)]
fn ports(source: [u8; 2], destination: [u8; 2], protocol: u8) -> Ports {
    Ports {
        source: u16::from_be_bytes(source),
        destination: u16::from_be_bytes(destination),
        protocol,
    }
}

impl<'a> Transport<'a> {
    /// Borrows the ports and the checksum of a fast-path TCP or UDP header, for rewriting. The TCP flags are not read.
    ///
    /// `pseudo_header` is the sum of the packet's pseudo-header. A checksum that equals it may be partial (offloaded).
    #[inline(always)]
    pub(super) fn plain(
        ctx: impl Hook,
        pseudo_header: Sum,
        ports: Ports,
        header: &'a mut plain::Transport,
    ) -> Self {
        // Split the 20 bytes into 16-bit fields. UDP's checksum is at byte 6, and TCP's at byte 16.
        let ([source, destination, _, udp_check, _, _, _, _, tcp_check, _], _) =
            header.as_chunks_mut()
        else {
            unreachable!("the header has 20 bytes")
        };

        let check = if ports.protocol == protocol::UDP { udp_check } else { tcp_check };
        let may_be_partial = ctx.may_be_partial(*check, pseudo_header);

        Self {
            ports,
            source,
            destination,
            check,
            may_be_partial,
            opens_connection: false,
            tcp_flags: TcpFlags::default(),
            ack_number: 0,
        }
    }

    /// Whether the protocol is connection-oriented.
    #[inline(always)]
    pub(super) fn is_connection_oriented(&self) -> bool {
        self.is_tcp() || self.is_sctp()
    }

    #[inline(always)]
    pub(super) fn is_sctp(&self) -> bool {
        self.ports.protocol == protocol::SCTP
    }

    #[inline(always)]
    pub(super) fn is_udp(&self) -> bool {
        self.ports.protocol == protocol::UDP
    }

    /// Whether this may be a flow's first packet: it opens a connection, or is any datagram.
    #[inline(always)]
    pub(super) fn may_begin_flow(&self) -> bool {
        self.opens_connection || self.is_udp()
    }

    #[inline(always)]
    pub(super) fn is_tcp(&self) -> bool {
        self.ports.protocol == protocol::TCP
    }

    /// Sets the destination port and updates the checksum. `address_delta` is the checksum delta of the addresses.
    #[inline(always)]
    pub(super) fn set_destination(&mut self, ctx: impl Hook, port: u16, address_delta: Sum) {
        if self.is_sctp() {
            // SCTP ports are never rewritten, and its checksum does not cover addresses (RFC 9260 §6.8).
            return;
        }

        let new = port.to_be_bytes();
        let old = core::mem::replace(self.destination, new);
        self.update_checksum(
            ctx,
            address_delta,
            Sum::default().remove(checksum_word(old)).add(checksum_word(new)),
        );
    }

    /// Sets both ports and updates the checksum. `address_delta` is the checksum delta of the addresses.
    #[inline(always)]
    pub(super) fn translate(
        &mut self,
        ctx: impl Hook,
        source: u16,
        destination: u16,
        address_delta: Sum,
    ) {
        let source = source.to_be_bytes();
        let destination = destination.to_be_bytes();

        let ports_delta = Sum::default()
            .remove(checksum_word(*self.source))
            .add(checksum_word(source))
            .remove(checksum_word(*self.destination))
            .add(checksum_word(destination));
        self.update_checksum(ctx, address_delta, ports_delta);

        *self.source = source;
        *self.destination = destination;
    }

    /// Sets the source port and updates the checksum.
    #[inline(always)]
    pub(super) fn set_source(&mut self, ctx: impl Hook, port: u16) {
        let new = port.to_be_bytes();
        let old = core::mem::replace(self.source, new);
        self.update_checksum(
            ctx,
            Sum::default(),
            Sum::default().remove(checksum_word(old)).add(checksum_word(new)),
        );
    }

    /// Applies the address and port deltas to the checksum.
    #[inline(always)]
    fn update_checksum(&mut self, ctx: impl Hook, addresses: Sum, ports: Sum) {
        let is_udp = !self.is_tcp();
        // A zero UDP checksum means "none" (RFC 768) and must stay zero.
        if is_udp && u16::from_ne_bytes(*self.check) == 0 {
            // The kernel may hold a sum of the whole packet (`skb->csum`). A new checksum would cancel out the new
            // ports in it. There is none, so their change is reported. The code that rewrites the IP header reports the
            // addresses.
            ctx.update_packet_sum(ports);
        } else {
            let may_be_partial = self.may_be_partial;
            ctx.update_checksum(
                self.check,
                ChecksumChange { addresses, ports, is_udp, may_be_partial },
            );
        }
    }
}

/// Converts two bytes to a checksum operand.
#[inline(always)]
fn checksum_word(bytes: [u8; 2]) -> u32 {
    u16::from_ne_bytes(bytes).into()
}
