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

/// What the latest counts suggest about a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sign {
    Answers,
    Refuses,
    Ignores,
    /// It has refused a client, which does not know yet.
    Withheld,
}

/// The handshakes that have failed since a backend last completed one.
#[derive(Clone, Copy, Debug)]
struct Streak {
    refused: u64,
    unanswered: u64,
    retried: u64,
    incomplete: u64,
    /// All SYNs that were sent again since the first failure, answered or not.
    repeated: u64,
    first: Instant,
    last: Instant,
}

impl Streak {
    fn new(now: Instant) -> Self {
        Self {
            refused: 0,
            unanswered: 0,
            retried: 0,
            incomplete: 0,
            repeated: 0,
            first: now,
            last: now,
        }
    }

    /// A client retransmits its SYN (RFC 6298 §5). A forged source or a scanner does not.
    fn are_real_clients(self, failures: u64, retries: u64) -> bool {
        /// Clients that get no answer do not retry this often.
        const FLOOD_PER_SECOND: u64 = 100;
        const MAX_FAILURES_PER_RETRY: u64 = 4;

        let flood = FLOOD_PER_SECOND * (1 + (self.last - self.first).as_secs());
        failures <= flood.min(MAX_FAILURES_PER_RETRY * retries)
    }

    fn traffic(self) -> Option<Traffic> {
        if let Some(amount) = amount_of(self.unanswered) {
            let has_real_clients = self.are_real_clients(self.unanswered, self.retried);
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
    /// The newest first.
    sums: [Sums; TIMEOUT_INTERVALS + 1],
    totals: HandshakeStatus,
    streak: Option<Streak>,
    /// Both are forgotten after [`MEMORY`].
    last_success: Option<Instant>,
    last_failure: Option<Instant>,
    silence: UdpSilence,
}

/// The UDP flows since a backend's last reply. It may never reply, so they prove nothing.
#[derive(Default)]
struct UdpSilence {
    flows: u64,
    last_flow: Option<Instant>,
    last_reply: Option<Instant>,
}

impl UdpSilence {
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
type Readings = BTreeMap<u32, (TransportAddr, Handshakes)>;

/// The handshakes since the agent started.
#[derive(Default)]
pub(super) struct Counts {
    /// The last reading by backend id; `None` before the first, which belongs to an earlier agent.
    readings: Option<Readings>,
    backends: BTreeMap<TransportAddr, History>,
}

impl Counts {
    /// Adds a reading of the counters to each backend's history, and returns what it suggests about the backends.
    ///
    /// `resolve` finds an id's backend. It is asked for the ids whose counts have changed, or for all if `is_audit`.
    pub(super) fn update(
        &mut self,
        reading: Vec<(u32, Handshakes)>,
        resolve: impl Fn(u32) -> Option<TransportAddr>,
        is_audit: bool,
        now: Instant,
    ) -> BTreeMap<TransportAddr, Sign> {
        let last = self.readings.take();
        let mut histories = std::mem::take(&mut self.backends);
        let mut readings = BTreeMap::new();
        let mut signs = BTreeMap::new();

        for (id, new) in reading {
            let known = last.as_ref().and_then(|last| last.get(&id));
            let backend = match known {
                Some((backend, old)) if *old == new && !is_audit => Some(*backend),
                _ => resolve(id),
            };
            let Some(backend) = backend else { continue };
            let Some(old) = baseline(last.as_ref(), id, backend, new) else { continue };

            let (_, _, protocol) = backend;
            let mut history = histories.remove(&backend).unwrap_or_default();
            history.add(old, new, protocol == Protocol::Udp, now);

            if let Some(sign) = history.sign() {
                signs.insert(backend, sign);
            }
            self.backends.insert(backend, history);
            readings.insert(id, (backend, new));
        }

        self.readings = Some(readings);
        signs
    }

    pub(super) fn totals(&self, backend: &TransportAddr) -> Option<HandshakeStatus> {
        self.backends.get(backend).map(|history| history.totals)
    }

    pub(super) fn traffic(&self, backend: &TransportAddr) -> Option<Traffic> {
        let History { streak, last_success, last_failure, .. } = self.backends.get(backend)?;
        if let Some(failures) = streak.and_then(Streak::traffic) {
            return Some(failures);
        }

        let is_flawless = last_success.is_some() && last_failure.is_none();
        is_flawless.then_some(Traffic::Accepted)
    }

    /// Whether clients repeat SYNs that a backend has answered, and none completes a handshake.
    pub(super) fn loses_replies(&self, backend: &TransportAddr) -> bool {
        let Some(streak) = self.backends.get(backend).and_then(|history| history.streak) else {
            return false;
        };
        matches!(streak.traffic(), Some(Traffic::Incomplete(_)))
            && streak.are_real_clients(streak.incomplete, streak.repeated)
    }

    /// Whether a UDP backend has had several clients lately, and replied to none.
    pub(super) fn is_silent(&self, backend: &TransportAddr) -> bool {
        self.backends.get(backend).is_some_and(|history| history.silence.flows >= 3)
    }

    /// Forgets failures whose cause is gone.
    pub(super) fn end_streak(&mut self, backend: &TransportAddr) {
        if let Some(history) = self.backends.get_mut(backend) {
            history.streak = None;
        }
    }

    pub(super) fn has_streaks(&self) -> bool {
        self.backends.values().any(|history| history.streak.is_some())
    }
}

/// The counts from which those of `id` have grown to `new`; `None` if the id was reused since the `last` reading.
fn baseline(
    last: Option<&Readings>,
    id: u32,
    backend: TransportAddr,
    new: Handshakes,
) -> Option<Handshakes> {
    // The counts of the first reading are an earlier agent's, so they add nothing.
    let Some(last) = last else { return Some(new) };

    match last.get(&id) {
        // The id was reused, perhaps only after this reading. The next one starts a new history.
        Some((former, old)) if *former != backend || was_reset(old, &new) => None,
        Some((_, old)) => Some(*old),
        None => Some(Handshakes::default()),
    }
}

/// A new Pod may get both the address and the id of a removed one.
fn was_reset(old: &Handshakes, new: &Handshakes) -> bool {
    new.opened.wrapping_sub(old.opened).cast_signed() < 0
}

/// The increase of a counter, which wraps. A decrease means that someone has deleted the entry.
fn delta(old: u32, new: u32) -> u64 {
    u64::try_from(new.wrapping_sub(old).cast_signed()).unwrap_or(0)
}

impl History {
    /// Adds one interval, in which the counters went from `old` to `new`, and updates the totals and the streak.
    fn add(&mut self, old: Handshakes, new: Handshakes, is_udp: bool, now: Instant) {
        // `due` has the sums of one timeout ago: the handshakes in it should have ended by now.
        let [.., due, overdue] = self.sums;
        let retried = due.retried - overdue.retried;

        self.sums.copy_within(..TIMEOUT_INTERVALS, 1);
        let [sums, ..] = &mut self.sums;
        sums.add(old, new);

        let before = self.totals;
        self.totals.refused = sums.refused;
        self.totals.withheld = sums.withheld;

        if is_udp {
            // Many protocols have no reply, or no second request.
            self.totals.accepted = sums.answered;
            self.silence.add(delta(old.opened, new.opened), delta(old.answered, new.answered), now);
            return;
        }

        self.update_tcp_totals();
        self.record_failures(before, retried, now);
        if let Some(streak) = &mut self.streak {
            streak.repeated += delta(old.retried, new.retried);
        }
        if self.totals.accepted > before.accepted {
            self.last_success = self.last_success.max(Some(now));
        }

        self.forget_outdated(now);
    }

    /// Counts the completed handshakes, and those that have gone without an answer or a completion for the timeout.
    fn update_tcp_totals(&mut self) {
        let [sums, .., due] = &mut self.sums;
        let totals = &mut self.totals;

        // An outcome may come late, or for an attempt that was not counted. It must not hide a later failure.
        sums.opened = sums.opened.max(sums.answered + sums.refused + totals.unanswered);
        totals.accepted = sums.completed;
        let unanswered = due.opened.saturating_sub(sums.answered + sums.refused);
        totals.unanswered = totals.unanswered.max(unanswered);
        totals.incomplete = totals.incomplete.max(due.answered.saturating_sub(sums.completed));
    }

    /// Adds the failures since the totals were `before` to the streak, along with the `retried` SYNs of their interval.
    fn record_failures(&mut self, before: HandshakeStatus, retried: u64, now: Instant) {
        let newly_unanswered = self.totals.unanswered - before.unanswered;
        let newly_incomplete = self.totals.incomplete - before.incomplete;
        let newly_refused = self.totals.refused - before.refused;
        if newly_refused + newly_unanswered + newly_incomplete > 0 {
            self.last_failure = Some(now);
            let streak = self.streak.get_or_insert(Streak::new(now));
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

        let [sums, .., due] = &self.sums;
        let has_completed_lately = sums.completed > due.completed;
        self.streak.take_if(|streak| has_completed_lately || streak.last + MEMORY <= now);
    }

    /// What the last two intervals suggest about the backend; `None` if they are inconclusive.
    fn sign(&self) -> Option<Sign> {
        let [now, last, earlier, ..] = self.sums;
        let opened = now.opened - last.opened;
        let answered = now.answered - last.answered;
        let refused = now.refused - last.refused;

        // A handshake of the interval before may have got its outcome in either interval.
        let opened_before = last.opened - earlier.opened;
        let outcomes = now.answered + now.refused - earlier.answered - earlier.refused;

        if refused > answered {
            Some(Sign::Refuses)
        } else if opened_before > 2 * outcomes {
            Some(Sign::Ignores)
        } else if now.withheld > last.withheld {
            // Its answers may be older than its refusal.
            None
        } else if 2 * answered > opened {
            Some(Sign::Answers)
        } else {
            None
        }
    }
}
