//! The UDP sockets for peer probes and notices: one per address family, bound to this host's address and peer port.

use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use kube_vip_common::probe::Message;
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Protocol, SockAddr, SockRef, Socket, Type};
use tokio::net::UdpSocket;
use tracing::{debug, warn};

use super::inbox::{Inbox, LENGTH, Received};
use super::payload::Payload;

/// Probes to dead hosts wait for address resolution, and must leave room for the others.
pub(super) const SEND_BUFFER: usize = 4 << 20;

#[derive(Default)]
pub(super) struct Sockets {
    pub(super) inbox: Inbox,
    local_addresses: Vec<SocketAddr>,
    open: Vec<(SocketAddr, Arc<UdpSocket>)>,
    /// Addresses that failed to bind, so that each failure is logged only once.
    failed: Vec<SocketAddr>,
}

impl Sockets {
    /// Opens and closes sockets to match the local addresses in `from`.
    pub(super) fn bind(&mut self, from: &[IpAddr], port: u16) {
        self.local_addresses = from.iter().map(|address| SocketAddr::new(*address, port)).collect();
        let wanted = &self.local_addresses;
        self.open.retain(|(address, _)| wanted.contains(address));
        self.failed.retain(|address| wanted.contains(address));
        self.bind_missing();
    }

    /// Opens a socket for each local address that has none yet. A failure is logged once, and retried at the next call.
    pub(super) fn bind_missing(&mut self) {
        for address in &self.local_addresses {
            if self.open.iter().any(|(open, _)| open == address) {
                continue;
            }
            match open(*address) {
                Ok(socket) => {
                    self.failed.retain(|failed| failed != address);
                    self.open.push((*address, Arc::new(socket)));
                    self.inbox.set_sockets(self.open.iter().map(|(_, socket)| socket));
                }
                Err(error) if !self.failed.contains(address) => {
                    warn!(%address, %error, "failed to bind the peer probe socket; retrying");
                    self.failed.push(*address);
                }
                Err(_) => {}
            }
        }
    }

    /// The local address and port from which to send to `peer`: the one that has the same IP version.
    pub(super) fn source_for(&self, peer: IpAddr) -> Option<SocketAddr> {
        self.local_addresses.iter().copied().find(|address| address.is_ipv4() == peer.is_ipv4())
    }

    /// Sends a message, padded to an IP packet of `size` bytes if given.
    pub(super) fn send(&self, to: SocketAddr, message: &Message, size: Option<u16>) {
        let mut bytes = message.words().concat();
        if let Some(size) = size {
            let ip_header = if to.is_ipv4() { 20 } else { 40 };
            let udp_header = 8;
            let padded_length = usize::from(size).saturating_sub(ip_header + udp_header);
            bytes.resize(padded_length.max(LENGTH), 0);
        }
        self.send_bytes(to, &bytes);
    }

    pub(super) fn send_notice(&self, to: SocketAddr, notice: &Message, payload: Payload) {
        let mut bytes = notice.words().concat();
        bytes.extend(payload.encode());
        self.send_bytes(to, &bytes);
    }

    fn send_bytes(&self, to: SocketAddr, bytes: &[u8]) {
        let found = self.open.iter().find(|(from, _)| from.is_ipv4() == to.is_ipv4());
        let Some((_, socket)) = found else { return };
        // A send error shows up as an unanswered probe.
        if let Err(error) = SockRef::from(socket).send_to(bytes, &to.into()) {
            debug!(%to, %error, "failed to send a peer probe");
        }
    }

    /// Receives the next valid message.
    pub(super) async fn receive(&self) -> Received {
        poll_fn(|context| self.inbox.poll(context)).await
    }
}

fn open(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.bind(&SockAddr::from(address))?;
    socket.set_nonblocking(true)?;
    // Probes to dead hosts wait in the send buffer for address resolution, and must leave room for the others.
    let _ = setsockopt(&socket, sockopt::SndBufForce, &SEND_BUFFER);
    UdpSocket::from_std(socket.into())
}
