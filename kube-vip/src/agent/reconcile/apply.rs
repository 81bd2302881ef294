//! Takes the host from the last plan to a new one.

use crate::agent::peers;
use crate::agent::state::{Agent, Phase, State};
use crate::agent::status::is_large_change;
use crate::drivers::{Outcome, Transition};
use crate::plan::{self, Desired, PreviousPlan};
use crate::view::View;

impl Agent {
    /// Changes the host from the last plan to `desired` in three steps: build what is new, switch traffic to it, and
    /// remove what is old. Failures are collected in `outcome`.
    pub(super) async fn apply(
        &mut self,
        state: &mut State,
        view: &View,
        desired: &Desired,
        outcome: &mut Outcome,
    ) {
        state.connections.set_inputs(self.planner.probe_inputs());
        // A large change holds the state's lock for long, so status requests get a copy to answer from meanwhile.
        if is_large_change(&state.desired.dataplane, &desired.dataplane) {
            self.snapshot.save(state);
        }

        // In an audit, the drivers compare the whole plan with the kernel's state, instead of applying only changes.
        let transition = Transition {
            config: &state.config,
            view,
            from: &state.desired,
            to: desired,
            fence: &state.drivers.dataplane.fence(),
            has_peers: state.drivers.peers.is_some(),
            is_retry: !state.failures.is_empty(),
            is_audit: self.needs_audit(state, view),
            has_programs: state.has_programs(),
            awaits_ipv6: self.awaits_ipv6(state),
        };
        self.is_audit_due = false;

        state.drivers.build(&transition, outcome).await;

        // Building may take long, so show the liveness checks that the main loop is not stuck.
        self.record_heartbeat();

        // The switch also installs the fence, which stops this host from answering for a VIP whose ownership has
        // expired. The election is updated right afterwards, because whether this host may own VIPs depends on it.
        state.drivers.switch(&transition, outcome);
        self.set_priority(state, view);
        self.set_eligibility(state, view);

        state.drivers.retire(&transition, outcome).await;
        self.update_peer_probes(state, view, desired);

        // Peers that are shutting down wait to hear that this host has stopped forwarding to them.
        if outcome.failures.is_empty() {
            self.sources.confirm_departures(view);
        }
    }

    /// Whether plans omit IPv6 because its programs are still loading.
    pub(in crate::agent) fn awaits_ipv6(&self, state: &State) -> bool {
        // Programs that are needed but missing are being loaded, unless the last attempt has failed.
        let last_load_error = &self.ipv6_upgrade.refused;
        state.lacks_ipv6() && last_load_error.is_none()
    }

    /// Whether the drivers must compare the whole plan with the kernel's state, instead of applying only changes.
    ///
    /// One reason is a "foreign" address: one that may be on an interface although the last plan did not put it there.
    fn needs_audit(&self, state: &State, view: &View) -> bool {
        let is_audit_cheap = view.config.services.is_empty();
        let last = PreviousPlan { view: &state.view, desired: &state.desired };
        let is_starting_or_leaving = self.phase != Phase::Serving;
        let has_last_plan_failed = !state.failures.is_empty();

        self.is_audit_due
            || is_audit_cheap
            || is_starting_or_leaving
            || has_last_plan_failed
            || plan::has_foreign_addresses(&last, view)
    }

    /// After a new plan, updates which peers get heartbeats and probes, and tells flow replication which ones are
    /// silent.
    fn update_peer_probes(&self, state: &State, view: &View, desired: &Desired) {
        if state.cluster.is_some() {
            peers::update_heartbeat_targets(view, &self.sources);
        }
        self.sources.set_probe_targets(&view.config, plan::targets(view, &desired.dataplane));

        if let Some(peers) = &state.drivers.peers {
            peers.set_pace(&self.sources.pace());
            peers.set_silent_hosts(view.silent_hosts());
        }
    }
}
