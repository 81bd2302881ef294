//! Finds the Service ports that have changed on a peer since its agent stopped. Performs no I/O.
//!
//! That peer's data plane delivers to Pods that are gone, and not to new ones. All other ports keep using it. So
//! does a port with session affinity that has only gained Pods there, because its clients would lose theirs.
//!
//! An agent confirms the changes that it has applied with a digest of its endpoints. If that matches none of this
//! host's, a change counts as applied once the agent has outlived it.
//!
//! A peer that returns from a silence would get slots back whose connections began elsewhere. It cannot look for them
//! on hosts that joined a port after its agent stopped, so such ports count as changed too.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use kube_vip_base::{Change, Symbol};
use kube_vip_common::hash::of_client as hash_address;

use super::ahead::Mismatch;
use super::probe_answer::{ProbeAnswer, has_agent, has_recently_lost_agent, last_answer};
use crate::config::{Affinity, Config, LoadBalancer, Peer, Protocol, ServicePorts, TransportAddr};
use crate::view::{LostSessions, OutdatedPorts, Probes, View};

/// Peers are given up after 30 s. By then the plan must know even of those that have missed nothing.
const LONG_ABSENCE: Duration = Duration::from_secs(25);

/// The time that a returning agent has to confirm its first plan.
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

/// A ready endpoint of a Service port.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Endpoint {
    node: Symbol,
    /// A hash of everything that the node's data plane must know to serve the endpoint.
    fingerprint: u64,
}

impl PortChange {
    /// Whether a node that has missed this change must get no more connections of `port`.
    ///
    /// The exception is a port with session affinity that has only gained Pods on that node. The old Pods still work
    /// there, and their clients must stay with them.
    fn requires_avoiding_node(&self, port: &TransportAddr, view: &View) -> bool {
        let balancer = view.ports.get(port);
        let has_affinity = balancer.is_some_and(|balancer| balancer.affinity == Affinity::ClientIp);
        let must_keep_clients = has_affinity && self.only_adds_pods;
        !must_keep_clients
    }

    /// Whether a peer cannot know of `pod`, because its agent was surely not running when this change added the Pod.
    /// `answer` is that peer's last answer to a probe.
    fn is_pod_unknown_to_peer(&self, pod: &IpAddr, answer: &ProbeAnswer) -> bool {
        self.new_pods.get(pod).is_some_and(|added_at| answer.agent_has_surely_missed(*added_at))
    }
}

impl StalePeers {
    /// Finds, for each peer, the Service ports that are outdated there. Returns whether the result has changed.
    ///
    /// A port is outdated on a peer whose agent has missed a change of its Pods or hosts, or has been gone for too long
    /// to tell. It stays so until a restarted agent has caught up. `reported` has each peer's last hash of its applied
    /// endpoints.
    pub(super) fn update(
        &mut self,
        view: &View,
        probes: &Probes,
        reported: &ReportedDigests,
        now: Instant,
    ) -> bool {
        self.forget_departed_nodes(&view.config);
        self.forget_confirmed_changes(view, reported);
        // Also note whether any peer has lost its agent, since each change then needs a full plan.
        self.has_absent_agent =
            view.config.probed_peers().any(|peer| has_recently_lost_agent(peer, probes));

        let mut outdated = self.update_missed_changes(view, probes);
        self.add_ports_with_new_hosts(&mut outdated, view, probes, now);
        self.add_long_absences(&mut outdated, view, probes, now);
        self.keep_ports_of_restarting_peers(&mut outdated, view, probes, reported, now);

        // Existing UDP sessions normally stay on an outdated peer. They are lost if all Pods that it knows are gone.
        let lost_sessions = self.find_lost_udp_sessions(&outdated, view, probes);
        let has_changed = outdated != self.outdated || lost_sessions != self.lost_sessions;
        self.outdated = outdated;
        self.lost_sessions = lost_sessions;
        has_changed
    }

    /// Forgets the digests of the nodes that have left the cluster and have no endpoints any more.
    fn forget_departed_nodes(&mut self, config: &Config) {
        self.digests.retain(|node, digest| {
            let has_endpoints = *digest != 0;
            has_endpoints || **node == config.local_peer.id || config.remote_peer(node).is_some()
        });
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

    /// Compares the Service `ports` with those of the last call. Updates each node's digest, which is a hash of its
    /// endpoints, and notes when a port has changed on a node or has spread to a new node. The first call only sets the
    /// digests.
    pub(super) fn record_changes(&mut self, ports: &ServicePorts, now: Instant) {
        let Some(old_ports) = self.ports.replace(ports.clone()) else {
            self.set_first_digests(ports);
            return;
        };

        // Collect each node and port whose endpoints differ. The value is true if the node has only gained endpoints.
        let mut changed = BTreeMap::new();
        for Change { key: port, old, new } in old_ports.changes(ports) {
            let before = old.map(|balancer| ready_endpoints(port, balancer)).unwrap_or_default();
            let after = new.map(|balancer| ready_endpoints(port, balancer)).unwrap_or_default();
            self.record_added_host(port, &before, &after, now);

            for endpoint in before.symmetric_difference(&after) {
                // The digest is an XOR, so the same operation adds or removes an endpoint.
                self.toggle_in_digest(endpoint);
                changed
                    .entry((endpoint.node, *port))
                    .or_insert_with(|| has_only_gained_endpoints(endpoint.node, &before, &after));
            }
        }

        // Store each change until its node's agent confirms it. This needs the node's final digest, and so a second
        // pass.
        for ((node, port), has_only_added) in changed {
            // Only UDP needs the Pods' addresses, to find the sessions whose Pods are gone.
            let old_pods = udp_pods(&old_ports, &port, &node);
            let pods = udp_pods(ports, &port, &node);
            self.add_unconfirmed_change(node, port, has_only_added, &old_pods, &pods, now);
        }
    }

    /// Computes each node's digest from the first set of Service `ports`. A digest starts at zero, and each of the
    /// node's endpoints is added to it by XOR.
    fn set_first_digests(&mut self, ports: &ServicePorts) {
        for (port, balancer) in ports.iter() {
            for endpoint in ready_endpoints(port, balancer) {
                self.toggle_in_digest(&endpoint);
            }
        }
    }

    /// Adds a new endpoint to its node's digest, or takes a removed one out of it. XOR does both.
    fn toggle_in_digest(&mut self, endpoint: &Endpoint) {
        *self.digests.entry(endpoint.node).or_default() ^= endpoint.fingerprint;
    }

    /// Notes the time if a change has given `port` an endpoint on a node that had none `before`. Forgets that time once
    /// the port has no endpoints at all.
    fn record_added_host(
        &mut self,
        port: &TransportAddr,
        before: &BTreeSet<Endpoint>,
        after: &BTreeSet<Endpoint>,
        now: Instant,
    ) {
        if after.is_empty() {
            self.host_added_at.remove(port);
        } else if !hosts(after).is_subset(&hosts(before)) {
            self.host_added_at.insert(*port, now);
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

        // Keep the time at which each Pod was added, for as long as it exists.
        let mut new_pods = earlier.map(|change| change.new_pods).unwrap_or_default();
        new_pods.retain(|pod, _| pods.contains(pod));
        new_pods.extend(pods.difference(old_pods).map(|pod| (*pod, now)));

        let digest = self.digests[&node];
        changes.insert(port, PortChange { at: now, digest, new_pods, only_adds_pods });
    }

    /// The hash of the ready Service endpoints on `node`. `None` for a node that has never had an endpoint.
    pub(super) fn digest(&self, node: &str) -> Option<u64> {
        self.digests.get(&Symbol::from(node)).copied()
    }

    /// Forgets the changes that the peers have confirmed, by reporting the hash ("digest") of their endpoints.
    ///
    /// If a `reported` digest matches this host's current or an earlier one, it is remembered for [`Self::mismatches`].
    fn forget_confirmed_changes(&mut self, view: &View, reported: &ReportedDigests) {
        self.last_shared_digests.retain(|node, _| view.config.remote_peer(node).is_some());

        for peer in view.config.probed_peers() {
            let Some(digest) = reported_digest(peer, reported) else { continue };

            let is_current_digest = self.digest(&peer.id) == Some(digest);

            // A peer that reports the digest of some change has applied it and all earlier ones, so these are removed.
            let has_confirmed_changes = self.forget_changes_up_to(&peer.id, digest);
            if is_current_digest || has_confirmed_changes {
                self.last_shared_digests.insert(peer.id.clone(), digest);
            }
        }
    }

    /// Forgets the latest unconfirmed change that has given `node` this `digest`, and all earlier ones, because a node
    /// with that digest has applied them. Returns whether there was such a change.
    fn forget_changes_up_to(&mut self, node: &str, digest: u64) -> bool {
        let Some(changes) = self.unconfirmed_changes.get_mut(&Symbol::from(node)) else {
            return false;
        };

        let matching = changes.values().filter(|change| change.digest == digest);
        let Some(confirmed_until) = matching.map(|change| change.at).max() else { return false };

        changes.retain(|_, change| change.at > confirmed_until);
        true
    }

    /// Finds the peers that may know of Pods which this host has missed.
    ///
    /// Each agent reports a digest of the endpoints on its own node. A running agent is returned if its digest matches
    /// none that this host has computed for that node.
    pub(super) fn mismatches(
        &self,
        view: &View,
        probes: &Probes,
        reported_digests: &ReportedDigests,
    ) -> BTreeMap<String, Mismatch> {
        let mut mismatches = BTreeMap::new();
        if view.ports.is_empty() {
            return mismatches;
        }

        for peer in view.config.probed_peers() {
            let Some(reported) = reported_digest(peer, reported_digests) else { continue };

            // A node without endpoints has the digest zero.
            let known = self.digest(&peer.id).unwrap_or(0);

            // If the digest matches an earlier one that this host has computed, the peer is merely behind.
            let is_behind = self.last_shared_digests.get(&peer.id) == Some(&reported);

            // A restarted agent counts only once it has applied its first plan.
            let is_running =
                has_agent(peer, probes) && !self.unconfirmed_restarts.contains_key(&peer.id);
            if is_running && reported != known && !is_behind {
                mismatches.insert(peer.id.clone(), Mismatch { reported, known });
            }
        }
        mismatches
    }

    /// Returns the changed Service ports that each peer with a stopped agent has missed. Forgets the changes that no
    /// peer can have missed.
    ///
    /// A peer's eBPF programs answer probes even without their agent, and say when it last ran.
    fn update_missed_changes(&mut self, view: &View, probes: &Probes) -> OutdatedPorts {
        let mut outdated = OutdatedPorts::new();

        // Each node's changes are taken out, and put back if they still matter.
        for (node, mut changes) in std::mem::take(&mut self.unconfirmed_changes) {
            let Some(peer) = view.config.remote_peer(&node) else { continue };
            let Some(answer) = last_answer(peer, probes) else {
                // The peer does not answer probes. If it is in an outage, its data plane may come back without an
                // agent, so keep the changes of the ports that still exist. Otherwise the changes are dropped.
                if view.silent_hosts().contains_key(&peer.id) {
                    changes.retain(|port, _| view.ports.contains_key(port));
                    self.unconfirmed_changes.insert(node, changes);
                }
                continue;
            };

            // An agent that still ran after a change has presumably applied it. But the reported stop time varies by a
            // second. To avoid flapping, a peer that is already outdated keeps its changes until its agent is back.
            let was_outdated = self.outdated.contains_key(&peer.id);
            let stays_outdated = !answer.is_agent_running() && was_outdated;
            if !stays_outdated {
                changes.retain(|_, change| answer.agent_may_have_missed(change.at));
            }
            if changes.is_empty() {
                continue;
            }

            if !answer.is_agent_running() {
                outdated.insert(peer.id.clone(), ports_to_avoid(&changes, view));
            }
            self.unconfirmed_changes.insert(node, changes);
        }
        outdated
    }

    /// Handles the peers that were unreachable for a while and have come back without their agent. Adds to `outdated`
    /// the ports that have gained another host since that agent stopped.
    ///
    /// Such a peer does not know the new host. So the peer could not pass on the segments of that host's connections.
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
            let Some(peer) = view.config.remote_peer(node) else { continue };
            let Some(answer) = last_answer(peer, probes) else { continue };

            // The agent is not running, and may already have stopped when the peer was last silent.
            let is_back_without_agent =
                !answer.is_agent_running() && answer.agent_may_have_missed(*silent_at);
            if !is_back_without_agent {
                continue;
            }

            for (port, added_at) in &self.host_added_at {
                if answer.agent_may_have_missed(*added_at)
                    && has_pod_on_other_node(view, port, node)
                {
                    outdated.entry(node.clone()).or_default().insert(*port);
                }
            }
        }
    }

    /// Adds to `outdated` the peers whose agents have been gone for at least [`LONG_ABSENCE`]. If a peer's agent
    /// stopped before the local agent started, it may have missed any change, so all ports are outdated there.
    fn add_long_absences(
        &mut self,
        outdated: &mut OutdatedPorts,
        view: &View,
        probes: &Probes,
        now: Instant,
    ) {
        let own_start = *self.first_update.get_or_insert(now);
        for peer in view.config.probed_peers() {
            let Some(answer) = last_answer(peer, probes) else { continue };
            if answer.agent_last_ran_ago < LONG_ABSENCE || view.ports.is_empty() {
                continue;
            }

            if answer.has_agent_run_since(own_start) {
                // This host has seen every change that the peer has missed. The plan gives up a peer whose agent stays
                // away, unless `outdated` says exactly which ports to avoid there. So the peer needs an entry, even an
                // empty one.
                outdated.entry(peer.id.clone()).or_default();
            } else {
                outdated.insert(peer.id.clone(), view.ports.keys().copied().collect());
            }
        }
    }

    /// Copies a peer's outdated ports from the last result into the new one, `outdated`, while its agent restarts. A
    /// new agent shows as running before it has updated its data plane.
    ///
    /// The ports stay until the agent reports the expected hash ("digest") of its endpoints, or for at most
    /// [`START_TIME`].
    fn keep_ports_of_restarting_peers(
        &mut self,
        outdated: &mut OutdatedPorts,
        view: &View,
        probes: &Probes,
        reported: &ReportedDigests,
        now: Instant,
    ) {
        let earlier_restarts = std::mem::take(&mut self.unconfirmed_restarts);

        // A peer in the last result had no agent. If it has an agent again, that agent has restarted.
        let last_result = &self.outdated;
        for (node, ports) in last_result {
            let Some(peer) = view.config.remote_peer(node) else { continue };

            // A node without endpoints has the digest zero.
            let expected_digest = self.digest(node).unwrap_or(0);
            let has_confirmed = reported_digest(peer, reported).unwrap_or(0) == expected_digest;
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

    /// For each UDP port, finds the peers whose sessions are lost, because their data plane knows only Pods that no
    /// longer exist.
    ///
    /// That is so if all of the port's current Pods on the peer were added while its agent was gone. Only the peers in
    /// `outdated`, which have missed changes, are examined.
    fn find_lost_udp_sessions(
        &self,
        outdated: &OutdatedPorts,
        view: &View,
        probes: &Probes,
    ) -> LostSessions {
        let mut lost = LostSessions::new();

        // Only the changes that a peer's agent has not confirmed can be unknown to it.
        for (node, changes) in &self.unconfirmed_changes {
            let Some(peer) = view.config.remote_peer(node) else { continue };
            let Some(answer) = last_answer(peer, probes) else { continue };
            if !outdated.contains_key(&peer.id) || answer.is_agent_running() {
                continue;
            }

            for (port, change) in changes {
                let pods = udp_pods(&view.ports, port, node);
                if !pods.is_empty()
                    && pods.iter().all(|pod| change.is_pod_unknown_to_peer(pod, &answer))
                {
                    lost.entry(*port).or_default().insert(peer.id.clone());
                }
            }
        }
        lost
    }

    /// Replaces two results in `view`: the peers whose UDP sessions have lost their Pods, and the Service ports that
    /// must avoid each peer because it has missed their changes.
    pub(super) fn write_into(&self, view: &mut View) {
        view.set_lost_sessions(self.lost_sessions.clone());
        view.set_outdated_ports(self.outdated.clone());
    }
}

/// The ports for which a node that has missed these `changes` must get no more connections.
fn ports_to_avoid(
    changes: &BTreeMap<TransportAddr, PortChange>,
    view: &View,
) -> BTreeSet<TransportAddr> {
    let missed = changes.iter().filter(|(port, change)| change.requires_avoiding_node(port, view));
    missed.map(|(port, _)| *port).collect()
}

fn reported_digest(peer: &Peer, reported: &ReportedDigests) -> Option<u64> {
    peer.addresses.iter().find_map(|address| reported.get(address).copied())
}

fn has_pod_on_other_node(view: &View, port: &TransportAddr, node: &str) -> bool {
    let Some(balancer) = view.ports.get(port) else { return false };
    ready_endpoints(port, balancer).iter().any(|endpoint| endpoint.node.as_str() != node)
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
fn has_only_gained_endpoints(
    node: Symbol,
    before: &BTreeSet<Endpoint>,
    after: &BTreeSet<Endpoint>,
) -> bool {
    let first = Endpoint { node, fingerprint: u64::MIN };
    let last = Endpoint { node, fingerprint: u64::MAX };
    let mut on_node = before.range(first..=last).peekable();
    on_node.peek().is_some() && on_node.all(|endpoint| after.contains(endpoint))
}

fn hosts(endpoints: &BTreeSet<Endpoint>) -> BTreeSet<Symbol> {
    endpoints.iter().map(|endpoint| endpoint.node).collect()
}

/// The node and a fingerprint of each ready endpoint of `port`. The fingerprint hashes everything that the node's data
/// plane must know to serve the endpoint, so it changes whenever the node needs an update.
///
/// A terminating Pod, whose weight is 0, is left out, so that traffic has left before it stops.
fn ready_endpoints(port: &TransportAddr, balancer: &LoadBalancer) -> BTreeSet<Endpoint> {
    let (vip, ..) = port;
    let seed = hash_frontend(port, balancer);

    let mut endpoints = BTreeSet::new();
    for pod in balancer.backends.iter().filter(|pod| pod.weight > 0) {
        if let Some(node) = pod.node
            && pod.address.is_ipv4() == vip.is_ipv4()
        {
            let fingerprint = hash_address(seed, pod.address).mix(pod.port.into()).value();
            endpoints.insert(Endpoint { node, fingerprint });
        }
    }
    endpoints
}

/// Hashes what all endpoints of a Service port have in common: its address, number and protocol, and the allowed source
/// ranges. Those ranges count because it is the Pod's node that enforces them.
fn hash_frontend(port: &TransportAddr, balancer: &LoadBalancer) -> u64 {
    let (vip, number, protocol) = *port;
    let has_source_ranges = balancer.source_ranges.is_some();
    let mut hash = hash_address(0, vip)
        .mix(number.into())
        .mix(protocol as u64)
        .mix(has_source_ranges.into())
        .value();

    for range in balancer.source_ranges.iter().flatten() {
        hash = hash_address(hash, range.addr()).mix(range.prefix_len().into()).value();
    }
    hash
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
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
