//! Times a peer's silence, which decides when its connections are reset.

use std::time::Duration;

use kube_vip_base::cadence::{RESET_AFTER, rounds};
use tokio::time::Instant;
use tracing::warn;

use super::evidence::Evidence;
use crate::view::{Silence, SilentHost};

/// Kubelets must reconnect before their Nodes count as unready.
const RESET_API_SERVER_AFTER: Duration = Duration::from_secs(3);

/// A live data plane answers a probe within this time. Until then the host keeps the slots that no other can take,
/// which also stalls the connections that pass it on their way to a draining backend.
const LAST_BACKEND_TIME: Duration = rounds(2.0);

/// The least time that the kernel needs to give up on a neighbour.
const NEIGHBOUR_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, PartialEq)]
pub(super) struct Outage {
    /// What the plan is told.
    pub(super) host: SilentHost,
    /// The host gets no new connections until its data plane has answered.
    pub(super) awaits_probe: bool,
    pub(super) noticed: Instant,
    since: Instant,
    has_api_server: bool,
}

impl Outage {
    pub(super) fn begin(evidence: &Evidence<'_>, now: Instant) -> Self {
        Self {
            host: evidence.last_known_host(),
            awaits_probe: false,
            noticed: now,
            since: if evidence.is_down { now } else { now - NEIGHBOUR_TIMEOUT },
            has_api_server: evidence.has_api_server(),
        }
    }

    /// A host that falls silent again is given the full time, unless its connections were reset already.
    pub(super) fn resume(mut self, now: Instant) -> Self {
        if self.host.keeps_connections() {
            self.since = now;
        }
        self
    }

    pub(super) fn is_back(&self, evidence: &Evidence<'_>) -> bool {
        evidence.is_kernel_up() || evidence.has_answered_since(self.noticed)
    }

    pub(super) fn has_ended(&self, evidence: &Evidence<'_>) -> bool {
        if evidence.is_unreachable() || self.awaits_probe {
            return false;
        }
        evidence.has_answered_since(self.noticed) || !self.host.had_data_plane()
    }

    /// Updates what the plan is told of the silent host. `probe_deadline` is set for a returning host, whose data plane
    /// must answer by then.
    pub(super) fn judge(
        &mut self,
        evidence: &Evidence<'_>,
        probe_deadline: Option<Instant>,
        now: Instant,
    ) {
        let silent_for = now - self.since;
        let is_back = self.is_back(evidence);
        let is_probe_pending = probe_deadline.is_some_and(|deadline| now < deadline);

        self.awaits_probe = is_probe_pending && evidence.lacks_answer_since(self.noticed);
        self.host.may_have_rebooted =
            probe_deadline.is_some() && !evidence.has_answered_since(self.noticed);
        self.host.has_lost_api_server =
            self.has_api_server && !is_back && silent_for >= RESET_API_SERVER_AFTER;

        let is_reset_due = silent_for >= RESET_AFTER
            || (self.host.has_lost_api_server && !evidence.has_services());
        let silence = if self.host.may_have_rebooted && !is_probe_pending {
            Silence::Rebooted
        } else if !is_back && is_reset_due {
            Silence::Dead
        } else if silent_for >= LAST_BACKEND_TIME {
            Silence::Prolonged
        } else {
            Silence::Brief
        };

        let kept_connections = self.host.keeps_connections();
        self.host.silence = silence;
        if kept_connections && !self.host.keeps_connections() && self.host.had_data_plane() {
            warn!(node = %evidence.peer.id, "the node is dead or has rebooted; resetting its connections");
        }
    }

    /// The time after which the verdict may change without new evidence.
    pub(super) fn changes_in(&self, now: Instant) -> Option<Duration> {
        let limits = [RESET_API_SERVER_AFTER, LAST_BACKEND_TIME, RESET_AFTER];
        limits
            .into_iter()
            .filter_map(|limit| (self.since + limit).checked_duration_since(now))
            .min()
    }
}
