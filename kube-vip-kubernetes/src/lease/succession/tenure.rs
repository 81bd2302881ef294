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
        step.lease_state.confirmed_until = until;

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
        if let Some(probe) = step.lease_state.last_link_probe
            && probe.started >= since
            && probe.responder == Some(Responder::Node)
        {
            let first_reply = *self.first_foreign_reply.get_or_insert(probe.started);
            // The owner probes at most once per heartbeat, so a gap of half of one tells a later probe from the first.
            let min_gap = HEARTBEAT / 2;
            return first_reply + min_gap <= probe.started;
        }

        self.first_foreign_reply = None;
        false
    }

    /// Whether this host may complete a takeover without the API server. If the agents share the VIPs' link, its probe
    /// of that link suffices. Otherwise a majority must have been heard after the claim reached it. Older messages
    /// prove nothing, because this host may just have been cut off.
    fn is_acknowledged(&self, step: &Step<'_>) -> bool {
        let now = step.now.boot;
        let members = step.members;
        let links = &step.lease_state.links;

        // The claim was made one `TAKEOVER_DELAY` before `start`. It counts as delivered once only 3/5 of that are
        // left.
        let claim_delivered = self.start.saturating_sub(TAKEOVER_DELAY * 3 / 5);
        // Without a shared link, `last_connected_at` is when a majority was last heard.
        members.rule(now, links) == Rule::Link
            || members.last_connected_at(now, links) >= Some(claim_delivered)
    }

    /// Whether this host's takeover has no competitor: it has sent its claim and listened for others, and every agent
    /// that was also taking over has withdrawn, died or run out of time. Schedules another step for when the last one
    /// runs out of time.
    fn poll_competitors_gone(step: &mut Step<'_>) -> bool {
        let lease_state = &*step.lease_state;
        let members = step.members;
        let has_listened =
            lease_state.is_claiming(ClaimKind::Taking) && lease_state.contest.is_complete();
        if !has_listened && !members.is_empty() {
            return false;
        }

        // A competitor that has fallen silent may have begun to answer for the VIPs, so wait for its term to end.
        let mut last_expiry = None;
        for (node, last_heard_at) in lease_state.contest.contenders() {
            // Failed probes are trusted only for a host that is known to be on the VIPs' link.
            let is_dead = members.is_down(node) && members.is_heard_on(node, &lease_state.links);
            if !is_dead {
                // It may have extended its term for up to one heartbeat after its last message.
                let expiry = last_heard_at + HEARTBEAT + lease_state.lease_duration;
                last_expiry = last_expiry.max(Some(expiry));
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
        self.decision_to_log = Some(describe_takeover(step));

        let tenure = Tenure::new(epoch, step.now.boot + TAKEOVER_DELAY, self.record().cloned());
        self.tenure = Some(Tenure { has_probed_link: true, unwitnessed, ..tenure });
        if unwitnessed.is_some() {
            // A response of the API server would prove that this host is not cut off.
            self.candidate.request_now(step.now);
        }

        // Listen for competing claims for this long after sending the own one.
        step.lease_state.contest.delay = TAKEOVER_DELAY;
        self.update_tenure(step);
    }

    /// Handles an acquisition or renewal of the Lease that the API server has accepted. Starts this host's tenure (its
    /// uninterrupted claim) if there is none, and records that the Lease object backs `term`.
    pub(super) fn on_write_confirmed(&mut self, step: &mut Step<'_>, term: Term) {
        let epoch = term.epoch as u32;
        let has_probed_link = self.attempt.has_passed_link_probe();
        let tenure = self.tenure.get_or_insert_with(|| {
            // Listen for competing claims for no time at all. Only agents without the API server can still compete, and
            // they listen for this host's claim.
            step.lease_state.contest.delay = Duration::ZERO;
            // Only a takeover without a write has a record that it has yet to replace.
            let replaced_record = None;
            Tenure { has_probed_link, ..Tenure::new(epoch, step.now.boot, replaced_record) }
        });

        // A takeover that is not written yet writes only its own epoch. A write with another one was sent before it.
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
        // The API server has accepted a write of this tenure at some time. `holds_lease` tells whether the Lease object
        // still names this host.
        let was_ever_written = tenure.confirmed_until.is_some();

        if !was_ever_written && tenure.unwitnessed.is_some() {
            // This host took over while it heard no agent, gateway or API server, so it may be the one that is cut off.
            Permission::None
        } else if was_ever_written && self.candidate.holds_lease() {
            // Ordinary renewals: a Lease counts as free for its own holder, and needs no minimum epoch.
            Permission::WhenFree(None)
        } else {
            // The Lease does not show this host's claim, so overwrite it.
            Permission::Always(tenure.epoch)
        }
    }

    /// Advances this host's tenure (its uninterrupted claim to the Lease), if it has one, and then announces the
    /// resulting claim or ends the tenure. Sets a log message when the host yields or misses a renewal.
    pub(super) fn update_tenure(&mut self, step: &mut Step<'_>) {
        let Some(mut tenure) = self.tenure.take() else { return };
        let was_confirmed = tenure.is_confirmed();
        let outcome = self.advance_tenure(step, &mut tenure);
        let is_ending = outcome.is_err();

        // An ineligible host stops because of that, and not because of another agent's claim.
        if let Some(Rival { node, .. }) = step.live_rival()
            && is_ending
            && self.candidate.is_eligible
        {
            self.decision_to_log = Some(format!("yielding to the claim of {node}"));
        } else if was_confirmed && !tenure.is_confirmed() {
            self.decision_to_log = Some(describe_overdue_renewal(step));
        }

        let claim = tenure.claim();
        self.tenure = Some(tenure);
        match outcome {
            Ok(()) => step.lease_state.announce(Some(claim)),
            Err(final_claim_kind) => self.end_tenure(step, final_claim_kind),
        }
    }

    /// Ends this host's claim to the Lease, and stops answering for the VIPs. The other agents are told with a claim of
    /// this `kind`, but only in the state machine's next step, when the kernel has stopped.
    fn end_tenure(&mut self, step: &mut Step<'_>, kind: ClaimKind) {
        let Some(mut tenure) = self.tenure.take() else { return };
        let epoch = tenure.claimed_epoch();
        tenure.stop_answering(step);
        step.lease_state.end(step.now.boot, Claim { kind, epoch });

        self.attempt = Attempt::default();
        self.has_tenure_just_ended = true;
        // A host that stops only for being ineligible, as without a carrier, is preferred when it returns.
        self.was_interrupted = !self.candidate.is_eligible;
    }

    /// Decides whether this host's claim to the Lease survives, given its deadline, the Lease object and other agents'
    /// claims. If so, it starts or continues to answer for the VIPs. If not, the error is the kind of message to send
    /// to the other agents.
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

        // A takeover is unwitnessed if this host heard no agent, gateway or API server (no witness) at the time. It
        // becomes an ordinary one a while after a witness is heard again.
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
            self.keep_vips_if_renewal_overdue(step, tenure)
        } else {
            self.start_answering(step, tenure, rival.as_ref())
        }
    }

    /// Lets the kernel start to answer for the VIPs, once no other host can be answering. Until then it returns `Ok`
    /// without doing so.
    ///
    /// It gives up if the Lease has expired or the takeover has taken too long. The error is then the kind of message
    /// to send to the other agents.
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

        // Wait while another agent answers for the VIPs; `rival` is never one that has released them. The kernel of a
        // silent previous owner may answer too, unless a link probe has ruled that out.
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
        // Also wait for the agents that were taking over at the same time.
        if !Tenure::poll_competitors_gone(step) {
            return Ok(());
        }

        // `None` means that neither the API server nor a majority has confirmed the takeover yet.
        let Some(until) = self.begin_first_term(step, tenure) else { return Ok(()) };
        tenure.answer_until(step, until);
        step.wake_at(until);

        self.keep_vips_if_renewal_overdue(step, tenure)
    }

    /// Returns the first deadline until which this host may answer for the VIPs. It needs either a confirmed write of
    /// the Lease, or the other agents' acknowledgement of the takeover. Returns `None` if it has neither yet.
    fn begin_first_term(&self, step: &mut Step<'_>, tenure: &mut Tenure) -> Option<Duration> {
        let now = step.now.boot;
        match tenure.confirmed_until {
            Some(until) => Some(until),
            None if tenure.is_acknowledged(step) => {
                // `kept_since` marks ownership without a write of the Lease.
                tenure.kept_since = Some(now);
                Some(now + self.full_term())
            }
            None => {
                // Look again soon for the majority's acknowledgement.
                let poll_interval = TAKEOVER_DELAY / 10;
                step.wake_at(now + poll_interval);
                None
            }
        }
    }

    /// Whether the kernel of the previous owner may still answer for the VIPs, although its agent has fallen silent.
    /// That matters only if the owner answered without renewing the Lease (`Kept`). If so, schedules a step for the end
    /// of its term.
    fn may_silent_owner_answer(&self, step: &mut Step<'_>) -> bool {
        let Some(rival) = &step.lease_state.rival else { return false };
        // Failed probes are trusted only for a host that has been heard on the VIPs' link before.
        let is_dead = step.members.is_down(&rival.node)
            && step.members.is_heard_on(&rival.node, &step.lease_state.links);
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

        // Ignore an older epoch: the record is outdated, or etcd was restored from a backup. That does not apply to a
        // holder outside the group of agents, such as Go kube-vip.
        let is_released_or_from_agent =
            record.holder.is_empty() || step.members.contains(&record.holder);
        let recorded_epoch = record.transitions;
        if is_released_or_from_agent && is_newer(tenure.epoch, recorded_epoch) {
            return false;
        }

        // Only a takeover that has not written the Lease yet can expect to find another holder there.
        let has_written_lease = tenure.confirmed_until.is_some();
        has_written_lease || !self.takeover_may_overwrite(step, tenure, record)
    }

    /// Whether this host's takeover (`tenure`) may overwrite a Lease `record` that does not name this host. It may if
    /// the record is that of the holder being replaced, or of an agent with a weaker claim.
    fn takeover_may_overwrite(&self, step: &Step<'_>, tenure: &Tenure, record: &Record) -> bool {
        let replaced = tenure.replaced_record.as_ref();
        if !step.members.contains(&record.holder) {
            // A holder outside the group, such as Go kube-vip, does not hear of the takeover. If it has renewed the
            // Lease meanwhile, it still serves the VIPs. So its record must be unchanged.
            return replaced == Some(record);
        }

        let is_replaced_holder = replaced.is_some_and(|replaced| {
            replaced.holder == record.holder && replaced.transitions == record.transitions
        });
        let recorded_epoch = record.transitions;
        is_replaced_holder
            || wins((tenure.epoch, &self.candidate.name), (recorded_epoch, &record.holder))
    }

    /// Decides between this host's claim to the Lease and that of another live agent, the `rival`. The newer epoch is
    /// stronger, and then the greater node name; it also matters which of them already answers for the VIPs. If this
    /// host loses, the error is the kind of message to send to the other agents.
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

        let has_written_lease = tenure.confirmed_until.is_some();
        let loses = match (self_answers, rival_answers) {
            // The holder is alive after all, or another successor was faster. This host loses unless it has both
            // written the Lease and the stronger claim.
            (false, true) => !has_written_lease || is_rival_stronger,
            // An owner yields to a takeover only for a newer epoch.
            (true, false) => is_newer(rival.claim.epoch, tenure.claimed_epoch()),
            // Both are taking over, or both answer.
            (false, false) | (true, true) => is_rival_stronger,
        };

        if loses {
            return Err(ClaimKind::Released);
        }

        if self_answers && rival_answers {
            // A weaker rival should yield. If it still sends claims `CONCEDE_AFTER` later, it cannot hear this host, so
            // this host stops instead.
            let contested_since = *tenure.contested_since.get_or_insert(step.now.boot);
            if contested_since + CONCEDE_AFTER <= rival.last_heard {
                tenure.concede(step)?;
            }
        }
        Ok(())
    }

    /// Keeps answering for the VIPs without the API server once a Lease renewal is overdue.
    ///
    /// This host gives up if another host answers or is better placed to. The error is then the kind of message to send
    /// to the other agents.
    fn keep_vips_if_renewal_overdue(
        &self,
        step: &mut Step<'_>,
        tenure: &mut Tenure,
    ) -> Result<(), ClaimKind> {
        if let Some(confirmed_until) = tenure.confirmed_until
            && !step.reached_or_wake_at(self.renewal_overdue_at(confirmed_until))
        {
            return Ok(());
        }
        let kept_since = *tenure.kept_since.get_or_insert(step.now.boot);

        // Yield to a node that replies to link probes for the VIPs but sends no messages, such as Go kube-vip. The
        // exception is a previous owner that has lost its agent (an orphan): its kernel stops by itself, and this host
        // must be there to replace it.
        if !tenure.orphan.is_suspected() && tenure.detect_other_responder(step, kept_since) {
            return Err(ClaimKind::Displaced);
        }
        self.release_if_others_have_api(step, tenure)?;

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
        // Extend at least five times per term.
        let extension_interval = self.candidate.timing.retry.min(term / 5);

        // The evidence must be newer than this host's announcement that it keeps the Lease, or the other agents may not
        // know of that. Messages are paced, so the announcement can be later than `kept_since`.
        if let Some(announced_at) = step.lease_state.kept_announced_at
            && let Some(connected_at) = step.members.last_connected_at(now, &step.lease_state.links)
            && connected_at >= announced_at.max(kept_since)
        {
            let new_deadline = connected_at + term;

            // Skip small gains, so that not every message causes a write to the kernel.
            let min_gain = extension_interval / 2;
            let threshold = new_deadline - min_gain;
            let is_worth_extending =
                tenure.answers_until.is_none_or(|deadline| deadline <= threshold);
            if is_worth_extending {
                tenure.answer_until(step, new_deadline);
            }
        }

        step.wake_at(now + extension_interval);
    }

    /// Gives up the VIPs if other agents reach the API server while this host does not. It does so after one and a half
    /// terms, or at once if one of them is a better owner. The error is the kind of message to send to the other
    /// agents.
    fn release_if_others_have_api(
        &self,
        step: &Step<'_>,
        tenure: &mut Tenure,
    ) -> Result<(), ClaimKind> {
        let now = step.now.boot;
        let term = self.full_term();

        // This host's view of the cluster is outdated while only other agents reach the API server.
        let is_outdated = !step.lease_state.has_api
            && step.members.any_other_has_api(now, /* except */ None);
        if !is_outdated {
            tenure.outdated_since = None;
            return Ok(());
        }

        // If no agent with the API server has taken the Lease after this long, its Service may have been deleted.
        let outdated_since = *tenure.outdated_since.get_or_insert(now);
        let may_be_deleted = outdated_since + term * 3 / 2 <= now;

        // Only a poor owner hands over early, such as a host whose own API server is down.
        let is_poor_owner = self.candidate.gives_others_head_start;
        let has_better_owner =
            is_poor_owner && step.lease_state.has_better_owner(now, step.members);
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
    let Some(holder) = &step.lease_state.rival else {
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
    match step.members.rule(step.now.boot, &step.lease_state.links) {
        Rule::Strict(reason) => {
            format!("renewal is overdue; ownership ends with the Lease: {reason}")
        }
        _ => "renewal is overdue; keeping the addresses without the API server".to_owned(),
    }
}
