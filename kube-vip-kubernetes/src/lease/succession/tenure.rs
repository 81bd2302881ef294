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
    kernel_deadline: Option<Duration>,
    /// The end of the term that the record backs; `None` before the epoch is recorded.
    confirmed_until: Option<Duration>,
    /// The record that a takeover replaces.
    replaced_record: Option<Record>,
    /// Since when this host has served the VIPs without renewing the Lease.
    unrenewed_since: Option<Duration>,
    /// Since when another agent has had the API server while this one keeps the Lease.
    outdated_since: Option<Duration>,
    /// Since when a weaker claim has been heard.
    contested_since: Option<Duration>,
    /// When a check found a node that answers without claiming.
    first_answered_probe_at: Option<Duration>,
    orphan: OrphanWatch,
    unwitnessed: Option<Unwitnessed>,
}

impl Tenure {
    fn new(epoch: u32, start: Duration, replaced_record: Option<Record>) -> Self {
        Self { epoch, start, replaced_record, ..Self::default() }
    }

    pub(super) fn term(&self) -> Option<Term> {
        Some(Term { epoch: self.epoch.into(), until: self.kernel_deadline? })
    }

    /// Whether this ownership rests on the Lease object: a write has succeeded, and no renewal is overdue.
    pub(super) fn is_confirmed(&self) -> bool {
        self.confirmed_until.is_some() && self.unrenewed_since.is_none()
    }

    /// The claim that this host sends to the other agents.
    fn claim(&self) -> Claim {
        let kind = if self.kernel_deadline.is_none() {
            // The kernel does not answer for the VIPs yet.
            ClaimKind::Taking
        } else if self.unrenewed_since.is_none() && self.kernel_deadline <= self.confirmed_until {
            // The last write of the Lease covers the kernel's deadline.
            ClaimKind::Held
        } else {
            // This host serves the VIPs without renewing the Lease.
            ClaimKind::Kept
        };
        Claim { kind, epoch: self.claimed_epoch() }
    }

    /// The epoch that this host announces; in a conflict, the newer epoch wins. Normally that is the real one.
    ///
    /// A host that took over while it heard nobody (`unwitnessed`) may have been cut off. Once it serves the VIPs, it
    /// announces an older epoch, so that a surviving predecessor wins.
    fn claimed_epoch(&self) -> u32 {
        match self.unwitnessed {
            Some(unwitnessed) if self.kernel_deadline.is_some() => unwitnessed.claimed_epoch,
            _ => self.epoch,
        }
    }

    /// Lets the kernel answer for the VIPs until `until`, if that extends the current deadline.
    fn extend_kernel_deadline(&mut self, step: &mut Step<'_>, until: Duration) {
        if self.kernel_deadline.is_none_or(|deadline| deadline < until) {
            self.kernel_deadline = Some(until);
            // This action writes the deadline to the kernel.
            step.actions.push(Action::Offer(Term { epoch: self.epoch.into(), until }));
        }
    }

    /// Records that the Lease object backs this host's ownership with `epoch` until `until`. If the kernel already
    /// answers for the VIPs, extends its deadline accordingly.
    fn confirm(&mut self, step: &mut Step<'_>, epoch: u32, until: Duration) {
        let is_routine_renewal = self.epoch == epoch && self.is_confirmed();
        self.epoch = epoch;
        self.confirmed_until = Some(until);
        self.unrenewed_since = None;
        self.outdated_since = None;
        step.lease_state.confirmed_until = until;

        let Some(current_deadline) = self.kernel_deadline else { return };
        if is_routine_renewal {
            self.extend_kernel_deadline(step, until);
        } else {
            // The caller must learn of the new epoch or the confirmation, for the address registry. Clear the deadline,
            // so that the call below emits an action even if the deadline stays the same. It must not move backwards.
            self.kernel_deadline = None;
            self.extend_kernel_deadline(step, until.max(current_deadline));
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
            let first_probe_at = *self.first_answered_probe_at.get_or_insert(probe.started);
            // Require a reply to a second probe. Probes start at least a heartbeat apart, so half of one is a safe
            // threshold.
            let min_gap = HEARTBEAT / 2;
            return first_probe_at + min_gap <= probe.started;
        }

        self.first_answered_probe_at = None;
        false
    }

    /// Whether this host may complete a takeover without the API server. If the agents share the VIPs' link, its probe
    /// of that link suffices. Otherwise a majority must have been heard after the claim reached it. Older messages
    /// prove nothing, because this host may just have been cut off.
    fn is_acknowledged(&self, step: &Step<'_>) -> bool {
        let now = step.now.boot;
        let members = step.members;
        let links = &step.lease_state.links;

        // The claim was sent one `TAKEOVER_DELAY` before `self.start`, the earliest time to serve the VIPs. Allow the
        // first 2/5 of that delay for its delivery.
        let claim_delivered_at = self.start.saturating_sub(TAKEOVER_DELAY * 3 / 5);
        let agents_share_link = members.rule(now, links) == Rule::Link;
        // Without a shared link, `last_connected_at` is when a majority was last heard.
        agents_share_link || members.last_connected_at(now, links) >= Some(claim_delivered_at)
    }

    /// Whether this host's takeover has no competitor: it has sent its claim and listened for others, and every agent
    /// that was also taking over has withdrawn, died or run out of time. Schedules another step for when the last one
    /// runs out of time.
    fn poll_competitors_gone(step: &mut Step<'_>) -> bool {
        let lease_state = &*step.lease_state;
        let members = step.members;
        let has_listened =
            lease_state.is_claiming(ClaimKind::Taking) && lease_state.contest.is_complete();
        let has_other_agents = !members.is_empty();
        if !has_listened && has_other_agents {
            return false;
        }

        // A competitor that has fallen silent may have begun to answer for the VIPs, so wait for its term to end.
        let mut last_expiry = None;
        for (node, last_heard_at) in lease_state.contest.contenders() {
            // Failed probes are trusted only for a host that is known to be on the VIPs' link.
            let ignores_probes = members.is_down(node);
            let is_on_vip_link = members.is_heard_on(node, &lease_state.links);
            let is_dead = ignores_probes && is_on_vip_link;
            if !is_dead {
                // It may have extended its term for up to one heartbeat after its last message.
                let expiry = last_heard_at + HEARTBEAT + lease_state.lease_duration;
                last_expiry = last_expiry.max(Some(expiry));
            }
        }
        last_expiry.is_none_or(|expiry| step.reached_or_wake_at(expiry))
    }

    /// Stops answering for the VIPs, because another host answers too and cannot yield: it does not hear this one, or
    /// has lost its agent.
    ///
    /// If this host has written the Lease, it keeps its claim and resumes later. Otherwise the error tells the caller
    /// to release the claim.
    fn concede(&mut self, step: &mut Step<'_>) -> Result<(), ClaimKind> {
        self.stop_answering(step);
        self.unrenewed_since = None;
        self.contested_since = None;
        self.has_probed_link = false;
        let has_written_lease = self.confirmed_until.is_some();
        if has_written_lease { Ok(()) } else { Err(ClaimKind::Released) }
    }

    /// Stops the kernel from answering for the VIPs.
    fn stop_answering(&mut self, step: &mut Step<'_>) {
        // Drop any queued action that would extend the kernel's deadline.
        step.actions.retain(|action| !matches!(action, Action::Offer(_)));
        if self.kernel_deadline.take().is_some() {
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
        step.lease_state.contest.listening_period = TAKEOVER_DELAY;
        self.update_tenure(step);
    }

    /// Handles an acquisition or renewal of the Lease that the API server has accepted. Starts this host's tenure (its
    /// uninterrupted claim) if there is none, and records that the Lease object backs `term`.
    pub(super) fn on_write_confirmed(&mut self, step: &mut Step<'_>, term: Term) {
        let epoch = term.epoch as u32;
        let has_probed_link = self.attempt.has_passed_link_probe();
        let tenure = self.tenure.get_or_insert_with(|| {
            // Skip the wait for competing claims. Only agents without the API server can still compete, and they listen
            // for this host's claim.
            step.lease_state.contest.listening_period = Duration::ZERO;
            // The write has already replaced the previous holder's record.
            let replaced_record = None;
            Tenure { has_probed_link, ..Tenure::new(epoch, step.now.boot, replaced_record) }
        });

        // A tenure that began without a write sends only its own epoch. So a write with another epoch is left from
        // before it.
        let is_late_write_of_earlier_tenure =
            tenure.confirmed_until.is_none() && tenure.epoch != epoch;
        if !is_late_write_of_earlier_tenure {
            tenure.confirm(step, epoch, term.until);
        }
    }

    /// Handles the end of this host's term according to the Lease object. If the Lease still names this host, a manual
    /// edit has shortened it. An ownership that rests on the Lease (`is_confirmed`) then ends here.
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
            // This host took over while it heard no agent, gateway or API server (unwitnessed), so it may be the one
            // that is cut off.
            Permission::None
        } else if was_ever_written && self.candidate.holds_lease() {
            // Allow ordinary renewals.
            Permission::WhenFree(/* min_epoch */ None)
        } else {
            // The Lease does not show this host's claim, so allow overwriting any record with this epoch.
            Permission::Always(tenure.epoch)
        }
    }

    /// Advances this host's tenure (its uninterrupted claim to the Lease), if it has one, and then announces the
    /// resulting claim or ends the tenure. Sets a log message when the host yields or misses a renewal.
    pub(super) fn update_tenure(&mut self, step: &mut Step<'_>) {
        let Some(mut tenure) = self.tenure.take() else { return };
        let was_confirmed = tenure.is_confirmed();
        // An `Err` is no failure: it ends the tenure, and holds the kind of message that announces that.
        let outcome = self.advance_tenure(step, &mut tenure);
        let is_ending = outcome.is_err();

        // Choose the log message. Another agent's claim is named as the cause only if this host is still eligible.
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

    /// Ends this host's ownership of the Lease, and makes the kernel stop answering for the VIPs. The other agents get
    /// a message of this `kind`, but only in the state machine's next step, once the kernel has been updated.
    fn end_tenure(&mut self, step: &mut Step<'_>, kind: ClaimKind) {
        let Some(mut tenure) = self.tenure.take() else { return };
        let epoch = tenure.claimed_epoch();
        tenure.stop_answering(step);
        step.lease_state.end(step.now.boot, Claim { kind, epoch });

        self.attempt = Attempt::default();
        self.has_tenure_just_ended = true;
        // A host that stops only for being ineligible, as without a carrier, is preferred when it returns.
        self.stopped_while_ineligible = !self.candidate.is_eligible;
    }

    /// Decides whether this host's claim to the Lease survives, given its deadline, the Lease object and other agents'
    /// claims. If so, it starts or continues to answer for the VIPs. If not, the error is the kind of message to send
    /// to the other agents.
    fn advance_tenure(&self, step: &mut Step<'_>, tenure: &mut Tenure) -> Result<(), ClaimKind> {
        // Give up if this host is ineligible, or the kernel's deadline has passed. A future deadline sets a timer.
        if !self.candidate.is_eligible
            || tenure.kernel_deadline.is_some_and(|until| step.reached_or_wake_at(until))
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

        // After a takeover in isolation (`unwitnessed`), this host claims a weaker epoch and does not write the Lease.
        // That ends shortly after it hears an agent, the gateway or the API server again.
        let last_witness = self.last_witness(step);
        if let Some(unwitnessed) = &mut tenure.unwitnessed
            && unwitnessed.poll_end(step, last_witness)
        {
            tenure.unwitnessed = None;
        }

        let previous_owner_still_answers = tenure.orphan.poll(step, tenure.start);
        if previous_owner_still_answers {
            // The previous owner has no agent and cannot yield. So this host pauses until that owner's deadline has
            // passed.
            return tenure.concede(step);
        }

        if tenure.kernel_deadline.is_some() {
            self.keep_vips_if_renewal_overdue(step, tenure)
        } else {
            self.start_answering(step, tenure, rival.as_ref())
        }
    }

    /// Lets the kernel start to answer for the VIPs, once no other host can be answering. `Ok` means that the takeover
    /// goes on, whether it has started to answer or still waits. Each wait for a time also sets a timer.
    ///
    /// An error means that the takeover is given up, and holds the kind of message to send to the other agents.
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

        // Wait while another agent serves the VIPs; one that is only `Taking` over does not yet. The kernel of a silent
        // previous owner may answer too, unless a link probe has ruled that out.
        let rival_answers = rival.is_some_and(|rival| rival.claim.kind != ClaimKind::Taking);
        let other_may_answer =
            rival_answers || (!tenure.has_probed_link && self.may_silent_owner_answer(step));
        if other_may_answer || !step.reached_or_wake_at(tenure.start) {
            return Ok(());
        }

        // A takeover without a write of the Lease relies on a link probe and on messages, which are soon outdated.
        let has_written_lease = tenure.confirmed_until.is_some();
        let has_takeover_timed_out =
            !has_written_lease && step.reached_or_wake_at(tenure.start + TAKEOVER_TIMEOUT);
        if has_takeover_timed_out {
            return Err(ClaimKind::Released);
        }
        // Also wait for the agents that were taking over at the same time.
        if !Tenure::poll_competitors_gone(step) {
            return Ok(());
        }

        // `None` means that neither the API server nor a majority has confirmed the takeover yet.
        let Some(until) = self.begin_first_term(step, tenure) else { return Ok(()) };
        tenure.extend_kernel_deadline(step, until);
        step.wake_at(until);

        self.keep_vips_if_renewal_overdue(step, tenure)
    }

    /// Returns the first deadline until which this host may answer for the VIPs. Returns `None` until either the API
    /// server has confirmed a write of the Lease, or the other agents have acknowledged the takeover.
    fn begin_first_term(&self, step: &mut Step<'_>, tenure: &mut Tenure) -> Option<Duration> {
        let now = step.now.boot;
        match tenure.confirmed_until {
            Some(until) => Some(until),
            None if tenure.is_acknowledged(step) => {
                tenure.unrenewed_since = Some(now);
                Some(now + self.term_length())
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
    /// While the result is true, a timer is set for that kernel's deadline.
    fn may_silent_owner_answer(&self, step: &mut Step<'_>) -> bool {
        let Some(previous_owner) = &step.lease_state.rival else { return false };
        // Failed probes are trusted only for a host that has been heard on the VIPs' link before.
        let is_dead = step.members.is_down(&previous_owner.node)
            && step.members.is_heard_on(&previous_owner.node, &step.lease_state.links);
        let served_without_renewing = previous_owner.claim.kind == ClaimKind::Kept;
        if !served_without_renewing || is_dead {
            return false;
        }

        let expiry = previous_owner.expiry(self.candidate.timing.lease);
        let has_expired = step.reached_or_wake_at(expiry);
        !has_expired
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
    /// stronger, and then the greater node name. It also matters which of them already serves the VIPs.
    ///
    /// Returns `Err` if this host loses, with the kind of message that tells the other agents.
    fn resolve_conflict(
        &self,
        step: &mut Step<'_>,
        tenure: &mut Tenure,
        rival: &Rival,
    ) -> Result<(), ClaimKind> {
        let is_rival_stronger =
            wins((rival.claim.epoch, &rival.node), (tenure.claimed_epoch(), &self.candidate.name));
        let self_serves_vips = tenure.kernel_deadline.is_some();
        // A `Taking` claim announces a takeover whose host does not serve the VIPs yet.
        let rival_serves_vips = rival.claim.kind != ClaimKind::Taking;

        let has_written_lease = tenure.confirmed_until.is_some();
        let loses = match (self_serves_vips, rival_serves_vips) {
            // The holder is alive after all, or another successor was faster. To win, this host needs a successful
            // write of the Lease, and the stronger claim.
            (false, true) => !has_written_lease || is_rival_stronger,
            // An owner yields to a takeover only for a newer epoch.
            (true, false) => is_newer(rival.claim.epoch, tenure.claimed_epoch()),
            // Both are taking over, or both serve the VIPs.
            (false, false) | (true, true) => is_rival_stronger,
        };

        if loses {
            return Err(ClaimKind::Released);
        }

        if self_serves_vips && rival_serves_vips {
            // A weaker rival should yield. If it still sends claims `CONCEDE_AFTER` later, it cannot hear this host, so
            // this host stops instead.
            let contested_since = *tenure.contested_since.get_or_insert(step.now.boot);
            if contested_since + CONCEDE_AFTER <= rival.last_heard {
                tenure.concede(step)?;
            }
        }
        Ok(())
    }

    /// Keeps answering for the VIPs without the API server once a Lease renewal is overdue. Before that, only sets a
    /// timer.
    ///
    /// Returns `Err` if this host gives the VIPs up, with the kind of message that tells the other agents.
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
        let unrenewed_since = *tenure.unrenewed_since.get_or_insert(step.now.boot);

        // Yield to a node that replies to link probes for the VIPs but sends no messages, such as Go kube-vip. Do not
        // yield to a previous owner that has lost its agent (an orphan), because that one will stop at its deadline.
        if !tenure.orphan.is_suspected() && tenure.detect_other_responder(step, unrenewed_since) {
            return Err(ClaimKind::Displaced);
        }
        self.release_if_others_have_api(step, tenure)?;

        self.extend_kept_term(step, tenure, unrenewed_since);
        Ok(())
    }

    /// Returns when the next renewal counts as overdue. `confirmed_until` is the deadline that the last renewal has
    /// given.
    fn renewal_overdue_at(&self, confirmed_until: Duration) -> Duration {
        let term = self.term_length();
        let last_renewal_sent_at = confirmed_until.saturating_sub(term);
        let renewal_interval = self.candidate.timing.retry;
        let grace_period = (2 * renewal_interval).min(term / 2);
        last_renewal_sent_at + grace_period
    }

    /// Extends the kernel's deadline for a Lease that this host has kept without renewals since `unrenewed_since`, and
    /// schedules the next extension. The new term counts from the last evidence that this host is still connected.
    fn extend_kept_term(
        &self,
        step: &mut Step<'_>,
        tenure: &mut Tenure,
        unrenewed_since: Duration,
    ) {
        let now = step.now.boot;
        let term = self.term_length();
        // Extend as often as the Lease would be renewed, but at least five times per term.
        let extension_interval = self.candidate.timing.retry.min(term / 5);

        // Only evidence from after this host's announcement that it keeps the Lease counts. Before that, the other
        // agents expect it to stop. The rate limit can delay the announcement beyond `unrenewed_since`.
        if let Some(announced_at) = step.lease_state.unrenewed_announced_at
            && let Some(connected_at) = self.last_connected_at(step)
            && connected_at >= announced_at.max(unrenewed_since)
        {
            let new_deadline = connected_at + term;

            // Skip small gains, so that not every message causes a write to the kernel.
            let min_gain = extension_interval / 2;
            let is_worth_extending =
                tenure.kernel_deadline.is_none_or(|deadline| deadline <= new_deadline - min_gain);
            if is_worth_extending {
                tenure.extend_kernel_deadline(step, new_deadline);
            }
        }

        step.wake_at(now + extension_interval);
    }

    /// When this host last had evidence that it is connected. Clients may reach both sides of a cut, so where there is
    /// a gateway, their frames are not enough.
    fn last_connected_at(&self, step: &Step<'_>) -> Option<Duration> {
        let (members, links) = (step.members, &step.lease_state.links);
        let connected_at = members.last_connected_at(step.now.boot, links);
        if members.knows_gateway() && members.rule(step.now.boot, links) == Rule::Link {
            return connected_at.min(self.last_witness(step));
        }
        connected_at
    }

    /// Gives up the VIPs if other agents reach the API server while this host does not. It does so after one and a half
    /// terms, or at once if one of them is a better owner.
    ///
    /// Returns `Err(Released)` to give them up, and `Ok` to keep them.
    fn release_if_others_have_api(
        &self,
        step: &Step<'_>,
        tenure: &mut Tenure,
    ) -> Result<(), ClaimKind> {
        let now = step.now.boot;
        let term = self.term_length();

        // This host's view of the cluster is outdated while only other agents reach the API server.
        let is_outdated = !step.lease_state.has_api
            && step.members.any_other_has_api(now, /* except */ None);
        if !is_outdated {
            tenure.outdated_since = None;
            return Ok(());
        }

        // If no agent with the API server has taken the Lease after this long, its Service may have been deleted.
        let outdated_since = *tenure.outdated_since.get_or_insert(now);
        let may_service_be_deleted = outdated_since + term * 3 / 2 <= now;

        // Hand over early only if this host lets others go first anyway, as when its own API server is down.
        let has_better_owner = self.candidate.gives_others_head_start
            && step.lease_state.has_better_owner(now, step.members);
        if may_service_be_deleted || has_better_owner {
            return Err(ClaimKind::Released);
        }
        Ok(())
    }

    /// How long one renewal lets this host serve the VIPs: the lease duration less a safety margin. The duration is
    /// truncated first, because a Lease stores whole seconds.
    fn term_length(&self) -> Duration {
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
    if !holder.claim.kind.claims_ownership() {
        format!("taking over from {node}, which has released the Lease")
    } else if holder.is_down(step.members) {
        format!("taking over from {node}, whose host has stopped answering")
    } else {
        format!("taking over from {node}, whose agent is silent")
    }
}

/// The log message for an overdue renewal, which says whether this host may keep the VIPs without the API server.
fn describe_overdue_renewal(step: &Step<'_>) -> String {
    // The rule says what decides ownership without the API server. `Strict` allows none.
    match step.members.rule(step.now.boot, &step.lease_state.links) {
        Rule::Strict(reason) => {
            format!("renewal is overdue; ownership ends with the Lease: {reason}")
        }
        _ => "renewal is overdue; keeping the addresses without the API server".to_owned(),
    }
}
