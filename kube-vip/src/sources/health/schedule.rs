//! Schedules a backend's health probes. Performs no I/O.
//!
//! Probes normally run once per period. They run early after a held connection closes, and at a faster rate after a
//! refusal, since the server may be restarting.

use std::time::Duration;

use tokio::time::Instant;

/// Probe interval while a server may be restarting.
const FAST_INTERVAL: Duration = Duration::from_millis(250);

/// How long the fast interval applies after a refusal.
const FAST_DURATION: Duration = Duration::from_secs(60);

/// Early probes back off from this delay, because some servers close every connection.
const MIN_BACKOFF: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(super) struct Schedule {
    period: Duration,
    next: Instant,
    /// Delay before the next early probe.
    backoff: Duration,
    /// The end of fast probing.
    fast_until: Option<Instant>,
}

impl Schedule {
    pub(super) fn new(period: Duration, first: Instant) -> Self {
        Self { period, next: first, backoff: Duration::ZERO, fast_until: None }
    }

    /// When the next probe is due.
    pub(super) fn next(&self) -> Instant {
        self.next
    }

    /// Schedules an early probe, because the server has closed the connection that the check keeps open between probes.
    /// The delay doubles each time, since some servers close every connection.
    pub(super) fn on_connection_closed(&mut self, now: Instant) {
        self.next = self.next.min(now + self.backoff);
        self.backoff = (self.backoff * 2).clamp(MIN_BACKOFF, self.period.max(MIN_BACKOFF));
    }

    /// Resets the backoff because the connection stayed open until the next probe.
    pub(super) fn reset_backoff(&mut self) {
        self.backoff = Duration::ZERO;
    }

    /// Schedules the probe after the one that began at `started`. `is_gone` means that the server has stopped or is
    /// stopping. It is then probed faster for a while, to notice its restart early.
    pub(super) fn schedule_next(&mut self, started: Instant, is_gone: bool) {
        if is_gone {
            self.fast_until = Some(started + FAST_DURATION);
        }

        let is_fast = self.fast_until.is_some_and(|until| started < until);
        let interval = if is_fast { FAST_INTERVAL.min(self.period) } else { self.period };
        self.next = started + interval;
    }

    /// Ends fast probing because the backend has recovered.
    pub(super) fn end_fast_probing(&mut self) {
        self.fast_until = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PERIOD: Duration = Duration::from_secs(5);

    #[test]
    fn a_refusing_server_is_probed_quickly_for_a_limited_time() {
        let started = Instant::now();
        let mut pace = Schedule::new(PERIOD, started);
        pace.schedule_next(started, true);
        assert_eq!(pace.next(), started + FAST_INTERVAL);
        pace.schedule_next(started + FAST_INTERVAL, false);
        assert_eq!(pace.next(), started + 2 * FAST_INTERVAL, "it listens, and is not ready yet");
        pace.schedule_next(started + FAST_DURATION, false);
        assert_eq!(pace.next(), started + FAST_DURATION + PERIOD);
        pace.schedule_next(started, true);
        pace.end_fast_probing();
        pace.schedule_next(started, false);
        assert_eq!(pace.next(), started + PERIOD);
    }

    #[test]
    fn a_server_that_closes_every_connection_causes_few_extra_probes() {
        let started = Instant::now();
        let mut pace = Schedule::new(PERIOD, started);
        let mut now = started;
        let mut looks = 0;
        while now < started + 20 * PERIOD {
            pace.schedule_next(now, false);
            pace.on_connection_closed(now);
            now = pace.next();
            looks += 1;
        }
        assert!((20..32).contains(&looks), "{looks}");
        pace.reset_backoff();
        pace.schedule_next(now, false);
        pace.on_connection_closed(now + FAST_INTERVAL);
        assert_eq!(pace.next(), now + FAST_INTERVAL, "the backoff was reset");
    }
}
