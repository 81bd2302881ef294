//! The state machine that decides whether a peer lives. It performs no I/O and reads no clock.
//!
//! ```text
//! Left <──> Live ──unreachable──> Silent <──its kernel answers, or stops──> Returning
//!            ^                                                                  │
//!            └──────────────────── its data plane answers ──────────────────────┘
//! ```

use std::time::Duration;

use kube_vip_base::cadence::rounds;
use tokio::time::Instant;

use super::evidence::Evidence;
use super::outage::Outage;

/// The time for two probes, one of which a data plane must answer once its host is back.
const PROBE_TIMEOUT: Duration = rounds(2.5);

#[derive(Clone, Default, PartialEq)]
pub(super) enum Liveness {
    #[default]
    Live,
    /// Its kernel answers, but its agent and programs have gone without a goodbye.
    Left,
    /// Nothing answers.
    Silent(Outage),
    /// Its kernel answers again. It has rebooted unless its data plane answers by the deadline.
    Returning(Outage, Instant),
}

impl Liveness {
    /// Returns the peer's next state, given the latest evidence. An outage begins when the peer becomes unreachable,
    /// and lasts until its data plane, if it had one, answers again. During an outage, this also decides whether the
    /// peer keeps its connections. `Left` means that the peer is up but no longer runs kube-vip.
    pub(super) fn advance(self, evidence: &Evidence<'_>, now: Instant) -> Self {
        let outage_state = match self {
            Self::Live | Self::Left if evidence.has_become_unreachable() => {
                Self::Silent(Outage::begin(evidence, now))
            }
            Self::Live | Self::Left => return Self::live_or_left(evidence),
            ongoing_outage => ongoing_outage,
        };

        let mut next = outage_state.advance_outage(evidence, now);
        next.decide_connection_reset(evidence, now);

        if next.outage().is_some_and(|outage| outage.has_ended(evidence)) {
            return Self::live_or_left(evidence);
        }
        next
    }

    /// Moves a peer in an outage between `Silent` and `Returning`.
    ///
    /// A peer is `Returning` once it shows any sign of life, such as an answer to ARP. Its eBPF data plane must then
    /// answer a probe by a deadline, to show that it has not rebooted. A peer that had no data plane cannot do that,
    /// and so skips this state.
    fn advance_outage(self, evidence: &Evidence<'_>, now: Instant) -> Self {
        match self {
            Self::Silent(outage)
                if outage.host.had_data_plane() && outage.answers_again(evidence) =>
            {
                let probe_deadline = now + PROBE_TIMEOUT * evidence.probe_interval_factor();
                Self::Returning(outage, probe_deadline)
            }
            Self::Returning(outage, _) if !outage.answers_again(evidence) => {
                Self::Silent(outage.with_restarted_timer(now))
            }
            unchanged => unchanged,
        }
    }

    /// If the peer is in an outage, decides whether it keeps its connections.
    fn decide_connection_reset(&mut self, evidence: &Evidence<'_>, now: Instant) {
        match self {
            Self::Live | Self::Left => {}
            Self::Silent(outage) => outage.decide_connection_reset(evidence, None, now),
            Self::Returning(outage, probe_deadline) => {
                outage.decide_connection_reset(evidence, Some(*probe_deadline), now);
            }
        }
    }

    /// The state of a peer that is in no outage: `Left` if it is up but no longer runs kube-vip, and otherwise `Live`.
    fn live_or_left(evidence: &Evidence<'_>) -> Self {
        if evidence.is_up_without_kube_vip() { Self::Left } else { Self::Live }
    }

    pub(super) fn outage(&self) -> Option<&Outage> {
        match self {
            Self::Live | Self::Left => None,
            Self::Silent(outage) | Self::Returning(outage, _) => Some(outage),
        }
    }
}
