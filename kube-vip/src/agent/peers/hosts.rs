//! Runs a [`Liveness`] for each peer, and writes the results into the view.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_base::cadence::RESET_AFTER;
use tokio::time::Instant;
use tracing::warn;

use super::evidence::{Evidence, Observations, have_all_probes_timed_out};
use super::liveness::Liveness;
use super::outage::Outage;
use crate::config::{Config, Peer};
use crate::sources::probes::Returned;
use crate::view::{Hop, Probe, Probes, Silence, SilentHosts, View};

#[derive(Default)]
pub(super) struct Hosts {
    /// By name, the peers that are not [`Liveness::Live`].
    states: BTreeMap<String, Liveness>,
    /// The addresses of the peers that are [down](Evidence::is_down).
    down: BTreeSet<IpAddr>,
    /// The previous agent's `down`, and until when it counts. A new agent needs a moment to notice an API outage.
    inherited: Option<(BTreeSet<IpAddr>, Instant)>,
}

impl Hosts {
    /// Starts with the addresses of the peers that the previous agent on this host knew to be `down`. That knowledge
    /// expires after [`RESET_AFTER`].
    pub(super) fn inherit(down: BTreeSet<IpAddr>, now: Instant) -> Self {
        let expires_at = now + RESET_AFTER;
        Self { inherited: Some((down, expires_at)), ..Self::default() }
    }

    /// The addresses of the peers that are down, which the next agent must [inherit](Self::inherit).
    pub(super) fn dead_addresses(&self) -> BTreeSet<IpAddr> {
        let inherited = self.inherited.iter().flat_map(|(addresses, _)| addresses);
        self.down.iter().chain(inherited).copied().collect()
    }

    /// Advances each peer's liveness from the observations. Returns whether anything has changed, so that a new plan is
    /// needed.
    pub(super) fn update(&mut self, observations: &Observations<'_>, now: Instant) -> bool {
        // What the previous agent on this host knew of the peers counts only for a while.
        if self.inherited.as_ref().is_some_and(|(_, expires_at)| *expires_at <= now) {
            self.inherited = None;
        }

        // `states` gets every peer that is not live. `down` gets the addresses of those that have just failed ping.
        let mut states = BTreeMap::new();
        let mut down = BTreeSet::new();
        for peer in &observations.config.remote_peers {
            let evidence = self.collect_evidence(peer, observations, now);
            if evidence.is_down {
                down.extend(&peer.addresses);
            }

            // Live peers are not stored.
            let old_state = self.states.get(&peer.id).cloned().unwrap_or(Liveness::Live);
            let state = old_state.advance(&evidence, now);
            if state != Liveness::Live {
                states.insert(peer.id.clone(), state);
            }
        }

        // If all peers were silent and one is back, this host was probably the one cut off. The other peers then get
        // more time to answer.
        self.restart_timers_after_isolation(&mut states, observations.config, now);

        let has_changed = states != self.states || down != self.down;
        self.states = states;
        self.down = down;
        has_changed
    }

    /// Collects what the observations show of `peer`, and logs a warning if it has just gone down.
    fn collect_evidence<'a>(
        &self,
        peer: &'a Peer,
        observations: &'a Observations<'a>,
        now: Instant,
    ) -> Evidence<'a> {
        let was_down = peer.addresses.iter().any(|address| self.down.contains(address));
        let was_down_before_restart = self.was_down_before_restart(peer, observations.probes);
        let evidence = Evidence::new(peer, observations, was_down || was_down_before_restart, now);

        if evidence.is_down && !was_down {
            warn!(node = %peer.id, "the node has stopped answering; new connections avoid its backends");
        }
        evidence
    }

    /// Restarts outage timers when the first peer answers again after all had been silent. `self` has the old states,
    /// and `new_states` the new ones.
    ///
    /// This host was probably the one cut off, so the peers that fell silent at the same time may be healthy. Their
    /// connections must not be reset yet.
    fn restart_timers_after_isolation(
        &self,
        new_states: &mut BTreeMap<String, Liveness>,
        config: &Config,
        now: Instant,
    ) {
        let Some(ended_outage) = self.find_ended_outage(new_states) else { return };
        let were_all_silent = self.has_only_silent_peers(config);
        if !were_all_silent {
            return;
        }

        for state in new_states.values_mut() {
            if let Liveness::Silent(outage) = state
                && outage.began_with(ended_outage)
            {
                outage.start_over(now);
            }
        }
    }

    /// The outage of the first peer that is back in `new_states`. A peer that has rebooted is skipped, because that
    /// explains its silence without any fault of the network.
    fn find_ended_outage(&self, new_states: &BTreeMap<String, Liveness>) -> Option<&Outage> {
        for (name, outage) in self.outages() {
            let has_ended = new_states.get(name).and_then(Liveness::outage).is_none();
            if has_ended && outage.host.silence != Silence::Rebooted {
                return Some(outage);
            }
        }
        None
    }

    /// Whether the previous agent on this host knew `peer` to be down, and no answer to a probe has disproved that
    /// since.
    fn was_down_before_restart(&self, peer: &Peer, probes: &Probes) -> bool {
        let Some((inherited_down, _)) = &self.inherited else { return false };
        if !peer.addresses.iter().any(|address| inherited_down.contains(address)) {
            return false;
        }

        let mut results = peer.addresses.iter().filter_map(|address| probes.get(address));
        !results.any(|probe| matches!(probe, Probe::Answered(_)))
    }

    pub(super) fn down(&self) -> &BTreeSet<IpAddr> {
        &self.down
    }

    /// For each host that has stopped answering ping, marks its probes as silent and its next hops as unresolved in
    /// `view`. The plan then need not wait for those slower sources to time out.
    pub(super) fn mark_down_hosts_unreachable(&self, view: &mut View) {
        for address in &self.down {
            mark_unreachable(view, address);
        }
    }

    /// Writes the peers that have stopped answering into the view, each with the next hops that it had before.
    pub(super) fn add_outages(&self, view: &mut View) {
        let mut hosts = SilentHosts::new();
        for (name, outage) in self.outages() {
            // A host whose kernel is back stays unreachable until its data plane answers a probe. Otherwise the plan
            // would briefly take it for a live host without an agent, and leave the Service ports with Pods there to
            // the service proxy.
            if outage.awaits_probe {
                for address in outage.host.hops.keys() {
                    mark_unreachable(view, address);
                }
            }
            hosts.insert(name.clone(), outage.host.clone());
        }
        view.set_silent_hosts(hosts);
    }

    /// Marks the probes as [`Probe::Left`] for each peer that is up but no longer runs kube-vip, as if its agent had
    /// announced a shutdown.
    ///
    /// The eBPF programs then pass that peer no TCP segments of unknown connections, which its service proxy would
    /// answer with a reset.
    pub(super) fn mark_left(&self, view: &mut View) {
        // `view.forwards` is set only with the nftables data plane.
        let uses_ebpf = view.forwards.is_none();
        if !view.has_service_proxy || !uses_ebpf {
            return;
        }

        let mut addresses = Vec::new();
        for peer in view.config.probed_peers() {
            let has_left = self.states.get(&peer.id) == Some(&Liveness::Left);
            // While this agent shuts down, `view` has older probe results than `states`. So both must agree.
            if has_left && have_all_probes_timed_out(&view.probes, peer) {
                addresses.extend_from_slice(&peer.addresses);
            }
        }

        for address in addresses {
            if let Some(probe) = view.probes.get_mut(&address) {
                *probe = Probe::Left;
            }
        }
    }

    /// The addresses of the hosts that are back after an outage, but get no new connections until their data plane has
    /// answered a probe. Each comes with the time at which the outage was noticed.
    pub(super) fn returning_hosts(&self) -> Returned {
        let mut returned = Returned::new();
        for (_, outage) in self.outages().filter(|(_, outage)| outage.awaits_probe) {
            let addresses = outage.host.probes.keys();
            returned.extend(addresses.map(|address| (*address, outage.noticed_at)));
        }
        returned
    }

    /// Whether this host may be cut off from the network: all peers are silent, and at least one of them is still
    /// presumed to have its connections.
    ///
    /// When the network returns, this host may get segments of connections that began elsewhere, and must not reset
    /// them.
    pub(super) fn may_be_cut_off(&self, config: &Config) -> bool {
        self.has_only_silent_peers(config)
            && self.outages().any(|(_, outage)| outage.host.keeps_connections())
    }

    fn has_only_silent_peers(&self, config: &Config) -> bool {
        let mut peers = config.probed_peers();
        peers.all(|peer| self.states.get(&peer.id).and_then(Liveness::outage).is_some())
    }

    pub(super) fn time_to_next_update(&self, now: Instant) -> Option<Duration> {
        self.outages().filter_map(|(_, outage)| outage.time_to_next_update(now)).min()
    }

    fn outages(&self) -> impl Iterator<Item = (&String, &Outage)> {
        self.states.iter().filter_map(|(name, state)| Some((name, state.outage()?)))
    }
}

/// Overrides what `view` says of `address`: its probe counts as unanswered, and its next hop as unresolved.
fn mark_unreachable(view: &mut View, address: &IpAddr) {
    if let Some(probe @ Probe::Answered(_)) = view.probes.get_mut(address) {
        *probe = Probe::Silent;
    }
    if let Some(hop) = view.hops.get_mut(address)
        && let Hop::Neighbour { interface, .. } | Hop::Routed { interface, .. } = *hop
    {
        *hop = Hop::Unresolved { interface };
    }
}
