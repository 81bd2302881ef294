//! Notices a replaced owner whose host returns without its agent, and so answers until its term ends.

use std::time::Duration;

use kube_vip_base::cadence::{LATE_ROUND, rounds};

use super::Step;
use crate::lease::group::Responder;

/// A running agent is heard within this time after its host has returned.
const AGENT_TIMEOUT: Duration = LATE_ROUND;

const CHECK_INTERVAL: Duration = rounds(0.5);

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct OrphanWatch {
    /// Since when the previous owner's kernel has answered again.
    owner_host_returned_at: Option<Duration>,
    next_check: Duration,
}

impl OrphanWatch {
    /// Whether the previous owner's host is back without its agent, so that its kernel may still answer for the VIPs.
    pub(super) fn is_suspected(&self) -> bool {
        self.owner_host_returned_at.is_some()
    }

    /// Returns whether the previous owner still answers for the VIPs after this host took over at `takeover_at`.
    /// That happens if its host comes back without its agent: its kernel then answers until its
    /// term ends. While this is suspected, link probes are requested periodically.
    pub(super) fn poll(&mut self, step: &mut Step<'_>, takeover_at: Duration) -> bool {
        let now = step.now.boot;
        let has_stopped =
            orphan_expiry(step, takeover_at).is_none_or(|expiry| step.reached_or_wake_at(expiry));
        if has_stopped {
            self.owner_host_returned_at = None;
            return false;
        }

        // The previous owner's agent may be running after all. Give it time to be heard and to yield.
        let agent_deadline = *self.owner_host_returned_at.get_or_insert(now) + AGENT_TIMEOUT;
        if !step.reached_or_wake_at(agent_deadline) {
            return false;
        }

        // That host's kernel may stop answering early, as after a reboot or with a new agent. So probe for the VIPs
        // periodically.
        if self.next_check <= now {
            step.lease_state.wants_link_probe = true;
            self.next_check = now + CHECK_INTERVAL;
        }
        step.wake_at(self.next_check);

        let Some(check) = step.lease_state.last_link_probe else { return false };
        // Only a probe from after that wait counts. It must have got a reply from a cluster node, with or without an
        // agent.
        check.started >= agent_deadline
            && matches!(check.responder, Some(Responder::Agent | Responder::Node))
    }
}

/// Returns when the previous owner's kernel stops answering for the VIPs, if that host runs without its agent: it
/// answers probes, but has sent no message since `takeover_at`. Otherwise returns `None`.
fn orphan_expiry(step: &Step<'_>, takeover_at: Duration) -> Option<Duration> {
    let previous_owner = step.lease_state.rival.as_ref()?;
    let is_silent_owner =
        previous_owner.claim.kind.claims_ownership() && previous_owner.last_heard < takeover_at;
    let answers_probes =
        !previous_owner.is_down(step.members) && !step.members.cannot_probe(&previous_owner.node);
    let is_orphan = is_silent_owner && answers_probes;
    is_orphan.then(|| previous_owner.expiry(step.lease_state.lease_duration))
}
