//! Times the silence of peers, which decides when their connections are reset. Performs no I/O and reads no clock.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_base::cadence::{RESET_AFTER, rounds};
use tokio::time::Instant;
use tracing::warn;

use super::dead_hosts::{self, DeadHosts};
use crate::config::{Config, Peer};
use crate::sources::neighbours::Hops;
use crate::sources::probes::Returned;
use crate::view::{Hop, Probe, Probes, Silence, SilentHost, SilentHosts, View};

/// Kubelets must reconnect before their Nodes count as unready.
const RESET_API_SERVER_AFTER: Duration = Duration::from_secs(3);

/// A live data plane answers a probe within this time. Until then the host keeps the slots that no other can take,
/// which also stalls the connections that pass it on their way to a draining backend.
const LAST_BACKEND_TIME: Duration = rounds(2.0);

/// The least time that the kernel needs to give up on a neighbour.
const NEIGHBOUR_TIMEOUT: Duration = Duration::from_secs(3);

/// The time for two probes, one of which a data plane must answer once its host is back.
const PROBE_TIMEOUT: Duration = rounds(2.5);

#[derive(Default)]
pub(super) struct Silences(BTreeMap<String, Timer>);

#[derive(Clone)]
struct Timer {
    host: SilentHost,
    since: Instant,
    noticed: Instant,
    has_api_server: bool,
    /// When its data plane must have answered, if its kernel answers again.
    probe_deadline: Option<Instant>,
    awaits_probe: bool,
}

pub(super) struct Observations<'a> {
    pub(super) config: &'a Config,
    /// The view of the last plan.
    pub(super) previous: &'a View,
    pub(super) hops: &'a Hops,
    pub(super) probes: &'a Probes,
    /// The hosts that ignore ping.
    pub(super) down: &'a BTreeMap<IpAddr, Instant>,
    pub(super) dead_hosts: &'a DeadHosts,
    /// The configured backends are API servers.
    pub(super) is_kubernetes: bool,
    /// How many times longer than usual the probe interval is.
    pub(super) probe_factor: u32,
}

impl Silences {
    /// Returns whether the view must be rebuilt.
    pub(super) fn update(&mut self, seen: &Observations<'_>, now: Instant) -> bool {
        self.0.retain(|id, _| seen.config.remote_peer(id).is_some());

        let mut has_changed = false;
        for peer in &seen.config.remote_peers {
            let Some(timer) = self.0.get_mut(&peer.id) else {
                if seen.is_unreachable(peer) && has_next_hop(&seen.previous.hops, peer) {
                    let mut timer = Timer::start(peer, seen, now);
                    timer.advance(peer, seen, now);
                    self.0.insert(peer.id.clone(), timer);
                    has_changed = true;
                }
                continue;
            };

            let before = timer.clone();
            timer.advance(peer, seen, now);
            has_changed |= before.host != timer.host || before.awaits_probe != timer.awaits_probe;
            if timer.has_ended(peer, seen) {
                self.0.remove(&peer.id);
                has_changed = true;
            }
        }
        has_changed
    }

    pub(super) fn add_to(&self, view: &mut View) {
        let mut hosts = SilentHosts::new();
        for (id, timer) in &self.0 {
            // Otherwise it would count as a host without an agent for a moment, and its ports be delegated.
            if timer.awaits_probe {
                dead_hosts::mark(timer.host.hops.keys(), &mut view.probes, &mut view.hops);
            }
            hosts.insert(id.clone(), timer.host.clone());
        }
        view.set_silent_hosts(hosts);
    }

    /// The hosts that get no new connections until their data plane has answered again.
    pub(super) fn returned(&self) -> Returned {
        let mut returned = Returned::new();
        for timer in self.0.values().filter(|timer| timer.awaits_probe) {
            returned.extend(timer.host.probes.keys().map(|address| (*address, timer.noticed)));
        }
        returned
    }

    /// Whether this host may be the silent one. When it returns, it gets segments of connections that began elsewhere.
    pub(super) fn include_all_peers(&self, config: &Config) -> bool {
        config.probed_peers().all(|peer| self.0.contains_key(&peer.id))
            && self.0.values().any(|timer| timer.host.keeps_connections())
    }

    pub(super) fn changes_in(&self, now: Instant) -> Option<Duration> {
        let limits = [RESET_API_SERVER_AFTER, LAST_BACKEND_TIME, RESET_AFTER];
        let times = self.0.values().flat_map(|timer| limits.map(|limit| timer.since + limit));
        times.filter_map(|time| time.checked_duration_since(now)).min()
    }
}

impl Timer {
    fn start(peer: &Peer, seen: &Observations<'_>, now: Instant) -> Self {
        let further = seen.config.link_addresses.get(&peer.id).into_iter().flatten();
        let host = SilentHost::new(seen.previous, peer.addresses.iter().chain(further));
        let since = if seen.dead_hosts.contains(peer) { now } else { now - NEIGHBOUR_TIMEOUT };
        Self {
            host,
            since,
            noticed: now,
            has_api_server: seen.has_api_server(peer),
            probe_deadline: None,
            awaits_probe: false,
        }
    }

    fn advance(&mut self, peer: &Peer, seen: &Observations<'_>, now: Instant) {
        let is_kernel_up = has_next_hop(seen.hops, peer)
            && !peer.addresses.iter().any(|address| seen.down.contains_key(address));
        let has_answered = self.has_answered(peer, seen);
        let is_back = is_kernel_up || has_answered;

        if is_back && self.host.had_data_plane() {
            self.probe_deadline.get_or_insert(now + PROBE_TIMEOUT * seen.probe_factor.max(1));
        } else if self.probe_deadline.take().is_some() && self.host.keeps_connections() {
            self.since = now;
        }
        self.awaits_probe = self.probe_deadline.is_some_and(|deadline| now < deadline)
            && seen.probes_of(peer).any(|probe| self.is_unanswered(probe));

        self.host.may_have_rebooted = self.probe_deadline.is_some() && !has_answered;

        let duration = now - self.since;
        self.host.has_lost_api_server =
            self.has_api_server && !is_back && duration >= RESET_API_SERVER_AFTER;
        let has_lost_all = duration >= RESET_AFTER
            || self.host.has_lost_api_server && seen.previous.ports.is_empty();

        let silence =
            if !has_answered && self.probe_deadline.is_some_and(|deadline| deadline <= now) {
                Silence::Rebooted
            } else if !is_back && has_lost_all {
                Silence::Dead
            } else if duration >= LAST_BACKEND_TIME {
                Silence::Prolonged
            } else {
                Silence::Brief
            };

        let kept_connections = self.host.keeps_connections();
        self.host.silence = silence;
        if kept_connections && !self.host.keeps_connections() && self.host.had_data_plane() {
            warn!(node = %peer.id, "the node is dead or has rebooted; resetting its connections");
        }
    }

    fn is_unanswered(&self, probe: &Probe) -> bool {
        match probe {
            Probe::Silent => true,
            Probe::Answered(reply) => reply.at <= self.noticed,
            Probe::Pending | Probe::Left => false,
        }
    }

    fn has_answered(&self, peer: &Peer, seen: &Observations<'_>) -> bool {
        seen.probes_of(peer)
            .any(|probe| matches!(probe, Probe::Answered(reply) if reply.at > self.noticed))
    }

    fn has_ended(&self, peer: &Peer, seen: &Observations<'_>) -> bool {
        !seen.is_unreachable(peer)
            && !self.awaits_probe
            && (self.has_answered(peer, seen) || !self.host.had_data_plane())
    }
}

impl Observations<'_> {
    fn is_unreachable(&self, peer: &Peer) -> bool {
        self.dead_hosts.contains(peer) || !has_next_hop(self.hops, peer)
    }

    fn probes_of(&self, peer: &Peer) -> impl Iterator<Item = &Probe> {
        peer.addresses.iter().filter_map(|address| self.probes.get(address))
    }

    fn has_api_server(&self, peer: &Peer) -> bool {
        let mut backends =
            self.config.load_balancers.iter().flat_map(|balancer| &*balancer.backends);
        self.is_kubernetes && backends.any(|backend| peer.addresses.contains(&backend.address))
    }
}

fn has_next_hop(hops: &Hops, peer: &Peer) -> bool {
    let mut hops = peer.addresses.iter().filter_map(|address| hops.get(address));
    hops.any(|hop| matches!(hop, Hop::Neighbour { .. } | Hop::Routed { mac: Some(_), .. }))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::config::ServicePorts;
    use crate::view::{Mac, Paths, ProbeReply};

    /// The highest layer of the peer that answers.
    #[derive(Clone, Copy, PartialEq)]
    enum Answers {
        Nothing,
        Kernel,
        DataPlane,
    }

    fn view(answers: Answers, at: Instant) -> View {
        let text = "localPeer: {id: a, address: 10.0.0.1}\nremotePeers: [{id: b, address: 10.0.0.2}]\n\
                    election: file\ninterface: eth0\nvip: 10.0.0.9\n\
                    loadBalancers: [{port: 80, bindToVip: true, backends: [{address: 10.0.0.2}]}]\n";
        let config = Arc::new(Config::parse(text, "test", "a").unwrap());
        let address = config.remote_peers[0].addresses[0];
        let mut view = View::beginning(config, ServicePorts::new(), BTreeMap::new());

        view.probes.insert(address, Probe::Silent);
        if answers != Answers::Nothing {
            view.hops.insert(address, Hop::Neighbour { mac: Mac([2; 6]), interface: 2 });
        }
        if answers == Answers::DataPlane {
            let reply = ProbeReply {
                at,
                version: [0; 3],
                hash: 0,
                digest: 0,
                age: 0,
                stale: false,
                narrow: false,
                paths: Paths::default(),
                served: None,
            };
            view.probes.insert(address, Probe::Answered(reply));
        }
        view
    }

    /// The peer falls silent at second 0, and its neighbour entry fails at second 3.
    fn check(is_kubernetes: bool, steps: &[(u64, Answers, Option<Silence>)]) {
        let start = Instant::now();
        let mut silences = Silences::default();
        let mut previous = view(Answers::DataPlane, start);
        for &(second, answers, expected) in steps {
            let now = start + Duration::from_secs(second);
            let mut current = view(answers, now);
            let seen = Observations {
                config: &current.config,
                previous: &previous,
                hops: &current.hops,
                probes: &current.probes,
                down: &BTreeMap::new(),
                dead_hosts: &DeadHosts::default(),
                is_kubernetes,
                probe_factor: 1,
            };
            silences.update(&seen, now);
            silences.add_to(&mut current);

            let silence = current.silent_hosts().get("b").map(|host| host.silence);
            assert_eq!(silence, expected, "at {second} s");

            let may_have_rebooted =
                current.silent_hosts().values().any(|host| host.may_have_rebooted);
            assert_eq!(may_have_rebooted, answers == Answers::Kernel, "at {second} s");
            previous = current;
        }
    }

    #[test]
    fn a_silent_host_is_dead_after_fifteen_seconds() {
        check(
            false,
            &[
                (3, Answers::Nothing, Some(Silence::Prolonged)),
                (14, Answers::Nothing, Some(Silence::Prolonged)),
                (15, Answers::Nothing, Some(Silence::Dead)),
                (60, Answers::DataPlane, None),
            ],
        );
    }

    #[test]
    fn a_silent_api_server_is_dead_after_three_seconds() {
        check(true, &[(3, Answers::Nothing, Some(Silence::Dead))]);
    }

    #[test]
    fn a_kernel_that_returns_without_its_data_plane_has_rebooted() {
        check(
            false,
            &[
                (3, Answers::Nothing, Some(Silence::Prolonged)),
                (4, Answers::Kernel, Some(Silence::Prolonged)),
                (7, Answers::Kernel, Some(Silence::Rebooted)),
                (8, Answers::DataPlane, None),
            ],
        );
    }

    #[test]
    fn each_silence_is_timed_from_its_own_start() {
        check(
            false,
            &[
                (3, Answers::Nothing, Some(Silence::Prolonged)),
                (10, Answers::Kernel, Some(Silence::Prolonged)),
                (11, Answers::Nothing, Some(Silence::Brief)),
                (20, Answers::Nothing, Some(Silence::Prolonged)),
                (26, Answers::Nothing, Some(Silence::Dead)),
            ],
        );
    }
}
