//! What the failure detector's results mean for the plan.
//!
//! One state machine, [`liveness`], decides from each peer's [`evidence`] whether it lives. [`hosts`] runs it for all
//! peers. [`outdated_ports`] finds the ports that must avoid a live peer whose agent has missed a change, and
//! [`ahead`] the peers whose changes this host has missed. [`isolation`] adds those that can no longer say so.

mod ahead;
mod evidence;
mod heartbeats;
mod hosts;
mod isolation;
mod listening;
mod liveness;
mod outage;
mod outdated_ports;
mod probe_answer;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;
use tracing::debug;

use self::ahead::PeersAhead;
use self::evidence::Observations;
pub(super) use self::heartbeats::update_heartbeat_targets;
use self::hosts::Hosts;
use self::isolation::Isolation;
use self::listening::Listening;
use self::outdated_ports::StalePeers;
use super::sources::Sources;
use super::state::State;
use crate::linux::{StateFile, run_dir};
use crate::sources::neighbours::Hops;
use crate::view::{Lead, View};

/// How often a returning agent's confirmation is looked for.
const CONFIRMATION_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct PeerVerdicts {
    hosts: Hosts,
    /// Hands the dead hosts to the next agent.
    file: StateFile,
    saved: BTreeSet<IpAddr>,
    /// The peers that have missed changes of Services, because their agents were not running.
    peers_behind: StalePeers,
    /// The peers that know of Pods which this host has missed.
    peers_ahead: PeersAhead,
    isolation: Isolation,
    startup_phase: Listening,
}

impl PeerVerdicts {
    /// Starts with the hosts that the previous agent of this instance had saved as dead.
    pub(super) fn new(instance: &str) -> Self {
        // The file is valid under any settings.
        let no_scope = "";
        let file = StateFile::new(&run_dir(), instance, "dead-hosts", no_scope);
        let (saved, _age): (BTreeSet<_>, _) = file.read().unwrap_or_default();
        Self {
            hosts: Hosts::inherit(saved.clone(), Instant::now()),
            file,
            saved,
            // No peer is known to have older or newer Service endpoints than this host.
            peers_behind: StalePeers::default(),
            peers_ahead: PeersAhead::default(),
            isolation: Isolation::default(),
            startup_phase: Listening::default(),
        }
    }

    /// Updates each peer's liveness, whether its Service endpoints match this host's, and whether its agent stopped
    /// while this host was cut off. Returns whether any of that has changed.
    pub(super) fn tick(&mut self, state: &State, sources: &Sources) -> bool {
        let hops = sources.hops.borrow().clone();
        let has_liveness_changed = self.update_liveness(state, sources, &hops);
        let have_endpoints_changed = self.compare_endpoints(&state.view, sources);
        let has_isolation_changed = self.update_isolation(&state.view, sources);

        has_liveness_changed || have_endpoints_changed || has_isolation_changed
    }

    /// Updates the set of peers whose agents stopped while this host was cut off. Returns whether it has changed.
    fn update_isolation(&mut self, view: &View, sources: &Sources) -> bool {
        self.isolation.update(view, &sources.probes.borrow(), Instant::now().into_std())
    }

    /// Compares the hash ("digest") that each peer reports of its Service endpoints with this host's hash of them, to
    /// find two sets. Peers that are "behind" have missed changes. Peers that are "ahead" know of changes that this
    /// host has missed. Returns whether either set has changed.
    fn compare_endpoints(&mut self, view: &View, sources: &Sources) -> bool {
        let reported = sources.detector.digests.peers.borrow().clone();
        let probes = sources.probes.borrow();
        let now = Instant::now().into_std();

        let have_peers_behind_changed = self.peers_behind.update(view, &probes, &reported, now);

        // A differing digest is normally tolerated for a moment, and longer in a large cluster, whose peers are probed
        // less often. A host that was cut off cannot wait: within seconds it starts to reset the connections that it
        // does not know, so it must learn at once which peers may have them.
        let tolerated_lag =
            if view.cut_off { Duration::ZERO } else { ahead::LAG * sources.pace().usual_factor() };

        // A peer may be ahead if this host has never computed the digest that it reports. The history of the computed
        // digests is stored in `peers_behind`.
        let mismatches = self.peers_behind.mismatches(view, &probes, &reported);
        let mut have_peers_ahead_changed = self.peers_ahead.update(mismatches, tolerated_lag, now);

        // Peers also report their UDP sessions. Note that a host that was cut off may have missed those reports.
        if view.cut_off || self.isolation.is_recent(now) {
            have_peers_ahead_changed |= self.peers_ahead.mark_unreported();
        }

        have_peers_ahead_changed || have_peers_behind_changed
    }

    /// Updates the liveness of all peers. Requests an immediate probe of those that are back, and saves the dead ones
    /// for the next agent. Returns whether anything has changed that the plan depends on.
    pub(super) fn update_liveness(
        &mut self,
        state: &State,
        sources: &Sources,
        hops: &Hops,
    ) -> bool {
        // The ping results are copied instead of borrowed, to avoid a deadlock: the closures below take the Lease
        // election's locks, and that election's task reads these results while it holds them.
        let pings = sources.liveness.borrow().clone();
        let down = sources.down.borrow();
        let probes = sources.probes.borrow();
        let group = state.cluster.as_ref().and_then(|cluster| cluster.group.as_ref());

        let observations = Observations {
            config: &state.config,
            previous_view: &state.view,
            hops,
            probes: &probes,
            pings: &pings,
            down: &down,
            lacks_agent: &|node| group.is_some_and(|group| group.has_lost(node)),
            is_absent_in_api_outage: &|node| {
                group.is_some_and(|group| group.is_absent_in_outage(node))
            },
            is_kubernetes: state.cluster.is_some(),
            probe_interval_factor: sources.pace().usual_factor(),
        };
        let now = Instant::now();
        let mut has_changed = self.hosts.update(&observations, now);

        sources.request_immediate_probes(self.hosts.returning_hosts());

        // The saved hosts matter only during an API outage. An agent detects an outage only as part of a `group`, whose
        // agents message each other directly.
        if group.is_some() {
            self.save_dead_hosts();
        }

        // A silent peer may come back without its agent, and so with outdated tables. `peers_behind` must know which
        // Service ports have changed meanwhile, before the plan sends that peer connections again.
        if !state.view.silent_hosts().is_empty() {
            let reported_digests = sources.detector.digests.peers.borrow().clone();
            has_changed |=
                self.peers_behind.update(&state.view, &probes, &reported_digests, now.into_std());
        }
        has_changed
    }

    /// Saves the addresses of the dead hosts if they have changed, so that a restarted agent avoids them from the
    /// start.
    fn save_dead_hosts(&mut self) {
        let addresses = self.hosts.dead_addresses();
        if addresses == self.saved {
            return;
        }

        match self.file.write(&addresses) {
            Ok(()) => self.saved = addresses,
            Err(error) => debug!(%error, "failed to save the dead hosts; retrying"),
        }
    }

    /// Marks the hosts that have stopped answering ping as unreachable in `view`, before their probes and neighbour
    /// entries time out.
    pub(super) fn mark_dead_hosts(&self, view: &mut View) {
        self.hosts.mark_down_hosts_unreachable(view);
    }

    /// Writes into `view` what is known of the peers: their failed links, their outages, and which of them have older
    /// or newer Service endpoints than this host.
    pub(super) fn update_view(&mut self, view: &mut View, sources: &mut Sources) {
        view.set_dead_links(sources.dead_links.borrow_and_update().clone());
        self.hosts.add_outages(view);

        // A peer whose agent is away or restarting misses changes of Service ports, and would reset their connections.
        // The coming plan must already avoid that peer, so compare the endpoints without waiting for the next tick.
        if self.is_some_agent_away() {
            self.peers_behind.record_changes(&view.ports, Instant::now().into_std());
            self.compare_endpoints(view, sources);
        }
        self.peers_behind.write_into(view);

        // A peer whose agent stopped while this host was cut off may have newer endpoints too. It cannot say so, which
        // makes its lead over this host unknown.
        self.update_isolation(view, sources);
        let mut peers_ahead = self.peers_ahead.peers();
        for peer in self.isolation.stopped_peers() {
            peers_ahead.insert(peer.clone(), Lead::Unknown);
        }
        view.set_peers_ahead(peers_ahead);
    }

    /// Whether some peer's agent is gone, or has restarted and not caught up yet. Such a peer misses changes of
    /// Services, and only a full plan can avoid it for the changed ports.
    pub(super) fn is_some_agent_away(&self) -> bool {
        self.peers_behind.needs_full_plan_for_each_change()
    }

    /// Sets `view.cut_off` if peers may have connections that this host has not been told of. The data plane then drops
    /// the segments of unknown connections instead of resetting them.
    ///
    /// In Kubernetes, also marks the peers that run without kube-vip as having left.
    pub(super) fn mark_cut_off_and_left_peers(
        &mut self,
        view: &mut View,
        state: &State,
        sources: &Sources,
    ) {
        view.cut_off |= self.hosts.may_be_cut_off(&view.config);
        if state.cluster.is_none() {
            return;
        }

        // A new agent lacks the connection reports of any peer that has been silent since its start.
        let may_lack_reports =
            self.startup_phase.advance(view, &sources.liveness.borrow(), Instant::now());
        view.cut_off |= may_lack_reports;

        // Peers are marked as having left only after that startup phase.
        if self.startup_phase == Listening::Done {
            self.hosts.mark_left(view);
        }
    }

    /// Records the Service endpoints of the applied plan. Returns the hash of those on this host's node, or `None` if
    /// it has never had any.
    pub(super) fn record_endpoints(&mut self, state: &State) -> Option<u64> {
        self.peers_behind.record_changes(&state.view.ports, Instant::now().into_std());
        // `peers_behind` tracks the hashes of all nodes, including this one.
        self.peers_behind.digest(&state.config.local_peer.id)
    }

    /// The nodes that have stopped answering ping, as entries for the list of unhealthy backends that an owner sends to
    /// its peers.
    pub(super) fn dead_node_entries(&self) -> impl Iterator<Item = String> {
        heartbeats::dead_node_entries(self.hosts.down())
    }

    /// The time until a verdict on a peer may change without a new observation. `None` if no timer is running.
    pub(super) fn time_to_next_update(&self, now: Instant) -> Option<Duration> {
        let outage_timer = self.hosts.time_to_next_update(now);
        let startup_timer = self.startup_phase.time_to_next_update(now);
        let restart_poll =
            self.peers_behind.has_unconfirmed_restart().then_some(CONFIRMATION_INTERVAL);
        [outage_timer, startup_timer, restart_poll].into_iter().flatten().min()
    }
}
