//! What the failure detector's results mean for the plan.
//!
//! | Module | Decides |
//! |---|---|
//! | [`dead_hosts`] | which peers get no new connections |
//! | [`silences`] | when a silent peer's connections are reset |
//! | [`stale`] | which ports avoid a peer without an agent |
//! | [`unheard`] | whether a peer whose programs do not answer may still have connections |

mod dead_hosts;
mod silences;
mod stale;
mod unheard;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;
use tracing::debug;

use self::dead_hosts::DeadHosts;
use self::silences::{Observations, Silences};
use self::stale::StalePeers;
use self::unheard::UnheardPeers;
use super::sources::Sources;
use super::state::State;
use crate::linux::{StateFile, run_dir};
use crate::plan::{self, Pace};
use crate::sources::neighbours::Hops;
use crate::view::View;

pub(super) struct PeerVerdicts {
    dead_hosts: DeadHosts,
    /// Hands the dead hosts to the next agent.
    file: StateFile,
    saved: BTreeSet<IpAddr>,
    silences: Silences,
    stale: StalePeers,
    unheard: UnheardPeers,
}

impl PeerVerdicts {
    pub(super) fn new(instance: &str) -> Self {
        let file = StateFile::new(&run_dir(), instance, "dead-hosts", "");
        let (saved, _age): (BTreeSet<_>, _) = file.read().unwrap_or_default();
        Self {
            dead_hosts: DeadHosts::inherit(saved.clone(), Instant::now()),
            file,
            saved,
            silences: Silences::default(),
            stale: StalePeers::default(),
            unheard: UnheardPeers::default(),
        }
    }

    /// Returns whether a peer has become stale or dead, or has recovered.
    pub(super) fn tick(&mut self, state: &State, sources: &Sources) -> bool {
        let hops = sources.hops.borrow().clone();
        let has_changed = self.find_silent_hosts(state, sources, &hops);

        self.stale.forget_confirmed(&state.view, &sources.detector.digests.peers.borrow());
        self.stale.update(&state.view, &sources.probes.borrow(), Instant::now().into_std())
            || has_changed
    }

    /// Returns whether the set of silent hosts, or the state of one, has changed.
    pub(super) fn find_silent_hosts(
        &mut self,
        state: &State,
        sources: &Sources,
        hops: &Hops,
    ) -> bool {
        let down = sources.down.borrow();
        let probes = sources.probes.borrow();
        let pace = sources.pace();
        let now = Instant::now();

        let group = state.cluster.as_ref().and_then(|cluster| cluster.group.as_ref());
        let is_unconfirmed =
            |node: &str| group.is_some_and(|group| group.is_absent_in_outage(node));
        let peers = &state.config.remote_peers;
        let has_changed = self.dead_hosts.update(peers, &down, &probes, is_unconfirmed, &pace, now);
        if group.is_some() {
            self.save_dead_hosts();
        }

        let observations = Observations {
            config: &state.config,
            previous: &state.view,
            hops,
            probes: &probes,
            down: &down,
            dead_hosts: &self.dead_hosts,
            is_kubernetes: state.cluster.is_some(),
            probe_factor: pace.usual_factor(),
        };
        let have_silences_changed = self.silences.update(&observations, now);
        sources.probe_returned(self.silences.returned());

        // A peer that returns without its agent is judged before it gets any slot.
        let may_return = !state.view.silent_hosts().is_empty();
        let has_become_stale =
            may_return && self.stale.update(&state.view, &probes, now.into_std());
        has_changed || have_silences_changed || has_become_stale
    }

    fn save_dead_hosts(&mut self) {
        let addresses = self.dead_hosts.to_hand_over();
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
        self.dead_hosts.mark(&mut view.probes, &mut view.hops);
    }

    pub(super) fn add_to(&self, view: &mut View, sources: &mut Sources) {
        view.set_dead_links(sources.dead_links.borrow_and_update().clone());
        self.silences.add_to(view);
        self.stale.add_to(view);
    }

    /// Decides whether peers may have connections that this host has not been told of.
    pub(super) fn judge_unheard(&mut self, view: &mut View, state: &State, sources: &Sources) {
        view.cut_off |= self.silences.include_all_peers(&view.config);

        let Some(cluster) = &state.cluster else { return };
        let lacks_agent =
            |node: &str| cluster.group.as_ref().is_some_and(|group| group.has_lost(node));

        // A copy, because the group's task reads these while it holds the group's locks.
        let pings = sources.liveness.borrow().clone();
        self.unheard.update(view, &pings, lacks_agent, Instant::now());
    }

    /// Tracks the applied endpoints, and returns the digest of this host's.
    pub(super) fn record_endpoints(&mut self, state: &State) -> Option<u64> {
        self.stale.record_changes(&state.view.ports, Instant::now().into_std());
        self.stale.digest(&state.config.local_peer.id)
    }

    /// See [`DeadHosts::hints`].
    pub(super) fn hints(&self) -> impl Iterator<Item = String> {
        self.dead_hosts.hints()
    }

    pub(super) fn changes_in(&self, now: Instant) -> Option<Duration> {
        self.silences.changes_in(now).into_iter().chain(self.unheard.changes_in(now)).min()
    }
}

/// Requests heartbeats for the nodes in this host's tables.
pub(super) fn monitor(view: &View, sources: &Sources) {
    sources.set_pace(Pace::of(view));
    let suspects = DeadHosts::parse_hints(sources.owner_readiness.borrow().reported());
    sources.monitor(DeadHosts::targets(view), plan::is_entry(view), &suspects);
}
