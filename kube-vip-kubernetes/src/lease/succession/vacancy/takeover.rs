//! The phases of an attempt to take a vacant Lease: waiting for a turn, probing the link and acquiring it.

use std::time::Duration;

use kube_vip_base::cadence::{BEAT, DETECTION_TIME, LISTENING_TIME, ROUND, rounds};

use super::{Outage, Phase, SUCCESSOR_COUNT, TURN_LENGTH};
use crate::lease::claim::{ClaimKind, HEARTBEAT, next_epoch};
use crate::lease::group::{Check, Rival, Rule};
use crate::lease::succession::unwitnessed::Unwitnessed;
use crate::lease::succession::{Step, Succession};

/// The other hosts wait this much longer once one has announced its intent, which covers its check and its claim.
const INTENT_GRACE: Duration = Duration::from_millis(250);

/// The pause after a failed attempt. A veto may be due to a witness that notices the failure a moment later.
const RETRY_AFTER_VETO: Duration = BEAT;
const PROBE_RETRY_DELAY: Duration = ROUND;

/// A check without a result after this long is abandoned. An older result proves nothing.
const CHECK_TIMEOUT: Duration = rounds(2.0);

impl Succession {
    /// Advances the takeover of a Lease that looks vacant, and returns its next phase. Each wait also sets a timer.
    ///
    /// The host waits for its turn by `rank`, and probes the link for another owner (`Checking`). If the Lease object
    /// is free (`is_lease_free`) and the API server answers, it then writes the Lease (`Acquiring`). Otherwise it
    /// takes over without a write. If it has received no traffic at all, it first waits for some (`Deaf`), since it may
    /// be cut off.
    pub(super) fn next_phase(
        &mut self,
        step: &mut Step<'_>,
        rank: usize,
        is_lease_free: bool,
    ) -> Phase {
        let now = step.now.boot;
        let can_write_lease = is_lease_free && step.lease_state.has_api;

        match self.attempt.phase {
            Phase::Idle => {
                // Begin to wait, and evaluate that phase at once: it may be this host's turn already.
                self.attempt.phase = Phase::Waiting(now.max(self.attempt.next_attempt_at));
                self.next_phase(step, rank, is_lease_free)
            }
            Phase::Waiting(vacant_since) => {
                let turn_at = vacant_since + self.takeover_delay(step, rank, vacant_since);
                if !step.reached_or_wake_at(turn_at) {
                    return Phase::Waiting(vacant_since);
                }
                step.lease_state.wants_link_probe = true;
                step.wake_at(now + CHECK_TIMEOUT);
                Phase::Checking(now)
            }
            Phase::Checking(probe_started_at) => {
                self.continue_link_probe(step, probe_started_at, can_write_lease)
            }
            Phase::Deaf(probe_started_at) => self.continue_listening(step, probe_started_at),
            Phase::Acquiring(write_deadline)
                if can_write_lease && !step.reached_or_wake_at(write_deadline) =>
            {
                Phase::Acquiring(write_deadline)
            }
            // The write has not succeeded in time, or is no longer possible.
            Phase::Acquiring(_) => self.schedule_retry(step, Duration::ZERO),
        }
    }

    /// Evaluates the link probe that began at `probe_started_at`, which looks for another owner. Returns the next phase
    /// of the takeover.
    ///
    /// If the Lease is free and the API server answers (`can_write_lease`), this host goes on to write the Lease.
    /// Otherwise it takes over without a write, provided that no host has answered the probe and this host hears the
    /// network. Another agent's veto or a timeout leads to a retry.
    fn continue_link_probe(
        &mut self,
        step: &mut Step<'_>,
        probe_started_at: Duration,
        can_write_lease: bool,
    ) -> Phase {
        let is_vetoed = step.lease_state.last_veto_at.is_some_and(|at| at >= probe_started_at);
        if is_vetoed {
            return self.schedule_retry(step, RETRY_AFTER_VETO);
        }
        let has_timed_out = step.reached_or_wake_at(probe_started_at + CHECK_TIMEOUT);
        if has_timed_out {
            return self.schedule_retry(step, Duration::ZERO);
        }
        let Some(probe) =
            step.lease_state.last_link_probe.filter(|probe| probe.started >= probe_started_at)
        else {
            // The probe's result has not arrived yet.
            return Phase::Checking(probe_started_at);
        };

        if can_write_lease {
            return self.permit_write_unless_other_answers(step, probe);
        }
        if probe.responder.is_some() {
            return self.schedule_retry(step, PROBE_RETRY_DELAY);
        }

        self.take_over_if_connected(step, probe_started_at)
    }

    /// Returns the next phase of a takeover of a free Lease, given the result of a link `probe`. Normally that is
    /// `Acquiring`, in which this host may write the Lease. If another agent may still serve the VIPs, a retry is
    /// scheduled instead.
    fn permit_write_unless_other_answers(&mut self, step: &mut Step<'_>, probe: Check) -> Phase {
        let now = step.now.boot;
        if let Some(other_deadline) = self.other_may_answer_until(step, probe)
            && now < other_deadline
        {
            return self.schedule_retry(step, PROBE_RETRY_DELAY.min(other_deadline - now));
        }

        let request_timeout = self.candidate.timing.request();
        let write_deadline = now + request_timeout;
        Phase::Acquiring(write_deadline)
    }

    /// Takes over without writing the Lease, after no host has answered the link probe that began
    /// at `probe_started_at`. If this host has no proof that it can receive, it listens to the network first.
    /// Returns the next phase.
    fn take_over_if_connected(&mut self, step: &mut Step<'_>, probe_started_at: Duration) -> Phase {
        // An unanswered probe proves nothing if this host's own link is down. Traffic during the probe normally rules
        // that out. But after a probe without any traffic, the link may have come back too late for this probe too.
        // Only traffic from before it counts then, and only once.
        let heard_network_before_probe = std::mem::take(&mut self.attempt.has_heard_network);
        let can_receive = heard_network_before_probe
            || (!self.attempt.heard_nothing_in_last_probe
                && self.hears_network(step, probe_started_at));
        if !can_receive {
            if self.needs_witness(step) {
                // Only another agent, the gateway or the API server can prove that this host is connected. So send an
                // API request.
                self.candidate.request_now(step.now);
            }
            return self.continue_listening(step, probe_started_at);
        }

        // If none of those has been heard, the takeover may have to be marked as doubtful.
        let unwitnessed = self.unwitnessed_takeover(step);
        let epoch = self.newest_epoch(step).map_or(0, next_epoch);
        self.take_over(step, epoch, unwitnessed);
        Phase::Idle
    }

    /// Waits for proof that this host can receive, after it heard nothing during the link probe
    /// that began at `probe_started_at`. Schedules another probe once it has that proof or has waited long
    /// enough. Returns the next phase.
    fn continue_listening(&mut self, step: &mut Step<'_>, probe_started_at: Duration) -> Phase {
        self.attempt.has_heard_network = self.hears_network(step, probe_started_at);
        self.attempt.heard_nothing_in_last_probe = !self.attempt.has_heard_network;

        if let Some(extra_wait) = self.extra_wait_after_outage(step, probe_started_at) {
            // This host's network is back. If the switch had failed, the holder is about to return too, so wait for it.
            // Discard the proof, which will be stale after that wait.
            self.attempt.has_heard_network = false;
            return self.schedule_retry(step, extra_wait);
        }

        if self.attempt.has_heard_network
            || step.reached_or_wake_at(probe_started_at + PROBE_RETRY_DELAY)
        {
            self.schedule_retry(step, Duration::ZERO)
        } else {
            Phase::Deaf(probe_started_at)
        }
    }

    /// Tracks a period in which this host hears nothing at all, as when the switch has failed. When that period ends,
    /// returns how much longer to wait for the holder, which may be about to return too. Otherwise returns `None`.
    fn extra_wait_after_outage(
        &mut self,
        step: &mut Step<'_>,
        probe_started_at: Duration,
    ) -> Option<Duration> {
        // The extra wait is the holder's failover delay. It applies only if the holder's host ignores probes.
        let holder = step.lease_state.rival.as_ref()?;
        let delay = holder.failover_delay();
        if delay.is_zero() || self.attempt.holder_silent_since.is_none() {
            return None;
        }

        match self.attempt.outage {
            // Hearing nothing counts as an outage once it has lasted for one `BEAT` (200 ms). Until then, a timer is
            // set.
            Outage::None
                if !self.attempt.has_heard_network
                    && step.reached_or_wake_at(probe_started_at + BEAT) =>
            {
                self.attempt.outage = Outage::Ongoing;
                None
            }
            Outage::Ongoing if self.attempt.has_heard_network => {
                self.attempt.outage = Outage::Over;
                Some(delay)
            }
            _ => None,
        }
    }

    /// Whether this host has evidence from `since` onwards that it is still connected. A host that hears nothing may be
    /// the one that has failed.
    fn hears_network(&self, step: &mut Step<'_>, since: Duration) -> bool {
        let members = step.members;
        // The rule says which evidence decides ownership while the API server is unreachable.
        match members.rule(step.now.boot, &step.lease_state.links) {
            // The agents share the VIPs' link, so traffic on it is the evidence.
            Rule::Link => {
                let has_witness = self.last_witness(step).is_some_and(|at| at >= since);
                let has_traffic = members.last_received_at().is_some_and(|at| at >= since);
                has_traffic && (has_witness || !self.needs_witness(step))
            }
            // `Alone` means that there is no other agent to hear. `Majority` and `UnverifiedLink` both mean that a
            // majority is heard.
            Rule::Alone | Rule::Majority | Rule::UnverifiedLink => true,
            // No majority is heard, or takeovers without the API server are forbidden anyway.
            Rule::Strict(_) => false,
        }
    }

    /// Whether this host may take over only after hearing a witness: another agent, the gateway or the API server. On a
    /// link without a gateway, that holds until the holder has been silent for the failover delay, for which a timer is
    /// set.
    fn needs_witness(&self, step: &mut Step<'_>) -> bool {
        step.members.knows_gateway()
            || self.is_holder_silent_for_less_than(step, step.members.failover_delay)
    }

    /// Returns `Some` if this host may be the one that is cut off: it has heard no agent, gateway or API server since
    /// it found the holder silent. That is tracked only if a failover delay is configured.
    fn unwitnessed_takeover(&self, step: &Step<'_>) -> Option<Unwitnessed> {
        let silence_noticed_at = self.attempt.holder_silent_since? + DETECTION_TIME;
        let holder = step.lease_state.rival.as_ref()?;
        let has_heard_nobody = self.last_witness(step).is_none_or(|at| at < silence_noticed_at);
        let has_failover_delay = !step.members.failover_delay.is_zero();
        (has_heard_nobody && has_failover_delay)
            .then(|| Unwitnessed::new(holder.claim.epoch, step.now.boot))
    }

    /// How long after `vacant_since` this host tries to take a Lease that looks vacant. Hosts take turns in the order
    /// of their `rank`, so that they do not all compete at once.
    fn takeover_delay(&self, step: &Step<'_>, rank: usize, vacant_since: Duration) -> Duration {
        // The last owner goes first, so that a restart moves nothing.
        if self.candidate.holds_lease() || step.lease_state.was_owner() {
            return Duration::ZERO;
        }

        let mut turns = turn_of_rank(rank);
        if self.candidate.defers_to_others() {
            // A host that lets others go first takes its turn after the last rank. A small group counts as having
            // `SUCCESSOR_COUNT` ranks.
            let last_rank = step.members.len().saturating_sub(1).max(SUCCESSOR_COUNT - 1);
            turns += turn_of_rank(last_rank) + 1;
        }

        // Hosts after the first few also give way to an agent that has announced its intent to take over. The
        // comparison uses `vacant_since` and not the current time, so that the result stays the same during the wait.
        let has_recent_intent =
            step.lease_state.last_intent_at.is_some_and(|at| vacant_since < at + INTENT_GRACE);
        let yields_to_intent = rank >= SUCCESSOR_COUNT && has_recent_intent;
        let grace = if yields_to_intent { INTENT_GRACE } else { Duration::ZERO };
        TURN_LENGTH * turns + grace
    }

    /// Schedules another takeover attempt after `delay`. It waits at least `TURN_LENGTH`, the interval at which hosts
    /// take turns to try.
    fn schedule_retry(&mut self, step: &mut Step<'_>, delay: Duration) -> Phase {
        self.attempt.next_attempt_at = step.now.boot + delay.max(TURN_LENGTH);
        step.wake_at(self.attempt.next_attempt_at);
        Phase::Waiting(self.attempt.next_attempt_at)
    }

    /// Until when another agent may still answer for the VIPs, although the Lease object is free (expired or released);
    /// `None` if nothing suggests that. `check` is the result of probing the link for them.
    fn other_may_answer_until(&self, step: &Step<'_>, check: Check) -> Option<Duration> {
        let duration = self.candidate.timing.lease;
        let is_probe_answered = check.responder.is_some();

        if let Some(holder) = self.current_rival(step)
            && holder.claim.kind.claims_ownership()
        {
            return self.holder_may_answer_until(step, &holder, is_probe_answered);
        }

        // No agent claims the Lease. A reply to the probe may then come from a switch or router that answers on behalf
        // of an absent host, so it delays a takeover only for a limited time.
        if is_probe_answered {
            // Count from this process's first read of the Lease, or from another agent's last objection to a takeover.
            let first_read_or_last_veto = self.first_read_at.max(step.lease_state.last_veto_at)?;
            return Some(first_read_or_last_veto + duration);
        }

        // Routed VIPs have no link to probe. If the Lease's last write is a whole lease duration old, another agent may
        // have taken over without a write. So listen for that agent first.
        let renewal_age_micros =
            step.now.wall.saturating_sub(self.record()?.renewed).unsigned_abs();
        // The age is an absolute value, so a timestamp far in the future counts as old too.
        let is_renewal_old = Duration::from_micros(renewal_age_micros) >= duration;
        let is_routed = step.lease_state.links.is_empty();
        (is_routed && is_renewal_old).then_some(self.first_read_at? + LISTENING_TIME)
    }

    /// Until when `holder`, the last agent to claim an expired Lease, may still answer for its VIPs; `None` if it has
    /// stopped. `is_probe_answered` is whether some node has answered a link probe for them.
    fn holder_may_answer_until(
        &self,
        step: &Step<'_>,
        holder: &Rival,
        is_probe_answered: bool,
    ) -> Option<Duration> {
        let duration = self.candidate.timing.lease;

        // `Held` means that the agent was still renewing, so it stops when the Lease expires. If the probe is answered
        // anyway, the agent may have continued without renewals, and its `Kept` message was lost. Allow for one lost
        // heartbeat too.
        if holder.claim.kind == ClaimKind::Held {
            return is_probe_answered.then(|| holder.expiry(duration) + HEARTBEAT);
        }

        // An unanswered probe is not enough in two cases. A holder without its agent may only be unreachable, and could
        // not yield when it returns. And a holder that was never heard on the probed link may not have got the probe.
        let may_answer = is_probe_answered
            || holder.has_lost_agent(step.members)
            || !step.members.is_heard_on(&holder.node, &step.lease_state.links);
        may_answer.then(|| holder.expiry(duration))
    }
}

/// The turn in which the host with this `rank` tries to take over. The first `SUCCESSOR_COUNT` hosts
/// have a turn each. After them, each turn has twice as many hosts as the one before.
fn turn_of_rank(rank: usize) -> u32 {
    match rank {
        ..SUCCESSOR_COUNT => rank as u32,
        _ => SUCCESSOR_COUNT as u32 + (rank / SUCCESSOR_COUNT).ilog2(),
    }
}
