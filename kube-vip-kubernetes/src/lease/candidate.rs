//! The state machine of a candidate for one Lease.
//!
//! It does no I/O: time and events go in, and actions come out. At most one request is in flight.

use std::time::Duration;

use super::claim::is_newer;
use super::record::next_renew_time;
use super::{Record, Timing};

/// A reading of this host's clocks, taken before the step that it is passed to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Now {
    /// Time since boot, used for all deadlines.
    pub boot: Duration,
    /// Microseconds since the Unix epoch, used only for the Lease's timestamps.
    pub wall: i64,
}

/// An input to the state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The [`Candidate::wake`] timer fired. Spurious wakeups are harmless.
    Wake,
    /// A watch event, which may be stale.
    Heard(ObservedLease),
    /// The request in flight completed.
    Answered(Answer),
    /// Whether this host is eligible. An ineligible host releases the Lease.
    Fit(bool),
    /// Whether this host gives others a head start on a free Lease.
    Waits(bool),
}

/// An observed version of the Lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObservedLease {
    /// The `resourceVersion` and election record; `None` if the Lease does not exist.
    pub lease: Option<(String, Record)>,
}

/// The result of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The result of a read.
    Is(ObservedLease),
    /// The write succeeded, with this new `resourceVersion`.
    Written(String),
    /// The write failed because the Lease had changed.
    Conflict,
    /// A timeout or error. A write may have taken effect, or may still do so.
    Lost,
}

/// A request to the API server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// A linearizable read of the Lease.
    Look,
    /// Creates or updates the Lease.
    Write {
        /// The expected `resourceVersion`; `None` creates the Lease.
        over: Option<String>,
        record: Record,
    },
}

/// A period of ownership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Term {
    /// The Lease's `leaseTransitions`, which identifies the term.
    pub epoch: u64,
    /// The deadline, as time since boot.
    pub until: Duration,
}

/// An output of the state machine. Responses return as [`Event::Answered`].
pub type Action = crate::Action<Request>;

/// A host's role in an election.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Standing {
    Owner {
        /// Identifies the leadership term.
        epoch: u64,
    },
    Follower {
        /// The recorded holder, which may be this host after its term has expired.
        holder: Option<String>,
    },
}

/// This host's state in the election for one Lease.
#[derive(Clone, Debug)]
pub struct Candidate {
    pub(super) name: String,
    pub(super) timing: Timing,
    /// Whether the eBPF programs enforce the end of a term.
    fenced: bool,
    pub(super) is_eligible: bool,
    pub(super) gives_others_head_start: bool,
    /// No other host would take a free Lease sooner.
    skips_head_start: bool,
    /// This host is the first of a group's successors, so it needs no jitter.
    pub(super) is_first_successor: bool,
    permission: Permission,
    pub(super) observed: Option<Observed>,
    /// Unconfirmed writes based on the observed version, which may have taken effect or may still do so.
    unconfirmed_writes: Vec<UnconfirmedWrite>,
    in_flight: Option<Pending>,
    /// A watch event that contradicts the known state, to be verified by a read.
    unverified_watch_event: Option<ObservedLease>,
    term: Option<Term>,
    /// When the next request is due.
    next_request_at: Duration,
    /// The `renewTime` of the record that was written last, in Unix microseconds.
    last_renew_micros: i64,
    rng_state: u64,
}

/// Which records an eligible candidate may write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Permission {
    None,
    /// Renewals, and the acquisition of a free Lease, with at least this epoch.
    WhenFree(Option<u32>),
    /// This epoch, over any record.
    Always(u32),
}

/// The last known state of the Lease.
#[derive(Clone, Debug)]
pub(super) struct Observed {
    /// `None` if the Lease was deleted. Its last record still applies until it expires.
    pub(super) version: Option<String>,
    pub(super) record: Record,
    /// When this record was first observed.
    pub(super) since: Duration,
    /// When another candidate may acquire the Lease.
    free_at: Duration,
    /// This process, or its predecessor on this host, wrote the record.
    is_ours: bool,
}

#[derive(Clone, Debug)]
struct UnconfirmedWrite {
    record: Record,
    sent: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pending {
    /// A read. If it follows a conflict and finds the Lease unchanged, the next write must back off.
    Read {
        after_conflict: bool,
    },
    Write,
}

/// More unconfirmed writes than fit in the longest lease. Older ones are treated as another host's.
const MAX_UNCONFIRMED: usize = 64;

/// How long a waiting host leaves a free Lease to others, which normally take it within milliseconds.
const HEAD_START: Duration = Duration::from_secs(1);

impl Candidate {
    /// Creates a candidate that has not read the Lease yet. `name` is its `holderIdentity` and must
    /// be unique. `fenced` says whether the kernel stops answering for the VIPs when a term ends.
    /// `seed` seeds the jitter.
    pub fn new(name: String, timing: Timing, fenced: bool, seed: u64) -> Self {
        Self {
            name,
            timing,
            fenced,
            is_eligible: true,
            gives_others_head_start: false,
            // These two are set later from the other agents' messages, and shorten the wait for a free Lease.
            skips_head_start: false,
            is_first_successor: false,
            // It may acquire a free Lease, and needs no minimum epoch for that.
            permission: Permission::WhenFree(None),
            observed: None,
            unconfirmed_writes: Vec::new(),
            in_flight: None,
            unverified_watch_event: None,
            term: None,
            next_request_at: Duration::ZERO,
            last_renew_micros: 0,
            rng_state: seed,
        }
    }

    /// Defers the first read of the Lease to `first_read_at`. Use this if a watch is about to tell the candidate its
    /// state.
    #[must_use]
    pub fn told_by(self, first_read_at: Duration) -> Self {
        Self { next_request_at: first_read_at, ..self }
    }

    /// Returns the deadline for the next [`Event::Wake`], as time since boot: when the next request is due, or this
    /// host's ownership ends.
    pub fn wake(&self) -> Duration {
        let ownership_ends_at = self.term.map_or(Duration::MAX, |term| term.until);
        if self.in_flight.is_some() {
            ownership_ends_at
        } else {
            self.next_request_at.min(ownership_ends_at)
        }
    }

    /// This host's role at `now`.
    pub fn standing(&self, now: Duration) -> Standing {
        if let Some(term) = self.term.filter(|term| now < term.until) {
            return Standing::Owner { epoch: term.epoch };
        }
        let observed = self.observed.as_ref().filter(|observed| !observed.record.holder.is_empty());
        Standing::Follower { holder: observed.map(|observed| observed.record.holder.clone()) }
    }

    /// Whether another host, or a second agent on this one, uses the same `holderIdentity`.
    pub fn has_namesake(&self) -> bool {
        // `is_ours` misses a write of this process that took effect long after its request had timed out. So a foreign
        // record must also be newer than this process's last write.
        self.observed.as_ref().is_some_and(|observed| {
            let is_foreign = !observed.is_ours && observed.record.renewed > self.last_renew_micros;
            is_foreign && observed.record.holder == self.name
        })
    }

    /// Whether this host has finished leaving the election: it is ineligible, does not hold the Lease, and has no
    /// request or unconfirmed write outstanding.
    pub fn is_out(&self) -> bool {
        !self.is_eligible
            && !self.holds_lease()
            && self.in_flight.is_none()
            && self.unconfirmed_writes.is_empty()
    }

    /// Handles an event, and returns the actions to execute.
    pub fn step(&mut self, now: Now, event: Event) -> Vec<Action> {
        let mut actions = Vec::new();
        self.apply_event(now, event, &mut actions);
        self.send_due_request(now, &mut actions);
        actions
    }

    /// Updates the election state for an event: a timer, a watch event, an API response, or a change of this host's
    /// eligibility or head start. Adds the resulting actions to `actions`. The caller then uses
    /// [`Self::send_due_request`] to start the next scheduled request.
    pub(super) fn apply_event(&mut self, now: Now, event: Event, actions: &mut Vec<Action>) {
        match event {
            Event::Wake => {}
            Event::Heard(watch_event) => self.on_watch_event(now, watch_event, actions),
            Event::Answered(api_response) => self.on_response(now, api_response, actions),
            Event::Fit(is_eligible) => self.set_eligible(now, is_eligible, actions),
            // A host that would be a poor owner waits, so that other hosts can acquire a free Lease first.
            Event::Waits(gives_others_head_start) => {
                self.set_head_start(now, gives_others_head_start);
            }
        }

        if self.term.is_some_and(|term| term.until <= now.boot) {
            // This host's ownership has expired. That needs no action, since the kernel enforces the deadline.
            self.term = None;
        }
    }

    /// Sets whether this host may own the Lease. A change makes the next request due at once, and an ineligible host
    /// stops answering for the VIPs.
    fn set_eligible(&mut self, now: Now, is_eligible: bool, actions: &mut Vec<Action>) {
        if self.is_eligible != is_eligible {
            self.is_eligible = is_eligible;
            self.next_request_at = now.boot;
        }
        if !is_eligible {
            self.end_term(actions);
        }
    }

    /// Sets whether this host leaves a free Lease to others at first, and reschedules its attempt to acquire it.
    fn set_head_start(&mut self, now: Now, gives_others_head_start: bool) {
        let has_changed = self.gives_others_head_start != gives_others_head_start;
        self.gives_others_head_start = gives_others_head_start;
        if has_changed && !self.holds_lease() && self.observed.is_some() {
            self.schedule_next_request(now);
        }
    }

    /// Adds the next API request to `actions`, if one is due and none is in flight. Before a write
    /// that releases the Lease, the kernel is told to stop answering for the VIPs.
    pub(super) fn send_due_request(&mut self, now: Now, actions: &mut Vec<Action>) {
        if self.in_flight.is_some() {
            return;
        }
        let Some(request) = self.start_request(now) else { return };

        // Withdraw even without a term: a killed agent may have left one in the kernel.
        let releases =
            matches!(&request, Request::Write { record, .. } if record.holder.is_empty());
        if releases && !actions.contains(&Action::Withdraw) {
            actions.push(Action::Withdraw);
        }
        actions.push(Action::Ask(request));
    }

    /// Sets which writes to the Lease are allowed, and reschedules the next request if that may
    /// allow a new one.
    pub(super) fn set_permission(&mut self, now: Now, permission: Permission) {
        let has_changed = self.permission != permission;
        self.permission = permission;
        if has_changed && permission != Permission::None {
            self.schedule_next_request(now);
        }
    }

    /// Records whether no other host would take a free Lease sooner. If so, this host skips the
    /// head start that it would give others.
    pub(super) fn set_skips_head_start(&mut self, now: Now, skips_head_start: bool) {
        let has_changed = self.skips_head_start != skips_head_start;
        self.skips_head_start = skips_head_start;
        if has_changed && self.gives_others_head_start && !self.holds_lease() {
            self.schedule_next_request(now);
        }
    }

    /// Brings the next request forward, to find out whether the API server answers again.
    pub(super) fn retry_soon(&mut self, now: Now) {
        self.next_request_at = self.next_request_at.min(now.boot + self.retry_delay());
    }

    pub(super) fn request_now(&mut self, now: Now) {
        self.next_request_at = self.next_request_at.min(now.boot);
    }

    /// The earliest time at which this host may write the Lease as its holder, judging by the Lease object and not by
    /// other agents' messages. `None` before the first read.
    pub(super) fn free_at(&self) -> Option<Duration> {
        let observed = self.observed.as_ref()?;
        Some(if self.holds_lease() {
            observed.since
        } else {
            observed.free_at + self.head_start_for_others()
        })
    }

    /// How long this host may answer for the VIPs after it has sent a renewal for `duration`.
    pub(super) fn usable_term(&self, duration: Duration) -> Duration {
        let duration_less_clock_drift = Timing::usable(duration);
        // Unless the kernel enforces the deadline (`fenced`), step down at the renew deadline, which leaves time to
        // remove the VIPs.
        if self.fenced {
            duration_less_clock_drift
        } else {
            duration_less_clock_drift.min(self.timing.renew)
        }
    }

    /// Whether the last known Lease names this host and was written by it. After the Lease's
    /// deletion, this stays true while the host is eligible, so that it recreates the Lease.
    pub(super) fn holds_lease(&self) -> bool {
        let Some(observed) = &self.observed else { return false };
        let is_ours = observed.is_ours && observed.record.holder == self.name;
        let lease_exists = observed.version.is_some();
        is_ours && (self.is_eligible || lease_exists)
    }

    /// Handles a version of the Lease from the watch, which may be stale. It becomes the known state if that is
    /// harmless. Otherwise it is set aside, and the next request reads the Lease to verify it.
    fn on_watch_event(&mut self, now: Now, event: ObservedLease, actions: &mut Vec<Action>) {
        if self.is_current_version(&event) {
            return;
        }

        let record = event.lease.as_ref().map(|(_, record)| record);
        // The watch can show a write of this host whose response has not arrived.
        let confirms_own_write =
            record.is_some_and(|record| self.unconfirmed_write_sent_at(record).is_some());
        // Any other old write of this host is a delayed event, and brings no news.
        if !confirms_own_write && record.is_some_and(|record| self.is_earlier_own_write(record)) {
            return;
        }

        let is_safe_to_adopt = match self.in_flight {
            // A stale event merely delays a follower, but it would depose an owner.
            None => confirms_own_write || !self.holds_lease(),
            Some(Pending::Write) => confirms_own_write,
            // The pending read may return an even older version.
            Some(Pending::Read { .. }) => false,
        };
        if is_safe_to_adopt {
            self.adopt_version(now, event, actions);
            self.schedule_next_request(now);
        } else {
            self.unverified_watch_event = Some(event);
        }
    }

    /// Whether `record` is one that this host has written before, and not a manual edit of the known record.
    fn is_earlier_own_write(&self, record: &Record) -> bool {
        record.holder == self.name
            && record.renewed <= self.last_renew_micros
            && !self.is_edited(record)
    }

    /// Handles the API server's answer to the request in flight, and schedules the next request.
    fn on_response(&mut self, now: Now, answer: Answer, actions: &mut Vec<Action>) {
        let Some(request) = self.in_flight.take() else { return };

        match answer {
            Answer::Is(lease) => self.on_read_response(now, request, lease, actions),
            Answer::Written(version) => self.on_write_accepted(now, version, actions),
            Answer::Conflict => self.on_write_conflict(now, actions),
            Answer::Lost => self.next_request_at = now.boot + self.retry_delay(),
        }

        // A watch event that was set aside needs no further read if the answer has shown the same version.
        if self.unverified_watch_event.as_ref().is_some_and(|event| self.is_current_version(event))
        {
            self.unverified_watch_event = None;
        }
    }

    /// Makes the `lease` that a read `request` has returned the known state, and schedules the next request.
    fn on_read_response(
        &mut self,
        now: Now,
        request: Pending,
        lease: ObservedLease,
        actions: &mut Vec<Action>,
    ) {
        // If the read after a write conflict finds the Lease unchanged, the retry delay that is already set must stay.
        // Otherwise failing writes would loop.
        let must_back_off =
            self.is_current_version(&lease) && request == (Pending::Read { after_conflict: true });

        self.adopt_version(now, lease, actions);
        if !must_back_off {
            self.schedule_next_request(now);
        }

        if !self.is_eligible {
            // Lost writes may never be confirmed, and must not block shutdown.
            self.unconfirmed_writes.clear();
        }
    }

    /// Makes this host's last write, which has got this `resourceVersion`, the known state of the Lease, and schedules
    /// the next request.
    fn on_write_accepted(&mut self, now: Now, version: String, actions: &mut Vec<Action>) {
        if let Some(write) = self.unconfirmed_writes.last() {
            let lease = Some((version, write.record.clone()));
            self.adopt_version(now, ObservedLease { lease }, actions);
        }
        self.schedule_next_request(now);
    }

    /// Handles a write that has failed because the Lease had changed. A follower uses the version that the watch has
    /// delivered meanwhile, if any. Otherwise this host reads the Lease again at once.
    fn on_write_conflict(&mut self, now: Now, actions: &mut Vec<Action>) {
        if !self.holds_lease()
            && let Some(event) = self.unverified_watch_event.take()
        {
            self.adopt_version(now, event, actions);
            self.schedule_next_request(now);
            return;
        }

        // The read goes out now, but the write after it may have to wait for this delay. That keeps a write that always
        // fails from looping.
        self.next_request_at = now.boot + self.retry_delay();
        self.in_flight = Some(Pending::Read { after_conflict: true });
        let read = Request::Look;
        actions.push(Action::Ask(read));
    }

    /// Whether `record` is a manual edit of the observed record.
    fn is_edited(&self, record: &Record) -> bool {
        let observed = self.observed.as_ref().map(|observed| &observed.record);
        observed.is_some_and(|observed| record != observed && record.is_edit_of(observed))
    }

    /// Whether `incoming` has the same `resourceVersion` as the last observed state. A missing Lease has none.
    fn is_current_version(&self, incoming: &ObservedLease) -> bool {
        let version = incoming.lease.as_ref().map(|(version, _)| version);
        self.observed.as_ref().is_some_and(|observed| observed.version.as_ref() == version)
    }

    /// Makes `incoming` the known state of the Lease, and updates this host's term of ownership. A confirmed write of
    /// this host extends the term. Another holder's write, or a manual edit that shortens the Lease, ends it; a
    /// deletion does not.
    fn adopt_version(&mut self, now: Now, incoming: ObservedLease, actions: &mut Vec<Action>) {
        if self.is_current_version(&incoming) {
            return;
        }

        // This is `Some` if the record is one that this host has sent and not seen confirmed yet.
        let own_write_sent_at =
            incoming.lease.as_ref().and_then(|(_, record)| self.unconfirmed_write_sent_at(record));
        // Those writes all expected the previous version, so none of the others can succeed any more.
        self.unconfirmed_writes.clear();
        let previous = self.observed.take();
        let Some((version, record)) = incoming.lease else {
            self.observed = Some(self.state_after_deletion(now, previous));
            return;
        };

        let is_own_write = own_write_sent_at.is_some();
        let current =
            self.state_of_new_version(now, previous.as_ref(), version, record, is_own_write);
        self.update_last_renew_time(previous.as_ref(), &current);

        // `is_ours` also covers a manual edit of a record that this host has written.
        let is_shortened = previous.is_some_and(|previous| {
            current.is_ours && current.record.is_shortening_edit_of(&previous.record)
        });
        let duration = current.record.duration();
        let epoch = current.record.transitions.into();
        self.observed = Some(current);

        if !self.holds_lease() || is_shortened {
            self.end_term(actions);
        } else if let Some(sent_at) = own_write_sent_at {
            // The term counts from when the write was sent, less a safety margin.
            let until = sent_at + self.usable_term(duration);
            self.extend_term(now, Term { epoch, until }, actions);
        }
    }

    /// Advances `last_renew_micros`, the newest `renewTime` that this host has written, if the `current` record is its
    /// own.
    fn update_last_renew_time(&mut self, previous: Option<&Observed>, current: &Observed) {
        let record = &current.record;
        // `leaseTransitions` goes backwards if etcd is restored from a backup. A record with this host's name is then
        // an old one of its own, although it matches no pending write.
        let is_restored = record.holder == self.name
            && previous
                .is_some_and(|previous| is_newer(previous.record.transitions, record.transitions));

        if current.is_ours || is_restored {
            self.last_renew_micros = self.last_renew_micros.max(record.renewed);
        }
    }

    /// Builds the known state for a Lease that was found missing.
    ///
    /// The last holder may go on answering for the VIPs, and will recreate the Lease. So the `previous` record, if any,
    /// is kept, and other hosts wait a whole lease duration.
    fn state_after_deletion(&self, now: Now, previous: Option<Observed>) -> Observed {
        let is_ours = self.term.is_some_and(|term| now.boot < term.until);
        let (record, free_at) = match previous {
            Some(Observed { record, .. }) => {
                let wait = self.timing.lease.max(record.duration());
                (record, now.boot + wait)
            }
            None => (Record::default(), now.boot),
        };
        let observed_at = now.boot;
        Observed { version: None, record, since: observed_at, free_at, is_ours }
    }

    /// Builds the known state for a `version` of the Lease that this host has not seen before, whoever wrote it.
    /// Comparing its `record` with the `previous` state shows whether it counts as this host's own (`is_ours`), and
    /// when the Lease may be acquired (`free_at`).
    fn state_of_new_version(
        &self,
        now: Now,
        previous: Option<&Observed>,
        version: String,
        record: Record,
        is_own_write: bool,
    ) -> Observed {
        let version = Some(version);
        let since = now.boot;

        let Some(previous) = previous else {
            // On the first read, a record with our name is from this host's previous agent, presumed dead.
            let is_ours = is_own_write || record.holder == self.name;
            let free_at = now.boot + record.takeover_wait();
            return Observed { version, record, since, free_at, is_ours };
        };

        if record == previous.record {
            // Only metadata, such as a label, has changed.
            return Observed { version, record, ..*previous };
        }
        // Candidates set a new `renewTime` with every write. A change without one was made by hand.
        if record.is_edit_of(&previous.record) {
            return self.state_after_manual_edit(now, previous, version, record);
        }

        let free_at = self.takeover_time_after_write(now, &record, previous);
        Observed { version, record, since, free_at, is_ours: is_own_write }
    }

    /// Builds the known state after someone has edited the Lease's record by hand. All other hosts wait after an edit,
    /// so this host can keep a Lease that it holds. It loses the Lease only if the edit names another holder.
    fn state_after_manual_edit(
        &self,
        now: Now,
        previous: &Observed,
        version: Option<String>,
        record: Record,
    ) -> Observed {
        let was_ours = previous.is_ours && previous.record.holder == self.name;
        let names_other_host = !record.holder.is_empty() && record.holder != self.name;
        let is_ours = was_ours && !names_other_host;

        let free_at = if is_ours {
            // This host may renew at once.
            now.boot
        } else {
            // The holder may not have seen the edit yet.
            now.boot + previous.record.takeover_wait().max(record.takeover_wait())
        };
        Observed { version, record, since: now.boot, free_at, is_ours }
    }

    /// When this host may acquire the Lease, after some candidate has replaced the `previous` state with `record`.
    /// Normally that is one lease duration from `now`, or at once after a release.
    fn takeover_time_after_write(
        &self,
        now: Now,
        record: &Record,
        previous: &Observed,
    ) -> Duration {
        // A client-go process that resumes after a long pause may release a Lease that it no longer holds. If the real
        // holder is another host, wait one retry period for that host to notice.
        let is_doubtful_release = record.is_released_by_client_go() && !previous.is_ours;
        let wait = if is_doubtful_release { self.timing.retry } else { record.takeover_wait() };
        now.boot + wait
    }

    /// When the unconfirmed write of `record` was sent.
    fn unconfirmed_write_sent_at(&self, record: &Record) -> Option<Duration> {
        self.unconfirmed_writes.iter().find(|write| write.record == *record).map(|write| write.sent)
    }

    /// Lets the kernel answer for the VIPs until `term` ends, unless this host is ineligible or the
    /// term is already over.
    fn extend_term(&mut self, now: Now, term: Term, actions: &mut Vec<Action>) {
        if self.is_eligible && term.until > now.boot {
            self.term = Some(term);
            actions.push(Action::Offer(term));
        }
    }

    /// Ends this host's term, if it has one, and tells the kernel to stop answering for the VIPs.
    fn end_term(&mut self, actions: &mut Vec<Action>) {
        if self.term.take().is_some() {
            actions.push(Action::Withdraw);
        }
    }

    /// Sets the time of the next request. A forced overwrite or a release is due at once, and a renewal one retry
    /// period after the last. A follower polls the Lease, or tries to acquire it once it is free.
    fn schedule_next_request(&mut self, now: Now) {
        let Some(observed) = &self.observed else { return };
        // `permission` says which writes the election among the agents allows this host.
        let may_write = self.permission != Permission::None;
        let must_release = !self.is_eligible;
        let must_overwrite = match self.permission {
            // This host has taken over with `epoch`, so the Lease must name it and have that epoch as
            // `leaseTransitions`.
            Permission::Always(epoch) => {
                !self.holds_lease() || observed.record.transitions != epoch
            }
            Permission::WhenFree(_) | Permission::None => false,
        };

        self.next_request_at = if must_overwrite {
            now.boot
        } else if self.holds_lease() && (may_write || must_release) {
            // An agent that has restarted has no `term` (period of ownership) yet, and a deleted Lease has no version.
            // Both need a write at once.
            let is_routine_renewal =
                !must_release && self.term.is_some() && observed.version.is_some();
            let last_renewal_seen_at = observed.since;
            if is_routine_renewal { last_renewal_seen_at + self.timing.retry } else { now.boot }
        } else {
            self.jittered_follower_request_time(now, observed.free_at, may_write)
        };
    }

    /// Picks the time of a follower's next request, with jitter: a poll of the Lease, or an attempt to acquire it if
    /// that is permitted and comes sooner. The Lease becomes available at `free_at`.
    fn jittered_follower_request_time(
        &mut self,
        now: Now,
        free_at: Duration,
        may_write: bool,
    ) -> Duration {
        // Poll after 1.2 to 2.2 retry periods. The holder renews once per period, and each watch event reschedules the
        // poll, so it happens only if the watch stops delivering.
        let poll_at = now.boot + self.timing.retry.mul_f64(1.2 + self.next_random());

        // A jitter of up to 1/40 of a period lets the other candidates see the first write before they try.
        let jitter_fraction = if self.is_first_successor { 0.0 } else { self.next_random() / 40.0 };
        let jitter = self.timing.retry.mul_f64(jitter_fraction);

        if self.is_eligible && may_write {
            let acquire_at = (free_at + self.head_start_for_others()).max(now.boot) + jitter;
            poll_at.min(acquire_at)
        } else {
            poll_at
        }
    }

    /// How long this host leaves a free Lease to others.
    fn head_start_for_others(&self) -> Duration {
        if self.defers_to_others() { HEAD_START } else { Duration::ZERO }
    }

    /// Whether this host leaves a free Lease to others at first. It skips that head start if no other host would use
    /// it.
    pub(super) fn defers_to_others(&self) -> bool {
        self.gives_others_head_start && !self.skips_head_start
    }

    /// The jittered delay before retrying a failed request.
    fn retry_delay(&mut self) -> Duration {
        self.timing.retry.mul_f64(0.5 + self.next_random() / 2.0)
    }

    /// Returns the request that is due, if any, and marks it as in flight. It is a write if this
    /// host may renew, release or acquire the Lease. It is a read otherwise, or if a watch event
    /// must be verified first.
    fn start_request(&mut self, now: Now) -> Option<Request> {
        let must_verify = self.unverified_watch_event.take().is_some();
        if !must_verify && now.boot < self.next_request_at {
            return None;
        }

        let record_to_write = match &self.observed {
            Some(observed) if !must_verify => self.next_record(now, observed),
            _ => None,
        };
        let Some(record) = record_to_write else {
            self.in_flight = Some(Pending::Read { after_conflict: false });
            return Some(Request::Look);
        };

        // Remember the write, in order to recognise it in the watch or a later read if its response is lost.
        self.last_renew_micros = record.renewed;
        if self.unconfirmed_writes.len() == MAX_UNCONFIRMED {
            self.unconfirmed_writes.remove(0);
        }
        self.unconfirmed_writes.push(UnconfirmedWrite { record: record.clone(), sent: now.boot });
        self.in_flight = Some(Pending::Write);

        let expected_version = self.observed.as_ref().and_then(|observed| observed.version.clone());
        Some(Request::Write { over: expected_version, record })
    }

    /// Builds the Lease record that renews, releases or acquires the Lease; `None` if this host must not write now.
    fn next_record(&self, now: Now, observed: &Observed) -> Option<Record> {
        let previous = &observed.record;
        let mut renew_time = next_renew_time(self.last_renew_micros, now.wall);
        // A record that changes while `renewTime` stays the same is taken for a manual edit, so avoid that. It can
        // happen because hosts round this time up to a whole second.
        if renew_time == previous.renewed {
            renew_time += 1;
        }

        if !self.is_eligible {
            return self.holds_lease().then(|| previous.released(renew_time));
        }

        let epoch = self.epoch_to_write(now, observed)?;
        let is_renewal = self.holds_lease() && epoch == previous.transitions;
        Some(Record {
            holder: self.name.clone(),
            seconds: self.timing.lease.as_secs() as u32,
            acquired: if is_renewal { previous.acquired } else { renew_time },
            renewed: renew_time,
            transitions: epoch,
        })
    }

    /// The epoch (`leaseTransitions`) for this host's next write: unchanged for a renewal, and incremented for an
    /// acquisition. `None` if this host may not write now.
    ///
    /// The election among the agents can override this through `permission`, which sets a fixed or a minimum epoch.
    fn epoch_to_write(&self, now: Now, observed: &Observed) -> Option<u32> {
        let min_epoch = match self.permission {
            Permission::None => return None,
            Permission::Always(epoch) => return Some(epoch),
            Permission::WhenFree(min_epoch) => min_epoch,
        };
        // This is `None` until the Lease has been read. For a Lease that this host holds, it lies in the past.
        let may_write_at = self.free_at()?;
        if now.boot < may_write_at {
            return None;
        }

        let last = &observed.record;
        let has_never_existed = observed.version.is_none() && *last == Record::default();
        let epoch = if self.holds_lease() {
            last.transitions
        } else if has_never_existed {
            0
        } else {
            last.next_transitions()
        };

        match min_epoch {
            Some(min_epoch) if is_newer(min_epoch, epoch) => Some(min_epoch),
            _ => Some(epoch),
        }
    }

    /// A random number in `0.0..1.0`, from splitmix64.
    fn next_random(&mut self) -> f64 {
        self.rng_state = self.rng_state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.rng_state;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^= mixed >> 31;
        // Use the upper 53 bits, which is the precision of an `f64`.
        (mixed >> 11) as f64 / (1u64 << 53) as f64
    }
}
