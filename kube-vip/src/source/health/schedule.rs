//! When to look at a backend next. Pure.
//!
//! Mostly that is once a period. A server whose connection has ended is looked at early, and one that has
//! refused a connection often: it may be back soon.

use std::time::Duration;

use tokio::time::Instant;

/// From one look to the next at a server that may be back any moment.
const OFTEN: Duration = Duration::from_millis(250);

/// For so long after a refusal.
const SOON: Duration = Duration::from_secs(60);

/// Some servers end every connection: early looks that find nothing wrong come later each time.
const FIRST_PAUSE: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(super) struct Pace {
    period: Duration,
    next: Instant,
    /// Before the next early look.
    pause: Duration,
    /// Until then it may be back any moment.
    expected: Option<Instant>,
}

impl Pace {
    pub(super) fn new(period: Duration, first: Instant) -> Self {
        Self { period, next: first, pause: Duration::ZERO, expected: None }
    }

    /// When to look.
    pub(super) fn next(&self) -> Instant {
        self.next
    }

    /// The server has ended the connection of the last look.
    pub(super) fn lost(&mut self, now: Instant) {
        self.next = self.next.min(now + self.pause);
        self.pause = (self.pause * 2).clamp(FIRST_PAUSE, self.period.max(FIRST_PAUSE));
    }

    /// It has not until the next look.
    pub(super) fn kept(&mut self) {
        self.pause = Duration::ZERO;
    }

    /// A look that began then has ended; by what came of it the server is gone, or about to be.
    pub(super) fn looked(&mut self, begun: Instant, is_gone: bool) {
        if is_gone {
            self.expected = Some(begun + SOON);
        }
        let is_expected = self.expected.is_some_and(|until| begun < until);
        self.next = begun + if is_expected { OFTEN.min(self.period) } else { self.period };
    }

    /// It is back.
    pub(super) fn is_back(&mut self) {
        self.expected = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PERIOD: Duration = Duration::from_secs(5);

    #[test]
    fn who_has_refused_is_asked_often_until_he_is_back_or_given_up() {
        let begun = Instant::now();
        let mut pace = Pace::new(PERIOD, begun);
        pace.looked(begun, true);
        assert_eq!(pace.next(), begun + OFTEN);
        pace.looked(begun + OFTEN, false);
        assert_eq!(pace.next(), begun + 2 * OFTEN, "it listens, and is not ready yet");
        pace.looked(begun + SOON, false);
        assert_eq!(pace.next(), begun + SOON + PERIOD);
        pace.looked(begun, true);
        pace.is_back();
        pace.looked(begun, false);
        assert_eq!(pace.next(), begun + PERIOD);
    }

    #[test]
    fn a_server_that_ends_every_connection_is_asked_hardly_more_often_than_others() {
        let begun = Instant::now();
        let (mut pace, mut now, mut looks) = (Pace::new(PERIOD, begun), begun, 0);
        while now < begun + 20 * PERIOD {
            pace.looked(now, false);
            pace.lost(now);
            now = pace.next();
            looks += 1;
        }
        assert!((20..32).contains(&looks), "{looks}");
        pace.kept();
        pace.looked(now, false);
        pace.lost(now + OFTEN);
        assert_eq!(pace.next(), now + OFTEN, "this end is news again");
    }
}
