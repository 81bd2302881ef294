//! Aligns periodic work to the heartbeats. Waking an idle process costs more than most of that work.

use std::time::Duration;

use kube_vip_base::cadence::{self, BEAT, ROUND};
use tokio::time::{Instant, Interval, MissedTickBehavior, Sleep, interval_at, sleep_until};

/// The last beat up to `time`.
pub(crate) fn floor(time: Instant) -> Instant {
    round_down(time, BEAT)
}

/// The spacing of the time grid to which work with this `period` is aligned.
///
/// Frequent work is aligned to the heartbeat, [`BEAT`] (200 ms). Work that repeats after a second or more is aligned to
/// [`ROUND`] (1 s), so that all of it shares one wakeup.
fn grid_spacing(period: Duration) -> Duration {
    if period < ROUND { BEAT } else { ROUND }
}

fn round_down(time: Instant, step: Duration) -> Instant {
    cadence::round_down(time.into_std(), step).into()
}

/// Rounds `time` to the nearest multiple of [`BEAT`] (200 ms) on the time grid that all periodic work shares, to save
/// wakeups.
pub(crate) fn nearest(time: Instant) -> Instant {
    floor(time + BEAT / 2)
}

/// When periodic work that ran at `time` should run next: `period` later, moved onto a time grid that the whole process
/// shares, to save wakeups.
///
/// The result is at most 100 ms late. For work that is not on the grid yet, it may be early by up to the grid's
/// spacing, which is at most a second.
pub(crate) fn after(time: Instant, period: Duration) -> Instant {
    // Add 100 ms, so that a time just before a grid point is not rounded down by a whole step.
    round_down(time + period + BEAT / 2, grid_spacing(period))
}

/// Sleeps for about `period`. The end is moved onto the time grid that all periodic work shares, to save wakeups. See
/// [`after`].
pub(crate) fn sleep(period: Duration) -> Sleep {
    sleep_until(after(Instant::now(), period))
}

/// Creates an interval whose ticks are aligned with the agent's other periodic work, to save wakeups. The first tick is
/// due at once, and missed ticks are skipped.
pub(crate) fn interval(period: Duration) -> Interval {
    let mut interval = interval_at(round_down(Instant::now(), grid_spacing(period)), period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Skip);
    interval
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearby_times_share_a_beat() {
        let beat = floor(Instant::now() + 7 * BEAT);

        assert_eq!(floor(beat + BEAT * 9 / 10), beat);
        assert_eq!(nearest(beat + BEAT / 3), beat);
        assert_eq!(nearest(beat - BEAT / 3), beat);
    }

    #[test]
    fn slow_work_joins_the_round_and_stays_on_it() {
        let round = round_down(Instant::now() + 3 * ROUND, ROUND);

        assert_eq!(after(round - 2 * BEAT, ROUND), round);
        assert_eq!(after(round + BEAT / 10, ROUND), round + ROUND);
        assert_eq!(after(round + BEAT, BEAT), round + 2 * BEAT);
    }
}
