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
    has_probed_link: bool,
    /// The fence's deadline; `None` while it does not answer.
    answers_until: Option<Duration>,
    /// The end of the term that the record backs; `None` before the epoch is recorded.
    confirmed_until: Option<Duration>,
    /// The record that a takeover replaces.
    replaced_record: Option<Record>,
    /// Since when the Lease has been announced as kept.
    kept_since: Option<Duration>,
    /// Since when another agent has had the API server while this one keeps the Lease.
    outdated_since: Option<Duration>,
    /// Since when a weaker claim has been heard.
    contested_since: Option<Duration>,
    /// When a check found a node that answers without claiming.
    first_foreign_reply: Option<Duration>,
    orphan: OrphanWatch,
    unwitnessed: Option<Unwitnessed>,
}

impl Tenure {
    fn new(epoch: u32, start: Duration, replaced_record: Option<Record>) -> Self {
        Self { epoch, start, replaced_record, ..Self::default() }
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
    fn answer_until(&mut self, step: &mut Step<'_>, until: Duration) {
        if self.answers_until < Some(until) {
            self.answers_until = Some(until);
            step.actions.push(Action::Offer(Term { epoch: self.epoch.into(), until }));
        }
    }

    /// Records that the Lease object backs this host's ownership with `epoch` until `until`. If the kernel already
    /// answers for the VIPs, extends its deadline accordingly.
    fn confirm(&mut self, step: &mut Step<'_>, epoch: u32, until: Duration) {
        let is_routine_renewal = self.epoch == epoch && self.is_confirmed();
        self.epoch = epoch;
        self.confirmed_until = Some(until);
        self.kept_since = None;
        self.outdated_since = None;
        step.seat.confirmed_until = until;

        let Some(current_deadline) = self.answers_until else { return };
        if is_routine_renewal {
            self.answer_until(step, until);
        } else {
            // The address registry must learn of the new epoch or the confirmation, even if the deadline stays the
            // same. Clearing `answers_until` forces the action that tells it.
            self.answers_until = None;
            self.answer_until(step, until.max(current_deadline));
        }
    }

    /// Evaluates the latest link probe for the VIPs, and returns whether the probes from `since` onwards have
    /// repeatedly found a node that answers without sending claims, as Go kube-vip does. One reply is not enough,
    /// because it may come from an agent whose claim is about to arrive.
    fn detect_other_responder(&mut self, step: &Step<'_>, since: Duration) -> bool {
        if let Some(probe) = step.seat.check
            && probe.started >= since
            && probe.responder == Some(Responder::Node)
        {
            let first_reply = *self.first_foreign_reply.get_or_insert(probe.started);
            return first_reply + HEARTBEAT / 2 <= probe.started;
        }

        self.first_foreign_reply = None;
        false
    }

    /// Whether this host may complete a takeover without the API server: either the agents share
    /// the VIPs' link, or a majority has been heard after the claim reached it. Older messages
    /// prove nothing, because this host may just have been cut off.
    fn is_acknowledged(&self, step: &Step<'_>) -> bool {
        let now = step.now.boot;
        let members = step.members;
        let links = &step.seat.links;

        // The claim was made one `TAKEOVER_DELAY` before `start`. Allow 2/5 of that for it to reach the other agents.
        let claim_delivered = self.start.saturating_sub(TAKEOVER_DELAY * 3 / 5);
        members.rule(now, links) == Rule::Link
            || members.last_connected_at(now, links) >= Some(claim_delivered)
    }

    /// Whether this host's takeover has no competitor: it has sent its claim and listened for
    /// others, and every agent that was also taking over has withdrawn, died or run out of time.
    fn is_unopposed(step: &mut Step<'_>) -> bool {
        let seat = &*step.seat;
        let members = step.members;
        let has_listened = seat.is_claiming(ClaimKind::Taking) && seat.contest.is_complete();
        if !has_listened && !members.is_empty() {
            return false;
        }

        // A competitor that has fallen silent may have begun to answer for the VIPs, so wait for its term to end.
        let mut last_expiry = None;
        for (node, heard) in seat.contest.contenders() {
            // Failed probes are trusted only for a host that is known to be on the VIPs' link.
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
        self.stop_answering(step);
        self.kept_since = None;
        self.contested_since = None;
        self.has_probed_link = false;
        if self.confirmed_until.is_some() { Ok(()) } else { Err(ClaimKind::Released) }
    }

    /// Stops the kernel from answering for the VIPs, and cancels any extension from the same step.
    fn stop_answering(&mut self, step: &mut Step<'_>) {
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
        self.decision = Some(describe_takeover(step));

        let tenure = Tenure::new(epoch, step.now.boot + TAKEOVER_DELAY, self.record().cloned());
        self.tenure = Some(Tenure { has_probed_link: true, unwitnessed, ..tenure });
        if unwitnessed.is_some() {
            // A response of the API server would prove that this host is not cut off.
            self.candidate.request_now(step.now);
        }

        // Listen for competing claims for this long after sending the own one.
        step.seat.contest.delay = TAKEOVER_DELAY;
        self.update_tenure(step);
    }

    /// Handles an acquisition or renewal of the Lease that the API server has accepted. Starts this host's tenure (its
    /// uninterrupted claim) if there is none, and records that the Lease object backs `term`.
    pub(super) fn on_write_confirmed(&mut self, step: &mut Step<'_>, term: Term) {
        let epoch = term.epoch as u32;
        let has_probed_link = self.attempt.has_passed_check();
        let tenure = self.tenure.get_or_insert_with(|| {
            // This host need not listen for competing claims. Only agents without the API server can still compete, and
            // they listen for its claim.
            step.seat.contest.delay = Duration::ZERO;
            let replaced_record = None;
            Tenure { has_probed_link, ..Tenure::new(epoch, step.now.boot, replaced_record) }
        });

        let is_late_write_of_earlier_tenure =
            tenure.confirmed_until.is_none() && tenure.epoch != epoch;
        if !is_late_write_of_earlier_tenure {
            tenure.confirm(step, epoch, term.until);
        }
    }

    /// Ends this host's ownership if a manual edit has shortened the Lease that it still holds.
    pub(super) fn on_term_withdrawn(&mut self, step: &mut Step<'_>) {
        if self.candidate.holds_lease() && self.tenure.as_ref().is_some_and(Tenure::is_confirmed) {
            self.end_tenure(step, ClaimKind::Released);
        }
    }

    /// Which writes to the Lease object this host may make during its `tenure`, the period in which it claims the
    /// Lease.
    pub(super) fn write_permission(&self, tenure: &Tenure) -> Permission {
        let is_recorded = tenure.confirmed_until.is_some();

        if !is_recorded && tenure.unwitnessed.is_some() {
            // This host took over while it heard no agent, gateway or API server, so it may be the one that is cut off.
            Permission::None
        } else if is_recorded && self.candidate.holds_lease() {
            // These are ordinary renewals, which need no minimum epoch.
            Permission::WhenFree(None)
        } else {
            // The Lease does not show this host's claim, so overwrite it.
            Permission::Always(tenure.epoch)
        }
    }

    /// Advances this host's tenure (its uninterrupted claim to the Lease), if it has one, and then announces the
    /// resulting claim or ends the tenure. Sets a log message (`decision`) when the host yields or misses a renewal.
    pub(super) fn update_tenure(&mut self, step: &mut Step<'_>) {
        let Some(mut tenure) = self.tenure.take() else { return };
        let was_confirmed = tenure.is_confirmed();
        let outcome = self.advance_tenure(step, &mut tenure);

        if let Some(Rival { node, .. }) = step.live_rival()
            && outcome.is_err()
            && self.candidate.is_eligible
        {
            self.decision = Some(format!("yielding to the claim of {node}"));
        } else if was_confirmed && !tenure.is_confirmed() {
            self.decision = Some(describe_overdue_renewal(step));
        }

        let claim = tenure.claim();
        self.tenure = Some(tenure);
        match outcome {
            Ok(()) => step.seat.announce(Some(claim)),
            Err(final_claim_kind) => self.end_tenure(step, final_claim_kind),
        }
    }

    /// Ends this host's claim to the Lease, and stops answering for the VIPs. The next step tells
    /// the other agents, with a claim of this `kind`.
    fn end_tenure(&mut self, step: &mut Step<'_>, kind: ClaimKind) {
        let Some(mut tenure) = self.tenure.take() else { return };
        let epoch = tenure.claimed_epoch();
        tenure.stop_answering(step);
        step.seat.end(step.now.boot, Claim { kind, epoch });

        self.attempt = Attempt::default();
        self.has_ended = true;
        self.was_interrupted = !self.candidate.is_eligible;
    }

    /// Decides whether this host's claim to the Lease survives, given its deadline, the Lease
    /// object and other agents' claims. If so, it starts or continues to answer for the VIPs. An
    /// error ends the claim, and is the kind of message that announces this.
    fn advance_tenure(&self, step: &mut Step<'_>, tenure: &mut Tenure) -> Result<(), ClaimKind> {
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

        // A takeover that was made in isolation becomes an ordinary one once the network has been back for a while.
        let last_witness = self.last_witness(step);
        if let Some(unwitnessed) = &mut tenure.unwitnessed
            && unwitnessed.poll_end(step, last_witness)
        {
            tenure.unwitnessed = None;
        }

        let previous_owner_still_answers = tenure.orphan.poll(step, tenure.start);
        if previous_owner_still_answers {
            // That host has no agent and cannot yield, so this one stops answering until that host's term has ended.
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

        // Wait while another agent (the rival) answers for the VIPs. Unless a link probe has ruled it out, also wait
        // while a silent previous owner may.
        let rival_answers = rival.is_some_and(|rival| rival.claim.kind != ClaimKind::Taking);
        let other_may_answer =
            rival_answers || (!tenure.has_probed_link && self.may_silent_owner_answer(step));
        if other_may_answer || !step.reached_or_wake_at(tenure.start) {
            return Ok(());
        }

        // A takeover without a write of the Lease relies on evidence that ages quickly.
        let has_takeover_timed_out = tenure.confirmed_until.is_none()
            && step.reached_or_wake_at(tenure.start + TAKEOVER_TIMEOUT);
        if has_takeover_timed_out {
            return Err(ClaimKind::Released);
        }
        if !Tenure::is_unopposed(step) {
            return Ok(());
        }

        let Some(until) = self.begin_first_term(step, tenure) else { return Ok(()) };
        tenure.answer_until(step, until);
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
                // This host owns the Lease without having written it, which it announces as `Kept`.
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
    fn may_silent_owner_answer(&self, step: &mut Step<'_>) -> bool {
        let Some(rival) = &step.seat.rival else { return false };
        let is_dead = step.members.is_down(&rival.node)
            && step.members.is_heard_on(&rival.node, &step.seat.links);
        if rival.claim.kind != ClaimKind::Kept || is_dead {
            return false;
        }

        let expiry = rival.expiry(self.candidate.timing.lease);
        !step.reached_or_wake_at(expiry)
    }

    /// Whether the Lease object shows that another host has replaced this one. It does not count if the Lease is
    /// deleted or outdated, or if this host's takeover is about to overwrite it.
    fn is_displaced(&self, step: &Step<'_>, tenure: &Tenure) -> bool {
        let Some(observed) = &self.candidate.observed else { return false };
        let is_deleted = observed.version.is_none();
        if is_deleted || self.candidate.holds_lease() {
            return false;
        }

        let record = &observed.record;
        if record.holder == self.candidate.name {
            // Unless another host uses the same name, this is a write of this process whose confirmation came too late.
            return self.candidate.has_namesake();
        }

        // A release or another agent's record with an older epoch is outdated, or comes from a restored etcd.
        let is_from_group = record.holder.is_empty() || step.members.contains(&record.holder);
        if is_from_group && is_newer(tenure.epoch, record.transitions) {
            return false;
        }

        // Only a takeover that has not written the Lease yet can expect to find another holder there.
        let has_written_lease = tenure.confirmed_until.is_some();
        has_written_lease || !self.takeover_may_overwrite(step, tenure, record)
    }

    /// Whether this host's takeover (`tenure`) may overwrite a Lease `record` that does not name it: if that stems from
    /// the holder that it is taking over from, or from an agent with a weaker claim.
    fn takeover_may_overwrite(&self, step: &Step<'_>, tenure: &Tenure, record: &Record) -> bool {
        let replaced = tenure.replaced_record.as_ref();
        if !step.members.contains(&record.holder) {
            // A holder outside the group, such as Go kube-vip, hears no claims and answers again once it has renewed.
            // So its record must be unchanged.
            return replaced == Some(record);
        }

        let is_replaced_holder = replaced.is_some_and(|replaced| {
            replaced.holder == record.holder && replaced.transitions == record.transitions
        });
        is_replaced_holder
            || wins((tenure.epoch, &self.candidate.name), (record.transitions, &record.holder))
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
        // A `Taking` claim announces a takeover whose host does not answer yet.
        let rival_answers = rival.claim.kind != ClaimKind::Taking;

        let loses = match (self_answers, rival_answers) {
            // The holder is alive after all, or another successor was faster. This host persists only
            // if it has written the Lease and is stronger, since the rival then yields.
            (false, true) => tenure.confirmed_until.is_none() || is_rival_stronger,
            // An owner yields to a takeover only for a newer epoch.
            (true, false) => is_newer(rival.claim.epoch, tenure.claimed_epoch()),
            // Both are taking over, or both answer.
            (false, false) | (true, true) => is_rival_stronger,
        };

        if loses {
            return Err(ClaimKind::Released);
        }

        if self_answers && rival_answers {
            // A weaker rival that keeps answering cannot hear this host, so this host stops
            // instead.
            let contested_since = *tenure.contested_since.get_or_insert(step.now.boot);
            if contested_since + CONCEDE_AFTER <= rival.last_heard {
                tenure.concede(step)?;
            }
        }
        Ok(())
    }

    /// Keeps answering for the VIPs without the API server once a Lease renewal is overdue. An error ends this host's
    /// ownership, because another host answers or is better placed to.
    fn keep_if_overdue(&self, step: &mut Step<'_>, tenure: &mut Tenure) -> Result<(), ClaimKind> {
        if let Some(confirmed_until) = tenure.confirmed_until
            && !step.reached_or_wake_at(self.renewal_overdue_at(confirmed_until))
        {
            return Ok(());
        }
        let kept_since = *tenure.kept_since.get_or_insert(step.now.boot);

        // Yield to a node that answers without claiming, such as Go kube-vip. The exception is a previous owner that
        // has lost its agent (an orphan): its kernel stops by itself, and this host must be there to replace it.
        if !tenure.orphan.is_suspected() && tenure.detect_other_responder(step, kept_since) {
            return Err(ClaimKind::Displaced);
        }
        self.release_if_outdated(step, tenure)?;

        self.extend_kept_term(step, tenure, kept_since);
        Ok(())
    }

    /// When the next renewal is overdue, if the last one lets this host answer until `confirmed_until`: two retry
    /// periods after that was sent, but no later than half a term.
    fn renewal_overdue_at(&self, confirmed_until: Duration) -> Duration {
        let term = self.full_term();
        let last_renewal = confirmed_until.saturating_sub(term);
        last_renewal + (2 * self.candidate.timing.retry).min(term / 2)
    }

    /// Extends the kernel's deadline for a Lease that this host has kept without renewals since `kept_since`, and
    /// schedules the next extension. The new term counts from the last evidence that this host is still connected.
    fn extend_kept_term(&self, step: &mut Step<'_>, tenure: &mut Tenure, kept_since: Duration) {
        let now = step.now.boot;
        let term = self.full_term();
        let extension_interval = self.candidate.timing.retry.min(term / 5);

        // The evidence must be newer than this host's announcement that it keeps the Lease, or the other agents may not
        // know of that. Messages are paced, so the announcement can be later than `kept_since`.
        if let Some(announced_at) = step.seat.kept_announced
            && let Some(connected_at) = step.members.last_connected_at(now, &step.seat.links)
            && connected_at >= announced_at.max(kept_since)
        {
            let new_deadline = connected_at + term;
            let is_worth_extending =
                tenure.answers_until <= Some(new_deadline - extension_interval / 2);
            if is_worth_extending {
                tenure.answer_until(step, new_deadline);
            }
        }

        step.wake_at(now + extension_interval);
    }

    /// Gives up the VIPs, by returning an error, if other agents reach the API server while this
    /// host does not. It does so after one and a half terms, or at once if one of them is a better
    /// owner.
    fn release_if_outdated(&self, step: &Step<'_>, tenure: &mut Tenure) -> Result<(), ClaimKind> {
        let now = step.now.boot;
        let term = self.full_term();

        // This host's view of the cluster is outdated while only other agents reach the API server.
        let is_outdated = !step.seat.has_api && step.members.any_other_has_api(now, None);
        if !is_outdated {
            tenure.outdated_since = None;
            return Ok(());
        }

        // If no agent with the API server has taken the Lease after this long, its Service may have been deleted.
        let outdated_since = *tenure.outdated_since.get_or_insert(now);
        let may_be_deleted = outdated_since + term * 3 / 2 <= now;

        // A host gives others a head start if it is a poor owner, as when its own API server is down.
        let has_better_owner =
            self.candidate.gives_head_start && step.seat.has_better_owner(now, step.members);
        if may_be_deleted || has_better_owner {
            return Err(ClaimKind::Released);
        }
        Ok(())
    }

    fn full_term(&self) -> Duration {
        let seconds = self.candidate.timing.lease.as_secs();
        self.candidate.usable_term(Duration::from_secs(seconds))
    }
}

/// The log message for a takeover, which says what has become of the previous holder.
fn describe_takeover(step: &Step<'_>) -> String {
    let Some(holder) = &step.seat.rival else {
        return "taking the Lease without the API server, since no agent claims it".to_owned();
    };

    let node = &holder.node;
    if !holder.claim.kind.is_active() {
        format!("taking over from {node}, which has released the Lease")
    } else if holder.is_down(step.members) {
        format!("taking over from {node}, whose host has stopped answering")
    } else {
        format!("taking over from {node}, whose agent is silent")
    }
}

/// The log message for an overdue renewal, which says whether this host may keep the VIPs without the API server.
fn describe_overdue_renewal(step: &Step<'_>) -> String {
    match step.members.rule(step.now.boot, &step.seat.links) {
        Rule::Strict(reason) => {
            format!("renewal is overdue; ownership ends with the Lease: {reason}")
        }
        _ => "renewal is overdue; keeping the addresses without the API server".to_owned(),
    }
}
