//! A step-by-step model of client-go 0.36's `leaderelection` with `ReleaseOnCancel`, including its apparent bugs.

use std::time::Duration;

use kube_vip_kubernetes::lease::{Answer, Now, ObservedLease, Record, Request, Timing};

use crate::rng::Rng;

/// A client-go elector in a process that restarts when the election ends.
#[derive(Clone, Debug)]
pub(crate) struct ClientGo {
    name: String,
    timing: Timing,
    rng: Rng,
    phase: Phase,
    /// When the pause ends.
    next: Duration,
    /// The renew deadline, while leading.
    deadline: Option<Duration>,
    started: Now,
    observed: Record,
    observed_at: Duration,
    /// The last record, at the one-second resolution of its JSON form.
    raw: Option<Record>,
    /// The write in flight.
    written: Record,
    version: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Pause,
    /// The leader's optimistic update, without a prior read.
    Fast,
    Get,
    Write,
    ReleaseGet,
    ReleaseWrite,
}

impl ClientGo {
    pub(crate) fn new(name: String, timing: Timing, now: Now, mut rng: Rng) -> Self {
        Self {
            name,
            timing,
            rng: Rng(rng.next()),
            phase: Phase::Pause,
            next: now.boot,
            deadline: None,
            started: now,
            observed: Record::default(),
            observed_at: Duration::ZERO,
            raw: None,
            written: Record::default(),
            version: None,
        }
    }

    /// Whether it believes that it leads.
    pub(crate) fn leads(&self) -> bool {
        self.deadline.is_some()
    }

    pub(crate) fn wake(&self) -> Duration {
        let deadline = self.deadline.unwrap_or(Duration::MAX);
        match self.phase {
            Phase::Pause => self.next.min(deadline),
            Phase::ReleaseGet | Phase::ReleaseWrite => Duration::MAX,
            _ => deadline,
        }
    }

    pub(crate) fn woken(&mut self, now: Now) -> Option<Request> {
        if self.deadline.is_some_and(|deadline| deadline <= now.boot) {
            return self.cancel(now);
        }
        if self.phase != Phase::Pause || now.boot < self.next {
            return None;
        }
        self.started = now;
        if self.is_leader() && self.is_valid(now) {
            let old = self.observed.clone();
            let record =
                Record { acquired: old.acquired, transitions: old.transitions, ..self.own() };
            return Some(self.write(Phase::Fast, record));
        }
        self.phase = Phase::Get;
        Some(Request::Look)
    }

    /// Cancels the context: a leader releases the Lease and restarts.
    pub(crate) fn cancel(&mut self, now: Now) -> Option<Request> {
        if !self.leads() {
            return None;
        }
        self.deadline = None;
        self.started = now;
        self.phase = Phase::ReleaseGet;
        Some(Request::Look)
    }

    pub(crate) fn answered(&mut self, now: Now, answer: &Answer) -> Option<Request> {
        match (self.phase, answer) {
            (Phase::Pause, _) => None,
            (Phase::Fast | Phase::Write, Answer::Written(version)) => {
                self.version = Some(version.clone());
                self.observe(now, self.written.clone());
                self.done(now, true)
            }
            (Phase::Fast, _) => {
                self.phase = Phase::Get;
                Some(Request::Look)
            }
            (Phase::Get, Answer::Is(ObservedLease { lease: None })) => {
                self.version = None;
                Some(self.write(Phase::Write, self.own()))
            }
            (Phase::Get, Answer::Is(ObservedLease { lease: Some((version, record)) })) => {
                self.version = Some(version.clone());
                let raw = as_json(record);
                if self.raw.as_ref() != Some(&raw) {
                    self.observe(now, record.clone());
                    self.raw = Some(raw);
                }
                let held = !record.holder.is_empty() && self.is_valid(self.started);
                if held && !self.is_leader() {
                    return self.done(now, false);
                }
                let own = self.own();
                let record = match self.is_leader() {
                    true => Record { acquired: record.acquired, transitions: record.transitions, ..own },
                    false => Record { transitions: record.transitions + 1, ..own },
                };
                Some(self.write(Phase::Write, record))
            }
            (Phase::Get | Phase::Write, _) => self.done(now, false),
            (Phase::ReleaseGet, Answer::Is(ObservedLease { lease: Some((version, record)) }))
                // client-go checks its cached record, not the one that it has just read.
                if self.is_leader() =>
            {
                self.version = Some(version.clone());
                let (stamp, transitions) = (self.started.wall, record.transitions);
                let holder = String::new();
                let released =
                    Record { holder, seconds: 1, acquired: stamp, renewed: stamp, transitions };
                Some(self.write(Phase::ReleaseWrite, released))
            }
            (Phase::ReleaseGet | Phase::ReleaseWrite, _) => {
                // kube-vip ends and is started again.
                let (name, rng) = (std::mem::take(&mut self.name), self.rng.clone());
                *self = Self::new(name, self.timing, now, rng);
                self.next = now.boot + Duration::from_secs(1);
                None
            }
        }
    }

    fn done(&mut self, now: Now, succeeded: bool) -> Option<Request> {
        self.phase = Phase::Pause;
        let retry = self.timing.retry;
        self.next = now.boot + retry;
        if succeeded {
            // The first renewal is immediate, later ones wait for the retry period. Each gets the full deadline.
            let pause = if self.leads() { retry } else { Duration::ZERO };
            self.next = now.boot + pause;
            self.deadline = Some(self.next + self.timing.renew);
        } else if !self.leads() {
            self.next += retry * self.rng.between(0, 1200) as u32 / 1000;
        }
        None
    }

    fn own(&self) -> Record {
        Record {
            holder: self.name.clone(),
            seconds: self.timing.lease.as_secs() as u32,
            acquired: self.started.wall,
            renewed: self.started.wall,
            transitions: 0,
        }
    }

    fn write(&mut self, phase: Phase, record: Record) -> Request {
        self.phase = phase;
        self.written = record.clone();
        Request::Write { over: self.version.clone(), record }
    }

    fn observe(&mut self, now: Now, record: Record) {
        self.observed = record;
        self.observed_at = now.boot;
    }

    fn is_leader(&self) -> bool {
        self.observed.holder == self.name
    }

    fn is_valid(&self, now: Now) -> bool {
        self.observed_at + self.observed.duration() > now.boot
    }
}

/// `metav1.Time` in JSON counts in whole seconds.
fn as_json(record: &Record) -> Record {
    let whole = |time: i64| time.div_euclid(1_000_000);
    Record { acquired: whole(record.acquired), renewed: whole(record.renewed), ..record.clone() }
}
