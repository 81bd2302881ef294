//! The three ways to ask a host's kernel for a sign of life: ping, a probe of its eBPF programs, and ARP.

use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::OptionFuture;
use kube_vip_base::cadence::RESET_AFTER;
use kube_vip_common::probe::{Kind, Message};
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::warn;

use super::echo::EchoSocket;
use super::message;
use super::solicitor::Solicitor;
use crate::linux::boot_time;
use crate::sources::links::Links;
use crate::sources::neighbours::Hops;
use crate::view::{Hop, ProbeHop};

/// An answer that takes longer than this is not taken for a heartbeat's.
const MAX_ROUND_TRIP: Duration = RESET_AFTER;

pub(super) struct Channels {
    links: watch::Receiver<Links>,
    hops: watch::Receiver<Hops>,
    /// The ICMP sockets are opened on first use.
    ping_v4: Option<EchoSocket>,
    ping_v6: Option<EchoSocket>,
    solicitor: Solicitor,
    /// A random value that hides a heartbeat's time of sending in its nonce.
    nonce_mask: u64,
}

impl Channels {
    pub(super) fn new(links: watch::Receiver<Links>, hops: watch::Receiver<Hops>) -> Self {
        // A heartbeat's nonce is its time of sending, masked with a random number so that it cannot be guessed. Hashing
        // with fresh random keys gives such a number.
        let nonce_mask = RandomState::new().hash_one(());
        Self {
            links,
            hops,
            ping_v4: None,
            ping_v6: None,
            solicitor: Solicitor::default(),
            nonce_mask,
        }
    }

    /// Opens the ICMP socket for one IP version, unless it is open already. A failure is only logged.
    pub(super) fn open_ping(&mut self, is_ipv4: bool) {
        let slot = if is_ipv4 { &mut self.ping_v4 } else { &mut self.ping_v6 };
        if slot.is_some() {
            return;
        }

        match EchoSocket::open(is_ipv4) {
            Ok(socket) => *slot = Some(socket),
            Err(error) => warn!(%error, "failed to open an ICMP socket; failover is slower"),
        }
    }

    pub(super) fn ping(&self, to: IpAddr) {
        let socket = if to.is_ipv4() { &self.ping_v4 } else { &self.ping_v6 };
        if let Some(socket) = socket {
            socket.send(to);
        }
    }

    /// Waits until [`Self::receive_ping`] may have a result. Cancel safe.
    pub(super) async fn readable(&self) {
        let v4 = self.ping_v4.as_ref().map(EchoSocket::readable);
        let v6 = self.ping_v6.as_ref().map(EchoSocket::readable);
        tokio::select! {
            Some(()) = OptionFuture::from(v4) => {}
            Some(()) = OptionFuture::from(v6) => {}
            else => std::future::pending().await,
        }
    }

    /// The sender and round-trip time of the next queued reply.
    pub(super) fn receive_ping(&self) -> Option<(IpAddr, Duration)> {
        self.ping_v6.iter().chain(&self.ping_v4).find_map(EchoSocket::receive)
    }

    /// A heartbeat for a peer's eBPF programs, which answer ahead of the host's firewall.
    ///
    /// Its nonce is the time of sending, masked with a random value so that it cannot be guessed. The answer echoes the
    /// nonce, so the round-trip time can be computed without keeping any state.
    pub(super) fn heartbeat_message(&self) -> Message {
        let sent_at = boot_time();
        // `Question` is the kind of message that the eBPF programs answer.
        message(Kind::Question, self.nonce_mask ^ sent_at)
    }

    /// The round-trip time of the heartbeat that `answer` belongs to; `None` if it belongs to no recent heartbeat.
    pub(super) fn round_trip(&self, answer: &Message) -> Option<Duration> {
        // A heartbeat's nonce is its masked time of sending. Any other nonce unmasks to an implausible time.
        let sent_at = self.nonce_mask ^ answer.nonce;
        let age = Duration::from_nanos(boot_time().wrapping_sub(sent_at));
        (age < MAX_ROUND_TRIP).then_some(age)
    }

    /// Sends an ARP request or neighbour solicitation to the host at `address`, to see whether it is alive. Returns
    /// whether it was sent, which requires the host to be on a local link with a known MAC address.
    pub(super) fn solicit(&mut self, address: IpAddr, now: Instant) -> bool {
        let Some(&Hop::Neighbour { mac, interface }) = self.hops.borrow().get(&address) else {
            return false;
        };
        let links = self.links.borrow();
        let link = links.values().find(|link| link.index == interface);
        link.is_some_and(|link| self.solicitor.solicit(link, address, mac, now))
    }

    /// Returns the interface and the MAC addresses for an Ethernet frame to `address`, directly or through its router.
    /// Returns `None` if the next hop is unresolved, or its link is not Ethernet.
    pub(super) fn next_hop(&self, address: IpAddr) -> Option<ProbeHop> {
        let (Hop::Neighbour { mac, interface } | Hop::Routed { mac: Some(mac), interface, .. }) =
            *self.hops.borrow().get(&address)?
        else {
            return None;
        };

        let links = self.links.borrow();
        let link = links.values().find(|link| link.index == interface && !link.lacks_ethernet)?;
        Some(ProbeHop { interface, source: link.mac, destination: mac })
    }

    /// Reads the queued ARP replies and neighbour advertisements, and returns the addresses that have answered from
    /// their known MAC address. Also expires the requests that no longer count towards the rate limit.
    pub(super) fn take_arp_replies(&mut self, now: Instant) -> Vec<IpAddr> {
        let mut confirmed = Vec::new();
        while let Some((address, sender)) = self.solicitor.receive() {
            let known_mac = match self.hops.borrow().get(&address) {
                Some(Hop::Neighbour { mac, .. }) => Some(*mac),
                _ => None,
            };
            if known_mac == Some(sender) {
                confirmed.push(address);
            }
        }
        self.solicitor.expire(now);
        confirmed
    }
}
