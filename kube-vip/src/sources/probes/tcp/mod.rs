//! Tests whether the network carries TCP connections of which this host sees no replies. Performs no I/O.
//!
//! A VIP's owner forwards a client's SYN and ACK, while the SYN-ACK goes from the backend straight to the client.
//! A stateful firewall in front of the owner drops that ACK (Linux `nf_conntrack_proto_tcp.c`, `tcp_conntracks`).
//!
//! An attempt imitates this between the hosts' own addresses, which security groups admit. The peer's eBPF program
//! consumes each segment, and confirms it by UDP. A lost ACK counts only if a SYN arrives both before and after it.

mod wire;

use std::time::Duration;

use kube_vip_base::cadence::{ROUND, rounds};
use tokio::time::Instant;

pub(super) use self::wire::frame;
use super::hysteresis::{Hysteresis, MAX_LOSSES};
use super::random;
use crate::view::PathState;

/// Firewalls change, and VMs migrate.
const INTERVAL: Duration = rounds(5.0);
/// After an attempt without any answer.
const UNANSWERED_INTERVAL: Duration = rounds(10.0);
/// Inconclusive attempts in a row that are repeated at once, before that interval applies.
const MAX_QUICK_RETRIES: u32 = 2;
/// The peer has just answered another probe, so a longer wait only delays its use.
const FIRST_TIMEOUT: Duration = Duration::from_millis(100);
/// The wait for an answer once the use of the peer no longer depends on it.
const USUAL_TIMEOUT: Duration = ROUND;
/// The wait for the ACK's answer after that to the repeated SYN.
const REORDERING_WAIT: Duration = Duration::from_millis(5);
/// The most that the first test delays the use of a peer.
const MAX_DELAY: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// A SYN for which the peer sends a SYN-ACK elsewhere. One firewall for both hosts passes the ACK after that.
    SynRequestingSynAck,
    Syn,
    Ack,
    /// The SYN again, right after the ACK. If it arrives, a loss of the ACK was not due to an outage.
    RepeatedSyn,
    /// Frees the firewall's state.
    Reset,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Segment {
    step: Step,
    /// A random number, from which the source port, the sequence number and the nonces follow.
    attempt_id: u64,
}

impl Segment {
    /// The number by which the peer's confirmation refers to this segment. Adding the step makes it differ between the
    /// segments of one attempt.
    fn nonce(self) -> u64 {
        self.attempt_id.wrapping_add(self.step as u64)
    }
}

struct Attempt {
    attempt_id: u64,
    has_sent_ack: bool,
    answered: Vec<Step>,
}

impl Attempt {
    fn segments(&self, steps: &[Step]) -> Vec<Segment> {
        steps.iter().map(|&step| Segment { step, attempt_id: self.attempt_id }).collect()
    }
}

pub(super) struct TcpTest {
    pub(super) due: Instant,
    path: Hysteresis,
    attempt: Option<Attempt>,
    /// Only networks that have lost an ACK get to see the unusual SYN-ACK.
    requests_syn_ack: bool,
    first_poll: Option<Instant>,
    awaits_first_result: bool,
    unanswered_attempts: u32,
    /// What the peer's own test towards this host has found.
    pub(super) is_peer_blocked: bool,
}

impl TcpTest {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            due: now,
            path: Hysteresis::default(),
            attempt: None,
            requests_syn_ack: false,
            first_poll: None,
            awaits_first_result: true,
            unanswered_attempts: 0,
            is_peer_blocked: false,
        }
    }

    /// Starts with the path marked as blocked, because the previous agent has found it so.
    pub(super) fn inherit_blockage(&mut self) {
        self.path = Hysteresis::blocked();
        // As after any lost ACK, the next attempts ask the peer for a SYN-ACK, which may open the firewall.
        self.requests_syn_ack = true;
        self.awaits_first_result = false;
    }

    pub(super) fn is_blocked(&self) -> bool {
        self.path.state() == PathState::Blocked
    }

    /// Whether the use of the peer must still wait for the first result of this test for a stateful firewall. The wait
    /// ends with that result, or after [`MAX_DELAY`].
    pub(super) fn awaits_first_result(&self) -> bool {
        self.awaits_first_result
    }

    /// Schedules the next attempt of the test for `start`, unless one is in progress.
    pub(super) fn schedule_attempt(&mut self, start: Instant) {
        if self.attempt.is_none() {
            self.due = start;
        }
    }

    /// Advances the test for a stateful firewall if it is due, and returns the TCP segments to send now. `slowdown`
    /// multiplies the interval between attempts.
    ///
    /// An attempt imitates a forwarded connection, whose SYN-ACK takes another way: it sends a SYN and then an ACK. A
    /// stateful firewall that has seen no SYN-ACK drops that ACK.
    pub(super) fn poll(&mut self, now: Instant, slowdown: u32) -> Vec<Segment> {
        if now < self.due {
            return Vec::new();
        }

        // No traffic is forwarded to the peer while this test's first result is awaited. So that wait is limited, and
        // uses a shorter timeout.
        let first_poll = *self.first_poll.get_or_insert(now);
        if now - first_poll >= MAX_DELAY {
            self.awaits_first_result = false;
        }
        let answer_timeout = if self.awaits_first_result { FIRST_TIMEOUT } else { USUAL_TIMEOUT };

        // Stage 1: no attempt is in progress, so one begins with a SYN.
        let Some(attempt) = &mut self.attempt else {
            self.due = now + answer_timeout;
            return self.begin_attempt();
        };

        // Stage 2: the SYN has arrived. The ACK follows, and then the SYN again, to tell a firewall from an outage.
        if attempt.answered.contains(&Step::Syn) && !attempt.has_sent_ack {
            attempt.has_sent_ack = true;
            self.due = now + answer_timeout;
            return attempt.segments(&[Step::Ack, Step::RepeatedSyn]);
        }

        // Stage 3: the answers have arrived or timed out.
        self.finish_attempt(now, slowdown)
    }

    /// Ends the current attempt of the test for a stateful firewall, records its outcome, and schedules the next.
    /// `slowdown` multiplies the time until then. Returns the TCP reset that frees the firewall's state.
    fn finish_attempt(&mut self, now: Instant, slowdown: u32) -> Vec<Segment> {
        let Some(attempt) = self.attempt.take() else { return Vec::new() };

        let interval = self.record_outcome(now, &attempt);
        self.due = now + interval * slowdown;
        // The test has a result unless the path is suspect. A path is suspect after a lost ACK, until further attempts
        // have confirmed or refuted the loss.
        if !self.path.is_suspect() {
            self.awaits_first_result = false;
        }
        attempt.segments(&[Step::Reset])
    }

    /// Begins an attempt of the test for a stateful firewall, and returns the one or two SYNs to send.
    ///
    /// After a lost ACK, an extra SYN goes first. It asks the peer to send a SYN-ACK elsewhere, as a backend replies to
    /// a client. If one firewall is in front of both hosts, it sees that SYN-ACK, and then lets our ACK pass.
    fn begin_attempt(&mut self) -> Vec<Segment> {
        let attempt = Attempt { attempt_id: random(), has_sent_ack: false, answered: Vec::new() };
        let attempt = self.attempt.insert(attempt);

        if self.requests_syn_ack {
            attempt.segments(&[Step::SynRequestingSynAck, Step::Syn])
        } else {
            attempt.segments(&[Step::Syn])
        }
    }

    /// Records the outcome of an attempt to send the peer a SYN, an ACK and the SYN again, as a test for a stateful
    /// firewall. Returns the time until the next attempt, which is zero while the result is in doubt.
    ///
    /// A lost ACK makes the path suspect, and repeated losses mark it as blocked. After a loss, attempts also ask the
    /// peer to emit a SYN-ACK, which opens a firewall that both hosts share.
    fn record_outcome(&mut self, now: Instant, attempt: &Attempt) -> Duration {
        if attempt.answered.contains(&Step::Ack) {
            self.path.record_success(now);
            // A blocked path reopens only after passing for a while. Until then, the attempts keep asking the peer
            // for the SYN-ACK that may have opened the firewall.
            if !self.is_blocked() {
                self.requests_syn_ack = false;
            }
        } else if attempt.answered.contains(&Step::RepeatedSyn) {
            // The SYNs before and after the ACK have arrived, but the ACK has not: a stateful firewall may have
            // dropped it. The next attempt tests whether a SYN-ACK from the peer opens that firewall.
            self.path.record_loss(now, MAX_LOSSES);
            self.requests_syn_ack = true;
        } else {
            // The peer does not answer, which says nothing about firewalls.
            self.path.record_inconclusive();
            self.unanswered_attempts = self.unanswered_attempts.saturating_add(1);
            return if self.unanswered_attempts > MAX_QUICK_RETRIES {
                UNANSWERED_INTERVAL
            } else {
                Duration::ZERO
            };
        }

        self.unanswered_attempts = 0;
        if self.path.is_suspect() { Duration::ZERO } else { INTERVAL }
    }

    /// Records that the peer has confirmed the arrival of the test segment with this `nonce`. Returns false if that
    /// belongs to no segment of the current attempt.
    pub(super) fn record_answer(&mut self, now: Instant, nonce: u64) -> bool {
        let Some(attempt) = &mut self.attempt else { return false };
        let sent = attempt.segments(&[Step::Syn, Step::Ack, Step::RepeatedSyn]);
        let Some(segment) = sent.iter().find(|segment| segment.nonce() == nonce) else {
            return false;
        };

        if !attempt.answered.contains(&segment.step) {
            attempt.answered.push(segment.step);
            // An answer lets the attempt continue at once. The exception is the answer to the repeated SYN, which may
            // have overtaken the answer to the ACK. That one gets a moment to arrive.
            let wait =
                if segment.step == Step::RepeatedSyn { REORDERING_WAIT } else { Duration::ZERO };
            self.due = self.due.min(now + wait);
        }
        true
    }
}

#[cfg(test)]
mod tests;
