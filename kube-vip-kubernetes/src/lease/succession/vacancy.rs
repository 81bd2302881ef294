//! The rules for a host that follows: when it may take a Lease, by the record or on the group's evidence.

use std::time::Duration;

use kube_vip_base::cadence::{BEAT, DETECTION_TIME, LISTENING_TIME, ROUND, rounds};

use super::unwitnessed::Unwitnessed;
use super::{Step, Succession};
use crate::lease::candidate::Permission;
use crate::lease::claim::{CLAIM_LIFETIME, Claim, ClaimKind, HEARTBEAT, next_epoch};
use crate::lease::group::{Check, EndedTenure, LeaseState, Restored, Rival, Rule};

/// This many successors probe the holder even if other hosts are preferred, and take their turns one after the other.
const SUCCESSOR_COUNT: usize = 4;
const TURN_LENGTH: Duration = Duration::from_millis(40);

/// The other hosts wait this much longer once one has announced its intent, which covers its check and its claim.
const INTENT_GRACE: Duration = Duration::from_millis(250);

/// The pause after a failed attempt. A veto may be due to a witness that notices the failure a moment later.
const RETRY_AFTER_VETO: Duration = BEAT;
const PROBE_RETRY_DELAY: Duration = ROUND;

/// A check without a result after this long is abandoned. An older result proves nothing.
const CHECK_TIMEOUT: Duration = rounds(2.0);

/// The progress towards a takeover.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Attempt {
    phase: Phase,
    next_attempt_at: Duration,
    /// Since when the holder's host has been silent.
    holder_silent_since: Option<Duration>,
    /// When the holder's host was last found alive after it had seemed silent.
    last_false_alarm: Option<Duration>,
    /// The network was heard after a check had ended, which counts for the next one.
    has_heard_network: bool,
    /// Nothing was heard during or after the last check, so the probes of the next one may be lost too.
    heard_nothing_in_last_probe: bool,
    outage: Outage,
}

/// A time in which this host heard nothing. If the switch had failed, the holder returns at about the same moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Outage {
    #[default]
    None,
    Ongoing,
    /// The holder has been given its failover delay again. That happens once, since a link may be heard only at times.
    Over,
}

impl Attempt {
    pub(super) fn has_passed_link_probe(&self) -> bool {
        matches!(self.phase, Phase::Acquiring(_))
    }

    /// Resets the takeover attempt, because the Lease does not look vacant.
    fn abandon(&mut self) {
        self.phase = Phase::Idle;
        // Forget whether this host has heard any network traffic around its last link probe.
        self.has_heard_network = false;
        self.heard_nothing_in_last_probe = false;

        // `Outage::Over` means that the next attempt was postponed to give the holder more time. There is nothing to
        // wait for any more, so cancel that delay. An ordinary retry delay stays.
        if self.outage == Outage::Over {
            self.next_attempt_at = Duration::ZERO;
        }
        self.outage = Outage::None;
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Idle,
    /// The Lease has looked vacant since then, and it is not yet this host's turn.
    Waiting(Duration),
    /// The intent was announced then, and the link is being asked.
    Checking(Duration),
    /// The network was not heard during the check that began then.
    Deaf(Duration),
    /// The check has passed, and the record may be written until then.
    Acquiring(Duration),
}

impl Succession {
    /// Runs one step of a host that does not claim the Lease: advances its takeover attempt if the Lease looks vacant,
    /// and updates what it tells the other agents. Returns whether it may write the Lease, and with which minimum
    /// epoch.
    pub(super) fn step_as_follower(&mut self, step: &mut Step<'_>) -> Permission {
        // The rival is the other agent with the strongest claim, normally the holder. The rank is this host's place in
        // the order in which agents take over from it.
        let rival = self.current_rival(step);
        let rival_name = rival.as_ref().map(|rival| rival.node.as_str());
        let rank = step.members.rank(step.now.boot, self.lease, rival_name);
        self.update_role(step, rank, rival.is_some());

        let min_epoch = self.min_epoch(step);
        self.note_silence(step, rival.as_ref());

        // The same agent, but only while it claims the Lease and is heard.
        let live_rival = step.live_rival();
        // The Lease object has expired or been released, or already names this host. If not yet, this sets a timer.
        let is_lease_free =
            self.candidate.free_at().is_some_and(|time| step.reached_or_wake_at(time));
        // If the Lease object alone can be trusted, this host skips the takeover attempt with its link probe.
        let can_skip_probe =
            live_rival.is_none() && step.lease_state.has_api && self.may_skip_link_probe(step);

        let may_attempt = self.candidate.is_eligible && live_rival.is_none() && !can_skip_probe;
        // Vacant means that no host seems to serve the VIPs, by the Lease object or by the agents' messages.
        let is_vacant = may_attempt && self.looks_vacant(step, rival.as_ref(), is_lease_free);
        if is_vacant {
            self.attempt.phase = self.next_phase(step, rank, is_lease_free);
        } else {
            self.attempt.abandon();
        }
        self.announce_as_follower(step, rival.as_ref(), rank, is_vacant, min_epoch);

        let may_write = can_skip_probe
            || self.attempt.has_passed_link_probe()
            || live_rival.is_some_and(|rival| self.may_replace_unrenewed_holder(step, &rival));
        if may_write { Permission::WhenFree(min_epoch) } else { Permission::None }
    }

    /// The lowest epoch (`leaseTransitions`) with which this host may acquire the Lease: the one after the highest that
    /// any agent has claimed. `None` if no claim is known, or this host continues with its own epoch.
    fn min_epoch(&self, step: &Step<'_>) -> Option<u32> {
        if self.resumes_own_epoch(step) {
            None
        } else {
            step.lease_state.highest_epoch.map(next_epoch)
        }
    }

    /// Sets the message that a host without the Lease sends to the other agents. A report that the `holder` has failed
    /// takes precedence over this host's own plans.
    ///
    /// `rank` is this host's place in the order of takeover, `is_vacant` whether the Lease seems to have no owner, and
    /// `min_epoch` the lowest epoch with which this host would take over.
    fn announce_as_follower(
        &self,
        step: &mut Step<'_>,
        holder: Option<&Rival>,
        rank: usize,
        is_vacant: bool,
        min_epoch: Option<u32>,
    ) {
        // A takeover that has just begun has set its own message. A release is announced in the next step, and a
        // message now would delay that, because messages are rate-limited.
        let has_begun_takeover = self.tenure.is_some();
        if has_begun_takeover || self.has_tenure_just_ended {
            return;
        }

        let failure_report = self.suspicion_claim(step, holder, rank, is_vacant);
        let own_plans = self.follower_claim(step, min_epoch.unwrap_or_default());
        step.lease_state.announce(failure_report.or(own_plans));
    }

    /// Whether the Lease seems to have no owner. Either the Lease object has expired or been released
    /// (`is_lease_free`), or the agents' messages say so. A silent `holder` first gets the failover delay that it has
    /// asked for.
    fn looks_vacant(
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

    /// Sets this host's duties from its `rank` in the order of takeover: whether it probes the holder, replies to other
    /// agents' intents to take over, and may acquire a free Lease without waiting.
    fn update_role(&mut self, step: &mut Step<'_>, rank: usize, is_holder_known: bool) {
        // The first few successors probe the holder. So does every agent with a vote (a delegate) that would take the
        // Lease at once.
        let is_preferred = self.candidate.is_eligible
            && !self.candidate.gives_others_head_start
            && step.members.is_delegate();
        step.lease_state.probes_holder = rank < SUCCESSOR_COUNT || is_preferred;
        step.lease_state.replies_to_intents = rank < SUCCESSOR_COUNT;

        // The first successor needs no jitter.
        self.candidate.is_first_successor = rank == 0 && is_holder_known;
        // A head start for others is pointless if they all give one too.
        let do_others_defer = step.lease_state.do_all_others_defer(step.now.boot, step.members);
        self.candidate.set_skips_head_start(step.now, do_others_defer);
    }

    /// Records since when the host of the Lease's holder (`rival`) has ignored probes. If it answers again, records
    /// that as a false alarm.
    fn note_silence(&mut self, step: &Step<'_>, rival: Option<&Rival>) {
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

    /// What a host without the Lease tells the other agents: `Intent` while it probes the link before a takeover, or
    /// `Reserve` if it is only a fallback and leaves the Lease to others.
    fn follower_claim(&self, step: &Step<'_>, epoch: u32) -> Option<Claim> {
        if matches!(self.attempt.phase, Phase::Checking(_)) {
            return Some(Claim { kind: ClaimKind::Intent, epoch });
        }

        let prefers_others = self.candidate.gives_others_head_start || !self.candidate.is_eligible;
        // A host whose interface for the VIPs is down always says so. Other reasons are announced only where that is
        // enabled.
        let leaves_lease_to_others = step.lease_state.has_lost_link
            || (step.lease_state.announces_deferrals && prefers_others);
        leaves_lease_to_others.then_some(Claim { kind: ClaimKind::Reserve, epoch })
    }

    /// Builds the message (`Suspicion`) that reports a failed `holder`. It is for a large cluster's agents without a
    /// vote, which do not probe the holder. Only the first few successors send it, and not while they are about to take
    /// over.
    fn suspicion_claim(
        &self,
        step: &Step<'_>,
        holder: Option<&Rival>,
        rank: usize,
        is_vacant: bool,
    ) -> Option<Claim> {
        let holder = holder?;
        // A host that lets others go first is not about to take over while it waits for its turn.
        let is_deferring =
            self.candidate.defers_to_others() && matches!(self.attempt.phase, Phase::Waiting(_));
        let is_about_to_take_over = is_vacant && !is_deferring;
        if is_about_to_take_over {
            return None;
        }

        let informs_non_voting_agents =
            rank < SUCCESSOR_COUNT && step.members.has_non_voting_agents();
        if !informs_non_voting_agents {
            return None;
        }

        let has_holder_failed =
            holder.claim.kind.claims_ownership() && step.members.is_down(&holder.node);
        has_holder_failed.then_some(Claim { kind: ClaimKind::Suspicion, ..holder.claim })
    }

    /// Whether this host can continue with its epoch (`leaseTransitions`) instead of starting a new
    /// one: the Lease names it with the newest epoch, and no other agent has claimed that epoch
    /// too.
    fn resumes_own_epoch(&self, step: &Step<'_>) -> bool {
        // `newest_epoch` covers the Lease object and all claims, and `highest_epoch` only the claims.
        let is_newest = self.record().map(|record| record.transitions) == self.newest_epoch(step);
        let other_agents_epoch = step.lease_state.rival.as_ref().map(|rival| rival.claim.epoch);
        let is_contested =
            other_agents_epoch.is_some_and(|epoch| Some(epoch) == step.lease_state.highest_epoch);
        self.candidate.holds_lease() && is_newest && !is_contested
    }

    /// Whether this host may acquire the Lease without first probing the link for another owner. That holds if it is
    /// the only agent, or if the Lease is new or released and no agent's message suggests an owner.
    fn may_skip_link_probe(&self, step: &mut Step<'_>) -> bool {
        let Some(observed) = &self.candidate.observed else { return false };
        let Some(first_read_at) = self.first_read_at else { return false };

        // A missing Lease has no version. If it has merely been deleted, its last record is kept, whose renewal time is
        // not 0.
        let has_never_existed = observed.version.is_none() && observed.record.renewed == 0;
        // A release is not trusted at once, because an agent may have taken over since without writing the Lease. Until
        // then, a timer is set.
        let release_trusted_at = first_read_at + self.time_to_trust_release(step.lease_state);
        let is_released =
            observed.record.holder.is_empty() && step.reached_or_wake_at(release_trusted_at);
        let has_no_holder = has_never_existed || is_released;

        let is_claimed =
            self.current_rival(step).is_some_and(|rival| rival.claim.kind.claims_ownership());
        // Another agent vetoes a takeover if it believes that the holder still answers.
        let has_recent_veto =
            step.lease_state.last_veto_at.is_some_and(|at| step.now.boot < at + CLAIM_LIFETIME);

        let is_only_agent = step.members.is_empty();
        is_only_agent || (has_no_holder && !is_claimed && !has_recent_veto)
    }

    /// How long this process waits after its first read of the Lease before it trusts a release that it finds there.
    ///
    /// If it has seen an owner, be it another agent (`rival`) or itself, it only waits until every running agent has
    /// been heard. Otherwise it waits a whole lease duration: an agent may have taken over without writing the Lease,
    /// and been killed while its kernel still answers.
    fn time_to_trust_release(&self, lease_state: &LeaseState) -> Duration {
        let has_seen_owner = lease_state.rival.is_some() || lease_state.ended_tenure.is_some();
        if has_seen_owner { LISTENING_TIME } else { self.candidate.timing.lease }
    }

    /// Whether this host may take the Lease from a live `holder` that has lost the API server but still serves the VIPs
    /// (`Kept`). Such a holder may forward to outdated endpoints or to a dead API server. It normally hands over by
    /// itself first (`release_if_others_have_api`).
    ///
    /// This host must have reached the API server for a whole lease duration, and the holder's grace period must be
    /// over. A timer is set for the end of these waits.
    fn may_replace_unrenewed_holder(&self, step: &mut Step<'_>, holder: &Rival) -> bool {
        let lease = self.candidate.timing.lease;

        // A holder asks for a failover delay if a move would end connections, and then gets a longer grace period. That
        // does not apply if the VIP leads to the holder's own API server, which may be dead. `announces_deferrals` is
        // set only for such Leases.
        let leads_to_own_api_server = step.lease_state.announces_deferrals;
        let is_costly = !holder.failover_delay().is_zero() && !leads_to_own_api_server;
        let holder_grace = if is_costly { 2 * lease } else { lease / 2 };

        holder.claim.kind == ClaimKind::Kept
            && self.api_up_since.is_some_and(|since| step.reached_or_wake_at(since + lease))
            && step.reached_or_wake_at(holder.first_heard + holder_grace)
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

    /// Advances the takeover of a Lease that looks vacant, and returns its next phase. Each wait also sets a timer.
    ///
    /// The host waits for its turn by `rank`, and probes the link for another owner (`Checking`). If the Lease object
    /// is free (`is_lease_free`) and the API server answers, it then writes the Lease (`Acquiring`). Otherwise it
    /// takes over without a write. If it has received no traffic at all, it first waits for some (`Deaf`), since it may
    /// be cut off.
    fn next_phase(&mut self, step: &mut Step<'_>, rank: usize, is_lease_free: bool) -> Phase {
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
                // A witness is another agent, the gateway or the API server. Frames of other hosts suffice only once
                // the holder has been silent for the failover delay, which `needs_witness` tests.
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

    /// Whether this host may take over only after hearing a witness: another agent, the gateway or the API server. That
    /// holds until the holder has been silent for the configured failover delay, for which a timer is set.
    fn needs_witness(&self, step: &mut Step<'_>) -> bool {
        self.is_holder_silent_for_less_than(step, step.members.failover_delay)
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

    /// Whether the holder has fallen silent, but less than `delay` ago. If so, sets a timer for the end of that delay.
    fn is_holder_silent_for_less_than(&self, step: &mut Step<'_>, delay: Duration) -> bool {
        self.attempt
            .holder_silent_since
            .is_some_and(|since| !step.reached_or_wake_at(since + delay))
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

/// Returns `time` while this host's API requests fail, and otherwise `None`. While the API server works, only the Lease
/// object decides when a silent holder is replaced.
fn only_during_api_outage(lease_state: &LeaseState, time: Duration) -> Option<Duration> {
    lease_state.api_failing_since.is_some().then_some(time)
}

/// The turn in which the host with this `rank` tries to take over. The first `SUCCESSOR_COUNT` hosts
/// have a turn each. After them, each turn has twice as many hosts as the one before.
fn turn_of_rank(rank: usize) -> u32 {
    match rank {
        ..SUCCESSOR_COUNT => rank as u32,
        _ => SUCCESSOR_COUNT as u32 + (rank / SUCCESSOR_COUNT).ilog2(),
    }
}
