//! When a peer's agent last ran, as its data plane tells in answer to a probe.

use std::time::{Duration, Instant};

use crate::config::Peer;
use crate::view::{Probe, Probes};

/// An agent sets the clock of its data plane every second.
const AGENT_TIMEOUT: Duration = Duration::from_secs(3);

/// An exiting agent stops following Pods this long before it stops its clock.
const MARGIN: Duration = Duration::from_secs(2);

/// An agent may run for this long after it has last set the clock.
const CLOCK_INTERVAL: Duration = Duration::from_secs(1);

/// An answer of a peer's eBPF programs to a probe. They answer even without an agent.
///
/// A running agent writes the time into an eBPF map every second, and the answer says how old that value is. The agent
/// thus last ran at `received_at - agent_last_ran_ago`.
pub(super) struct ProbeAnswer {
    received_at: Instant,
    /// In whole seconds.
    pub(super) agent_last_ran_ago: Duration,
}

impl ProbeAnswer {
    pub(super) fn is_agent_running(&self) -> bool {
        self.agent_last_ran_ago < AGENT_TIMEOUT
    }

    /// Whether the peer's agent last ran at `time` or later.
    pub(super) fn has_agent_run_since(&self, time: Instant) -> bool {
        // This is `time <= last_ran`, where `last_ran = received_at - agent_last_ran_ago`.
        time + self.agent_last_ran_ago <= self.received_at
    }

    /// Whether the peer's agent may have missed an event at `time`, because it last ran before that or at most
    /// [`MARGIN`] later.
    pub(super) fn agent_may_have_missed(&self, time: Instant) -> bool {
        // This is `last_ran <= time + MARGIN`, where `last_ran = received_at - agent_last_ran_ago`.
        self.received_at <= time + self.agent_last_ran_ago + MARGIN
    }

    /// Whether the peer's agent has surely missed an event at `time`, because it last ran more than [`CLOCK_INTERVAL`]
    /// before that.
    pub(super) fn agent_has_surely_missed(&self, time: Instant) -> bool {
        // This is `last_ran + CLOCK_INTERVAL < time`, where `last_ran = received_at - agent_last_ran_ago`.
        self.received_at + CLOCK_INTERVAL < time + self.agent_last_ran_ago
    }
}

/// The latest probe answer from the first of the peer's addresses that answers. `None` if none does.
pub(super) fn last_answer(peer: &Peer, probes: &Probes) -> Option<ProbeAnswer> {
    peer.addresses.iter().find_map(|address| match probes.get(address)? {
        Probe::Answered(reply) => Some(ProbeAnswer {
            received_at: reply.at.into_std(),
            // A running agent writes a timestamp every second, and the reply has that timestamp's age.
            agent_last_ran_ago: Duration::from_secs(reply.age.into()),
        }),
        _ => None,
    })
}

pub(super) fn has_agent(peer: &Peer, probes: &Probes) -> bool {
    last_answer(peer, probes).is_some_and(|answer| answer.is_agent_running())
}

/// Whether the peer's agent has been gone for at least [`AGENT_TIMEOUT`], but is still within the longer grace period
/// in which the plan uses the peer. The peer's eBPF programs report that in their answers to probes.
pub(super) fn has_recently_lost_agent(peer: &Peer, probes: &Probes) -> bool {
    peer.addresses.iter().any(|address| match probes.get(address) {
        Some(Probe::Answered(reply)) => {
            // A peer counts as having an agent until the grace period has ended.
            let is_within_grace_period = reply.has_agent();

            let agent_last_ran_ago = Duration::from_secs(reply.age.into());
            is_within_grace_period && agent_last_ran_ago >= AGENT_TIMEOUT
        }
        _ => false,
    })
}
