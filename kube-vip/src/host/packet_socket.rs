//! A packet socket: whole Ethernet frames.

use std::io::{self, Read as _};
use std::mem::size_of;
use std::time::Duration;

use kube_vip_common::mark::AGENT_PRIORITY;
use socket2::{Domain, Protocol, SockAddr, SockAddrStorage, SockFilter, Socket, Type};

/// Takes frames out.
pub trait Wire: Send {
    /// Sends one frame, without waiting for anything.
    fn send(&mut self, interface: u32, frame: &[u8]) -> io::Result<()>;
}

/// Classic BPF (`include/uapi/linux/bpf_common.h`): passes ARP, and neighbour advertisements without extension
/// headers, as RFC 4861 senders write them.
const CLAIMS: [SockFilter; 9] = {
    const HALF: u16 = 0x28; // BPF_LD | BPF_H | BPF_ABS
    const BYTE: u16 = 0x30; // BPF_LD | BPF_B | BPF_ABS
    const IS: u16 = 0x15; // BPF_JMP | BPF_JEQ | BPF_K
    const RETURN: u16 = 0x06; // BPF_RET | BPF_K
    [
        SockFilter::new(HALF, 0, 0, 12),
        SockFilter::new(IS, 5, 0, 0x0806),
        SockFilter::new(IS, 0, 5, 0x86dd),
        SockFilter::new(BYTE, 0, 0, 20),
        SockFilter::new(IS, 0, 3, 58),
        SockFilter::new(BYTE, 0, 0, 54),
        SockFilter::new(IS, 0, 1, 136),
        SockFilter::new(RETURN, 0, 0, u32::MAX),
        SockFilter::new(RETURN, 0, 0, 0),
    ]
};

/// Sends whole Ethernet frames. One serves all interfaces: it is bound to none, so that none of
/// them going down or away puts an error on it that the others would see.
#[derive(Debug)]
pub struct PacketSocket(Socket);

impl PacketSocket {
    /// Opens it in the network namespace of the calling thread; needs `CAP_NET_RAW`.
    pub fn open() -> io::Result<Self> {
        // Protocol 0: nothing is ever received (packet(7)).
        Socket::new(Domain::PACKET, Type::RAW, None).map(Self)
    }

    /// The same for an agent that has kernel programs: they judge what it says by its lease, whenever it comes.
    pub fn open_fenced() -> io::Result<Self> {
        let socket = Self::open()?;
        // Refused without CAP_NET_ADMIN: then only its lease silences what it says late.
        let _ = socket.0.set_priority(AGENT_PRIORITY);
        Ok(socket)
    }

    /// Opens one that receives besides, whatever passes on any interface, in either direction.
    pub fn open_listening() -> io::Result<Self> {
        let everything = Protocol::from(i32::from((libc::ETH_P_ALL as u16).to_be()));
        Socket::new(Domain::PACKET, Type::RAW, Some(everything)).map(Self)
    }

    /// The same for one that sees only who says to have an address, however much passes besides.
    pub fn open_for_claims() -> io::Result<Self> {
        let socket = Self::open_listening()?;
        socket.0.attach_filter(&CLAIMS)?;
        Ok(socket)
    }

    pub(crate) fn into_socket(self) -> Socket {
        self.0
    }

    /// Waits for a frame; nothing if none comes within this time. Longer ones are cut.
    pub fn receive<'a>(
        &self,
        buffer: &'a mut [u8],
        within: Duration,
    ) -> io::Result<Option<&'a [u8]>> {
        // Zero would be for ever.
        self.0.set_read_timeout(Some(within.max(Duration::from_millis(1))))?;
        match (&self.0).read(buffer) {
            Ok(length) => Ok(Some(&buffer[..length])),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            Err(error) => Err(error),
        }
    }
}

impl Wire for PacketSocket {
    fn send(&mut self, interface: u32, frame: &[u8]) -> io::Result<()> {
        // The kernel waits neither for the queue nor for memory, and neither may the agent.
        self.0.send_to_with_flags(frame, &link_address(interface), libc::MSG_DONTWAIT).map(drop)
    }
}

fn link_address(interface: u32) -> SockAddr {
    let mut storage = SockAddrStorage::zeroed();
    // SAFETY: the storage is aligned for and larger than every sockaddr type, and sockaddr_ll is
    // made of integers, for which zeroes are values.
    let address = unsafe { storage.view_as::<libc::sockaddr_ll>() };
    address.sll_family = libc::AF_PACKET as libc::sa_family_t;
    // The frame carries its own addresses: of this one the kernel reads only the interface.
    address.sll_ifindex = interface.cast_signed();
    // SAFETY: the storage holds a sockaddr_ll of this length, its family set.
    unsafe { SockAddr::new(storage, size_of::<libc::sockaddr_ll>() as libc::socklen_t) }
}
