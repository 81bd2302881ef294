//! The task that does a group's I/O: messages, link checks and liveness.

mod gateway;
mod peers;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use kube_vip_base::cadence::ROUND;
use kube_vip_kubernetes::lease::{CheckRequest, Group, LeaseId, LeaseName, Message, Responder};
use kube_vip_kubernetes::nodes::Nodes;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

pub(super) use self::gateway::Gateway;
use super::directory::{ContactInfo, Rejection};
use super::link_check::{Addresses, Answer, FrameSender, LinkChecker, Outcome};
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

/// A socket's whole queue is read with this many frames, unless they arrive faster. The kernel doubles the reserved
/// room.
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
    pub(super) gateway: Gateway,
    /// The probed nodes, and when the group last asked for each.
    pub(super) probed_nodes: BTreeMap<String, Duration>,
    pub(super) claim_socket: AsyncPacketSocket,
    /// ARP and neighbour discovery answers that the eBPF programs have dropped before a packet socket could see them.
    pub(super) intercepted_answers: mpsc::Receiver<(IpAddr, Mac)>,
}

/// A socket for each IP version that this host has.
struct UdpSenders {
    v6: Option<UdpSocket>,
    v4: Option<UdpSocket>,
}

impl UdpSenders {
    fn open() -> Self {
        Self {
            v6: Self::bind(Ipv6Addr::UNSPECIFIED.into()),
            v4: Self::bind(Ipv4Addr::UNSPECIFIED.into()),
        }
    }

    fn bind(address: IpAddr) -> Option<UdpSocket> {
        let socket = UdpSocket::bind((address, 0)).ok()?;
        socket.set_nonblocking(true).ok()?;
        Some(socket)
    }

    fn send_to(&self, datagram: &[u8], address: SocketAddr) {
        let socket = if address.is_ipv4() { &self.v4 } else { &self.v6 };
        if let Some(socket) = socket {
            let _ = socket.send_to(datagram, address);
        }
    }
}

impl Runner {
    /// The I/O loop of the agents' group: waits for an event or a deadline, and then does the pending work. Never
    /// returns.
    pub(super) async fn run(mut self) {
        let senders = UdpSenders::open();
        let mut checker = LinkChecker::default();
        // A review updates which nodes are probed and which links are dead. The first one is due at once.
        let mut next_review = Duration::ZERO;
        let mut is_review_postponed = true;

        loop {
            let mut deadline = self.next_deadline(&checker);
            if is_review_postponed {
                deadline = deadline.min(next_review);
            }
            self.handle_next_event(&mut checker, deadline).await;

            let now = now();
            self.poll_election(&mut checker, &senders, now).await;
            self.probe_silent_links(&mut checker).await;
            self.look_for_gateway(&mut checker, now).await;

            // Any event may call for a review, but reviews are rate limited.
            is_review_postponed = now < next_review;
            if !is_review_postponed {
                next_review = self.review_peers();
            }
        }
    }

    /// Waits until `deadline` at most for one event, and handles it: a message from another agent, an ARP or neighbour
    /// discovery answer, new probe results, or changed Nodes. Also returns when the election has new work.
    async fn handle_next_event(&mut self, checker: &mut LinkChecker, deadline: Duration) {
        let mut frame = [0; FRAME_LEN];
        let mut answer = [0; ANSWER_LEN];
        let nodes_changed = OptionFuture::from(self.nodes.as_mut().map(watch::Receiver::changed));

        tokio::select! {
            // Another agent's message arrives as an Ethernet frame, or by UDP and so without a known link.
            Ok((interface, length)) = self.claim_socket.receive(&mut frame) => {
                self.receive_agent_frame(interface, &frame[..length]).await;
            }
            Some(datagram) = self.connections.datagrams.receive() => {
                self.receive_message(&datagram, None).await;
            }
            Some((interface, length)) = checker.receive(&mut answer) => {
                self.handle_neighbour_frame(checker, interface, &answer[..length]);
            }
            // The eBPF programs report the answers that they drop before a socket can see them, but not the interface.
            Some((address, mac)) = self.intercepted_answers.recv() => {
                checker.record_answer(address, mac, None);
            }
            Ok(()) = self.connections.liveness.changed() => self.forward_probe_results(),
            Some(Ok(())) = nodes_changed => self.shared.read_nodes(self.nodes.as_ref()),
            () = self.shared.group.rescheduled() => {}
            () = sleep(deadline.saturating_sub(now())) => {}
        }
    }

    fn next_deadline(&self, checker: &LinkChecker) -> Duration {
        // `wake` only returns the time at which the group next has work.
        let group_deadline = self.shared.group.with(|group| group.wake());
        group_deadline.min(checker.next_deadline()).min(self.link_watch.next_deadline())
    }

    /// Advances the election: sends this agent's claims to Leases if they are due, and runs the requested checks of who
    /// answers for a Lease's addresses.
    async fn poll_election(
        &mut self,
        checker: &mut LinkChecker,
        senders: &UdpSenders,
        now: Duration,
    ) {
        let (message, requests) = self.shared.group.with(|group| {
            let message = group.poll(now);
            (message, group.take_checks(now))
        });

        if let Some(message) = &message {
            self.send(message, senders);
            // Schedule the next heartbeat together with the agent's other timers, to save wake-ups.
            self.align_heartbeat();
        }

        // A takeover waits until all queued messages have been read, so that it overlooks no competing claim.
        if self.shared.group.with(|group| group.must_catch_up(now)) {
            self.read_queued_messages().await;
        }

        self.run_checks(checker, now, requests).await;
    }

    /// Updates which nodes are probed and which links are dead, and reports conflicts. Returns the earliest time of the
    /// next review, which is later the longer this one took.
    fn review_peers(&mut self) -> Duration {
        let start = now();
        self.update_probed_nodes();
        self.update_dead_links();
        self.report_conflicts();

        let end = now();
        end + MAX_REVIEW_PAUSE.min(end.saturating_sub(start) * REVIEW_PAUSE_FACTOR)
    }

    /// Brings the group's next heartbeat forward onto the time grid (`beat`) that the agent's periodic timers share, so
    /// that they cause fewer wake-ups.
    fn align_heartbeat(&self) {
        let start = Instant::now();
        // `ROUND` is the interval between heartbeats. The grid uses Tokio's clock, and the group the time since boot.
        let next_heartbeat = now() + (beat::after(start, ROUND) - start);
        self.shared.group.with(|group| group.align_heartbeat(next_heartbeat));
    }

    /// Reads all queued messages from other agents, and tells the election up to which time it has seen them. The
    /// election waits for this before taking a Lease over, so that it does not overlook the holder's latest claim.
    async fn read_queued_messages(&mut self) {
        let as_of = now();

        let mut frame = [0; FRAME_LEN];
        for _ in 0..BACKLOG {
            let Ok((interface, length)) = self.claim_socket.try_receive(&mut frame) else { break };
            self.receive_agent_frame(interface, &frame[..length]).await;
        }

        for datagram in self.connections.datagrams.take_backlog() {
            self.receive_message(&datagram, None).await;
        }

        self.shared.group.with(|group| group.caught_up(as_of));
    }

    /// Passes all queued ARP and neighbour discovery answers to `checker`, including those that the eBPF programs have
    /// intercepted, so that a check overlooks none.
    fn read_answers(&mut self, checker: &mut LinkChecker) {
        let mut answer = [0; ANSWER_LEN];
        for _ in 0..BACKLOG {
            let Some((interface, length)) = checker.try_receive(&mut answer) else { break };
            self.handle_neighbour_frame(checker, interface, &answer[..length]);
        }
        while let Ok((address, mac)) = self.intercepted_answers.try_recv() {
            // The eBPF programs do not report the interface.
            checker.record_answer(address, mac, None);
        }
    }

    /// Handles an ARP or neighbour discovery frame, if it has arrived on an interface with VIPs. `checker` looks in it
    /// for an answer to its probes.
    ///
    /// A frame from another host also proves that this host can receive on that link, which the `hear_*` calls record.
    fn handle_neighbour_frame(&mut self, checker: &mut LinkChecker, interface: u32, frame: &[u8]) {
        if !self.shared.interfaces.borrow().contains(&interface) {
            return;
        }

        let sender = checker.handle_frame(interface, frame, &self.connections.links.borrow());
        let Some(sender) = sender else { return };

        self.link_watch.hear_neighbour(interface);
        self.shared.group.with(|group| match sender {
            FrameSender::Gateway(mac) => {
                self.gateway.macs.insert(interface, mac);
                group.hear_gateway(now());
            }
            FrameSender::Other => group.hear_link(now()),
        });
    }

    async fn receive_agent_frame(&mut self, interface: u32, frame: &[u8]) {
        if let Some((_, payload)) = frames::split(frame) {
            self.receive_message(payload, Some(interface)).await;
        }
    }

    /// Handles a message from another agent, which came in a frame on `interface`, or else by UDP.
    async fn receive_message(&mut self, bytes: &[u8], interface: Option<u32>) {
        let relayed = bytes.strip_prefix(gateway::MARKER);
        match self.deliver_message(relayed.unwrap_or(bytes), interface) {
            // Such a message does not show that packets can be forwarded to its sender.
            Ok(node) if relayed.is_some() => self.gateway.hear_relayed(now(), node),
            Ok(node) => {
                self.hear_peer(&node, interface);
                self.gateway.hear_directly(now(), node);
            }
            // The pause bounds the CPU time that a flood of forged signatures can take.
            Err(Rejection::Forged) => sleep(FORGERY_PAUSE).await,
            Err(Rejection::Irrelevant) => {}
        }
    }

    /// Passes an authentic message to the group, and returns its sender's name.
    fn deliver_message(&self, bytes: &[u8], interface: Option<u32>) -> Result<String, Rejection> {
        let now = now();
        let mut directory = self.shared.directory.lock();
        let (node, message) = directory.authenticate(now, bytes)?;
        self.shared.group.with(|group| group.receive(now, node, interface, &message));
        Ok(node.to_owned())
    }

    /// Signs `message` and sends it to the other agents as an Ethernet broadcast on the VIPs' links, where no host
    /// firewall applies, and by UDP to each agent. Those that seem cut off also get it through the gateway.
    fn send(&mut self, message: &Message, senders: &UdpSenders) {
        let directory = self.shared.directory.lock();
        let config = self.shared.config.borrow();
        if directory.agents.is_empty() {
            return;
        }

        let links = self.vip_links();
        let mut recipients = Vec::new();
        let mut relays = Vec::new();
        for (node, agent) in &directory.agents {
            let Some(address) = primary_address(&agent.contact, &config) else { continue };
            let recipient = SocketAddr::new(address, agent.contact.port);
            recipients.push(recipient);

            if self.gateway.is_only_path_from(node)
                || self.shared.group.with(|group| group.misses(now(), node))
            {
                relays.extend(self.gateway.relay_to(recipient, &links, &config));
            }
        }
        drop(directory);
        drop(config);

        let macs = links.iter().map(|link| link.mac).collect();
        // Send errors are ignored: the other agents treat them like packet loss.
        for datagram in self.signer.encode(message, &macs) {
            for link in &links {
                let frame = frames::broadcast(link.mac, ETHERTYPE, &datagram);
                let _ = self.claim_socket.send(link.index, &frame);
            }
            for recipient in &recipients {
                senders.send_to(&datagram, *recipient);
            }
            for relay in &relays {
                let _ = self.claim_socket.send(relay.interface, &relay.frame(&datagram));
            }
        }
    }

    /// The interfaces on which the Leases' addresses are answered.
    fn vip_links(&self) -> Vec<Link> {
        let all = self.connections.links.borrow();
        let used = self.shared.interfaces.borrow();
        all.values().filter(|link| used.contains(&link.index)).cloned().collect()
    }

    /// Runs the checks of whether any node answers for a Lease's addresses on the link: starts the requested ones,
    /// advances the running ones, and reports those that have finished.
    async fn run_checks(
        &mut self,
        checker: &mut LinkChecker,
        now: Duration,
        requests: Vec<CheckRequest>,
    ) {
        if requests.is_empty() && now < checker.next_deadline() {
            return;
        }

        self.read_answers(checker);
        let config = self.shared.config.borrow().clone();
        let addresses = self.addresses_by_lease(&config, &requests);
        for request in &requests {
            checker.start(now, request, &addresses[&request.lease]);
        }

        let is_vip = |address: &IpAddr| config.vips.contains(address);
        let is_from_node = |answer: &Answer| self.responder(&config, answer, now).is_some();
        for outcome in checker.poll(&self.vip_links(), is_vip, is_from_node).await {
            self.report_outcome(&config, &outcome, now);
        }
    }

    /// Tells the election who has answered for a Lease's addresses in a finished check. If nobody has answered but a
    /// probe could not be sent, the result is unknown.
    fn report_outcome(&self, config: &Config, outcome: &Outcome, now: Duration) {
        // A responder is an `Agent` if its messages arrive here, and otherwise a `Node`. `max` prefers a `Node`, which
        // is the greater risk of a second owner.
        let answers = outcome.answers.iter();
        let mut responder = answers.filter_map(|answer| self.responder(config, answer, now)).max();
        if responder.is_none() && !outcome.unprobed.is_empty() {
            responder = Some(Responder::Unknown);
        }

        // `checked` stores the result. The check's start time keeps it from replacing a newer one.
        self.shared.group.with(|group| group.checked(outcome.lease, outcome.started, responder));
    }

    /// Classifies the sender of `answer` by its MAC address: an agent whose messages arrive, or else a host that may be
    /// a node of the cluster. `None` for a host outside the cluster.
    fn responder(&self, config: &Config, answer: &Answer, now: Duration) -> Option<Responder> {
        let directory = self.shared.directory.lock();
        let agent = directory.agents.iter().find(|(_, agent)| agent.macs.contains(&answer.mac));

        match agent {
            Some((node, _)) if self.shared.group.with(|group| group.hears(now, node)) => {
                Some(Responder::Agent)
            }
            Some(_) => Some(Responder::Node),
            None if self.may_be_node(config, answer) => Some(Responder::Node),
            None => None,
        }
    }

    /// The elected VIPs that are announced with ARP or neighbour discovery, each with the ID of its Lease.
    fn on_link_vips<'a>(
        &self,
        config: &'a Config,
    ) -> impl Iterator<Item = (LeaseId, &'a IpAddr, &'a Vip)> {
        let main_id = LeaseId::of(&self.shared.main_lease);
        // Many VIPs share a Lease, so each ID is computed only once.
        let mut ids = BTreeMap::<&LeaseName, LeaseId>::new();

        let vips =
            config.vips.iter().filter(|(_, vip)| !vip.is_routed() && vip.owner != Owner::Everyone);
        vips.map(move |(address, vip)| {
            let id = match vip.lease() {
                Some(name) => *ids.entry(name).or_insert_with(|| LeaseId::of(name)),
                None => main_id,
            };
            (id, address, vip)
        })
    }

    /// For the Lease of each request, its addresses that are announced on a link, each with the index of its interface.
    /// Every request gets an entry, even an empty one.
    fn addresses_by_lease(
        &self,
        config: &Config,
        requests: &[CheckRequest],
    ) -> BTreeMap<LeaseId, Addresses> {
        let mut by_lease: BTreeMap<_, _> =
            requests.iter().map(|request| (request.lease, Addresses::new())).collect();
        if by_lease.is_empty() {
            return by_lease;
        }

        let links = self.connections.links.borrow();
        for (lease, address, vip) in self.on_link_vips(config) {
            if let Some(addresses) = by_lease.get_mut(&lease)
                && let Some(link) = config.interface_for(vip).and_then(|name| links.get(name))
            {
                addresses.insert(*address, link.index);
            }
        }
        by_lease
    }

    /// Whether the sender of `answer` may be a node of the cluster.
    ///
    /// A sender with a peer's MAC address is one. Any other sender is ruled out only if this host tracks the peers on
    /// that link, and every node runs an agent.
    fn may_be_node(&self, config: &Config, answer: &Answer) -> bool {
        // Look for the sender among the peers on the interface where the answer has arrived.
        let hops = self.connections.hops.borrow();
        let mut has_peer_on_link = false;
        for peer_address in config.remote_peers.iter().flat_map(|peer| &peer.addresses) {
            match hops.get(peer_address) {
                Some(Hop::Neighbour { mac, interface }) if *interface == answer.interface => {
                    if *mac == answer.mac {
                        return true;
                    }
                    has_peer_on_link = true;
                }
                Some(Hop::Unresolved { interface }) if *interface == answer.interface => {
                    has_peer_on_link = true;
                }
                _ => {}
            }
        }

        // An agent that does not watch the Nodes may have no peers simply because it knows none.
        let is_only_node = self.nodes.is_some() && config.remote_peers.is_empty();
        // The sender cannot be ruled out if no peer is known on this link, or if some nodes run no agent.
        let knows_peers = has_peer_on_link || is_only_node;
        let can_rule_out_sender = knows_peers && config.features.agentless_nodes.is_empty();
        if !can_rule_out_sender {
            return true;
        }

        // Whichever node owns an address with a macvlan answers with the macvlan's MAC address.
        config.vips.macvlan(&answer.address).is_some_and(|macvlan| Mac(macvlan.mac) == answer.mac)
    }

    /// If another agent has answered for addresses of this host's Leases, asks the main loop to announce them again.
    /// That is delayed by [`YIELD_TIME`], so that the loser of the conflict has given up.
    fn report_conflicts(&self) {
        let leases = self.shared.group.with(Group::take_contested);
        if leases.is_empty() {
            return;
        }

        let config = self.shared.config.borrow().clone();
        let contested = self.on_link_vips(&config).filter(|(lease, ..)| leases.contains(lease));
        let addresses = contested.map(|(_, address, _)| *address).collect();

        let sender = self.connections.contested.clone();
        tokio::spawn(async move {
            sleep(YIELD_TIME).await;
            let _ = sender.try_send(addresses);
        });
    }
}

/// An agent's address in a family that this host has, preferring IPv4 as the peer probes do.
fn primary_address(contact: &ContactInfo, config: &Config) -> Option<IpAddr> {
    let own_addresses = &config.local_peer.addresses;
    let usable = contact.addresses.iter().copied().filter(|address| {
        let has_family = own_addresses.iter().any(|own| own.is_ipv4() == address.is_ipv4());
        has_family && !config.vips.contains(address)
    });
    usable.min_by_key(IpAddr::is_ipv6)
}
