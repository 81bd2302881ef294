//! Finds the Service ports that have changed on a peer since its agent stopped. Performs no I/O.
//!
//! That peer's data plane delivers to Pods that are gone, and not to new ones. All other ports keep using it. So
//! does a port with session affinity that has only gained Pods there, because its clients would lose theirs.
//!
//! An agent confirms the changes that it has applied with a digest of its endpoints. If that matches none of this
//! host's, or it is an earlier release, a change counts as applied once the agent has outlived it.
//!
//! A peer that returns from a silence would get slots back whose connections began elsewhere. It cannot look for them
//! on hosts that joined a port after its agent stopped, so such ports count as changed too.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use kube_vip_base::{Change, Symbol};
use kube_vip_common::hash;

use super::ahead::Mismatch;
use crate::config::{Affinity, LoadBalancer, Peer, Protocol, ServicePorts, TransportAddr};
use crate::view::{LostSessions, OutdatedPorts, Probe, Probes, View};

/// An agent sets the clock of its data plane every second.
const AGENT_TIMEOUT: Duration = Duration::from_secs(3);

/// An exiting agent stops following Pods this long before it stops its clock.
const MARGIN: Duration = Duration::from_secs(2);

/// An agent may run for this long after it has last set the clock.
const LAST_TICK: Duration = Duration::from_secs(1);

/// Peers are given up after 30 s. By then the plan must know even of those that have missed nothing.
const LONG_ABSENCE: Duration = Duration::from_secs(25);

/// The time that a returning agent has to confirm its first plan. An earlier release never does.
const START_TIME: Duration = Duration::from_secs(5);

/// By address, the digest of a peer's endpoints that its agent has last sent.
pub(super) type ReportedDigests = BTreeMap<IpAddr, u64>;

#[derive(Default)]
pub(super) struct StalePeers {
    /// `None` before the first update.
    ports: Option<ServicePorts>,
    first_update: Option<Instant>,
    /// By node, the XOR of the hashes of its ready endpoints.
    digests: BTreeMap<Symbol, u64>,
    /// By peer, the changes that its agent is not yet known to have applied.
    changes: BTreeMap<Symbol, BTreeMap<TransportAddr, PortChange>>,
    /// When each port last gained a host.
    joined: BTreeMap<TransportAddr, Instant>,
    /// When each peer was last silent.
    silences: BTreeMap<String, Instant>,
    /// By peer, the last reported digest that this host has had too.
    agreed: BTreeMap<String, u64>,
    /// When the agents returned that have yet to confirm their first plan.
    starts: BTreeMap<String, Instant>,
    /// Some peer still gets connections, although its agent is gone.
    has_absent_agent: bool,
    outdated: OutdatedPorts,
    lost_sessions: LostSessions,
}

struct PortChange {
    at: Instant,
    /// The node's digest after all changes of that time.
    digest: u64,
    /// When the unconfirmed changes have added each of the node's present Pods. Only for UDP.
    new_pods: BTreeMap<IpAddr, Instant>,
    /// The node had endpoints before the unconfirmed changes, and none of these has removed one.
    only_adds_pods: bool,
}

impl PortChange {
    /// Whether the port must avoid a node that has missed this change.
    fn outdates(&self, port: &TransportAddr, view: &View) -> bool {
        let balancer = view.ports.get(port);
        let has_affinity = balancer.is_some_and(|balancer| balancer.affinity == Affinity::ClientIp);
        !(has_affinity && self.only_adds_pods)
    }
}

impl StalePeers {
    /// Finds the outdated ports of each peer, and returns whether they have changed.
    pub(super) fn update(
        &mut self,
        view: &View,
        probes: &Probes,
        reported: &ReportedDigests,
        now: Instant,
    ) -> bool {
        let config = &view.config;
        // Forget the nodes that have left and have no endpoints, which is a digest of zero.
        self.digests.retain(|node, digest| {
            *digest != 0 || **node == config.local_peer.id || config.remote_peer(node).is_some()
        });

        self.forget_confirmed(view, reported);
        self.has_absent_agent = config.probed_peers().any(|peer| has_lost_agent(peer, probes));

        let mut outdated = self.missed_changes(view, probes);
        self.add_missed_hosts(&mut outdated, view, probes, now);
        self.add_long_absences(&mut outdated, view, probes, now);
        self.add_starting_agents(&mut outdated, view, probes, reported, now);

        let lost_sessions = self.lost_sessions(&outdated, view, probes);
        let has_changed = outdated != self.outdated || lost_sessions != self.lost_sessions;
        self.outdated = outdated;
        self.lost_sessions = lost_sessions;
        has_changed
    }

    /// Whether a change must be judged before it is planned. A data plane that lacks a port must never get into its
    /// slots' histories, because the service proxy there would reset the segments that visit it.
    pub(super) fn judges_each_change(&self) -> bool {
        self.has_absent_agent || self.awaits_confirmation()
    }

    pub(super) fn awaits_confirmation(&self) -> bool {
        !self.starts.is_empty()
    }

    /// Compares `ports` with those of the last call. Updates each node's digest, and notes when a port has changed on
    /// a node or gained a host. The first call only sets the digests.
    pub(super) fn record_changes(&mut self, ports: &ServicePorts, now: Instant) {
        let previous = self.ports.replace(ports.clone());
        let is_first = previous.is_none();
        let previous = previous.unwrap_or_default();

        let mut changed = BTreeMap::new();
        for Change { key: port, old, new } in previous.changes(ports) {
            let before = old.map(|balancer| ready_endpoints(port, balancer)).unwrap_or_default();
            let after = new.map(|balancer| ready_endpoints(port, balancer)).unwrap_or_default();
            if after.is_empty() {
                self.joined.remove(port);
            } else if !is_first && !hosts(&after).is_subset(&hosts(&before)) {
                self.joined.insert(*port, now);
            }

            for (node, hash) in before.symmetric_difference(&after) {
                // XOR adds the hash of a new endpoint, and cancels that of a removed one.
                *self.digests.entry(*node).or_default() ^= hash;
                if !is_first {
                    changed
                        .entry((*node, *port))
                        .or_insert_with(|| keeps_endpoints(node, &before, &after));
                }
            }
        }

        for ((node, port), has_kept_endpoints) in changed {
            let changes = self.changes.entry(node).or_default();
            let earlier = changes.remove(&port);
            let only_adds_pods =
                has_kept_endpoints && earlier.as_ref().is_none_or(|change| change.only_adds_pods);

            let mut new_pods = earlier.map(|change| change.new_pods).unwrap_or_default();
            let before = udp_pods(&previous, &port, &node);
            let after = udp_pods(ports, &port, &node);
            new_pods.retain(|pod, _| after.contains(pod));
            new_pods.extend(after.difference(&before).map(|pod| (*pod, now)));

            let digest = self.digests[&node];
            changes.insert(port, PortChange { at: now, digest, new_pods, only_adds_pods });
        }
    }

    /// `None` for a node that has never had an endpoint.
    pub(super) fn digest(&self, node: &str) -> Option<u64> {
        self.digests.get(&Symbol::from(node)).copied()
    }

    /// Forgets each peer's changes up to the last one that has the digest which it has `reported`.
    fn forget_confirmed(&mut self, view: &View, reported: &ReportedDigests) {
        self.agreed.retain(|node, _| view.config.remote_peer(node).is_some());

        for peer in view.config.probed_peers() {
            let Some(digest) = reported_digest(peer, reported) else { continue };
            let mut is_known = self.digest(&peer.id) == Some(digest);

            if let Some(changes) = self.changes.get_mut(&Symbol::from(peer.id.as_str())) {
                let confirmed = changes.values().filter(|change| change.digest == digest);
                if let Some(latest) = confirmed.map(|change| change.at).max() {
                    changes.retain(|_, change| change.at > latest);
                    is_known = true;
                }
            }
            if is_known {
                self.agreed.insert(peer.id.clone(), digest);
            }
        }
    }

    /// The running agents that report endpoints which this host has not seen. One that is merely behind is left out.
    pub(super) fn mismatches(
        &self,
        view: &View,
        probes: &Probes,
        reported: &ReportedDigests,
    ) -> BTreeMap<String, Mismatch> {
        let mut mismatches = BTreeMap::new();
        if view.ports.is_empty() {
            return mismatches;
        }

        for peer in view.config.probed_peers() {
            let Some(reported) = reported_digest(peer, reported) else { continue };
            let known = self.digest(&peer.id).unwrap_or(0);

            let is_seen = reported == known || self.agreed.get(&peer.id) == Some(&reported);
            let is_running = has_agent(peer, probes) && !self.starts.contains_key(&peer.id);
            if is_running && !is_seen {
                mismatches.insert(peer.id.clone(), Mismatch { reported, known });
            }
        }
        mismatches
    }

    /// The ports that have changed on each peer since its agent stopped. Also forgets the changes that a peer's agent
    /// has outlived.
    fn missed_changes(&mut self, view: &View, probes: &Probes) -> OutdatedPorts {
        let mut outdated = OutdatedPorts::new();
        for (node, mut changes) in std::mem::take(&mut self.changes) {
            let Some(peer) = view.config.remote_peer(&node) else { continue };
            let Some((answered, age)) = last_answer(peer, probes) else {
                // A silent peer may return without its agent.
                if view.silent_hosts().contains_key(&peer.id) {
                    changes.retain(|port, _| view.ports.contains_key(port));
                    self.changes.insert(node, changes);
                }
                continue;
            };

            // Ages are whole seconds, so a change that has counted once is not compared again.
            if age < AGENT_TIMEOUT || !self.outdated.contains_key(&peer.id) {
                // The agent last ran at `answered - age`. Keep the changes that it may have missed.
                changes.retain(|_, change| answered <= change.at + age + MARGIN);
            }
            if changes.is_empty() {
                continue;
            }

            if age >= AGENT_TIMEOUT {
                let missed = changes.iter().filter(|(port, change)| change.outdates(port, view));
                outdated.insert(peer.id.clone(), missed.map(|(port, _)| *port).collect());
            }
            self.changes.insert(node, changes);
        }
        outdated
    }

    /// Adds the ports that have gained a host, for the peers that were silent without an agent.
    fn add_missed_hosts(
        &mut self,
        outdated: &mut OutdatedPorts,
        view: &View,
        probes: &Probes,
        now: Instant,
    ) {
        self.silences.retain(|node, _| view.config.remote_peer(node).is_some());
        for node in view.silent_hosts().keys() {
            self.silences.insert(node.clone(), now);
        }

        for (node, silence) in &self.silences {
            let answer = view.config.remote_peer(node).and_then(|peer| last_answer(peer, probes));
            let Some((answered, age)) = answer else { continue };
            // The agent last ran at `answered - age`.
            let was_absent_at = |time: Instant| answered <= time + age + MARGIN;
            if age < AGENT_TIMEOUT || !was_absent_at(*silence) {
                continue;
            }

            for (port, joined) in &self.joined {
                if was_absent_at(*joined) && has_other_host(view, port, node) {
                    outdated.entry(node.clone()).or_default().insert(*port);
                }
            }
        }
    }

    /// Adds the peers whose agents have been gone for long. One whose agent left before this one started may have
    /// missed anything, so all its ports are outdated.
    fn add_long_absences(
        &mut self,
        outdated: &mut OutdatedPorts,
        view: &View,
        probes: &Probes,
        now: Instant,
    ) {
        let first_update = *self.first_update.get_or_insert(now);
        for peer in view.config.probed_peers() {
            let Some((answered, age)) = last_answer(peer, probes) else { continue };
            if age < LONG_ABSENCE || view.ports.is_empty() {
                continue;
            }

            let left_after_first_update = first_update + age <= answered;
            if left_after_first_update {
                outdated.entry(peer.id.clone()).or_default();
            } else {
                outdated.insert(peer.id.clone(), view.ports.keys().copied().collect());
            }
        }
    }

    /// Keeps the ports outdated of a peer whose agent has returned, until it reports this host's digest. An agent
    /// sets the clock before it has applied its first plan.
    fn add_starting_agents(
        &mut self,
        outdated: &mut OutdatedPorts,
        view: &View,
        probes: &Probes,
        reported: &ReportedDigests,
        now: Instant,
    ) {
        let starts = std::mem::take(&mut self.starts);
        for (node, ports) in &self.outdated {
            let Some(peer) = view.config.remote_peer(node) else { continue };
            let known = self.digest(node).unwrap_or(0);
            let has_confirmed = reported_digest(peer, reported).unwrap_or(0) == known;
            if ports.is_empty() || has_confirmed || !has_agent(peer, probes) {
                continue;
            }

            let start = starts.get(node).copied().unwrap_or(now);
            if now < start + START_TIME {
                outdated.entry(node.clone()).or_default().extend(ports);
                self.starts.insert(node.clone(), start);
            }
        }
    }

    /// The outdated peers on which all Pods of a UDP port have started after the agent has stopped. Their data planes
    /// would lead the port's sessions to Pods that are gone.
    fn lost_sessions(
        &self,
        outdated: &OutdatedPorts,
        view: &View,
        probes: &Probes,
    ) -> LostSessions {
        let mut lost = LostSessions::new();
        for (node, changes) in &self.changes {
            let Some(peer) = view.config.remote_peer(node) else { continue };
            let Some((answered, age)) = last_answer(peer, probes) else { continue };
            if !outdated.contains_key(&peer.id) || age < AGENT_TIMEOUT {
                continue;
            }

            for (port, change) in changes {
                // The agent last set the clock at `answered - age`.
                let is_missed = |pod: &IpAddr| {
                    change
                        .new_pods
                        .get(pod)
                        .is_some_and(|added| answered + LAST_TICK < *added + age)
                };
                let pods = udp_pods(&view.ports, port, node);
                if !pods.is_empty() && pods.iter().all(is_missed) {
                    lost.entry(*port).or_default().insert(peer.id.clone());
                }
            }
        }
        lost
    }

    pub(super) fn add_to(&self, view: &mut View) {
        view.set_lost_sessions(self.lost_sessions.clone());
        view.set_outdated_ports(self.outdated.clone());
    }
}

/// When the peer's data plane last answered, and for how long its agent had not set the clock then.
fn last_answer(peer: &Peer, probes: &Probes) -> Option<(Instant, Duration)> {
    peer.addresses.iter().find_map(|address| match probes.get(address)? {
        Probe::Answered(reply) => {
            Some((reply.at.into_std(), Duration::from_secs(reply.age.into())))
        }
        _ => None,
    })
}

fn has_agent(peer: &Peer, probes: &Probes) -> bool {
    last_answer(peer, probes).is_some_and(|(_, age)| age < AGENT_TIMEOUT)
}

/// Whether the peer's agent is gone, but not for so long that the plan has given the peer up.
fn has_lost_agent(peer: &Peer, probes: &Probes) -> bool {
    peer.addresses.iter().any(|address| match probes.get(address) {
        Some(Probe::Answered(reply)) => {
            reply.has_agent() && Duration::from_secs(reply.age.into()) >= AGENT_TIMEOUT
        }
        _ => false,
    })
}

fn reported_digest(peer: &Peer, reported: &ReportedDigests) -> Option<u64> {
    peer.addresses.iter().find_map(|address| reported.get(address).copied())
}

fn has_other_host(view: &View, port: &TransportAddr, node: &str) -> bool {
    let Some(balancer) = view.ports.get(port) else { return false };
    ready_endpoints(port, balancer).iter().any(|(host, _)| &**host != node)
}

/// The addresses of a UDP port's Pods on a node, including terminating ones. Empty for another protocol.
fn udp_pods(ports: &ServicePorts, port: &TransportAddr, node: &str) -> BTreeSet<IpAddr> {
    let (vip, _, Protocol::Udp) = port else { return BTreeSet::new() };
    let Some(balancer) = ports.get(port) else { return BTreeSet::new() };

    let mut pods = BTreeSet::new();
    for pod in balancer.backends.iter() {
        if pod.node.as_deref() == Some(node) && pod.address.is_ipv4() == vip.is_ipv4() {
            pods.insert(pod.address);
        }
    }
    pods
}

/// Whether a node had endpoints before a change, and still has all of them.
fn keeps_endpoints(
    node: &Symbol,
    before: &BTreeSet<(Symbol, u64)>,
    after: &BTreeSet<(Symbol, u64)>,
) -> bool {
    let mut previous = before.range((*node, 0)..=(*node, u64::MAX)).peekable();
    previous.peek().is_some() && previous.all(|endpoint| after.contains(endpoint))
}

fn hosts(endpoints: &BTreeSet<(Symbol, u64)>) -> BTreeSet<Symbol> {
    endpoints.iter().map(|(node, _)| *node).collect()
}

/// The node and hash of each ready endpoint. A terminating Pod is left out, so that traffic has left before it stops.
fn ready_endpoints(port: &TransportAddr, balancer: &LoadBalancer) -> BTreeSet<(Symbol, u64)> {
    let (vip, number, protocol) = *port;
    let frontend = hash::of_client(0, vip).mix(number.into()).mix(protocol as u64);

    // A Pod's node enforces the source ranges.
    let mut seed = frontend.mix(balancer.source_ranges.is_some().into()).value();
    for range in balancer.source_ranges.iter().flatten() {
        seed = hash::of_client(seed, range.addr()).mix(range.prefix_len().into()).value();
    }

    let mut endpoints = BTreeSet::new();
    for pod in balancer.backends.iter().filter(|pod| pod.weight > 0) {
        if let Some(node) = pod.node
            && pod.address.is_ipv4() == vip.is_ipv4()
        {
            endpoints
                .insert((node, hash::of_client(seed, pod.address).mix(pod.port.into()).value()));
        }
    }
    endpoints
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::config::Config;
    use crate::view::{Paths, ProbeReply};

    #[test]
    fn a_deleted_node_without_endpoints_is_forgotten() {
        let text = "{localPeer: {id: a, address: 10.0.0.1}, election: file, interface: eth0, vip: 10.0.0.9}";
        let config = Arc::new(Config::parse(text, "test", "a").unwrap());
        let view = View::beginning(config, ServicePorts::new(), BTreeMap::new());
        let digests = [("a".into(), 0), ("empty".into(), 0), ("serving".into(), 7)].into();
        let mut peers = StalePeers { digests, ..StalePeers::default() };

        peers.update(&view, &Probes::new(), &ReportedDigests::new(), Instant::now());
        assert_eq!(
            ["a", "empty", "serving"].map(|node| peers.digest(node)),
            [Some(0), None, Some(7)]
        );
    }

    /// This host's view of the peer `b`, on which a Service has got a Pod at second 10.
    struct Observer {
        peers: StalePeers,
        view: View,
        start: Instant,
    }

    impl Observer {
        fn new() -> Self {
            let text = "localPeer: {id: a, address: 10.0.0.1}\nremotePeers: [{id: b, address: 10.0.0.2}]\n\
                        election: file\ninterface: eth0\nvip: 10.0.0.9\n\
                        loadBalancers: [{port: 80, bindToVip: true, backends: [{address: 10.0.0.2}]}]\n";
            let config = Arc::new(Config::parse(text, "test", "a").unwrap());

            let mut balancer = config.load_balancers[0].clone();
            let mut pod = balancer.backends[0];
            pod.node = Some("b".into());
            balancer.backends = [pod].into();
            let mut ports = ServicePorts::new();
            ports.insert(([10, 0, 0, 9].into(), 80, balancer.protocol), Arc::new(balancer));

            let start = Instant::now();
            let mut peers = StalePeers::default();
            peers.record_changes(&ServicePorts::new(), start);
            peers.record_changes(&ports, start + Duration::from_secs(10));
            Self { peers, view: View::beginning(config, ports, BTreeMap::new()), start }
        }

        /// The peer answers with an agent of this `age`, which has sent `digest`. Returns whether it is outdated, and
        /// whether it counts as ahead.
        fn hear(&mut self, second: u64, age: u32, digest: u64) -> (bool, bool) {
            let now = self.start + Duration::from_secs(second);
            let reply = ProbeReply {
                at: now.into(),
                version: [0; 3],
                hash: 0,
                digest: 0,
                age,
                stale: false,
                narrow: false,
                paths: Paths::default(),
                served: None,
            };
            let address = IpAddr::from([10, 0, 0, 2]);
            let probes = Probes::from([(address, Probe::Answered(reply))]);
            let reported = ReportedDigests::from([(address, digest)]);

            self.peers.update(&self.view, &probes, &reported, now);
            let mismatches = self.peers.mismatches(&self.view, &probes, &reported);
            (self.peers.outdated.contains_key("b"), mismatches.contains_key("b"))
        }
    }

    #[test]
    fn a_returning_agent_stays_outdated_until_it_confirms() {
        let mut observer = Observer::new();
        let current = observer.peers.digest("b").unwrap();

        assert_eq!(observer.hear(14, 6, 0), (true, false));
        assert_eq!(observer.hear(15, 0, 0), (true, false));
        assert_eq!(observer.hear(16, 0, current), (false, false));
    }

    #[test]
    fn a_returning_agent_that_never_confirms_is_used_after_a_while() {
        let mut observer = Observer::new();
        let steps = [(14, 6), (15, 0), (19, 0), (20, 0)];
        let outdated = steps.map(|(second, age)| observer.hear(second, age, 0).0);
        assert_eq!(outdated, [true, true, true, false]);
    }

    #[test]
    fn a_peer_that_is_behind_does_not_count_as_ahead() {
        let mut observer = Observer::new();
        let agreed = observer.peers.digest("b").unwrap();
        assert_eq!(observer.hear(11, 0, agreed), (false, false));

        observer.peers.digests.insert("b".into(), 1);
        assert_eq!(observer.hear(20, 0, agreed), (false, false));
        assert_eq!(observer.hear(21, 0, 2), (false, true));
    }
}
