//! Asks the link whether a node answers for a Lease's addresses, and whether this host receives at all.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_kubernetes::lease::{CheckRequest, LeaseId};
use tracing::warn;

use super::now;
use crate::linux::{AsyncPacketSocket, PacketSocket, frames};
use crate::sources::links::Links;
use crate::sources::neighbours;
use crate::view::{Link, Mac};

const ROUNDS: u32 = 3;
const ROUND_TIME: Duration = Duration::from_millis(25);
/// Neighbours are asked only in the first rounds of a check.
const NEIGHBOUR_ROUNDS: u32 = 2;

/// Neighbours that are asked per round, until any host is heard.
const NEIGHBOURS_PER_ROUND: usize = 3;

/// The socket stays open this long after a check, so that a quiet link's first frame is noticed.
const LINGER: Duration = Duration::from_secs(3);

/// A takeover asks for about this many addresses at most. More probes could overflow the socket's send buffer.
const MAX_ADDRESSES: usize = 128;

/// A Lease's addresses, each with its interface's index.
pub(super) type Addresses = BTreeMap<IpAddr, u32>;

/// A host's answer for an address.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Answer {
    pub(super) mac: Mac,
    pub(super) address: IpAddr,
    pub(super) interface: u32,
}

/// A finished check.
pub(super) struct Outcome {
    pub(super) lease: LeaseId,
    pub(super) started: Duration,
    pub(super) answers: BTreeSet<Answer>,
    /// The addresses for which no probe could be sent, so that silence proves nothing.
    pub(super) unprobed: BTreeSet<IpAddr>,
}

/// Another host whose frame has arrived.
pub(super) enum FrameSender {
    Gateway(Mac),
    Other,
}

struct Check {
    outcome: Outcome,
    /// The addresses that are asked for.
    addresses: Addresses,
    /// The rounds sent so far.
    round: u32,
    is_periodic: bool,
    due: Duration,
}

impl Check {
    /// Prepares a check of who answers for a Lease's addresses (`all`). An owner's periodic check probes one address
    /// per link.
    ///
    /// A check before a takeover also probes up to [`MAX_ADDRESSES`] that are spread over the whole list. One address
    /// is not enough there: a host whose agent has frozen does not answer for addresses that were added since.
    fn new(now: Duration, lease: LeaseId, all: &Addresses, is_periodic: bool) -> Self {
        let mut addresses = lowest_per_link(all);
        if !is_periodic {
            let step = all.len().div_ceil(MAX_ADDRESSES).max(1);
            addresses.extend(all.iter().step_by(step));
        }

        let outcome = Outcome {
            lease,
            started: now,
            answers: BTreeSet::new(),
            unprobed: addresses.keys().copied().collect(),
        };
        Self { outcome, addresses, round: 0, is_periodic, due: now }
    }

    fn is_finished(&self, now: Duration) -> bool {
        self.round == ROUNDS && self.due <= now
    }

    /// The addresses to probe in this round. The first round has one per link, which is enough to find a live owner.
    /// The later rounds probe all of the check's addresses before a takeover, and none in an owner's periodic check.
    fn due_addresses(&self) -> Addresses {
        if self.round == 0 {
            lowest_per_link(&self.addresses)
        } else if self.is_periodic {
            Addresses::new()
        } else {
            self.addresses.clone()
        }
    }

    /// Sends one round of ARP or neighbour discovery probes, and records which addresses have been probed.
    fn send_probes(&mut self, socket: Option<&AsyncPacketSocket>, links: &[Link]) {
        for (address, index) in self.due_addresses() {
            let link = links.iter().find(|link| link.index == index && link.up && link.carrier);
            let counts_as_probed = match link {
                Some(link) => send_probe(socket, link, address),
                // No probe is needed on a link that is down, because this host cannot become a second owner there.
                None => true,
            };
            if counts_as_probed {
                self.outcome.unprobed.remove(&address);
            }
        }
    }
}

#[derive(Default)]
pub(super) struct LinkChecker {
    socket: Option<AsyncPacketSocket>,
    checks: Vec<Check>,
    closes_at: Duration,
    last_frame_at: Duration,
    last_heard_neighbour: Option<IpAddr>,
    neighbours_asked_at: Duration,
    gateways: BTreeSet<IpAddr>,
}

impl LinkChecker {
    /// Starts a check of whether any host answers for a Lease's `addresses`.
    pub(super) fn start(&mut self, now: Duration, request: &CheckRequest, addresses: &Addresses) {
        self.checks.push(Check::new(now, request.lease, addresses, request.is_periodic));
    }

    pub(super) fn next_deadline(&self) -> Duration {
        let closes_at = if self.socket.is_some() { self.closes_at } else { Duration::MAX };
        self.checks.iter().map(|check| check.due).fold(closes_at, Duration::min)
    }

    /// Advances the running checks, each of which probes for hosts that use a Lease's addresses. Sends the probes that
    /// are due on `links`, and returns the outcomes of the finished checks. Without any check, it closes the socket
    /// after a while.
    ///
    /// `is_from_node` recognises an answer from a cluster node, which ends a check's probing. `is_vip` recognises the
    /// VIPs, which are skipped when neighbours are asked for a sign of life.
    pub(super) async fn poll(
        &mut self,
        links: &[Link],
        is_vip: impl Fn(&IpAddr) -> bool,
        is_from_node: impl Fn(&Answer) -> bool,
    ) -> Vec<Outcome> {
        let now = now();
        if self.checks.is_empty() {
            self.close_socket_if_due(now);
            return Vec::new();
        }

        self.keep_socket_open(links);
        let finished = self.checks.extract_if(.., |check| check.is_finished(now));
        let outcomes = finished.map(|check| check.outcome).collect();

        // Unanswered probes prove nothing unless this host receives at all, which a neighbour's answer would show.
        // Decide this first, because running the rounds changes `due` and `round`.
        let needs_neighbour_answer = self.checks.iter().any(|check| {
            let started_at = check.outcome.started;
            let is_link_silent = self.last_frame_at < started_at;
            check.due <= now && check.round < NEIGHBOUR_ROUNDS && is_link_silent
        });

        self.run_due_rounds(now, links, is_from_node);

        if needs_neighbour_answer && self.neighbours_asked_at + ROUND_TIME <= now {
            self.neighbours_asked_at = now;
            self.ask_neighbours(links, is_vip).await;
        }
        outcomes
    }

    /// Runs the next round of each check that is due, and schedules the one after it. A check sends no more probes once
    /// a node of the cluster has answered.
    fn run_due_rounds(
        &mut self,
        now: Duration,
        links: &[Link],
        is_from_node: impl Fn(&Answer) -> bool,
    ) {
        for check in self.checks.iter_mut().filter(|check| check.due <= now) {
            let has_node_answered = check.outcome.answers.iter().any(&is_from_node);
            if !has_node_answered {
                check.send_probes(self.socket.as_ref(), links);
            }

            check.round += 1;
            check.due = now + ROUND_TIME;
        }
    }

    /// Opens the socket if necessary, and keeps it open for another [`LINGER`].
    fn keep_socket_open(&mut self, links: &[Link]) {
        self.closes_at = now() + LINGER;
        if self.socket.is_some() || links.is_empty() {
            return;
        }

        match PacketSocket::open_for_claims().and_then(AsyncPacketSocket::new) {
            Ok(socket) => self.socket = Some(socket),
            Err(error) => warn!(%error, "failed to listen on the link"),
        }
    }

    /// Sends ARP or neighbour discovery requests to a few neighbours on `links`, to learn whether this host still
    /// receives there. The answers arrive later.
    ///
    /// Returns `Some(true)` if there is a neighbour that should answer, `Some(false)` if there is none, and `None` if
    /// the socket could not be opened.
    pub(super) async fn probe_neighbours(
        &mut self,
        links: &[Link],
        is_excluded: impl Fn(&IpAddr) -> bool,
    ) -> Option<bool> {
        self.keep_socket_open(links);
        // Return `None` here if there is no socket, since no answer could be heard.
        self.socket.as_ref()?;
        Some(self.ask_neighbours(links, is_excluded).await)
    }

    fn close_socket_if_due(&mut self, now: Duration) {
        if self.closes_at <= now
            && let Some(socket) = self.socket.take()
        {
            // Closing a packet socket waits for an RCU grace period.
            tokio::task::spawn_blocking(|| drop(socket));
        }
    }

    /// Sends ARP or neighbour discovery requests to up to [`NEIGHBOURS_PER_ROUND`] neighbours, whose answers would
    /// prove that this host receives on the link. `is_excluded` names the addresses to skip, such as VIPs and the
    /// cluster's nodes.
    ///
    /// Returns whether a host outside the cluster should answer: a gateway, or another neighbour with a known MAC
    /// address that is not an IPv6 link-local one.
    async fn ask_neighbours(
        &mut self,
        links: &[Link],
        is_excluded: impl Fn(&IpAddr) -> bool,
    ) -> bool {
        let Some(socket) = &self.socket else { return false };

        // Collect the gateways and the kernel's other neighbours on these links.
        let mut known = neighbours::gateways().await.unwrap_or_default();
        self.gateways = known.iter().map(|gateway| gateway.address).collect();
        let others = neighbours::list().await.unwrap_or_default();
        known.extend(others.into_iter().filter(|other| !self.gateways.contains(&other.address)));
        known.retain(|neighbour| {
            find_link(links, neighbour.interface).is_some() && !is_excluded(&neighbour.address)
        });

        // Gateways come first, then the last neighbour heard, then resolved ones. Ties are broken at random.
        let random = RandomState::new();
        let last_heard = self.last_heard_neighbour.take();
        known.sort_by_key(|neighbour| {
            let is_gateway = self.gateways.contains(&neighbour.address);
            let is_last_heard = Some(neighbour.address) == last_heard;
            let tie_breaker = random.hash_one(neighbour.address);
            (Reverse((is_gateway, is_last_heard, neighbour.is_resolved)), tie_breaker)
        });

        for neighbour in known.iter().take(NEIGHBOURS_PER_ROUND) {
            let Some(link) = find_link(links, neighbour.interface) else { continue };
            let source = source_address(link, neighbour.address, &is_excluded);
            let _ = socket.send(link.index, &frames::request(link.mac, source, neighbour.address));
        }

        known.iter().any(|neighbour| {
            // The caller excludes the cluster's nodes by address, but does not know their link-local addresses.
            let is_outside_cluster =
                neighbour.is_resolved && !is_ipv6_link_local(neighbour.address);
            self.gateways.contains(&neighbour.address) || is_outside_cluster
        })
    }

    /// Waits for an ARP or neighbour discovery frame, and returns its interface and length. Cancel safe.
    pub(super) async fn receive(&self, buffer: &mut [u8]) -> Option<(u32, usize)> {
        self.socket.as_ref()?.receive(buffer).await.ok()
    }

    /// Like [`Self::receive`], for a frame that is queued already.
    pub(super) fn try_receive(&self, buffer: &mut [u8]) -> Option<(u32, usize)> {
        self.socket.as_ref()?.try_receive(buffer).ok()
    }

    /// Records an ARP or neighbour discovery frame: it shows that the link works, and may answer a running check.
    /// Returns whether a gateway or another host has sent it, or `None` if this host has.
    pub(super) fn handle_frame(
        &mut self,
        interface: u32,
        frame: &[u8],
        links: &Links,
    ) -> Option<FrameSender> {
        // A switch port in hairpin mode returns this host's own frames.
        let (source, _) = frames::split(frame)?;
        if is_own_mac(links, source) {
            return None;
        }
        self.last_frame_at = now();

        // The frame may say that the host `mac` has `address`.
        let Some((address, mac)) = frames::claim(frame) else { return Some(FrameSender::Other) };
        if !address.is_unspecified() {
            self.last_heard_neighbour = Some(address);
        }
        self.record_answer(address, mac, Some(interface));

        let is_gateway = self.gateways.contains(&address);
        Some(if is_gateway { FrameSender::Gateway(mac) } else { FrameSender::Other })
    }

    /// Records, in each check that probes `address`, that the host `mac` has answered for it. `interface` is where the
    /// answer arrived, if that is known; an answer on another link is ignored. The number of stored answers is limited.
    pub(super) fn record_answer(&mut self, address: IpAddr, mac: Mac, interface: Option<u32>) {
        const MAX_ANSWERS_PER_ADDRESS: usize = 64;

        for Check { outcome, addresses, .. } in &mut self.checks {
            let Some(&probed_on) = addresses.get(&address) else { continue };
            let is_same_link = interface.is_none_or(|index| index == probed_on);
            let has_room = outcome.answers.len() < MAX_ANSWERS_PER_ADDRESS * addresses.len();
            if is_same_link && has_room {
                outcome.answers.insert(Answer { mac, address, interface: probed_on });
            }
        }
    }
}

/// The lowest of the `addresses` on each interface.
fn lowest_per_link(addresses: &Addresses) -> Addresses {
    let mut links = BTreeSet::new();
    let mut lowest = Addresses::new();
    for (&address, &link) in addresses {
        if links.insert(link) {
            lowest.insert(address, link);
        }
    }
    lowest
}

fn find_link(links: &[Link], index: u32) -> Option<&Link> {
    links.iter().find(|link| link.index == index)
}

/// This host's own address in a neighbour's subnet.
pub(super) fn source_address(
    link: &Link,
    neighbour: IpAddr,
    is_vip: impl Fn(&IpAddr) -> bool,
) -> Option<IpAddr> {
    let subnets = link.addresses.iter().filter(|subnet| subnet.contains(&neighbour));
    subnets.map(ipnet::IpNet::addr).find(|address| !is_vip(address))
}

fn is_ipv6_link_local(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local())
}

/// Sends an ARP or neighbour discovery probe for `address`, and returns whether it was sent. `socket` is `None` if it
/// could not be opened.
fn send_probe(socket: Option<&AsyncPacketSocket>, link: &Link, address: IpAddr) -> bool {
    let Some(socket) = socket else { return false };
    socket.send(link.index, &frames::probe(link.mac, address)).is_ok()
}

/// Whether `mac` belongs to an interface of this host, and to no other host.
///
/// Macvlans do not count. A VIP from DHCP has a macvlan with a fixed MAC address, which any node that owns the VIP
/// uses.
fn is_own_mac(links: &Links, mac: Mac) -> bool {
    links.values().any(|link| link.mac == mac && link.kind != "macvlan")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_probe_that_cannot_be_sent_leaves_its_address_unasked() {
        let missing = Link { index: i32::MAX as u32, up: true, carrier: true, ..Link::default() };
        let address = IpAddr::from([192, 0, 2, 1]);
        let check = Check::new(now(), LeaseId(1), &[(address, missing.index)].into(), false);
        let mut checker = LinkChecker { checks: vec![check], ..LinkChecker::default() };

        let links = [missing];
        let mut outcomes = Vec::new();
        while outcomes.is_empty() {
            tokio::time::sleep(ROUND_TIME).await;
            outcomes = checker.poll(&links, |_| false, |_| true).await;
        }
        assert_eq!(outcomes[0].unprobed, [address].into());
    }

    #[test]
    fn a_large_lease_is_sampled_evenly_and_on_every_link() {
        let address = |number: u32| IpAddr::from(number.to_be_bytes());
        let mut all: Addresses = (0..10_000).map(|number| (address(number), 1)).collect();
        all.insert(address(5), 2);

        let mut check = Check::new(Duration::ZERO, LeaseId(1), &all, false);
        assert_eq!(check.due_addresses(), [(address(0), 1), (address(5), 2)].into());

        check.round += 1;
        let asked = check.due_addresses();
        assert!(asked.len() <= MAX_ADDRESSES + 2, "{} probes", asked.len());
        assert!(asked.contains_key(&address(5)));
        for start in (0..10_000).step_by(100) {
            assert!(asked.range(address(start)..address(start + 100)).next().is_some());
        }
    }
}
