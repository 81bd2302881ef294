//! Times a peer's silence, which decides when its connections are reset.

use std::time::Duration;

use kube_vip_base::cadence::{RESET_AFTER, rounds};
use tokio::time::Instant;
use tracing::warn;

use super::evidence::Evidence;
use crate::view::{Silence, SilentHost};

/// Kubelets must reconnect before their Nodes count as unready.
const RESET_API_CLIENTS_AFTER: Duration = Duration::from_secs(3);

/// A live data plane answers a probe within this time. Until then the host keeps the slots that no other can take,
/// which also stalls the connections that pass it on their way to a draining backend.
const PROLONGED_AFTER: Duration = rounds(2.0);

/// The least time that the kernel needs to give up on a neighbour.
const NEIGHBOUR_TIMEOUT: Duration = Duration::from_secs(3);

/// Peers that fall silent within this time of each other probably have a common cause.
const COINCIDENCE_TIME: Duration = Duration::from_secs(1);

#[derive(Clone, PartialEq)]
pub(super) struct Outage {
    /// What the plan is told.
    pub(super) host: SilentHost,
    /// The host gets no new connections until its data plane has answered.
    pub(super) awaits_probe: bool,
    /// When this host noticed the outage. Only later answers show that the peer is back.
    pub(super) noticed_at: Instant,
    /// The estimated start of the current silence, from which the timeouts count.
    silent_since: Instant,
    ran_api_server: bool,
}

impl Outage {
    /// Starts timing the outage of a peer that has just become unreachable.
    pub(super) fn begin(evidence: &Evidence<'_>, now: Instant) -> Self {
        // Ping reveals a failure almost at once. Otherwise the kernel's neighbour table has noticed it, so the peer has
        // been silent for at least that table's timeout.
        let is_found_by_ping = evidence.is_down;
        let silent_since = if is_found_by_ping { now } else { now - NEIGHBOUR_TIMEOUT };

        Self {
            // The plan goes on using the peer's last known next hops and probe results.
            host: evidence.to_silent_host(),
            awaits_probe: false,
            noticed_at: now,
            silent_since,
            ran_api_server: evidence.has_api_server(),
        }
    }

    /// Restarts the timeout after which the host's connections are reset, for a host that answered briefly and has
    /// fallen silent again. Changes nothing if they were reset already.
    pub(super) fn with_restarted_timer(mut self, now: Instant) -> Self {
        if self.host.keeps_connections() {
            self.silent_since = now;
        }
        self
    }

    /// Whether two peers fell silent at nearly the same time, which suggests a common cause.
    pub(super) fn began_with(&self, other: &Self) -> bool {
        let earlier = self.silent_since.min(other.silent_since);
        let later = self.silent_since.max(other.silent_since);
        later - earlier <= COINCIDENCE_TIME
    }

    /// Treats the host as if it had only just fallen silent, even if it counted as dead.
    pub(super) fn start_over(&mut self, now: Instant) {
        self.silent_since = now;
        self.host.silence = Silence::Brief;
        self.host.has_lost_api_server = false;
    }

    /// Whether the peer shows any sign of life: its kernel answers, or its data plane has since the outage was noticed.
    pub(super) fn answers_again(&self, evidence: &Evidence<'_>) -> bool {
        evidence.is_kernel_up() || evidence.has_answered_since(self.noticed_at)
    }

    /// Whether the outage is over: the host is reachable, and its data plane has answered a probe since the outage was
    /// noticed. A host that had no data plane before cannot answer probes, so it only has to be reachable.
    pub(super) fn has_ended(&self, evidence: &Evidence<'_>) -> bool {
        // A returning data plane gets some time to answer at all of its addresses.
        if evidence.is_unreachable() || self.awaits_probe {
            return false;
        }
        evidence.has_answered_since(self.noticed_at) || !self.host.had_data_plane()
    }

    /// Decides from the length of the peer's silence whether it keeps its connections. Stores the result for the plan
    /// in `self.host`, which describes that peer.
    ///
    /// `probe_deadline` is set once the peer shows a sign of life. It counts as rebooted unless its data plane answers
    /// a probe by then.
    pub(super) fn decide_connection_reset(
        &mut self,
        evidence: &Evidence<'_>,
        probe_deadline: Option<Instant>,
        now: Instant,
    ) {
        let silent_for = now - self.silent_since;
        let shows_life = self.answers_again(evidence);
        let is_probe_pending = probe_deadline.is_some_and(|deadline| now < deadline);

        // A returning peer gets new connections only once all its addresses have answered a probe, or the deadline has
        // passed.
        self.awaits_probe =
            is_probe_pending && evidence.has_address_unanswered_since(self.noticed_at);

        // An answer to a probe at any one address shows that it has not rebooted.
        self.host.may_have_rebooted =
            probe_deadline.is_some() && !evidence.has_answered_since(self.noticed_at);

        // If the peer ran an API server, the clients of that server are reset sooner than those of Services.
        self.host.has_lost_api_server =
            self.ran_api_server && !shows_life && silent_for >= RESET_API_CLIENTS_AFTER;

        // Without Services, the API server's clients are the only ones, so there is no reason to wait any longer.
        let has_lost_all_clients = self.host.has_lost_api_server && !evidence.has_services();
        let is_reset_due = silent_for >= RESET_AFTER || has_lost_all_clients;

        let silence = if self.host.may_have_rebooted && !is_probe_pending {
            Silence::Rebooted
        } else if !shows_life && is_reset_due {
            Silence::Dead
        } else if silent_for >= PROLONGED_AFTER {
            Silence::Prolonged
        } else {
            Silence::Brief
        };
        self.set_silence(silence, &evidence.peer.id);
    }

    /// Stores how the silence of the peer `node` is classified, such as brief or dead. Logs a warning if the peer
    /// thereby loses its connections, unless it had no eBPF data plane.
    fn set_silence(&mut self, silence: Silence, node: &str) {
        let kept_connections_before = self.host.keeps_connections();
        self.host.silence = silence;

        if kept_connections_before && !self.host.keeps_connections() && self.host.had_data_plane() {
            warn!(%node, "the node is dead or has rebooted; resetting its connections");
        }
    }

    /// The time until the peer's silence reaches its next threshold: it counts as prolonged, or the connections to its
    /// API server are reset, or all of its connections are. `None` if it has passed all three.
    pub(super) fn time_to_next_update(&self, now: Instant) -> Option<Duration> {
        let limits = [RESET_API_CLIENTS_AFTER, PROLONGED_AFTER, RESET_AFTER];
        limits
            .into_iter()
            .filter_map(|limit| (self.silent_since + limit).checked_duration_since(now))
            .min()
    }
}
