//! Finds the Service ports that have changed on a peer since its agent stopped. Performs no I/O.
//!
//! That peer's data plane delivers to Pods that are gone, and not to new ones. All other ports keep using it.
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
use crate::config::{LoadBalancer, Peer, ServicePorts, TransportAddr};
use crate::view::{OutdatedPorts, Probe, Probes, View};

/// An agent sets the clock of its data plane every second.
const AGENT_TIMEOUT: Duration = Duration::from_secs(3);

/// An exiting agent stops following Pods this long before it stops its clock.
const MARGIN: Duration = Duration::from_secs(2);

/// Peers are given up after 30 s. By then the plan must know even of those that have missed nothing.
const LONG_ABSENCE: Duration = Duration::from_secs(25);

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
    outdated: OutdatedPorts,
}

struct PortChange {
    at: Instant,
    /// The node's digest after all changes of that time.
    digest: u64,
}

impl StalePeers {
    /// Finds the outdated ports of each peer, and returns whether they have changed.
    pub(super) fn update(&mut self, view: &View, probes: &Probes, now: Instant) -> bool {
        let config = &view.config;
        // Forget the nodes that have left and have no endpoints, which is a digest of zero.
        self.digests.retain(|node, digest| {
            *digest != 0 || **node == config.local_peer.id || config.remote_peer(node).is_some()
        });

        let mut outdated = self.missed_changes(view, probes);
        self.add_missed_hosts(&mut outdated, view, probes, now);
        self.add_long_absences(&mut outdated, view, probes, now);
        let previous = std::mem::replace(&mut self.outdated, outdated);
        previous != self.outdated
    }

    /// Compares `ports` with those of the last call. Updates each node's digest, and notes when a port has changed on
    /// a node or gained a host. The first call only sets the digests.
    pub(super) fn record_changes(&mut self, ports: &ServicePorts, now: Instant) {
        let previous = self.ports.replace(ports.clone());
        let is_first = previous.is_none();

        let mut changed = BTreeSet::new();
        for Change { key: port, old, new } in previous.unwrap_or_default().changes(ports) {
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
                    changed.insert((*node, *port));
                }
            }
        }

        for (node, port) in changed {
            let change = PortChange { at: now, digest: self.digests[&node] };
            self.changes.entry(node).or_default().insert(port, change);
        }
    }

    /// `None` for a node that has never had an endpoint.
    pub(super) fn digest(&self, node: &str) -> Option<u64> {
        self.digests.get(&Symbol::from(node)).copied()
    }

    /// Forgets each peer's changes up to the last one that has the digest which it has `reported`.
    pub(super) fn forget_confirmed(&mut self, view: &View, reported: &BTreeMap<IpAddr, u64>) {
        for (node, changes) in &mut self.changes {
            let Some(peer) = view.config.remote_peer(node) else { continue };
            let digest = peer.addresses.iter().find_map(|address| reported.get(address));

            let confirmed = changes.values().filter(|change| Some(&change.digest) == digest);
            if let Some(latest) = confirmed.map(|change| change.at).max() {
                changes.retain(|_, change| change.at > latest);
            }
        }
    }

    /// The running agents whose `reported` digest differs from this host's, although they owe it no change.
    pub(super) fn mismatches(
        &self,
        view: &View,
        probes: &Probes,
        reported: &BTreeMap<IpAddr, u64>,
    ) -> BTreeMap<String, Mismatch> {
        let mut mismatches = BTreeMap::new();
        if view.ports.is_empty() {
            return mismatches;
        }

        for peer in view.config.probed_peers() {
            let digest = peer.addresses.iter().find_map(|address| reported.get(address));
            let Some(&reported) = digest else { continue };
            let known = self.digest(&peer.id).unwrap_or(0);

            let has_agent = last_answer(peer, probes).is_some_and(|(_, age)| age < AGENT_TIMEOUT);
            let changes = self.changes.get(&Symbol::from(peer.id.as_str()));
            if reported != known && has_agent && changes.is_none_or(BTreeMap::is_empty) {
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
                outdated.insert(peer.id.clone(), changes.keys().copied().collect());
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

    pub(super) fn add_to(&self, view: &mut View) {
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

fn has_other_host(view: &View, port: &TransportAddr, node: &str) -> bool {
    let Some(balancer) = view.ports.get(port) else { return false };
    ready_endpoints(port, balancer).iter().any(|(host, _)| &**host != node)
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

    #[test]
    fn a_deleted_node_without_endpoints_is_forgotten() {
        let text = "{localPeer: {id: a, address: 10.0.0.1}, election: file, interface: eth0, vip: 10.0.0.9}";
        let config = Arc::new(Config::parse(text, "test", "a").unwrap());
        let view = View::beginning(config, ServicePorts::new(), BTreeMap::new());
        let digests = [("a".into(), 0), ("empty".into(), 0), ("serving".into(), 7)].into();
        let mut peers = StalePeers { digests, ..StalePeers::default() };

        peers.update(&view, &Probes::new(), Instant::now());
        assert_eq!(
            ["a", "empty", "serving"].map(|node| peers.digest(node)),
            [Some(0), None, Some(7)]
        );
    }
}
