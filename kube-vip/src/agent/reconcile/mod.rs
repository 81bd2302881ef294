//! One reconciliation. Each step has a file of its own.

mod apply;
mod elect;
mod observe;
mod plan;
mod report;

use std::sync::Arc;

pub(super) use self::plan::Planner;
use super::state::Agent;
use crate::drivers::Outcome;

impl Agent {
    /// Runs one reconciliation: gathers the inputs, advances the election, computes a plan, applies it to the host and
    /// reports the result. Returns `false` if it must be retried.
    pub(super) async fn reconcile(&mut self) -> bool {
        let state = &mut *Arc::clone(&self.state).lock_owned().await;
        let mut outcome = Outcome::default();

        // Wake the commands that wait for a new plan. They get the state's lock only once this one has been applied.
        state.planned.send_replace(());

        let observed = self.observe(state, &mut outcome);
        let elected = self.elect(state);

        let is_loading_ipv6 = observed.is_loading_ipv6;
        let view = self.build_view(state, observed, elected);
        self.share_health(state, &view);

        let desired = self.planner.plan(&view, &state.view, &state.connections.verdicts());
        self.apply(state, &view, &desired, &mut outcome).await;
        self.report(state, view, desired, outcome);

        // After an upgrade, the old agent still serves its proxied connections, and needs the health of their servers.
        let old_agent = &state.draining;
        if old_agent.is_running() {
            let server_health = state.drivers.proxies.verdicts();
            old_agent.set_verdicts(server_health);
        }

        // The start is complete only with a plan for all VIPs, which lacks IPv6 while its programs are loading.
        let has_succeeded = state.failures.is_empty();
        if has_succeeded && !is_loading_ipv6 {
            self.report_started(state).await;
        }
        has_succeeded
    }
}
