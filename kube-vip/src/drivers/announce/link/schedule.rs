//! The repeat schedule of an announcement: an initial burst, then a fixed interval. Performs no I/O.

use std::time::Duration;

use tokio::time::Instant;

/// Send times after a takeover. The burst must outlast `locktime` (1 s; `arp_process` in net/ipv4/arp.c), during
/// which Linux ignores updates to an entry that the old owner has just set. Switches also start learning late after a
/// link comes up.
const BURST: [Duration; 7] = [
    Duration::ZERO,
    Duration::from_millis(50),
    Duration::from_millis(150),
    Duration::from_millis(400),
    Duration::from_millis(900),
    Duration::from_millis(1200),
    Duration::from_millis(2000),
];

/// Delay after a send error.
const RETRY: Duration = Duration::from_millis(500);

/// Lower bound for the configured interval, to avoid flooding the network.
const MIN_INTERVAL: Duration = Duration::from_millis(100);

/// One announcement's position in the schedule.
#[derive(Debug)]
pub(super) struct Schedule {
    started: Instant,
    round: usize,
    failures: u32,
}

impl Schedule {
    /// The first round is due at once.
    pub(super) fn new(now: Instant) -> Self {
        Self { started: now, round: 0, failures: 0 }
    }

    /// Whether the burst is over.
    pub(super) fn settled(&self) -> bool {
        self.round >= BURST.len() && self.failures == 0
    }

    /// Records a successful round and returns when the next is due. Rounds missed by a suspended or busy host are
    /// skipped.
    pub(super) fn sent(&mut self, now: Instant, interval: Duration) -> Instant {
        // The link was down for a while, so restart the burst for the neighbours that missed it.
        if self.failures > 1 {
            *self = Self::new(now);
        }
        self.failures = 0;
        let due = |round: usize| BURST.get(round).map(|offset| self.started + *offset);
        let next = (self.round + 1..BURST.len()).find(|round| due(*round) > Some(now));
        self.round = next.unwrap_or(BURST.len());
        due(self.round).unwrap_or(now + interval.max(MIN_INTERVAL))
    }

    /// Records a failed round and returns when to retry.
    pub(super) fn failed(&mut self, now: Instant) -> Instant {
        self.failures = self.failures.saturating_add(1);
        now + RETRY
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(3);

    fn rounds(pace: &mut Schedule, first: Instant, count: usize) -> Vec<u128> {
        let mut at = first;
        let mut times = Vec::new();
        for _ in 0..count {
            times.push((at - first).as_millis());
            at = pace.sent(at, INTERVAL);
        }
        times
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_then_the_interval() {
        let now = Instant::now();
        let times = rounds(&mut Schedule::new(now), now, 9);
        assert_eq!(times, [0, 50, 150, 400, 900, 1200, 2000, 5000, 8000]);
    }

    #[tokio::test(start_paused = true)]
    async fn missed_rounds_are_left_out() {
        let start = Instant::now();
        let mut pace = Schedule::new(start);
        pace.sent(start, INTERVAL);
        let late = start + Duration::from_millis(500);
        assert_eq!(pace.sent(late, INTERVAL), start + Duration::from_millis(900));
        let later = start + Duration::from_secs(60);
        assert_eq!(pace.sent(later, INTERVAL), later + INTERVAL);
        assert!(pace.settled());
    }

    #[tokio::test(start_paused = true)]
    async fn one_failure_delays_the_burst_and_more_restart_it() {
        let start = Instant::now();
        let mut pace = Schedule::new(start);
        assert_eq!(pace.failed(start), start + RETRY);
        let second = start + RETRY;
        assert_eq!(pace.sent(second, INTERVAL), start + Duration::from_millis(900));

        pace.failed(second);
        pace.failed(second);
        let back = start + Duration::from_secs(30);
        let times = rounds(&mut pace, back, 8);
        assert_eq!(times, [0, 50, 150, 400, 900, 1200, 2000, 5000]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_interval_of_zero_does_not_spin() {
        let now = Instant::now();
        let mut pace = Schedule::new(now - Duration::from_secs(60));
        assert_eq!(pace.sent(now, Duration::ZERO), now + MIN_INTERVAL);
    }
}
