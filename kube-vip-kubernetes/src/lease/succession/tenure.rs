//! The rules for a host that has claimed a Lease: when it starts to answer, keeps answering, and yields.

use std::time::Duration;

use kube_vip_base::cadence::LISTENING_TIME;

use super::orphan::OrphanWatch;
use super::unwitnessed::Unwitnessed;
use super::{Attempt, Step, Succession};
use crate::lease::candidate::Permission;
use crate::lease::claim::{Claim, ClaimKind, HEARTBEAT, is_newer, wins};
use crate::lease::group::{Responder, Rival, Rule};
use crate::lease::{Action, Record, Term};

/// Between announcing a takeover and answering. A live holder yields in this time, to the claim or to the record.
const TAKEOVER_DELAY: Duration = Duration::from_millis(100);

/// A takeover that neither answers nor is recorded this long after its start has outdated evidence.
const TAKEOVER_TIMEOUT: Duration = Duration::from_millis(500);

/// A loser that keeps claiming for this long cannot hear the winner, which then stops instead.
const CONCEDE_AFTER: Duration = LISTENING_TIME;

/// An uninterrupted claim of this host.
#[derive(Clone, Debug, Default)]
pub(super) struct Tenure {
    epoch: u32,
    /// The earliest time at which this host answers.
    start: Duration,
    /// The link was asked before the claim.
    is_checked: bool,
    /// The fence's deadline; `None` while it does not answer.
    answers_until: Option<Duration>,
    /// The end of the term that the record backs; `None` before the epoch is recorded.
    confirmed_until: Option<Duration>,
    /// The record that a takeover replaces.
    predecessor: Option<Record>,
    /// Since when the Lease has been announced as kept.
    kept_since: Option<Duration>,
    /// Since when another agent has had the API server while this one keeps the Lease.
    outdated_since: Option<Duration>,
    /// Since when a weaker claim has been heard.
    contested_since: Option<Duration>,
    /// When a check found a node that answers without claiming.
    first_challenge: Option<Duration>,
    orphan: OrphanWatch,
    unwitnessed: Option<Unwitnessed>,
}

impl Tenure {
    fn new(epoch: u32, start: Duration, predecessor: Option<Record>) -> Self {
        Self { epoch, start, predecessor, ..Self::default() }
    }

    pub(super) fn term(&self) -> Option<Term> {
        Some(Term { epoch: self.epoch.into(), until: self.answers_until? })
    }

    pub(super) fn is_confirmed(&self) -> bool {
        self.confirmed_until.is_some() && self.kept_since.is_none()
    }

    /// The claim that this host sends to the other agents: `Taking` before it answers for the VIPs,
    /// `Held` while the Lease object covers its term, and `Kept` while it answers without a
    /// renewal.
    fn claim(&self) -> Claim {
        let kind = if self.answers_until.is_none() {
            ClaimKind::Taking
        } else if self.kept_since.is_none() && self.answers_until <= self.confirmed_until {
            ClaimKind::Held
        } else {
            ClaimKind::Kept
        };
        Claim { kind, epoch: self.claimed_epoch() }
    }

    /// The epoch that this host announces. After a takeover during which it may itself have been
    /// cut off (an unwitnessed one), that is an older epoch, so that a surviving predecessor wins.
    /// Until it answers, it announces the real epoch, so that an owner that can hear it yields.
    fn claimed_epoch(&self) -> u32 {
        match self.unwitnessed {
            Some(unwitnessed) if self.answers_until.is_some() => unwitnessed.claimed_epoch,
            _ => self.epoch,
        }
    }

    /// Lets the kernel answer for the VIPs until `until`, if that extends the current deadline.
    fn offer(&mut self, step: &mut Step<'_>, until: Duration) {
        if self.answers_until < Some(until) {
            self.answers_until = Some(until);
            step.actions.push(Action::Offer(Term { epoch: self.epoch.into(), until }));
        }
    }

    /// Returns whether link probes from `since` onwards have repeatedly found a node that answers
    /// for the VIPs without sending claims, as Go kube-vip does. One probe is not enough, because
    /// an agent would be heard before the next.
    fn detect_other_responder(&mut self, step: &Step<'_>, since: Duration) -> bool {
        let challenge = step
            .seat
            .check
            .filter(|check| check.started >= since && check.responder == Some(Responder::Node));
        let Some(check) = challenge else {
            self.first_challenge = None;
            return false;
        };

        let first_challenge = *self.first_challenge.get_or_insert(check.started);
        first_challenge + HEARTBEAT / 2 <= check.started
    }

    /// Whether this host may complete a takeover without the API server: either the agents share
    /// the VIPs' link, or a majority has been heard after the claim reached it. Older messages
    /// prove nothing, because this host may just have been cut off.
    fn is_acknowledged(&self, step: &Step<'_>) -> bool {
        let now = step.now.boot;
        let members = step.members;
        let links = &step.seat.links;

        // Messages from before this time may have been sent before the claim arrived.
        let delivered = self.start.saturating_sub(TAKEOVER_DELAY * 3 / 5);
        members.rule(now, links) == Rule::Link || members.keep_from(now, links) >= Some(delivered)
    }

    /// Whether this host's takeover has no competitor: it has sent its claim and listened for
    /// others, and every agent that was also taking over has withdrawn, died or run out of time.
    fn is_unopposed(step: &mut Step<'_>) -> bool {
        let seat = &*step.seat;
        let members = step.members;
        let has_listened = seat.claims(ClaimKind::Taking) && seat.contest.is_complete();
        if !has_listened && !members.is_empty() {
            return false;
        }

        // A contender that has fallen silent may have begun to answer, so wait for its term to end.
        let mut last_expiry = None;
        for (node, heard) in seat.contest.contenders() {
            let is_dead = members.is_down(node) && members.is_heard_on(node, &seat.links);
            if !is_dead {
                last_expiry = last_expiry.max(Some(heard + HEARTBEAT + seat.duration));
            }
        }
        last_expiry.is_none_or(|expiry| step.reached_or_wake_at(expiry))
    }

    /// Stops answering for the VIPs, in favour of an owner that should have yielded but cannot. If
    /// the Lease object names this host, it keeps its claim and resumes later. Otherwise the error
    /// tells the caller to release the claim.
    fn concede(&mut self, step: &mut Step<'_>) -> Result<(), ClaimKind> {
        self.withdraw(step);
        self.kept_since = None;
        self.contested_since = None;
        self.is_checked = false;
        if self.confirmed_until.is_some() { Ok(()) } else { Err(ClaimKind::Released) }
    }

    /// Stops the kernel from answering for the VIPs, and cancels any extension from the same step.
    fn withdraw(&mut self, step: &mut Step<'_>) {
        step.actions.retain(|action| !matches!(action, Action::Offer(_)));
        if self.answers_until.take().is_some() {
            step.actions.push(Action::Withdraw);
        }
    }
}

impl Succession {
    /// Starts a takeover with `epoch`, based on the other agents' messages and a link probe instead
    /// of an expired Lease. This host announces its claim now, and answers for the VIPs after
    /// `TAKEOVER_DELAY` at the earliest.
    ///
    /// `unwitnessed` is set if it has heard no agent, gateway or API server, and so may itself be
    /// cut off.
    pub(super) fn take_over(
        &mut self,
        step: &mut Step<'_>,
        epoch: u32,
        unwitnessed: Option<Unwitnessed>,
    ) {
        self.decision = Some(match &step.seat.rival {
            Some(Rival { node, claim, .. }) if !claim.kind.is_active() => {
                format!("taking over from {node}, which has released the Lease")
            }
            Some(rival @ Rival { node, .. }) if rival.is_down(step.members) => {
                format!("taking over from {node}, whose host has stopped answering")
            }
            Some(Rival { node, .. }) => format!("taking over from {node}, whose agent is silent"),
            None => "taking the Lease without the API server, since no agent claims it".to_owned(),
        });

        let tenure = Tenure::new(epoch, step.now.boot + TAKEOVER_DELAY, self.record().cloned());
        self.tenure = Some(Tenure { is_checked: true, unwitnessed, ..tenure });
        if unwitnessed.is_some() {
            self.candidate.ask_now(step.now);
        }

        step.seat.contest.delay = TAKEOVER_DELAY;
        self.update_tenure(step);
    }

    /// Handles an acquisition or renewal of the Lease that the API server has accepted. Starts this
    /// host's tenure (its uninterrupted claim) if there is none. If it already answers for the
    /// VIPs, extends the kernel's deadline to the end of `term`.
    pub(super) fn on_write_confirmed(&mut self, step: &mut Step<'_>, term: Term) {
        let epoch = term.epoch as u32;
        let is_checked = self.attempt.has_passed_check();
        let tenure = self.tenure.get_or_insert_with(|| {
            // Only agents without the API server can still compete, and they wait for claims to arrive,
            // so this host need not wait.
            step.seat.contest.delay = Duration::ZERO;
            Tenure { is_checked, ..Tenure::new(epoch, step.now.boot, None) }
        });

        if tenure.confirmed_until.is_none() && tenure.epoch != epoch {
            // A late renewal of an earlier tenure.
            return;
        }

        let is_changed = tenure.epoch != epoch || !tenure.is_confirmed();
        tenure.epoch = epoch;
        tenure.confirmed_until = Some(term.until);
        tenure.kept_since = None;
        tenure.outdated_since = None;
        step.seat.confirmed_until = term.until;

        let Some(current_until) = tenure.answers_until else { return };
        if is_changed {
            // Clearing `answers_until` forces an offer even if the term is no later, so that the address
            // registry learns of the new epoch or the confirmation.
            tenure.answers_until = None;
            tenure.offer(step, term.until.max(current_until));
        } else {
            tenure.offer(step, term.until);
        }
    }

    /// Ends this host's ownership if a manual edit has shortened the Lease that it still holds.
    pub(super) fn on_term_withdrawn(&mut self, step: &mut Step<'_>) {
        if self.candidate.holds() && self.tenure.as_ref().is_some_and(Tenure::is_confirmed) {
            self.end_tenure(step, ClaimKind::Released);
        }
    }

    /// Which writes to the Lease this host may make while it claims the Lease.
    pub(super) fn write_permission(&self, tenure: &Tenure) -> Permission {
        match tenure.confirmed_until {
            // This host may be the one that is cut off, so it leaves the Lease alone.
            None if tenure.unwitnessed.is_some() => Permission::None,
            // Ordinary renewals.
            Some(_) if self.candidate.holds() => Permission::WhenFree(None),
            // The Lease does not show this host's claim, so overwrite it.
            _ => Permission::Always(tenure.epoch),
        }
    }

    /// Advances this host's tenure (its uninterrupted claim to the Lease), if it has one, and then
    /// announces the resulting claim or ends the tenure. Sets a log message when the host yields or
    /// misses a renewal.
    pub(super) fn update_tenure(&mut self, step: &mut Step<'_>) {
        let Some(mut tenure) = self.tenure.take() else { return };
        let was_confirmed = tenure.is_confirmed();
        let ends_with = self.advance(step, &mut tenure).err();

        let rival = step.live_rival();
        if let Some(Rival { node, .. }) = rival
            && ends_with.is_some()
            && self.candidate.is_eligible
        {
            self.decision = Some(format!("yielding to the claim of {node}"));
        } else if was_confirmed && !tenure.is_confirmed() {
            let rule = step.members.rule(step.now.boot, &step.seat.links);
            self.decision = Some(match rule {
                Rule::Strict(reason) => {
                    format!("renewal is overdue; ownership ends with the Lease: {reason}")
                }
                _ => "renewal is overdue; keeping the addresses without the API server".to_owned(),
            });
        }

        let claim = tenure.claim();
        self.tenure = Some(tenure);
        match ends_with {
            Some(kind) => self.end_tenure(step, kind),
            None => step.seat.announce(Some(claim)),
        }
    }

    /// Ends this host's claim to the Lease, and stops answering for the VIPs. The next step tells
    /// the other agents, with a claim of this `kind`.
    fn end_tenure(&mut self, step: &mut Step<'_>, kind: ClaimKind) {
        let Some(mut tenure) = self.tenure.take() else { return };
        let epoch = tenure.claimed_epoch();
        tenure.withdraw(step);
        step.seat.end(step.now.boot, Claim { kind, epoch });
        self.attempt = Attempt::default();
        self.has_ended = true;
        self.was_interrupted = !self.candidate.is_eligible;
    }

    /// Decides whether this host's claim to the Lease survives, given its deadline, the Lease
    /// object and other agents' claims. If so, it starts or continues to answer for the VIPs. An
    /// error ends the claim, and is the kind of message that announces this.
    fn advance(&self, step: &mut Step<'_>, tenure: &mut Tenure) -> Result<(), ClaimKind> {
        if !self.candidate.is_eligible
            || tenure.answers_until.is_some_and(|until| step.reached_or_wake_at(until))
        {
            return Err(ClaimKind::Released);
        }
        if self.is_displaced(step, tenure) {
            return Err(ClaimKind::Displaced);
        }

        let rival = step.live_rival();
        match &rival {
            Some(rival) => self.resolve_conflict(step, tenure, rival)?,
            None => tenure.contested_since = None,
        }

        let last_witness = self.last_witness(step);
        if let Some(unwitnessed) = &mut tenure.unwitnessed
            && unwitnessed.poll_end(step, last_witness)
        {
            tenure.unwitnessed = None;
        }

        let previous_owner_still_answers = tenure.orphan.poll(step, tenure.start);
        if previous_owner_still_answers {
            // That host cannot yield, so this one waits for its term to end.
            return tenure.concede(step);
        }

        if tenure.answers_until.is_some() {
            self.keep_if_overdue(step, tenure)
        } else {
            self.start_answering(step, tenure, rival.as_ref())
        }
    }

    /// Lets the kernel start to answer for the VIPs, once no other host can be answering. Until
    /// then it returns `Ok` without doing so. An error gives up the claim, because the Lease has
    /// expired or the takeover has taken too long.
    fn start_answering(
        &self,
        step: &mut Step<'_>,
        tenure: &mut Tenure,
        rival: Option<&Rival>,
    ) -> Result<(), ClaimKind> {
        let has_lease_expired =
            tenure.confirmed_until.is_some_and(|until| step.reached_or_wake_at(until));
        if has_lease_expired {
            return Err(ClaimKind::Released);
        }

        let rival_answers = rival.is_some_and(|rival| rival.claim.kind != ClaimKind::Taking);
        let other_may_answer = rival_answers || (!tenure.is_checked && self.may_be_kept(step));
        if other_may_answer || !step.reached_or_wake_at(tenure.start) {
            return Ok(());
        }

        let has_takeover_timed_out = tenure.confirmed_until.is_none()
            && step.reached_or_wake_at(tenure.start + TAKEOVER_TIMEOUT);
        if has_takeover_timed_out {
            return Err(ClaimKind::Released);
        }
        if !Tenure::is_unopposed(step) {
            return Ok(());
        }

        let Some(until) = self.begin_first_term(step, tenure) else { return Ok(()) };
        tenure.offer(step, until);
        step.wake_at(until);

        self.keep_if_overdue(step, tenure)
    }

    /// Returns until when this host may answer for the VIPs at first. That needs either a confirmed
    /// write of the Lease or the other agents' acknowledgement of the takeover; `None` if it has
    /// neither yet.
    fn begin_first_term(&self, step: &mut Step<'_>, tenure: &mut Tenure) -> Option<Duration> {
        let now = step.now.boot;
        match tenure.confirmed_until {
            Some(until) => Some(until),
            None if tenure.is_acknowledged(step) => {
                tenure.kept_since = Some(now);
                Some(now + self.full_term())
            }
            None => {
                // Look again soon for the majority's acknowledgement.
                step.wake_at(now + TAKEOVER_DELAY / 10);
                None
            }
        }
    }

    /// Whether the kernel of a previous owner, which kept the VIPs without renewing the Lease, may
    /// still answer although its agent has fallen silent. If so, schedules a step for the end of
    /// its term.
    fn may_be_kept(&self, step: &mut Step<'_>) -> bool {
        let Some(rival) = &step.seat.rival else { return false };
        let is_dead = step.members.is_down(&rival.node)
            && step.members.is_heard_on(&rival.node, &step.seat.links);
        if rival.claim.kind != ClaimKind::Kept || is_dead {
            return false;
        }

        let expiry = rival.expiry(self.candidate.timing.lease);
        !step.reached_or_wake_at(expiry)
    }

    /// Whether the Lease object shows that another host has replaced this one. It does not count if
    /// the Lease is outdated, or still names the holder that this host is taking over from.
    fn is_displaced(&self, step: &Step<'_>, tenure: &Tenure) -> bool {
        let candidate = &self.candidate;
        let Some(observed) = &candidate.observed else { return false };
        if observed.version.is_none() || candidate.holds() {
            return false;
        }

        let record = &observed.record;
        let holder = record.holder.as_str();
        let epoch = record.transitions;
        if holder == candidate.name {
            // Unless another host uses the same name, this is a write of this process whose
            // confirmation came too late.
            return candidate.has_namesake();
        }

        // An agent's record with an older epoch is outdated, or comes from a restored etcd.
        let is_member = step.members.contains(holder);
        if (holder.is_empty() || is_member) && is_newer(tenure.epoch, epoch) {
            return false;
        }

        // Only a takeover that is not recorded yet can expect to find another holder.
        if tenure.confirmed_until.is_some() {
            return true;
        }

        // A non-member hears no claims and answers again once it has renewed, so it counts as
        // replaced only while its record is unchanged.
        let is_predecessor = tenure.predecessor.as_ref().is_some_and(|predecessor| {
            let is_same_tenure = predecessor.holder == holder && predecessor.transitions == epoch;
            predecessor == record || (is_member && is_same_tenure)
        });
        let is_weaker = is_member && wins((tenure.epoch, &candidate.name), (epoch, holder));
        !is_predecessor && !is_weaker
    }

    /// Decides between this host's claim to the Lease and that of another live agent, the `rival`.
    /// The newer epoch is stronger, and then the greater node name; it also matters which of them
    /// already answers for the VIPs. An error means that this host has lost.
    fn resolve_conflict(
        &self,
        step: &mut Step<'_>,
        tenure: &mut Tenure,
        rival: &Rival,
    ) -> Result<(), ClaimKind> {
        let is_rival_stronger =
            wins((rival.claim.epoch, &rival.node), (tenure.claimed_epoch(), &self.candidate.name));
        let self_answers = tenure.answers_until.is_some();
        let rival_answers = rival.claim.kind != ClaimKind::Taking;

        let loses = match (self_answers, rival_answers) {
            // The holder is alive after all, or another successor was faster. This host persists only
            // if it has written the Lease and is stronger, since the rival then yields.
            (false, true) => tenure.confirmed_until.is_none() || is_rival_stronger,
            // An owner yields to a takeover only for a newer epoch.
            (true, false) => is_newer(rival.claim.epoch, tenure.claimed_epoch()),
            (false, false) | (true, true) => is_rival_stronger,
        };

        if loses {
            return Err(ClaimKind::Released);
        }

        if self_answers && rival_answers {
            // A weaker rival that keeps answering cannot hear this host, so this host stops
            // instead.
            let contested_since = *tenure.contested_since.get_or_insert(step.now.boot);
            if contested_since + CONCEDE_AFTER <= rival.heard {
                tenure.concede(step)?;
            }
        }
        Ok(())
    }

    /// Keeps answering for the VIPs without the API server once a Lease renewal is overdue, by
    /// extending the kernel's deadline for as long as this host is evidently connected. An error
    /// ends its ownership, because another host answers or is better placed to.
    fn keep_if_overdue(&self, step: &mut Step<'_>, tenure: &mut Tenure) -> Result<(), ClaimKind> {
        let now = step.now.boot;
        let term = self.full_term();
        let retry = self.candidate.timing.retry;

        if let Some(until) = tenure.confirmed_until {
            let renewed = until.saturating_sub(term);
            let overdue = renewed + (2 * retry).min(term / 2);
            if !step.reached_or_wake_at(overdue) {
                return Ok(());
            }
        }

        let kept_since = *tenure.kept_since.get_or_insert(now);
        // Yield to a node that answers without claiming, such as Go kube-vip. The exception is a
        // previous owner without its agent, which stops by itself and must be replaced then.
        if !tenure.orphan.is_suspected() && tenure.detect_other_responder(step, kept_since) {
            return Err(ClaimKind::Displaced);
        }

        self.release_if_outdated(step, tenure)?;

        let interval = retry.min(term / 5);
        // Only agents that were heard after the announcement can be expected to know that the Lease is kept. Messages
        // are paced, so that can be later than the decision.
        if let Some(announced) = step.seat.kept_announced
            && let Some(keep_from) = step.members.keep_from(now, &step.seat.links)
            && keep_from >= announced.max(kept_since)
        {
            let new_until = keep_from + term;
            let is_worth_extending = tenure.answers_until <= Some(new_until - interval / 2);
            if is_worth_extending {
                tenure.offer(step, new_until);
            }
        }
        step.wake_at(now + interval);

        Ok(())
    }

    /// Gives up the VIPs, by returning an error, if other agents reach the API server while this
    /// host does not. It does so after one and a half terms, or at once if one of them is a better
    /// owner.
    fn release_if_outdated(&self, step: &Step<'_>, tenure: &mut Tenure) -> Result<(), ClaimKind> {
        let now = step.now.boot;
        let term = self.full_term();

        // This host's view is outdated while only other agents reach the API server.
        let is_outdated = !step.seat.has_api && step.members.any_other_has_api(now, None);
        if !is_outdated {
            tenure.outdated_since = None;
            return Ok(());
        }

        // An agent with the API server has not taken the Lease in time, so its Service may be gone.
        let outdated_since = *tenure.outdated_since.get_or_insert(now);
        let is_unwanted = outdated_since + term * 3 / 2 <= now;
        // This host's own API server is down, and another one has returned.
        let has_better_owner =
            self.candidate.gives_head_start && step.seat.has_better_owner(now, step.members);
        if is_unwanted || has_better_owner {
            return Err(ClaimKind::Released);
        }
        Ok(())
    }

    fn full_term(&self) -> Duration {
        let seconds = self.candidate.timing.lease.as_secs();
        self.candidate.usable(Duration::from_secs(seconds))
    }
}
