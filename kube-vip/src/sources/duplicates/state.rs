//! The duplicate address detection state and probe schedule of one address. Performs no I/O.

use std::time::Duration;

use tokio::time::Instant;

use super::ProbeResult;

/// An address becomes free after being silent for as long as it was seen in use, but at most this long. The delay
/// lets a long-time owner reboot.
const MAX_SILENCE: Duration = Duration::from_secs(60);

/// Bounds of the probe interval for an address that is in use.
pub(super) const MIN_INTERVAL: Duration = Duration::from_millis(500);
pub(super) const MAX_INTERVAL: Duration = Duration::from_secs(10);

/// The probe history of one address.
#[derive(Debug)]
pub(super) struct ProbeHistory {
    answer: ProbeResult,
    replies: Option<ReplyTimes>,
    due: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct ReplyTimes {
    first: Instant,
    latest: Instant,
}

impl Default for ProbeHistory {
    fn default() -> Self {
        Self { answer: ProbeResult::Nobody, replies: None, due: None }
    }
}

impl ProbeHistory {
    /// Records whether some host has answered a probe for this address, and schedules the next probe.
    ///
    /// A single missing answer does not free the address. The history is reset, and probing ends, only once the host
    /// has been silent for too long to be expected back.
    pub(super) fn record_probe(&mut self, answer: ProbeResult, now: Instant) {
        let first_reply = self.replies.map_or(now, |replies| replies.first);
        if answer != ProbeResult::Nobody {
            self.replies = Some(ReplyTimes { first: first_reply, latest: now });
            self.answer = answer;
        } else if !self.may_return(now) {
            *self = Self::default();
            return;
        }

        // The longer the address has been in use, the rarer the probes.
        let interval = ((now - first_reply) / 2).clamp(MIN_INTERVAL, MAX_INTERVAL);
        self.due = Some(now + interval);
    }

    /// Whether the host that last answered for this address is still expected back. It is, until it has been silent for
    /// as long as it had been answering, or for [`MAX_SILENCE`].
    fn may_return(&self, now: Instant) -> bool {
        let Some(replies) = self.replies else { return false };
        let silence = now - replies.latest;
        silence < self.time_in_use().min(MAX_SILENCE)
    }

    pub(super) fn answer(&self) -> &ProbeResult {
        &self.answer
    }

    /// The time from the first reply to the latest.
    pub(super) fn time_in_use(&self) -> Duration {
        self.replies.map_or(Duration::ZERO, |replies| replies.latest - replies.first)
    }

    /// When to probe again; `None` if the address is free.
    pub(super) fn due(&self) -> Option<Instant> {
        self.due
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.due.is_some_and(|due| due <= now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::Mac;

    /// Applies probe results as (seconds, answered), and returns whether the address counts as in use after each.
    fn taken(answers: &[(u64, bool)]) -> Vec<bool> {
        let mut history = ProbeHistory::default();
        let start = Instant::now();
        let mac = Mac([2, 0, 0, 0, 0, 1]);
        let of = |(at, there): &(u64, bool)| {
            let somebody = ProbeResult::Somebody(mac);
            let answer = if *there { somebody } else { ProbeResult::Nobody };
            history.record_probe(answer, start + Duration::from_secs(*at));
            assert_eq!(history.due().is_some(), *history.answer() != ProbeResult::Nobody);
            *history.answer() != ProbeResult::Nobody
        };
        answers.iter().map(of).collect()
    }

    #[test]
    fn an_address_is_free_once_its_user_stays_away() {
        assert_eq!(taken(&[(0, false)]), [false]);
        // The address has just moved between nodes.
        assert_eq!(taken(&[(0, true), (1, false)]), [true, false]);
        assert_eq!(
            taken(&[(0, true), (10, true), (15, false), (20, false)]),
            [true, true, true, false]
        );
        // A router that reboots.
        let long = [(0, true), (3600, true), (3610, false), (3659, false), (3660, false)];
        assert_eq!(taken(&long), [true, true, true, true, false]);
        assert!(taken(&[(0, true), (3600, true), (3650, false), (3655, true), (3700, false)])[4]);
    }

    #[test]
    fn a_lasting_conflict_is_probed_less_often() {
        let mut history = ProbeHistory::default();
        let start = Instant::now();
        let mut pauses = Vec::new();
        let mut now = start;
        while now < start + Duration::from_secs(120) {
            history.record_probe(ProbeResult::Somebody(Mac([2, 0, 0, 0, 0, 1])), now);
            let due = history.due().unwrap();
            pauses.push(due - now);
            now = due;
        }
        assert!(
            pauses.is_sorted()
                && pauses[0] == MIN_INTERVAL
                && *pauses.last().unwrap() == MAX_INTERVAL
        );
    }
}
