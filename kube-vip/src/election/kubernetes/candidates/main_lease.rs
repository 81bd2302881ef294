//! Decides whether this host competes for the main Lease, from its API server's health and the preferred node.

use kube_vip_kubernetes::Participation;
use tokio::time::Instant;
use tracing::warn;

use super::Candidates;
use crate::config::Config;
use crate::election::kubernetes::candidacy::MAIN_LEASE;
use crate::election::kubernetes::group::AgentGroup;
use crate::election::kubernetes::preference::Situation;
use crate::election::{Priority, local_server};
use crate::plan;

impl Candidates {
    /// Decides from the health of this node's API server whether it competes for the main Lease, which has the control
    /// plane's VIP. An owner whose server fails releases it.
    pub(super) fn apply_server_health(&mut self, config: &Config, priority: Priority<'_>) {
        let Some(check) = plan::local_server(config) else { return };
        let Some(main) = self.candidates.get(&MAIN_LEASE) else { return };

        // If all nodes announce the VIP, the health check controls each node's route instead.
        if config.routing.is_some() && config.vips.records().any(|vip| vip.needs_local_server) {
            return;
        }

        // Turn on the announcements in which each agent says whether it is waiting for others to take the Lease.
        // Without them, all would wait for each other if all servers were unhealthy.
        if let Some(group) = self.agent_group() {
            group.enable_waiting_announcements();
        }

        let check_results = priority.health;
        let check_settings = &check.how;
        let situation = local_server::Situation {
            health: check_results.get(&check),
            is_unreachable: self.unreachable.contains(&check),
            owns: main.owns(),
            reaches_api: self.agent_group().is_none_or(AgentGroup::reaches_api),
            has_better_peer: self.agent_group().and_then(AgentGroup::has_better_peer),
            check_time: check_settings.period + check_settings.timeout,
        };
        let participation = self.server_history.participation(situation, Instant::now());

        // With a preferred node, `apply_preference` combines this decision with its own, and tells the candidate.
        if config.features.preferred_node.is_none() {
            main.set_participation(participation);
        }

        let has_changed = self.health_check_verdict != participation;
        if has_changed && participation == Participation::Leaves {
            warn!(
                "the local API server failed its health check; releasing the VIP to another node"
            );
        }
        self.health_check_verdict = participation;
    }

    /// Steers the main Lease towards the node that `cp_preferred_node` names. The preference applies only while the
    /// health check of this node's API server lets the node compete.
    pub(super) fn apply_preference(&mut self, config: &Config) {
        let Some(preferred) = &config.features.preferred_node else { return };
        let Some(main) = self.candidates.get(&MAIN_LEASE) else { return };

        let holder = main.holder();
        let placement = &self.assignment.placement;
        let forwards_without_proxy = placement.forwards;
        let situation = Situation {
            host: self.candidacy.store().node(),
            holder: holder.as_deref(),
            is_preferred_down: self
                .agent_group()
                .is_some_and(|group| group.is_silent(&preferred.name)),
            // Connections survive a handover only if this node forwards them without the service proxy, and is
            // connected to the preferred node's agent.
            can_hand_over: forwards_without_proxy && placement.peers.contains(&preferred.name),
        };
        let participation = self.preference.participation(preferred, situation, Instant::now());

        // `Takes` means competing without restriction. Any other verdict overrides the preference.
        let may_compete = self.health_check_verdict == Participation::Takes;
        if may_compete {
            main.set_participation(participation);
        } else {
            main.set_participation(self.health_check_verdict);
        }
    }
}
