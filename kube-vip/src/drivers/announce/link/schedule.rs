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

/// The most addresses that are announced per interval, because every host on the link gets every frame. More addresses
/// are divided into groups that take turns.
const MAX_ADDRESSES_PER_GROUP: usize = 300;

/// With more addresses than that, the rounds of a burst are at least this far apart for each of them.
const BURST_TIME_PER_ADDRESS: Duration = Duration::from_micros(100);

/// The timing that all announcements share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Cadence {
    interval: Duration,
    /// The number of groups of addresses. One group is announced per interval.
    group_count: u32,
}

impl Cadence {
    /// Computes the timing for announcing this many `addresses`.
    ///
    /// To limit broadcasts, they are divided into groups that take turns. One group is announced per `interval`.
    pub(super) fn new(interval: Duration, addresses: usize) -> Self {
        let group_count = addresses.div_ceil(MAX_ADDRESSES_PER_GROUP).max(1) as u32;
        Self { interval: interval.max(MIN_INTERVAL), group_count }
    }

    /// The time between two announcements of one address. Addresses take turns in groups, and each group takes one
    /// interval.
    pub(super) fn period(self) -> Duration {
        self.interval * self.group_count
    }

    /// A new address is announced several times in quick succession (a burst). Returns the minimum gap between those.
    ///
    /// Addresses take turns in groups, to limit the broadcast traffic. The gap leaves time for the frames of all other
    /// groups, so it is zero if there is only one.
    fn burst_gap(self) -> Duration {
        let time_per_group = BURST_TIME_PER_ADDRESS * MAX_ADDRESSES_PER_GROUP as u32;
        let other_groups = self.group_count - 1;
        time_per_group * other_groups
    }
}

/// One announcement's position in the schedule.
#[derive(Debug)]
pub(super) struct Schedule {
    started: Instant,
    /// The address's serial number, which selects its group.
    serial_number: u32,
    round: usize,
    failures: u32,
    is_defending: bool,
}

impl Schedule {
    /// Starts the schedule of an address at `now`. The caller sends the first announcement at once.
    ///
    /// Addresses take turns in groups, and `serial_number` selects the group of this one.
    pub(super) fn new(now: Instant, serial_number: u32) -> Self {
        Self { started: now, serial_number, round: 0, failures: 0, is_defending: false }
    }

    /// Whether the initial burst is over, and no retry is pending.
    pub(super) fn is_periodic(&self) -> bool {
        self.round >= BURST.len() && self.failures == 0
    }

    /// Picks which of an announcement's alternative frames (`forms`), such as ARP request and ARP reply, to send now.
    ///
    /// All are sent during the initial burst, after a failure, and to defend the address. Otherwise they take turns, as
    /// with Go kube-vip.
    pub(super) fn select_frames<'a, T>(&self, forms: &'a [T]) -> &'a [T] {
        let is_in_burst_or_retrying = !self.is_periodic();
        if is_in_burst_or_retrying || self.is_defending {
            return forms;
        }
        let index = self.round % forms.len();
        &forms[index..=index]
    }

    /// Makes the next announcement send both forms of gratuitous ARP, request and reply, instead of alternating them.
    /// This defends the address against another host's claim.
    pub(super) fn defend(&mut self) {
        self.is_defending = true;
    }

    /// Records that the address was announced, and returns when to announce it again.
    ///
    /// A new address is first announced in a burst of quick rounds, at the times in [`BURST`]. Rounds missed by a
    /// suspended or busy host are skipped. After that, addresses take turns in groups, one group per interval.
    pub(super) fn record_success(&mut self, now: Instant, cadence: Cadence) -> Instant {
        // The link was down for a while, so restart the burst for the neighbours that missed it.
        let has_failed_repeatedly = self.failures > 1;
        if has_failed_repeatedly {
            *self = Self::new(now, self.serial_number);
        }
        self.failures = 0;
        // A defence against another host's claim takes only one announcement.
        self.is_defending = false;

        let is_burst_over = self.round >= BURST.len();
        if is_burst_over {
            self.round += 1;
            return now + cadence.period();
        }

        // The next round of the burst must leave time to announce the host's other addresses.
        let earliest = now + cadence.burst_gap();
        if let Some(round) = self.next_burst_round(earliest, cadence) {
            self.round = round;
            return (self.started + BURST[round]).max(earliest);
        }

        // The burst ends here. Each group starts its periodic rounds in a different interval.
        self.round = BURST.len();
        let group = self.serial_number % cadence.group_count;
        now + cadence.interval * (1 + group)
    }

    /// A new address is announced in a burst of quick rounds, at the times in [`BURST`]. Returns the index of the next
    /// round that is due after `earliest`, or `None` if the burst is over.
    fn next_burst_round(&self, earliest: Instant, cadence: Cadence) -> Option<usize> {
        let last_round = BURST.len() - 1;
        let mut later_rounds = self.round + 1..=last_round;
        if let Some(round) = later_rounds.find(|round| self.started + BURST[*round] > earliest) {
            return Some(round);
        }

        // With several groups of addresses, the wait for the other groups may outlast the burst. The last round is then
        // sent late rather than skipped, so that the address is repeated at least once.
        let must_send_last_round = cadence.group_count > 1 && self.round < last_round;
        must_send_last_round.then_some(last_round)
    }

    /// Records a failed round and returns when to retry.
    pub(super) fn record_failure(&mut self, now: Instant) -> Instant {
        self.failures = self.failures.saturating_add(1);
        now + RETRY
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(3);
    const FEW: Cadence = Cadence { interval: INTERVAL, group_count: 1 };

    fn rounds(pace: &mut Schedule, first: Instant, count: usize) -> Vec<u128> {
        let mut at = first;
        let mut times = Vec::new();
        for _ in 0..count {
            times.push((at - first).as_millis());
            at = pace.record_success(at, FEW);
        }
        times
    }

    #[tokio::test(start_paused = true)]
    async fn the_initial_burst_is_followed_by_the_regular_interval() {
        let now = Instant::now();
        let times = rounds(&mut Schedule::new(now, 0), now, 9);
        assert_eq!(times, [0, 50, 150, 400, 900, 1200, 2000, 5000, 8000]);
    }

    #[tokio::test(start_paused = true)]
    async fn missed_rounds_are_skipped() {
        let start = Instant::now();
        let mut pace = Schedule::new(start, 0);
        pace.record_success(start, FEW);
        let late = start + Duration::from_millis(500);
        assert_eq!(pace.record_success(late, FEW), start + Duration::from_millis(900));
        let later = start + Duration::from_secs(60);
        assert_eq!(pace.record_success(later, FEW), later + INTERVAL);
        assert!(pace.is_periodic());
    }

    #[tokio::test(start_paused = true)]
    async fn one_failure_delays_the_burst_and_more_restart_it() {
        let start = Instant::now();
        let mut pace = Schedule::new(start, 0);
        assert_eq!(pace.record_failure(start), start + RETRY);
        let second = start + RETRY;
        assert_eq!(pace.record_success(second, FEW), start + Duration::from_millis(900));

        pace.record_failure(second);
        pace.record_failure(second);
        let back = start + Duration::from_secs(30);
        let times = rounds(&mut pace, back, 8);
        assert_eq!(times, [0, 50, 150, 400, 900, 1200, 2000, 5000]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_interval_of_zero_does_not_spin() {
        let now = Instant::now();
        let mut pace = Schedule::new(now - Duration::from_secs(60), 0);
        assert_eq!(pace.record_success(now, Cadence::new(Duration::ZERO, 1)), now + MIN_INTERVAL);
    }
}
