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
use super::probe_answer::{has_agent, has_lost_agent, last_answer};
use crate::config::{Affinity, LoadBalancer, Peer, Protocol, ServicePorts, TransportAddr};
use crate::view::{LostSessions, OutdatedPorts, Probes, View};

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
    unconfirmed_changes: BTreeMap<Symbol, BTreeMap<TransportAddr, PortChange>>,
    /// When each port last gained a host.
    host_added_at: BTreeMap<TransportAddr, Instant>,
    /// When each peer was last silent.
    last_silent_at: BTreeMap<String, Instant>,
    /// By peer, the last reported digest that this host has had too.
    last_shared_digests: BTreeMap<String, u64>,
    /// When the agents returned that have yet to confirm their first plan.
    unconfirmed_restarts: BTreeMap<String, Instant>,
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
    /// Whether a node that has missed this change must get no more connections of `port`.
    ///
    /// That is so unless the port has session affinity and has only gained Pods there. The node's old Pods then still
    /// work, and avoiding it would take their clients away from them.
    fn outdates(&self, port: &TransportAddr, view: &View) -> bool {
        let balancer = view.ports.get(port);
        let has_affinity = balancer.is_some_and(|balancer| balancer.affinity == Affinity::ClientIp);
        !(has_affinity && self.only_adds_pods)
    }
}

impl StalePeers {
    /// Finds, for each peer, the Service ports that are outdated there: its agent was not running when they changed, so
    /// its data plane still has their old Pods. Returns whether the result has changed.
    ///
    /// `reported` has the hash that each peer's agent has last sent of the endpoints that it has applied.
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

        self.forget_confirmed_changes(view, reported);
        self.has_absent_agent = config.probed_peers().any(|peer| has_lost_agent(peer, probes));

        let mut outdated = self.missed_changes(view, probes);
        self.add_ports_with_new_hosts(&mut outdated, view, probes, now);
        self.add_long_absences(&mut outdated, view, probes, now);
        self.add_starting_agents(&mut outdated, view, probes, reported, now);

        // Existing UDP sessions keep going to an outdated peer, unless all of their port's Pods there are new to it.
        let lost_sessions = self.lost_sessions(&outdated, view, probes);
        let has_changed = outdated != self.outdated || lost_sessions != self.lost_sessions;
        self.outdated = outdated;
        self.lost_sessions = lost_sessions;
        has_changed
    }

    /// Whether some peer's agent is away, or has restarted and not caught up yet. Each change of a Service must then be
    /// compared with that peer's state before it is applied, which takes a full plan.
    ///
    /// Otherwise the peer could be sent segments for a port that its data plane lacks, and its service proxy would
    /// reset them.
    pub(super) fn needs_full_plan_for_each_change(&self) -> bool {
        self.has_absent_agent || self.has_unconfirmed_restart()
    }

    /// Whether some peer's agent has restarted, and has yet to report that it has applied the current endpoints.
    pub(super) fn has_unconfirmed_restart(&self) -> bool {
        !self.unconfirmed_restarts.is_empty()
    }

    /// Compares `ports` with those of the last call. Updates each node's digest, and notes when a port has changed on a
    /// node or gained a host. The first call only sets the digests.
    pub(super) fn record_changes(&mut self, ports: &ServicePorts, now: Instant) {
        let old_ports = self.ports.replace(ports.clone());
        let is_first = old_ports.is_none();
        let old_ports = old_ports.unwrap_or_default();

        // Has an entry for each node and port whose endpoints differ, which says whether they were only added to.
        let mut only_added = BTreeMap::new();
        for Change { key: port, old, new } in old_ports.changes(ports) {
            let old_endpoints =
                old.map(|balancer| ready_endpoints(port, balancer)).unwrap_or_default();
            let new_endpoints =
                new.map(|balancer| ready_endpoints(port, balancer)).unwrap_or_default();
            if new_endpoints.is_empty() {
                self.host_added_at.remove(port);
            } else if !is_first && !hosts(&new_endpoints).is_subset(&hosts(&old_endpoints)) {
                self.host_added_at.insert(*port, now);
            }

            for (node, hash) in old_endpoints.symmetric_difference(&new_endpoints) {
                // XOR adds the hash of a new endpoint, and cancels that of a removed one.
                *self.digests.entry(*node).or_default() ^= hash;
                if !is_first {
                    only_added
                        .entry((*node, *port))
                        .or_insert_with(|| keeps_endpoints(node, &old_endpoints, &new_endpoints));
                }
            }
        }

        for ((node, port), has_only_added) in only_added {
            let old_pods = udp_pods(&old_ports, &port, &node);
            let pods = udp_pods(ports, &port, &node);
            self.add_unconfirmed_change(node, port, has_only_added, &old_pods, &pods, now);
        }
    }

    /// Notes that `port` has changed on `node`, merged with any earlier change that the node has not confirmed.
    /// `old_pods` and `pods` are the port's UDP Pods on that node before and after this change.
    fn add_unconfirmed_change(
        &mut self,
        node: Symbol,
        port: TransportAddr,
        has_only_added: bool,
        old_pods: &BTreeSet<IpAddr>,
        pods: &BTreeSet<IpAddr>,
        now: Instant,
    ) {
        let changes = self.unconfirmed_changes.entry(node).or_default();
        let earlier = changes.remove(&port);
        let only_adds_pods =
            has_only_added && earlier.as_ref().is_none_or(|change| change.only_adds_pods);

        let mut new_pods = earlier.map(|change| change.new_pods).unwrap_or_default();
        new_pods.retain(|pod, _| pods.contains(pod));
        new_pods.extend(pods.difference(old_pods).map(|pod| (*pod, now)));

        let digest = self.digests[&node];
        changes.insert(port, PortChange { at: now, digest, new_pods, only_adds_pods });
    }

    /// `None` for a node that has never had an endpoint.
    pub(super) fn digest(&self, node: &str) -> Option<u64> {
        self.digests.get(&Symbol::from(node)).copied()
    }

    /// Forgets the changes that the peers have confirmed. Each change records the digest that it leads to, so a peer
    /// that has `reported` this digest has applied that change and all earlier ones.
    ///
    /// Also remembers each reported digest that this host has or has had itself, for [`Self::mismatches`].
    fn forget_confirmed_changes(&mut self, view: &View, reported: &ReportedDigests) {
        self.last_shared_digests.retain(|node, _| view.config.remote_peer(node).is_some());

        for peer in view.config.probed_peers() {
            let Some(digest) = reported_digest(peer, reported) else { continue };
            let mut is_shared_digest = self.digest(&peer.id) == Some(digest);

            if let Some(changes) = self.unconfirmed_changes.get_mut(&Symbol::from(peer.id.as_str()))
            {
                let confirmed = changes.values().filter(|change| change.digest == digest);
                if let Some(latest) = confirmed.map(|change| change.at).max() {
                    changes.retain(|_, change| change.at > latest);
                    is_shared_digest = true;
                }
            }
            if is_shared_digest {
                self.last_shared_digests.insert(peer.id.clone(), digest);
            }
        }
    }

    /// The peers whose running agents report a digest of their endpoints that this host has never computed for them.
    /// They may know of Pods that this host has missed.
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

            // A peer that still reports an earlier digest of this host's is merely behind.
            let is_behind = self.last_shared_digests.get(&peer.id) == Some(&reported);
            let is_running =
                has_agent(peer, probes) && !self.unconfirmed_restarts.contains_key(&peer.id);
            if is_running && reported != known && !is_behind {
                mismatches.insert(peer.id.clone(), Mismatch { reported, known });
            }
        }
        mismatches
    }

    /// Returns the ports that have changed on each peer since its agent stopped. Also forgets the changes after which a
    /// peer's agent was still running, because it has presumably applied them.
    fn missed_changes(&mut self, view: &View, probes: &Probes) -> OutdatedPorts {
        let mut outdated = OutdatedPorts::new();
        for (node, mut changes) in std::mem::take(&mut self.unconfirmed_changes) {
            let Some(peer) = view.config.remote_peer(&node) else { continue };
            let Some(answer) = last_answer(peer, probes) else {
                // A silent peer may return without its agent.
                if view.silent_hosts().contains_key(&peer.id) {
                    changes.retain(|port, _| view.ports.contains_key(port));
                    self.unconfirmed_changes.insert(node, changes);
                }
                continue;
            };

            // The time at which an agent stopped is known only to a second, and varies between answers. So the changes
            // of a peer that is outdated already are kept as they are, until its agent runs again.
            if answer.is_agent_running() || !self.outdated.contains_key(&peer.id) {
                changes.retain(|_, change| answer.agent_may_have_missed(change.at));
            }
            if changes.is_empty() {
                continue;
            }

            if !answer.is_agent_running() {
                let missed = changes.iter().filter(|(port, change)| change.outdates(port, view));
                outdated.insert(peer.id.clone(), missed.map(|(port, _)| *port).collect());
            }
            self.unconfirmed_changes.insert(node, changes);
        }
        outdated
    }

    /// Handles the peers that were unreachable for a while and have come back without their agent. Adds to `outdated`
    /// the ports that have gained another host since that agent stopped.
    ///
    /// Such a peer would get connections that began on the new host meanwhile, and could not pass them on to it.
    fn add_ports_with_new_hosts(
        &mut self,
        outdated: &mut OutdatedPorts,
        view: &View,
        probes: &Probes,
        now: Instant,
    ) {
        self.last_silent_at.retain(|node, _| view.config.remote_peer(node).is_some());
        for node in view.silent_hosts().keys() {
            self.last_silent_at.insert(node.clone(), now);
        }

        for (node, silent_at) in &self.last_silent_at {
            let answer = view.config.remote_peer(node).and_then(|peer| last_answer(peer, probes));
            let Some(answer) = answer else { continue };
            if answer.is_agent_running() || !answer.agent_may_have_missed(*silent_at) {
                continue;
            }

            for (port, added_at) in &self.host_added_at {
                if answer.agent_may_have_missed(*added_at) && has_other_host(view, port, node) {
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
            let Some(answer) = last_answer(peer, probes) else { continue };
            if answer.agent_absence < LONG_ABSENCE || view.ports.is_empty() {
                continue;
            }

            if answer.has_agent_run_since(first_update) {
                // This host has seen every change that the peer has missed. Even an empty entry matters: it lets the
                // plan go on using the peer for all other ports, although its agent is gone.
                outdated.entry(peer.id.clone()).or_default();
            } else {
                outdated.insert(peer.id.clone(), view.ports.keys().copied().collect());
            }
        }
    }

    /// Handles the outdated peers whose agent has restarted. Their ports stay in `outdated` until the agent reports the
    /// same digest as this host has, or for at most [`START_TIME`].
    ///
    /// The probes show a new agent as running before it has applied its first plan.
    fn add_starting_agents(
        &mut self,
        outdated: &mut OutdatedPorts,
        view: &View,
        probes: &Probes,
        reported: &ReportedDigests,
        now: Instant,
    ) {
        let earlier_restarts = std::mem::take(&mut self.unconfirmed_restarts);
        let previously_outdated = &self.outdated;
        for (node, ports) in previously_outdated {
            let Some(peer) = view.config.remote_peer(node) else { continue };
            let known = self.digest(node).unwrap_or(0);
            let has_confirmed = reported_digest(peer, reported).unwrap_or(0) == known;
            if ports.is_empty() || has_confirmed || !has_agent(peer, probes) {
                continue;
            }

            let restarted_at = earlier_restarts.get(node).copied().unwrap_or(now);
            if now < restarted_at + START_TIME {
                outdated.entry(node.clone()).or_default().extend(ports);
                self.unconfirmed_restarts.insert(node.clone(), restarted_at);
            }
        }
    }

    /// For each UDP port, the outdated peers that know none of its current Pods there, because all of these were added
    /// while their agent was gone. Such a peer would lead the port's sessions to Pods that no longer exist.
    fn lost_sessions(
        &self,
        outdated: &OutdatedPorts,
        view: &View,
        probes: &Probes,
    ) -> LostSessions {
        let mut lost = LostSessions::new();
        for (node, changes) in &self.unconfirmed_changes {
            let Some(peer) = view.config.remote_peer(node) else { continue };
            let Some(answer) = last_answer(peer, probes) else { continue };
            if !outdated.contains_key(&peer.id) || answer.is_agent_running() {
                continue;
            }

            for (port, change) in changes {
                let is_missed = |pod: &IpAddr| {
                    let added_at = change.new_pods.get(pod);
                    added_at.is_some_and(|added_at| answer.agent_has_surely_missed(*added_at))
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

/// The node and a fingerprint of each ready endpoint of `port`. The fingerprint hashes everything that the node's data
/// plane must know to serve the endpoint, so it changes whenever the node needs an update.
///
/// A terminating Pod is left out, so that traffic has left before it stops.
fn ready_endpoints(port: &TransportAddr, balancer: &LoadBalancer) -> BTreeSet<(Symbol, u64)> {
    let (vip, number, protocol) = *port;
    // `hash::of_client` serves here as a hash of any IP address.
    let frontend = hash::of_client(0, vip).mix(number.into()).mix(protocol as u64);

    // The allowed source ranges are part of every fingerprint, because it is the Pod's node that enforces them.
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
    use crate::view::{Paths, Probe, ProbeReply};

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
