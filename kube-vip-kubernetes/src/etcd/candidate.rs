//! One host that stands in etcd: what it does next, and until when it owns.
//!
//! Pure: every moment and everything that happens is passed in, what is to be done comes out. There is
//! one request under way at most.

use std::time::Duration;

use crate::lease::{Standing, Term, Timing};

/// What happens to a candidate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The moment of [`Candidate::wake`] has come, or any other.
    Wake,
    /// The request under way has ended.
    Answered(Answer),
    /// Whether this host can own: one that cannot takes its key away.
    Fit(bool),
}

/// What to ask etcd for. A lease is this host's presence. Its number is drawn anew each time, so that a
/// request that arrives late means nothing that has come after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// A lease.
    Grant(u64),
    /// A key of our own, tied to it.
    Enter(u64),
    /// The oldest key.
    Look,
    /// To keep the lease.
    Renew(u64),
    /// To end the lease and with it the key.
    Leave(u64),
}

/// How a request has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The lease is there, or goes on, for this long from when etcd has heard that.
    Alive(Duration),
    /// There is no such lease any more.
    Gone,
    /// The key is there; this is the revision in which it was made.
    Entered(u64),
    /// The oldest key, if there is any.
    First(Option<Entry>),
    /// No answer, or an error. Nobody knows whether it was carried out.
    Lost,
}

/// Somebody's key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The revision in which it was made: the lowest owns.
    pub revision: u64,
    /// Who it is.
    pub name: String,
    /// It is one of our agents', whose kernel has ended its ownership when its lease ends.
    pub fenced: bool,
}

/// What is to be done; the answer to a request is an [`Event::Answered`].
pub type Action = crate::Action<Request>;

/// One host that stands.
#[derive(Clone, Debug)]
pub struct Candidate {
    name: String,
    timing: Timing,
    fit: bool,
    session: Option<Session>,
    /// Who was first when somebody looked last.
    first: Option<Entry>,
    /// Not before that: an owner without a fence needs time to notice that it has lost.
    free: Duration,
    offered: Option<Term>,
    /// Number of the last tenure.
    epoch: u64,
    /// Since when a request is under way.
    pending: Option<Duration>,
    next: Duration,
    random: u64,
}

/// This host's presence.
#[derive(Clone, Copy, Debug)]
struct Session {
    lease: u64,
    /// Ownership under it has been given back, whatever etcd has heard of that.
    leaving: bool,
    /// When this host must take it to have ended.
    until: Duration,
    renew: Duration,
    /// The revision of its key.
    entered: Option<u64>,
}

impl Candidate {
    /// Has done nothing yet. `timing` is as for a Lease: how long others wait for a silent owner, and
    /// the time between two looks. `seed` is random.
    pub fn new(name: String, timing: Timing, seed: u64) -> Self {
        Self {
            name,
            timing,
            fit: true,
            session: None,
            first: None,
            free: Duration::ZERO,
            offered: None,
            epoch: 0,
            pending: None,
            next: Duration::ZERO,
            random: seed,
        }
    }

    /// Takes in what happens at a moment since the host's boot, and says what to do.
    pub fn step(&mut self, now: Duration, event: Event) -> Vec<Action> {
        match event {
            Event::Wake => {}
            Event::Fit(fit) if fit == self.fit => {}
            Event::Fit(fit) => (self.fit, self.next) = (fit, now),
            Event::Answered(answer) => {
                if let Some(sent) = self.pending.take() {
                    self.answered(sent, answer, now);
                }
            }
        }
        let mut actions = Vec::new();
        let term = self.owned_until(now).map(|until| self.term(until));
        if term != self.offered {
            match term {
                Some(term) => actions.push(Action::Offer(term)),
                None => actions.push(Action::Withdraw),
            }
            self.offered = term;
        }
        if self.pending.is_none() && now >= self.next {
            match self.request(now) {
                Some(request) => {
                    self.pending = Some(now);
                    actions.push(Action::Ask(request));
                }
                None => self.next = Duration::MAX,
            }
        }
        actions
    }

    /// When to take the next step, if nothing happens before.
    pub fn wake(&self) -> Duration {
        let next = if self.pending.is_some() { Duration::MAX } else { self.next };
        let ends = self.offered.map_or(Duration::MAX, |term| term.until);
        let begins = match self.offered {
            None if self.is_first() => self.free,
            _ => Duration::MAX,
        };
        next.min(ends).min(begins)
    }

    /// Where this host stands.
    pub fn standing(&self, now: Duration) -> Standing {
        match self.offered.filter(|term| term.until > now) {
            Some(Term { epoch, .. }) => Standing::Owner { epoch },
            None => Standing::Follower { holder: self.first.as_ref().map(|it| it.name.clone()) },
        }
    }

    /// Whether this host has left nothing in etcd.
    pub fn is_out(&self) -> bool {
        self.session.is_none() && self.pending.is_none()
    }

    fn is_first(&self) -> bool {
        let entered = self.session.and_then(|session| session.entered);
        entered.is_some() && entered == self.first.as_ref().map(|first| first.revision)
    }

    /// Until when this host owns, if it does. Its key stays the oldest for as long as its lease lasts.
    fn owned_until(&self, now: Duration) -> Option<Duration> {
        let owns = self.fit && self.is_first() && now >= self.free;
        let until = self.session.filter(|session| owns && !session.leaving)?.until;
        (until > now).then_some(until)
    }

    /// The tenure goes on, or a new one begins: the same key may own again after etcd was away.
    fn term(&mut self, until: Duration) -> Term {
        if self.offered.is_none() {
            let entered = self.session.and_then(|session| session.entered);
            self.epoch = entered.unwrap_or_default().max(self.epoch + 1);
        }
        Term { epoch: self.epoch, until }
    }

    fn request(&mut self, now: Duration) -> Option<Request> {
        let Some(session) = &mut self.session else {
            return self.fit.then(|| Request::Grant(self.draw()));
        };
        session.leaving |= !self.fit;
        let lease = session.lease;
        Some(match session {
            Session { leaving: true, .. } => Request::Leave(lease),
            // Also where it should have ended: after etcd was away it may go on.
            Session { renew, .. } if now >= *renew => Request::Renew(lease),
            Session { entered: None, .. } => Request::Enter(lease),
            Session { .. } => Request::Look,
        })
    }

    /// Knuth's generator; the upper bits are the better ones.
    fn draw(&mut self) -> u64 {
        self.random = self.random.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        self.drawn()
    }

    /// The number of the lease that was asked for last.
    fn drawn(&self) -> u64 {
        self.random >> 32
    }

    fn answered(&mut self, sent: Duration, answer: Answer, now: Duration) {
        let entered = self.session.and_then(|session| session.entered);
        // Most answers lead to the next question.
        self.next = now;
        match answer {
            Answer::Alive(length) => {
                // etcd counts from when it has heard of it, which is later.
                let until = sent + Timing::usable(length);
                let (lease, renew) = (self.drawn(), sent + length / 3);
                self.session = Some(Session { lease, leaving: false, until, renew, entered });
            }
            Answer::Gone => self.session = None,
            Answer::Entered(revision) => {
                if let Some(session) = &mut self.session {
                    session.entered = Some(revision);
                }
            }
            Answer::First(first) => {
                self.look(first, now);
                if let Some(Session { entered: Some(_), renew, .. }) = self.session {
                    self.next = renew.min(now + self.timing.retry);
                }
            }
            Answer::Lost => {
                self.next = now + (self.timing.retry / 4).max(Duration::from_millis(100));
            }
        }
    }

    fn look(&mut self, first: Option<Entry>, now: Duration) {
        let before = std::mem::replace(&mut self.first, first);
        let own = self.session.and_then(|session| session.entered);
        let lowest = self.first.as_ref().map(|first| first.revision);
        if let Some(own) = own
            && lowest.is_none_or(|lowest| lowest > own)
            && let Some(session) = &mut self.session
        {
            // Somebody has deleted our key.
            session.entered = None;
        }
        let unfenced = before.is_some_and(|before| !before.fenced && before.name != self.name);
        if self.is_first() && unfenced {
            self.free = now + self.timing.lease;
        }
    }
}
