//! One address that is asked: when next, and what its answers and its silence mean. No I/O.

use std::collections::VecDeque;
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use kube_vip_common::probe::Message;
use tokio::time::Instant;

use super::verifier::Verifier;
use crate::view::{Answer, Paths, Probe, Served};

/// Between two questions, on average.
const PERIOD: Duration = Duration::from_secs(1);
/// Between the first questions, so that a cluster that starts need not wait.
const HASTE: Duration = Duration::from_millis(100);
/// For so long questions are asked in haste.
const HASTY: Duration = Duration::from_secs(3);
/// An address that has just been named is not judged before.
pub(super) const PATIENCE: Duration = Duration::from_millis(500);
/// Silence for so long means that nobody is there: three questions went unanswered.
pub(super) const SILENCE: Duration = Duration::from_millis(3500);
/// Who has said goodbye is not asked before it has had the time to go.
pub(super) const PARTING: Duration = Duration::from_secs(2);
/// So many questions of full size in a row without an answer, while short ones get theirs, mean
/// that such packets do not arrive and nobody says so (RFC 8899 §5.1.2, `MAX_PROBES`).
const WIDE_LOST: u32 = 3;
/// What an agent has said that it serves counts for so long: longer than its host is taken for a peer
/// without it. An older version, which never says so, may have taken its place.
const MEMORY: Duration = Duration::from_secs(40);
/// Answers that come later are not waited for.
const WAITED_FOR: usize = 8;
/// A challenge is as good as new for so long, and counts for as long again.
const CHALLENGE: Duration = Duration::from_secs(2);

/// An address that is asked.
pub(super) struct Asked {
    pub(super) verifier: Verifier,
    since: Instant,
    due: Instant,
    /// Silence means nothing before.
    judged_from: Instant,
    waiting: VecDeque<Question>,
    answer: Option<Answer>,
    /// Questions of full size without an answer since the last one with one.
    wide_lost: u32,
    state: State,
    /// What it serves, and when it said so.
    served: Option<(Instant, Served)>,
    /// It has said hello since its last answer.
    greeted: bool,
    challenge: Challenge,
    /// When its agent last proved a notice. From then on those without proof only make this host ask.
    proved: Option<Instant>,
    /// What it wants to hear from this host as a proof; 0 before it asks.
    wanted: u64,
    nonces: RandomState,
    count: u64,
}

struct Question {
    nonce: u64,
    wide: bool,
}

/// What only whoever is at that address is told, and its notices repeat.
struct Challenge {
    since: Instant,
    now: u64,
    before: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Pending,
    Answered,
    Silent,
    Left,
}

impl Asked {
    /// Named now, and asked at once.
    pub(super) fn new(now: Instant) -> Self {
        Self {
            verifier: Verifier::new(now),
            since: now,
            due: now,
            judged_from: now + PATIENCE,
            waiting: VecDeque::new(),
            answer: None,
            wide_lost: 0,
            state: State::Pending,
            served: None,
            greeted: false,
            challenge: Challenge { since: now, now: 0, before: 0 },
            proved: None,
            wanted: 0,
            nonces: RandomState::new(),
            count: 0,
        }
    }

    /// When it is to be asked next.
    pub(super) fn due(&self) -> Instant {
        self.due
    }

    /// Judges the silence, and returns the questions that are due: a number for each, and whether it
    /// is of full size.
    pub(super) fn ask(&mut self, now: Instant, wide: bool) -> Vec<(u64, bool)> {
        if now < self.due {
            return Vec::new();
        }
        let silent = match (self.state, &self.answer) {
            (State::Pending, _) => true,
            (State::Answered, Some(answer)) => now - answer.at >= SILENCE,
            _ => false,
        };
        if silent && now >= self.judged_from {
            self.state = State::Silent;
        }
        self.served = self.served.filter(|(at, _)| now - *at < MEMORY);
        let hasty = self.state != State::Answered && now - self.since < HASTY;
        let jitter = self.number() % (PERIOD.as_millis() as u64 / 5);
        let period = PERIOD - PERIOD / 10 + Duration::from_millis(jitter);
        self.due = now + if hasty { HASTE } else { period };
        let mut questions = vec![(self.number(), false)];
        // Before anybody answers at all there is nothing to be learnt about sizes.
        if wide && self.state == State::Answered {
            let earlier = self.waiting.iter().any(|question| question.wide);
            self.wide_lost = if earlier { self.wide_lost.saturating_add(1) } else { 0 };
            self.waiting.retain(|question| !question.wide);
            questions.push((self.number(), true));
        }
        if !wide {
            self.wide_lost = 0;
        }
        self.waiting.extend(questions.iter().map(|&(nonce, wide)| Question { nonce, wide }));
        while self.waiting.len() > WAITED_FOR {
            self.waiting.pop_front();
        }
        questions
    }

    /// An answer came.
    pub(super) fn answered(&mut self, now: Instant, message: &Message) {
        let asked = self.waiting.iter().position(|question| question.nonce == message.nonce);
        // Nobody was asked that, or not lately.
        let Some(question) = asked.and_then(|index| self.waiting.remove(index)) else { return };
        if question.wide {
            self.wide_lost = 0;
        }
        let Message { hash, digest, age, version, .. } = *message;
        let answer = Answer {
            at: now,
            version,
            hash,
            digest,
            age,
            stale: false,
            narrow: false,
            paths: Paths::default(),
            served: None,
        };
        self.answer = Some(answer);
        self.state = State::Answered;
        self.greeted = false;
    }

    /// Its data plane works from now on, it says. If it did not for a moment, that is over. Anybody can say
    /// that, so it counts once until it answers.
    pub(super) fn greeted(&mut self, now: Instant) {
        if !std::mem::replace(&mut self.greeted, true) {
            self.due = now;
            self.judged_from = now + PATIENCE;
        }
    }

    /// It has these VIPs, it says. Where that is new it may not know yet what this host has. True where it
    /// has to prove it first.
    pub(super) fn serves(&mut self, now: Instant, served: Option<Served>, proof: u64) -> bool {
        let is_new = self.served.map(|(_, known)| known) != served;
        let proves = self.proves(now, proof);
        if !proves && self.can_prove(now) {
            return is_new;
        }
        if proves && self.state == State::Left {
            // It was somebody else who said goodbye.
            self.due = now;
        }
        if is_new {
            self.hasten(now);
        }
        self.served = served.map(|served| (now, served));
        false
    }

    /// What it has to repeat, so that nobody else can speak for it.
    pub(super) fn challenge(&mut self, now: Instant) -> u64 {
        if self.challenge.now == 0 || now - self.challenge.since >= CHALLENGE {
            self.challenge =
                Challenge { since: now, now: self.number(), before: self.challenge.now };
        }
        self.challenge.now
    }

    /// It wants this repeated.
    pub(super) fn challenged(&mut self, nonce: u64) {
        self.wanted = nonce;
    }

    /// The proof for what it is told now.
    pub(super) fn proof(&self) -> u64 {
        self.wanted
    }

    /// Whether a notice with this proof is authentic.
    pub(super) fn proves(&mut self, now: Instant, proof: u64) -> bool {
        let Challenge { since, now: this, before } = self.challenge;
        let proves =
            proof != 0 && (proof == this || proof == before) && now - since < 2 * CHALLENGE;
        if proves {
            self.proved = Some(now);
        }
        proves
    }

    /// Whether its agent knows how to prove what it says: older versions do not.
    fn can_prove(&self, now: Instant) -> bool {
        self.proved.is_some_and(|at| now - at < MEMORY)
    }

    /// It is asked now, and told what this host has.
    pub(super) fn hasten(&mut self, now: Instant) {
        // Who is leaving is let go.
        if self.state != State::Left {
            self.due = self.due.min(now);
        }
    }

    /// It is leaving, it says. What it was asked before is not waited for: its programs answer to
    /// the end. True where it has to prove it: somebody else may have said that.
    pub(super) fn left(&mut self, now: Instant, proof: u64) -> bool {
        let proves = self.proves(now, proof);
        if proves || !self.can_prove(now) {
            if self.state != State::Left {
                self.due = now + PARTING;
            }
            self.state = State::Left;
            self.waiting.clear();
            // What it said before this proves nothing any more, and another version may come back.
            self.challenge = Challenge { since: now, now: 0, before: 0 };
            self.proved = None;
        }
        !proves
    }

    /// The digest of its data plane, while that answers. Paths are verified only then.
    pub(super) fn digest(&self) -> Option<u64> {
        self.answer.as_ref().filter(|_| self.state == State::Answered).map(|it| it.digest)
    }

    /// When a question or a round of path probes is due.
    pub(super) fn next_timer(&self) -> Instant {
        let paths = self.digest().and(self.verifier.due());
        paths.map_or(self.due(), |paths| paths.min(self.due()))
    }

    /// What is known now.
    pub(super) fn probe(&self) -> Probe {
        match (self.state, self.answer) {
            (State::Pending, _) => Probe::Pending,
            (State::Answered, Some(answer)) => {
                let served = self.served.map(|(_, served)| served);
                let (narrow, paths) = (self.wide_lost >= WIDE_LOST, self.verifier.paths());
                Probe::Answered(Answer { narrow, paths, served, ..answer })
            }
            (State::Left, _) => Probe::Left,
            _ => Probe::Silent,
        }
    }

    /// A number that nobody else can guess.
    fn number(&mut self) -> u64 {
        self.count += 1;
        self.nonces.hash_one(self.count)
    }
}
