//! One host that stands for one Lease: what it does next, and until when it owns.
//!
//! Pure: every moment and everything that happens is passed in, what is to be done comes out. There
//! is one request under way at most.

use std::time::Duration;

use super::{Record, Timing};

/// A moment, as this host's clocks have it. It must be read before it is passed in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Now {
    /// Since the host's boot: everything is counted by this.
    pub boot: Duration,
    /// Microseconds since 1970, for people who read the Lease.
    pub wall: i64,
}

/// What happens to a candidate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The moment of [`Candidate::wake`] has come, or any other.
    Wake,
    /// The watch shows what the Lease says, or said not long ago.
    Heard(Sight),
    /// The request under way has ended.
    Answered(Answer),
    /// Whether this host can own: one that cannot gives the lease back.
    Fit(bool),
    /// Whether it lets others come first, where a lease is free.
    Waits(bool),
}

/// What the Lease says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sight {
    /// Its `resourceVersion` and what it says of its holder; nothing if there is no such Lease.
    pub lease: Option<(String, Record)>,
}

/// How a request has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// To a look: this is what there is.
    Is(Sight),
    /// Written, and this is its `resourceVersion` now.
    Written(String),
    /// Not written: the Lease is not what it was.
    Conflict,
    /// No answer, or an error. Nobody knows whether it was written, or still will be.
    Lost,
}

/// What to ask the API server for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// What the Lease says, as the majority of etcd has it.
    Look,
    /// To make it say this.
    Write {
        /// Only if this is still its `resourceVersion`; nothing: only if there is no Lease.
        over: Option<String>,
        /// What it is to say.
        record: Record,
    },
}

/// Ownership, for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Term {
    /// The Lease's `leaseTransitions`: the number of this tenure.
    pub epoch: u64,
    /// When it ends, since the host's boot.
    pub until: Duration,
}

/// What is to be done; the answer to a request is an [`Event::Answered`].
pub type Action = crate::Action<Request>;

/// Where a host stands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Standing {
    /// It owns.
    Owner {
        /// Number of the tenure.
        epoch: u64,
    },
    /// It does not.
    Follower {
        /// Whom the Lease names; this host too, once its own time is over.
        holder: Option<String>,
    },
}

/// One host that stands for one Lease.
#[derive(Clone, Debug)]
pub struct Candidate {
    name: String,
    timing: Timing,
    /// Whether kernel programs fall silent by themselves at a term's end.
    fenced: bool,
    fit: bool,
    waits: bool,
    observed: Option<Observed>,
    /// Writes over what is known that may have been carried out, or still may be.
    tried: Vec<Tried>,
    pending: Option<Pending>,
    /// Something heard that does not fit what is known.
    doubt: Option<Sight>,
    term: Option<Term>,
    /// When to do something next.
    next: Duration,
    /// The time in the record that was written last.
    stamp: i64,
    random: u64,
}

/// The Lease, as far as it is known here.
#[derive(Clone, Debug)]
struct Observed {
    /// Nothing: the Lease is gone. What it said last holds its time all the same.
    version: Option<String>,
    record: Record,
    /// When it was first seen to say this.
    since: Duration,
    /// When it may be taken by another.
    free: Duration,
    /// This very process wrote it, or the one before it on this host.
    ours: bool,
}

#[derive(Clone, Debug)]
struct Tried {
    record: Record,
    sent: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pending {
    /// After a conflict a Lease that is unchanged all the same must not be written at once again.
    Look {
        after_conflict: bool,
    },
    Write,
}

/// More unanswered writes than fit into the longest lease; older ones are taken for somebody else's.
const TRIED: usize = 64;

/// Whoever waits for others lets a free lease be for so long. They take it within milliseconds.
const OTHERS_FIRST: Duration = Duration::from_secs(1);

impl Candidate {
    /// One that knows nothing yet. `name` is its `holderIdentity`, which no other host may have;
    /// `seed` tells its pauses from those of others.
    pub fn new(name: String, timing: Timing, fenced: bool, seed: u64) -> Self {
        Self {
            name,
            timing,
            fenced,
            fit: true,
            waits: false,
            observed: None,
            tried: Vec::new(),
            pending: None,
            doubt: None,
            term: None,
            next: Duration::ZERO,
            stamp: 0,
            random: seed,
        }
    }

    /// One that will hear what the Lease says without asking, and looks itself only at that moment.
    #[must_use]
    pub fn told_by(self, until: Duration) -> Self {
        Self { next: until, ..self }
    }

    /// When [`Event::Wake`] is due, since the host's boot.
    pub fn wake(&self) -> Duration {
        let end = self.term.map_or(Duration::MAX, |term| term.until);
        if self.pending.is_some() { end } else { self.next.min(end) }
    }

    /// Where this host stands at that moment.
    pub fn standing(&self, now: Duration) -> Standing {
        if let Some(term) = self.term.filter(|term| now < term.until) {
            return Standing::Owner { epoch: term.epoch };
        }
        let observed = self.observed.as_ref().filter(|observed| !observed.record.holder.is_empty());
        Standing::Follower { holder: observed.map(|observed| observed.record.holder.clone()) }
    }

    /// Whether somebody else goes by this host's name: another host, or a second agent on this one.
    pub fn has_namesake(&self) -> bool {
        // A write of this process may take effect long after its request timed out.
        let is_foreign = |it: &Observed| !it.ours && it.record.renewed > self.stamp;
        self.observed.as_ref().is_some_and(|it| is_foreign(it) && it.record.holder == self.name)
    }

    /// Whether this host has given up the lease, as far as anybody can know.
    pub fn is_out(&self) -> bool {
        !self.fit && !self.holds() && self.pending.is_none() && self.tried.is_empty()
    }

    /// Takes in what has happened, and says what is to be done about it.
    pub fn step(&mut self, now: Now, event: Event) -> Vec<Action> {
        let mut actions = Vec::new();
        match event {
            Event::Wake => {}
            Event::Heard(sight) => self.heard(now, sight, &mut actions),
            Event::Answered(answer) => self.answered(now, answer, &mut actions),
            Event::Fit(fit) => {
                if std::mem::replace(&mut self.fit, fit) != fit {
                    self.next = now.boot;
                }
                if !fit {
                    self.withdraw(&mut actions);
                }
            }
            Event::Waits(waits) => {
                let changes = std::mem::replace(&mut self.waits, waits) != waits;
                if changes && !self.holds() && self.observed.is_some() {
                    self.plan(now);
                }
            }
        }
        if self.term.is_some_and(|term| term.until <= now.boot) {
            // The kernel knew that before.
            self.term = None;
        }
        if self.pending.is_none()
            && let Some(request) = self.request(now)
        {
            // An agent that was killed may have left a term that this one knows nothing of.
            let releases =
                matches!(&request, Request::Write { record, .. } if record.holder.is_empty());
            if releases && !actions.contains(&Action::Withdraw) {
                actions.push(Action::Withdraw);
            }
            actions.push(Action::Ask(request));
        }
        actions
    }

    /// Whether the Lease names this very host, or did until it was deleted and is to do so again.
    fn holds(&self) -> bool {
        let ours = |observed: &&Observed| observed.ours && observed.record.holder == self.name;
        let observed = self.observed.as_ref().filter(ours);
        observed.is_some_and(|observed| self.fit || observed.version.is_some())
    }

    fn heard(&mut self, now: Now, sight: Sight, actions: &mut Vec<Action>) {
        if self.is_known(&sight) {
            return;
        }
        let record = sight.lease.as_ref().map(|(_, record)| record);
        let tried = record.is_some_and(|record| self.sent(record).is_some());
        let edited = record.is_some_and(|record| self.is_edited(record));
        let old = |it: &Record| it.holder == self.name && it.renewed <= self.stamp;
        if record.is_some_and(|record| !tried && !edited && old(record)) {
            // This host has written that itself, and something newer since.
            return;
        }
        // What the watch shows may be older than what is known. That makes a follower wait for
        // longer, but it must not depose an owner.
        let adopts = match self.pending {
            None => tried || !self.holds(),
            Some(Pending::Write) => tried,
            // Its answer may be older still.
            Some(Pending::Look { .. }) => false,
        };
        if adopts {
            self.see(now, sight, actions);
            self.plan(now);
        } else {
            self.doubt = Some(sight);
        }
    }

    fn answered(&mut self, now: Now, answer: Answer, actions: &mut Vec<Action>) {
        let Some(pending) = self.pending.take() else { return };
        match answer {
            Answer::Is(sight) => {
                let changed = !self.is_known(&sight);
                self.see(now, sight, actions);
                if changed || pending != (Pending::Look { after_conflict: true }) {
                    self.plan(now);
                }
                if !self.fit {
                    // Nobody can wait for what may never come.
                    self.tried.clear();
                }
            }
            Answer::Written(version) => {
                if let Some(tried) = self.tried.last() {
                    let lease = Some((version, tried.record.clone()));
                    self.see(now, Sight { lease }, actions);
                }
                self.plan(now);
            }
            // What came first has been heard of already.
            Answer::Conflict if !self.holds() && self.doubt.is_some() => {
                if let Some(sight) = self.doubt.take() {
                    self.see(now, sight, actions);
                }
                self.plan(now);
            }
            Answer::Conflict => {
                self.next = now.boot + self.pause();
                self.pending = Some(Pending::Look { after_conflict: true });
                actions.push(Action::Ask(Request::Look));
            }
            Answer::Lost => self.next = now.boot + self.pause(),
        }
        if self.doubt.as_ref().is_some_and(|doubt| self.is_known(doubt)) {
            self.doubt = None;
        }
    }

    /// Whether this is what the Lease says, but for what somebody has changed by hand.
    fn is_edited(&self, record: &Record) -> bool {
        let observed = self.observed.as_ref().map(|observed| &observed.record);
        observed.is_some_and(|observed| record != observed && record.is_edit_of(observed))
    }

    fn is_known(&self, sight: &Sight) -> bool {
        let version = sight.lease.as_ref().map(|(version, _)| version);
        self.observed.as_ref().is_some_and(|observed| observed.version.as_ref() == version)
    }

    /// Takes in what the Lease says. Whatever shows a write of this host proves that it succeeded.
    fn see(&mut self, now: Now, sight: Sight, actions: &mut Vec<Action>) {
        if self.is_known(&sight) {
            return;
        }
        let sent = sight.lease.as_ref().and_then(|(_, record)| self.sent(record));
        self.tried.clear();
        let before = self.observed.take();
        let Some((version, record)) = sight.lease else {
            // Whoever owns it goes on, and makes it anew as soon as he hears of this.
            let ours = self.term.is_some_and(|term| now.boot < term.until);
            let (record, free) = match before {
                Some(Observed { record, .. }) => {
                    let length = self.timing.lease.max(record.duration());
                    (record, now.boot + length)
                }
                None => (Record::default(), now.boot),
            };
            self.observed = Some(Observed { version: None, record, since: now.boot, free, ours });
            return;
        };
        let mut shorter = false;
        let (since, free, ours) = match &before {
            // Somebody has changed a label.
            Some(observed) if observed.record == record => {
                (observed.since, observed.free, observed.ours)
            }
            Some(observed) if record.is_edit_of(&observed.record) => {
                let own = observed.ours && observed.record.holder == self.name;
                if own && (record.holder.is_empty() || record.holder == self.name) {
                    // Nobody else has it, and the others wait.
                    shorter = record.duration() < observed.record.duration();
                    (now.boot, now.boot, true)
                } else {
                    // The holder may not know of it yet.
                    let length = observed.record.term().max(record.term());
                    (now.boot, now.boot + length, false)
                }
            }
            Some(observed) => (now.boot, self.free(now, &record, observed), sent.is_some()),
            // The process before this one on the same host, which is believed to be gone.
            None => {
                let free = now.boot + record.term();
                (now.boot, free, sent.is_some() || record.holder == self.name)
            }
        };
        if ours {
            self.stamp = self.stamp.max(record.renewed);
        }
        let (duration, epoch) = (record.duration(), record.transitions.into());
        self.observed = Some(Observed { version: Some(version), record, since, free, ours });
        if !self.holds() || shorter {
            self.withdraw(actions);
        } else if let Some(sent) = sent {
            let usable = Timing::usable(duration);
            let usable = if self.fenced { usable } else { usable.min(self.timing.renew) };
            self.extend(now, Term { epoch, until: sent + usable }, actions);
        }
    }

    /// When another may take a lease that says this since now.
    fn free(&self, now: Now, record: &Record, before: &Observed) -> Duration {
        // A client-go that stood still for longer than its lease gives back, when it goes on, what
        // somebody else holds by then. Whoever that is needs a moment to hear of it.
        let doubtful = record.is_released_by_client_go() && !before.ours;
        now.boot + if doubtful { self.timing.retry } else { record.term() }
    }

    fn sent(&self, record: &Record) -> Option<Duration> {
        self.tried.iter().find(|tried| tried.record == *record).map(|tried| tried.sent)
    }

    fn extend(&mut self, now: Now, term: Term, actions: &mut Vec<Action>) {
        if self.fit && term.until > now.boot {
            self.term = Some(term);
            actions.push(Action::Offer(term));
        }
    }

    fn withdraw(&mut self, actions: &mut Vec<Action>) {
        if self.term.take().is_some() {
            actions.push(Action::Withdraw);
        }
    }

    /// When to do something next, after the Lease has said something new.
    fn plan(&mut self, now: Now) {
        let Some(observed) = &self.observed else { return };
        let (free, since) = (observed.free, observed.since);
        self.next = if self.holds() {
            // At once where an agent has just started, and where the Lease was deleted.
            let owns = self.fit && self.term.is_some() && observed.version.is_some();
            if owns { since + self.timing.retry } else { now.boot }
        } else {
            // While the watch shows the holder's renewals nobody has to look.
            let look = now.boot + self.timing.retry.mul_f64(1.2 + self.chance());
            // The first of many has time to be seen before the others try.
            let haste = self.timing.retry.mul_f64(self.chance() / 40.0);
            if self.fit { look.min((free + self.courtesy()).max(now.boot) + haste) } else { look }
        };
    }

    /// For how long a lease that is free is left to others.
    fn courtesy(&self) -> Duration {
        if self.waits { OTHERS_FIRST } else { Duration::ZERO }
    }

    /// Before something that has not worked is tried again.
    fn pause(&mut self) -> Duration {
        self.timing.retry.mul_f64(0.5 + self.chance() / 2.0)
    }

    fn request(&mut self, now: Now) -> Option<Request> {
        let doubt = self.doubt.take().is_some();
        if !doubt && now.boot < self.next {
            return None;
        }
        let write = match &self.observed {
            Some(observed) if !doubt => self.write(now, observed),
            _ => None,
        };
        let Some(record) = write else {
            self.pending = Some(Pending::Look { after_conflict: false });
            return Some(Request::Look);
        };
        self.stamp = record.renewed;
        if self.tried.len() == TRIED {
            self.tried.remove(0);
        }
        self.tried.push(Tried { record: record.clone(), sent: now.boot });
        self.pending = Some(Pending::Write);
        let over = self.observed.as_ref().and_then(|observed| observed.version.clone());
        Some(Request::Write { over, record })
    }

    /// What the Lease should say instead, if this host may say so.
    fn write(&self, now: Now, observed: &Observed) -> Option<Record> {
        // client-go tells records apart by whole seconds: one that it takes for the last one extends
        // nothing in its eyes. So no second is written twice, whatever the clock does.
        const SECOND: i64 = 1_000_000;
        let stamp = now.wall.max((self.stamp.div_euclid(SECOND) + 1) * SECOND);
        // Others round up too, and what says the time that was there before is taken for an edit.
        let stamp = stamp + i64::from(stamp == observed.record.renewed);
        match (self.holds(), self.fit) {
            (true, true) => Some(Record {
                seconds: self.timing.lease.as_secs() as u32,
                renewed: stamp,
                ..observed.record.clone()
            }),
            (true, false) => Some(observed.record.released(stamp)),
            (false, true) if observed.free + self.courtesy() <= now.boot => Some(Record {
                holder: self.name.clone(),
                seconds: self.timing.lease.as_secs() as u32,
                acquired: stamp,
                renewed: stamp,
                transitions: match &observed.version {
                    // There has never been one.
                    None if observed.record == Record::default() => 0,
                    _ => observed.record.next_transitions(),
                },
            }),
            (false, _) => None,
        }
    }

    /// From zero to just below one. Splitmix64.
    fn chance(&mut self) -> f64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.random;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^= mixed >> 31;
        (mixed >> 11) as f64 / (1u64 << 53) as f64
    }
}
