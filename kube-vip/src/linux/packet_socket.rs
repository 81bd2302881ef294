//! Sends and receives raw Ethernet frames through an `AF_PACKET` socket.

use std::io::{self, Read as _};
use std::mem::size_of;
use std::os::fd::AsRawFd as _;
use std::time::Duration;

use kube_vip_common::mark::AGENT_PRIORITY;
use nix::sys::socket::{LinkAddr, recvfrom, setsockopt, sockopt::RcvBufForce};
use socket2::{Domain, Protocol, SockAddr, SockAddrStorage, SockFilter, Socket, Type};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::poll::poll as register_with_runtime;

/// A sink for Ethernet frames.
pub(crate) trait Wire: Send {
    /// Sends one frame without blocking.
    fn send(&mut self, interface: u32, frame: &[u8]) -> io::Result<()>;
}

/// Classic BPF (`include/uapi/linux/bpf_common.h`): passes ARP, and neighbour discovery without extension
/// headers, as RFC 4861 senders write them.
const ARP_AND_ND_FILTER: [SockFilter; 10] = {
    const HALF: u16 = 0x28; // BPF_LD | BPF_H | BPF_ABS
    const BYTE: u16 = 0x30; // BPF_LD | BPF_B | BPF_ABS
    const IS: u16 = 0x15; // BPF_JMP | BPF_JEQ | BPF_K
    const RETURN: u16 = 0x06; // BPF_RET | BPF_K
    [
        SockFilter::new(HALF, 0, 0, 12),
        SockFilter::new(IS, 6, 0, 0x0806),
        SockFilter::new(IS, 0, 6, 0x86dd),
        SockFilter::new(BYTE, 0, 0, 20),
        SockFilter::new(IS, 0, 4, 58),
        SockFilter::new(BYTE, 0, 0, 54),
        SockFilter::new(IS, 1, 0, 135),
        SockFilter::new(IS, 0, 1, 136),
        SockFilter::new(RETURN, 0, 0, u32::MAX),
        SockFilter::new(RETURN, 0, 0, 0),
    ]
};

/// A raw socket for all interfaces. It is unbound, so that one interface going down causes no error for the others.
#[derive(Debug)]
pub(crate) struct PacketSocket(Socket);

impl PacketSocket {
    /// Opens it in the network namespace of the calling thread; needs `CAP_NET_RAW`.
    pub(crate) fn open() -> io::Result<Self> {
        // Protocol 0: nothing is ever received (packet(7)).
        Socket::new(Domain::PACKET, Type::RAW, None).map(Self)
    }

    /// Opens a socket whose frames carry a priority by which kube-vip's eBPF programs recognise them as the agent's.
    ///
    /// The programs drop the agent's ARP and NDP announcements for any VIP whose lease has expired, so that a stalled
    /// agent cannot claim it. Without the priority, they could take the frames for those of another load balancer that
    /// has taken over the host, and let them through.
    pub(crate) fn open_fenced() -> io::Result<Self> {
        let socket = Self::open()?;
        // This fails without `CAP_NET_ADMIN`. The frames are then treated like those of any other process.
        let _ = socket.0.set_priority(AGENT_PRIORITY);
        Ok(socket)
    }

    /// Opens a socket that also receives all frames on all interfaces, in both directions.
    pub(crate) fn open_listening() -> io::Result<Self> {
        let everything = Protocol::from(i32::from((libc::ETH_P_ALL as u16).to_be()));
        Socket::new(Domain::PACKET, Type::RAW, Some(everything)).map(Self)
    }

    /// Opens a socket that receives only the frames with which a host can claim an address: ARP, and neighbour
    /// solicitations and advertisements.
    pub(crate) fn open_for_claims() -> io::Result<Self> {
        let socket = Self::open_listening()?;
        socket.0.attach_filter(&ARP_AND_ND_FILTER)?;
        Ok(socket)
    }

    /// Opens a socket that receives the incoming frames of one EtherType.
    pub(crate) fn open_for(ethertype: u16) -> io::Result<Self> {
        let protocol = Protocol::from(i32::from(ethertype.to_be()));
        Socket::new(Domain::PACKET, Type::RAW, Some(protocol)).map(Self)
    }

    /// Lets about this many small frames queue up; needs `CAP_NET_ADMIN`.
    pub(crate) fn reserve(&self, frames: usize) -> io::Result<()> {
        const BYTES_PER_FRAME: usize = 1024;
        let bytes = self.0.recv_buffer_size()?.max(frames * BYTES_PER_FRAME);
        Ok(setsockopt(&self.0, RcvBufForce, &bytes)?)
    }

    pub(crate) fn into_socket(self) -> Socket {
        self.0
    }

    /// Receives a frame, truncated to the buffer; `None` on timeout.
    pub(crate) fn receive<'a>(
        &self,
        buffer: &'a mut [u8],
        within: Duration,
    ) -> io::Result<Option<&'a [u8]>> {
        // A zero timeout would block forever.
        self.0.set_read_timeout(Some(within.max(Duration::from_millis(1))))?;
        match (&self.0).read(buffer) {
            Ok(length) => Ok(Some(&buffer[..length])),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            // With a timeout, `SA_RESTART` does not apply (signal(7)).
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {
                self.receive(buffer, within)
            }
            Err(error) => Err(error),
        }
    }
}

/// A [`PacketSocket`] that is registered with the runtime.
pub(crate) struct AsyncPacketSocket(AsyncFd<Socket>);

impl AsyncPacketSocket {
    pub(crate) fn new(socket: PacketSocket) -> io::Result<Self> {
        socket.0.set_nonblocking(true)?;
        register_with_runtime(socket.0).map(Self)
    }

    /// Sends one frame without blocking.
    pub(crate) fn send(&self, interface: u32, frame: &[u8]) -> io::Result<()> {
        self.0.get_ref().send_to(frame, &link_address(interface)).map(drop)
    }

    /// Waits for an incoming frame, and returns its interface and length. Cancel safe.
    pub(crate) async fn receive(&self, buffer: &mut [u8]) -> io::Result<(u32, usize)> {
        self.0.async_io(Interest::READABLE, |_| self.try_receive(buffer)).await
    }

    /// Reads an incoming frame without waiting, and returns its interface index and length. Frames that this host has
    /// sent are skipped. Fails with `WouldBlock` if none is queued.
    pub(crate) fn try_receive(&self, buffer: &mut [u8]) -> io::Result<(u32, usize)> {
        loop {
            let (length, from) = recvfrom::<LinkAddr>(self.0.as_raw_fd(), buffer)?;
            if let Some(from) = from
                && from.pkttype() != libc::PACKET_OUTGOING
            {
                return Ok((from.ifindex() as u32, length.min(buffer.len())));
            }
        }
    }
}

impl Wire for PacketSocket {
    fn send(&mut self, interface: u32, frame: &[u8]) -> io::Result<()> {
        // The agent must not block on a full queue or on memory.
        self.0.send_to_with_flags(frame, &link_address(interface), libc::MSG_DONTWAIT).map(drop)
    }
}

fn link_address(interface: u32) -> SockAddr {
    let mut storage = SockAddrStorage::zeroed();
    // SAFETY: the storage is aligned for and larger than every sockaddr type, and sockaddr_ll is
    // made of integers, for which zeroes are values.
    let address = unsafe { storage.view_as::<libc::sockaddr_ll>() };
    address.sll_family = libc::AF_PACKET as libc::sa_family_t;
    // The frame includes its MAC addresses, so the kernel needs only the ifindex.
    address.sll_ifindex = interface.cast_signed();
    // SAFETY: the storage holds a sockaddr_ll of this length, its family set.
    unsafe { SockAddr::new(storage, size_of::<libc::sockaddr_ll>() as libc::socklen_t) }
}
