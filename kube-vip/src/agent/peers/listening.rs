//! A new agent listens before it trusts that it knows all its peers' connections. No I/O.

use std::time::Duration;

use kube_vip_base::cadence::{LISTENING_TIME, RESET_AFTER};
use tokio::time::Instant;

use super::evidence::{Pings, answers_ping, have_all_probes_timed_out};
use crate::view::View;

#[derive(Default, PartialEq)]
pub(super) enum Listening {
    #[default]
    New,
    AwaitingAnswersUntil(Instant),
    /// A peer was silent at the start, so its connections were never reported here.
    AwaitingReportsUntil(Instant),
    Done,
}

impl Listening {
    /// Advances a new agent's startup phase, and returns whether a peer may have connections that this host has not
    /// been told of.
    ///
    /// Peers report their connections to a new agent, but a silent peer cannot. All peers get [`LISTENING_TIME`] to
    /// answer a probe or a ping. If one is still silent then, the phase lasts until [`RESET_AFTER`] after the start,
    /// which is the time after which any silent peer counts as dead.
    pub(super) fn advance(&mut self, view: &View, pings: &Pings, now: Instant) -> bool {
        match *self {
            Self::New => *self = Self::AwaitingAnswersUntil(now + LISTENING_TIME),
            Self::AwaitingAnswersUntil(deadline) if deadline <= now => {
                if has_silent_peer(view, pings) {
                    let agent_started_at = deadline - LISTENING_TIME;
                    *self = Self::AwaitingReportsUntil(agent_started_at + RESET_AFTER);
                } else {
                    *self = Self::Done;
                }
            }
            Self::AwaitingReportsUntil(deadline) if deadline <= now => *self = Self::Done,
            _ => {}
        }

        match self {
            Self::New | Self::AwaitingAnswersUntil(_) => has_silent_peer(view, pings),
            Self::AwaitingReportsUntil(_) => true,
            Self::Done => false,
        }
    }

    pub(super) fn time_to_next_update(&self, now: Instant) -> Option<Duration> {
        match self {
            Self::AwaitingAnswersUntil(time) | Self::AwaitingReportsUntil(time) => {
                Some(time.saturating_duration_since(now))
            }
            Self::New | Self::Done => None,
        }
    }
}

/// Whether this host balances Services with eBPF, and some peer answers neither probes nor ping.
fn has_silent_peer(view: &View, pings: &Pings) -> bool {
    // `view.forwards` is set only with the nftables data plane.
    let uses_ebpf = view.forwards.is_none();

    // If this returns true, the data plane stops resetting unknown connections. That must not happen without Services:
    // the clients are then those of API servers, and need the reset to reconnect quickly.
    let balances_services = !view.ports.is_empty() && uses_ebpf;
    if !balances_services {
        return false;
    }

    let mut peers = view.config.probed_peers();
    peers.any(|peer| have_all_probes_timed_out(&view.probes, peer) && !answers_ping(pings, peer))
}
