//! The probe schedule and liveness state of one peer address. Performs no I/O.

use std::collections::VecDeque;
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use kube_vip_base::cadence::{LAPSE, ROUND, rounds};
use kube_vip_common::clock::AGENT_TIMEOUT_SECONDS;
use kube_vip_common::probe::Message;
use tokio::time::Instant;

use super::saved::Blockage;
use super::tcp::{Segment, TcpTest};
use super::verifier::Verifier;
use crate::linux::beat;
use crate::view::{Paths, Probe, ProbeReply, Served, StatefulSides};

/// The probe interval for a new peer, so that a starting cluster converges quickly.
const FAST_INTERVAL: Duration = rounds(0.1);
/// How long a new peer is probed at the fast interval.
const FAST_DURATION: Duration = rounds(3.0);
/// Grace period before a new or restarted peer can be declared silent.
pub(super) const INITIAL_TIMEOUT: Duration = rounds(0.5);
/// The same for a peer that is probed less often, and so never at the fast interval.
const SLOW_INITIAL_TIMEOUT: Duration = rounds(2.5);
/// Probing pauses this long after a `Goodbye`, while the peer detaches its programs.
pub(super) const GOODBYE_DELAY: Duration = rounds(2.0);
/// Consecutive losses of full-size probes, while small ones succeed, that indicate a path MTU black hole (RFC 8899
/// §5.1.2, `MAX_PROBES`).
const MAX_FULL_SIZE_LOSSES: u32 = 3;
/// How long a peer's notices stay valid; longer than a data plane without an agent counts as a peer. They must
/// expire, because an older version that sends none may replace the agent.
const NOTICE_LIFETIME: Duration = rounds(40.0);
/// Maximum number of outstanding probes. Replies to older ones are ignored.
const MAX_OUTSTANDING: usize = 8;
/// Challenges rotate at this interval, and stay valid for one more.
const CHALLENGE_INTERVAL: Duration = rounds(2.0);

/// The probe state of one peer address.
pub(super) struct PeerState {
    pub(super) verifier: Verifier,
    /// `None` on a host that forwards nothing.
    pub(super) tcp: Option<TcpTest>,
    /// What [`Self::probe`] keeps saying until the first TCP test has ended.
    before_answer: Option<Probe>,
    /// When the peer appeared or returned.
    since: Instant,
    due: Instant,
    /// Multiplies the intervals while the peer answers; see [`Pace`](crate::plan::Pace).
    factor: u32,
    /// Silence counts from here: the last reply, or the end of the longer interval after it.
    expected_since: Instant,
    /// When the last probe was sent.
    sent: Instant,
    /// The peer is not declared silent before this time.
    grace_until: Instant,
    outstanding: VecDeque<PendingProbe>,
    answer: Option<ProbeReply>,
    /// Consecutive unanswered full-size probes.
    full_size_losses: u32,
    state: State,
    /// The VIPs that the peer serves, and when it reported them.
    served: Option<(Instant, Served)>,
    /// Whether a `Hello` has arrived since the last reply.
    greeted: bool,
    challenge: Challenge,
    /// Something has happened since the last regular notice.
    has_news: bool,
    /// When the peer last sent a valid proof. After that, unproven notices only trigger a challenge.
    proved: Option<Instant>,
    /// The peer's latest challenge, to be echoed as proof; 0 if none.
    peer_challenge: u64,
    nonces: RandomState,
    random_counter: u64,
}

struct PendingProbe {
    nonce: u64,
    is_full_size: bool,
}

/// The current and previous nonce sent to the peer, which its notices must echo.
struct Challenge {
    since: Instant,
    current: u64,
    previous: u64,
}

impl Challenge {
    /// No notice can echo it.
    fn none(now: Instant) -> Self {
        Self { since: now, current: 0, previous: 0 }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Pending,
    Answered,
    Silent,
    Left,
}

impl PeerState {
    /// A new peer, whose first probe is due immediately.
    pub(super) fn new(now: Instant) -> Self {
        Self {
            verifier: Verifier::new(now),
            tcp: None,
            before_answer: None,
            since: now,
            due: now,
            factor: 1,
            expected_since: now,
            sent: now,
            grace_until: now + INITIAL_TIMEOUT,
            outstanding: VecDeque::new(),
            answer: None,
            full_size_losses: 0,
            state: State::Pending,
            served: None,
            greeted: false,
            has_news: true,
            challenge: Challenge::none(now),
            proved: None,
            peer_challenge: 0,
            nonces: RandomState::new(),
            random_counter: 0,
        }
    }

    pub(super) fn set_tests_tcp(&mut self, now: Instant, is_wanted: bool) {
        if !is_wanted {
            self.tcp = None;
        } else if self.tcp.is_none() {
            self.tcp = Some(TcpTest::new(now));
            self.before_answer = None;
        }
    }

    pub(super) fn inherit(&mut self, now: Instant, blockages: &[Blockage]) {
        self.verifier.inherit(now, blockages);

        let Some(tcp) = &mut self.tcp else { return };
        tcp.is_peer_blocked = blockages.contains(&Blockage::PeerOneWayTcp);
        if blockages.contains(&Blockage::OneWayTcp) {
            tcp.inherit_blockage();
        }
    }

    /// Returns the segments of the TCP test to send now.
    pub(super) fn poll_tcp(&mut self, now: Instant) -> Vec<Segment> {
        let Some(tcp) = &mut self.tcp else { return Vec::new() };
        let was_blocked = tcp.is_blocked();
        let segments = tcp.poll(now, self.factor);

        // The peer learns the result from a notice.
        if tcp.is_blocked() != was_blocked {
            self.probe_now(now);
        }
        segments
    }

    pub(super) fn stateful_sides(&self) -> StatefulSides {
        let mut sides = StatefulSides::default();
        if let Some(tcp) = &self.tcp {
            sides.here = tcp.is_blocked();
            sides.at_peer = tcp.is_peer_blocked;
        }
        sides
    }

    /// Returns whether the intervals have become much shorter, so that the next checks start at `soon`.
    pub(super) fn set_factor(&mut self, soon: Instant, factor: u32) -> bool {
        self.verifier.set_factor(factor);

        let is_sooner = 2 * factor <= self.factor;
        self.factor = factor;
        if is_sooner {
            self.probe_now(soon);
            self.verifier.verify_at(soon);
            if let Some(tcp) = &mut self.tcp {
                tcp.start_at(soon);
            }
        }
        is_sooner
    }

    /// When the next probe is due.
    pub(super) fn due(&self) -> Instant {
        self.due
    }

    /// Applies the silence timeout, and returns the due probes as (nonce, is full-size).
    pub(super) fn poll_probes(&mut self, now: Instant, tests_mtu: bool) -> Vec<(u64, bool)> {
        if now < self.due {
            return Vec::new();
        }
        self.verifier.expire_inherited(now);
        if let Some((reported_at, _)) = self.served
            && now - reported_at >= NOTICE_LIFETIME * self.factor
        {
            self.served = None;
        }

        let silence = now - self.expected_since;
        if self.has_timed_out(silence) && now >= self.grace_until {
            self.state = State::Silent;
        }

        self.sent = now;
        self.due = now + self.next_interval(now, silence);
        self.create_probes(tests_mtu)
    }

    /// Whether a peer that has been silent for this long counts as gone.
    fn has_timed_out(&self, silence: Duration) -> bool {
        match self.state {
            State::Pending => self.factor == 1 || silence >= SLOW_INITIAL_TIMEOUT,
            // After a pause of this process, the peer has not been asked.
            State::Answered => {
                silence >= LAPSE && self.answer.is_none_or(|last| last.at < self.sent)
            }
            State::Silent | State::Left => false,
        }
    }

    /// The time until the next probe: short for a new peer, and growing with the `silence` of one
    /// that does not answer.
    fn next_interval(&mut self, now: Instant, silence: Duration) -> Duration {
        if self.state == State::Answered {
            self.period()
        } else if self.factor == 1 && now - self.since < FAST_DURATION {
            FAST_INTERVAL
        } else {
            // The interval grows gradually, so that the end of a short outage is noticed soon.
            self.period() * (silence.as_secs() as u32 / 4).clamp(1, self.factor)
        }
    }

    /// Returns new probes as (nonce, is full-size), and records them as outstanding.
    fn create_probes(&mut self, tests_mtu: bool) -> Vec<(u64, bool)> {
        let mut probes = vec![(self.next_random(), false)];
        if !tests_mtu {
            self.full_size_losses = 0;
        } else if self.state == State::Answered {
            // Full-size probes are only informative once the peer answers small ones.
            let is_lost = self.outstanding.iter().any(|probe| probe.is_full_size);
            self.full_size_losses =
                if is_lost { self.full_size_losses.saturating_add(1) } else { 0 };
            self.outstanding.retain(|probe| !probe.is_full_size);
            probes.push((self.next_random(), true));
        }

        for &(nonce, is_full_size) in &probes {
            self.outstanding.push_back(PendingProbe { nonce, is_full_size });
        }
        while self.outstanding.len() > MAX_OUTSTANDING {
            self.outstanding.pop_front();
        }
        probes
    }

    /// Moves the routine probes onto the beat.
    pub(super) fn align(&mut self, now: Instant) {
        align_to_beat(&mut self.due, now);
        align_to_beat(&mut self.verifier.due, now);
        if let Some(tcp) = &mut self.tcp {
            align_to_beat(&mut tcp.due, now);
        }
    }

    /// Records a probe reply. Returns whether it was expected.
    pub(super) fn answered(&mut self, now: Instant, message: &Message) -> bool {
        let position = self.outstanding.iter().position(|probe| probe.nonce == message.nonce);
        // Ignore unknown and expired nonces.
        let Some(probe) = position.and_then(|index| self.outstanding.remove(index)) else {
            return false;
        };
        if probe.is_full_size {
            self.full_size_losses = 0;
        }

        let Message { hash, digest, age, version, .. } = *message;
        let answer = ProbeReply {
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

        self.expected_since = now;
        // A peer that answers is probed at its slower pace, unless another probe has been
        // requested for very soon.
        if self.factor > 1 && self.due > now + FAST_INTERVAL {
            self.due = self.sent + self.period() * self.factor;
            self.expected_since = self.due - ROUND;
        }

        if self.answer.is_none() {
            self.before_answer = Some(self.probe());
        }
        self.answer = Some(answer);
        self.state = State::Answered;
        self.greeted = false;
        true
    }

    /// Handles `Hello`: probes immediately and restarts the grace period. `Hello` is unauthenticated, so it counts
    /// only once until the peer replies.
    pub(super) fn handle_hello(&mut self, now: Instant) {
        if self.greeted {
            return;
        }
        self.greeted = true;
        self.make_due(now);
        self.grace_until = now + INITIAL_TIMEOUT;

        // The peer may have been upgraded to a release that answers the test.
        if let Some(tcp) = &mut self.tcp {
            tcp.start_at(now);
        }
    }

    /// Handles the return of a host that was silent at `silent_at`. It may have rebooted, so earlier replies are void.
    pub(super) fn handle_return(&mut self, now: Instant, silent_at: Instant) {
        if self.answer.is_some_and(|answer| answer.at > silent_at) {
            return;
        }

        if self.state == State::Answered {
            self.state = State::Silent;
        }
        self.since = now;
        self.probe_now(now);
    }

    /// Handles `Serves`. If the peer's VIPs changed, ours are sent immediately. Returns true if the peer must be
    /// challenged first.
    pub(super) fn handle_serves(
        &mut self,
        now: Instant,
        served: Option<Served>,
        proof: u64,
    ) -> bool {
        let has_changed = self.served.map(|(_, known)| known) != served;
        let is_proven = self.verify_proof(now, proof);
        // An unproven notice may be spoofed, so a change in it only earns a challenge.
        if !is_proven && self.can_prove(now) {
            return has_changed;
        }

        if is_proven && self.state == State::Left {
            // The `Goodbye` was spoofed.
            self.due = now;
        }
        if has_changed {
            self.probe_now(now);
        } else if self.state == State::Silent && self.factor > 1 {
            self.probe_now(self.sent + ROUND);
        }
        self.served = served.map(|served| (now, served));
        false
    }

    /// The current challenge for the peer, rotated if due.
    pub(super) fn challenge(&mut self, now: Instant) -> u64 {
        let Challenge { since, current, .. } = self.challenge;
        if current == 0 || now - since >= CHALLENGE_INTERVAL {
            self.challenge =
                Challenge { since: now, current: self.next_random(), previous: current };
        }
        self.challenge.current
    }

    /// Records the peer's challenge.
    pub(super) fn record_challenge(&mut self, nonce: u64) {
        self.peer_challenge = nonce;
    }

    /// The proof to include in notices to the peer.
    pub(super) fn proof(&self) -> u64 {
        self.peer_challenge
    }

    /// Whether a notice with this proof is authentic. If so, the time is recorded.
    pub(super) fn verify_proof(&mut self, now: Instant, proof: u64) -> bool {
        let Challenge { since, current, previous } = self.challenge;
        let is_valid = proof != 0
            && (proof == current || proof == previous)
            && now - since < 2 * CHALLENGE_INTERVAL * self.factor;
        if is_valid {
            self.proved = Some(now);
        }
        is_valid
    }

    /// Whether the peer has recently sent a valid proof. Older versions never do.
    fn can_prove(&self, now: Instant) -> bool {
        self.proved.is_some_and(|at| now - at < NOTICE_LIFETIME * self.factor)
    }

    /// Makes the next probe and `Serves` notice due now.
    pub(super) fn probe_now(&mut self, now: Instant) {
        // A departing peer's programs would still answer.
        if self.state != State::Left {
            self.make_due(self.due.min(now));
        }
    }

    /// Whether a notice goes with the next probe. At rest, only a new challenge needs one.
    pub(super) fn take_notice(&mut self, now: Instant) -> bool {
        std::mem::take(&mut self.has_news)
            || self.state != State::Answered
            || !self.can_prove(now)
            || now - self.challenge.since >= CHALLENGE_INTERVAL
    }

    fn make_due(&mut self, due: Instant) {
        self.has_news = true;
        self.due = due;
        self.expected_since = self.expected_since.min(due);
    }

    /// Handles `Goodbye`. Outstanding probes are discarded, because the peer's programs answer until they are
    /// detached. Returns true if the notice is unproven and the peer must be challenged.
    pub(super) fn handle_goodbye(&mut self, now: Instant, proof: u64) -> bool {
        let is_proven = self.verify_proof(now, proof);
        // Older versions never send a proof, so their notices are taken on trust.
        if is_proven || !self.can_prove(now) {
            if self.state != State::Left {
                self.due = now + GOODBYE_DELAY;
                self.expected_since = now;
            }
            self.state = State::Left;
            self.outstanding.clear();
            // Invalidate earlier proofs; the peer may also return as an older version.
            self.challenge = Challenge::none(now);
            self.proved = None;
        }
        !is_proven
    }

    /// The peer's configuration digest while its data plane answers. Paths are verified only then.
    pub(super) fn digest(&self) -> Option<u64> {
        if self.state != State::Answered {
            return None;
        }
        self.answer.map(|answer| answer.digest)
    }

    pub(super) fn has_agent(&self) -> bool {
        self.state == State::Answered
            && self.answer.is_some_and(|answer| answer.age < AGENT_TIMEOUT_SECONDS)
    }

    /// When a liveness probe or a round of path probes is next due.
    pub(super) fn next_timer(&self) -> Instant {
        if self.digest().is_none() {
            return self.due();
        }

        let mut next = self.due();
        if let Some(due) = self.verifier.due() {
            next = next.min(due);
        }
        if let Some(tcp) = &self.tcp {
            next = next.min(tcp.due);
        }
        next
    }

    /// The peer's current status.
    pub(super) fn probe(&self) -> Probe {
        // The first reply is withheld until the first TCP test has shown how the peer can be used.
        if self.state == State::Answered
            && self.tcp.as_ref().is_some_and(TcpTest::is_awaited)
            && let Some(earlier) = self.before_answer
        {
            return earlier;
        }

        match (self.state, self.answer) {
            (State::Pending, _) => Probe::Pending,
            (State::Answered, Some(answer)) => {
                let served = self.served.map(|(_, served)| served);
                let narrow = self.full_size_losses >= MAX_FULL_SIZE_LOSSES;
                let paths = self.verifier.paths();
                Probe::Answered(ProbeReply { narrow, paths, served, ..answer })
            }
            (State::Left, _) => Probe::Left,
            _ => Probe::Silent,
        }
    }

    /// [`ROUND`] with jitter.
    fn period(&mut self) -> Duration {
        let jitter = Duration::from_millis(self.next_random() % (ROUND.as_millis() as u64 / 5));
        ROUND - ROUND / 10 + jitter
    }

    /// An unpredictable number, for nonces and jitter.
    fn next_random(&mut self) -> u64 {
        self.random_counter += 1;
        self.nonces.hash_one(self.random_counter)
    }
}

fn align_to_beat(due: &mut Instant, now: Instant) {
    if *due > now + ROUND / 2 {
        *due = beat::nearest(*due);
    }
}
