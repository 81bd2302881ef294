//! Aligns periodic work to the heartbeats. Waking an idle process costs more than most of that work.

use std::sync::LazyLock;
use std::time::Duration;

use kube_vip_base::cadence::BEAT;
use tokio::time::{Instant, Interval, MissedTickBehavior, Sleep, interval_at, sleep_until};

static FIRST_BEAT: LazyLock<Instant> = LazyLock::new(Instant::now);

/// The last beat up to `time`.
pub(crate) fn floor(time: Instant) -> Instant {
    let offset = time.saturating_duration_since(*FIRST_BEAT).as_nanos() % BEAT.as_nanos();
    time - Duration::from_nanos(offset as u64)
}

pub(crate) fn nearest(time: Instant) -> Instant {
    floor(time + BEAT / 2)
}

/// Sleeps for `duration`, give or take half a beat.
pub(crate) fn sleep(duration: Duration) -> Sleep {
    sleep_until(nearest(Instant::now() + duration))
}

/// An interval whose first tick is due at once. Missed ticks are skipped.
pub(crate) fn interval(period: Duration) -> Interval {
    let mut interval = interval_at(floor(Instant::now()), period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Skip);
    interval
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearby_times_share_a_beat() {
        let beat = *FIRST_BEAT + 7 * BEAT;

        assert_eq!(floor(beat + BEAT * 9 / 10), beat);
        assert_eq!(nearest(beat + BEAT / 3), beat);
        assert_eq!(nearest(beat - BEAT / 3), beat);
    }
}
