//! Tells the API server, the peers, the log and the status about a reconciliation.

use std::net::SocketAddr;

use kube_vip_base::Change;
use tokio::time::Instant;
use tracing::{error, info, warn};

use super::observe::has_unprobed_peer;
use crate::agent::conflict_detection::ConflictDetector;
use crate::agent::state::{Agent, Phase, State};
use crate::agent::status::{all_down_cause, services_not_listed};
use crate::drivers::Outcome;
use crate::plan::{self, Desired, HeldAddress};
use crate::status::Condition;
use crate::view::{View, VipRole};

impl Agent {
    /// Reports the result of a reconciliation to the Kubernetes API, the log and the peers, and stores it in `state`.
    pub(super) fn report(
        &mut self,
        state: &mut State,
        view: View,
        desired: Desired,
        mut outcome: Outcome,
    ) {
        self.report_to_cluster(state, &view, &desired, &mut outcome);

        // Save the results of health checks and path probes for the next agent.
        self.sources.save_verdicts();

        // Log new errors, and the frontends whose backends have all gone down or have recovered.
        log_new_failures(&state.failures, &outcome.failures);
        log_all_down(&state.desired, &desired);

        let is_starting = is_starting(state, &view);
        self.record(state, view, desired, outcome);

        // Tell the peers a hash of the Service endpoints that this host has applied.
        self.publish_endpoint_digest(state);

        // A restarted owner already has connections that a failover would end. Tell the election so without waiting for
        // the next tick.
        if is_starting {
            self.set_move_costs(state);
        }
    }

    /// After a successful reconciliation, logs "ready" and tells the peers that this agent has started. Each happens
    /// only once.
    pub(super) async fn report_started(&mut self, state: &mut State) {
        if !state.has_logged_ready && services_not_listed(state).is_none() {
            state.has_logged_ready = true;
            info!(instance = state.config.instance, "ready");
        }

        if !state.has_started {
            state.has_started = true;
            self.sources.notifier.hello().await;
        }
    }

    /// In Kubernetes, passes the new Events and the Services' status to the task that writes them to the API.
    fn report_to_cluster(
        &mut self,
        state: &mut State,
        view: &View,
        desired: &Desired,
        outcome: &mut Outcome,
    ) {
        // IPv6 is "untested" until its eBPF programs are loaded and the peers have been probed with it.
        self.update_untested_ipv6(state, view);

        // This also advances the tracking of the paths to peers, so it runs outside Kubernetes too.
        let path_event = state.path_events.due_event(view, Instant::now());
        let Some(cluster) = &mut state.cluster else { return };

        for event in outcome.events.drain(..) {
            cluster.reporter.event(event);
        }

        // The Services' status waits until IPv6 works, so that no dual-stack Service is published with one address.
        if !self.has_untested_ipv6 {
            let is_leaving = self.phase == Phase::Leaving;
            cluster.reporter.apply(view, desired, is_leaving);
        }

        if let Some(event) = path_event {
            cluster.reporter.event(event);
        }
    }

    /// Counts IPv6 as untested until this host has loaded its eBPF programs for IPv6, and has then probed all peers. A
    /// peer may still be loading its own programs, and would lose the first clients.
    fn update_untested_ipv6(&mut self, state: &State, view: &View) {
        if self.awaits_ipv6(state) {
            self.has_untested_ipv6 = true;
        } else if self.has_untested_ipv6 {
            self.has_untested_ipv6 = has_unprobed_peer(state, view);
        }
    }

    /// Stores the result of a reconciliation in `state`, for the status and for the next plan. On the way, it binds the
    /// HTTP endpoints and requests a check of the host's firewall rules, since their problems belong to that result.
    fn record(&mut self, state: &mut State, view: View, desired: Desired, outcome: Outcome) {
        let conflict = self.conflict_detector.as_ref().and_then(ConflictDetector::notice);
        state.election_notice = conflict.or_else(|| self.election.summary().notice);
        state.foreign_addresses = outcome.foreign.iter().map(describe_foreign).collect();
        state.bind_errors = self.http.apply(&state.config);
        state.firewall_warnings = self.sources.check_firewall(&view, &desired);

        // Extend the history of the peers' MAC addresses and of the VIPs' owners.
        state.peer_macs.update(&view.hops, &desired.dataplane.senders);
        state.owners.note(&desired.dataplane.vips);

        state.failures = outcome.failures;
        state.view = view;
        state.desired = desired;
    }

    /// Shares this host's backend health check results, so that all hosts exclude the same backends. In a Raft quorum
    /// every member reports; otherwise only an owner of VIPs does.
    pub(super) fn share_health(&mut self, state: &State, view: &View) {
        if let Some(member) = self.election.member() {
            member.report_health(&plan::check_results(&self.configs.active, &view.health));
            return;
        }

        // Without a quorum, only the results of an owner count.
        let Some(peer_channel) = &state.drivers.peers else { return };
        let roles = &view.standings;
        let is_owner = roles.values().any(|role| matches!(role, VipRole::Owner { .. }));
        if !is_owner {
            peer_channel.report_excluded(None);
            return;
        }

        let mut excluded = plan::unready(&view.config, &view.health);
        // In a large cluster, only owners probe all nodes often, so the same list also names the dead nodes.
        let is_large_cluster = !self.sources.pace().is_small();
        if is_large_cluster {
            excluded.extend(self.peers.dead_node_entries());
        }
        peer_channel.report_excluded(Some(excluded));
    }

    /// Publishes a hash of the Service endpoints that this host's data plane serves, from which peers tell whether it
    /// is up to date. Call this after each plan. Nothing is published if the plan was only partly applied.
    pub(in crate::agent) fn publish_endpoint_digest(&mut self, state: &State) {
        // Also note the ports that this plan has taken over from kube-proxy, which must be done for every plan.
        self.local_connections.record(&state.desired.dataplane);

        let digest = self.peers.record_endpoints(state);

        let is_applied = state.failures.is_empty() && !state.lacks_ipv6();
        self.sources.detector.digests.set_own_digest(if is_applied { digest } else { None });
    }
}

fn describe_foreign(HeldAddress { address, interface }: &HeldAddress) -> String {
    format!("{address} was on {interface} before kube-vip started and will not be removed on exit")
}

/// Whether the agent is still starting up: it has applied no complete plan, the last plan had no election
/// results, or a service proxy has been detected or lost in the `new_view`.
fn is_starting(state: &State, new_view: &View) -> bool {
    let previous_roles = &state.view.standings;
    let had_no_roles = previous_roles.is_empty();
    let has_service_proxy_changed = state.view.has_service_proxy != new_view.has_service_proxy;
    !state.has_started || had_no_roles || has_service_proxy_changed
}

fn log_new_failures(before: &[Condition], now: &[Condition]) {
    for failure in now {
        if !before.contains(failure) {
            error!("{}", failure.message);
        }
    }
}

/// Logs when all backends of a frontend go down, and when any recovers.
fn log_all_down(before: &Desired, now: &Desired) {
    let changes = before.dataplane.frontends.changes(&now.dataplane.frontends);
    for Change { key: (vip, port, _), old, new } in changes {
        let Some(frontend) = new else { continue };
        let was_down = old.is_some_and(|old| old.all_down);
        let address = SocketAddr::new(*vip, *port);

        if frontend.all_down && !was_down {
            warn!(frontend = %frontend.name, %address, "{}; failing open", all_down_cause(frontend));
        } else if !frontend.all_down && was_down {
            info!(frontend = %frontend.name, %address, "backends are healthy again");
        }
    }
}
