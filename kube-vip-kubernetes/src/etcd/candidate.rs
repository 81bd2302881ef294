//! The state machine of a candidate in an etcd election.
//!
//! It does no I/O: time and events go in, and actions come out. At most one request is in flight.

use std::time::Duration;

use crate::lease::{Standing, Term, Timing};

/// The shortest pause after a failed request.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);

/// An input to the state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The [`Candidate::wake`] timer fired. Spurious wakeups are harmless.
    Wake,
    /// The request in flight completed.
    Answered(Answer),
    /// Whether this host is eligible. An ineligible host deletes its key.
    Fit(bool),
}

/// A request to etcd. Each lease gets a new random ID, so a delayed request cannot affect a later lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// Creates a lease.
    Grant(u64),
    /// Creates this host's key, attached to the lease.
    Enter(u64),
    /// Reads the oldest key.
    Look,
    /// Renews the lease.
    Renew(u64),
    /// Revokes the lease, which deletes the key.
    Leave(u64),
}

/// The result of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The lease was granted or renewed with this TTL, counted from when etcd received the request.
    Alive(Duration),
    /// There is no such lease any more.
    Gone,
    /// The key exists, with this create revision.
    Entered(u64),
    /// The oldest key, if there is any.
    First(Option<Entry>),
    /// A timeout or error. The request may or may not have taken effect.
    Lost,
}

/// A candidate's key in etcd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The create revision; the lowest wins the election.
    pub revision: u64,
    /// The candidate's node name.
    pub name: String,
    /// The candidate is a Rust agent, whose kernel stops answering before its lease expires.
    pub fenced: bool,
}

/// An output of the state machine. Responses return as [`Event::Answered`].
pub type Action = crate::Action<Request>;

/// This host's state in an etcd election.
#[derive(Clone, Debug)]
pub struct Candidate {
    name: String,
    timing: Timing,
    is_eligible: bool,
    session: Option<Session>,
    /// The oldest key at the last read.
    oldest_key: Option<Entry>,
    /// The earliest takeover time. An unfenced previous owner needs time to notice that it has lost.
    earliest_takeover_at: Duration,
    /// The term that the kernel was given last; `None` while this host is not the owner.
    term: Option<Term>,
    /// The epoch of the last term.
    epoch: u64,
    /// When the request in flight was sent.
    request_sent_at: Option<Duration>,
    next_request_at: Duration,
    rng_state: u64,
}

/// This host's etcd lease and key.
#[derive(Clone, Copy, Debug)]
struct Session {
    lease: u64,
    /// Ownership under this lease was released locally, whether or not etcd has revoked it yet.
    is_leaving: bool,
    /// When this host must consider the lease expired.
    until: Duration,
    renew_at: Duration,
    /// The revision of its key.
    key_revision: Option<u64>,
}

impl Candidate {
    /// `timing` supplies the lease TTL and the polling interval. `seed` must be random.
    pub fn new(name: String, timing: Timing, seed: u64) -> Self {
        Self {
            name,
            timing,
            is_eligible: true,
            session: None,
            oldest_key: None,
            earliest_takeover_at: Duration::ZERO,
            term: None,
            epoch: 0,
            request_sent_at: None,
            next_request_at: Duration::ZERO,
            rng_state: seed,
        }
    }

    /// Advances the election with an event at `now` (time since boot). Returns the actions to execute: a change of this
    /// host's ownership of the VIP, if any, and then the next request to etcd, if one is due.
    pub fn step(&mut self, now: Duration, event: Event) -> Vec<Action> {
        self.handle_event(now, event);

        let mut actions = Vec::new();
        actions.extend(self.update_ownership(now));
        actions.extend(self.start_due_request(now).map(Action::Ask));
        actions
    }

    /// Applies a change of this host's eligibility, or etcd's answer to the request in flight.
    fn handle_event(&mut self, now: Duration, event: Event) {
        match event {
            Event::Wake => {}
            Event::Fit(is_eligible) if is_eligible == self.is_eligible => {}
            Event::Fit(is_eligible) => {
                self.is_eligible = is_eligible;
                self.next_request_at = now;
            }
            Event::Answered(answer) => {
                if let Some(sent_at) = self.request_sent_at.take() {
                    self.on_response(sent_at, answer, now);
                }
            }
        }
    }

    /// Starts, extends or ends this host's term as the VIP's owner. If the term has changed, returns the action that
    /// tells the kernel.
    fn update_ownership(&mut self, now: Duration) -> Option<Action> {
        let term = self.owned_until(now).map(|until| self.extend_term(until));
        if term == self.term {
            return None;
        }

        self.term = term;
        Some(term.map_or(Action::Withdraw, Action::Offer))
    }

    /// Returns the next request to etcd and marks it as in flight, if it is due and no other is in flight.
    fn start_due_request(&mut self, now: Duration) -> Option<Request> {
        if self.request_sent_at.is_some() || now < self.next_request_at {
            return None;
        }

        let Some(request) = self.next_request(now) else {
            // This host has left the election, and is idle until it is eligible again.
            self.next_request_at = Duration::MAX;
            return None;
        };
        self.request_sent_at = Some(now);
        Some(request)
    }

    /// When the next step is due without an event: at the next request to etcd, or when this host's ownership of the
    /// VIP ends or may begin.
    pub fn wake(&self) -> Duration {
        let next_request =
            if self.request_sent_at.is_some() { Duration::MAX } else { self.next_request_at };
        let ownership_ends = self.term.map_or(Duration::MAX, |term| term.until);
        let ownership_begins = match self.term {
            None if self.has_oldest_key() => self.earliest_takeover_at,
            _ => Duration::MAX,
        };
        next_request.min(ownership_ends).min(ownership_begins)
    }

    /// Whether this host is the owner at `now`, and otherwise which host has the oldest key in etcd.
    pub fn standing(&self, now: Duration) -> Standing {
        if let Some(term) = self.term
            && now < term.until
        {
            return Standing::Owner { epoch: term.epoch };
        }
        Standing::Follower { holder: self.oldest_key.as_ref().map(|key| key.name.clone()) }
    }

    /// Whether this host is out of the election: it has no etcd lease, and no request in flight that could create one.
    pub fn is_out(&self) -> bool {
        self.session.is_none() && self.request_sent_at.is_none()
    }

    fn has_oldest_key(&self) -> bool {
        let own_revision = self.own_key_revision();
        own_revision.is_some() && own_revision == self.oldest_key.as_ref().map(|key| key.revision)
    }

    /// The create revision of this host's key; `None` while it has none.
    fn own_key_revision(&self) -> Option<u64> {
        self.session?.key_revision
    }

    /// When this host's ownership ends; `None` if it is not the owner. The owner is the host with
    /// the oldest key, and a key stays the oldest for as long as its etcd lease lasts.
    fn owned_until(&self, now: Duration) -> Option<Duration> {
        let session = self.session?;
        let wants_to_own = self.is_eligible && !session.is_leaving;
        // A takeover is delayed if the previous owner may still answer for the VIP after its lease has expired.
        let has_won = self.has_oldest_key() && now >= self.earliest_takeover_at;
        let is_lease_valid = session.until > now;
        (wants_to_own && has_won && is_lease_valid).then_some(session.until)
    }

    /// Returns this host's term of ownership, ending at `until`. If the host has just become the
    /// owner, the term gets a new epoch: the revision of its etcd key, but always more than the
    /// previous epoch, because the same key may win again after an etcd outage.
    fn extend_term(&mut self, until: Duration) -> Term {
        if self.term.is_none() {
            self.epoch = self.own_key_revision().unwrap_or_default().max(self.epoch + 1);
        }
        Term { epoch: self.epoch, until }
    }

    /// Chooses the next request to etcd. An eligible host obtains a lease, creates its key, and then polls the oldest
    /// key between renewals. An ineligible host revokes its lease, after which the result is `None`.
    fn next_request(&mut self, now: Duration) -> Option<Request> {
        let Some(session) = &mut self.session else {
            return self.is_eligible.then(|| Request::Grant(self.next_lease_id()));
        };

        if !self.is_eligible {
            session.is_leaving = true;
        }

        let request = if session.is_leaving {
            // Revoke the lease, which deletes the key.
            Request::Leave(session.lease)
        } else if now >= session.renew_at {
            // Renew even past the local deadline: the lease may have survived an etcd outage.
            Request::Renew(session.lease)
        } else if session.key_revision.is_none() {
            // Create this host's key.
            Request::Enter(session.lease)
        } else {
            // Read the oldest key.
            Request::Look
        };
        Some(request)
    }

    /// Generates a new lease ID, by advancing Knuth's linear congruential generator by one step.
    fn next_lease_id(&mut self) -> u64 {
        self.rng_state = self.rng_state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        self.current_lease_id()
    }

    /// The lease ID that was generated last: the upper half of the random generator's state, which is the more random
    /// one.
    fn current_lease_id(&self) -> u64 {
        self.rng_state >> 32
    }

    /// Updates the session (this host's etcd lease and key) from etcd's `answer`, and schedules the next request.
    /// `sent_at` is when the answered request was sent.
    fn on_response(&mut self, sent_at: Duration, answer: Answer, now: Duration) {
        // By default, send the next request immediately.
        self.next_request_at = now;

        match answer {
            Answer::Alive(ttl) => self.extend_session(sent_at, ttl),
            // The lease has expired or been revoked.
            Answer::Gone => self.session = None,
            // This host's key has been created, or existed already.
            Answer::Entered(revision) => {
                if let Some(session) = &mut self.session {
                    session.key_revision = Some(revision);
                }
            }
            // The result of reading the election's oldest key.
            Answer::First(oldest_key) => {
                self.observe_oldest_key(oldest_key, now);
                // Once its own key exists, this host only polls and renews.
                if let Some(session) = self.session
                    && session.key_revision.is_some()
                {
                    self.next_request_at = session.renew_at.min(now + self.timing.retry);
                }
            }
            // The response is missing or an error, so the lease's state is unknown. Retry sooner than a normal poll.
            Answer::Lost => {
                let retry_delay = (self.timing.retry / 4).max(MIN_RETRY_DELAY);
                self.next_request_at = now + retry_delay;
            }
        }
    }

    /// Records that etcd has granted or renewed this host's lease for `ttl`, in answer to a request sent at `sent_at`.
    fn extend_session(&mut self, sent_at: Duration, ttl: Duration) {
        self.session = Some(Session {
            lease: self.current_lease_id(),
            is_leaving: false,
            // Counting from the send time is safe, because etcd counts from receipt.
            until: sent_at + Timing::usable(ttl),
            renew_at: sent_at + ttl / 3,
            key_revision: self.own_key_revision(),
        });
    }

    /// Records the oldest key in etcd, whose host is the owner.
    ///
    /// If this host takes over from an unfenced owner, meaning one whose kernel may keep answering for the VIP after
    /// its lease has expired, it must first wait for a whole lease duration.
    fn observe_oldest_key(&mut self, oldest_key: Option<Entry>, now: Duration) {
        let previous_owner = std::mem::replace(&mut self.oldest_key, oldest_key);

        // If there is no key, or the oldest is newer than this host's, someone else has deleted this host's key.
        if let Some(session) = &mut self.session
            && let Some(own_revision) = session.key_revision
            && self.oldest_key.as_ref().is_none_or(|oldest| oldest.revision > own_revision)
        {
            session.key_revision = None;
        }

        let follows_unfenced_owner =
            previous_owner.is_some_and(|owner| !owner.fenced && owner.name != self.name);
        if self.has_oldest_key() && follows_unfenced_owner {
            self.earliest_takeover_at = now + self.timing.lease;
        }
    }
}
