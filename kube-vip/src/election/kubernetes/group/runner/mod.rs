//! The task that does a group's I/O: messages, link checks and liveness.

mod peers;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use kube_vip_base::cadence::ROUND;
use kube_vip_kubernetes::lease::{CheckRequest, Group, LeaseId, LeaseName, Message, Responder};
use kube_vip_kubernetes::nodes::Nodes;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use super::directory::{Card, Rejection};
use super::link_check::{LinkChecker, Outcome, Samples, Witness};
use super::link_watch::LinkWatch;
use super::wire::{ETHERTYPE, Signer};
use super::{Connections, QUEUED_FRAMES, Shared, now};
use crate::config::{Config, Owner, Vip};
use crate::linux::{AsyncPacketSocket, beat, frames};
use crate::view::{Hop, Link, Mac};

/// The pause after a forged signature, which bounds the time that a flood can take.
const FORGERY_PAUSE: Duration = Duration::from_millis(1);

/// The pause after a review of the monitored nodes and links, as a multiple of its duration, and its limit.
const REVIEW_PAUSE_FACTOR: u32 = 10;
const MAX_REVIEW_PAUSE: Duration = Duration::from_millis(20);

/// The loser of a conflict has yielded after this long, so that only the winner announces the addresses.
const YIELD_TIME: Duration = Duration::from_millis(20);

/// A socket's whole queue is read with this many frames, unless they arrive faster. The kernel doubles the reserved room.
const BACKLOG: usize = 4 * QUEUED_FRAMES;

/// The longest claim, and the part of an ARP or neighbour discovery frame that is read.
const FRAME_LEN: usize = 1280;
const ANSWER_LEN: usize = 128;

pub(super) struct Runner {
    pub(super) shared: Arc<Shared>,
    pub(super) connections: Connections,
    pub(super) nodes: Option<watch::Receiver<Option<Nodes>>>,
    pub(super) signer: Signer,
    pub(super) link_watch: LinkWatch,
    /// The probed nodes, and when the group last asked for each.
    pub(super) monitored: BTreeMap<String, Duration>,
    pub(super) frames: AsyncPacketSocket,
    /// Claims that the eBPF programs have dropped before a packet socket could see them.
    pub(super) dropped_claims: mpsc::Receiver<(IpAddr, Mac)>,
}

impl Runner {
    pub(super) async fn run(mut self) {
        let senders =
            [IpAddr::from(Ipv6Addr::UNSPECIFIED), Ipv4Addr::UNSPECIFIED.into()].map(|any| {
                UdpSocket::bind((any, 0)).ok().filter(|socket| socket.set_nonblocking(true).is_ok())
            });
        let mut checker = LinkChecker::default();
        let (mut frame, mut answer) = ([0; FRAME_LEN], [0; ANSWER_LEN]);
        let mut next_review = Duration::ZERO;
        let mut needs_review = true;
        loop {
            let wake = self.shared.group.with(|group| group.wake()).min(checker.wake());
            let review = if needs_review { next_review } else { Duration::MAX };
            let wake = wake.min(review).min(self.link_watch.wake());
            let nodes = OptionFuture::from(self.nodes.as_mut().map(watch::Receiver::changed));
            tokio::select! {
                Ok((interface, length)) = self.frames.receive(&mut frame) => {
                    self.receive_frame(interface, &frame[..length]).await;
                }
                Some(datagram) = self.connections.datagrams.receive() => {
                    self.receive(&datagram, None).await;
                }
                Some((interface, length)) = checker.receive(&mut answer) => {
                    self.handle_link_frame(&mut checker, interface, &answer[..length]);
                }
                Some((address, mac)) = self.dropped_claims.recv() => {
                    checker.answered(address, mac, None);
                }
                Ok(()) = self.connections.liveness.changed() => self.read_liveness(),
                Some(Ok(())) = nodes => self.shared.read_nodes(self.nodes.as_ref()),
                () = self.shared.group.rescheduled() => {}
                () = sleep(wake.saturating_sub(now())) => {}
            }
            let now = now();
            let (message, requests) =
                self.shared.group.with(|it| (it.poll(now), it.take_checks(now)));
            if let Some(message) = &message {
                self.send(message, &senders);
                self.align_heartbeat();
            }
            if self.shared.group.with(|group| group.must_catch_up(now)) {
                self.catch_up().await;
            }
            self.check(&mut checker, now, requests).await;
            self.search_links(&mut checker).await;

            needs_review = now < next_review;
            if !needs_review {
                next_review = self.review();
            }
        }
    }

    /// Returns the earliest time of the next review.
    fn review(&mut self) -> Duration {
        let start = now();
        self.monitor();
        self.judge_links();
        self.report_conflicts();

        let end = now();
        end + MAX_REVIEW_PAUSE.min(end.saturating_sub(start) * REVIEW_PAUSE_FACTOR)
    }

    fn align_heartbeat(&self) {
        let start = Instant::now();
        let next_round = now() + (beat::after(start, ROUND) - start);
        self.shared.group.with(|group| group.align_heartbeat(next_round));
    }

    /// Reads all claims that have arrived, which a takeover waits for.
    async fn catch_up(&mut self) {
        let (as_of, mut frame) = (now(), [0; FRAME_LEN]);
        for _ in 0..BACKLOG {
            let Ok((interface, length)) = self.frames.try_receive(&mut frame) else { break };
            self.receive_frame(interface, &frame[..length]).await;
        }
        for datagram in self.connections.datagrams.take_backlog() {
            self.receive(&datagram, None).await;
        }
        self.shared.group.with(|group| group.caught_up(as_of));
    }

    /// Reads all answers that have arrived, so that a check overlooks none.
    fn read_answers(&mut self, checker: &mut LinkChecker) {
        let mut answer = [0; ANSWER_LEN];
        for _ in 0..BACKLOG {
            let Some((interface, length)) = checker.try_receive(&mut answer) else { break };
            self.handle_link_frame(checker, interface, &answer[..length]);
        }
        while let Ok((address, mac)) = self.dropped_claims.try_recv() {
            checker.answered(address, mac, None);
        }
    }

    fn handle_link_frame(&mut self, checker: &mut LinkChecker, interface: u32, frame: &[u8]) {
        if !self.shared.interfaces.borrow().contains(&interface) {
            return;
        }

        let witness = checker.handle_frame(interface, frame, &self.connections.links.borrow());
        if witness.is_some() {
            self.link_watch.hear_neighbour(interface);
        }
        match witness {
            Some(Witness::Gateway) => self.shared.group.with(|group| group.hear_gateway(now())),
            Some(Witness::Other) => self.shared.group.with(|group| group.hear_link(now())),
            None => {}
        }
    }

    async fn receive_frame(&mut self, interface: u32, frame: &[u8]) {
        if let Some((source, payload)) = frames::split(frame) {
            self.receive(payload, Some((interface, source))).await;
        }
    }

    async fn receive(&mut self, bytes: &[u8], link: Option<(u32, Mac)>) {
        let (now, (interface, source)) = (now(), link.unzip());
        let result =
            self.shared.directory().authenticate(now, bytes, source).map(|(node, message)| {
                self.shared.group.with(|group| group.receive(now, node, interface, &message));
                node.to_owned()
            });
        match result {
            Ok(node) => self.hear_peer(&node, interface),
            Err(Rejection::Forged) => sleep(FORGERY_PAUSE).await,
            Err(Rejection::Irrelevant) => {}
        }
    }

    /// Broadcasts on the addresses' links, where no host firewall applies, and sends UDP to each agent.
    fn send(&mut self, message: &Message, senders: &[Option<UdpSocket>; 2]) {
        let (directory, config) = (self.shared.directory(), self.shared.config.borrow());
        if directory.agents.is_empty() {
            return;
        }
        let to = directory.agents.values().filter_map(|agent| {
            Some(SocketAddr::new(address(&agent.card, &config)?, agent.card.port))
        });
        let (to, links): (Vec<_>, _) = (to.collect(), self.links());
        drop((directory, config));
        let macs = links.iter().map(|link| link.mac).collect();
        // Errors show up as silence.
        for datagram in self.signer.encode(message, &macs) {
            for link in &links {
                let _ = self
                    .frames
                    .send(link.index, &frames::broadcast(link.mac, ETHERTYPE, &datagram));
            }
            for address in &to {
                if let Some(socket) = &senders[usize::from(address.is_ipv4())] {
                    let _ = socket.send_to(&datagram, address);
                }
            }
        }
    }

    fn links(&self) -> Vec<Link> {
        let (all, used) = (self.connections.links.borrow(), self.shared.interfaces.borrow());
        all.values().filter(|link| used.contains(&link.index)).cloned().collect()
    }

    async fn check(
        &mut self,
        checker: &mut LinkChecker,
        now: Duration,
        requests: Vec<CheckRequest>,
    ) {
        if requests.is_empty() && now < checker.wake() {
            return;
        }
        self.read_answers(checker);
        let config = self.shared.config.borrow().clone();
        let mut samples = self.samples(&config, requests.iter().map(|it| it.lease).collect());
        for request in requests {
            let samples = samples.remove(&request.lease).unwrap_or_default();
            checker.start(now, request, samples);
        }
        for outcome in checker.poll(&self.links(), |it| config.vips.contains(it)).await {
            let Outcome { leases, started, answers, unasked } = outcome;
            let directory = self.shared.directory();
            self.shared.group.with(|group| {
                let is_agent = |mac| {
                    let mut agents =
                        directory.agents.iter().filter(|(_, it)| it.macs.contains(mac));
                    agents.next().map(|(node, _)| group.hears(now, node))
                };
                let responder =
                    answers.iter().filter_map(|(mac, address, link)| match is_agent(mac) {
                        Some(true) => Some(Responder::Agent),
                        Some(false) => Some(Responder::Node),
                        None => self
                            .may_be_node(&config, *mac, address, *link)
                            .then_some(Responder::Node),
                    });
                let unknown = (!unasked.is_empty()).then_some(Responder::Unknown);
                let responder = responder.max().or(unknown);
                leases.into_iter().for_each(|lease| group.checked(lease, started, responder));
            });
        }
    }

    /// The addresses that are answered on a link, each with its Lease and record.
    fn on_link<'a>(
        &self,
        config: &'a Config,
    ) -> impl Iterator<Item = (LeaseId, &'a IpAddr, &'a Vip)> {
        let main = LeaseId::of(&self.shared.main_lease);
        let mut ids = BTreeMap::<&LeaseName, LeaseId>::new();
        let vips =
            config.vips.iter().filter(|(_, it)| !it.is_routed() && it.owner != Owner::Everyone);
        vips.map(move |(address, vip)| {
            let id = vip.lease().map(|name| *ids.entry(name).or_insert_with(|| LeaseId::of(name)));
            (id.unwrap_or(main), address, vip)
        })
    }

    /// For each of these Leases, the lowest address on each interface.
    fn samples(&self, config: &Config, leases: BTreeSet<LeaseId>) -> BTreeMap<LeaseId, Samples> {
        let mut samples: BTreeMap<_, _> =
            leases.into_iter().map(|it| (it, Samples::new())).collect();
        if samples.is_empty() {
            return samples;
        }
        let links = self.connections.links.borrow();
        for (lease, address, vip) in self.on_link(config) {
            if let Some(samples) = samples.get_mut(&lease)
                && let Some(link) = config.interface_for(vip).and_then(|name| links.get(name))
                && samples.values().all(|index| *index != link.index)
            {
                samples.insert(*address, link.index);
            }
        }
        samples
    }

    /// False only where the MAC addresses of all nodes are known.
    fn may_be_node(&self, config: &Config, mac: Mac, address: &IpAddr, link: u32) -> bool {
        let hops = self.connections.hops.borrow();
        let nodes = config.remote_peers.iter().flat_map(|peer| &peer.addresses);
        let here = nodes.filter_map(|address| match hops.get(address)? {
            Hop::Neighbour { mac, interface } => (*interface == link).then_some(Some(*mac)),
            Hop::Unresolved { interface } => (*interface == link).then_some(None),
            _ => None,
        });
        let here: Vec<Option<Mac>> = here.collect();
        let is_alone = self.nodes.is_some() && config.remote_peers.is_empty();
        here.is_empty() && !is_alone
            || !config.features.agentless_nodes.is_empty()
            || here.contains(&Some(mac))
            || config.vips.macvlan(address).is_some_and(|it| it.mac == mac.0)
    }

    fn report_conflicts(&self) {
        let leases = self.shared.group.with(Group::take_contested);
        if !leases.is_empty() {
            let config = self.shared.config.borrow().clone();
            let contested = self.on_link(&config).filter(|(lease, ..)| leases.contains(lease));
            let addresses = contested.map(|(_, address, _)| *address).collect();

            let sender = self.connections.contested.clone();
            tokio::spawn(async move {
                sleep(YIELD_TIME).await;
                let _ = sender.try_send(addresses);
            });
        }
    }
}

/// An agent's address in a family that this host has, preferring IPv4 as the peer probes do.
fn address(card: &Card, config: &Config) -> Option<IpAddr> {
    let has_family = |v4| config.local_peer.addresses.iter().any(|own| own.is_ipv4() == v4);
    let usable =
        card.addresses.iter().filter(|it| has_family(it.is_ipv4()) && !config.vips.contains(it));
    usable.min_by_key(|it| it.is_ipv6()).copied()
}
