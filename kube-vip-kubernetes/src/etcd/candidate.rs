//! The state machine of a candidate in an etcd election.
//!
//! It does no I/O: time and events go in, and actions come out. At most one request is in flight.

use std::time::Duration;

use crate::lease::{Standing, Term, Timing};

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
    fit: bool,
    session: Option<Session>,
    /// The oldest key at the last read.
    first: Option<Entry>,
    /// The earliest takeover time. An unfenced previous owner needs time to notice that it has lost.
    free_at: Duration,
    offered: Option<Term>,
    /// The epoch of the last term.
    epoch: u64,
    /// When the request in flight was sent.
    pending: Option<Duration>,
    next_request_at: Duration,
    random: u64,
}

/// This host's etcd lease and key.
#[derive(Clone, Copy, Debug)]
struct Session {
    lease: u64,
    /// Ownership under this lease was released locally, whether or not etcd has revoked it yet.
    leaving: bool,
    /// When this host must consider the lease expired.
    until: Duration,
    renew_at: Duration,
    /// The revision of its key.
    entered: Option<u64>,
}

impl Candidate {
    /// `timing` supplies the lease TTL and the polling interval. `seed` must be random.
    pub fn new(name: String, timing: Timing, seed: u64) -> Self {
        Self {
            name,
            timing,
            fit: true,
            session: None,
            first: None,
            free_at: Duration::ZERO,
            offered: None,
            epoch: 0,
            pending: None,
            next_request_at: Duration::ZERO,
            random: seed,
        }
    }

    /// Advances the election with an event at `now` (time since boot). Returns the actions to
    /// execute: a change of this host's ownership of the VIP, if any, and then the next request to
    /// etcd, if one is due.
    pub fn step(&mut self, now: Duration, event: Event) -> Vec<Action> {
        match event {
            Event::Wake => {}
            Event::Fit(fit) if fit == self.fit => {}
            Event::Fit(fit) => {
                self.fit = fit;
                self.next_request_at = now;
            }
            Event::Answered(answer) => {
                if let Some(sent) = self.pending.take() {
                    self.on_response(sent, answer, now);
                }
            }
        }

        let mut actions = Vec::new();
        let term = self.owned_until(now).map(|until| self.extend_term(until));
        if term != self.offered {
            match term {
                Some(term) => actions.push(Action::Offer(term)),
                None => actions.push(Action::Withdraw),
            }
            self.offered = term;
        }

        if self.pending.is_none() && now >= self.next_request_at {
            match self.next_request(now) {
                Some(request) => {
                    self.pending = Some(now);
                    actions.push(Action::Ask(request));
                }
                None => self.next_request_at = Duration::MAX,
            }
        }
        actions
    }

    /// When to take the next step, if nothing happens before.
    pub fn wake(&self) -> Duration {
        let next_request =
            if self.pending.is_some() { Duration::MAX } else { self.next_request_at };
        let ownership_ends = self.offered.map_or(Duration::MAX, |term| term.until);
        let ownership_begins = match self.offered {
            None if self.has_oldest_key() => self.free_at,
            _ => Duration::MAX,
        };
        next_request.min(ownership_ends).min(ownership_begins)
    }

    /// This host's election state.
    pub fn standing(&self, now: Duration) -> Standing {
        match self.offered.filter(|term| term.until > now) {
            Some(Term { epoch, .. }) => Standing::Owner { epoch },
            None => {
                Standing::Follower { holder: self.first.as_ref().map(|first| first.name.clone()) }
            }
        }
    }

    /// Whether this host has left nothing in etcd.
    pub fn is_out(&self) -> bool {
        self.session.is_none() && self.pending.is_none()
    }

    fn has_oldest_key(&self) -> bool {
        let entered = self.session.and_then(|session| session.entered);
        entered.is_some() && entered == self.first.as_ref().map(|first| first.revision)
    }

    /// When this host's ownership ends; `None` if it is not the owner. The owner is the host with
    /// the oldest key, and a key stays the oldest for as long as its etcd lease lasts.
    fn owned_until(&self, now: Duration) -> Option<Duration> {
        let session = self.session?;
        let wants_to_own = self.fit && !session.leaving;
        let has_won = self.has_oldest_key() && now >= self.free_at;
        let is_lease_valid = session.until > now;
        (wants_to_own && has_won && is_lease_valid).then_some(session.until)
    }

    /// Returns this host's term of ownership, ending at `until`. If the host has just become the
    /// owner, the term gets a new epoch: the revision of its etcd key, but always more than the
    /// previous epoch, because the same key may win again after an etcd outage.
    fn extend_term(&mut self, until: Duration) -> Term {
        if self.offered.is_none() {
            let key_revision = self.session.and_then(|session| session.entered);
            self.epoch = key_revision.unwrap_or_default().max(self.epoch + 1);
        }
        Term { epoch: self.epoch, until }
    }

    /// Chooses the next request to etcd. An eligible host obtains a lease, creates its key
    /// (`Enter`), and then polls the oldest key (`Look`) between renewals. An ineligible host
    /// revokes its lease (`Leave`), after which the result is `None`.
    fn next_request(&mut self, now: Duration) -> Option<Request> {
        let Some(session) = &mut self.session else {
            return self.fit.then(|| Request::Grant(self.next_lease_id()));
        };

        if !self.fit {
            session.leaving = true;
        }

        let request = if session.leaving {
            Request::Leave(session.lease)
        } else if now >= session.renew_at {
            // Renew even past the local deadline: the lease may have survived an etcd outage.
            Request::Renew(session.lease)
        } else if session.entered.is_none() {
            Request::Enter(session.lease)
        } else {
            Request::Look
        };
        Some(request)
    }

    /// Draws a lease ID from the upper, more random bits of Knuth's linear congruential generator.
    fn next_lease_id(&mut self) -> u64 {
        self.random = self.random.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        self.last_lease_id()
    }

    /// The most recently drawn lease ID.
    fn last_lease_id(&self) -> u64 {
        self.random >> 32
    }

    /// Updates this host's etcd lease and key from etcd's `answer`, and schedules the next request.
    /// `sent` is when the answered request was sent.
    fn on_response(&mut self, sent: Duration, answer: Answer, now: Duration) {
        let entered = self.session.and_then(|session| session.entered);
        // By default, send the next request immediately.
        self.next_request_at = now;

        match answer {
            Answer::Alive(length) => {
                // Counting from the send time is safe, because etcd counts from receipt.
                let until = sent + Timing::usable(length);
                let lease = self.last_lease_id();
                let renew_at = sent + length / 3;
                self.session = Some(Session { lease, leaving: false, until, renew_at, entered });
            }
            Answer::Gone => self.session = None,
            Answer::Entered(revision) => {
                if let Some(session) = &mut self.session {
                    session.entered = Some(revision);
                }
            }
            Answer::First(first) => {
                self.observe_first_key(first, now);
                if let Some(Session { entered: Some(_), renew_at, .. }) = self.session {
                    self.next_request_at = renew_at.min(now + self.timing.retry);
                }
            }
            Answer::Lost => {
                self.next_request_at =
                    now + (self.timing.retry / 4).max(Duration::from_millis(100));
            }
        }
    }

    /// Records the oldest key in etcd, whose host is the owner.
    ///
    /// If this host takes over from an unfenced owner, meaning one whose kernel may keep answering
    /// for the VIP after its lease has expired, it must first wait for a whole lease duration.
    fn observe_first_key(&mut self, first: Option<Entry>, now: Duration) {
        let before = std::mem::replace(&mut self.first, first);
        let lowest_revision = self.first.as_ref().map(|first| first.revision);

        if let Some(session) = &mut self.session
            && let Some(own_revision) = session.entered
            && lowest_revision.is_none_or(|lowest| lowest > own_revision)
        {
            // Our key was deleted externally.
            session.entered = None;
        }

        let follows_unfenced_owner =
            before.is_some_and(|before| !before.fenced && before.name != self.name);
        if self.has_oldest_key() && follows_unfenced_owner {
            self.free_at = now + self.timing.lease;
        }
    }
}
