//! A raw socket for ICMP echo requests and replies (RFC 792, RFC 4443 §4).

use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::os::fd::AsRawFd as _;
use std::time::Duration;

use nix::sys::socket::{SockaddrStorage, recvfrom, setsockopt, sockopt};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use tokio::io::unix::AsyncFd;

use super::inbox::ip_of;
use super::sockets::SEND_BUFFER;
use crate::linux::poll::poll;
use crate::linux::{boot_time, frames};

/// Type, code, checksum, identifier and sequence number, then the token and the time of sending.
const LENGTH: usize = 24;
const CHECKSUM_BYTES: Range<usize> = 2..4;
/// ICMP message types.
const ECHO_REQUEST_V4: u8 = 8;
const ECHO_REQUEST_V6: u8 = 128;
const ECHO_REPLY_V4: u32 = 0;
const ECHO_REPLY_V6: u32 = 129;

pub(super) struct EchoSocket {
    socket: AsyncFd<Socket>,
    is_ipv4: bool,
    /// Unknown to hosts that do not see the requests. Its first bytes are also the identifier.
    token: [u8; 8],
}

impl EchoSocket {
    /// Opens a raw ICMP or ICMPv6 socket that receives only echo replies.
    pub(super) fn open(is_ipv4: bool) -> io::Result<Self> {
        let (domain, protocol) = if is_ipv4 {
            (Domain::IPV4, Protocol::ICMPV4)
        } else {
            (Domain::IPV6, Protocol::ICMPV6)
        };
        let socket = Socket::new(domain, Type::RAW.nonblocking(), Some(protocol))?;
        socket.attach_filter(&reply_filter(is_ipv4))?;
        // Pings to dead hosts wait in the send buffer for address resolution, and must leave room for the others.
        let _ = setsockopt(&socket, sockopt::SndBufForce, &SEND_BUFFER);

        // Each request carries this random token, which identifies the replies to it.
        let token = RandomState::new().hash_one(()).to_ne_bytes();
        Ok(Self { socket: poll(socket)?, is_ipv4, token })
    }

    /// Sends an ICMP echo request that carries this socket's token and the current time. A send error is ignored,
    /// because it shows up as an unanswered probe.
    pub(super) fn send(&self, to: IpAddr) {
        let [id_high, id_low, ..] = self.token;
        let kind = if self.is_ipv4 { ECHO_REQUEST_V4 } else { ECHO_REQUEST_V6 };
        // The zeros are the code, the checksum and the sequence number.
        let header = [kind, 0, 0, 0, id_high, id_low, 0, 0];
        let mut request = [header, self.token, boot_time().to_be_bytes()].concat();

        // The kernel computes the ICMPv6 checksum (RFC 3542 §3.1).
        if self.is_ipv4 {
            let checksum = frames::internet_checksum(&[&request]);
            request[CHECKSUM_BYTES].copy_from_slice(&checksum.to_ne_bytes());
        }
        let _ = self.socket.get_ref().send_to(&request, &SocketAddr::new(to, 0).into());
    }

    /// Waits until [`Self::receive`] may have a result. Cancel safe.
    pub(super) async fn readable(&self) {
        if let Ok(mut guard) = self.socket.readable().await {
            // `receive` reads the socket without tokio, which would otherwise go on reporting it as readable.
            guard.clear_ready();
        }
    }

    /// Returns the sender and round-trip time of the next queued echo reply, or `None` if the queue is empty. Replies
    /// without this socket's token are skipped.
    pub(super) fn receive(&self) -> Option<(IpAddr, Duration)> {
        let mut buffer = [0; 128];
        loop {
            let (length, from) =
                recvfrom::<SockaddrStorage>(self.socket.as_raw_fd(), &mut buffer).ok()?;

            if let Some(packet) = buffer.get(..length)
                && let Some(sent_at) = self.echoed_send_time(packet)
                && let Some(from) = from.as_ref().and_then(ip_of)
            {
                let round_trip = boot_time().saturating_sub(sent_at);
                return Some((from, Duration::from_nanos(round_trip)));
            }
        }
    }

    /// Returns the time of sending that an echo reply repeats from its request, in nanoseconds since boot. Returns
    /// `None` if the reply lacks this socket's token.
    fn echoed_send_time(&self, packet: &[u8]) -> Option<u64> {
        // An IPv4 reply comes with its IP header, so the ICMP message is taken from the end.
        let reply = packet.last_chunk::<LENGTH>()?;
        let ([_header, token, sent_at], _) = reply.as_chunks::<8>() else { return None };
        (*token == self.token).then_some(u64::from_be_bytes(*sent_at))
    }
}

/// Classic BPF that passes only echo replies. An IPv4 socket sees the IP header too (raw(7)).
fn reply_filter(is_ipv4: bool) -> [SockFilter; 5] {
    const LOAD_X_IP_HEADER_LENGTH: u16 = 0xb1; // BPF_LDX | BPF_B | BPF_MSH
    const LOAD_X_CONSTANT: u16 = 0x01; // BPF_LDX | BPF_IMM
    const LOAD_BYTE_AT_X: u16 = 0x50; // BPF_LD | BPF_B | BPF_IND
    const JUMP_IF_EQUAL: u16 = 0x15; // BPF_JMP | BPF_JEQ | BPF_K
    const RETURN: u16 = 0x06; // BPF_RET | BPF_K
    const ACCEPT: u32 = u32::MAX;
    const DROP: u32 = 0;

    let load_icmp_offset = if is_ipv4 { LOAD_X_IP_HEADER_LENGTH } else { LOAD_X_CONSTANT };
    let echo_reply = if is_ipv4 { ECHO_REPLY_V4 } else { ECHO_REPLY_V6 };

    // Each instruction has an opcode, the numbers of instructions to skip if its test holds or fails, and an operand.
    [
        SockFilter::new(load_icmp_offset, 0, 0, 0),
        // The first byte of an ICMP message is its type.
        SockFilter::new(LOAD_BYTE_AT_X, 0, 0, 0),
        SockFilter::new(JUMP_IF_EQUAL, 0, 1, echo_reply),
        SockFilter::new(RETURN, 0, 0, ACCEPT),
        SockFilter::new(RETURN, 0, 0, DROP),
    ]
}
