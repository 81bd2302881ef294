//! The state machine of a candidate for one Lease.
//!
//! It does no I/O: time and events go in, and actions come out. At most one request is in flight.

mod observation;
mod requests;

use std::time::Duration;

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
    /// The last record with this host's name that replaced one of its own, although this process did not send it.
    last_stray_record: Option<StrayRecord>,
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

#[derive(Clone, Copy, Debug)]
struct StrayRecord {
    /// Its `renewTime`, in Unix microseconds.
    renewed: i64,
    seen_at: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pending {
    /// A read. If it follows a conflict and finds the Lease unchanged, the next write must back off.
    Read {
        after_conflict: bool,
    },
    Write,
}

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
            last_stray_record: None,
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

    /// How long this host leaves a free Lease to others.
    fn head_start_for_others(&self) -> Duration {
        if self.defers_to_others() { HEAD_START } else { Duration::ZERO }
    }

    /// Whether this host leaves a free Lease to others at first. It skips that head start if no other host would use
    /// it.
    pub(super) fn defers_to_others(&self) -> bool {
        self.gives_others_head_start && !self.skips_head_start
    }
}
