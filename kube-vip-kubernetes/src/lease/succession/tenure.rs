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
    /// It does not answer earlier.
    start: Duration,
    /// The link was asked before the claim.
    is_checked: bool,
    /// The fence's deadline; `None` while it does not answer.
    until: Option<Duration>,
    /// The end of the term that the record backs; `None` before the epoch is recorded.
    confirmed: Option<Duration>,
    /// The record that a takeover replaces.
    predecessor: Option<Record>,
    /// Since when it has been announced as kept.
    kept_since: Option<Duration>,
    /// Since when another agent has had the API server while this one keeps the Lease.
    outdated_since: Option<Duration>,
    /// Since when a weaker claim has been heard.
    contested_since: Option<Duration>,
    /// When a check found a node that answers without claiming.
    challenged: Option<Duration>,
    orphan: OrphanWatch,
    unwitnessed: Option<Unwitnessed>,
}

impl Tenure {
    fn new(epoch: u32, start: Duration, predecessor: Option<Record>) -> Self {
        Self { epoch, start, predecessor, ..Self::default() }
    }

    pub(super) fn term(&self) -> Option<Term> {
        Some(Term { epoch: self.epoch.into(), until: self.until? })
    }

    pub(super) fn is_confirmed(&self) -> bool {
        self.confirmed.is_some() && self.kept_since.is_none()
    }

    /// The announcement of a takeover has the real epoch, so that an owner that can hear it yields.
    fn claimed_epoch(&self) -> u32 {
        match self.unwitnessed {
            Some(unwitnessed) if self.until.is_some() => unwitnessed.claimed_epoch,
            _ => self.epoch,
        }
    }

    fn offer(&mut self, step: &mut Step<'_>, until: Duration) {
        if self.until < Some(until) {
            self.until = Some(until);
            step.actions.extend(self.term().map(Action::Offer));
        }
    }

    /// Whether a node has answered twice without claiming, as Go kube-vip does. An agent is heard in between.
    fn is_challenged(&mut self, step: &mut Step<'_>, since: Duration) -> bool {
        let check = step.seat.check.filter(|check| check.started >= since);
        let Some(check) = check.filter(|check| check.responder == Some(Responder::Node)) else {
            self.challenged = None;
            return false;
        };
        *self.challenged.get_or_insert(check.started) + HEARTBEAT / 2 <= check.started
    }

    /// Whether a majority knows of the takeover, where one is needed. A host that has just been cut off still counts
    /// the others as heard.
    fn is_acknowledged(&self, step: &Step<'_>) -> bool {
        let (now, members, links) = (step.now.boot, step.members, &step.seat.links);
        // Earlier messages may have crossed the claim.
        let delivered = self.start.saturating_sub(TAKEOVER_DELAY * 3 / 5);
        members.rule(now, links) == Rule::Link || members.keep_from(now, links) >= Some(delivered)
    }

    /// Whether no other agent can have started to answer, or start before it reads this host's claim.
    fn is_unopposed(step: &mut Step<'_>) -> bool {
        let (seat, members) = (&*step.seat, step.members);
        let has_listened = seat.is(ClaimKind::Taking) && seat.contest.is_complete();
        if !has_listened && !members.is_empty() {
            return false;
        }
        // A silent contender may have opened its fence.
        let is_dead = |node| members.is_down(node) && members.is_on(node, &seat.links);
        let contenders = seat.contest.contenders().filter(|(node, _)| !is_dead(node));
        let expiry = contenders.map(|(_, heard)| heard + HEARTBEAT + seat.duration).max();
        expiry.is_none_or(|expiry| step.has_reached(expiry))
    }

    /// Stops answering in favour of a weaker owner. A recorded tenure resumes when that has stopped.
    fn concede(&mut self, step: &mut Step<'_>) -> Result<(), ClaimKind> {
        self.withdraw(step);
        self.kept_since = None;
        self.contested_since = None;
        self.is_checked = false;
        if self.confirmed.is_some() { Ok(()) } else { Err(ClaimKind::Released) }
    }

    fn withdraw(&mut self, step: &mut Step<'_>) {
        step.actions.retain(|action| !matches!(action, Action::Offer(_)));
        if self.until.take().is_some() {
            step.actions.push(Action::Withdraw);
        }
    }
}

impl Succession {
    /// Claims the Lease on the group's evidence.
    pub(super) fn take(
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
        self.hold(step);
    }

    /// Handles a write that the API server has accepted.
    pub(super) fn confirm(&mut self, step: &mut Step<'_>, term: Term) {
        let epoch = term.epoch as u32;
        let is_checked = self.attempt.has_passed();
        let tenure = self.tenure.get_or_insert_with(|| {
            // The record excludes all but successors without it, whose delay gives the claims time to arrive.
            step.seat.contest.delay = Duration::ZERO;
            Tenure { is_checked, ..Tenure::new(epoch, step.now.boot, None) }
        });
        if tenure.confirmed.is_none() && tenure.epoch != epoch {
            // A late renewal of an earlier tenure.
            return;
        }
        let is_changed = tenure.epoch != epoch || !tenure.is_confirmed();
        (tenure.epoch, tenure.confirmed, tenure.kept_since) = (epoch, Some(term.until), None);
        (tenure.outdated_since, step.seat.confirmed_until) = (None, term.until);
        if tenure.until.is_some() {
            // News is offered even if the term is no later, so that the registry learns of it.
            let current = tenure.until.take_if(|_| is_changed).unwrap_or_default();
            tenure.offer(step, term.until.max(current));
        }
    }

    /// Handles an edit that has shortened the recorded term.
    pub(super) fn revoke(&mut self, step: &mut Step<'_>) {
        if self.candidate.holds() && self.tenure.as_ref().is_some_and(Tenure::is_confirmed) {
            self.end(step, ClaimKind::Released);
        }
    }

    pub(super) fn permission(&self, tenure: &Tenure) -> Permission {
        match tenure.confirmed {
            None if tenure.unwitnessed.is_some() => Permission::None,
            Some(_) if self.candidate.holds() => Permission::WhenFree(None),
            _ => Permission::Always(tenure.epoch),
        }
    }

    /// Starts, extends or ends the tenure, if there is one.
    pub(super) fn hold(&mut self, step: &mut Step<'_>) {
        let Some(mut tenure) = self.tenure.take() else { return };
        let was_confirmed = tenure.is_confirmed();
        let end = self.advance(step, &mut tenure).err();
        let rival = step.live_rival().filter(|_| end.is_some() && self.candidate.fit);
        if let Some(Rival { node, .. }) = rival {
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
        let kind = match (tenure.until, tenure.kept_since) {
            (None, _) => ClaimKind::Taking,
            (until, None) if until <= tenure.confirmed => ClaimKind::Held,
            _ => ClaimKind::Kept,
        };
        let claim = Claim { kind, epoch: tenure.claimed_epoch() };
        self.tenure = Some(tenure);
        match end {
            Some(kind) => self.end(step, kind),
            None => step.seat.announce(Some(claim)),
        }
    }

    fn end(&mut self, step: &mut Step<'_>, kind: ClaimKind) {
        let Some(mut tenure) = self.tenure.take() else { return };
        let epoch = tenure.claimed_epoch();
        tenure.withdraw(step);
        step.seat.end(step.now.boot, Claim { kind, epoch });
        (self.attempt, self.has_ended) = (Attempt::default(), true);
        self.was_interrupted = !self.candidate.fit;
    }

    /// An error ends the tenure, and says how to announce that.
    fn advance(&self, step: &mut Step<'_>, tenure: &mut Tenure) -> Result<(), ClaimKind> {
        if !self.candidate.fit || tenure.until.is_some_and(|until| step.has_reached(until)) {
            return Err(ClaimKind::Released);
        }
        if self.is_displaced(step, tenure) {
            return Err(ClaimKind::Displaced);
        }
        let rival = step.live_rival();
        match &rival {
            Some(rival) => self.resolve(step, tenure, rival)?,
            None => tenure.contested_since = None,
        }

        let last_witness = self.last_witness(step);
        tenure.unwitnessed.take_if(|unwitnessed| unwitnessed.has_ended(step, last_witness));
        if tenure.orphan.poll(step, tenure.start) {
            // That host cannot yield, so this one waits for its term to end.
            return tenure.concede(step);
        }
        if tenure.until.is_some() {
            return self.keep(step, tenure);
        }
        if tenure.confirmed.is_some_and(|until| step.has_reached(until)) {
            return Err(ClaimKind::Released);
        }
        let is_answered = rival.is_some_and(|it| it.claim.kind != ClaimKind::Taking)
            || !tenure.is_checked && self.may_be_kept(step);
        if is_answered || !step.has_reached(tenure.start) {
            return Ok(());
        }
        let now = step.now.boot;
        let until = match tenure.confirmed {
            None if step.has_reached(tenure.start + TAKEOVER_TIMEOUT) => {
                return Err(ClaimKind::Released);
            }
            _ if !Tenure::is_unopposed(step) => return Ok(()),
            Some(until) => until,
            None if !tenure.is_acknowledged(step) => {
                step.has_reached(now + TAKEOVER_DELAY / 10);
                return Ok(());
            }
            None => {
                tenure.kept_since = Some(now);
                now + self.full_term()
            }
        };
        tenure.offer(step, until);
        step.has_reached(until);
        self.keep(step, tenure)
    }

    /// Whether a deposed owner's fence may be open although its agent has fallen silent.
    fn may_be_kept(&self, step: &mut Step<'_>) -> bool {
        let (members, links) = (step.members, &step.seat.links);
        let rival = step.seat.rival.as_ref().filter(|it| {
            it.claim.kind == ClaimKind::Kept
                && !(members.is_down(&it.node) && members.is_on(&it.node, links))
        });
        let expiry = rival.map(|it| it.expiry(self.candidate.timing.lease));
        expiry.is_some_and(|expiry| !step.has_reached(expiry))
    }

    /// Whether the record names another holder, other than one that this tenure has replaced.
    fn is_displaced(&self, step: &Step<'_>, tenure: &Tenure) -> bool {
        let candidate = &self.candidate;
        let observed = candidate.observed.as_ref().filter(|it| it.version.is_some());
        let Some(record) = observed.map(|it| &it.record).filter(|_| !candidate.holds()) else {
            return false;
        };
        let (holder, epoch) = (record.holder.as_str(), record.transitions);
        if holder == candidate.name {
            // Otherwise it is a write of this process whose confirmation came too late.
            return candidate.has_namesake();
        }
        // Only a restored etcd takes an agent's epoch back.
        let is_of_member = holder.is_empty() || step.members.contains(holder);
        if is_of_member && is_newer(tenure.epoch, epoch) {
            return false;
        }
        // A holder that hears no claims answers again once it has renewed.
        let is_predecessor = |it: &Record| {
            it == record
                || it.holder == holder && it.transitions == epoch && step.members.contains(holder)
        };
        let is_replaced = tenure.predecessor.as_ref().is_some_and(is_predecessor)
            || step.members.contains(holder)
                && wins((tenure.epoch, &candidate.name), (epoch, holder));
        tenure.confirmed.is_some() || !is_replaced
    }

    /// Resolves a conflict with another agent's claim.
    fn resolve(
        &self,
        step: &mut Step<'_>,
        tenure: &mut Tenure,
        rival: &Rival,
    ) -> Result<(), ClaimKind> {
        let is_stronger =
            wins((rival.claim.epoch, &rival.node), (tenure.claimed_epoch(), &self.candidate.name));
        let loses = match (tenure.until.is_some(), rival.claim.kind != ClaimKind::Taking) {
            // The suspected holder is alive, or another successor was faster. A weaker one yields to the record.
            (false, true) => tenure.confirmed.is_none() || is_stronger,
            (true, false) => is_newer(rival.claim.epoch, tenure.claimed_epoch()),
            (false, false) | (true, true) => is_stronger,
        };
        if loses {
            return Err(ClaimKind::Released);
        }
        let is_overlap = tenure.until.is_some() && rival.claim.kind != ClaimKind::Taking;
        if is_overlap
            && *tenure.contested_since.get_or_insert(step.now.boot) + CONCEDE_AFTER <= rival.heard
        {
            tenure.concede(step)?;
        }
        Ok(())
    }

    /// Extends the term without the API server, once a renewal is overdue.
    fn keep(&self, step: &mut Step<'_>, tenure: &mut Tenure) -> Result<(), ClaimKind> {
        let (now, term, retry) = (step.now.boot, self.full_term(), self.candidate.timing.retry);
        let overdue = |until: Duration| until.saturating_sub(term) + (2 * retry).min(term / 2);
        if tenure.confirmed.is_some_and(|until| !step.has_reached(overdue(until))) {
            return Ok(());
        }
        let since = *tenure.kept_since.get_or_insert(now);
        // Unlike a Go agent, a previous owner stops by itself, and must be replaced then.
        if !tenure.orphan.is_suspected() && tenure.is_challenged(step, since) {
            return Err(ClaimKind::Displaced);
        }
        let is_outdated = !step.seat.has_api && step.members.has_api(now, None);
        tenure.outdated_since = is_outdated.then(|| tenure.outdated_since.unwrap_or(now));
        // An agent with the API server has not taken the Lease in time, so its Service may be gone.
        let is_unwanted = tenure.outdated_since.is_some_and(|since| since + term * 3 / 2 <= now);
        // This host's own API server is down, and another one has returned.
        let is_worse =
            is_outdated && self.candidate.waits && step.seat.has_better_owner(now, step.members);
        if is_unwanted || is_worse {
            return Err(ClaimKind::Released);
        }
        // Only agents that were heard after the announcement can be expected to know of it.
        let from = step.members.keep_from(now, &step.seat.links).filter(|from| *from >= since);
        let interval = retry.min(term / 5);
        if let Some(from) = from.filter(|from| tenure.until <= Some(*from + term - interval / 2)) {
            tenure.offer(step, from + term);
        }
        step.has_reached(now + interval);
        Ok(())
    }

    fn full_term(&self) -> Duration {
        let seconds = self.candidate.timing.lease.as_secs();
        self.candidate.usable(Duration::from_secs(seconds))
    }
}
