//! Turns the data plane's handshake counters into totals and suspicions. No I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use kube_vip_common::handshake::Handshakes;
use tokio::time::Instant;

use super::report::{Amount, Traffic};
use crate::config::{Protocol, TransportAddr};
use crate::status::HandshakeStatus;

pub(super) const INTERVAL: Duration = Duration::from_millis(250);

/// A handshake counts as unanswered or incomplete after this many intervals.
const TIMEOUT_INTERVALS: usize = 4;

/// Failures are reported for this long after the last one.
pub(super) const MEMORY: Duration = Duration::from_secs(30);

/// More failed handshakes per second than this are taken for a flood.
const FLOOD_PER_SECOND: u64 = 100;

/// What the latest counts suggest about a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Behaviour {
    Answers,
    Refuses,
    Ignores,
    /// It has refused a client, but the eBPF programs have dropped the reset, so that the client retries.
    RefusalWithheld,
}

/// The handshakes that have failed since a backend last completed one.
#[derive(Clone, Copy, Debug)]
struct FailureStreak {
    refused: u64,
    unanswered: u64,
    retried: u64,
    incomplete: u64,
    /// All SYNs that were sent again since the first failure, answered or not.
    repeated_syns: u64,
    /// The SYNs of the last second that have neither an answer nor timed out.
    waiting: u64,
    first: Instant,
    last: Instant,
}

impl FailureStreak {
    fn new(now: Instant) -> Self {
        Self {
            refused: 0,
            unanswered: 0,
            retried: 0,
            incomplete: 0,
            repeated_syns: 0,
            waiting: 0,
            first: now,
            last: now,
        }
    }

    /// Whether this many failed handshakes, with this many retransmitted SYNs, look like real clients.
    ///
    /// A real client retransmits its SYN (RFC 6298 §5). A forged source or a scanner does not.
    fn comes_from_real_clients(self, failures: u64, retries: u64) -> bool {
        const MAX_FAILURES_PER_RETRY: u64 = 4;

        let seconds = 1 + (self.last - self.first).as_secs();
        let is_flood = failures > FLOOD_PER_SECOND * seconds;
        let has_enough_retries = failures <= MAX_FAILURES_PER_RETRY * retries;
        !is_flood && has_enough_retries
    }

    /// Classifies the failed handshakes for a report, or returns `None` if there are too few of each kind.
    ///
    /// Unanswered handshakes take precedence over refused ones, and those over incomplete ones.
    fn traffic(self) -> Option<Traffic> {
        if let Some(amount) = amount_of(self.unanswered) {
            // When the first few SYNs of a flood time out, only those that still wait show its rate.
            let has_real_clients = self.waiting <= FLOOD_PER_SECOND
                && self.comes_from_real_clients(self.unanswered, self.retried);
            return Some(Traffic::Unanswered { amount, has_real_clients });
        }
        if amount_of(self.refused).is_some() {
            return Some(Traffic::Refused);
        }
        amount_of(self.incomplete).map(Traffic::Incomplete)
    }
}

/// `None` if the failures are too few to report.
fn amount_of(failures: u64) -> Option<Amount> {
    match failures {
        0..3 => None,
        3..10 => Some(Amount::Few),
        _ => Some(Amount::Many),
    }
}

#[derive(Clone, Copy, Default)]
struct Sums {
    opened: u64,
    answered: u64,
    completed: u64,
    refused: u64,
    retried: u64,
    withheld: u64,
}

impl Sums {
    /// Adds the increase of each counter from `old` to `new`.
    fn add(&mut self, old: Handshakes, new: Handshakes) {
        self.opened += delta(old.opened, new.opened);
        self.answered += delta(old.answered, new.answered);
        self.completed += delta(old.completed, new.completed);
        self.refused += delta(old.refused, new.refused);
        self.retried += delta(old.retried, new.retried);
        self.withheld += delta(old.withheld, new.withheld);
    }
}

#[derive(Default)]
struct History {
    /// The running sums at the end of each recent interval, the newest first.
    snapshots: [Sums; TIMEOUT_INTERVALS + 1],
    totals: HandshakeStatus,
    streak: Option<FailureStreak>,
    /// Both are forgotten after [`MEMORY`].
    last_success: Option<Instant>,
    last_failure: Option<Instant>,
    udp_silence: UdpSilence,
}

/// The UDP flows since a backend's last reply. It may never reply, so they prove nothing.
#[derive(Default)]
struct UdpSilence {
    flows: u64,
    last_flow: Option<Instant>,
    last_reply: Option<Instant>,
}

impl UdpSilence {
    /// Adds one interval's new `flows` and `replies` of a UDP backend.
    ///
    /// Flows are summed up only while the backend has had clients, but has sent no reply, within [`MEMORY`]. Otherwise
    /// the sum is reset.
    fn add(&mut self, flows: u64, replies: u64, now: Instant) {
        if replies > 0 {
            self.last_reply = Some(now);
        }
        if flows > 0 {
            self.last_flow = Some(now);
        }

        let has_clients = self.last_flow.is_some_and(|time| now < time + MEMORY);
        let has_replied = self.last_reply.is_some_and(|time| now < time + MEMORY);
        self.flows = if has_clients && !has_replied { self.flows + flows } else { 0 };
    }
}

/// Each backend and its counters, by backend id.
type Reading = BTreeMap<u32, (TransportAddr, Handshakes)>;

/// The handshakes since the agent started.
#[derive(Default)]
pub(super) struct Counts {
    /// `None` before the first reading, whose counts belong to an earlier agent.
    last_reading: Option<Reading>,
    backends: BTreeMap<TransportAddr, History>,
}

impl Counts {
    /// Adds the current counters to each backend's history, and returns how the backends have treated new connections
    /// lately.
    ///
    /// `resolve` finds the backend that has an id. It is called for the ids whose counters have changed, or for all ids
    /// if `is_audit`.
    pub(super) fn update(
        &mut self,
        counters_by_id: Vec<(u32, Handshakes)>,
        resolve: impl Fn(u32) -> Option<TransportAddr>,
        is_audit: bool,
        now: Instant,
    ) -> BTreeMap<TransportAddr, Behaviour> {
        let last_reading = self.last_reading.take();
        let mut histories = std::mem::take(&mut self.backends);
        let mut new_reading = BTreeMap::new();
        let mut behaviours = BTreeMap::new();

        for (id, new) in counters_by_id {
            let last_entry = last_reading.as_ref().and_then(|reading| reading.get(&id));
            let backend = match last_entry {
                Some((backend, old)) if *old == new && !is_audit => Some(*backend),
                _ => resolve(id),
            };
            let Some(backend) = backend else { continue };
            let Some(old) = previous_counters(last_reading.as_ref(), id, backend, new) else {
                // The id now belongs to another backend, whose history starts with the next reading.
                continue;
            };

            let (_, _, protocol) = backend;
            let mut history = histories.remove(&backend).unwrap_or_default();
            history.add(old, new, protocol == Protocol::Udp, now);

            if let Some(behaviour) = history.behaviour() {
                behaviours.insert(backend, behaviour);
            }
            self.backends.insert(backend, history);
            new_reading.insert(id, (backend, new));
        }

        self.last_reading = Some(new_reading);
        behaviours
    }

    pub(super) fn totals(&self, backend: &TransportAddr) -> Option<HandshakeStatus> {
        self.backends.get(backend).map(|history| history.totals)
    }

    /// Returns how a backend's real clients have fared lately: how their handshakes have failed, or `Accepted` if all
    /// have succeeded. Returns `None` if there were no clients, or the results are mixed.
    pub(super) fn traffic(&self, backend: &TransportAddr) -> Option<Traffic> {
        let History { streak, last_success, last_failure, .. } = self.backends.get(backend)?;
        if let Some(failures) = streak.and_then(FailureStreak::traffic) {
            return Some(failures);
        }

        let is_flawless = last_success.is_some() && last_failure.is_none();
        is_flawless.then_some(Traffic::Accepted)
    }

    /// Whether a backend's SYN-ACKs seem to get lost on their way to the clients.
    ///
    /// That is so if all recent handshakes have stayed incomplete, and the clients have retransmitted their SYNs, which
    /// a scanner would not do.
    pub(super) fn loses_replies(&self, backend: &TransportAddr) -> bool {
        let Some(streak) = self.backends.get(backend).and_then(|history| history.streak) else {
            return false;
        };
        let are_handshakes_incomplete = matches!(streak.traffic(), Some(Traffic::Incomplete(_)));
        are_handshakes_incomplete
            && streak.comes_from_real_clients(streak.incomplete, streak.repeated_syns)
    }

    /// Whether a UDP backend has had several clients lately, and replied to none.
    pub(super) fn is_silent(&self, backend: &TransportAddr) -> bool {
        self.backends.get(backend).is_some_and(|history| history.udp_silence.flows >= 3)
    }

    /// Forgets failures whose cause is gone.
    pub(super) fn end_failure_streak(&mut self, backend: &TransportAddr) {
        if let Some(history) = self.backends.get_mut(backend) {
            history.streak = None;
        }
    }

    pub(super) fn has_failure_streaks(&self) -> bool {
        self.backends.values().any(|history| history.streak.is_some())
    }
}

/// The counters to subtract from `new` to get what `backend` has added since the last reading.
///
/// Returns `None` if `id` has passed to another backend since then, because `new` may still hold the counts of the
/// former one.
fn previous_counters(
    last_reading: Option<&Reading>,
    id: u32,
    backend: TransportAddr,
    new: Handshakes,
) -> Option<Handshakes> {
    // The counts of the first reading are an earlier agent's, so they add nothing.
    let Some(last_reading) = last_reading else { return Some(new) };

    match last_reading.get(&id) {
        Some((old_backend, old))
            if *old_backend != backend || have_counters_restarted(old, &new) =>
        {
            None
        }
        Some((_, old)) => Some(*old),
        None => Some(Handshakes::default()),
    }
}

/// Whether the counters have gone backwards, allowing for wraparound.
///
/// That happens when a new Pod gets both the address and the id of a removed one, and its counters start from zero.
fn have_counters_restarted(old: &Handshakes, new: &Handshakes) -> bool {
    new.opened.wrapping_sub(old.opened).cast_signed() < 0
}

/// The increase of a counter, which wraps. A decrease means that someone has deleted the entry.
fn delta(old: u32, new: u32) -> u64 {
    u64::try_from(new.wrapping_sub(old).cast_signed()).unwrap_or(0)
}

impl History {
    /// Records one sampling interval, in which the backend's handshake counters went from `old` to `new`. Updates its
    /// totals and its current run of failed handshakes (the streak).
    ///
    /// `self.snapshots` is a sliding window of the running sums after each interval, newest first. It spans the time
    /// after which an unfinished handshake counts as failed.
    fn add(&mut self, old: Handshakes, new: Handshakes, is_udp: bool, now: Instant) {
        // The two oldest snapshots enclose the interval whose handshakes time out now.
        let [.., interval_end, interval_start] = self.snapshots;
        let retried = interval_end.retried - interval_start.retried;

        // Slide the window. The first place keeps a copy of the previous sums, to which this interval is added.
        self.snapshots.copy_within(..TIMEOUT_INTERVALS, 1);
        let [current, ..] = &mut self.snapshots;
        current.add(old, new);

        let before = self.totals;
        self.totals.refused = current.refused;
        self.totals.withheld = current.withheld;

        if is_udp {
            // No UDP flow counts as unanswered or incomplete, since many protocols have no reply or no second request.
            self.totals.accepted = current.answered;
            self.udp_silence.add(
                delta(old.opened, new.opened),
                delta(old.answered, new.answered),
                now,
            );
            return;
        }

        self.update_tcp_totals();
        self.record_failures(before, retried, now);
        if let Some(streak) = &mut self.streak {
            let [Sums { opened, answered, refused, .. }, ..] = self.snapshots;
            streak.waiting = opened.saturating_sub(answered + refused + self.totals.unanswered);
            streak.repeated_syns += delta(old.retried, new.retried);
        }
        if self.totals.accepted > before.accepted {
            self.last_success = self.last_success.max(Some(now));
        }

        self.forget_outdated(now);
    }

    /// Counts the completed handshakes, and those that have gone without an answer or a completion for the timeout.
    ///
    /// The counters identify no single handshake. So timeouts are inferred, by comparing how many handshakes had
    /// reached one step a timeout ago with how many have reached the next step by now.
    fn update_tcp_totals(&mut self) {
        let [current, .., one_timeout_ago] = &mut self.snapshots;
        let totals = &mut self.totals;
        let responses = current.answered + current.refused;

        // A SYN-ACK or reset may arrive after its SYN was counted as unanswered, or for a SYN that was never counted.
        // Raise the number of SYNs to match, or each surplus response would cancel out a later unanswered SYN.
        current.opened = current.opened.max(responses + totals.unanswered);
        totals.accepted = current.completed;

        // A SYN from before the timeout should have its response by now, and an answer its final ACK.
        let unanswered = one_timeout_ago.opened.saturating_sub(responses);
        let incomplete = one_timeout_ago.answered.saturating_sub(current.completed);

        // The totals never decrease, even if a handshake proceeds after its timeout.
        totals.unanswered = totals.unanswered.max(unanswered);
        totals.incomplete = totals.incomplete.max(incomplete);
    }

    /// Adds the failures since the totals were `before` to the streak, along with the `retried` SYNs of their interval.
    fn record_failures(&mut self, before: HandshakeStatus, retried: u64, now: Instant) {
        let newly_unanswered = self.totals.unanswered - before.unanswered;
        let newly_incomplete = self.totals.incomplete - before.incomplete;
        let newly_refused = self.totals.refused - before.refused;
        if newly_refused + newly_unanswered + newly_incomplete > 0 {
            self.last_failure = Some(now);
            let streak = self.streak.get_or_insert(FailureStreak::new(now));
            streak.refused += newly_refused;
            streak.unanswered += newly_unanswered;
            streak.retried += retried;
            streak.incomplete += newly_incomplete;
            streak.last = now;
        }
    }

    /// Forgets the outcomes that are older than [`MEMORY`], and ends the streak if a handshake was completed lately.
    fn forget_outdated(&mut self, now: Instant) {
        for time in [&mut self.last_success, &mut self.last_failure] {
            time.take_if(|time| *time + MEMORY <= now);
        }

        let [current, .., one_timeout_ago] = &self.snapshots;
        let has_completed_lately = current.completed > one_timeout_ago.completed;
        self.streak.take_if(|streak| has_completed_lately || streak.last + MEMORY <= now);
    }

    /// How the backend has treated most new connections in the last two intervals; `None` if that is inconclusive.
    fn behaviour(&self) -> Option<Behaviour> {
        let [current, one_ago, two_ago, ..] = self.snapshots;
        let opened = current.opened - one_ago.opened;
        let answered = current.answered - one_ago.answered;
        let refused = current.refused - one_ago.refused;
        let answers_most = 2 * answered > opened;
        let has_new_withheld_refusal = current.withheld > one_ago.withheld;

        // A SYN of the previous interval may have got its response in either interval.
        let opened_before = one_ago.opened - two_ago.opened;
        let responses = current.answered + current.refused - two_ago.answered - two_ago.refused;
        let ignores_most = opened_before > 2 * responses;

        if refused > answered {
            Some(Behaviour::Refuses)
        } else if ignores_most {
            Some(Behaviour::Ignores)
        } else if has_new_withheld_refusal {
            // The backend may have stopped listening after its answers in this interval, so they prove nothing.
            None
        } else if answers_most {
            Some(Behaviour::Answers)
        } else {
            None
        }
    }
}
