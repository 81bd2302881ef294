//! Decides when a Lease looks vacant, from its record, the agents' claims and the holder's silence.

use std::time::Duration;

use kube_vip_base::cadence::{DETECTION_TIME, LISTENING_TIME};

use crate::lease::claim::{CLAIM_LIFETIME, ClaimKind, HEARTBEAT};
use crate::lease::group::{EndedTenure, LeaseState, Restored, Rival, Rule};
use crate::lease::succession::{Step, Succession};

impl Succession {
    /// Whether the Lease seems to have no owner. Either the Lease object has expired or been released
    /// (`is_lease_free`), or the agents' messages say so. A silent `holder` first gets the failover delay that it has
    /// asked for.
    pub(super) fn looks_vacant(
        &self,
        step: &mut Step<'_>,
        holder: Option<&Rival>,
        is_lease_free: bool,
    ) -> bool {
        let failover_delay = holder.map_or(Duration::ZERO, Rival::failover_delay);
        if self.is_holder_silent_for_less_than(step, failover_delay) {
            return false;
        }

        let can_write_lease = is_lease_free && step.lease_state.has_api;
        can_write_lease || self.is_vacant_by_claims(step, holder)
    }

    /// Records since when the host of the Lease's holder (`rival`) has ignored probes. If it answers again, records
    /// that as a false alarm.
    pub(super) fn note_silence(&mut self, step: &Step<'_>, rival: Option<&Rival>) {
        let now = step.now.boot;
        let Some(holder) = rival.filter(|rival| rival.claim.kind.claims_ownership()) else {
            self.attempt.holder_silent_since = None;
            return;
        };

        if holder.is_down(step.members) {
            let start = self.start_of_silence(now, holder);
            self.attempt.holder_silent_since.get_or_insert(start);
        } else if self.attempt.holder_silent_since.is_some() {
            self.attempt.holder_silent_since = None;
            self.attempt.last_false_alarm = Some(now);
        }
    }

    /// Estimates when the holder fell silent, given that it has just failed to answer several probes. Its failover
    /// delay counts from this time.
    ///
    /// Normally that is when the first of those probes was lost. But probes can also fail for a live host, as behind a
    /// firewall that rate-limits ping. If the holder has asked for a delay, its silence then begins only when its next
    /// heartbeat was due.
    fn start_of_silence(&self, now: Duration, holder: &Rival) -> Duration {
        let first_lost_probe = now.saturating_sub(DETECTION_TIME);
        // The holder has recently seemed down, and then turned out to be alive.
        let are_probes_unreliable =
            self.attempt.last_false_alarm.is_some_and(|time| now < time + CLAIM_LIFETIME);

        if are_probes_unreliable && !holder.failover_delay().is_zero() {
            first_lost_probe.max(holder.last_heard + HEARTBEAT)
        } else {
            first_lost_probe
        }
    }

    /// Whether this host may attempt a takeover based on the agents' messages alone. They must suggest that no host
    /// serves the VIPs. If the answer may change with time, a timer is set.
    fn is_vacant_by_claims(&self, step: &mut Step<'_>, rival: Option<&Rival>) -> bool {
        let now = step.now.boot;
        let Some(time) = self.vacant_at(step, rival) else { return false };
        if !step.reached_or_wake_at(time) {
            return false;
        }

        // Leave the takeover to an agent that reaches the API server. The rule `Strict` forbids one without it
        // altogether.
        if self.defers_to_agent_with_api(step, rival)
            || matches!(step.members.rule(now, &step.lease_state.links), Rule::Strict(_))
        {
            // Either condition can end without an event, when an agent falls silent. So check again.
            step.wake_at(now + HEARTBEAT);
            return false;
        }
        true
    }

    /// Whether this host leaves the Lease to an agent that reaches the API server, and so knows
    /// better which Services still exist.
    fn defers_to_agent_with_api(&self, step: &Step<'_>, rival: Option<&Rival>) -> bool {
        // An owner that was only interrupted, as by a lost carrier, does not defer, because it has the connections.
        // That requires that it does not let others go first, and that no other agent (a rival) has claimed the Lease
        // since.
        let takes_lease_at_once = !self.candidate.gives_others_head_start;
        let is_returning_owner = self.stopped_while_ineligible
            && takes_lease_at_once
            && self.candidate.holds_lease()
            && rival.is_none();
        let this_host_reaches_api = step.lease_state.has_api;
        if is_returning_owner || this_host_reaches_api {
            return false;
        }

        // If the last claim of another agent was a release, that agent does not count: it has just given the Lease up.
        let releasing_node = rival
            .filter(|rival| !rival.claim.kind.claims_ownership())
            .map(|rival| rival.node.as_str());
        step.members.any_other_has_api(step.now.boot, releasing_node)
    }

    /// When the Lease counts as vacant according to the agents' messages; `None` if they give no such time. The more
    /// recent of two things decides: the last claim of another agent (`rival`), and the end of this host's own
    /// ownership.
    fn vacant_at(&self, step: &Step<'_>, rival: Option<&Rival>) -> Option<Duration> {
        let lease_state = &*step.lease_state;
        // The end of this host's ownership is irrelevant if the Lease object shows a later holder.
        let own_end = lease_state
            .ended_tenure
            .filter(|end| !self.is_superseded_by_record(end.claim.epoch, end.at));

        if let Some(rival) = rival
            && own_end.is_none_or(|end| end.at <= rival.last_heard)
        {
            if rival.claim.kind.claims_ownership() {
                return self.vacant_at_after_silence(step, rival);
            }
            // The rival has given the Lease up. It repeats that message, so count from the first one.
            return self.vacant_at_after_stop(
                lease_state,
                EndedTenure { claim: rival.claim, at: rival.first_heard },
            );
        }

        match own_end {
            Some(end) => self.vacant_at_after_stop(lease_state, end),
            None => self.vacant_at_without_claims(step),
        }
    }

    /// Returns the time at which the Lease counts as vacant, should its `holder` not be heard again.
    ///
    /// A holder on the VIPs' link can be replaced early. Any other holder's deadline must pass first. For such a holder
    /// the result is `None` while the API server works, since the Lease object then decides.
    fn vacant_at_after_silence(&self, step: &Step<'_>, holder: &Rival) -> Option<Duration> {
        let members = step.members;

        // On a shared link, a probe for the VIPs can show that the holder has stopped answering. But a holder without
        // its agent may only be unreachable, and could not yield the VIPs when it returns.
        let can_replace_early = members.is_heard_on(&holder.node, &step.lease_state.links)
            && !holder.has_lost_agent(members);
        if can_replace_early && holder.is_down(members) {
            // The Lease is vacant already, so return a time in the past.
            return Some(holder.last_heard);
        }
        if can_replace_early && members.cannot_probe(&holder.node) {
            // This host has no probe results for the holder, so wait for its claim to lapse. It may have been alive
            // until its next heartbeat was due, so its failover delay counts from then.
            let delay = HEARTBEAT + holder.failover_delay();
            return Some(holder.last_heard + CLAIM_LIFETIME.max(delay));
        }

        only_during_api_outage(step.lease_state, holder.expiry(self.candidate.timing.lease))
    }

    /// Returns the time at which the Lease counts as vacant after an owner has stopped. After a release, that is at
    /// once.
    fn vacant_at_after_stop(&self, lease_state: &LeaseState, end: EndedTenure) -> Option<Duration> {
        match end.claim.kind {
            ClaimKind::Released => Some(end.at),
            // The owner was displaced by a holder that sends no messages, such as Go kube-vip. Wait for that holder's
            // Lease to expire.
            _ => only_during_api_outage(lease_state, end.at + self.candidate.timing.lease),
        }
    }

    /// Returns the time at which the Lease counts as vacant, for a Lease that no agent is known to claim. It judges by
    /// the last Lease object that was read, or else by the state saved before a restart. `None` rules out a takeover
    /// without the API server.
    fn vacant_at_without_claims(&self, step: &Step<'_>) -> Option<Duration> {
        let lease_state = &*step.lease_state;
        // A holder outside the group, such as Go kube-vip, hears no claims. Only a write of the Lease can replace it.
        if lease_state.has_foreign_holder {
            return None;
        }
        if let Some(time) = self.candidate.free_at() {
            return only_during_api_outage(lease_state, time);
        }

        // This process has never read the Lease, so only the state of an earlier process is left.
        let Restored { at: restored_at, was_owner } = lease_state.restored?;
        if was_owner {
            // This host owned the Lease before the restart, so it need not wait.
            Some(restored_at)
        } else if lease_state.links.is_empty() && !step.members.is_empty() {
            // The VIPs have no interface (they are routed), and there are other agents. No link probe can find an owner
            // among those, so wait a lease duration, plus the heartbeat in which that owner may have extended its
            // deadline.
            Some(restored_at + HEARTBEAT + self.candidate.timing.lease)
        } else {
            // Listen until every running agent has been heard.
            Some(restored_at + LISTENING_TIME)
        }
    }

    /// Whether the holder has fallen silent, but less than `delay` ago. If so, sets a timer for the end of that delay.
    pub(super) fn is_holder_silent_for_less_than(
        &self,
        step: &mut Step<'_>,
        delay: Duration,
    ) -> bool {
        self.attempt
            .holder_silent_since
            .is_some_and(|since| !step.reached_or_wake_at(since + delay))
    }
}

/// Returns `time` while this host's API requests fail, and otherwise `None`. While the API server works, only the Lease
/// object decides when a silent holder is replaced.
fn only_during_api_outage(lease_state: &LeaseState, time: Duration) -> Option<Duration> {
    lease_state.api_failing_since.is_some().then_some(time)
}
