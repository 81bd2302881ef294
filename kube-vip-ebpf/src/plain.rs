//! The headers that the fast paths handle: TCP or UDP without tags, options, extensions or fragmentation.

use network_types::eth::EthHdr;
use network_types::tcp::TcpHdr;

use crate::family::{Family, Ports, protocol};
use crate::frame::HeaderPair;

/// All fields have fixed offsets, so one bounds check and one register serve them all. For UDP, only the first eight
/// bytes of the transport header are meaningful.
pub(crate) type Headers<F> = HeaderPair<EthHdr, HeaderPair<<F as Family>::Header, Transport>>;

pub(crate) type Transport = [u8; size_of::<TcpHdr>()];

/// Offsets of the checksum in TCP (RFC 9293 §3.1) and UDP (RFC 768) headers.
pub(crate) const TCP_CHECKSUM: usize = 16;
pub(crate) const UDP_CHECKSUM: usize = 6;

/// TCP's control bits and their offset (RFC 9293 §3.1).
pub(crate) const FLAGS: usize = 13;
pub(crate) const FIN: u8 = 1;
pub(crate) const SYN: u8 = 2;
pub(crate) const RST: u8 = 4;
pub(crate) const ACK: u8 = 16;

/// Whether the fast path can handle this packet: it is TCP or UDP without IP options, extension headers or
/// fragmentation. TCP is hinted to be the likely case.
#[inline(always)]
pub(crate) fn is_plain<F: Family>(ip: &F::Header) -> bool {
    match F::protocol_if_no_options(ip) {
        Some(protocol::TCP) => true,
        other => {
            core::hint::cold_path();
            other == Some(protocol::UDP)
        }
    }
}

#[inline(always)]
pub(crate) fn is_udp<F: Family>(ip: &F::Header) -> bool {
    F::protocol(ip) == protocol::UDP
}

/// Reads the ports from the start of a TCP or UDP header, and the protocol from the IP header.
#[inline(always)]
pub(crate) fn ports<F: Family>(ip: &F::Header, transport: &Transport) -> Ports {
    let (words, _) = transport.as_chunks();
    Ports {
        source: u16::from_be_bytes(words[0]),
        destination: u16::from_be_bytes(words[1]),
        protocol: F::protocol(ip),
    }
}

/// Returns `None`, which leaves a packet to the general path, and tells LLVM that this is rare.
///
/// LLVM would otherwise assume that each check of the fast path fails half the time. It would then take the code after
/// several checks to be cold, and keep none of its values in registers.
#[inline(always)]
pub(crate) fn decline<T>() -> Option<T> {
    core::hint::cold_path();
    None
}

/// Like `?`, with [`decline`].
macro_rules! or_decline {
    ($option:expr) => {
        match $option {
            Some(value) => value,
            None => return $crate::plain::decline(),
        }
    };
}
pub(crate) use or_decline;
