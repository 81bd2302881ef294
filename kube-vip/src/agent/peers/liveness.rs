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
    /// Returns the peer's next state: makes the transition that the evidence calls for, and then judges any outage.
    pub(super) fn advance(self, evidence: &Evidence<'_>, now: Instant) -> Self {
        let mut next = match self {
            Self::Live | Self::Left if evidence.has_become_unreachable() => {
                return Self::Silent(Outage::begin(evidence, now)).advance(evidence, now);
            }
            Self::Live | Self::Left => Self::without_outage(evidence),
            Self::Silent(outage) if outage.host.had_data_plane() && outage.is_back(evidence) => {
                Self::Returning(outage, now + PROBE_TIMEOUT * evidence.probe_factor())
            }
            Self::Returning(outage, _) if !outage.is_back(evidence) => {
                Self::Silent(outage.resume(now))
            }
            unchanged => unchanged,
        };

        match &mut next {
            Self::Live | Self::Left => {}
            Self::Silent(outage) => outage.judge(evidence, None, now),
            Self::Returning(outage, deadline) => outage.judge(evidence, Some(*deadline), now),
        }

        if next.outage().is_some_and(|outage| outage.has_ended(evidence)) {
            return Self::without_outage(evidence);
        }
        next
    }

    fn without_outage(evidence: &Evidence<'_>) -> Self {
        if evidence.has_lost_programs() { Self::Left } else { Self::Live }
    }

    pub(super) fn outage(&self) -> Option<&Outage> {
        match self {
            Self::Live | Self::Left => None,
            Self::Silent(outage) | Self::Returning(outage, _) => Some(outage),
        }
    }
}
