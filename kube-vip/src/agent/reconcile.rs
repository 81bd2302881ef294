//! One reconciliation: builds a view from observations, plans, and applies the plan through the drivers.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use kube_vip_base::Change;
use tokio::time::Instant;
use tracing::{error, info, warn};

use super::conflict_detection::ConflictDetector;
use super::handover::Handover;
use super::peers;
use super::state::{Agent, Phase, State};
use super::status::is_large_change;
use crate::drivers::peers::Peers;
use crate::drivers::{Outcome, Transition};
use crate::election::{Eligibility, Placement, Priority};
use crate::plan::{self, Desired, HeldAddress, PreviousPlan};
use crate::sources::neighbours::Hops;
use crate::view::{IpForwarding, Probe, View, VipRole, VipRoles};

/// A snapshot of the election results.
struct Elected {
    roles: VipRoles,
    /// Backends that the quorum has excluded as unhealthy.
    unready: Option<BTreeSet<String>>,
}

impl Agent {
    /// Runs one reconciliation. Returns `false` if it must be retried.
    pub(super) async fn reconcile(&mut self) -> bool {
        let state = Arc::clone(&self.state);
        let state = &mut *state.lock().await;
        if !self.has_planned {
            self.snapshot.save(state);
        }
        self.add_members(state);
        let (dataplane, ipv6) = (&state.drivers.dataplane, state.config.limits.ipv6);
        let is_partial = self.ipv6_upgrade.is_pending(dataplane, ipv6);
        let mut outcome = Outcome::default();
        outcome.failures.extend(self.ipv6_upgrade.refused.clone());
        let forwards = self.set_parameters(state, &mut outcome);
        self.sources.mark_seen();
        // One copy, or the plan could lose a next hop whose silence is not timed.
        let hops = self.sources.hops.borrow().clone();
        self.peers.find_silent_hosts(state, &self.sources, &hops);
        let elected = self.elect(state);

        let mut view = self.view(state, elected, hops, forwards);
        self.peers.add_to(&mut view, &mut self.sources);
        self.keep_inherited_addresses(state, &mut view);
        view.converged = self.converge(state, &view, is_partial);
        view.cut_off = self.convergence.is_cut_off(plan::has_lost_all_peers(&view), Instant::now());
        self.peers.judge_unheard(&mut view, state, &self.sources);
        self.share_health(state, &view);
        let desired = self.plan(state, &view);
        if is_large_change(&state.desired.dataplane, &desired.dataplane) {
            self.snapshot.save(state);
        }
        let last = PreviousPlan { view: &state.view, desired: &state.desired };
        (self.has_planned, self.next_ports) = (true, None);
        // Without Services an audit is cheap, so always run it.
        let is_audit = std::mem::take(&mut self.is_audit_due)
            || view.config.services.is_empty()
            || self.phase != Phase::Serving
            || !state.failures.is_empty()
            || plan::has_foreign_addresses(&last, &view);

        let transition = Transition {
            config: &state.config,
            view: &view,
            from: &state.desired,
            to: &desired,
            fence: &state.drivers.dataplane.fence(),
            has_peers: state.drivers.peers.is_some(),
            is_retry: !state.failures.is_empty(),
            is_audit,
            has_programs: state.drivers.dataplane.unavailable.is_none(),
            awaits_ipv6: self.awaits_ipv6(state),
        };
        state.drivers.build(&transition, &mut outcome).await;
        self.record_heartbeat();
        state.drivers.switch(&transition, &mut outcome);
        self.set_priority(state, &view);
        self.set_eligibility(state, &view);
        state.drivers.retire(&transition, &mut outcome).await;
        if let Some(cluster) = &state.cluster {
            outcome.events.drain(..).for_each(|event| cluster.reporter.event(event));
        }
        // Delay reports while IPv6 is loading, so that dual-stack Services are not published with one address.
        if let Some(cluster) = state.cluster.as_mut().filter(|_| !transition.awaits_ipv6) {
            cluster.reporter.apply(&view, &desired, self.phase == Phase::Leaving);
        }

        if state.cluster.is_some() {
            peers::monitor(&view, &self.sources);
        }
        self.sources.probe(&view.config, plan::targets(&view, &desired.dataplane));
        state.drivers.peers.iter().for_each(|peers| peers.set_pace(&self.sources.pace()));
        self.sources.save_verdicts();
        let is_starting = !state.ready
            || state.view.standings.is_empty()
            || state.view.has_service_proxy != view.has_service_proxy;
        self.record(state, view, desired, outcome);
        self.confirm_endpoints(state);

        // A restarted owner already has connections, so its failover delay cannot wait for the next tick.
        if is_starting {
            self.set_move_costs(state);
        }
        if !state.ready && state.failures.is_empty() && !is_partial {
            state.ready = true;
            info!(instance = state.config.instance, "ready");
            self.sources.notifier.hello().await;
        }
        state.failures.is_empty()
    }

    fn plan(&self, state: &mut State, view: &View) -> Desired {
        let applied = state.connections.revert(&mut state.desired.dataplane);
        let last = PreviousPlan { view: &state.view, desired: &state.desired };
        let mut desired = plan::replan(view, self.has_planned.then_some(last));
        state.desired.dataplane.frontends = applied;
        state.connections.adjust(view, &mut desired.dataplane);
        desired
    }

    /// Whether plans omit IPv6 because its programs are still loading.
    pub(super) fn awaits_ipv6(&self, state: &State) -> bool {
        lacks_ipv6(state) && self.ipv6_upgrade.refused.is_none()
    }

    /// Sets sysctls. Runs before planning, which needs to know whether the kernel forwards.
    fn set_parameters(&mut self, state: &State, outcome: &mut Outcome) -> Option<IpForwarding> {
        let uplinks: Vec<_> = state.config.interfaces().collect();
        let on_macvlans = state.config.vips.records().filter(|vip| vip.macvlan.is_some());
        let parents: BTreeSet<_> =
            on_macvlans.filter_map(|vip| state.config.interface_for(vip)).collect();
        outcome.failures.extend(self.parameters.set_arp_announce(&uplinks, !parents.is_empty()));
        if state.config.vips.records().any(|vip| !vip.is_routed()) {
            self.sources.look_for_arp_flux(&uplinks);
        }
        let answering = self.sources.arp_flux.borrow_and_update().clone();
        outcome.failures.extend(self.parameters.set_arp_ignore(&answering));
        if state.config.features.rules.iter().any(|(vip, rule)| vip.is_ipv4() && rule.is_confined) {
            outcome.failures.extend(self.parameters.confine_arp(&self.sources.links.borrow()));
        }
        let has_rules = state.drivers.dataplane.has_rules();
        if has_rules {
            outcome.failures.extend(self.parameters.set_arp_ignore(parents));
        }
        has_rules
            .then(|| self.parameters.enable_forwarding(plan::forwarded(&state.config), &uplinks))
    }

    fn keep_inherited_addresses(&mut self, state: &State, view: &mut View) {
        let now = Instant::now();
        self.inheritance.add_granted(&state.view, now);

        // The first plan attaches the programs, and with them the fence.
        let will_be_fenced = !self.has_planned && state.drivers.dataplane.unavailable.is_none();
        if self.phase == Phase::Leaving || !view.fenced && !will_be_fenced {
            self.inheritance.end();
        }
        self.inheritance.update(view, now);
    }

    /// Advances the election and duplicate address detection.
    fn elect(&mut self, state: &mut State) -> Elected {
        state.quorum = self.election.member().map(|member| member.standing());
        state.vrrp = self.election.vrrp().map(|it| it.status(&self.written)).unwrap_or_default();
        self.election.settle(&self.written);
        let mut roles = match self.phase {
            Phase::Preparing => VipRoles::default(),
            Phase::Serving | Phase::Leaving => self.election.standings(&self.written),
        };
        if let Some(conflict_detector) = &mut self.conflict_detector {
            conflict_detector.withhold_conflicts(
                &mut roles,
                self.election.summary().first_epoch,
                |vip| self.election.is_verified(vip),
            );
            self.election.set_unverified(&conflict_detector.unverified());
        }
        Elected { roles, unready: self.election.member().and_then(|member| member.unready()) }
    }

    /// Collects the current observations for the planner.
    fn view(
        &self,
        state: &State,
        elected: Elected,
        hops: Hops,
        forwards: Option<IpForwarding>,
    ) -> View {
        let Elected { roles, unready } = elected;
        let summary = self.election.summary();
        let config = match lacks_ipv6(state) {
            true => Arc::new(state.config.of_ipv4()),
            false => Arc::clone(&state.config),
        };
        let probes = match self.phase {
            // Do not rebuild tables for peer changes during shutdown.
            Phase::Leaving => state.view.probes.clone(),
            Phase::Preparing | Phase::Serving => self.sources.probes.borrow().clone(),
        };
        let ports = self.next_ports.as_ref().unwrap_or(&state.view.ports).clone();
        let links = self.sources.links.borrow().clone();
        let mut view = View {
            hops,
            probes,
            health: self.sources.health.borrow().clone(),
            unready: unready
                .or_else(|| self.sources.owner_readiness.borrow().clone().counts(&roles)),
            secret: summary.seed,
            standings: roles,
            leads: summary.leads,
            fenced: state.is_fenced(),
            has_service_proxy: *self.sources.has_service_proxy.borrow(),
            drained: state.config.routing.as_ref().is_some_and(|it| {
                it.drained
                    || state.drain_ordered
                    || Handover::should_withdraw_routes(
                        &state.config,
                        &state.connections.verdicts(),
                    )
            }),
            forwards,
            ..View::beginning(config, ports, links)
        };
        self.peers.mark_dead_hosts(&mut view);

        if let Some(cluster) = &state.cluster {
            view.set_redirects_pods(cluster.options.redirects_pods);
            view.set_proxy_ports(&self.sources.firewall.borrow().proxy_ports);
        }

        for feature in &state.drivers.features {
            feature.observe(&mut view, &|lease| {
                self.phase == Phase::Serving && self.election.holds(lease)
            });
        }
        view
    }

    /// Whether routed VIPs may be announced. `is_partial`: the programs with IPv6 are not loaded yet.
    fn converge(&mut self, state: &State, view: &View, is_partial: bool) -> bool {
        let Some(routing) = &view.config.routing else { return false };
        let is_probed = |address| view.probes.get(address).is_some_and(|it| *it != Probe::Pending);
        // Without programs no connection is forwarded to a peer.
        let knows_peers = view.forwards.is_some()
            || !routing.awaits_hosts
                && plan::targets(view, &state.desired.dataplane).peers.keys().all(is_probed);
        let is_complete = self.has_planned
            && !is_partial
            && knows_peers
            && plan::is_server_up(view).is_some()
            && view.inherited_addresses().is_empty();
        self.convergence.evaluate(is_complete, state.has_routes(), Instant::now())
    }

    /// Sends this host's health check results to its peers.
    fn share_health(&mut self, state: &State, view: &View) {
        if let Some(member) = self.election.member() {
            member.report_health(&plan::check_results(&self.written, &view.health));
        } else if let Some(peers) = &state.drivers.peers {
            let owns = view.standings.values().any(|it| matches!(it, VipRole::Owner { .. }));
            let mut excluded = owns.then(|| plan::unready(&view.config, &view.health));
            if let Some(excluded) = excluded.as_mut().filter(|_| !self.sources.pace().is_small()) {
                excluded.extend(self.peers.hints());
            }
            peers.report_excluded(excluded);
        }
    }

    /// Notes an applied plan, and tells the peers which endpoints the data plane would serve without this agent.
    pub(super) fn confirm_endpoints(&mut self, state: &State) {
        self.local_connections.record(&state.desired.dataplane);

        let is_applied = state.failures.is_empty() && !lacks_ipv6(state);
        let digest = self.peers.record_endpoints(state);
        self.sources.detector.digests.set_own(digest.filter(|_| is_applied));
    }

    /// Lowers this host's election priority while it is degraded, unhealthy or catching up.
    pub(super) fn set_priority(&mut self, state: &State, view: &View) {
        let catching_up = |peers: &Peers| {
            let roles = self.election.standings(&self.written);
            peers.awaits(roles.values().filter_map(|role| match role {
                VipRole::Follower { owner } => owner.as_deref(),
                VipRole::Owner { .. } => None,
            }))
        };
        let balances = !view.ports.is_empty() || !state.config.load_balancers.is_empty();
        let priority = Priority {
            // The nftables data plane hides client addresses and loses connections on failover.
            degraded: balances && state.drivers.dataplane.unavailable.is_some(),
            catching_up: state.drivers.peers.as_deref().is_some_and(catching_up),
            health: &self.sources.health.borrow(),
        };
        self.election.set_priority(&self.written, priority);
        let peers = state.drivers.peers.iter().flat_map(|peers| peers.report().sent);
        let faulty = &state.connections.verdicts().faulty_nodes;
        let peers = peers.filter(|(name, _)| !faulty.contains_key(name));
        self.election.set_placement(Placement {
            ports: view.ports.clone(),
            peers: peers.filter(|(_, progress)| progress.reached).map(|(name, _)| name).collect(),
            forwards: state.drivers.dataplane.unavailable.is_none(),
        });
    }

    pub(super) fn set_move_costs(&mut self, state: &State) {
        if self.has_planned
            && let Some(cluster) = &state.cluster
        {
            let local = self.local_connections.ports(&state.desired.dataplane);
            let costs = plan::move_costs(&state.view, &state.desired.dataplane, &local);
            self.election.set_move_costs(costs, cluster.options.failover_delay);
        }
    }

    pub(super) fn set_eligibility(&mut self, state: &State, view: &View) {
        let (fenced, leaving) = (state.is_fenced(), self.phase == Phase::Leaving || view.drained);
        let mut links = Cow::Borrowed(&view.links);
        for index in &view.dead_links().own {
            if let Some(link) = links.to_mut().values_mut().find(|link| link.index == *index) {
                link.carrier = false;
            }
        }
        for (name, attachment) in state.drivers.dataplane.attachments() {
            // A first installation may reset the links of all hosts at once, and none should give up its VIPs for that.
            if attachment.reset_remaining().is_some()
                && let Some(link) = links.to_mut().get_mut(name)
            {
                link.carrier = true;
            }
        }
        let unservable =
            state.drivers.features.iter().flat_map(|feature| feature.unservable(&state.config));
        let offered = self.handover.addresses(view, &state.connections.verdicts(), Instant::now());
        let unservable: Vec<_> = unservable.chain(offered).collect();
        let eligibility = Eligibility { fenced, leaving, links: &links, unservable: &unservable };
        self.election.set_eligibility(&self.written, eligibility);
    }

    /// Stores a reconciliation's result for the status and the next plan, and logs new failures.
    fn record(&mut self, state: &mut State, view: View, desired: Desired, outcome: Outcome) {
        for failure in outcome.failures.iter().filter(|failure| !state.failures.contains(failure)) {
            error!("{failure}");
        }
        log_all_down(&state.desired, &desired);
        let foreign = |HeldAddress { address, interface }: &HeldAddress| {
            format!(
                "{address} was on {interface} before kube-vip started and will not be removed on exit"
            )
        };
        state.foreign = outcome.foreign.iter().map(foreign).collect();
        state.unserved = self.http.apply(&state.config);
        let taken = self.conflict_detector.as_ref().and_then(ConflictDetector::notice);
        state.election_notice = taken.or_else(|| self.election.summary().notice);
        state.firewall_warnings = self.sources.check_firewall(&view, &desired);
        if let Some(event) = state.path_events.due_event(&view, Instant::now())
            && let Some(cluster) = &state.cluster
        {
            cluster.reporter.event(event);
        }
        state.peer_macs.update(&view.hops, &desired.dataplane.senders);
        state.owners.note(&desired.dataplane.vips);
        (state.failures, state.view, state.desired) = (outcome.failures, view, desired);
    }
}

/// Whether IPv6 is needed but the loaded programs do not support it.
fn lacks_ipv6(state: &State) -> bool {
    state.config.limits.ipv6 && state.drivers.dataplane.lacks_ipv6()
}

/// Logs when all backends of a frontend go down, and when any recovers.
fn log_all_down(before: &Desired, now: &Desired) {
    for Change { key: port, old, new } in
        before.dataplane.frontends.changes(&now.dataplane.frontends)
    {
        let (before, Some(frontend)) = (old.is_some_and(|old| old.all_down), new) else { continue };
        let (address, name) = (SocketAddr::new(port.0, port.1), &frontend.name);
        match (before, frontend.all_down) {
            (false, true) => {
                warn!(frontend = %name, %address, "all backends are unhealthy; failing open");
            }
            (true, false) => info!(frontend = %name, %address, "backends are healthy again"),
            _ => {}
        }
    }
}
