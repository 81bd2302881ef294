//! Receives the frames that DHCP clients need. A packet socket works without an address or port 68.

use std::io;
use std::net::IpAddr;
use std::os::fd::AsRawFd as _;

use nix::sys::socket::{LinkAddr, recvfrom};
use socket2::{SockFilter, Socket};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::linux::poll::poll;
use crate::linux::{PacketSocket, frames};
use crate::view::Mac;

/// Classic BPF: ARP, UDP to port 68 or 546, and neighbour solicitations and advertisements.
const FILTER: [SockFilter; 19] = {
    const fn load(size: u32, offset: u32) -> SockFilter {
        SockFilter::new((libc::BPF_LD | libc::BPF_ABS | size) as u16, 0, 0, offset)
    }
    /// Skips `then` instructions if the value is equal, else `otherwise`.
    const fn branch(value: u32, then: u8, otherwise: u8) -> SockFilter {
        SockFilter::new((libc::BPF_JMP | libc::BPF_JEQ) as u16, then, otherwise, value)
    }
    [
        load(libc::BPF_H, 12),
        branch(0x0806, 15, 0),
        branch(0x0800, 0, 5),
        load(libc::BPF_B, 23),
        branch(17, 0, 13),
        SockFilter::new((libc::BPF_LDX | libc::BPF_B | libc::BPF_MSH) as u16, 0, 0, 14),
        SockFilter::new((libc::BPF_LD | libc::BPF_H | libc::BPF_IND) as u16, 0, 0, 16),
        branch(68, 9, 10),
        branch(0x86dd, 0, 9),
        load(libc::BPF_B, 20),
        branch(17, 0, 2),
        load(libc::BPF_H, 56),
        branch(546, 4, 5),
        branch(58, 0, 4),
        load(libc::BPF_B, 54),
        branch(135, 1, 0),
        branch(136, 0, 1),
        SockFilter::new(libc::BPF_RET as u16, 0, 0, u32::MAX),
        SockFilter::new(libc::BPF_RET as u16, 0, 0, 0),
    ]
};

/// Offsets in an Ethernet frame.
const ETHERTYPE_OFFSET: usize = 12;
const IP_HEADER_OFFSET: usize = 14;
const IPV6_NEXT_HEADER_OFFSET: usize = IP_HEADER_OFFSET + 6;
const IPV6_PAYLOAD_OFFSET: usize = IP_HEADER_OFFSET + 40;
const SOLICITED_TARGET_OFFSET: usize = IPV6_PAYLOAD_OFFSET + 8;
const ARP_OPERATION_OFFSET: usize = 20;
const ARP_SENDER_OFFSET: usize = 28;
const ARP_TARGET_OFFSET: usize = 38;

/// The parts of a frame that concern a DHCP client. An ARP request is both a claim and a query.
#[derive(Debug, Default)]
pub(crate) struct Frame<'a> {
    pub(super) reply: Option<RawReply<'a>>,
    /// An address that the sender uses, and the sender's MAC address.
    pub(super) claim: Option<(IpAddr, Mac)>,
    /// The target of an ARP request or neighbour solicitation.
    pub(super) query: Option<IpAddr>,
}

/// A DHCP message that is not decoded yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct RawReply<'a> {
    pub(super) payload: &'a [u8],
    pub(super) sender: Mac,
    pub(super) ipv6: bool,
}

/// Extracts what concerns DHCP clients from an Ethernet frame: a server's reply, another host's claim to an address, or
/// an ARP or neighbour query. UDP checksums are not verified, because virtual links deliver them unfinished.
pub(crate) fn parse(frame: &[u8]) -> Option<Frame<'_>> {
    // This length covers the bytes that are indexed directly below.
    const MIN_LENGTH: usize = ARP_OPERATION_OFFSET + 2;
    if frame.len() < MIN_LENGTH {
        return None;
    }

    let ethertype = i32::from(u16::from_be_bytes(bytes_at(frame, ETHERTYPE_OFFSET)?));
    let is_ipv6 = ethertype == libc::ETH_P_IPV6;

    let mut parsed = Frame { claim: frames::claim(frame), ..Frame::default() };
    match ethertype {
        libc::ETH_P_IP => {
            // The low four bits of the first byte are the header's length in 32-bit words.
            let header_length = 4 * usize::from(frame[IP_HEADER_OFFSET] & 0xf);
            parsed.reply = udp_reply(frame, IP_HEADER_OFFSET + header_length, is_ipv6);
        }
        libc::ETH_P_IPV6 if frame[IPV6_NEXT_HEADER_OFFSET] == frames::UDP => {
            parsed.reply = udp_reply(frame, IPV6_PAYLOAD_OFFSET, is_ipv6);
        }
        libc::ETH_P_IPV6 if is_neighbour_solicitation(frame) => {
            parsed.query = Some(bytes_at::<16>(frame, SOLICITED_TARGET_OFFSET)?.into());
        }
        libc::ETH_P_ARP if is_arp_query(frame) => {
            parsed.query = Some(bytes_at::<4>(frame, ARP_TARGET_OFFSET)?.into());
        }
        _ => {}
    }
    Some(parsed)
}

/// Whether an ICMPv6 frame is a neighbour solicitation.
fn is_neighbour_solicitation(frame: &[u8]) -> bool {
    const NEIGHBOUR_SOLICITATION: u8 = 135;
    frame.get(IPV6_PAYLOAD_OFFSET) == Some(&NEIGHBOUR_SOLICITATION)
}

/// Whether an ARP frame asks for another host's address. A request for the sender's own address is an announcement
/// instead.
fn is_arp_query(frame: &[u8]) -> bool {
    const REQUEST: [u8; 2] = [0, 1];
    bytes_at(frame, ARP_OPERATION_OFFSET) == Some(REQUEST)
        && bytes_at::<4>(frame, ARP_SENDER_OFFSET) != bytes_at::<4>(frame, ARP_TARGET_OFFSET)
}

/// Extracts the payload and the sender's MAC address from an Ethernet frame whose UDP header is at `offset`.
fn udp_reply(frame: &[u8], offset: usize, ipv6: bool) -> Option<RawReply<'_>> {
    const SOURCE_MAC: usize = 6;
    const UDP_LENGTH_FIELD: usize = 4;
    const UDP_HEADER_LENGTH: usize = 8;

    let length = usize::from(u16::from_be_bytes(bytes_at(frame, offset + UDP_LENGTH_FIELD)?));
    let end = frame.len().min(offset + length);
    let payload = frame.get(offset + UDP_HEADER_LENGTH..end)?;
    let sender = Mac(bytes_at(frame, SOURCE_MAC)?);
    Some(RawReply { payload, sender, ipv6 })
}

fn bytes_at<const N: usize>(frame: &[u8], offset: usize) -> Option<[u8; N]> {
    frame.get(offset..)?.first_chunk().copied()
}

/// The filter runs for every packet of the host, so this is open only while a client awaits a reply.
pub(super) struct Listener(AsyncFd<Socket>);

impl Listener {
    /// Opens a non-blocking packet socket whose filter passes only the frames that DHCP clients need.
    pub(super) fn open() -> io::Result<Self> {
        let socket = PacketSocket::open_listening()?.into_socket();
        socket.attach_filter(&FILTER)?;
        socket.set_nonblocking(true)?;
        poll(socket).map(Self)
    }

    /// Reads the next incoming frame into `buffer`, and returns its length and interface index. Frames that this host
    /// sends are skipped. Cancel safe.
    pub(super) async fn receive(&self, buffer: &mut [u8]) -> io::Result<(usize, u32)> {
        loop {
            let read = |socket: &Socket| Ok(recvfrom::<LinkAddr>(socket.as_raw_fd(), buffer)?);
            let (length, from) = self.0.async_io(Interest::READABLE, read).await?;
            if let Some(from) = from
                && from.pkttype() != libc::PACKET_OUTGOING
            {
                return Ok((length, from.ifindex() as u32));
            }
        }
    }
}
