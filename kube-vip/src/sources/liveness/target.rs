//! The probe schedule and verdict for one host. Performs no I/O.

use std::time::Duration;

use kube_vip_kubernetes::lease::Liveness;
use tokio::time::Instant;

/// The interval between probes once one is unanswered, on a link with a short round trip.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(30);

/// Unanswered probes are counted instead of time, so that a pause of this process accuses no host.
const LATE_AFTER: u32 = 3;
const DOWN_AFTER: u32 = 8;

const DOWN_INTERVAL: Duration = Duration::from_millis(250);

/// The interval for a host that has never answered, and probably filters probes.
const UNKNOWN_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct Target {
    pub(super) liveness: Liveness,
    pub(super) due: Instant,
    unanswered: u32,
    /// A decaying maximum of the round-trip time.
    round_trip: Duration,
}

impl Target {
    pub(super) fn new(now: Instant) -> Self {
        Self { liveness: Liveness::Unknown, due: now, unanswered: 0, round_trip: Duration::ZERO }
    }

    /// Returns whether to send a probe now.
    pub(super) fn poll(&mut self, now: Instant) -> bool {
        if now < self.due {
            return false;
        }
        self.liveness = match (self.liveness, self.unanswered) {
            (Liveness::Unknown, _) => Liveness::Unknown,
            (_, DOWN_AFTER..) => Liveness::Down,
            (_, LATE_AFTER..) => Liveness::Late,
            _ => Liveness::Up,
        };
        self.due = now
            + match self.liveness {
                Liveness::Down => DOWN_INTERVAL,
                Liveness::Unknown if self.unanswered >= LATE_AFTER => UNKNOWN_INTERVAL,
                _ => RETRY_INTERVAL.max(self.round_trip / 2),
            };
        self.unanswered = self.unanswered.saturating_add(1);
        true
    }

    /// Postpones the next probe of a host that is down or has never answered.
    pub(super) fn back_off(&mut self, until: Instant) {
        if self.liveness == Liveness::Down
            || self.liveness == Liveness::Unknown && self.unanswered > LATE_AFTER
        {
            self.due = self.due.max(until);
        }
    }

    /// Notes an answer, and schedules the next probe after `interval`.
    pub(super) fn answered(&mut self, now: Instant, round_trip: Duration, interval: Duration) {
        // Probes that waited for address resolution say nothing about the path.
        if self.liveness != Liveness::Down {
            self.round_trip = round_trip.min(DOWN_INTERVAL * 2).max(self.round_trip * 7 / 8);
        }
        (self.liveness, self.unanswered, self.due) = (Liveness::Up, 0, now + interval);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(80);

    fn answering(now: Instant, round_trip: Duration) -> Target {
        let mut target = Target::new(now);
        target.answered(now, round_trip, INTERVAL);
        target
    }

    fn time_until_down(round_trip: Duration) -> Duration {
        let start = Instant::now();
        let mut target = answering(start, round_trip);
        loop {
            let now = target.due;
            assert!(target.poll(now));
            if target.liveness == Liveness::Down {
                return now - start;
            }
        }
    }

    #[test]
    fn silence_is_noticed_quickly_but_not_within_a_round_trip() {
        assert_eq!(time_until_down(Duration::from_millis(1)), Duration::from_millis(320));
        assert!(time_until_down(Duration::from_millis(400)) > Duration::from_millis(800));
    }

    #[test]
    fn a_local_stall_marks_no_host_as_down() {
        let start = Instant::now();
        let mut target = answering(start, Duration::ZERO);
        assert!(target.poll(start + INTERVAL) && target.poll(start + Duration::from_secs(60)));
        assert_eq!(target.liveness, Liveness::Up);
    }

    #[test]
    fn a_host_that_never_answered_is_not_down() {
        let mut target = Target::new(Instant::now());
        (0..100).for_each(|_| assert!(target.poll(target.due)));
        assert_eq!(target.liveness, Liveness::Unknown);
    }
}
