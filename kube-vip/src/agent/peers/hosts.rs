//! Runs a [`Liveness`] for each peer, and writes the results into the view.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_base::cadence::RESET_AFTER;
use tokio::time::Instant;
use tracing::warn;

use super::evidence::{Evidence, Observations, ignores_probes};
use super::liveness::Liveness;
use super::outage::Outage;
use crate::config::{Config, Peer};
use crate::sources::probes::Returned;
use crate::view::{Hop, Probe, Probes, SilentHosts, View};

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
    pub(super) fn inherit(down: BTreeSet<IpAddr>, now: Instant) -> Self {
        Self { inherited: Some((down, now + RESET_AFTER)), ..Self::default() }
    }

    /// What the next agent must [inherit](Self::inherit).
    pub(super) fn to_hand_over(&self) -> BTreeSet<IpAddr> {
        let inherited = self.inherited.iter().flat_map(|(addresses, _)| addresses);
        self.down.iter().chain(inherited).copied().collect()
    }

    /// Advances each peer's liveness from the observations. Returns whether the view must be rebuilt.
    pub(super) fn update(&mut self, seen: &Observations<'_>, now: Instant) -> bool {
        self.inherited.take_if(|(_, deadline)| *deadline <= now);

        let mut states = BTreeMap::new();
        let mut down = BTreeSet::new();
        for peer in &seen.config.remote_peers {
            let was_down = peer.addresses.iter().any(|address| self.down.contains(address));
            let is_inherited = self.is_inherited(peer, seen.probes);
            let evidence = Evidence::new(peer, seen, was_down || is_inherited, now);

            if evidence.is_down {
                down.extend(&peer.addresses);
            }
            if evidence.is_down && !was_down {
                warn!(node = %peer.id, "the node has stopped answering; new connections avoid its backends");
            }

            let state = self.states.get(&peer.id).cloned().unwrap_or_default();
            let state = state.advance(&evidence, now);
            if state != Liveness::Live {
                states.insert(peer.id.clone(), state);
            }
        }

        let has_changed = states != self.states || down != self.down;
        self.states = states;
        self.down = down;
        has_changed
    }

    /// A data plane that answers shows that its host has not rebooted.
    fn is_inherited(&self, peer: &Peer, probes: &Probes) -> bool {
        let Some((addresses, _)) = &self.inherited else { return false };
        let has_answered = |address| matches!(probes.get(address), Some(Probe::Answered(_)));

        peer.addresses.iter().any(|address| addresses.contains(address))
            && !peer.addresses.iter().any(has_answered)
    }

    pub(super) fn down(&self) -> &BTreeSet<IpAddr> {
        &self.down
    }

    /// Changes the probes and next hops of the hosts that are down to what they will become.
    pub(super) fn mark_down(&self, view: &mut View) {
        for address in &self.down {
            mark_unreachable(view, address);
        }
    }

    /// Writes the silent hosts into the view.
    pub(super) fn add_outages(&self, view: &mut View) {
        let mut hosts = SilentHosts::new();
        for (name, outage) in self.outages() {
            // A returning host stays unreachable until it answers a probe. Otherwise it would count as a host without
            // an agent for a moment, and its ports be delegated.
            if outage.awaits_probe {
                for address in outage.host.hops.keys() {
                    mark_unreachable(view, address);
                }
            }
            hosts.insert(name.clone(), outage.host.clone());
        }
        view.set_silent_hosts(hosts);
    }

    /// Marks the probes of the peers whose programs are gone as [`Probe::Left`]. The service proxy of such a peer would
    /// reset the segments that visit it on their way to another host.
    pub(super) fn mark_left(&self, view: &mut View) {
        if !view.has_service_proxy || view.forwards.is_some() {
            return;
        }

        let mut addresses = Vec::new();
        for peer in view.config.probed_peers() {
            let has_left = self.states.get(&peer.id) == Some(&Liveness::Left);
            // The view of an exiting agent keeps its old probes.
            if has_left && ignores_probes(&view.probes, peer) {
                addresses.extend_from_slice(&peer.addresses);
            }
        }

        for address in addresses {
            if let Some(probe) = view.probes.get_mut(&address) {
                *probe = Probe::Left;
            }
        }
    }

    /// The hosts that get no new connections until their data plane has answered again.
    pub(super) fn returned(&self) -> Returned {
        let mut returned = Returned::new();
        for (_, outage) in self.outages().filter(|(_, outage)| outage.awaits_probe) {
            returned.extend(outage.host.probes.keys().map(|address| (*address, outage.noticed)));
        }
        returned
    }

    /// Whether this host may be the silent one. When it returns, it gets segments of connections that began elsewhere.
    pub(super) fn are_all_silent(&self, config: &Config) -> bool {
        let is_silent =
            |peer: &Peer| self.states.get(&peer.id).and_then(Liveness::outage).is_some();
        config.probed_peers().all(is_silent)
            && self.outages().any(|(_, outage)| outage.host.keeps_connections())
    }

    pub(super) fn changes_in(&self, now: Instant) -> Option<Duration> {
        self.outages().filter_map(|(_, outage)| outage.changes_in(now)).min()
    }

    fn outages(&self) -> impl Iterator<Item = (&String, &Outage)> {
        self.states.iter().filter_map(|(name, state)| Some((name, state.outage()?)))
    }
}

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
