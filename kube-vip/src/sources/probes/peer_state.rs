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

/// The probe interval for a peer that answers, unless the cluster is large.
const USUAL_INTERVAL: Duration = ROUND;
/// A peer that has answered before counts as silent after this long, in which three probes are lost.
const SILENCE_TIMEOUT: Duration = LAPSE;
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
/// How long a peer's notices stay valid; longer than a data plane without an agent counts as a peer.
const NOTICE_LIFETIME: Duration = rounds(40.0);
/// Maximum number of outstanding probes. Replies to older ones are ignored.
const MAX_OUTSTANDING: usize = 8;
/// Challenges rotate at this interval, and stay valid for one more.
const CHALLENGE_INTERVAL: Duration = rounds(2.0);

/// The probe state of one peer address.
pub(super) struct PeerState {
    pub(super) verifier: Verifier,
    /// `None` on a host that forwards nothing.
    pub(super) tcp_test: Option<TcpTest>,
    /// What [`Self::status`] keeps saying until the first TCP test has ended.
    status_before_first_reply: Option<Probe>,
    /// When the peer appeared or returned.
    appeared_at: Instant,
    next_probe_at: Instant,
    /// Multiplies the intervals while the peer answers; see [`Pace`](crate::plan::Pace).
    slowdown: u32,
    /// Silence counts from here: the last reply, or the end of the longer interval after it.
    silence_start: Instant,
    last_probe_at: Instant,
    /// The peer is not declared silent before this time.
    grace_until: Instant,
    outstanding: VecDeque<LivenessProbe>,
    answer: Option<ProbeReply>,
    /// Consecutive unanswered full-size probes.
    lost_mtu_probes: u32,
    state: State,
    /// The VIPs that the peer serves, and when it reported them.
    peer_vips: Option<(Instant, Served)>,
    /// Whether a `Hello` has arrived since the last reply.
    has_handled_hello: bool,
    own_challenge: Challenge,
    /// Something has happened since the last regular notice.
    must_send_notice: bool,
    /// When the peer last sent a valid proof.
    last_proof_at: Option<Instant>,
    /// The peer's latest challenge, to be echoed as proof; 0 if none.
    peer_challenge: u64,
    nonce_hasher: RandomState,
    random_counter: u64,
}

/// A probe that the peer's eBPF programs answer.
#[derive(Clone, Copy)]
pub(super) struct LivenessProbe {
    pub(super) nonce: u64,
    /// It is padded to the MTU.
    pub(super) is_full_size: bool,
}

/// The current and previous nonce sent to the peer, which its notices must echo.
struct Challenge {
    since: Instant,
    current: u64,
    previous: u64,
}

impl Challenge {
    /// The state without a challenge. The value 0 means "none" in messages, and is never accepted as a proof.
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
            // Tests the network paths to the peer.
            verifier: Verifier::new(now),
            tcp_test: None,
            status_before_first_reply: None,
            appeared_at: now,
            next_probe_at: now,
            // The factor for the probe intervals, which is raised in a large cluster.
            slowdown: 1,
            silence_start: now,
            last_probe_at: now,
            grace_until: now + INITIAL_TIMEOUT,
            outstanding: VecDeque::new(),
            answer: None,
            lost_mtu_probes: 0,
            state: State::Pending,
            peer_vips: None,
            has_handled_hello: false,
            // The first probe is accompanied by a notice: a message with this host's VIPs.
            must_send_notice: true,
            // To rule out spoofing, each side sends a random challenge, which the other echoes as proof.
            own_challenge: Challenge::none(now),
            last_proof_at: None,
            peer_challenge: 0,
            // Random numbers are made by hashing a counter with random keys.
            nonce_hasher: RandomState::new(),
            random_counter: 0,
        }
    }

    /// Starts or stops the periodic test for a stateful firewall between this host and the peer.
    pub(super) fn set_tcp_test_enabled(&mut self, now: Instant, is_enabled: bool) {
        if !is_enabled {
            self.tcp_test = None;
        } else if self.tcp_test.is_none() {
            self.tcp_test = Some(TcpTest::new(now));
            // While a new test has no result, `status` reports this saved status instead of the peer's replies. Clear
            // it, so that a peer which is in use already stays in use.
            self.status_before_first_reply = None;
        }
    }

    /// Starts from the blocked paths that the previous agent on this host has saved for the peer.
    pub(super) fn inherit(&mut self, now: Instant, blockages: &[Blockage]) {
        self.verifier.inherit(now, blockages);

        // Each host tests whether its own TCP packets pass when the replies take another way. `OneWayTcp` means that
        // this host's test has failed, and `PeerOneWayTcp` that the peer's has.
        let Some(tcp) = &mut self.tcp_test else { return };
        tcp.is_peer_blocked = blockages.contains(&Blockage::PeerOneWayTcp);
        if blockages.contains(&Blockage::OneWayTcp) {
            tcp.inherit_blockage();
        }
    }

    /// Advances the test for a stateful firewall between this host and the peer, and returns the TCP segments to send
    /// now.
    pub(super) fn poll_tcp(&mut self, now: Instant) -> Vec<Segment> {
        let Some(tcp) = &mut self.tcp_test else { return Vec::new() };
        let was_blocked = tcp.is_blocked();
        let segments = tcp.poll(now, self.slowdown);

        // The peer learns a new result from the message that accompanies the next probe.
        if tcp.is_blocked() != was_blocked {
            self.request_probe(now);
        }
        segments
    }

    /// Which ends of the path to the peer have a stateful firewall.
    ///
    /// Each host tests that by sending TCP segments whose replies do not return to it. A stateful firewall drops such
    /// segments, so the host's test counts as blocked.
    pub(super) fn stateful_firewalls(&self) -> StatefulSides {
        let mut sides = StatefulSides::default();
        if let Some(tcp) = &self.tcp_test {
            sides.here = tcp.is_blocked();
            sides.at_peer = tcp.is_peer_blocked;
        }
        sides
    }

    /// Sets the factor by which the intervals between probes are multiplied. If that at least halves them, moves the
    /// next checks to `soon` and returns true.
    pub(super) fn set_slowdown(&mut self, soon: Instant, slowdown: u32) -> bool {
        self.verifier.set_slowdown(slowdown);

        let is_much_faster = 2 * slowdown <= self.slowdown;
        self.slowdown = slowdown;
        if is_much_faster {
            self.request_probe(soon);
            self.verifier.schedule_round(soon);
            if let Some(tcp) = &mut self.tcp_test {
                tcp.schedule_attempt(soon);
            }
        }
        is_much_faster
    }

    /// When the next probe is due.
    pub(super) fn due(&self) -> Instant {
        self.next_probe_at
    }

    /// If a probe is due, updates the peer's state and returns the probes to send. With `tests_mtu`, they may
    /// include one of the full MTU.
    ///
    /// The update drops information that has grown too old, and marks the peer as silent if it has not answered in
    /// time.
    pub(super) fn poll_probes(&mut self, now: Instant, tests_mtu: bool) -> Vec<LivenessProbe> {
        if now < self.next_probe_at {
            return Vec::new();
        }

        // Two things expire: the blocked paths that this host's previous agent has saved, and the list of VIPs from the
        // peer's last message. In a large cluster, those messages are rarer by the factor `slowdown`.
        self.verifier.expire_inherited(now);
        if let Some((reported_at, _)) = self.peer_vips
            && now - reported_at >= NOTICE_LIFETIME * self.slowdown
        {
            self.peer_vips = None;
        }

        let silence = now - self.silence_start;
        if self.has_timed_out(silence) && now >= self.grace_until {
            self.state = State::Silent;
        }

        self.last_probe_at = now;
        self.next_probe_at = now + self.next_interval(now, silence);
        self.create_probes(tests_mtu)
    }

    /// Whether a peer that has not answered for the time `silence` should be marked as silent. The caller also waits
    /// for the end of a new peer's grace period.
    ///
    /// Always false for a peer that is silent already, or that has announced its shutdown (`Left`).
    fn has_timed_out(&self, silence: Duration) -> bool {
        match self.state {
            // A new peer is probed rapidly, so it needs no time beyond its grace period. If probing is slowed down, it
            // gets a longer timeout.
            State::Pending => !self.is_slowed_down() || silence >= SLOW_INITIAL_TIMEOUT,
            // Time alone is not enough, because a paused process sends no probes. The latest probe must also be
            // unanswered.
            State::Answered => {
                let has_unanswered_probe =
                    self.answer.is_none_or(|last| last.at < self.last_probe_at);
                silence >= SILENCE_TIMEOUT && has_unanswered_probe
            }
            State::Silent | State::Left => false,
        }
    }

    /// Whether the peer is probed less often than usual, as in a large cluster.
    fn is_slowed_down(&self) -> bool {
        self.slowdown > 1
    }

    /// The time until the next probe: short for a new peer, and growing with the `silence` of one
    /// that does not answer.
    fn next_interval(&mut self, now: Instant, silence: Duration) -> Duration {
        if self.state == State::Answered {
            self.jittered_interval()
        } else if !self.is_slowed_down() && now - self.appeared_at < FAST_DURATION {
            FAST_INTERVAL
        } else {
            // Wait about a quarter of the silence so far, so that the end of a short outage is noticed soon. But wait
            // no longer than for a peer that answers, which is `slowdown` intervals. An interval is about a second.
            let intervals = (silence.as_secs() as u32 / 4).clamp(1, self.slowdown);
            self.jittered_interval() * intervals
        }
    }

    /// Creates the next probes, and records them as outstanding.
    ///
    /// There is always a small probe. With `tests_mtu`, one of the full MTU is added, whose repeated loss reveals a
    /// path MTU black hole.
    fn create_probes(&mut self, tests_mtu: bool) -> Vec<LivenessProbe> {
        let mut probes = vec![LivenessProbe { nonce: self.next_random(), is_full_size: false }];
        if !tests_mtu {
            self.lost_mtu_probes = 0;
        } else if self.state == State::Answered {
            // Full-size probes are only informative once the peer answers small ones.
            self.count_loss_of_previous_full_size_probe();
            probes.push(LivenessProbe { nonce: self.next_random(), is_full_size: true });
        }

        self.outstanding.extend(&probes);
        while self.outstanding.len() > MAX_OUTSTANDING {
            self.outstanding.pop_front();
        }
        probes
    }

    /// Gives up on the previous full-size probe if it is still unanswered, and counts such losses in a row.
    fn count_loss_of_previous_full_size_probe(&mut self) {
        if self.outstanding.iter().any(|probe| probe.is_full_size) {
            self.outstanding.retain(|probe| !probe.is_full_size);
            self.lost_mtu_probes = self.lost_mtu_probes.saturating_add(1);
        } else {
            self.lost_mtu_probes = 0;
        }
    }

    /// Rounds the times of the next probes to the tick that all periodic work of this process shares, so that an idle
    /// agent wakes less often.
    pub(super) fn align(&mut self, now: Instant) {
        round_to_shared_tick(&mut self.next_probe_at, now);
        round_to_shared_tick(&mut self.verifier.due, now);
        if let Some(tcp) = &mut self.tcp_test {
            round_to_shared_tick(&mut tcp.due, now);
        }
    }

    /// Records the reply of the peer's eBPF programs to a probe, marks the peer as responsive, and reschedules the next
    /// probe if probing is slowed down. Returns false, and ignores the reply, if its nonce belongs to no outstanding
    /// probe.
    pub(super) fn record_answer(&mut self, now: Instant, message: &Message) -> bool {
        let Some(probe) = self.take_outstanding(message.nonce) else { return false };
        if probe.is_full_size {
            self.lost_mtu_probes = 0;
        }
        self.reschedule_after_answer(now);

        // A new peer must not be used until the test for a stateful firewall has a result, since such a firewall would
        // drop forwarded connections. So save the status from before its first reply, which `status` reports until
        // then.
        if self.answer.is_none() {
            self.status_before_first_reply = Some(self.status());
        }

        self.answer = Some(probe_reply(message, now));
        self.state = State::Answered;
        // The peer's next `Hello` may trigger an immediate probe again.
        self.has_handled_hello = false;
        true
    }

    /// Removes and returns the outstanding probe that has this `nonce`.
    fn take_outstanding(&mut self, nonce: u64) -> Option<LivenessProbe> {
        let index = self.outstanding.iter().position(|probe| probe.nonce == nonce)?;
        self.outstanding.remove(index)
    }

    /// Resets the time from which the peer counts as silent, because it has answered. In a large cluster, also
    /// postpones its next probe by the slowdown factor, unless one has been requested for very soon.
    fn reschedule_after_answer(&mut self, now: Instant) {
        let is_probe_imminent = self.next_probe_at <= now + FAST_INTERVAL;
        if self.is_slowed_down() && !is_probe_imminent {
            self.next_probe_at = self.last_probe_at + self.jittered_interval() * self.slowdown;
            // The peer cannot answer before it is probed again. So only the last interval before that probe counts as
            // silence, and the extra wait does not.
            self.silence_start = self.next_probe_at - USUAL_INTERVAL;
        } else {
            self.silence_start = now;
        }
    }

    /// Handles the `Hello` with which a peer announces that its data plane is up: probes it at once, sends it a notice
    /// with this host's state, and restarts the grace period before it can count as silent.
    ///
    /// Anyone can forge a `Hello`, so further ones are ignored until the peer replies to a probe.
    pub(super) fn handle_hello(&mut self, now: Instant) {
        if self.has_handled_hello {
            return;
        }
        self.has_handled_hello = true;
        self.schedule_probe_with_notice(now);
        self.grace_until = now + INITIAL_TIMEOUT;

        // The test for stateful firewalls slows down while the peer's programs are absent.
        if let Some(tcp) = &mut self.tcp_test {
            tcp.schedule_attempt(now);
        }
    }

    /// Handles a peer whose kernel answers heartbeats again, after an outage that included the time `down_at`.
    ///
    /// The host may have rebooted and lost its eBPF programs. Unless those have replied to a probe since that time,
    /// they count as silent, and are probed at once.
    pub(super) fn handle_return(&mut self, now: Instant, down_at: Instant) {
        if self.answer.is_some_and(|answer| answer.at > down_at) {
            return;
        }

        if self.state == State::Answered {
            self.state = State::Silent;
        }
        // This restarts the period in which a new peer is probed rapidly.
        self.appeared_at = now;
        self.request_probe(now);
    }

    /// Handles the message in which the peer lists the VIPs that it serves. Stores them, and probes the peer at once if
    /// they have changed.
    ///
    /// The source address may be spoofed, so we send the peer a random challenge, and `proof` is its echo of that.
    /// Returns whether the caller must challenge the peer, which is so if a change was rejected for lack of a valid
    /// proof.
    pub(super) fn handle_serves(
        &mut self,
        now: Instant,
        served: Option<Served>,
        proof: u64,
    ) -> bool {
        let has_changed = self.peer_vips.map(|(_, known)| known) != served;
        if !self.verify_proof(now, proof) {
            return has_changed;
        }

        if self.state == State::Left {
            // The peer is back.
            self.next_probe_at = now;
        }
        if has_changed {
            // Reply with our own list of VIPs, which accompanies the probe.
            self.request_probe(now);
        } else if self.state == State::Silent && self.is_slowed_down() {
            // The peer is alive after all. In a large cluster its next probe may be far off, so bring that forward to
            // one usual interval after the last one.
            self.request_probe(self.last_probe_at + USUAL_INTERVAL);
        }

        self.peer_vips = served.map(|served| (now, served));
        false
    }

    /// Returns the random number that the peer must echo to prove that its messages are not spoofed. A new one is drawn
    /// if there is none yet (0), or after [`CHALLENGE_INTERVAL`].
    pub(super) fn issue_challenge(&mut self, now: Instant) -> u64 {
        let Challenge { since, current, .. } = self.own_challenge;
        if current == 0 || now - since >= CHALLENGE_INTERVAL {
            self.own_challenge =
                Challenge { since: now, current: self.next_random(), previous: current };
        }
        self.own_challenge.current
    }

    /// Records the peer's challenge.
    pub(super) fn record_challenge(&mut self, nonce: u64) {
        self.peer_challenge = nonce;
    }

    /// The random number that the peer last sent as a challenge; 0 if none. Our messages echo it, to prove that their
    /// source address is not spoofed.
    pub(super) fn peer_challenge(&self) -> u64 {
        self.peer_challenge
    }

    /// Whether `proof`, from a message of the peer, equals our current or previous random challenge. That shows that
    /// the source address is not spoofed. Records the time of a valid proof.
    pub(super) fn verify_proof(&mut self, now: Instant, proof: u64) -> bool {
        let Challenge { since, current, previous } = self.own_challenge;
        // The value 0 means "no proof". A challenge expires after two intervals, which are longer by the factor
        // `slowdown` in a large cluster.
        let is_valid = proof != 0
            && (proof == current || proof == previous)
            && now - since < 2 * CHALLENGE_INTERVAL * self.slowdown;
        if is_valid {
            self.last_proof_at = Some(now);
        }
        is_valid
    }

    /// Makes the next probe due by `deadline`. A notice, the message with this host's current state, is sent along with
    /// it.
    pub(super) fn request_probe(&mut self, deadline: Instant) {
        // A peer that has said goodbye is not probed early. Its eBPF programs answer until they are detached, and such
        // an answer would bring it back into use.
        if self.state != State::Left {
            self.schedule_probe_with_notice(self.next_probe_at.min(deadline));
        }
    }

    /// Whether to send a notice along with the next probe, and clears any request for one. A notice is the message with
    /// this host's VIPs, and with a random challenge that the peer echoes to prove its address.
    pub(super) fn take_notice_request(&mut self, now: Instant) -> bool {
        let was_requested = std::mem::take(&mut self.must_send_notice);
        // A peer that answers and echoes our challenges needs a notice only when the challenge is due to be replaced.
        let is_established = self.state == State::Answered
            && self.last_proof_at.is_some_and(|at| now - at < NOTICE_LIFETIME * self.slowdown);
        was_requested || !is_established || now - self.own_challenge.since >= CHALLENGE_INTERVAL
    }

    /// Schedules the next probe for `due`, together with a message about this host's state. If the peer does not
    /// answer, its silence counts from that time at the latest.
    fn schedule_probe_with_notice(&mut self, due: Instant) {
        self.must_send_notice = true;
        self.next_probe_at = due;
        self.silence_start = self.silence_start.min(due);
    }

    /// Handles the `Goodbye` of a peer that is stopping. `proof` is its echo of our random challenge.
    ///
    /// Returns whether the caller must challenge the peer, which is so if the proof is invalid. Otherwise probing
    /// pauses for [`GOODBYE_DELAY`].
    pub(super) fn handle_goodbye(&mut self, now: Instant, proof: u64) -> bool {
        if !self.verify_proof(now, proof) {
            return true;
        }

        if self.state != State::Left {
            self.next_probe_at = now + GOODBYE_DELAY;
            self.silence_start = now;
        }
        self.state = State::Left;

        // The peer's eBPF programs answer until they are detached. Such answers must not bring it back into use.
        self.outstanding.clear();

        // Forget our challenge, so that the peer's earlier messages cannot be replayed.
        self.own_challenge = Challenge::none(now);
        self.last_proof_at = None;
        false
    }

    /// The peer's configuration digest while its data plane answers. Paths are verified only then.
    pub(super) fn digest_if_answering(&self) -> Option<u64> {
        if self.state != State::Answered {
            return None;
        }
        self.answer.map(|answer| answer.digest)
    }

    pub(super) fn has_agent(&self) -> bool {
        self.state == State::Answered
            && self.answer.is_some_and(|answer| answer.age < AGENT_TIMEOUT_SECONDS)
    }

    /// When the next probe of any kind is due. The network paths, and TCP, are tested only while the peer answers
    /// liveness probes.
    pub(super) fn next_timer(&self) -> Instant {
        let is_answering = self.digest_if_answering().is_some();
        if !is_answering {
            return self.due();
        }

        let mut next = self.due();
        if let Some(due) = self.verifier.due() {
            next = next.min(due);
        }
        if let Some(tcp) = &self.tcp_test {
            next = next.min(tcp.due);
        }
        next
    }

    /// Returns what is known about the peer: that it is pending, silent or has left, or else its last reply, together
    /// with its VIPs and the results of the path and MTU probes.
    pub(super) fn status(&self) -> Probe {
        // Report the status from before the peer's first reply until the test for stateful firewalls has a result.
        // Otherwise connections could be forwarded to the peer in a way that such a firewall drops.
        if self.state == State::Answered
            && self.tcp_test.as_ref().is_some_and(TcpTest::awaits_first_result)
            && let Some(earlier) = self.status_before_first_reply
        {
            return earlier;
        }

        match (self.state, self.answer) {
            (State::Pending, _) => Probe::Pending,
            (State::Answered, Some(answer)) => {
                let peer_vips = self.peer_vips.map(|(_, vips)| vips);
                let has_mtu_black_hole = self.lost_mtu_probes >= MAX_FULL_SIZE_LOSSES;
                Probe::Answered(ProbeReply {
                    narrow: has_mtu_black_hole,
                    paths: self.verifier.paths(),
                    served: peer_vips,
                    ..answer
                })
            }
            (State::Left, _) => Probe::Left,
            _ => Probe::Silent,
        }
    }

    /// The usual interval between probes, [`USUAL_INTERVAL`], with 10% jitter.
    fn jittered_interval(&mut self) -> Duration {
        let jitter =
            Duration::from_millis(self.next_random() % (USUAL_INTERVAL.as_millis() as u64 / 5));
        USUAL_INTERVAL - USUAL_INTERVAL / 10 + jitter
    }

    /// An unpredictable number, for nonces and jitter.
    fn next_random(&mut self) -> u64 {
        self.random_counter += 1;
        self.nonce_hasher.hash_one(self.random_counter)
    }
}

/// Converts the answer of a peer's eBPF programs into a [`ProbeReply`].
fn probe_reply(message: &Message, received_at: Instant) -> ProbeReply {
    // `hash` is the version of the peer's hash function, and `digest` identifies its hash seed. `age` is the number of
    // seconds since its agent was last active.
    let Message { hash, digest, age, version, .. } = *message;
    ProbeReply {
        at: received_at,
        version,
        hash,
        digest,
        age,
        // This flag would make the peer count as having no agent, whatever its `age`.
        stale: false,
        // `PeerState::status` fills in the rest: whether full-size packets are lost (`narrow`), the results of the path
        // probes, and the VIPs that the peer serves.
        narrow: false,
        paths: Paths::default(),
        served: None,
    }
}

/// Rounds `due` to the nearest beat: the tick that all periodic work of this process shares. A time that is at most
/// half a probe interval from `now` is left alone, because it belongs to a retry or a timeout.
fn round_to_shared_tick(due: &mut Instant, now: Instant) {
    let is_routine = *due > now + USUAL_INTERVAL / 2;
    if is_routine {
        *due = beat::nearest(*due);
    }
}
