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
    IgnoresClients,
    /// It has refused a client, but the eBPF programs have dropped the reset, so that the client retries.
    ResetDropped,
}

/// The handshakes that have failed since a backend last completed one.
#[derive(Clone, Copy, Debug)]
struct FailureStreak {
    refused: u64,
    unanswered: u64,
    /// The SYNs that were retransmitted in the intervals whose handshakes have failed.
    timed_out_retries: u64,
    incomplete: u64,
    /// All SYNs that were sent again since the first failure, answered or not.
    all_retries: u64,
    /// The SYNs of the last second that have neither an answer nor timed out.
    pending_syns: u64,
    first_failure: Instant,
    latest_failure: Instant,
}

impl FailureStreak {
    /// Starts counting a run of failed handshakes, whose first failure is at `now`.
    fn new(now: Instant) -> Self {
        Self {
            refused: 0,
            unanswered: 0,
            timed_out_retries: 0,
            incomplete: 0,
            all_retries: 0,
            pending_syns: 0,
            first_failure: now,
            latest_failure: now,
        }
    }

    /// Whether this many failed handshakes, with this many retransmitted SYNs, look like real clients.
    ///
    /// A real client retransmits its SYN (RFC 6298 §5). A forged source or a scanner does not.
    fn comes_from_real_clients(self, failures: u64, retries: u64) -> bool {
        const MAX_FAILURES_PER_RETRY: u64 = 4;

        let seconds = 1 + (self.latest_failure - self.first_failure).as_secs();
        let is_flood = failures > FLOOD_PER_SECOND * seconds;
        let has_enough_retries = failures <= MAX_FAILURES_PER_RETRY * retries;
        !is_flood && has_enough_retries
    }

    /// Classifies the failed handshakes for a report, or returns `None` if there are too few of each kind.
    ///
    /// Unanswered handshakes take precedence over refused ones, and those over incomplete ones.
    fn classify(self) -> Option<Traffic> {
        if let Some(amount) = reportable_amount(self.unanswered) {
            // When a SYN flood begins, few of its SYNs have timed out yet. `pending_syns` covers the last second, so it
            // reveals the rate.
            let is_flood_starting = self.pending_syns > FLOOD_PER_SECOND;
            let has_real_clients = !is_flood_starting
                && self.comes_from_real_clients(self.unanswered, self.timed_out_retries);
            return Some(Traffic::Unanswered { amount, has_real_clients });
        }
        if reportable_amount(self.refused).is_some() {
            return Some(Traffic::Refused);
        }
        reportable_amount(self.incomplete).map(Traffic::Incomplete)
    }
}

/// `None` if the failures are too few to report.
fn reportable_amount(failures: u64) -> Option<Amount> {
    match failures {
        0..3 => None,
        3..10 => Some(Amount::Few),
        _ => Some(Amount::Many),
    }
}

#[derive(Clone, Copy, Default)]
struct RunningSums {
    opened: u64,
    answered: u64,
    completed: u64,
    refused: u64,
    retried: u64,
    dropped_resets: u64,
}

impl RunningSums {
    /// Adds the increase of each counter from `old` to `new`.
    fn add_increase(&mut self, old: Handshakes, new: Handshakes) {
        self.opened += delta(old.opened, new.opened);
        self.answered += delta(old.answered, new.answered);
        self.completed += delta(old.completed, new.completed);
        self.refused += delta(old.refused, new.refused);
        self.retried += delta(old.retried, new.retried);
        self.dropped_resets += delta(old.withheld, new.withheld);
    }

    /// The SYNs that got a SYN-ACK or were refused.
    fn responses(&self) -> u64 {
        self.answered + self.refused
    }
}

#[derive(Default)]
struct History {
    /// The running sums at the end of each recent interval, the newest first.
    snapshots: [RunningSums; TIMEOUT_INTERVALS + 1],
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
    /// Adds the current handshake counters to each backend's history, and returns how the backends have treated new
    /// connections lately. The history of a backend without counters is dropped.
    ///
    /// `resolve` finds the backend that has an id. It is called only for the ids whose counters have changed, unless
    /// `resolve_all` is set.
    pub(super) fn update(
        &mut self,
        counters_by_id: Vec<(u32, Handshakes)>,
        resolve: impl Fn(u32) -> Option<TransportAddr>,
        resolve_all: bool,
        now: Instant,
    ) -> BTreeMap<TransportAddr, Behaviour> {
        let last_reading = self.last_reading.take();
        let mut old_histories = std::mem::take(&mut self.backends);
        let mut new_reading = BTreeMap::new();
        let mut behaviours = BTreeMap::new();

        for (id, counters) in counters_by_id {
            let cached = unchanged_backend(last_reading.as_ref(), id, counters);
            let resolved = match cached {
                Some(_) if !resolve_all => cached,
                _ => resolve(id),
            };
            let Some(backend) = resolved else { continue };
            let Some(baseline) = baseline_counters(last_reading.as_ref(), id, backend, counters)
            else {
                // The id has passed to another backend, so its counts may be mixed. Leaving it out of `new_reading`
                // makes the next call treat it as a new id.
                continue;
            };

            let (_, _, protocol) = backend;
            let mut history = old_histories.remove(&backend).unwrap_or_default();
            history.add_interval(baseline, counters, protocol, now);

            if let Some(behaviour) = history.behaviour() {
                behaviours.insert(backend, behaviour);
            }
            self.backends.insert(backend, history);
            new_reading.insert(id, (backend, counters));
        }

        self.last_reading = Some(new_reading);
        behaviours
    }

    pub(super) fn totals(&self, backend: &TransportAddr) -> Option<HandshakeStatus> {
        self.backends.get(backend).map(|history| history.totals)
    }

    /// Returns the outcome of a backend's recent handshakes with real clients: the kind of failure, or `Accepted` if
    /// all have succeeded. Returns `None` if there were no clients, or the results are mixed.
    pub(super) fn traffic(&self, backend: &TransportAddr) -> Option<Traffic> {
        let History { streak, last_success, last_failure, .. } = self.backends.get(backend)?;
        if let Some(failure_kind) = streak.and_then(FailureStreak::classify) {
            return Some(failure_kind);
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
        let are_handshakes_incomplete = matches!(streak.classify(), Some(Traffic::Incomplete(_)));
        are_handshakes_incomplete
            && streak.comes_from_real_clients(streak.incomplete, streak.all_retries)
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

/// Returns the backend that had `id` in the last reading, if its `counters` are still the same.
fn unchanged_backend(
    last_reading: Option<&Reading>,
    id: u32,
    counters: Handshakes,
) -> Option<TransportAddr> {
    let (backend, last_counters) = last_reading?.get(&id)?;
    (*last_counters == counters).then_some(*backend)
}

/// Returns the values to subtract from the `current` counters to get what `backend` has added since the last reading.
///
/// Returns `None` if `id` belonged to another backend in that reading, because `current` may still hold its counts.
fn baseline_counters(
    last_reading: Option<&Reading>,
    id: u32,
    backend: TransportAddr,
    current: Handshakes,
) -> Option<Handshakes> {
    let Some(last_reading) = last_reading else {
        // The counts in the first reading were made under an earlier agent, so all of them are subtracted.
        return Some(current);
    };
    let Some((last_backend, last_counters)) = last_reading.get(&id) else {
        // The id is new, and its counters have started from zero.
        return Some(Handshakes::default());
    };

    let is_same_backend =
        *last_backend == backend && !have_counters_restarted(last_counters, &current);
    is_same_backend.then_some(*last_counters)
}

/// Whether the counters have gone backwards, allowing for wraparound.
///
/// That happens when a new Pod gets both the address and the id of a removed one, and its counters start from zero.
fn have_counters_restarted(old: &Handshakes, new: &Handshakes) -> bool {
    new.opened.wrapping_sub(old.opened).cast_signed() < 0
}

/// Returns the increase of a counter that wraps around. Returns 0 if it has decreased, which means that someone has
/// deleted its map entry.
fn delta(old: u32, new: u32) -> u64 {
    let signed_change = new.wrapping_sub(old).cast_signed();
    u64::try_from(signed_change).unwrap_or(0)
}

impl History {
    /// Records one sampling interval, in which the backend's handshake counters went from `old` to `new`.
    ///
    /// This updates the backend's totals. For TCP, it also updates the streak, which is the current run of failed
    /// handshakes.
    fn add_interval(&mut self, old: Handshakes, new: Handshakes, protocol: Protocol, now: Instant) {
        let totals_before = self.totals;
        // The handshakes of the oldest recorded interval time out in this call. Read its count before `push_snapshot`
        // drops it.
        let timed_out_retries = self.retries_of_oldest_interval();

        let running_sums = self.push_snapshot(old, new);
        self.totals.refused = running_sums.refused;
        self.totals.withheld = running_sums.dropped_resets;

        if protocol == Protocol::Udp {
            // No UDP flow counts as unanswered or incomplete, since many protocols have no reply or no second request.
            // So UDP has no streak of failures to update or expire.
            self.totals.accepted = running_sums.answered;
            let new_flows = delta(old.opened, new.opened);
            let new_replies = delta(old.answered, new.answered);
            self.udp_silence.add(new_flows, new_replies, now);
            return;
        }

        self.update_tcp_totals();
        self.record_failures(totals_before, timed_out_retries, now);
        self.update_streak_syn_counts(delta(old.retried, new.retried));
        if self.totals.accepted > totals_before.accepted {
            self.last_success = self.last_success.max(Some(now));
        }

        self.forget_outdated(now);
    }

    /// The SYNs that were retransmitted in the oldest interval of the window, whose handshakes are about to time out.
    fn retries_of_oldest_interval(&self) -> u64 {
        // The snapshots are running sums, ordered from newest to oldest.
        let [.., interval_end, interval_start] = self.snapshots;
        interval_end.retried - interval_start.retried
    }

    /// Records a snapshot of the running sums, after an interval in which the counters went from `old` to `new`.
    /// Returns that snapshot.
    fn push_snapshot(&mut self, old: Handshakes, new: Handshakes) -> RunningSums {
        // Shift all snapshots but the oldest back by one. That leaves a copy of the newest one at the front.
        self.snapshots.copy_within(..TIMEOUT_INTERVALS, 1);

        let [newest, ..] = &mut self.snapshots;
        newest.add_increase(old, new);
        *newest
    }

    /// Updates the SYN counts of the current streak of failed handshakes, if there is one. `new_retries` is the number
    /// of SYNs that were retransmitted in the last interval.
    fn update_streak_syn_counts(&mut self, new_retries: u64) {
        let Some(streak) = &mut self.streak else { return };
        // A SYN is pending until it gets a response, which the newest snapshot counts, or times out, which `totals`
        // counts.
        let [current, ..] = self.snapshots;

        let settled_syns = current.responses() + self.totals.unanswered;
        streak.pending_syns = current.opened.saturating_sub(settled_syns);
        streak.all_retries += new_retries;
    }

    /// Updates the totals of accepted TCP handshakes, and of those that have timed out: without a response to the SYN
    /// (unanswered), or without the client's final ACK (incomplete).
    ///
    /// The counters identify no single handshake. So timeouts are inferred, by comparing how many handshakes had
    /// reached one step a timeout ago with how many have reached the next step by now.
    ///
    /// The steps are `opened` (SYN), `answered` (SYN-ACK) and `completed` (final ACK).
    fn update_tcp_totals(&mut self) {
        let [current, .., one_timeout_ago] = &mut self.snapshots;
        let totals = &mut self.totals;
        let syn_acks_and_resets = current.responses();

        // A SYN-ACK or reset may arrive after its SYN was counted as unanswered, or for a SYN that was never counted.
        // Raise the number of SYNs to match, or each surplus response would cancel out a later unanswered SYN.
        let settled_syns = syn_acks_and_resets + totals.unanswered;
        current.opened = current.opened.max(settled_syns);
        totals.accepted = current.completed;

        // A SYN from before the timeout should have its response by now, and a SYN-ACK its final ACK.
        let unanswered = one_timeout_ago.opened.saturating_sub(syn_acks_and_resets);
        let incomplete = one_timeout_ago.answered.saturating_sub(current.completed);

        // The totals never decrease, even if a handshake proceeds after its timeout.
        totals.unanswered = totals.unanswered.max(unanswered);
        totals.incomplete = totals.incomplete.max(incomplete);
    }

    /// Adds the newly failed handshakes to the current streak of failures. Their number is the difference from
    /// `old_totals`.
    ///
    /// `timed_out_retries` counts the SYNs that were retransmitted one handshake timeout ago.
    fn record_failures(
        &mut self,
        old_totals: HandshakeStatus,
        timed_out_retries: u64,
        now: Instant,
    ) {
        let newly_unanswered = self.totals.unanswered - old_totals.unanswered;
        let newly_incomplete = self.totals.incomplete - old_totals.incomplete;
        let newly_refused = self.totals.refused - old_totals.refused;
        if newly_refused + newly_unanswered + newly_incomplete == 0 {
            return;
        }

        self.last_failure = Some(now);
        let streak = self.streak.get_or_insert(FailureStreak::new(now));
        streak.refused += newly_refused;
        streak.unanswered += newly_unanswered;
        streak.timed_out_retries += timed_out_retries;
        streak.incomplete += newly_incomplete;
        streak.latest_failure = now;
    }

    /// Forgets the last success and the last failure once they are older than [`MEMORY`]. Ends the run of failed
    /// handshakes (the streak) if its last failure is that old, or if a handshake was completed lately.
    fn forget_outdated(&mut self, now: Instant) {
        for time in [&mut self.last_success, &mut self.last_failure] {
            time.take_if(|time| *time + MEMORY <= now);
        }

        let [current, .., one_timeout_ago] = &self.snapshots;
        let has_completed_lately = current.completed > one_timeout_ago.completed;
        self.streak.take_if(|streak| has_completed_lately || streak.latest_failure + MEMORY <= now);
    }

    /// Classifies how the backend has treated most new connections in the last two sampling intervals. Returns `None`
    /// if that is inconclusive.
    fn behaviour(&self) -> Option<Behaviour> {
        // These are running sums, so the difference between two of them is what happened in between.
        let [current, one_interval_ago, two_intervals_ago, ..] = self.snapshots;

        let answered = current.answered - one_interval_ago.answered;
        let refused = current.refused - one_interval_ago.refused;
        if refused > answered {
            return Some(Behaviour::Refuses);
        }

        // Take the SYNs of the earlier interval. Their responses may be late, so count those of both intervals.
        let earlier_syns = one_interval_ago.opened - two_intervals_ago.opened;
        let responses = current.responses() - two_intervals_ago.responses();
        let ignores_most = earlier_syns > 2 * responses;
        if ignores_most {
            return Some(Behaviour::IgnoresClients);
        }

        // The backend has just refused a client, and the eBPF programs have dropped the reset to make the client retry.
        // The backend may have stopped listening, so its earlier answers prove nothing.
        if current.dropped_resets > one_interval_ago.dropped_resets {
            return None;
        }

        let latest_syns = current.opened - one_interval_ago.opened;
        let answers_most = 2 * answered > latest_syns;
        answers_most.then_some(Behaviour::Answers)
    }
}
