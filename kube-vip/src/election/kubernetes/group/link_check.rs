//! Asks the link whether a node answers for a Lease's addresses, and whether this host receives at all.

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

/// Neighbours that are asked per round, until any host is heard.
const WITNESSES: usize = 3;

/// The socket stays open this long after a check, so that a quiet link's first frame is noticed.
const LINGER: Duration = Duration::from_secs(3);

/// The addresses that stand for a Lease, each with its interface's index.
pub(super) type Samples = BTreeMap<IpAddr, u32>;

/// A finished check.
pub(super) struct Outcome {
    pub(super) leases: Vec<LeaseId>,
    pub(super) started: Duration,
    /// Who has answered, for which address and on which interface.
    pub(super) answers: BTreeSet<(Mac, IpAddr, u32)>,
    /// The addresses for which no probe could be sent, so that silence proves nothing.
    pub(super) unasked: BTreeSet<IpAddr>,
}

/// Another host whose frame has arrived.
pub(super) enum Witness {
    Gateway,
    Other,
}

struct Check {
    outcome: Outcome,
    holder: Option<String>,
    samples: Samples,
    /// The rounds sent so far. Periodic checks only listen after the first.
    round: u32,
    is_periodic: bool,
    due: Duration,
}

#[derive(Default)]
pub(super) struct LinkChecker {
    socket: Option<AsyncPacketSocket>,
    checks: Vec<Check>,
    closes: Duration,
    heard: Duration,
    /// The last neighbour that was heard, and when neighbours were last asked.
    witness: Option<IpAddr>,
    asked: Duration,
    gateways: BTreeSet<IpAddr>,
}

impl LinkChecker {
    /// Starts a check, or adds the Lease to one that starts now for the same holder and interfaces.
    pub(super) fn start(&mut self, now: Duration, request: CheckRequest, samples: Samples) {
        let CheckRequest { lease, holder, is_periodic, .. } = request;
        let interfaces = |samples: &Samples| samples.values().copied().collect::<BTreeSet<_>>();
        let shared = self.checks.iter_mut().find(|check| {
            check.outcome.started == now
                && holder.is_some()
                && check.holder == holder
                && interfaces(&check.samples) == interfaces(&samples)
        });
        if let Some(check) = shared {
            return check.outcome.leases.push(lease);
        }
        let outcome = Outcome {
            leases: vec![lease],
            started: now,
            answers: BTreeSet::new(),
            unasked: samples.keys().copied().collect(),
        };
        self.checks.push(Check { outcome, holder, samples, round: 0, is_periodic, due: now });
    }

    pub(super) fn wake(&self) -> Duration {
        let closes = self.socket.as_ref().map_or(Duration::MAX, |_| self.closes);
        self.checks.iter().map(|check| check.due).fold(closes, Duration::min)
    }

    /// Sends the probes that are due on `links`, and returns the finished checks.
    pub(super) async fn poll(
        &mut self,
        links: &[Link],
        is_vip: impl Fn(&IpAddr) -> bool,
    ) -> Vec<Outcome> {
        let now = now();
        if self.checks.is_empty() {
            if let Some(socket) = self.socket.take_if(|_| self.closes <= now) {
                // Closing a packet socket waits for an RCU grace period.
                tokio::task::spawn_blocking(|| drop(socket));
            }
            return Vec::new();
        }
        self.listen(links);
        let is_done = |check: &mut Check| check.round == ROUNDS && check.due <= now;
        let done = self.checks.extract_if(.., is_done).map(|check| check.outcome).collect();
        let mut asks_witnesses = false;
        for check in self.checks.iter_mut().filter(|check| check.due <= now) {
            let is_silent =
                check.outcome.answers.is_empty() && (check.round == 0 || !check.is_periodic);
            for (address, index) in check.samples.iter().filter(|_| is_silent) {
                // On a link that is down, this host cannot become a second owner.
                let link =
                    links.iter().find(|link| link.index == *index && link.up && link.carrier);
                if link.is_none_or(|link| send_probe(self.socket.as_ref(), link, *address)) {
                    check.outcome.unasked.remove(address);
                }
            }
            asks_witnesses |= check.round < 2 && self.heard < check.outcome.started;
            (check.round, check.due) = (check.round + 1, now + ROUND_TIME);
        }
        if asks_witnesses && self.asked + ROUND_TIME <= now {
            self.asked = now;
            self.ask_witnesses(links, is_vip).await;
        }
        done
    }

    fn listen(&mut self, links: &[Link]) {
        self.closes = now() + LINGER;
        if self.socket.is_none() && !links.is_empty() {
            let socket = PacketSocket::open_for_claims().and_then(AsyncPacketSocket::new);
            self.socket =
                socket.inspect_err(|error| warn!(%error, "failed to listen on the link")).ok();
        }
    }

    /// Asks for some neighbours without a check. Returns whether any is known; `None` if no answer could be heard.
    pub(super) async fn search(
        &mut self,
        links: &[Link],
        is_excluded: impl Fn(&IpAddr) -> bool,
    ) -> Option<bool> {
        self.listen(links);
        self.socket.as_ref()?;
        Some(self.ask_witnesses(links, is_excluded).await)
    }

    /// Asks for the gateways, the last neighbour heard, then resolved ones at random. Returns whether any is resolved.
    async fn ask_witnesses(&mut self, links: &[Link], is_vip: impl Fn(&IpAddr) -> bool) -> bool {
        let Some(socket) = &self.socket else { return false };
        let link = |index| links.iter().find(|link| link.index == index);

        let mut known = neighbours::gateways().await.unwrap_or_default();
        self.gateways = known.iter().map(|gateway| gateway.address).collect();
        let others = neighbours::list().await.unwrap_or_default();
        known.extend(others.into_iter().filter(|other| !self.gateways.contains(&other.address)));

        known.retain(|it| link(it.interface).is_some() && !is_vip(&it.address));
        let (random, last) = (RandomState::new(), self.witness.take());
        known.sort_by_key(|it| {
            let is_gateway = self.gateways.contains(&it.address);
            (!is_gateway, Some(it.address) != last, !it.is_resolved, random.hash_one(it.address))
        });
        for neighbour in known.iter().take(WITNESSES) {
            let Some(link) = link(neighbour.interface) else { continue };
            let own = link.addresses.iter().filter(|it| it.contains(&neighbour.address));
            let own = own.map(ipnet::IpNet::addr).find(|it| !is_vip(it));
            let _ = socket.send(link.index, &frames::request(link.mac, own, neighbour.address));
        }
        // A link-local address may be a peer's.
        let is_link_local =
            |address| matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local());
        known.iter().any(|it| {
            self.gateways.contains(&it.address) || it.is_resolved && !is_link_local(it.address)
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

    /// Notes a frame, and returns its sender unless that is this host.
    pub(super) fn handle_frame(
        &mut self,
        interface: u32,
        frame: &[u8],
        all: &Links,
    ) -> Option<Witness> {
        // A switch port in hairpin mode returns this host's own frames.
        if frames::split(frame).is_none_or(|(source, _)| is_own(all, source)) {
            return None;
        }
        self.heard = now();

        let Some((address, mac)) = frames::claim(frame) else { return Some(Witness::Other) };
        self.witness = Some(address).filter(|it| !it.is_unspecified()).or(self.witness);
        self.answered(address, mac, Some(interface));
        Some(if self.gateways.contains(&address) { Witness::Gateway } else { Witness::Other })
    }

    /// Notes a host's claim to an address.
    pub(super) fn answered(&mut self, address: IpAddr, mac: Mac, interface: Option<u32>) {
        const MAX_ANSWERS: usize = 64;
        for Check { outcome, samples, .. } in &mut self.checks {
            let sample =
                samples.get(&address).filter(|it| interface.is_none_or(|index| index == **it));
            if let Some(index) = sample.filter(|_| outcome.answers.len() < MAX_ANSWERS) {
                outcome.answers.insert((mac, address, *index));
            }
        }
    }
}

/// Returns whether the probe has left.
fn send_probe(socket: Option<&AsyncPacketSocket>, link: &Link, address: IpAddr) -> bool {
    socket.is_some_and(|socket| socket.send(link.index, &frames::probe(link.mac, address)).is_ok())
}

/// The macvlan of a leased address does not count, because another owner would have the same MAC address.
fn is_own(links: &Links, mac: Mac) -> bool {
    links.values().any(|link| link.mac == mac && link.kind != "macvlan")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_probe_that_cannot_be_sent_leaves_its_address_unasked() {
        let missing = Link { index: i32::MAX as u32, up: true, carrier: true, ..Link::default() };
        let address = IpAddr::from([192, 0, 2, 1]);
        let outcome = Outcome {
            leases: Vec::new(),
            started: now(),
            answers: BTreeSet::new(),
            unasked: [address].into(),
        };
        let samples = [(address, missing.index)].into();
        let check =
            Check { outcome, holder: None, samples, round: 0, is_periodic: false, due: now() };
        let mut checker = LinkChecker { checks: vec![check], ..LinkChecker::default() };

        let links = [missing];
        let mut outcomes = Vec::new();
        while outcomes.is_empty() {
            tokio::time::sleep(ROUND_TIME).await;
            outcomes = checker.poll(&links, |_| false).await;
        }
        assert_eq!(outcomes[0].unasked, [address].into());
    }
}
