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
    returned_at: Option<Duration>,
    next_check: Duration,
}

impl OrphanWatch {
    pub(super) fn is_suspected(&self) -> bool {
        self.returned_at.is_some()
    }

    /// Returns whether the previous owner still answers for the VIPs after this host's `takeover`.
    /// That happens if its host comes back without its agent: its kernel then answers until its
    /// term ends. While this is suspected, link probes are requested periodically.
    pub(super) fn poll(&mut self, step: &mut Step<'_>, takeover: Duration) -> bool {
        let now = step.now.boot;
        let has_stopped =
            orphan_expiry(step, takeover).is_none_or(|expiry| step.reached_or_wake_at(expiry));
        if has_stopped {
            self.returned_at = None;
            return false;
        }

        // The previous owner's agent may be running after all. Give it time to be heard and to yield.
        let agent_deadline = *self.returned_at.get_or_insert(now) + AGENT_TIMEOUT;
        if !step.reached_or_wake_at(agent_deadline) {
            return false;
        }

        // That kernel stops answering early after a reboot or with a new agent, so keep asking the link for the VIPs.
        if self.next_check <= now {
            step.lease_state.wants_link_probe = true;
            self.next_check = now + CHECK_INTERVAL;
        }
        step.wake_at(self.next_check);

        let Some(check) = step.lease_state.last_link_probe else { return false };
        // Only a probe from after that wait counts, and only if a node has really replied (not `Unknown`).
        check.started >= agent_deadline
            && matches!(check.responder, Some(Responder::Agent | Responder::Node))
    }
}

/// When the previous owner's kernel stops answering for the VIPs by itself. `None` unless it runs
/// without an agent: the host answers probes, but no message has come since the `takeover`.
fn orphan_expiry(step: &Step<'_>, takeover: Duration) -> Option<Duration> {
    let rival = step.lease_state.rival.as_ref()?;
    let is_silent_owner = rival.claim.kind.is_active() && rival.last_heard < takeover;
    let is_orphan =
        is_silent_owner && !rival.is_down(step.members) && !step.members.lacks_probes(&rival.node);
    is_orphan.then(|| rival.expiry(step.lease_state.lease_duration))
}
