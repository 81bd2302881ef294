//! The rules for a host that follows: when it may take a Lease, by the record or on the group's evidence.

use std::time::Duration;

use kube_vip_base::cadence::{BEAT, DETECTION_TIME, LISTENING_TIME, ROUND, rounds};

use super::unwitnessed::Unwitnessed;
use super::{Step, Succession};
use crate::lease::candidate::Permission;
use crate::lease::claim::{CLAIM_LIFETIME, Claim, ClaimKind, HEARTBEAT, next_epoch};
use crate::lease::group::{Check, EndedTenure, LeaseState, Restored, Rival, Rule};

/// This many successors probe the holder even if other hosts are preferred, and take their turns one after the other.
const SUCCESSORS: usize = 4;
const TURN: Duration = Duration::from_millis(40);

/// The other hosts wait this much longer once one has announced its intent, which covers its check and its claim.
const INTENT_GRACE: Duration = Duration::from_millis(250);

/// The pause after a failed attempt. A veto may be due to a witness that notices the failure a moment later.
const RETRY_AFTER_VETO: Duration = BEAT;
const RETRY_AFTER_CHECK: Duration = ROUND;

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
    has_proof_of_reception: bool,
    /// Nothing was heard during or after the last check, so the probes of the next one may be lost too.
    was_deaf_in_last_probe: bool,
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
        // Forget both kinds of evidence about whether this host can receive.
        self.has_proof_of_reception = false;
        self.was_deaf_in_last_probe = false;

        // When this host's own network outage is over, the next attempt is postponed to give the holder more time.
        // Cancel that wait, but not an ordinary retry delay.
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
        let holder = rival.as_ref().map(|rival| rival.node.as_str());
        let rank = step.members.rank(step.now.boot, self.lease, holder);
        self.update_role(step, rank, rival.is_some());

        let min_epoch = self.min_epoch(step);
        self.note_silence(step, rival.as_ref());

        // The same agent, but only while it claims the Lease and is heard.
        let live_rival = step.live_rival();
        // The Lease object (the record) has expired or been released, or already names this host.
        let is_record_free =
            self.candidate.free_at().is_some_and(|time| step.reached_or_wake_at(time));
        // If the Lease object alone can be trusted, this host skips the takeover attempt with its link probe.
        let record_suffices =
            live_rival.is_none() && step.lease_state.has_api && self.may_skip_link_probe(step);

        let may_attempt = self.candidate.is_eligible && live_rival.is_none() && !record_suffices;
        let is_vacant = may_attempt && self.looks_vacant(step, rival.as_ref(), is_record_free);
        if is_vacant {
            self.attempt.phase = self.next_phase(step, rank, is_record_free);
        } else {
            self.attempt.abandon();
        }
        self.announce_as_follower(step, rival.as_ref(), rank, is_vacant, min_epoch);

        let may_write = record_suffices
            || self.attempt.has_passed_link_probe()
            || live_rival.is_some_and(|holder| self.may_depose(step, &holder));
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

    /// Sets what a host without the Lease tells the other agents. A report that the holder (`rival`) has failed takes
    /// precedence over a claim about this host's own plans. `rank` is this host's place in the order of takeover, and
    /// `min_epoch` the lowest epoch with which it would take over.
    fn announce_as_follower(
        &self,
        step: &mut Step<'_>,
        rival: Option<&Rival>,
        rank: usize,
        is_vacant: bool,
        min_epoch: Option<u32>,
    ) {
        // A takeover that has just begun has set its own claim. And if this host has just released the Lease, a message
        // now would delay that announcement, because messages are paced.
        let has_begun_takeover = self.tenure.is_some();
        if has_begun_takeover || self.has_tenure_just_ended {
            return;
        }

        let suspicion = self.suspicion_claim(step, rival, rank, is_vacant);
        let own_plans = self.follower_claim(step, min_epoch.unwrap_or_default());
        step.lease_state.announce(suspicion.or(own_plans));
    }

    /// Whether the Lease seems to have no owner, because it has expired or been released
    /// (`is_record_free`), or judging by the agents' messages. A silent holder is first given the
    /// failover delay that it has asked for.
    fn looks_vacant(
        &self,
        step: &mut Step<'_>,
        rival: Option<&Rival>,
        is_record_free: bool,
    ) -> bool {
        let failover_delay = rival.map_or(Duration::ZERO, Rival::failover_delay);
        if self.is_silent_for_less_than(step, failover_delay) {
            return false;
        }

        let can_acquire_record = is_record_free && step.lease_state.has_api;
        can_acquire_record || self.is_vacant_by_claims(step, rival)
    }

    /// Sets this host's duties from its `rank` in the order of takeover: whether it probes the
    /// holder, replies to other agents' intents to take over, and may acquire a free Lease without
    /// jitter or a head start for others.
    fn update_role(&mut self, step: &mut Step<'_>, rank: usize, has_rival: bool) {
        // The first few successors probe the holder, and so does every voting agent that would make a good owner.
        let is_preferred = self.candidate.is_eligible
            && !self.candidate.gives_others_head_start
            && step.members.is_delegate();
        step.lease_state.probes_holder = rank < SUCCESSORS || is_preferred;
        step.lease_state.replies_to_intents = rank < SUCCESSORS;

        // The first successor needs no jitter. Without a known holder (the rival), no host counts as the first.
        self.candidate.is_first_successor = rank == 0 && has_rival;
        // Poor owners wait so that other hosts get a free Lease first, and announce themselves as reserves. If all
        // other agents are reserves, this host need not wait.
        let are_all_others_reserves =
            step.lease_state.has_only_reserves(step.now.boot, step.members);
        self.candidate.set_unopposed(step.now, are_all_others_reserves);
    }

    /// Records since when the host of the Lease's holder (`rival`) has ignored probes. If it answers again, records
    /// that as a false alarm.
    fn note_silence(&mut self, step: &Step<'_>, rival: Option<&Rival>) {
        let now = step.now.boot;
        let Some(holder) = rival.filter(|rival| rival.claim.kind.is_active()) else {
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

    /// Estimates when the holder fell silent, given that its probes have just been declared failed. Its failover delay
    /// counts from this time.
    ///
    /// Normally that is when the first of those probes was lost. But probes can also fail for a live host, as behind a
    /// firewall that rate-limits ping. The silence then begins only when the holder's next heartbeat was due.
    fn start_of_silence(&self, now: Duration, holder: &Rival) -> Duration {
        let first_lost_probe = now.saturating_sub(DETECTION_TIME);
        // The holder has seemed down and then turned out to be alive, within the last few heartbeats.
        let are_probes_unreliable =
            self.attempt.last_false_alarm.is_some_and(|time| now < time + CLAIM_LIFETIME);

        if are_probes_unreliable && !holder.failover_delay().is_zero() {
            first_lost_probe.max(holder.last_heard + HEARTBEAT)
        } else {
            first_lost_probe
        }
    }

    /// What a host without the Lease tells the other agents: `Intent` while it probes the link
    /// before a takeover, or `Reserve` if it would be a poor owner and leaves the Lease to others.
    fn follower_claim(&self, step: &Step<'_>, epoch: u32) -> Option<Claim> {
        if matches!(self.attempt.phase, Phase::Checking(_)) {
            return Some(Claim { kind: ClaimKind::Intent, epoch });
        }

        let prefers_others = self.candidate.gives_others_head_start || !self.candidate.is_eligible;
        let is_reserve = step.lease_state.has_lost_link
            || (step.lease_state.announces_reserve && prefers_others);
        is_reserve.then_some(Claim { kind: ClaimKind::Reserve, epoch })
    }

    /// Builds the message (`Suspicion`) that reports a failed holder to the quiet agents of a large cluster, which do
    /// not probe it themselves. Only the first successors send it, and only while they are not about to take the Lease
    /// themselves.
    fn suspicion_claim(
        &self,
        step: &Step<'_>,
        rival: Option<&Rival>,
        rank: usize,
        is_vacant: bool,
    ) -> Option<Claim> {
        let rival = rival?;
        // A poor owner that is still waiting for its turn lets other hosts go first.
        let is_deferring =
            self.candidate.defers_to_others() && matches!(self.attempt.phase, Phase::Waiting(_));
        let is_about_to_take_over = is_vacant && !is_deferring;
        if is_about_to_take_over {
            return None;
        }

        let informs_quiet_agents = rank < SUCCESSORS && step.members.has_quiet_agents();
        if !informs_quiet_agents {
            return None;
        }

        let has_holder_failed = rival.claim.kind.is_active() && step.members.is_down(&rival.node);
        has_holder_failed.then_some(Claim { kind: ClaimKind::Suspicion, ..rival.claim })
    }

    /// Whether this host can continue with its epoch (`leaseTransitions`) instead of starting a new
    /// one: the Lease names it with the newest epoch, and no other agent has claimed that epoch
    /// too.
    fn resumes_own_epoch(&self, step: &Step<'_>) -> bool {
        let is_newest = self.record().map(|record| record.transitions) == self.newest_epoch(step);
        let has_rival_same_epoch = step.lease_state.rival.as_ref().map(|rival| rival.claim.epoch)
            == step.lease_state.highest_epoch;
        let is_contested = step.lease_state.highest_epoch.is_some() && has_rival_same_epoch;
        self.candidate.holds_lease() && is_newest && !is_contested
    }

    /// Whether this host may acquire the Lease without first probing the link for another owner. That holds if it is
    /// the only agent, or if the Lease is new or released and no agent's message suggests an owner.
    fn may_skip_link_probe(&self, step: &mut Step<'_>) -> bool {
        let Some(observed) = &self.candidate.observed else { return false };
        let Some(first_read_at) = self.first_read_at else { return false };

        // A deleted Lease has no version either, but its last record is kept, with a renewal time.
        let has_never_existed = observed.version.is_none() && observed.record.renewed == 0;
        // A release is not trusted at once, because an agent may have taken over since without writing the Lease.
        let release_trusted_at = first_read_at + self.time_to_trust_release(step.lease_state);
        let is_released =
            observed.record.holder.is_empty() && step.reached_or_wake_at(release_trusted_at);
        let has_no_holder = has_never_existed || is_released;

        let is_claimed = self.current_rival(step).is_some_and(|rival| rival.claim.kind.is_active());
        // Another agent vetoes a takeover if it believes that the holder still answers.
        let has_recent_veto =
            step.lease_state.last_veto_at.is_some_and(|at| step.now.boot < at + CLAIM_LIFETIME);

        let is_only_agent = step.members.is_empty();
        is_only_agent || (has_no_holder && !is_claimed && !has_recent_veto)
    }

    /// How long after its first read of the Lease this process trusts a release that it finds there.
    ///
    /// If it has seen no owner, the release may be old. An agent may have taken over since without writing the Lease,
    /// and been killed while its kernel still answers, so that takes a whole lease duration. Otherwise it only has to
    /// listen until every running agent has been heard.
    fn time_to_trust_release(&self, lease_state: &LeaseState) -> Duration {
        let has_seen_owner = lease_state.rival.is_some() || lease_state.ended_tenure.is_some();
        if has_seen_owner { LISTENING_TIME } else { self.candidate.timing.lease }
    }

    /// Whether this host may take the Lease from a live `holder` that answers without renewing it (`Kept`). Such a
    /// holder has lost the API server, so it may forward to outdated endpoints or to a dead API server.
    ///
    /// This host must have had the API server for a whole lease duration. The holder must have gone without renewals
    /// for half of one, or for two if a move would end connections. It normally hands over by itself before that
    /// (`release_if_others_have_api`).
    fn may_depose(&self, step: &mut Step<'_>, holder: &Rival) -> bool {
        let lease = self.candidate.timing.lease;

        // A holder asks for a failover delay if a move would end connections. Ignore that if the VIP leads to the
        // holder's own API server, which may be dead. `announces_reserve` is set for such Leases only.
        let leads_to_own_api_server = step.lease_state.announces_reserve;
        let is_costly = !holder.failover_delay().is_zero() && !leads_to_own_api_server;
        let holder_grace = if is_costly { 2 * lease } else { lease / 2 };

        holder.claim.kind == ClaimKind::Kept
            && self.api_up_since.is_some_and(|since| step.reached_or_wake_at(since + lease))
            && step.reached_or_wake_at(holder.first_heard + holder_grace)
    }

    /// Whether this host may attempt a takeover based on the agents' messages alone. They must
    /// suggest that no host answers for the VIPs, takeovers without the API server must be allowed,
    /// and no agent with the API server may be better placed.
    fn is_vacant_by_claims(&self, step: &mut Step<'_>, rival: Option<&Rival>) -> bool {
        let now = step.now.boot;
        let Some(time) = self.vacant_at(step, rival) else { return false };
        if !step.reached_or_wake_at(time) {
            return false;
        }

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
        // An owner that was only interrupted, as by a lost carrier, does not defer, because it has the connections. It
        // must still be a good owner, and no other agent (a rival) may have claimed the Lease since.
        let is_good_owner = !self.candidate.gives_others_head_start;
        let is_returning_owner = self.was_interrupted
            && is_good_owner
            && self.candidate.holds_lease()
            && rival.is_none();
        if is_returning_owner || step.lease_state.has_api {
            return false;
        }

        // If the last claim of another agent was a release, that agent does not count: it has just given the Lease up.
        let releasing_node =
            rival.filter(|rival| !rival.claim.kind.is_active()).map(|rival| rival.node.as_str());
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
            if rival.claim.kind.is_active() {
                return self.vacant_after_silence(step, rival);
            }
            // The rival has given the Lease up. It repeats that message, so count from the first one.
            return self.vacant_after_end(
                lease_state,
                EndedTenure { claim: rival.claim, at: rival.first_heard },
            );
        }

        match own_end {
            Some(end) => self.vacant_after_end(lease_state, end),
            None => self.vacant_without_claims(step),
        }
    }

    /// When the Lease counts as vacant if its holder is not heard again. A holder on the VIPs' link can be replaced
    /// early. For any other, its term must run out, and the result is `None` while the API server works, since the
    /// Lease object then decides.
    fn vacant_after_silence(&self, step: &Step<'_>, holder: &Rival) -> Option<Duration> {
        let members = step.members;

        // On a shared link, a probe for the VIPs can show that the holder has stopped answering. That is not enough if
        // the holder has lost its agent: should its host become reachable again, nothing there would yield the VIPs.
        let can_replace_early = members.is_heard_on(&holder.node, &step.lease_state.links)
            && !holder.has_lost_agent(members);
        if can_replace_early && holder.is_down(members) {
            // The Lease is vacant already, so return a time in the past.
            return Some(holder.last_heard);
        }
        if can_replace_early && members.lacks_probes(&holder.node) {
            // This host has no probe results for the holder, so wait for its claim to lapse. It may have been alive
            // until its next heartbeat was due, so its failover delay counts from then.
            let delay = HEARTBEAT + holder.failover_delay();
            return Some(holder.last_heard + CLAIM_LIFETIME.max(delay));
        }

        only_during_api_outage(step.lease_state, holder.expiry(self.candidate.timing.lease))
    }

    /// When the Lease counts as vacant after an owner has stopped. After a release, that is at once. If it was
    /// displaced by a holder that sends no claims, it is a lease duration later, and only while the API server is
    /// unreachable.
    fn vacant_after_end(&self, lease_state: &LeaseState, end: EndedTenure) -> Option<Duration> {
        match end.claim.kind {
            ClaimKind::Released => Some(end.at),
            _ => only_during_api_outage(lease_state, end.at + self.candidate.timing.lease),
        }
    }

    /// Returns the time at which the Lease counts as vacant, for a Lease that no agent is known to claim. It judges by
    /// the last Lease object that was read (the record), or else by the state saved before a restart. `None` if no
    /// takeover without the API server is possible or needed.
    fn vacant_without_claims(&self, step: &Step<'_>) -> Option<Duration> {
        let lease_state = &*step.lease_state;
        // A holder outside the group, such as Go kube-vip, hears no claims. Only a write of the Lease can replace it.
        if lease_state.has_foreign_holder {
            return None;
        }
        if let Some(time) = self.candidate.free_at() {
            return only_during_api_outage(lease_state, time);
        }

        // This process has never read the record, so only the state of an earlier process is left.
        let Restored { at: restored_at, was_owner } = lease_state.restored?;
        if was_owner {
            // This host owned the Lease before the restart, so it need not wait.
            Some(restored_at)
        } else if lease_state.links.is_empty() && !step.members.is_empty() {
            // VIPs without a link are routed. If another agent owns them, no link probe can find it, so a whole term
            // must pass.
            Some(restored_at + HEARTBEAT + self.candidate.timing.lease)
        } else {
            // Listen until every running agent has been heard.
            Some(restored_at + LISTENING_TIME)
        }
    }

    /// Advances the takeover of a Lease that looks vacant, and returns its next phase.
    ///
    /// The host waits for its turn by `rank`, and probes the link for another owner (`Checking`). If the Lease object
    /// is free (`is_record_free`) and the API server answers, it then writes the Lease (`Acquiring`). Otherwise it
    /// takes over without a write. If it has received no traffic at all, it first waits for some (`Deaf`), since it may
    /// be cut off.
    fn next_phase(&mut self, step: &mut Step<'_>, rank: usize, is_record_free: bool) -> Phase {
        let now = step.now.boot;
        let can_acquire_record = is_record_free && step.lease_state.has_api;

        match self.attempt.phase {
            Phase::Idle => {
                // Begin to wait, and evaluate that phase at once: it may be this host's turn already.
                self.attempt.phase = Phase::Waiting(now.max(self.attempt.next_attempt_at));
                self.next_phase(step, rank, is_record_free)
            }
            Phase::Waiting(since) => {
                let turn_at = since + self.time_until_turn(step, rank, since);
                if !step.reached_or_wake_at(turn_at) {
                    return Phase::Waiting(since);
                }
                step.lease_state.wants_link_probe = true;
                step.wake_at(now + CHECK_TIMEOUT);
                Phase::Checking(now)
            }
            Phase::Checking(since) => self.continue_link_probe(step, since, can_acquire_record),
            Phase::Deaf(since) => self.continue_listening(step, since),
            Phase::Acquiring(until) if can_acquire_record && !step.reached_or_wake_at(until) => {
                Phase::Acquiring(until)
            }
            // The write has not succeeded in time, or is no longer possible.
            Phase::Acquiring(_) => self.schedule_retry(step, Duration::ZERO),
        }
    }

    /// Evaluates the link probe that began at `since`, which looks for another owner. Returns the next phase of the
    /// takeover.
    ///
    /// If the Lease is free and the API server answers (`can_acquire_record`), this host goes on to write the Lease.
    /// Otherwise it takes over without a write, provided that no host has answered the probe. Another agent's veto or a
    /// timeout leads to a retry.
    fn continue_link_probe(
        &mut self,
        step: &mut Step<'_>,
        since: Duration,
        can_acquire_record: bool,
    ) -> Phase {
        let is_vetoed = step.lease_state.last_veto_at.is_some_and(|at| at >= since);
        if is_vetoed {
            return self.schedule_retry(step, RETRY_AFTER_VETO);
        }
        if step.reached_or_wake_at(since + CHECK_TIMEOUT) {
            return self.schedule_retry(step, Duration::ZERO);
        }
        let Some(probe) = step.lease_state.last_link_probe.filter(|probe| probe.started >= since)
        else {
            // The probe's result has not arrived yet.
            return Phase::Checking(since);
        };

        if can_acquire_record {
            return self.acquire_unless_other_answers(step, probe);
        }
        if probe.responder.is_some() {
            return self.schedule_retry(step, RETRY_AFTER_CHECK);
        }

        self.take_if_receiving(step, since)
    }

    /// Returns the next phase of a takeover of a free Lease, given the link probe `check`. This host goes on to write
    /// the Lease, unless another agent may still answer for the VIPs without renewing it; then it tries again later.
    fn acquire_unless_other_answers(&mut self, step: &mut Step<'_>, check: Check) -> Phase {
        let now = step.now.boot;
        if let Some(answered_until) = self.other_may_answer_until(step, check)
            && now < answered_until
        {
            return self.schedule_retry(step, RETRY_AFTER_CHECK.min(answered_until - now));
        }

        let request_timeout = self.candidate.timing.request();
        let write_deadline = now + request_timeout;
        Phase::Acquiring(write_deadline)
    }

    /// Takes over without writing the Lease, after no host has answered the link probe that began
    /// at `since`. If this host has no proof that it can receive, it listens to the network first.
    /// Returns the next phase.
    fn take_if_receiving(&mut self, step: &mut Step<'_>, since: Duration) -> Phase {
        // An unanswered probe proves nothing unless this host can receive. Traffic during the probe normally shows
        // that. But if the host was deaf during the previous probe, its link may have come back only after this one was
        // sent. It then needs proof from before this probe.
        let has_earlier_proof = std::mem::take(&mut self.attempt.has_proof_of_reception);
        let can_receive = has_earlier_proof
            || (!self.attempt.was_deaf_in_last_probe && self.hears_network(step, since));
        if !can_receive {
            if self.needs_witness(step) {
                // This host must hear a witness: another agent, the gateway or the API server. So send a request.
                self.candidate.request_now(step.now);
            }
            return self.continue_listening(step, since);
        }

        let unwitnessed = self.unwitnessed_takeover(step);
        let epoch = self.newest_epoch(step).map_or(0, next_epoch);
        self.take_over(step, epoch, unwitnessed);
        Phase::Idle
    }

    /// Waits for proof that this host can receive, after it heard nothing during the link probe
    /// that began at `since`. Schedules another probe once it has that proof or has waited long
    /// enough. Returns the next phase.
    fn continue_listening(&mut self, step: &mut Step<'_>, since: Duration) -> Phase {
        self.attempt.has_proof_of_reception = self.hears_network(step, since);
        self.attempt.was_deaf_in_last_probe = !self.attempt.has_proof_of_reception;

        let extra_wait_after_outage = self.track_outage(step, since);
        if let Some(failover_delay) = extra_wait_after_outage {
            // The network is back, and the holder gets more time. Discard the proof, which will be stale after that
            // wait.
            self.attempt.has_proof_of_reception = false;
            return self.schedule_retry(step, failover_delay);
        }

        if self.attempt.has_proof_of_reception || step.reached_or_wake_at(since + RETRY_AFTER_CHECK)
        {
            self.schedule_retry(step, Duration::ZERO)
        } else {
            Phase::Deaf(since)
        }
    }

    /// Tracks a period in which this host hears nothing at all, as when the switch has failed. The last link probe
    /// began at `since`.
    ///
    /// When that period ends, the holder may be about to return too. So this then returns the holder's failover delay,
    /// for which the caller waits a second time.
    fn track_outage(&mut self, step: &mut Step<'_>, since: Duration) -> Option<Duration> {
        // The rival is the holder. It gets more time only if it has asked for a delay, and its host ignores probes.
        let delay = step.lease_state.rival.as_ref()?.failover_delay();
        if delay.is_zero() || self.attempt.holder_silent_since.is_none() {
            return None;
        }

        match self.attempt.outage {
            // Hearing nothing counts as an outage once it has lasted for one `BEAT` (200 ms).
            Outage::None
                if !self.attempt.has_proof_of_reception
                    && step.reached_or_wake_at(since + BEAT) =>
            {
                self.attempt.outage = Outage::Ongoing;
                None
            }
            Outage::Ongoing if self.attempt.has_proof_of_reception => {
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
        match members.rule(step.now.boot, &step.lease_state.links) {
            Rule::Link => {
                // A witness is another agent, the gateway or the API server. Frames of other hosts suffice only once
                // the holder has been silent for the failover delay, which `needs_witness` tests.
                let has_witness = self.last_witness(step) >= Some(since);
                members.network_heard() >= Some(since) && (has_witness || !self.needs_witness(step))
            }
            // `Alone` means that there is no other agent to hear. The other two apply only while a majority is heard.
            Rule::Alone | Rule::Majority | Rule::UnverifiedLink => true,
            // No majority is heard, or takeovers without the API server are forbidden anyway.
            Rule::Strict(_) => false,
        }
    }

    /// Whether the holder's silence is too short for a host that hears no agent, gateway or API server.
    fn needs_witness(&self, step: &mut Step<'_>) -> bool {
        self.is_silent_for_less_than(step, step.members.failover_delay)
    }

    /// Marks a takeover as unwitnessed if a failover delay is configured, and no agent, gateway or
    /// API server has been heard since the holder was found silent. This host may then be the one
    /// that is cut off.
    fn unwitnessed_takeover(&self, step: &Step<'_>) -> Option<Unwitnessed> {
        let noticed = self.attempt.holder_silent_since? + DETECTION_TIME;
        let rival = step.lease_state.rival.as_ref()?;
        let is_alone =
            self.last_witness(step) < Some(noticed) && !step.members.failover_delay.is_zero();
        is_alone.then(|| Unwitnessed::new(rival.claim.epoch, step.now.boot))
    }

    fn is_silent_for_less_than(&self, step: &mut Step<'_>, delay: Duration) -> bool {
        self.attempt
            .holder_silent_since
            .is_some_and(|since| !step.reached_or_wake_at(since + delay))
    }

    /// How long this host waits before it tries to take a Lease that has looked vacant `since` that
    /// time. Hosts take turns in the order of their `rank`, so that they do not all compete at
    /// once.
    fn time_until_turn(&self, step: &Step<'_>, rank: usize, since: Duration) -> Duration {
        // The last owner goes first, so that a restart moves nothing.
        if self.candidate.holds_lease() || step.lease_state.was_owner() {
            return Duration::ZERO;
        }

        let mut turns = turn_of_rank(rank);
        if self.candidate.defers_to_others() {
            // A host that would be a poor owner takes its turn after all other hosts. The first `SUCCESSORS` turns are
            // skipped even in a smaller group.
            let last_rank = step.members.len().saturating_sub(1).max(SUCCESSORS - 1);
            turns += turn_of_rank(last_rank) + 1;
        }

        // Hosts after the first few also give way to an agent that has announced its intent to take over. Its age is
        // measured at `since`, so that the extra wait does not vanish as time passes.
        let has_recent_intent =
            step.lease_state.last_intent_at.is_some_and(|at| since < at + INTENT_GRACE);
        let yields_to_intent = rank >= SUCCESSORS && has_recent_intent;
        let grace = if yields_to_intent { INTENT_GRACE } else { Duration::ZERO };
        TURN * turns + grace
    }

    /// Schedules another takeover attempt `after` a delay, but at least one turn later.
    fn schedule_retry(&mut self, step: &mut Step<'_>, after: Duration) -> Phase {
        self.attempt.next_attempt_at = step.now.boot + after.max(TURN);
        step.wake_at(self.attempt.next_attempt_at);
        Phase::Waiting(self.attempt.next_attempt_at)
    }

    /// Until when another agent may still answer for the VIPs, although the Lease object is free (expired or released);
    /// `None` if nothing suggests that. `check` is the result of probing the link for them.
    fn other_may_answer_until(&self, step: &Step<'_>, check: Check) -> Option<Duration> {
        let duration = self.candidate.timing.lease;
        let is_probe_answered = check.responder.is_some();

        if let Some(holder) = self.current_rival(step)
            && holder.claim.kind.is_active()
        {
            return self.holder_may_answer_until(step, &holder, is_probe_answered);
        }

        // No agent claims the Lease. A reply on the link then delays a takeover only for a limited time, because
        // switches and routers answer for absent hosts.
        if is_probe_answered {
            // Count from this process's first read of the Lease, or from another agent's last objection to a takeover.
            let first_read_or_last_veto = self.first_read_at.max(step.lease_state.last_veto_at)?;
            return Some(first_read_or_last_veto + duration);
        }

        // Routed VIPs have no link to probe, so listen for an agent that has taken over without writing the Lease. A
        // silent holder is replaced like that only once its last write is a whole lease duration old.
        let renewal_age_micros =
            step.now.wall.saturating_sub(self.record()?.renewed).unsigned_abs();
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

        // `Held` means that the agent was still renewing, so it stops when the Lease expires. If a node answers all the
        // same, the agent may have gone on without renewals, and its message about that was lost. Allow for one lost
        // heartbeat too.
        if holder.claim.kind == ClaimKind::Held {
            return is_probe_answered.then(|| holder.expiry(duration) + HEARTBEAT);
        }

        // An unanswered probe proves nothing in two cases. The holder may have lost its agent, and would not yield if
        // its host became reachable again. Or it is not known to be on the probed link.
        let may_answer = is_probe_answered
            || holder.has_lost_agent(step.members)
            || !step.members.is_heard_on(&holder.node, &step.lease_state.links);
        may_answer.then(|| holder.expiry(duration))
    }
}

/// `time`, if requests fail. While the API server answers, the record decides about a holder that has merely fallen
/// silent.
fn only_during_api_outage(lease_state: &LeaseState, time: Duration) -> Option<Duration> {
    lease_state.api_failing_since.is_some().then_some(time)
}

/// The turn in which the host with this `rank` tries to take over. The first `SUCCESSORS` hosts
/// have a turn each. After them, each turn has twice as many hosts as the one before.
fn turn_of_rank(rank: usize) -> u32 {
    match rank {
        ..SUCCESSORS => rank as u32,
        _ => SUCCESSORS as u32 + (rank / SUCCESSORS).ilog2(),
    }
}
