//! Rate-limits re-evaluation: isolated changes run immediately, and sustained churn gets a fixed share of the time.

use std::time::Duration;

/// Under sustained churn, the pause is this multiple of the evaluation time.
const PAUSE_FACTOR: u32 = 10;

/// Evaluation time that may accumulate before any pause.
const BURST: Duration = Duration::from_millis(50);

/// Caps the pause, because a starting agent can block the source for seconds.
const MAX_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Throttle {
    /// Accumulated evaluation time that idle time has not yet offset.
    debt: Duration,
}

impl Throttle {
    /// Returns how long to pause after an evaluation that followed an `idle` period, and took `elapsed` wall time and
    /// `cpu` time.
    ///
    /// This is a leaky bucket: working time adds to a debt, and each second of it takes `PAUSE_FACTOR` seconds of idle
    /// time to pay off. There is no pause while the debt is below [`BURST`], so isolated changes are handled at once.
    pub(super) fn pause(&mut self, idle: Duration, elapsed: Duration, cpu: Duration) -> Duration {
        // Time spent waiting for a CPU does not count, because it has delayed the change enough.
        let busy = elapsed.min(cpu);
        self.debt = self.debt.saturating_sub(idle / PAUSE_FACTOR) + busy;
        let pause = self.debt.saturating_sub(BURST) * PAUSE_FACTOR;

        // Forget any debt beyond the longest pause.
        let debt_at_max_pause = BURST + MAX_PAUSE / PAUSE_FACTOR;
        self.debt = self.debt.min(debt_at_max_pause);
        pause.min(MAX_PAUSE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(number: u64) -> Duration {
        Duration::from_millis(number)
    }

    #[test]
    fn single_changes_are_not_delayed() {
        let mut pace = Throttle::default();
        assert_eq!((0..100).map(|_| pace.pause(ms(100), ms(10), ms(10))).max(), Some(ms(0)));
    }

    #[test]
    fn a_wait_for_a_cpu_causes_no_pause() {
        let mut pace = Throttle::default();
        assert_eq!((0..100).map(|_| pace.pause(ms(100), ms(300), ms(10))).max(), Some(ms(0)));
    }

    #[test]
    fn continuous_changes_get_a_limited_share() {
        let mut pace = Throttle::default();
        let mut worked = ms(0);
        let mut waited = ms(0);
        let mut idle = ms(0);
        for _ in 0..100 {
            idle = pace.pause(idle, ms(10), ms(10));
            (worked, waited) = (worked + ms(10), waited + idle);
        }
        assert!(waited >= worked * (PAUSE_FACTOR - 1), "{waited:?} after {worked:?}");
        assert!(waited <= worked * PAUSE_FACTOR, "{waited:?} after {worked:?}");
        let mut pace = Throttle::default();
        assert_eq!((0..9).map(|_| pace.pause(ms(0), ms(5000), ms(5000))).max(), Some(MAX_PAUSE));
    }
}
