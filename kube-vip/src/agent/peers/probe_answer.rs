//! When a peer's agent last ran, as its data plane tells in answer to a probe.

use std::time::{Duration, Instant};

use crate::config::Peer;
use crate::view::{Probe, Probes};

/// An agent sets the clock of its data plane every second.
const AGENT_TIMEOUT: Duration = Duration::from_secs(3);

/// An exiting agent stops following Pods this long before it stops its clock.
const MARGIN: Duration = Duration::from_secs(2);

/// An agent may run for this long after it has last set the clock.
const LAST_TICK: Duration = Duration::from_secs(1);

/// An answer of a peer's eBPF programs to a probe. They answer even without an agent.
///
/// A running agent writes the time into an eBPF map every second, and the answer says how old that value is. The agent
/// thus last ran at `received_at - agent_absence`.
pub(super) struct ProbeAnswer {
    received_at: Instant,
    /// In whole seconds.
    pub(super) agent_absence: Duration,
}

impl ProbeAnswer {
    pub(super) fn is_agent_running(&self) -> bool {
        self.agent_absence < AGENT_TIMEOUT
    }

    /// Whether the peer's agent last ran at `time` or later.
    pub(super) fn has_agent_run_since(&self, time: Instant) -> bool {
        time + self.agent_absence <= self.received_at
    }

    /// Whether the peer's agent may have missed an event at `time`, because it last ran before that or at most
    /// [`MARGIN`] later.
    pub(super) fn agent_may_have_missed(&self, time: Instant) -> bool {
        self.received_at <= time + self.agent_absence + MARGIN
    }

    /// Whether the peer's agent has surely missed an event at `time`, because it last ran more than [`LAST_TICK`]
    /// before that.
    pub(super) fn agent_has_surely_missed(&self, time: Instant) -> bool {
        self.received_at + LAST_TICK < time + self.agent_absence
    }
}

/// The last answer of the peer's data plane to a probe. `None` if it does not answer at any address.
pub(super) fn last_answer(peer: &Peer, probes: &Probes) -> Option<ProbeAnswer> {
    peer.addresses.iter().find_map(|address| match probes.get(address)? {
        Probe::Answered(reply) => Some(ProbeAnswer {
            received_at: reply.at.into_std(),
            agent_absence: Duration::from_secs(reply.age.into()),
        }),
        _ => None,
    })
}

pub(super) fn has_agent(peer: &Peer, probes: &Probes) -> bool {
    last_answer(peer, probes).is_some_and(|answer| answer.is_agent_running())
}

/// Whether the peer's agent has been gone for at least [`AGENT_TIMEOUT`], but is still within the longer grace period
/// in which the plan uses the peer. The peer's eBPF programs report that in their answers to probes.
pub(super) fn has_lost_agent(peer: &Peer, probes: &Probes) -> bool {
    peer.addresses.iter().any(|address| match probes.get(address) {
        Some(Probe::Answered(reply)) => {
            // Despite its name, `has_agent` is true throughout the grace period.
            let is_within_grace_period = reply.has_agent();

            // `age` is the time since the agent last ran.
            let agent_absence = Duration::from_secs(reply.age.into());
            is_within_grace_period && agent_absence >= AGENT_TIMEOUT
        }
        _ => false,
    })
}
