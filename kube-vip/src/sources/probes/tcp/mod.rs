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
/// After an attempt without any answer. Earlier releases never give one.
const UNANSWERED_INTERVAL: Duration = rounds(10.0);
/// Inconclusive attempts in a row that are repeated at once, before that interval applies.
const MAX_QUICK_RETRIES: u32 = 2;
/// The peer has just answered another probe, so a longer wait only delays the use of earlier releases.
const FIRST_TIMEOUT: Duration = Duration::from_millis(100);
/// The wait for the ACK's answer after the control's.
const REORDERING: Duration = Duration::from_millis(5);
/// The most that the first test delays the use of a peer.
const MAX_DELAY: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// A SYN for which the peer sends a SYN-ACK elsewhere. One firewall for both hosts passes the ACK after that.
    SynForSynAck,
    Syn,
    Ack,
    /// The SYN again.
    Control,
    /// Frees the firewall's state.
    Reset,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Segment {
    step: Step,
    /// A random number, from which the source port, the sequence number and the nonces follow.
    connection: u64,
}

impl Segment {
    fn nonce(self) -> u64 {
        self.connection.wrapping_add(self.step as u64)
    }
}

struct Attempt {
    connection: u64,
    has_sent_ack: bool,
    answered: Vec<Step>,
}

impl Attempt {
    fn segments(&self, steps: &[Step]) -> Vec<Segment> {
        steps.iter().map(|&step| Segment { step, connection: self.connection }).collect()
    }
}

pub(super) struct TcpTest {
    pub(super) due: Instant,
    path: Hysteresis,
    attempt: Option<Attempt>,
    /// Only networks that have lost an ACK get to see the unusual SYN-ACK.
    needs_syn_ack: bool,
    first_poll: Option<Instant>,
    awaits_first_result: bool,
    unanswered: u32,
    /// What the peer's own test towards this host has found.
    pub(super) is_peer_blocked: bool,
}

impl TcpTest {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            due: now,
            path: Hysteresis::default(),
            attempt: None,
            needs_syn_ack: false,
            first_poll: None,
            awaits_first_result: true,
            unanswered: 0,
            is_peer_blocked: false,
        }
    }

    /// Continues from the result of the previous agent.
    pub(super) fn inherit_blockage(&mut self) {
        self.path = Hysteresis::blocked();
        self.needs_syn_ack = true;
        self.awaits_first_result = false;
    }

    pub(super) fn is_blocked(&self) -> bool {
        self.path.state() == PathState::Blocked
    }

    /// Whether the first result is worth waiting for.
    pub(super) fn is_awaited(&self) -> bool {
        self.awaits_first_result
    }

    pub(super) fn start_at(&mut self, start: Instant) {
        if self.attempt.is_none() {
            self.due = start;
        }
    }

    /// Returns the segments to send now. `factor` multiplies the intervals.
    pub(super) fn poll(&mut self, now: Instant, factor: u32) -> Vec<Segment> {
        if now < self.due {
            return Vec::new();
        }

        let first_poll = *self.first_poll.get_or_insert(now);
        if now - first_poll >= MAX_DELAY {
            self.awaits_first_result = false;
        }
        let timeout = if self.awaits_first_result { FIRST_TIMEOUT } else { ROUND };
        self.due = now + timeout;

        // An attempt has three stages: the SYN, the ACK with its control, and the reset.
        let Some(mut attempt) = self.attempt.take() else { return self.begin() };
        if attempt.answered.contains(&Step::Syn) && !attempt.has_sent_ack {
            attempt.has_sent_ack = true;
            return self.attempt.insert(attempt).segments(&[Step::Ack, Step::Control]);
        }

        let interval = self.record_outcome(now, &attempt);
        self.due = now + interval * factor;
        if !self.path.is_suspect() {
            self.awaits_first_result = false;
        }
        attempt.segments(&[Step::Reset])
    }

    fn begin(&mut self) -> Vec<Segment> {
        let attempt = Attempt { connection: random(), has_sent_ack: false, answered: Vec::new() };
        let attempt = self.attempt.insert(attempt);

        if self.needs_syn_ack {
            attempt.segments(&[Step::SynForSynAck, Step::Syn])
        } else {
            attempt.segments(&[Step::Syn])
        }
    }

    /// Records the outcome of an attempt, and returns the time until the next.
    fn record_outcome(&mut self, now: Instant, attempt: &Attempt) -> Duration {
        if attempt.answered.contains(&Step::Ack) {
            self.path.passed(now);
            // A blocked path must keep passing for a while.
            if !self.is_blocked() {
                self.needs_syn_ack = false;
            }
        } else if attempt.answered.contains(&Step::Control) {
            self.path.lost(now, MAX_LOSSES);
            self.needs_syn_ack = true;
        } else {
            self.path.inconclusive();
            self.unanswered = self.unanswered.saturating_add(1);
            return if self.unanswered > MAX_QUICK_RETRIES {
                UNANSWERED_INTERVAL
            } else {
                Duration::ZERO
            };
        }

        self.unanswered = 0;
        if self.path.is_suspect() { Duration::ZERO } else { INTERVAL }
    }

    /// Records an answer; false if it belongs to no segment of this attempt.
    pub(super) fn answered(&mut self, now: Instant, nonce: u64) -> bool {
        let Some(attempt) = &mut self.attempt else { return false };
        let sent = attempt.segments(&[Step::Syn, Step::Ack, Step::Control]);
        let Some(segment) = sent.iter().find(|segment| segment.nonce() == nonce) else {
            return false;
        };

        if !attempt.answered.contains(&segment.step) {
            attempt.answered.push(segment.step);
            let wait = if segment.step == Step::Control { REORDERING } else { Duration::ZERO };
            self.due = self.due.min(now + wait);
        }
        true
    }
}

#[cfg(test)]
mod tests;
