//! The rules for a host that follows: when it may take a Lease, by the record or on the group's evidence.

use std::time::Duration;

use kube_vip_base::cadence::{BEAT, DETECTION_TIME, LISTENING_TIME, ROUND, rounds};

use super::unwitnessed::Unwitnessed;
use super::{Step, Succession};
use crate::lease::candidate::Permission;
use crate::lease::claim::{CLAIM_LIFETIME, Claim, ClaimKind, HEARTBEAT, next_epoch};
use crate::lease::group::{Check, Rival, Rule, Seat};

/// This many successors probe the holder even if other hosts are preferred, and take their turns one after the other.
const SUCCESSORS: usize = 4;
const TURN: Duration = Duration::from_millis(40);

/// The other hosts wait this much longer once one has announced its intent, which covers its check and its claim.
const GRACE: Duration = Duration::from_millis(250);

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
    /// The network was heard after a check had ended, which counts for the next one.
    has_heard: bool,
    /// Nothing was heard during or after the last check, so the probes of the next one may be lost too.
    was_deaf: bool,
    outage: Outage,
}

/// A time in which this host heard nothing. If the switch had failed, the holder returns at about the same moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Outage {
    #[default]
    None,
    Lasts,
    /// The holder has been given its failover delay again. That happens once, since a link may be heard only at times.
    IsOver,
}

impl Attempt {
    pub(super) fn has_passed(&self) -> bool {
        matches!(self.phase, Phase::Acquiring(_))
    }

    /// Gives the attempt up, because the Lease does not look vacant.
    fn abandon(&mut self) {
        self.phase = Phase::Idle;
        self.has_heard = false;
        self.was_deaf = false;

        if self.outage == Outage::IsOver {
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
    /// Takes the next step towards a vacant Lease, and returns what the candidate may write.
    pub(super) fn follow(&mut self, step: &mut Step<'_>) -> Permission {
        let rival = self.rival(step);
        let holder = rival.as_ref().map(|rival| rival.node.as_str());
        let rank = step.members.rank(step.now.boot, self.lease, holder);
        self.update_role(step, rank, rival.is_some());

        let min_epoch = if self.resumes(step) { None } else { step.seat.highest.map(next_epoch) };
        self.note_silence(step, rival.as_ref());

        let live_rival = step.live_rival();
        let is_record_free = self.candidate.free_at().is_some_and(|time| step.has_reached(time));
        // If the record alone proves the Lease free, the candidate may write without a link check.
        let record_suffices =
            live_rival.is_none() && step.seat.has_api && self.needs_no_check(step);
        let failover_delay = rival.as_ref().map_or(Duration::ZERO, Rival::failover_delay);
        let is_vacant = self.candidate.fit
            && live_rival.is_none()
            && !record_suffices
            && !self.is_silent_for_less_than(step, failover_delay)
            && (is_record_free && step.seat.has_api || self.is_vacant(step, rival.as_ref()));

        if is_vacant {
            self.attempt.phase = self.next_phase(step, rank, is_record_free);
        } else {
            self.attempt.abandon();
        }

        // Messages are paced, so one that is sent now would delay the announcement of a release.
        if self.tenure.is_none() && !self.has_ended {
            let suspicion = self.suspicion(step, rival.as_ref(), rank, is_vacant);
            let claim = self.follower_claim(step, min_epoch.unwrap_or_default());
            step.seat.announce(suspicion.or(claim));
        }

        let may_write = record_suffices
            || self.attempt.has_passed()
            || live_rival.is_some_and(|holder| self.deposes(step, &holder));
        if may_write { Permission::WhenFree(min_epoch) } else { Permission::None }
    }

    /// Sets what follows from this host's `rank` among the successors.
    fn update_role(&mut self, step: &mut Step<'_>, rank: usize, has_rival: bool) {
        let is_preferred =
            self.candidate.fit && !self.candidate.waits && step.members.is_delegate();
        step.seat.is_successor = rank < SUCCESSORS || is_preferred;
        step.seat.answers_intents = rank < SUCCESSORS;

        self.candidate.is_first = rank == 0 && has_rival;
        let is_unopposed = step.seat.has_only_reserves(step.now.boot, step.members);
        self.candidate.set_unopposed(step.now, is_unopposed);
    }

    /// Notes since when the holder's host has been silent.
    fn note_silence(&mut self, step: &Step<'_>, rival: Option<&Rival>) {
        if rival.is_some_and(|rival| rival.claim.kind.is_active() && rival.is_down(step.members)) {
            self.attempt.silent_since.get_or_insert(step.now.boot.saturating_sub(DETECTION_TIME));
        } else {
            self.attempt.silent_since = None;
        }
    }

    /// This host's intent to take the Lease, or its announcement as a reserve.
    fn follower_claim(&self, step: &Step<'_>, epoch: u32) -> Option<Claim> {
        if matches!(self.attempt.phase, Phase::Checking(_)) {
            return Some(Claim { kind: ClaimKind::Intent, epoch });
        }

        let is_reserve = step.seat.has_lost_link
            || step.seat.announces_reserve && (self.candidate.waits || !self.candidate.fit);
        is_reserve.then_some(Claim { kind: ClaimKind::Reserve, epoch })
    }

    /// The claim that tells quiet agents of a failed holder, if this host leaves the Lease to others.
    fn suspicion(
        &self,
        step: &Step<'_>,
        rival: Option<&Rival>,
        rank: usize,
        is_vacant: bool,
    ) -> Option<Claim> {
        let rival = rival?;
        let is_waiting = matches!(self.attempt.phase, Phase::Waiting(_));
        let leaves_to_others = !is_vacant || self.candidate.defers() && is_waiting;

        let is_suspected = leaves_to_others
            && rank < SUCCESSORS
            && step.members.has_quiet_agents()
            && rival.claim.kind.is_active()
            && step.members.is_down(&rival.node);
        is_suspected.then_some(Claim { kind: ClaimKind::Suspicion, ..rival.claim })
    }

    /// Whether the record names this host with the newest epoch, and no rival has claimed that
    /// epoch too.
    fn resumes(&self, step: &Step<'_>) -> bool {
        let is_newest = self.record().map(|record| record.transitions) == self.newest_epoch(step);
        let has_rival_same_epoch =
            step.seat.rival.as_ref().map(|rival| rival.claim.epoch) == step.seat.highest;
        self.candidate.holds()
            && is_newest
            && (!has_rival_same_epoch || step.seat.highest.is_none())
    }

    /// Whether the record alone proves that no agent answers.
    fn needs_no_check(&self, step: &mut Step<'_>) -> bool {
        let (Some(observed), Some(first_read)) = (&self.candidate.observed, self.first_read) else {
            return false;
        };

        let has_never_existed = observed.version.is_none() && observed.record.renewed == 0;
        let may_be_kept = self.rival(step).is_some_and(|rival| rival.claim.kind.is_active())
            || step.seat.vetoed.is_some_and(|at| step.now.boot < at + CLAIM_LIFETIME);

        // After an earlier release, an agent may have taken the Lease unrecorded, and been killed with its fence open.
        let has_seen_owner = step.seat.rival.is_some() || step.seat.ended.is_some();
        let wait = if has_seen_owner { LISTENING_TIME } else { self.candidate.timing.lease };
        let is_released = observed.record.holder.is_empty() && step.has_reached(first_read + wait);

        step.members.is_empty() || !may_be_kept && (has_never_existed || is_released)
    }

    /// Whether the holder alone has lost the API server, so that it serves outdated endpoints or a dead server.
    fn deposes(&self, step: &mut Step<'_>, holder: &Rival) -> bool {
        let lease = self.candidate.timing.lease;
        holder.claim.kind == ClaimKind::Kept
            && self.api_since.is_some_and(|since| step.has_reached(since + lease))
            && step.has_reached(holder.since + lease / 2)
    }

    /// Whether the group's evidence suggests that no host answers.
    fn is_vacant(&self, step: &mut Step<'_>, rival: Option<&Rival>) -> bool {
        let now = step.now.boot;
        let members = step.members;
        let Some(time) = self.vacant_at(step, rival) else { return false };
        if !step.has_reached(time) {
            return false;
        }

        // An agent with the API server knows better which Services still exist, but the last owner has their connections.
        let is_returning_owner = self.was_interrupted
            && !self.candidate.waits
            && self.candidate.holds()
            && rival.is_none();
        let releasing_node =
            rival.filter(|rival| !rival.claim.kind.is_active()).map(|rival| rival.node.as_str());
        let defers =
            !is_returning_owner && !step.seat.has_api && members.has_api(now, releasing_node);
        if defers || matches!(members.rule(now, &step.seat.links), Rule::Strict(_)) {
            // Either can end through silence, which raises no event.
            step.wake_at(now + HEARTBEAT);
            return false;
        }
        true
    }

    /// When the Lease counts as vacant, judging by the more recent of the rival's claim and the end
    /// of this host's own tenure; `None` if the claims give no such time.
    fn vacant_at(&self, step: &Step<'_>, rival: Option<&Rival>) -> Option<Duration> {
        let seat = &*step.seat;
        let own_end = seat.ended.filter(|(claim, at)| !self.is_outdated(claim.epoch, *at));
        let later_rival = rival.filter(|rival| own_end.is_none_or(|(_, at)| at <= rival.heard));

        match (later_rival, own_end) {
            (Some(rival), _) if rival.claim.kind.is_active() => {
                self.vacant_after_silence(step, rival)
            }
            (Some(rival), _) => self.vacant_after_end(seat, rival.claim, rival.since),
            (None, Some((claim, at))) => self.vacant_after_end(seat, claim, at),
            (None, None) => self.vacant_without_claims(step),
        }
    }

    /// When the Lease counts as vacant if its holder is not heard again.
    fn vacant_after_silence(&self, step: &Step<'_>, holder: &Rival) -> Option<Duration> {
        let members = step.members;
        // A link check can show that the holder has stopped answering, so its term need not run
        // out.
        if members.is_on(&holder.node, &step.seat.links) && !holder.has_lost_agent(members) {
            if holder.is_down(members) {
                return Some(holder.heard);
            }
            if members.lacks_probes(&holder.node) {
                return Some(holder.heard + CLAIM_LIFETIME.max(holder.failover_delay()));
            }
        }

        if_api_failed(step.seat, holder.expiry(self.candidate.timing.lease))
    }

    /// When the Lease counts as vacant after a tenure that `ended` with `claim`.
    fn vacant_after_end(&self, seat: &Seat, claim: Claim, ended: Duration) -> Option<Duration> {
        match claim.kind {
            ClaimKind::Released => Some(ended),
            _ => if_api_failed(seat, ended + self.candidate.timing.lease),
        }
    }

    /// When the Lease counts as vacant if no claim to it is known.
    fn vacant_without_claims(&self, step: &Step<'_>) -> Option<Duration> {
        let seat = &*step.seat;
        // A holder that sends no claims follows the record alone, and so does its successor.
        if seat.is_foreign {
            return None;
        }
        if let Some(time) = self.candidate.free_at() {
            return if_api_failed(seat, time);
        }

        // This process has never read the record, so only the state of an earlier process is left.
        let (restored, was_owner) = seat.restored?;
        if was_owner {
            Some(restored)
        } else if seat.links.is_empty() && !step.members.is_empty() {
            // No link check can find the owner of routed addresses, so a whole term must pass.
            Some(restored + HEARTBEAT + self.candidate.timing.lease)
        } else {
            Some(restored + LISTENING_TIME)
        }
    }

    /// Advances the attempt on a Lease that looks vacant. `is_free`: the record says so too.
    fn next_phase(&mut self, step: &mut Step<'_>, rank: usize, is_free: bool) -> Phase {
        let now = step.now.boot;
        let can_acquire_record = is_free && step.seat.has_api;

        match self.attempt.phase {
            Phase::Idle => {
                self.attempt.phase = Phase::Waiting(now.max(self.attempt.not_before));
                self.next_phase(step, rank, is_free)
            }
            Phase::Waiting(since) => {
                if !step.has_reached(since + self.delay(step, rank, since)) {
                    return Phase::Waiting(since);
                }
                step.seat.wants_check = true;
                step.wake_at(now + CHECK_TIMEOUT);
                Phase::Checking(now)
            }
            Phase::Checking(since) => self.continue_check(step, since, can_acquire_record),
            Phase::Deaf(since) => self.continue_listening(step, since),
            Phase::Acquiring(until) if can_acquire_record && !step.has_reached(until) => {
                Phase::Acquiring(until)
            }
            Phase::Acquiring(_) => self.retry(step, Duration::ZERO),
        }
    }

    /// Evaluates the link check that began at `since`, and then acquires the record, takes the
    /// Lease without it, or tries again later. `can_acquire_record` means that the record is free
    /// and the API server answers.
    fn continue_check(
        &mut self,
        step: &mut Step<'_>,
        since: Duration,
        can_acquire_record: bool,
    ) -> Phase {
        let now = step.now.boot;
        if step.seat.vetoed >= Some(since) {
            return self.retry(step, RETRY_AFTER_VETO);
        }
        if step.has_reached(since + CHECK_TIMEOUT) {
            return self.retry(step, Duration::ZERO);
        }
        let Some(check) = step.seat.check.filter(|check| check.started >= since) else {
            return Phase::Checking(since);
        };

        if can_acquire_record {
            return match self.kept_until(step, check) {
                Some(time) if now < time => self.retry(step, RETRY_AFTER_CHECK.min(time - now)),
                _ => Phase::Acquiring(now + self.candidate.timing.request()),
            };
        }
        if check.responder.is_some() {
            return self.retry(step, RETRY_AFTER_CHECK);
        }

        self.take_if_receiving(step, since)
    }

    /// Takes the Lease without its record, after no host has answered the link check that began at
    /// `since`.
    fn take_if_receiving(&mut self, step: &mut Step<'_>, since: Duration) -> Phase {
        // An unanswered check proves nothing if this host itself receives nothing.
        let has_heard = std::mem::take(&mut self.attempt.has_heard);
        let can_receive = has_heard || !self.attempt.was_deaf && self.hears_network(step, since);
        if !can_receive {
            if self.needs_witness(step) {
                self.candidate.ask_now(step.now);
            }
            return self.continue_listening(step, since);
        }

        let unwitnessed = self.unwitnessed(step);
        let epoch = self.newest_epoch(step).map_or(0, next_epoch);
        self.take(step, epoch, unwitnessed);
        Phase::Idle
    }

    /// Waits to hear the network, which was silent during the check that began at `since`.
    fn continue_listening(&mut self, step: &mut Step<'_>, since: Duration) -> Phase {
        self.attempt.has_heard = self.hears_network(step, since);
        self.attempt.was_deaf = !self.attempt.has_heard;

        if let Some(delay) = self.delay_after_outage(step, since) {
            self.attempt.has_heard = false;
            return self.retry(step, delay);
        }

        if self.attempt.has_heard || step.has_reached(since + RETRY_AFTER_CHECK) {
            self.retry(step, Duration::ZERO)
        } else {
            Phase::Deaf(since)
        }
    }

    /// The holder's failover delay, if this host has just begun to hear again. The last check began at `since`.
    fn delay_after_outage(&mut self, step: &mut Step<'_>, since: Duration) -> Option<Duration> {
        let delay = step.seat.rival.as_ref()?.failover_delay();
        if delay.is_zero() || self.attempt.silent_since.is_none() {
            return None;
        }

        match self.attempt.outage {
            Outage::None if !self.attempt.has_heard && step.has_reached(since + BEAT) => {
                self.attempt.outage = Outage::Lasts;
                None
            }
            Outage::Lasts if self.attempt.has_heard => {
                self.attempt.outage = Outage::IsOver;
                Some(delay)
            }
            _ => None,
        }
    }

    /// Whether this host has evidence from `since` onwards that it is still connected. A host that
    /// hears nothing may be the one that has failed.
    fn hears_network(&self, step: &mut Step<'_>, since: Duration) -> bool {
        let members = step.members;
        match members.rule(step.now.boot, &step.seat.links) {
            Rule::Link => {
                let has_witness = self.last_witness(step) >= Some(since);
                members.network_heard() >= Some(since) && (has_witness || !self.needs_witness(step))
            }
            Rule::Alone | Rule::Majority | Rule::UnverifiedLink => true,
            Rule::Strict(_) => false,
        }
    }

    /// Whether the holder's silence is too short for a host that hears no agent, gateway or API server.
    fn needs_witness(&self, step: &mut Step<'_>) -> bool {
        self.is_silent_for_less_than(step, step.members.failover_delay)
    }

    /// `None` unless only strangers were heard since the holder was found silent.
    fn unwitnessed(&self, step: &Step<'_>) -> Option<Unwitnessed> {
        let noticed = self.attempt.silent_since? + DETECTION_TIME;
        let rival = step.seat.rival.as_ref()?;
        let is_alone =
            self.last_witness(step) < Some(noticed) && !step.members.failover_delay.is_zero();
        is_alone.then(|| Unwitnessed::new(rival.claim.epoch, step.now.boot))
    }

    fn is_silent_for_less_than(&self, step: &mut Step<'_>, delay: Duration) -> bool {
        self.attempt.silent_since.is_some_and(|since| !step.has_reached(since + delay))
    }

    /// How long this host leaves a Lease to others that has looked vacant `since`.
    fn delay(&self, step: &Step<'_>, rank: usize, since: Duration) -> Duration {
        // The last owner goes first, so that a restart moves nothing.
        if self.candidate.holds() || step.seat.was_owner() {
            return Duration::ZERO;
        }

        let mut turns = turn(rank);
        if self.candidate.defers() {
            // A host that defers takes its turn after all hosts that do not.
            let last_rank = step.members.len().saturating_sub(1).max(SUCCESSORS - 1);
            turns += turn(last_rank) + 1;
        }

        let yields_to_intent =
            rank >= SUCCESSORS && step.seat.intended.is_some_and(|at| since < at + GRACE);
        let grace = if yields_to_intent { GRACE } else { Duration::ZERO };
        TURN * turns + grace
    }

    fn retry(&mut self, step: &mut Step<'_>, after: Duration) -> Phase {
        self.attempt.not_before = step.now.boot + after.max(TURN);
        step.wake_at(self.attempt.not_before);
        Phase::Waiting(self.attempt.not_before)
    }

    /// Until when an agent may answer although its record has expired.
    ///
    /// An answer on the link delays a takeover only that long, because switches and routers answer for absent hosts.
    fn kept_until(&self, step: &Step<'_>, check: Check) -> Option<Duration> {
        let lease = self.candidate.timing.lease;
        let links = &step.seat.links;
        let is_answered = check.responder.is_some();

        match self.rival(step).filter(|rival| rival.claim.kind.is_active()) {
            // A `Held` term ends with the record.
            Some(rival) if rival.claim.kind == ClaimKind::Held => None,
            Some(rival) => {
                let may_answer = is_answered
                    || rival.has_lost_agent(step.members)
                    || !step.members.is_on(&rival.node, links);
                may_answer.then(|| rival.expiry(lease))
            }
            None if is_answered => Some(self.first_read.max(step.seat.vetoed)? + lease),
            None => {
                // Routed addresses have no link to ask, so this host listens for a successor's claim. A
                // record that is still fresh can have no successor yet.
                let age = step.now.wall.saturating_sub(self.record()?.renewed).unsigned_abs();
                let is_old = Duration::from_micros(age) >= lease;
                (links.is_empty() && is_old).then_some(self.first_read? + LISTENING_TIME)
            }
        }
    }
}

/// `time`, if requests fail. While the API server answers, the record decides about a holder that has merely fallen
/// silent.
fn if_api_failed(seat: &Seat, time: Duration) -> Option<Duration> {
    seat.api_failed.is_some().then_some(time)
}

/// After the first successors, each turn has twice as many hosts as the one before.
fn turn(rank: usize) -> u32 {
    match rank {
        ..SUCCESSORS => rank as u32,
        _ => SUCCESSORS as u32 + (rank / SUCCESSORS).ilog2(),
    }
}
