//! Asks a silent neighbour by unicast ARP or neighbour discovery.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;
use tracing::debug;

use crate::linux::{AsyncPacketSocket, PacketSocket, frames};
use crate::view::{Link, Mac};

/// Switches with ARP inspection shut a port at about 15 frames a second.
const MAX_FRAMES: usize = 5;
const WINDOW: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Solicitor {
    /// Open only during a suspicion, because its filter runs on every frame of the host.
    socket: Option<AsyncPacketSocket>,
    /// When the frames of the last second were sent.
    sent: VecDeque<Instant>,
}

impl Solicitor {
    /// Sends a unicast ARP request or neighbour solicitation for `address` to the host with this `mac`. Returns whether
    /// it was sent, which a rate limit may prevent.
    pub(super) fn solicit(&mut self, link: &Link, address: IpAddr, mac: Mac, now: Instant) -> bool {
        // `sent` has only the requests of the last second, because `expire` removes older ones.
        if self.sent.len() >= MAX_FRAMES {
            return false;
        }
        self.sent.push_back(now);

        if self.socket.is_none() {
            // This socket also receives the answers: it passes only ARP and neighbour discovery.
            let socket = PacketSocket::open_for_claims().and_then(AsyncPacketSocket::new);
            self.socket =
                socket.inspect_err(|error| debug!(%error, "failed to listen for ARP")).ok();
        }

        let frame = unicast_request(link, address, mac);
        self.socket.as_ref().is_some_and(|socket| socket.send(link.index, &frame).is_ok())
    }

    /// The address and MAC address of the next neighbour that was heard.
    pub(super) fn receive(&self) -> Option<(IpAddr, Mac)> {
        let mut frame = [0; 128];
        loop {
            let (_, length) = self.socket.as_ref()?.try_receive(&mut frame).ok()?;
            if let Some(answer) = frames::answer(&frame[..length]) {
                return Some(answer);
            }
        }
    }

    /// Forgets the requests that no longer count towards the rate limit. Closes the socket once none is left, because
    /// its filter runs on every frame that the host receives.
    pub(super) fn expire(&mut self, now: Instant) {
        self.sent.retain(|time| now < *time + WINDOW);
        if let Some(socket) = self.socket.take_if(|_| self.sent.is_empty()) {
            // Closing a packet socket blocks for an RCU grace period.
            tokio::task::spawn_blocking(|| drop(socket));
        }
    }
}

/// Builds the Ethernet frame of an ARP request or neighbour solicitation for `address` that goes only to `destination`.
fn unicast_request(link: &Link, address: IpAddr, Mac(destination): Mac) -> Vec<u8> {
    let own_subnet = link.addresses.iter().find(|network| network.contains(&address));
    let mut frame = frames::request(link.mac, own_subnet.map(ipnet::IpNet::addr), address);
    // An Ethernet frame begins with its destination.
    frame[..destination.len()].copy_from_slice(&destination);
    frame
}
