//! Ownership of one Lease that outlasts the API server. No I/O.
//!
//! The [`Candidate`] keeps the record. This state machine decides when this host answers, from the record and from
//! the [`Group`]'s evidence: `vacancy` while it follows, and `tenure` once it has claimed the Lease.
//!
//! See `docs/design.md#without-the-api-server` for the rules and their limits.

mod orphan;
mod tenure;
mod unwitnessed;
mod vacancy;

use std::time::Duration;

use self::tenure::Tenure;
use self::vacancy::Attempt;
use super::candidate::{Observed, Permission};
use super::claim::{CLAIM_LIFETIME, ClaimKind, LeaseId, is_newer, newest};
use super::group::{Group, Members, Rival, Rule, Seat};
use super::{Action, Answer, Candidate, Event, Now, Record, Standing};

/// This host's state in the election for one Lease, as a member of a [`Group`].
#[derive(Clone, Debug)]
pub struct Succession {
    candidate: Candidate,
    lease: LeaseId,
    tenure: Option<Tenure>,
    attempt: Attempt,
    /// Since when all requests have succeeded.
    api_since: Option<Duration>,
    /// When a request last succeeded.
    api_answered: Option<Duration>,
    /// When the Lease was first read.
    first_read: Option<Duration>,
    /// The holder according to other agents' claims; `None` if the record is more recent.
    claimant: Option<Option<String>>,
    /// A tenure has ended in the last step, whose actions close the fence.
    has_ended: bool,
    /// The last tenure ended because this host was ineligible, as without a carrier.
    was_interrupted: bool,
    /// The other agents take over without a release in the record, which cannot be written.
    skips_release: bool,
    /// A decision that the record does not explain, for the log.
    decision: Option<String>,
    wake: Duration,
}

/// The inputs and outputs of one step.
struct Step<'a> {
    now: Now,
    seat: &'a mut Seat,
    members: &'a Members,
    actions: Vec<Action>,
    wake: Duration,
}

impl Step<'_> {
    /// Whether `time` has come. If not, another step follows then.
    fn reached_or_wake_at(&mut self, time: Duration) -> bool {
        self.wake_at(time);
        time <= self.now.boot
    }

    /// Schedules another step for `time`, unless that has passed.
    fn wake_at(&mut self, time: Duration) {
        if self.now.boot < time {
            self.wake = self.wake.min(time);
        }
    }

    /// The strongest claim of another agent to this Lease, if that agent is still heard. Schedules
    /// another step for when the claim lapses.
    fn live_rival(&mut self) -> Option<Rival> {
        let rival = self.seat.rival.clone()?;
        if !rival.is_live(self.now.boot, self.members) {
            return None;
        }
        self.wake_at(rival.heard + CLAIM_LIFETIME);
        Some(rival)
    }
}

impl Succession {
    pub fn new(candidate: Candidate, lease: LeaseId) -> Self {
        Self {
            candidate,
            lease,
            tenure: None,
            attempt: Attempt::default(),
            api_since: None,
            api_answered: None,
            first_read: None,
            claimant: None,
            has_ended: false,
            was_interrupted: false,
            skips_release: false,
            decision: None,
            wake: Duration::MAX,
        }
    }

    /// The state machine of the record.
    pub fn candidate(&self) -> &Candidate {
        &self.candidate
    }

    /// When [`Event::Wake`] is due, since the host's boot.
    pub fn wake(&self) -> Duration {
        self.wake.min(self.candidate.wake())
    }

    /// Whether this host has released the Lease, and has nothing more to write or announce.
    pub fn is_out(&self) -> bool {
        (self.candidate.is_out() || self.skips_release) && !self.has_ended
    }

    pub(super) fn take_decision(&mut self) -> Option<String> {
        self.decision.take()
    }

    /// Whether this host owns the Lease at `now`, and otherwise who does. Other agents' messages
    /// take precedence over the Lease object when they are more recent.
    pub fn standing(&self, now: Duration) -> Standing {
        if let Some(term) = self.tenure.as_ref().and_then(Tenure::term)
            && now < term.until
        {
            return Standing::Owner { epoch: term.epoch };
        }

        let holder = match &self.claimant {
            Some(claimant) => claimant.clone(),
            None => self.recorded_holder(),
        };
        Standing::Follower { holder }
    }

    /// The holder named in the Lease object. `None` if there is none, or it is this host while that
    /// is ineligible.
    fn recorded_holder(&self) -> Option<String> {
        let holder = &self.record()?.holder;
        let is_current =
            !holder.is_empty() && (self.candidate.is_eligible || *holder != self.candidate.name);
        is_current.then(|| holder.clone())
    }

    /// Whether the record backs the term that was offered last.
    pub fn is_confirmed(&self) -> bool {
        self.tenure.as_ref().is_some_and(Tenure::is_confirmed)
    }

    /// Advances the election for this Lease with an event, and returns the actions to execute
    /// before the next step. Call it with [`Event::Wake`] for the Leases of
    /// [`Group::take_changed`].
    ///
    /// A step applies the event to the known Lease object, updates this host's tenure (its
    /// uninterrupted claim to the Lease) or its progress towards a takeover, and sends the API
    /// request that is due.
    pub fn step(&mut self, now: Now, event: Event, group: &mut Group) -> Vec<Action> {
        group.with_seat(self.lease, |seat, members| {
            seat.duration = self.candidate.timing.lease;
            let mut step = Step { now, seat, members, actions: Vec::new(), wake: Duration::MAX };
            // The previous step's actions have stopped the kernel from answering, so the other agents
            // may now be told that the tenure has ended.
            if std::mem::take(&mut self.has_ended) {
                step.seat.announce_end();
            }

            self.follow_record(&mut step, event);
            self.update_tenure(&mut step);

            let mut permission = Permission::None;
            if self.tenure.is_none() {
                permission = self.step_as_follower(&mut step);
            }
            // The follower may just have begun a tenure.
            if let Some(tenure) = &self.tenure {
                permission = self.write_permission(tenure);
            }
            self.candidate.permit(now, permission);
            self.candidate.send(now, &mut step.actions);

            self.claimant = self.claimant(&step);
            // Without the API server, a leaving host relies on the group to hand the Lease over.
            self.skips_release = !self.candidate.is_eligible
                && step.seat.api_failed.is_some()
                && !matches!(members.rule(now.boot, &step.seat.links), Rule::Strict(_));
            self.wake = if self.has_ended { now.boot } else { step.wake };
            step.actions
        })
    }

    /// Passes an event to the state machine that reads and writes the Lease object (the candidate),
    /// and applies the outcome: whether the API server answers, who holds the Lease, and whether a
    /// write of this host was confirmed.
    fn follow_record(&mut self, step: &mut Step<'_>, event: Event) {
        let is_watch_event = matches!(event, Event::Heard(_));
        self.note_api_state(step, &event);

        let previous_record = self.record().cloned();
        let mut actions = Vec::new();
        self.candidate.apply(step.now, event, &mut actions);
        step.seat.is_eligible = self.candidate.is_eligible || self.tenure.is_some();
        // A watch event suggests that the API server is back.
        if is_watch_event && !step.seat.has_api {
            self.candidate.retry_soon(step.now);
        }
        if self.candidate.observed.is_some() {
            self.first_read.get_or_insert(step.now.boot);
        }

        self.note_release(step, previous_record.as_ref());
        // A foreign holder, such as Go kube-vip, is not among the agents that exchange messages.
        step.seat.is_foreign = self.record().is_some_and(|Record { holder, .. }| {
            !holder.is_empty() && *holder != self.candidate.name && !step.members.contains(holder)
        });

        for action in actions {
            match action {
                Action::Offer(term) => self.on_write_confirmed(step, term),
                Action::Withdraw => self.on_term_withdrawn(step),
                Action::Ask(_) => step.actions.push(action),
            }
        }
    }

    /// Marks the other agent's claim as released if the Lease object newly shows a release, in case
    /// that agent's own message was lost.
    fn note_release(&self, step: &mut Step<'_>, previous_record: Option<&Record>) {
        let Some(record) = self.record() else { return };
        let is_new_release = previous_record != Some(record) && record.is_released_by_holder();
        if !is_new_release {
            return;
        }

        // An agent with a `Kept` claim cannot write the Lease, which may therefore have used the same
        // epoch for another holder. So the release need not be that agent's.
        if let Some(rival) = &mut step.seat.rival
            && rival.claim.kind != ClaimKind::Kept
            && !is_newer(rival.claim.epoch, record.transitions)
        {
            rival.claim.kind = ClaimKind::Released;
        }
    }

    /// Tracks since when the API server has been answering or failing, judging by responses and
    /// watch events.
    fn note_api_state(&mut self, step: &mut Step<'_>, event: &Event) {
        let now = step.now.boot;
        match event {
            Event::Answered(Answer::Lost) => {
                self.api_since = None;
                step.seat.api_failed.get_or_insert(now);
            }
            // A watch may work while requests time out.
            Event::Heard(_) if step.seat.api_failed.is_some() => {}
            Event::Answered(_) | Event::Heard(_) => {
                self.api_since.get_or_insert(now);
                self.api_answered = Some(now);
                step.seat.api_failed = None;
            }
            Event::Wake | Event::Fit(_) | Event::Waits(_) => {}
        }

        step.seat.has_api = self.api_since.is_some();
    }

    /// The last record that was read; the Lease may have been deleted since.
    fn record(&self) -> Option<&Record> {
        self.candidate.observed.as_ref().map(|observed| &observed.record)
    }

    /// Whether the Lease object supersedes a claim to `epoch` that was last `heard` at that time:
    /// its holder has a newer epoch, or has renewed the same epoch after the claim lapsed.
    fn is_outdated(&self, epoch: u32, heard: Duration) -> bool {
        let Some(Observed { record, since, .. }) = &self.candidate.observed else { return false };
        if record.holder.is_empty() {
            return false;
        }

        let has_renewed_since = record.transitions == epoch && heard + CLAIM_LIFETIME < *since;
        is_newer(record.transitions, epoch) || has_renewed_since
    }

    /// The strongest claim of another agent to this Lease, unless the Lease object supersedes it.
    fn rival(&self, step: &Step<'_>) -> Option<Rival> {
        let rival = step.seat.rival.as_ref()?;

        // This host may have written an epoch to the Lease, and then lost it to an agent that took
        // the same epoch without the API server. That claim counts until its term has expired.
        let may_answer = rival.claim.kind == ClaimKind::Kept
            && self.candidate.holds()
            && self.record().is_some_and(|record| record.transitions == rival.claim.epoch)
            && step.now.boot < rival.expiry(self.candidate.timing.lease);
        let is_current = may_answer || !self.is_outdated(rival.claim.epoch, rival.heard);
        is_current.then(|| rival.clone())
    }

    /// The holder according to other agents' messages: `Some(Some(node))` if `node` claims the
    /// Lease, `Some(None)` if it has released it, and `None` if the Lease object is the better
    /// source.
    fn claimant(&self, step: &Step<'_>) -> Option<Option<String>> {
        let Rival { node, claim, .. } = self.rival(step)?;
        if claim.kind.is_active() {
            return Some(Some(node));
        }

        let is_release_current =
            !step.seat.has_api || self.record().is_some_and(|record| record.holder == node);
        if is_release_current { Some(None) } else { None }
    }

    /// When another agent, the gateway or the API server was last heard.
    fn last_witness(&self, step: &Step<'_>) -> Option<Duration> {
        step.members.witness_heard().max(self.api_answered)
    }

    fn newest_epoch(&self, step: &Step<'_>) -> Option<u32> {
        newest([step.seat.highest_epoch, self.record().map(|record| record.transitions)])
    }
}
