//! Asks a link by ARP or neighbour discovery who has an address. Blocks.

use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use super::{PacketSocket, Wire as _, frames};
use crate::view::Mac;

pub(crate) struct Prober(PacketSocket);

/// A frame in which `mac` claims `address`. It may be one of this host's own.
pub(crate) struct Reply {
    pub(crate) address: IpAddr,
    pub(crate) mac: Mac,
    pub(crate) destination: Mac,
}

impl Prober {
    pub(crate) fn open() -> io::Result<Self> {
        PacketSocket::open_for_claims().map(Self)
    }

    pub(crate) fn send(&mut self, interface: u32, source: Mac, address: IpAddr) -> io::Result<()> {
        self.0.send(interface, &frames::probe(source, address))
    }

    /// Listens on all interfaces for `time`, and calls `each` for every ARP frame or neighbour advertisement, with the
    /// IP and MAC address that it claims. Blocks the thread.
    pub(crate) fn listen(&self, time: Duration, mut each: impl FnMut(Reply)) -> io::Result<()> {
        let end = Instant::now() + time;
        let mut buffer = [0; 128];
        while let Some(left) = end.checked_duration_since(Instant::now()) {
            if let Some(frame) = self.0.receive(&mut buffer, left)?
                && let Some((address, mac)) = frames::claim(frame)
                // An Ethernet frame begins with its destination MAC address.
                && let Some(destination) = frame.first_chunk()
            {
                each(Reply { address, mac, destination: Mac(*destination) });
            }
        }
        Ok(())
    }
}
