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
    /// Advances the election and duplicate address detection. Returns this host's role for each VIP, with the other
    /// election results that the plan needs.
    pub(super) fn elect(&mut self, state: &mut State) -> Elected {
        let config = &self.configs.active;

        // Copy the Raft or VRRP state for status requests, and pass any commands on to VRRP.
        state.quorum = self.election.member().map(|member| member.standing());
        if let Some(groups) = self.election.vrrp() {
            state.admin.send_to_vrrp(groups);
            state.vrrp = groups.status(config);
        }

        // Run the election's pending work, and read this host's role for each VIP. While the load balancing tables are
        // built at startup, this host acts as if no VIP had an owner.
        self.election.settle(config);
        let mut roles = match self.phase {
            Phase::Preparing => VipRoles::default(),
            Phase::Serving | Phase::Leaving => self.election.standings(config),
        };

        // Do not use a VIP that some other host may already answer for. The election records for all hosts which VIPs
        // have passed this detection. If it keeps no record, only a VIP's first owner checks it, which is the owner in
        // `first_epoch`.
        if let Some(detector) = &mut self.conflict_detector {
            let first_epoch = self.election.summary().first_epoch;
            detector.withhold_unverified_vips(&mut roles, first_epoch, |vip| {
                self.election.is_verified(vip)
            });
            self.election.set_unverified(&detector.unverified());
        }

        let unready = self.agreed_unready_backends(&roles);
        let summary = self.election.summary();

        // `seed` is the cluster's hash seed, and `leads` says whether this host holds the main Lease.
        Elected { roles, unready, seed: summary.seed, leads: summary.leads }
    }

    /// The unhealthy backends that all hosts must exclude alike. `None` means that this host's own health checks apply.
    ///
    /// A Raft quorum decides which these are. Without a quorum, this host follows the report of a peer that owns all
    /// VIPs.
    fn agreed_unready_backends(&mut self, roles: &VipRoles) -> Option<BTreeSet<String>> {
        if let Some(member) = self.election.member()
            && let Some(unready) = member.unready()
        {
            return Some(unready);
        }

        // This yields the reported backends if their sender owns all VIPs, and otherwise `None`.
        let owners_report = self.sources.owner_readiness.borrow().clone();
        owners_report.counts(roles)
    }

    /// Tells the election how suitable an owner this host is. Its priority is lower while it has no eBPF programs,
    /// fails health checks, or has yet to receive the current owner's flows.
    ///
    /// Also tells it which backends accept no connections, which peers are silent, and the inputs from which Service
    /// Leases are assigned to nodes.
    pub(in crate::agent) fn set_priority(&mut self, state: &State, view: &View) {
        let has_load_balancers = !view.ports.is_empty() || !state.config.load_balancers.is_empty();
        let priority = Priority {
            // The nftables data plane hides client addresses and loses connections on failover.
            degraded: has_load_balancers && !state.has_programs(),
            catching_up: self.is_catching_up(state),
            health: &self.sources.health.borrow(),
        };
        let unreachable_backends = self.sources.checks.unreachable();
        self.election.set_unreachable(unreachable_backends);
        self.election.set_priority(&self.configs.active, priority);
        self.election.set_silent_peers(view.silent_hosts().keys().cloned().collect());
        self.election.set_placement(lease_placement(state, view));
    }

    /// Whether this host still waits for the current owner of some VIP to replicate its connections here.
    fn is_catching_up(&self, state: &State) -> bool {
        let Some(peers) = &state.drivers.peers else { return false };

        let roles = self.election.standings(&self.configs.active);
        let owners = roles.values().filter_map(|role| match role {
            VipRole::Follower { owner } => owner.as_deref(),
            VipRole::Owner { .. } => None,
        });
        // Check whether the first sync of flows from any of those owners is still pending.
        peers.awaits(owners)
    }

    /// Tells the election which Leases cannot move to another node without ending connections, so that their failover
    /// is delayed. Does nothing outside Kubernetes.
    pub(in crate::agent) fn set_move_costs(&mut self, state: &State) {
        let Some(cluster) = &state.cluster else { return };
        if !self.planner.has_planned() {
            return;
        }

        let local_ports = self.local_connections.refresh_ports(&state.desired.dataplane);
        let costs = plan::move_costs(&state.view, &state.desired.dataplane, &local_ports);
        self.election.set_move_costs(costs, cluster.options.failover_delay);
    }

    /// Tells the election whether this host may own VIPs, and which ones it cannot serve.
    pub(in crate::agent) fn set_eligibility(&mut self, state: &State, view: &View) {
        let mut unservable = Vec::new();
        for feature in &state.drivers.features {
            unservable.extend(feature.unservable(&state.config));
        }

        // A node that cannot forward to Pods offers its Service addresses to the peers.
        let offered =
            self.handover.addresses_to_give_up(view, &state.connections.verdicts(), Instant::now());
        unservable.extend(offered);

        let eligibility = Eligibility {
            fenced: state.is_fenced(),
            leaving: self.phase == Phase::Leaving || view.drained,
            links: &effective_links(state, view),
            unservable: &unservable,
        };
        self.election.set_eligibility(&self.configs.active, eligibility);
    }
}

/// The inputs from which the election assigns Service Leases to nodes. Only the peers that are connected and can
/// forward to Pods are candidates.
fn lease_placement(state: &State, view: &View) -> Placement {
    let verdicts = state.connections.verdicts();
    let mut peers = state.reached_peers();
    peers.retain(|name| !verdicts.faulty_nodes.contains_key(name));

    // Only the eBPF programs can forward to other nodes' Pods without kube-proxy.
    let can_forward = state.has_programs();
    Placement { ports: plan::ports_for_election(view), peers, forwards: can_forward }
}

/// The host's interfaces as the election should see them: `carrier` is overridden to say whether each is fit to carry
/// VIPs.
fn effective_links<'a>(state: &State, view: &'a View) -> Cow<'a, Links> {
    let mut links = Cow::Borrowed(&view.links);

    // A link that was found to be dead counts as down, even if it has a carrier.
    let dead_links_of_this_host = &view.dead_links().own;
    for index in dead_links_of_this_host {
        if let Some(link) = links.to_mut().values_mut().find(|link| link.index == *index) {
            link.carrier = false;
        }
    }

    // Attaching a program may reset the link. On a first installation that happens on all hosts at once, and none
    // should give up its VIPs for it.
    for (name, attachment) in state.drivers.dataplane.attachments() {
        let is_link_resetting = attachment.reset_remaining().is_some();
        if is_link_resetting && let Some(link) = links.to_mut().get_mut(name) {
            link.carrier = true;
        }
    }
    links
}
