//! Raw sockets for one group's advertisements.

use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::num::NonZeroU32;
use std::os::fd::AsRawFd as _;

use kube_vip_vrrp::{Advertisement, PROTOCOL};
use nix::sys::socket::{
    ControlMessageOwned, MsgFlags, SockaddrIn6, recv, recvmsg, setsockopt, sockopt,
};
use serde::{Deserialize, Serialize};
use socket2::{Domain, InterfaceIndexOrAddress, SockAddr, Socket, Type};
use tokio::io::unix::AsyncFd;

use crate::linux::poll::poll;

/// Proves that a packet has crossed no router (RFC 9568 §5.1.1.3).
const TTL: u8 = 255;

/// DSCP CS6, network control (RFC 4594 §3.2).
const TRAFFIC_CLASS: u32 = 0xc0;

/// Fits 255 IPv6 addresses.
const MAX_PACKET: usize = 4096;

// Offsets in the IPv4 header.
const TTL_OFFSET: usize = 8;
const SOURCE_OFFSET: usize = 12;
const DESTINATION_OFFSET: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Endpoint {
    pub(super) interface: u32,
    pub(super) source: IpAddr,
    /// The multicast address.
    pub(super) group: IpAddr,
}

pub(super) struct Packet {
    pub(super) source: IpAddr,
    pub(super) destination: IpAddr,
    pub(super) is_on_link: bool,
    pub(super) payload: Vec<u8>,
}

pub(super) struct Sockets {
    pub(super) endpoint: Endpoint,
    /// Bound to the source address, so it would miss multicast.
    sender: Socket,
    receiver: AsyncFd<Socket>,
}

impl Endpoint {
    /// Opens a non-blocking raw socket for VRRP, bound to the interface.
    fn socket(self) -> io::Result<Socket> {
        let domain = if self.source.is_ipv4() { Domain::IPV4 } else { Domain::IPV6 };
        let socket =
            Socket::new(domain, Type::RAW.nonblocking(), Some(i32::from(PROTOCOL).into()))?;
        // `SO_BINDTOIFINDEX`, which serves both IP versions.
        socket.bind_device_by_index_v4(NonZeroU32::new(self.interface))?;
        Ok(socket)
    }

    /// Converts `address` to a socket address. An IPv6 one gets the interface as its scope, which link-local addresses
    /// need.
    fn scoped(self, address: IpAddr) -> SockAddr {
        match address {
            IpAddr::V4(_) => SocketAddr::new(address, 0).into(),
            IpAddr::V6(v6) => SocketAddrV6::new(v6, 0, 0, self.interface).into(),
        }
    }
}

impl Sockets {
    /// Opens a sending and a receiving socket for advertisements at `endpoint`, and joins the multicast group. Two are
    /// needed, because a socket that is bound to the source address would miss multicast.
    pub(super) fn open(endpoint: Endpoint) -> io::Result<Self> {
        let sender = endpoint.socket()?;
        let receiver = endpoint.socket()?;
        sender.bind(&endpoint.scoped(endpoint.source))?;
        // The sender is never read, so it gets the smallest possible receive buffer.
        sender.set_recv_buffer_size(0)?;

        match endpoint.group {
            IpAddr::V4(group) => {
                sender.set_ttl_v4(TTL.into())?;
                sender.set_multicast_ttl_v4(TTL.into())?;
                sender.set_tos_v4(TRAFFIC_CLASS)?;
                receiver.join_multicast_v4_n(
                    &group,
                    &InterfaceIndexOrAddress::Index(endpoint.interface),
                )?;
            }
            IpAddr::V6(group) => {
                sender.set_unicast_hops_v6(TTL.into())?;
                sender.set_multicast_hops_v6(TTL.into())?;
                sender.set_tclass_v6(TRAFFIC_CLASS)?;
                receiver.join_multicast_v6(&group, endpoint.interface)?;
                setsockopt(&receiver, sockopt::Ipv6RecvHopLimit, &true)?;
                setsockopt(&receiver, sockopt::Ipv6RecvPacketInfo, &true)?;
            }
        }

        Ok(Self { endpoint, sender, receiver: poll(receiver)? })
    }

    /// Sends `advertisement` to each of the `peers` except this host, or by multicast if there are none. Fails only if
    /// every send does.
    pub(super) fn send(&self, advertisement: &Advertisement, peers: &[IpAddr]) -> io::Result<()> {
        let multicast = [self.endpoint.group];
        let destinations = if peers.is_empty() { &multicast } else { peers };

        let mut has_sent = false;
        let mut last_result = Ok(());
        for &destination in destinations {
            if destination != self.endpoint.source {
                last_result = self.send_to(advertisement, destination);
                has_sent |= last_result.is_ok();
            }
        }
        if has_sent { Ok(()) } else { last_result }
    }

    fn send_to(&self, advertisement: &Advertisement, destination: IpAddr) -> io::Result<()> {
        let packet = advertisement.encode(self.endpoint.source, destination);
        let Err(error) = self.sender.send_to(&packet, &self.endpoint.scoped(destination)) else {
            return Ok(());
        };

        match error.raw_os_error() {
            // A full queue is packet loss, which the protocol tolerates.
            Some(libc::EAGAIN | libc::ENOBUFS) => Ok(()),
            _ => Err(error),
        }
    }

    /// Waits for a packet to arrive. The caller must then empty the queue.
    pub(super) async fn readable(&self) {
        if let Ok(mut guard) = self.receiver.readable().await {
            guard.clear_ready();
        }
    }

    /// Reads the next queued packet, if any. It asks the socket directly, because Tokio's cached readiness can be out
    /// of date after this process has not run for a while.
    pub(super) fn receive(&self) -> Option<Packet> {
        let mut buffer = [0; MAX_PACKET];
        if self.endpoint.source.is_ipv4() {
            self.receive_v4(&mut buffer)
        } else {
            self.receive_v6(&mut buffer)
        }
    }

    /// Reads one IPv4 packet. Raw IPv4 sockets deliver the header, which the kernel has validated (raw(7)).
    fn receive_v4(&self, buffer: &mut [u8; MAX_PACKET]) -> Option<Packet> {
        let length = recv(self.receiver.as_raw_fd(), buffer, MsgFlags::empty()).ok()?;

        // The low four bits of the first byte are the header's length in 32-bit words.
        let header_length = usize::from(buffer[0] & 0xf) * 4;
        let source: [u8; 4] = *buffer[SOURCE_OFFSET..].first_chunk()?;
        let destination: [u8; 4] = *buffer[DESTINATION_OFFSET..].first_chunk()?;
        Some(Packet {
            source: source.into(),
            destination: destination.into(),
            is_on_link: buffer[TTL_OFFSET] == TTL,
            payload: buffer.get(header_length..length)?.to_vec(),
        })
    }

    /// Reads one IPv6 packet. Raw IPv6 sockets deliver no header, so the destination and the hop limit come from
    /// control messages. An undiminished hop limit shows that the packet has crossed no router.
    fn receive_v6(&self, buffer: &mut [u8; MAX_PACKET]) -> Option<Packet> {
        let mut control = nix::cmsg_space!(libc::in6_pktinfo, libc::c_int);
        let mut parts = [IoSliceMut::new(buffer)];
        let message = recvmsg::<SockaddrIn6>(
            self.receiver.as_raw_fd(),
            &mut parts,
            Some(&mut control),
            MsgFlags::empty(),
        )
        .ok()?;

        let mut destination = None;
        let mut is_on_link = false;
        for control in message.cmsgs().ok()? {
            match control {
                ControlMessageOwned::Ipv6PacketInfo(info) => {
                    destination = Some(info.ipi6_addr.s6_addr.into());
                }
                ControlMessageOwned::Ipv6HopLimit(limit) => is_on_link = limit == i32::from(TTL),
                _ => {}
            }
        }

        let source = message.address?.ip().into();
        let length = message.bytes;
        Some(Packet {
            source,
            destination: destination?,
            is_on_link,
            payload: buffer.get(..length)?.to_vec(),
        })
    }
}
