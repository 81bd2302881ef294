//! Polling with a timeout.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;

use crate::brief::is_brief;

/// The bounds of the pause between two tries.
const MIN_PAUSE: Duration = Duration::from_millis(20);
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// Retries `probe` until it succeeds. Returns its last error on timeout.
pub fn eventually<T>(
    timeout: Duration,
    what: &str,
    mut probe: impl FnMut() -> Result<T>,
) -> Result<T> {
    let mut tries = Tries::within(timeout);
    loop {
        match probe() {
            Ok(done) => return Ok(done),
            Err(_) if tries.pause() => {}
            Err(error) => {
                return Err(error).with_context(|| format!("{what}: not within {timeout:?}"));
            }
        }
    }
}

/// Paces the retries of one wait.
pub(crate) struct Tries {
    began: Instant,
    timeout: Duration,
    /// Processor time at the end of the last pause.
    spent: Duration,
}

impl Tries {
    pub(crate) fn within(timeout: Duration) -> Self {
        Self { began: Instant::now(), timeout, spent: processor_time() }
    }

    /// Sleeps until the next attempt. Returns false on timeout.
    pub(crate) fn pause(&mut self) -> bool {
        let waited = self.began.elapsed();
        let Some(left) = self.timeout.checked_sub(waited) else { return false };
        let cost = processor_time().saturating_sub(self.spent);
        sleep(if is_brief() { pause(waited, cost) } else { MIN_PAUSE }.min(left));
        self.spent = processor_time();
        true
    }
}

/// Backs off so that an expensive probe does not starve the system under test. It gets 1/11 of a CPU, unless that
/// would lengthen the wait by more than 20%.
fn pause(waited: Duration, cost: Duration) -> Duration {
    (10 * cost).min(waited / 5).clamp(MIN_PAUSE, MAX_PAUSE)
}

/// The CPU time of this process and its reaped children.
fn processor_time() -> Duration {
    let usages = [UsageWho::RUSAGE_SELF, UsageWho::RUSAGE_CHILDREN].map(getrusage);
    let times = usages.iter().flatten().map(|it| it.user_time() + it.system_time());
    times.map(|time| Duration::from_micros(time.num_microseconds().unsigned_abs())).sum()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    #[test]
    fn polling_backs_off_only_for_costly_probes_in_long_waits() {
        let pause = |waited, cost| {
            super::pause(Duration::from_millis(waited), Duration::from_millis(cost)).as_millis()
        };
        assert_eq!([pause(30_000, 1), pause(50, 100)], [20, 20]);
        assert_eq!([pause(30_000, 15), pause(1000, 100), pause(30_000, 500)], [150, 200, 1000]);
    }
}
