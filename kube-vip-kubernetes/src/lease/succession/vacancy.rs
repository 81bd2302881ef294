//! The rules for a host that follows: when it may take a Lease, by the record or on the group's evidence.

use std::time::Duration;

use kube_vip_base::cadence::{BEAT, DETECTION_TIME, LISTENING_TIME, ROUND, rounds};

use super::unwitnessed::Unwitnessed;
use super::{Step, Succession};
use crate::lease::candidate::Permission;
use crate::lease::claim::{CLAIM_LIFETIME, Claim, ClaimKind, HEARTBEAT, next_epoch};
use crate::lease::group::{Check, EndedTenure, Restored, Rival, Rule, Seat};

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
    not_before: Duration,
    /// Since when the holder's host has been silent.
    silent_since: Option<Duration>,
    /// When the holder's host was last found alive after it had seemed silent.
    last_false_alarm: Option<Duration>,
    /// The network was heard after a check had ended, which counts for the next one.
    has_heard_network: bool,
    /// Nothing was heard during or after the last check, so the probes of the next one may be lost too.
    heard_nothing: bool,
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
    pub(super) fn has_passed_check(&self) -> bool {
        matches!(self.phase, Phase::Acquiring(_))
    }

    /// Resets the takeover attempt, because the Lease does not look vacant.
    fn abandon(&mut self) {
        self.phase = Phase::Idle;
        self.has_heard_network = false;
        self.heard_nothing = false;

        // Cancel the extra wait that the holder was given after this host's own network outage.
        if self.outage == Outage::Over {
            self.not_before = Duration::ZERO;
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
        // The rival is the other agent with the strongest claim, and the rank is this host's place among its
        // successors.
        let rival = self.current_rival(step);
        let holder = rival.as_ref().map(|rival| rival.node.as_str());
        let rank = step.members.rank(step.now.boot, self.lease, holder);
        self.update_role(step, rank, rival.is_some());

        let min_epoch = self.min_epoch(step);
        self.note_silence(step, rival.as_ref());

        let live_rival = step.live_rival();
        // The record is the Lease object's content. If that alone can prove the Lease free, no link probe is needed.
        let is_record_free =
            self.candidate.free_at().is_some_and(|time| step.reached_or_wake_at(time));
        let record_suffices =
            live_rival.is_none() && step.seat.has_api && self.needs_no_check(step);

        let may_attempt = self.candidate.is_eligible && live_rival.is_none() && !record_suffices;
        let is_vacant = may_attempt && self.looks_vacant(step, rival.as_ref(), is_record_free);
        if is_vacant {
            self.attempt.phase = self.next_phase(step, rank, is_record_free);
        } else {
            self.attempt.abandon();
        }
        self.announce_as_follower(step, rival.as_ref(), rank, is_vacant, min_epoch);

        let may_write = record_suffices
            || self.attempt.has_passed_check()
            || live_rival.is_some_and(|holder| self.may_depose(step, &holder));
        if may_write { Permission::WhenFree(min_epoch) } else { Permission::None }
    }

    /// The lowest epoch (`leaseTransitions`) with which this host may acquire the Lease: the one after the highest that
    /// any agent has claimed. `None` if no claim is known, or this host continues with its own epoch.
    fn min_epoch(&self, step: &Step<'_>) -> Option<u32> {
        if self.resumes_own_epoch(step) { None } else { step.seat.highest_epoch.map(next_epoch) }
    }

    /// Sets what a host without the Lease tells the other agents. A report that the holder (`rival`) has failed takes
    /// precedence over a claim about this host's own plans.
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
        if self.tenure.is_some() || self.has_ended {
            return;
        }

        let suspicion = self.suspicion_claim(step, rival, rank, is_vacant);
        let own_plans = self.follower_claim(step, min_epoch.unwrap_or_default());
        step.seat.announce(suspicion.or(own_plans));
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

        let can_acquire_record = is_record_free && step.seat.has_api;
        can_acquire_record || self.is_vacant_by_claims(step, rival)
    }

    /// Sets this host's duties from its `rank` in the order of takeover: whether it probes the
    /// holder, replies to other agents' intents to take over, and may acquire a free Lease without
    /// jitter or a head start for others.
    fn update_role(&mut self, step: &mut Step<'_>, rank: usize, has_rival: bool) {
        // The first few successors probe the holder, and so does every voting agent that would make a good owner.
        let is_preferred = self.candidate.is_eligible
            && !self.candidate.gives_head_start
            && step.members.is_delegate();
        step.seat.is_successor = rank < SUCCESSORS || is_preferred;
        step.seat.answers_intents = rank < SUCCESSORS;

        self.candidate.is_first_successor = rank == 0 && has_rival;
        // A head start is pointless if all other agents give one too, which they announce as being reserves.
        let is_unopposed = step.seat.has_only_reserves(step.now.boot, step.members);
        self.candidate.set_unopposed(step.now, is_unopposed);
    }

    /// Records since when the host of the Lease's holder (`rival`) has ignored probes. If it answers again, records
    /// that as a false alarm.
    fn note_silence(&mut self, step: &Step<'_>, rival: Option<&Rival>) {
        let now = step.now.boot;
        let Some(holder) = rival.filter(|rival| rival.claim.kind.is_active()) else {
            self.attempt.silent_since = None;
            return;
        };

        if holder.is_down(step.members) {
            let start = self.start_of_silence(now, holder);
            self.attempt.silent_since.get_or_insert(start);
        } else if self.attempt.silent_since.is_some() {
            self.attempt.silent_since = None;
            self.attempt.last_false_alarm = Some(now);
        }
    }

    /// When a holder whose probes have failed just `now` has fallen silent, at the latest.
    ///
    /// Normally that is when the first of those probes was lost. But a firewall that limits ping makes probes fail
    /// every second. The holder may then have been alive until its next heartbeat was due, and its failover delay
    /// must not begin before that.
    fn start_of_silence(&self, now: Duration, holder: &Rival) -> Duration {
        let first_lost_probe = now.saturating_sub(DETECTION_TIME);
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

        let prefers_others = self.candidate.gives_head_start || !self.candidate.is_eligible;
        let is_reserve = step.seat.has_lost_link || (step.seat.announces_reserve && prefers_others);
        is_reserve.then_some(Claim { kind: ClaimKind::Reserve, epoch })
    }

    /// The claim that reports a failed holder to the quiet agents of a large cluster, which do not
    /// probe it themselves. Only the first successors send it, and only if they leave the Lease to
    /// others.
    fn suspicion_claim(
        &self,
        step: &Step<'_>,
        rival: Option<&Rival>,
        rank: usize,
        is_vacant: bool,
    ) -> Option<Claim> {
        let rival = rival?;
        let is_deferring =
            self.candidate.defers_to_others() && matches!(self.attempt.phase, Phase::Waiting(_));
        if is_vacant && !is_deferring {
            // This host is about to take the Lease itself.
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
        let has_rival_same_epoch =
            step.seat.rival.as_ref().map(|rival| rival.claim.epoch) == step.seat.highest_epoch;
        let is_contested = step.seat.highest_epoch.is_some() && has_rival_same_epoch;
        self.candidate.holds_lease() && is_newest && !is_contested
    }

    /// Whether this host may acquire the Lease without first probing the link for another owner. That holds if it is
    /// the only agent, or if the Lease is new or released and no agent's message suggests an owner.
    fn needs_no_check(&self, step: &mut Step<'_>) -> bool {
        let Some(observed) = &self.candidate.observed else { return false };
        let Some(first_read) = self.first_read else { return false };

        let has_never_existed = observed.version.is_none() && observed.record.renewed == 0;
        let release_trusted_at = first_read + self.time_to_trust_release(step.seat);
        let is_released =
            observed.record.holder.is_empty() && step.reached_or_wake_at(release_trusted_at);
        let has_no_holder = has_never_existed || is_released;

        let is_claimed = self.current_rival(step).is_some_and(|rival| rival.claim.kind.is_active());
        let has_recent_veto =
            step.seat.last_veto_at.is_some_and(|at| step.now.boot < at + CLAIM_LIFETIME);

        let is_only_agent = step.members.is_empty();
        is_only_agent || (has_no_holder && !is_claimed && !has_recent_veto)
    }

    /// How long after its first read of the Lease this process trusts a release that it finds there.
    ///
    /// If it has seen no owner, the release may be old. An agent may have taken over since without writing the Lease,
    /// and been killed while its kernel still answers, so that takes a whole lease duration. Otherwise it only has to
    /// listen until every running agent has been heard.
    fn time_to_trust_release(&self, seat: &Seat) -> Duration {
        let has_seen_owner = seat.rival.is_some() || seat.ended.is_some();
        if has_seen_owner { LISTENING_TIME } else { self.candidate.timing.lease }
    }

    /// Whether this host may take the Lease from a live `holder` that alone has lost the API
    /// server, and so serves outdated endpoints or a dead server. This host must have had the API
    /// server for a whole lease duration, and the holder must have gone without renewals for half
    /// of one.
    ///
    /// If a move would end connections, the holder gets two durations instead of half of one. It
    /// normally hands over by itself before that (`release_if_outdated`).
    fn may_depose(&self, step: &mut Step<'_>, holder: &Rival) -> bool {
        let lease = self.candidate.timing.lease;

        // A holder asks for a failover delay if a move would end connections. That is ignored for a VIP that leads to
        // its owner's own API server, which may be dead; only such Leases have `announces_reserve` set.
        let may_serve_dead_server = step.seat.announces_reserve;
        let is_costly = !holder.failover_delay().is_zero() && !may_serve_dead_server;
        let holder_grace = if is_costly { 2 * lease } else { lease / 2 };

        holder.claim.kind == ClaimKind::Kept
            && self.api_since.is_some_and(|since| step.reached_or_wake_at(since + lease))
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
            || matches!(step.members.rule(now, &step.seat.links), Rule::Strict(_))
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
        let is_returning_owner = self.was_interrupted
            && !self.candidate.gives_head_start
            && self.candidate.holds_lease()
            && rival.is_none();
        if is_returning_owner || step.seat.has_api {
            return false;
        }

        // The agent that has just given the Lease up does not count.
        let releasing_node =
            rival.filter(|rival| !rival.claim.kind.is_active()).map(|rival| rival.node.as_str());
        step.members.any_other_has_api(step.now.boot, releasing_node)
    }

    /// When the Lease counts as vacant according to the agents' messages; `None` if they give no such time. The more
    /// recent of two things decides: the last claim of another agent (`rival`), and the end of this host's own
    /// ownership.
    fn vacant_at(&self, step: &Step<'_>, rival: Option<&Rival>) -> Option<Duration> {
        let seat = &*step.seat;
        let own_end =
            seat.ended.filter(|end| !self.is_superseded_by_record(end.claim.epoch, end.at));

        if let Some(rival) = rival
            && own_end.is_none_or(|end| end.at <= rival.last_heard)
        {
            if rival.claim.kind.is_active() {
                return self.vacant_after_silence(step, rival);
            }
            // The rival has given the Lease up.
            return self
                .vacant_after_end(seat, EndedTenure { claim: rival.claim, at: rival.first_heard });
        }

        match own_end {
            Some(end) => self.vacant_after_end(seat, end),
            None => self.vacant_without_claims(step),
        }
    }

    /// When the Lease counts as vacant if its holder is not heard again. A holder on the VIPs' link can be replaced
    /// early. For any other, its term must run out, and the result is `None` while the API server works, since the
    /// Lease object then decides.
    fn vacant_after_silence(&self, step: &Step<'_>, holder: &Rival) -> Option<Duration> {
        let members = step.members;

        // On a shared link, a probe for the VIPs can show that the holder has stopped answering. That is not enough for
        // a host that has lost its agent, because its kernel could return and would not yield.
        let can_replace_early =
            members.is_heard_on(&holder.node, &step.seat.links) && !holder.has_lost_agent(members);
        if can_replace_early && holder.is_down(members) {
            // That time has passed, so the Lease is vacant already.
            return Some(holder.last_heard);
        }
        if can_replace_early && members.lacks_probes(&holder.node) {
            // Only messages show whether the holder is alive, so wait for its claim to lapse. It may have been alive
            // until its next heartbeat was due, so its failover delay counts from then.
            let delay = HEARTBEAT + holder.failover_delay();
            return Some(holder.last_heard + CLAIM_LIFETIME.max(delay));
        }

        if_api_failed(step.seat, holder.expiry(self.candidate.timing.lease))
    }

    /// When the Lease counts as vacant after an owner has stopped. After a release, that is at once. If it was
    /// displaced by a holder that sends no claims, it is a lease duration later, and only while the API server is
    /// unreachable.
    fn vacant_after_end(&self, seat: &Seat, end: EndedTenure) -> Option<Duration> {
        match end.claim.kind {
            ClaimKind::Released => Some(end.at),
            _ => if_api_failed(seat, end.at + self.candidate.timing.lease),
        }
    }

    /// When the Lease counts as vacant if no agent's claim to it is known, judging by the last
    /// Lease object that was read (the record), or else by the state saved before a restart. `None`
    /// if no takeover without the API server is possible or needed.
    fn vacant_without_claims(&self, step: &Step<'_>) -> Option<Duration> {
        let seat = &*step.seat;
        // A holder outside the group, such as Go kube-vip, hears no claims. Only a write of the Lease can replace it.
        if seat.is_foreign {
            return None;
        }
        if let Some(time) = self.candidate.free_at() {
            return if_api_failed(seat, time);
        }

        // This process has never read the record, so only the state of an earlier process is left.
        let Restored { at: restored_at, was_owner } = seat.restored?;
        if was_owner {
            Some(restored_at)
        } else if seat.links.is_empty() && !step.members.is_empty() {
            // No link check can find the owner of routed addresses, so a whole term must pass.
            Some(restored_at + HEARTBEAT + self.candidate.timing.lease)
        } else {
            // Listen until every running agent has been heard.
            Some(restored_at + LISTENING_TIME)
        }
    }

    /// Advances the takeover of a Lease that looks vacant. The host waits for its turn by `rank`,
    /// probes the link for another owner (`Checking`), listens if it heard nothing at all meanwhile
    /// (`Deaf`), and then takes over or writes the Lease (`Acquiring`). `is_record_free` means that the
    /// Lease object has expired or been released.
    fn next_phase(&mut self, step: &mut Step<'_>, rank: usize, is_record_free: bool) -> Phase {
        let now = step.now.boot;
        let can_acquire_record = is_record_free && step.seat.has_api;

        match self.attempt.phase {
            Phase::Idle => {
                self.attempt.phase = Phase::Waiting(now.max(self.attempt.not_before));
                self.next_phase(step, rank, is_record_free)
            }
            Phase::Waiting(since) => {
                let turn_at = since + self.time_until_turn(step, rank, since);
                if !step.reached_or_wake_at(turn_at) {
                    return Phase::Waiting(since);
                }
                step.seat.wants_check = true;
                step.wake_at(now + CHECK_TIMEOUT);
                Phase::Checking(now)
            }
            Phase::Checking(since) => self.continue_check(step, since, can_acquire_record),
            Phase::Deaf(since) => self.continue_listening(step, since),
            Phase::Acquiring(until) if can_acquire_record && !step.reached_or_wake_at(until) => {
                Phase::Acquiring(until)
            }
            // The write has not succeeded in time, or is no longer possible.
            Phase::Acquiring(_) => self.schedule_retry(step, Duration::ZERO),
        }
    }

    /// Evaluates the link probe for another owner that began at `since`, and returns the next phase
    /// of the takeover. If the Lease is free and the API server answers (`can_acquire_record`),
    /// this host goes on to write the Lease. Otherwise it takes over without it, provided that no
    /// host has answered. A veto or a timeout leads to a retry.
    fn continue_check(
        &mut self,
        step: &mut Step<'_>,
        since: Duration,
        can_acquire_record: bool,
    ) -> Phase {
        let is_vetoed = step.seat.last_veto_at.is_some_and(|at| at >= since);
        if is_vetoed {
            return self.schedule_retry(step, RETRY_AFTER_VETO);
        }
        if step.reached_or_wake_at(since + CHECK_TIMEOUT) {
            return self.schedule_retry(step, Duration::ZERO);
        }
        let Some(check) = step.seat.check.filter(|check| check.started >= since) else {
            // The probe's result has not arrived yet.
            return Phase::Checking(since);
        };

        if can_acquire_record {
            return self.acquire_unless_kept(step, check);
        }
        if check.responder.is_some() {
            return self.schedule_retry(step, RETRY_AFTER_CHECK);
        }

        self.take_if_receiving(step, since)
    }

    /// Returns the next phase of a takeover of a free Lease, given the link probe `check`. This host goes on to write
    /// the Lease, unless another agent may still answer for the VIPs without renewing it; then it tries again later.
    fn acquire_unless_kept(&mut self, step: &mut Step<'_>, check: Check) -> Phase {
        let now = step.now.boot;
        if let Some(kept_until) = self.kept_until(step, check)
            && now < kept_until
        {
            return self.schedule_retry(step, RETRY_AFTER_CHECK.min(kept_until - now));
        }

        let write_deadline = now + self.candidate.timing.request();
        Phase::Acquiring(write_deadline)
    }

    /// Takes over without writing the Lease, after no host has answered the link probe that began
    /// at `since`. If this host has no proof that it can receive, it listens to the network first.
    /// Returns the next phase.
    fn take_if_receiving(&mut self, step: &mut Step<'_>, since: Duration) -> Phase {
        // An unanswered probe proves nothing if this host itself receives nothing. If it heard nothing during the
        // previous probe either, the proof must be older than this probe, which may otherwise have been lost too.
        let has_heard_before_check = std::mem::take(&mut self.attempt.has_heard_network);
        let can_receive = has_heard_before_check
            || (!self.attempt.heard_nothing && self.hears_network(step, since));
        if !can_receive {
            if self.needs_witness(step) {
                // A response of the API server would prove that this host is not cut off.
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
        self.attempt.has_heard_network = self.hears_network(step, since);
        self.attempt.heard_nothing = !self.attempt.has_heard_network;

        if let Some(failover_delay) = self.track_outage(step, since) {
            // The network is back, and the holder gets more time. The proof will be too old for the probe after that.
            self.attempt.has_heard_network = false;
            return self.schedule_retry(step, failover_delay);
        }

        if self.attempt.has_heard_network || step.reached_or_wake_at(since + RETRY_AFTER_CHECK) {
            self.schedule_retry(step, Duration::ZERO)
        } else {
            Phase::Deaf(since)
        }
    }

    /// Tracks a period in which this host hears nothing at all, as when the switch has failed. When
    /// that ends, the holder may be about to return too, so this returns its failover delay, to be
    /// waited once more. The last link probe began at `since`.
    fn track_outage(&mut self, step: &mut Step<'_>, since: Duration) -> Option<Duration> {
        let delay = step.seat.rival.as_ref()?.failover_delay();
        if delay.is_zero() || self.attempt.silent_since.is_none() {
            return None;
        }

        match self.attempt.outage {
            // Hearing nothing counts as an outage once it has lasted for one `BEAT`.
            Outage::None
                if !self.attempt.has_heard_network && step.reached_or_wake_at(since + BEAT) =>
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

    /// Whether this host has evidence from `since` onwards that it is still connected. A host that
    /// hears nothing may be the one that has failed. A witness is another agent, the gateway or the
    /// API server; other hosts' frames suffice only after the failover delay.
    fn hears_network(&self, step: &mut Step<'_>, since: Duration) -> bool {
        let members = step.members;
        match members.rule(step.now.boot, &step.seat.links) {
            Rule::Link => {
                let has_witness = self.last_witness(step) >= Some(since);
                members.network_heard() >= Some(since) && (has_witness || !self.needs_witness(step))
            }
            // These apply only if there is no other agent, or a majority is heard.
            Rule::Alone | Rule::Majority | Rule::UnverifiedLink => true,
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
        let noticed = self.attempt.silent_since? + DETECTION_TIME;
        let rival = step.seat.rival.as_ref()?;
        let is_alone =
            self.last_witness(step) < Some(noticed) && !step.members.failover_delay.is_zero();
        is_alone.then(|| Unwitnessed::new(rival.claim.epoch, step.now.boot))
    }

    fn is_silent_for_less_than(&self, step: &mut Step<'_>, delay: Duration) -> bool {
        self.attempt.silent_since.is_some_and(|since| !step.reached_or_wake_at(since + delay))
    }

    /// How long this host waits before it tries to take a Lease that has looked vacant `since` that
    /// time. Hosts take turns in the order of their `rank`, so that they do not all compete at
    /// once.
    fn time_until_turn(&self, step: &Step<'_>, rank: usize, since: Duration) -> Duration {
        // The last owner goes first, so that a restart moves nothing.
        if self.candidate.holds_lease() || step.seat.was_owner() {
            return Duration::ZERO;
        }

        let mut turns = turn_of_rank(rank);
        if self.candidate.defers_to_others() {
            // A host that would be a poor owner takes its turn after all other hosts.
            let last_rank = step.members.len().saturating_sub(1).max(SUCCESSORS - 1);
            turns += turn_of_rank(last_rank) + 1;
        }

        // Hosts after the first few also give way to an agent that has announced its intent to take over.
        let has_recent_intent =
            step.seat.last_intent_at.is_some_and(|at| since < at + INTENT_GRACE);
        let yields_to_intent = rank >= SUCCESSORS && has_recent_intent;
        let grace = if yields_to_intent { INTENT_GRACE } else { Duration::ZERO };
        TURN * turns + grace
    }

    /// Schedules another takeover attempt `after` a delay, but at least one turn later.
    fn schedule_retry(&mut self, step: &mut Step<'_>, after: Duration) -> Phase {
        self.attempt.not_before = step.now.boot + after.max(TURN);
        step.wake_at(self.attempt.not_before);
        Phase::Waiting(self.attempt.not_before)
    }

    /// Until when another agent may still answer for the VIPs although the Lease has expired; `None` if nothing
    /// suggests that. `check` is the result of probing the link for them.
    fn kept_until(&self, step: &Step<'_>, check: Check) -> Option<Duration> {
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
            let first_read_or_last_veto = self.first_read.max(step.seat.last_veto_at)?;
            return Some(first_read_or_last_veto + duration);
        }

        // Routed VIPs have no link to probe, so listen for the claim of an agent that has taken over without writing
        // the Lease. There can be none yet if the last renewal is recent.
        let renewal_age_micros =
            step.now.wall.saturating_sub(self.record()?.renewed).unsigned_abs();
        let is_renewal_old = Duration::from_micros(renewal_age_micros) >= duration;
        let is_routed = step.seat.links.is_empty();
        (is_routed && is_renewal_old).then_some(self.first_read? + LISTENING_TIME)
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

        // An agent that was still renewing stops when the Lease expires. If a node answers all the same, the agent may
        // have begun to keep the VIPs without renewals. Its announcement of that and one heartbeat may have been lost.
        if holder.claim.kind == ClaimKind::Held {
            return is_probe_answered.then(|| holder.expiry(duration) + HEARTBEAT);
        }

        // An unanswered probe proves nothing if the holder is not known to be on the link, or if its kernel could
        // return without an agent to make it yield.
        let may_answer = is_probe_answered
            || holder.has_lost_agent(step.members)
            || !step.members.is_heard_on(&holder.node, &step.seat.links);
        may_answer.then(|| holder.expiry(duration))
    }
}

/// `time`, if requests fail. While the API server answers, the record decides about a holder that has merely fallen
/// silent.
fn if_api_failed(seat: &Seat, time: Duration) -> Option<Duration> {
    seat.api_failed.is_some().then_some(time)
}

/// The turn in which the host with this `rank` tries to take over. The first `SUCCESSORS` hosts
/// have a turn each. After them, each turn has twice as many hosts as the one before.
fn turn_of_rank(rank: usize) -> u32 {
    match rank {
        ..SUCCESSORS => rank as u32,
        _ => SUCCESSORS as u32 + (rank / SUCCESSORS).ilog2(),
    }
}
