//! Reads the election's results, and tells it how fit this host is to own VIPs.

use std::borrow::Cow;
use std::collections::BTreeSet;

use tokio::time::Instant;

use crate::agent::state::{Agent, Phase, State};
use crate::election::{Eligibility, Placement, Priority};
use crate::plan;
use crate::sources::links::Links;
use crate::view::{View, VipRole, VipRoles};

pub(super) struct Elected {
    pub(super) roles: VipRoles,
    /// The backends that the quorum or the owner has excluded as unhealthy.
    pub(super) unready: Option<BTreeSet<String>>,
    pub(super) seed: Option<u64>,
    pub(super) leads: Option<bool>,
}

impl Agent {
    /// Advances the election and duplicate address detection.
    pub(super) fn elect(&mut self, state: &mut State) -> Elected {
        let config = &self.configs.active;
        state.quorum = self.election.member().map(|member| member.standing());
        if let Some(groups) = self.election.vrrp() {
            state.admin.steer(groups);
            state.vrrp = groups.status(config);
        }

        self.election.settle(config);
        let mut roles = match self.phase {
            Phase::Preparing => VipRoles::default(),
            Phase::Serving | Phase::Leaving => self.election.standings(config),
        };

        if let Some(detector) = &mut self.conflict_detector {
            let first_epoch = self.election.summary().first_epoch;
            detector
                .withhold_conflicts(&mut roles, first_epoch, |vip| self.election.is_verified(vip));
            self.election.set_unverified(&detector.unverified());
        }

        // Without a quorum's verdict on the backends, the owner's counts.
        let mut unready = self.election.member().and_then(|member| member.unready());
        if unready.is_none() {
            unready = self.sources.owner_readiness.borrow().clone().counts(&roles);
        }

        let summary = self.election.summary();
        Elected { roles, unready, seed: summary.seed, leads: summary.leads }
    }

    /// Lowers this host's election priority while it is degraded, unhealthy or catching up. Also updates the inputs for
    /// placing Service Leases.
    pub(in crate::agent) fn set_priority(&mut self, state: &State, view: &View) {
        let balances = !view.ports.is_empty() || !state.config.load_balancers.is_empty();
        let priority = Priority {
            // The nftables data plane hides client addresses and loses connections on failover.
            degraded: balances && !state.has_programs(),
            catching_up: self.is_catching_up(state),
            health: &self.sources.health.borrow(),
        };
        self.election.set_unreachable(self.sources.checks.unreachable());
        self.election.set_priority(&self.configs.active, priority);
        self.election.set_silent_peers(view.silent_hosts().keys().cloned().collect());

        let verdicts = state.connections.verdicts();
        let mut peers = state.reached_peers();
        peers.retain(|name| !verdicts.faulty_nodes.contains_key(name));

        self.election.set_placement(Placement {
            ports: plan::ports_for_election(view),
            peers,
            forwards: state.has_programs(),
        });
    }

    /// Whether an owner has yet to send its flows to this host.
    fn is_catching_up(&self, state: &State) -> bool {
        let Some(peers) = &state.drivers.peers else { return false };

        let roles = self.election.standings(&self.configs.active);
        let owners = roles.values().filter_map(|role| match role {
            VipRole::Follower { owner } => owner.as_deref(),
            VipRole::Owner { .. } => None,
        });
        peers.awaits(owners)
    }

    pub(in crate::agent) fn set_move_costs(&mut self, state: &State) {
        let Some(cluster) = &state.cluster else { return };
        if !self.planner.has_planned() {
            return;
        }

        let local_ports = self.local_connections.ports(&state.desired.dataplane);
        let costs = plan::move_costs(&state.view, &state.desired.dataplane, &local_ports);
        self.election.set_move_costs(costs, cluster.options.failover_delay);
    }

    /// Tells the election whether this host may own VIPs, and which ones it cannot serve.
    pub(in crate::agent) fn set_eligibility(&mut self, state: &State, view: &View) {
        let mut unservable = Vec::new();
        for feature in &state.drivers.features {
            unservable.extend(feature.unservable(&state.config));
        }
        unservable.extend(self.handover.update(
            view,
            &state.connections.verdicts(),
            Instant::now(),
        ));

        let eligibility = Eligibility {
            fenced: state.is_fenced(),
            leaving: self.phase == Phase::Leaving || view.drained,
            links: &effective_links(state, view),
            unservable: &unservable,
        };
        self.election.set_eligibility(&self.configs.active, eligibility);
    }
}

/// The links, with `carrier` saying whether each is fit for VIPs.
fn effective_links<'a>(state: &State, view: &'a View) -> Cow<'a, Links> {
    let mut links = Cow::Borrowed(&view.links);

    for index in &view.dead_links().own {
        if let Some(link) = links.to_mut().values_mut().find(|link| link.index == *index) {
            link.carrier = false;
        }
    }

    // A first installation may reset the links of all hosts at once, and none should give up its VIPs for that.
    for (name, attachment) in state.drivers.dataplane.attachments() {
        if attachment.reset_remaining().is_some()
            && let Some(link) = links.to_mut().get_mut(name)
        {
            link.carrier = true;
        }
    }
    links
}
