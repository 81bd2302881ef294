//! Sends the probes of all channels, and reads their answers.

use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::warn;

use super::echo::EchoSocket;
use super::question::QuestionSocket;
use super::solicitor::Solicitor;
use super::target::Channel;
use crate::sources::links::Links;
use crate::sources::neighbours::Hops;
use crate::view::{Hop, Targets};

pub(crate) struct Sockets {
    links: watch::Receiver<Links>,
    hops: watch::Receiver<Hops>,
    peers: watch::Receiver<Targets>,
    /// For IPv6 and IPv4, opened on first use.
    pings: [Option<EchoSocket>; 2],
    questions: [Option<QuestionSocket>; 2],
    solicitor: Solicitor,
}

impl Sockets {
    pub(crate) fn new(
        links: watch::Receiver<Links>,
        hops: watch::Receiver<Hops>,
        peers: watch::Receiver<Targets>,
    ) -> Self {
        Self {
            links,
            hops,
            peers,
            pings: [None, None],
            questions: [None, None],
            solicitor: Solicitor::default(),
        }
    }

    pub(super) fn open_ping(&mut self, v4: bool) {
        let socket = &mut self.pings[usize::from(v4)];
        if socket.is_none() {
            let log =
                |error: &_| warn!(%error, "failed to open an ICMP socket; failover is slower");
            *socket = EchoSocket::open(v4).inspect_err(log).ok();
        }
    }

    pub(super) fn send(&mut self, channel: Channel, to: IpAddr) {
        if channel == Channel::DataPlane {
            self.send_question(to);
        } else if let Some(socket) = &self.pings[usize::from(to.is_ipv4())] {
            socket.send(to);
        }
    }

    fn send_question(&mut self, to: IpAddr) {
        let targets = self.peers.borrow();
        let Some(peer) = targets.peers.get(&to) else { return };
        let Some(&source) = targets.from.iter().find(|own| own.is_ipv4() == to.is_ipv4()) else {
            return;
        };

        let socket = &mut self.questions[usize::from(to.is_ipv4())];
        if socket.as_ref().is_none_or(|socket| socket.source != source) {
            // The peer probes log why this address cannot be bound.
            *socket = QuestionSocket::open(source).ok();
        }
        if let Some(socket) = socket {
            socket.send((to, peer.port).into());
        }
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

    /// Waits until [`Self::receive`] may have a result. Cancel safe.
    pub(super) async fn readable(&self) {
        let [ping6, ping4] = self.pings.each_ref().map(|it| it.as_ref().map(EchoSocket::readable));
        let [answer6, answer4] =
            self.questions.each_ref().map(|it| it.as_ref().map(QuestionSocket::readable));
        tokio::select! {
            Some(()) = OptionFuture::from(ping4) => {}
            Some(()) = OptionFuture::from(ping6) => {}
            Some(()) = OptionFuture::from(answer4) => {}
            Some(()) = OptionFuture::from(answer6) => {}
            else => std::future::pending().await,
        }
    }

    /// The sender, channel and round-trip time of the next queued answer.
    pub(super) fn receive(&self) -> Option<(IpAddr, Channel, Duration)> {
        if let Some((from, round_trip)) = self.pings.iter().flatten().find_map(EchoSocket::receive)
        {
            return Some((from, Channel::Ping, round_trip));
        }
        let (from, round_trip) =
            self.questions.iter().flatten().find_map(QuestionSocket::receive)?;
        Some((from, Channel::DataPlane, round_trip))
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
