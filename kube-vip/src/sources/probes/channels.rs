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

pub(super) struct Channels {
    links: watch::Receiver<Links>,
    hops: watch::Receiver<Hops>,
    /// For IPv6 and IPv4, opened on first use.
    pings: [Option<EchoSocket>; 2],
    solicitor: Solicitor,
    /// Hides a question's time of sending in its nonce.
    token: u64,
}

impl Channels {
    pub(super) fn new(links: watch::Receiver<Links>, hops: watch::Receiver<Hops>) -> Self {
        let token = RandomState::new().hash_one(());
        Self { links, hops, pings: [None, None], solicitor: Solicitor::default(), token }
    }

    pub(super) fn open_ping(&mut self, is_ipv4: bool) {
        let slot = &mut self.pings[usize::from(is_ipv4)];
        if slot.is_some() {
            return;
        }

        match EchoSocket::open(is_ipv4) {
            Ok(socket) => *slot = Some(socket),
            Err(error) => warn!(%error, "failed to open an ICMP socket; failover is slower"),
        }
    }

    pub(super) fn ping(&self, to: IpAddr) {
        if let Some(socket) = &self.pings[usize::from(to.is_ipv4())] {
            socket.send(to);
        }
    }

    /// Waits until [`Self::receive_ping`] may have a result. Cancel safe.
    pub(super) async fn readable(&self) {
        let [v6, v4] = self.pings.each_ref().map(|ping| ping.as_ref().map(EchoSocket::readable));
        tokio::select! {
            Some(()) = OptionFuture::from(v4) => {}
            Some(()) = OptionFuture::from(v6) => {}
            else => std::future::pending().await,
        }
    }

    /// The sender and round-trip time of the next queued reply.
    pub(super) fn receive_ping(&self) -> Option<(IpAddr, Duration)> {
        self.pings.iter().flatten().find_map(EchoSocket::receive)
    }

    /// A heartbeat for the eBPF programs, which answer ahead of the host's firewall.
    pub(super) fn question(&self) -> Message {
        message(Kind::Question, self.token ^ boot_time())
    }

    /// `None` if the answer belongs to no recent [question](Self::question).
    pub(super) fn round_trip(&self, answer: &Message) -> Option<Duration> {
        let age = Duration::from_nanos(boot_time().wrapping_sub(self.token ^ answer.nonce));
        (age < RESET_AFTER).then_some(age)
    }

    /// Returns whether the host is a neighbour, and was asked.
    pub(super) fn solicit(&mut self, address: IpAddr, now: Instant) -> bool {
        let Some(&Hop::Neighbour { mac, interface }) = self.hops.borrow().get(&address) else {
            return false;
        };
        let links = self.links.borrow();
        let link = links.values().find(|link| link.index == interface);
        link.is_some_and(|link| self.solicitor.ask(link, address, mac, now))
    }

    /// The addresses of a frame to a host, or to its router.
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

    /// The neighbours that have answered from their known MAC address.
    pub(super) fn take_confirmed(&mut self, now: Instant) -> Vec<IpAddr> {
        let mut confirmed = Vec::new();
        while let Some((address, sender)) = self.solicitor.receive() {
            if matches!(self.hops.borrow().get(&address), Some(Hop::Neighbour { mac, .. }) if *mac == sender)
            {
                confirmed.push(address);
            }
        }
        self.solicitor.expire(now);
        confirmed
    }
}
