//! How often what has changed is put together: a few changes at once, many in a row only for a share of the time.

use std::time::Duration;

/// The share of the time: one part in this many.
const SHARE: u32 = 10;

/// Work that is done at once, whatever comes after it.
const AT_ONCE: Duration = Duration::from_millis(50);

/// Nobody waits longer: an agent that is still starting takes nothing up for seconds.
const LONGEST: Duration = Duration::from_secs(1);

/// What has been done and is not made up for by pauses yet.
#[derive(Debug, Default)]
pub(super) struct Pace(Duration);

impl Pace {
    /// Takes in how long nothing was done, and for how long something was after that. Says how long to wait now.
    pub(super) fn pause(&mut self, idle: Duration, busy: Duration) -> Duration {
        self.0 = self.0.saturating_sub(idle / SHARE) + busy;
        let pause = self.0.saturating_sub(AT_ONCE) * SHARE;
        // What a long pause would have made up for is forgiven.
        self.0 = self.0.min(AT_ONCE + LONGEST / SHARE);
        pause.min(LONGEST)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(number: u64) -> Duration {
        Duration::from_millis(number)
    }

    #[test]
    fn single_changes_wait_for_nobody() {
        let mut pace = Pace::default();
        assert_eq!((0..100).map(|_| pace.pause(ms(100), ms(10))).max(), Some(ms(0)));
    }

    #[test]
    fn what_never_ends_gets_its_share() {
        let mut pace = Pace::default();
        let (mut worked, mut waited, mut idle) = (ms(0), ms(0), ms(0));
        for _ in 0..100 {
            idle = pace.pause(idle, ms(10));
            (worked, waited) = (worked + ms(10), waited + idle);
        }
        assert!(waited >= worked * (SHARE - 1), "{waited:?} after {worked:?}");
        assert!(waited <= worked * SHARE, "{waited:?} after {worked:?}");
        let mut pace = Pace::default();
        assert_eq!((0..9).map(|_| pace.pause(ms(0), ms(5000))).max(), Some(LONGEST));
    }
}
