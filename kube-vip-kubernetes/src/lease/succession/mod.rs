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
use super::group::{Group, LeaseState, Members, Rival, Rule};
use super::{Action, Answer, Candidate, Event, Now, Record, Standing};

/// This host's state in the election for one Lease, as a member of a [`Group`].
#[derive(Clone, Debug)]
pub struct Succession {
    candidate: Candidate,
    lease: LeaseId,
    tenure: Option<Tenure>,
    attempt: Attempt,
    /// Since when all requests have succeeded.
    api_up_since: Option<Duration>,
    /// When a request last succeeded.
    api_answered_at: Option<Duration>,
    /// When the Lease was first read.
    first_read_at: Option<Duration>,
    claimed_holder: ClaimedHolder,
    /// A tenure has ended in the last step, whose actions close the fence.
    has_tenure_just_ended: bool,
    /// The last tenure ended because this host was ineligible, as without a carrier.
    stopped_while_ineligible: bool,
    /// The other agents take over without a release in the record, which cannot be written.
    may_leave_unreleased: bool,
    /// A decision that the record does not explain, for the log.
    decision_to_log: Option<String>,
    next_step_at: Duration,
}

/// Who holds the Lease according to the other agents' claims.
#[derive(Clone, Debug)]
enum ClaimedHolder {
    /// There is no claim, or the record is more recent.
    Unknown,
    /// The last holder has given the Lease up.
    Nobody,
    Node(String),
}

/// The inputs and outputs of one step.
struct Step<'a> {
    now: Now,
    lease_state: &'a mut LeaseState,
    members: &'a Members,
    actions: Vec<Action>,
    next_step_at: Duration,
}

impl Step<'_> {
    /// Returns whether `time` has been reached. While it lies in the future, this also sets a timer that runs the state
    /// machine again at `time`.
    fn reached_or_wake_at(&mut self, time: Duration) -> bool {
        self.wake_at(time);
        time <= self.now.boot
    }

    /// Schedules another step for `time`, unless that has passed.
    fn wake_at(&mut self, time: Duration) {
        if self.now.boot < time {
            self.next_step_at = self.next_step_at.min(time);
        }
    }

    /// The strongest claim of another agent to this Lease, if that agent is still heard. Schedules
    /// another step for when the claim lapses.
    fn live_rival(&mut self) -> Option<Rival> {
        let rival = self.lease_state.rival.clone()?;
        if !rival.is_live(self.now.boot, self.members) {
            return None;
        }
        self.wake_at(rival.last_heard + CLAIM_LIFETIME);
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
            api_up_since: None,
            api_answered_at: None,
            first_read_at: None,
            claimed_holder: ClaimedHolder::Unknown,
            has_tenure_just_ended: false,
            stopped_while_ineligible: false,
            may_leave_unreleased: false,
            decision_to_log: None,
            next_step_at: Duration::MAX,
        }
    }

    /// The inner state machine, which reads and writes the Lease object as this host's candidate in the election.
    pub fn candidate(&self) -> &Candidate {
        &self.candidate
    }

    /// Returns the deadline for the next [`Event::Wake`], as time since boot.
    pub fn wake(&self) -> Duration {
        self.next_step_at.min(self.candidate.wake())
    }

    /// Whether this host has finished leaving the election.
    pub fn is_out(&self) -> bool {
        let has_nothing_to_write = self.candidate.is_out() || self.may_leave_unreleased;
        let must_tell_other_agents = self.has_tenure_just_ended;
        has_nothing_to_write && !must_tell_other_agents
    }

    pub(super) fn take_decision(&mut self) -> Option<String> {
        self.decision_to_log.take()
    }

    /// This host's role at `now`: whether it owns the Lease, and otherwise who does.
    pub fn standing(&self, now: Duration) -> Standing {
        // This host is the owner while its kernel answers for the VIPs, which it does until the end of the term.
        if let Some(term) = self.tenure.as_ref().and_then(Tenure::term)
            && now < term.until
        {
            return Standing::Owner { epoch: term.epoch };
        }

        let holder = match &self.claimed_holder {
            ClaimedHolder::Node(node) => Some(node.clone()),
            ClaimedHolder::Nobody => None,
            // No other agent has claimed the Lease, or the Lease object is more recent than the claim.
            ClaimedHolder::Unknown => self.recorded_holder(),
        };
        Standing::Follower { holder }
    }

    /// The holder named in the Lease object, if any. An ineligible host has stopped serving the VIPs, so it does not
    /// report itself.
    fn recorded_holder(&self) -> Option<String> {
        let holder = &self.record()?.holder;
        let is_current =
            !holder.is_empty() && (self.candidate.is_eligible || *holder != self.candidate.name);
        is_current.then(|| holder.clone())
    }

    /// Whether this host's current ownership rests on a successful write of the Lease, and not only on the agents'
    /// messages.
    pub fn is_confirmed(&self) -> bool {
        self.tenure.as_ref().is_some_and(Tenure::is_confirmed)
    }

    /// Advances the election for this Lease with an event, and returns the actions to execute before the next step.
    /// Call it with [`Event::Wake`] for the Leases of [`Group::take_changed`].
    pub fn step(&mut self, now: Now, event: Event, group: &mut Group) -> Vec<Action> {
        group.with_lease_state(self.lease, |lease_state, members| {
            lease_state.lease_duration = self.candidate.timing.lease;
            let mut step = Step {
                now,
                lease_state,
                members,
                actions: Vec::new(),
                next_step_at: Duration::MAX,
            };
            self.run_step(&mut step, event);
            step.actions
        })
    }

    /// Applies `event` to the known Lease object, updates this host's tenure (its uninterrupted claim to the Lease) or
    /// its progress towards a takeover, and sends the API request that is due.
    fn run_step(&mut self, step: &mut Step<'_>, event: Event) {
        // If the previous step has ended a tenure, its actions have stopped the kernel from answering for the VIPs by
        // now. So the other agents may be told.
        if std::mem::take(&mut self.has_tenure_just_ended) {
            step.lease_state.announce_end();
        }

        self.update_candidate(step, event);
        let write_permission = self.step_as_owner_or_follower(step);
        self.candidate.set_permission(step.now, write_permission);
        self.candidate.send_due_request(step.now, &mut step.actions);

        // Store these for the getters `standing` and `is_out`, which cannot see the other agents' claims.
        self.claimed_holder = self.holder_by_claims(step);
        self.may_leave_unreleased = self.can_leave_without_release(step);
        // The calls above set this flag again if they have ended the tenure. The next step announces that, and so is
        // due at once.
        self.next_step_at =
            if self.has_tenure_just_ended { step.now.boot } else { step.next_step_at };
    }

    /// Advances this host's tenure (its uninterrupted claim to the Lease) if it has one, and otherwise its progress
    /// towards a takeover. Returns which writes to the Lease that permits.
    fn step_as_owner_or_follower(&mut self, step: &mut Step<'_>) -> Permission {
        self.update_tenure(step);
        if let Some(tenure) = &self.tenure {
            return self.write_permission(tenure);
        }

        let follower_permission = self.step_as_follower(step);
        match &self.tenure {
            // The follower has just begun a takeover.
            Some(tenure) => self.write_permission(tenure),
            None => follower_permission,
        }
    }

    /// Whether this host is leaving the election while the API server is unreachable, and the other agents can take
    /// over without a release in the Lease object.
    fn can_leave_without_release(&self, step: &Step<'_>) -> bool {
        let is_leaving = !self.candidate.is_eligible;
        let is_api_down = step.lease_state.api_failing_since.is_some();

        // Every rule but `Strict` lets agents take over without the API server.
        is_leaving
            && is_api_down
            && !matches!(step.members.rule(step.now.boot, &step.lease_state.links), Rule::Strict(_))
    }

    /// Passes an event to the state machine that reads and writes the Lease object (the candidate), and applies the
    /// outcome: whether the API server answers, who holds the Lease, and whether a write of this host was confirmed.
    fn update_candidate(&mut self, step: &mut Step<'_>, event: Event) {
        let is_watch_event = matches!(event, Event::Heard(_));
        self.note_api_state(step, &event);

        let previous_record = self.record().cloned();
        let mut candidate_actions = Vec::new();
        self.candidate.apply_event(step.now, event, &mut candidate_actions);

        // A watch event during an outage suggests that the API server is back.
        if is_watch_event && !step.lease_state.has_api {
            self.candidate.retry_soon(step.now);
        }
        if self.candidate.observed.is_some() {
            // The Lease has been read at least once.
            self.first_read_at.get_or_insert(step.now.boot);
        }

        // A host that has become ineligible counts as eligible until its claim (the tenure) has ended.
        step.lease_state.is_eligible = self.candidate.is_eligible || self.tenure.is_some();
        self.note_release(step, previous_record.as_ref());
        step.lease_state.has_foreign_holder = self.is_held_outside_group(step.members);

        // The candidate starts (`Offer`) and ends (`Withdraw`) ownership by the Lease object alone. Here the other
        // agents count too, so these two actions are handled and not passed on.
        for action in candidate_actions {
            match action {
                // The API server has accepted an acquisition or renewal.
                Action::Offer(term) => self.on_write_confirmed(step, term),
                Action::Withdraw => self.on_term_withdrawn(step),
                // An API request.
                Action::Ask(_) => step.actions.push(action),
            }
        }
    }

    /// Whether the Lease object names a holder that is not among the agents that exchange messages, such as Go
    /// kube-vip.
    fn is_held_outside_group(&self, members: &Members) -> bool {
        let Some(Record { holder, .. }) = self.record() else { return false };
        !holder.is_empty() && *holder != self.candidate.name && !members.contains(holder)
    }

    /// Marks the strongest claim of another agent (the rival) as released if the Lease object has just changed from
    /// `previous_record` to a release. That agent also announces its release in a message, but the message may be lost.
    fn note_release(&self, step: &mut Step<'_>, previous_record: Option<&Record>) {
        let Some(record) = self.record() else { return };
        let is_new_release = previous_record != Some(record) && record.is_released_by_holder();
        if !is_new_release {
            return;
        }

        let released_epoch = record.transitions;

        // The release does not end a claim with a newer epoch. Nor does it end a `Kept` claim: that agent serves the
        // VIPs without writing the Lease, so the release may be an earlier holder's.
        if let Some(rival) = &mut step.lease_state.rival
            && rival.claim.kind != ClaimKind::Kept
            && !is_newer(rival.claim.epoch, released_epoch)
        {
            rival.claim.kind = ClaimKind::Released;
        }
    }

    /// Tracks since when the API server has been answering or failing, judging by responses and
    /// watch events.
    fn note_api_state(&mut self, step: &mut Step<'_>, event: &Event) {
        let now = step.now.boot;
        match event {
            // A request has failed or timed out.
            Event::Answered(Answer::Lost) => {
                self.api_up_since = None;
                step.lease_state.api_failing_since.get_or_insert(now);
            }
            // A watch event (`Heard`) does not end an outage, because a watch may work while requests time out.
            Event::Heard(_) if step.lease_state.api_failing_since.is_some() => {}
            // Any other response, or a watch event outside an outage, shows that the API server is up.
            Event::Answered(_) | Event::Heard(_) => {
                self.api_up_since.get_or_insert(now);
                self.api_answered_at = Some(now);
                step.lease_state.api_failing_since = None;
            }
            // Timers, and changes of this host's eligibility (`Fit`) or head start (`Waits`), say nothing about the API
            // server.
            Event::Wake | Event::Fit(_) | Event::Waits(_) => {}
        }

        step.lease_state.has_api = self.api_up_since.is_some();
    }

    /// The last record that was read; the Lease may have been deleted since.
    fn record(&self) -> Option<&Record> {
        self.candidate.observed.as_ref().map(|observed| &observed.record)
    }

    /// Whether the Lease object supersedes a claim to `epoch` that was heard at `last_heard`:
    /// its holder has a newer epoch, or has renewed the same epoch after the claim lapsed.
    fn is_superseded_by_record(&self, epoch: u32, last_heard: Duration) -> bool {
        let Some(Observed { record, since: record_seen_at, .. }) = &self.candidate.observed else {
            return false;
        };
        if record.holder.is_empty() {
            return false;
        }

        let recorded_epoch = record.transitions;
        let has_renewed_since =
            recorded_epoch == epoch && last_heard + CLAIM_LIFETIME < *record_seen_at;
        is_newer(recorded_epoch, epoch) || has_renewed_since
    }

    /// The strongest claim of another agent to this Lease, unless the Lease object supersedes it.
    fn current_rival(&self, step: &Step<'_>) -> Option<Rival> {
        let rival = step.lease_state.rival.as_ref()?;

        // This host may have written the Lease with the same epoch with which the other agent took over without the API
        // server. The Lease object then proves nothing, so that agent's claim counts until it expires.
        let serves_without_api = rival.claim.kind == ClaimKind::Kept;
        let have_same_epoch = self.candidate.holds_lease()
            && self.record().is_some_and(|record| record.transitions == rival.claim.epoch);
        let may_still_answer = serves_without_api
            && have_same_epoch
            && step.now.boot < rival.expiry(self.candidate.timing.lease);
        let is_current =
            may_still_answer || !self.is_superseded_by_record(rival.claim.epoch, rival.last_heard);
        is_current.then(|| rival.clone())
    }

    /// Who holds the Lease according to the strongest claim of another agent.
    fn holder_by_claims(&self, step: &Step<'_>) -> ClaimedHolder {
        let Some(Rival { node, claim, .. }) = self.current_rival(step) else {
            return ClaimedHolder::Unknown;
        };
        if claim.kind.claims_ownership() {
            return ClaimedHolder::Node(node);
        }

        // The agent has given the Lease up. That is the latest news if this host cannot read the Lease object, or if
        // the object still names that agent.
        let is_release_current =
            !step.lease_state.has_api || self.record().is_some_and(|record| record.holder == node);
        if is_release_current { ClaimedHolder::Nobody } else { ClaimedHolder::Unknown }
    }

    /// When another agent, the gateway or the API server was last heard.
    fn last_witness(&self, step: &Step<'_>) -> Option<Duration> {
        step.members.witness_heard().max(self.api_answered_at)
    }

    fn newest_epoch(&self, step: &Step<'_>) -> Option<u32> {
        newest([step.lease_state.highest_epoch, self.record().map(|record| record.transitions)])
    }
}
