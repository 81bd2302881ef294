//! What the failure detector's results mean for the plan.
//!
//! One state machine, [`liveness`], decides from each peer's [`evidence`] whether it lives. [`hosts`] runs it for all
//! peers. [`outdated_ports`] finds the ports that must avoid a live peer whose agent has missed a change, and
//! [`ahead`] the peers whose changes this host has missed.

mod ahead;
mod evidence;
mod heartbeats;
mod hosts;
mod listening;
mod liveness;
mod outage;
mod outdated_ports;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;
use tracing::debug;

use self::ahead::PeersAhead;
use self::evidence::Observations;
pub(super) use self::heartbeats::monitor;
use self::hosts::Hosts;
use self::listening::Listening;
use self::outdated_ports::StalePeers;
use super::sources::Sources;
use super::state::State;
use crate::linux::{StateFile, run_dir};
use crate::sources::neighbours::Hops;
use crate::view::View;

/// How often a returning agent's confirmation is looked for.
const CONFIRMATION_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct PeerVerdicts {
    hosts: Hosts,
    /// Hands the dead hosts to the next agent.
    file: StateFile,
    saved: BTreeSet<IpAddr>,
    stale: StalePeers,
    ahead: PeersAhead,
    listening: Listening,
}

impl PeerVerdicts {
    pub(super) fn new(instance: &str) -> Self {
        let file = StateFile::new(&run_dir(), instance, "dead-hosts", "");
        let (saved, _age): (BTreeSet<_>, _) = file.read().unwrap_or_default();
        Self {
            hosts: Hosts::inherit(saved.clone(), Instant::now()),
            file,
            saved,
            stale: StalePeers::default(),
            ahead: PeersAhead::default(),
            listening: Listening::default(),
        }
    }

    /// Returns whether a peer has become stale or dead, or has recovered.
    pub(super) fn tick(&mut self, state: &State, sources: &Sources) -> bool {
        let hops = sources.hops.borrow().clone();
        let has_changed = self.find_silent_hosts(state, sources, &hops);

        self.compare_endpoints(&state.view, sources) || has_changed
    }

    /// Compares the peers' endpoint digests with this host's. Returns whether the peers that are behind or ahead of
    /// this host have changed.
    fn compare_endpoints(&mut self, view: &View, sources: &Sources) -> bool {
        let reported = sources.detector.digests.peers.borrow().clone();
        let probes = sources.probes.borrow();
        let now = Instant::now().into_std();

        let has_stale_changed = self.stale.update(view, &probes, &reported, now);

        // After a partition, unknown segments are dropped for a few seconds only.
        let lag =
            if view.cut_off { Duration::ZERO } else { ahead::LAG * sources.pace().usual_factor() };
        let mismatches = self.stale.mismatches(view, &probes, &reported);
        let has_ahead_changed = self.ahead.update(mismatches, lag, now);
        has_ahead_changed || has_stale_changed
    }

    /// Updates the liveness of all peers. Returns whether the set of silent hosts, or the state of one, has changed.
    pub(super) fn find_silent_hosts(
        &mut self,
        state: &State,
        sources: &Sources,
        hops: &Hops,
    ) -> bool {
        // A copy, because the group's task reads these while it holds the group's locks.
        let pings = sources.liveness.borrow().clone();
        let down = sources.down.borrow();
        let probes = sources.probes.borrow();
        let group = state.cluster.as_ref().and_then(|cluster| cluster.group.as_ref());

        let observations = Observations {
            config: &state.config,
            previous: &state.view,
            hops,
            probes: &probes,
            pings: &pings,
            down: &down,
            lacks_agent: &|node| group.is_some_and(|group| group.has_lost(node)),
            is_unconfirmed: &|node| group.is_some_and(|group| group.is_absent_in_outage(node)),
            is_kubernetes: state.cluster.is_some(),
            probe_factor: sources.pace().usual_factor(),
        };
        let now = Instant::now();
        let has_changed = self.hosts.update(&observations, now);

        sources.probe_returned(self.hosts.returned());
        if group.is_some() {
            self.save_dead_hosts();
        }

        // A peer that returns without its agent is judged before it gets any slot.
        let may_return = !state.view.silent_hosts().is_empty();
        if !may_return {
            return has_changed;
        }

        let reported = sources.detector.digests.peers.borrow().clone();
        self.stale.update(&state.view, &probes, &reported, now.into_std()) || has_changed
    }

    fn save_dead_hosts(&mut self) {
        let addresses = self.hosts.to_hand_over();
        if addresses == self.saved {
            return;
        }

        match self.file.write(&addresses) {
            Ok(()) => self.saved = addresses,
            Err(error) => debug!(%error, "failed to save the dead hosts; retrying"),
        }
    }

    /// Changes the probes and next hops of dead hosts to what they will become.
    pub(super) fn mark_dead_hosts(&self, view: &mut View) {
        self.hosts.mark_down(view);
    }

    pub(super) fn add_to(&mut self, view: &mut View, sources: &mut Sources) {
        view.set_dead_links(sources.dead_links.borrow_and_update().clone());
        self.hosts.add_outages(view);

        if self.judges_each_change() {
            self.stale.record_changes(&view.ports, Instant::now().into_std());
            self.compare_endpoints(view, sources);
        }
        self.stale.add_to(view);
        view.set_peers_ahead(self.ahead.peers());
    }

    /// See [`StalePeers::judges_each_change`].
    pub(super) fn judges_each_change(&self) -> bool {
        self.stale.judges_each_change()
    }

    /// Decides whether peers may have connections that this host has not been told of.
    pub(super) fn judge_unheard(&mut self, view: &mut View, state: &State, sources: &Sources) {
        view.cut_off |= self.hosts.are_all_silent(&view.config);
        if state.cluster.is_none() {
            return;
        }

        view.cut_off |= self.listening.update(view, &sources.liveness.borrow(), Instant::now());
        if self.listening == Listening::Done {
            self.hosts.mark_left(view);
        }
    }

    /// Tracks the applied endpoints, and returns the digest of this host's.
    pub(super) fn record_endpoints(&mut self, state: &State) -> Option<u64> {
        self.stale.record_changes(&state.view.ports, Instant::now().into_std());
        self.stale.digest(&state.config.local_peer.id)
    }

    /// See [`heartbeats::hints`].
    pub(super) fn hints(&self) -> impl Iterator<Item = String> {
        heartbeats::hints(self.hosts.down())
    }

    pub(super) fn changes_in(&self, now: Instant) -> Option<Duration> {
        let confirmation = self.stale.awaits_confirmation().then_some(CONFIRMATION_INTERVAL);
        let times = [self.hosts.changes_in(now), self.listening.changes_in(now), confirmation];
        times.into_iter().flatten().min()
    }
}
