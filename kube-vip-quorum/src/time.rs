//! Timestamps, clock drift bounds and timing settings.

use std::time::Duration;

pub use kube_vip_base::TimingError;
pub use kube_vip_types::quorum::{DRIFT_PERCENT, Timing, lengthened, shortened};
use serde::{Deserialize, Serialize};

/// A timestamp in nanoseconds of `CLOCK_BOOTTIME`, which the eBPF programs use for deadlines. Valid only on the same
/// host and until it reboots.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Boot(pub u64);

impl Boot {
    /// Adds a duration, saturating.
    pub const fn plus(self, length: Duration) -> Self {
        Self(self.0.saturating_add(nanoseconds(length)))
    }

    /// Time elapsed since `earlier`, saturating at zero.
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// A source of timestamps.
pub trait Clock: Send + Sync + 'static {
    fn now(&self) -> Boot;
}

/// `CLOCK_BOOTTIME` of this process. In a time namespace, it differs from the clock of the eBPF programs.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn now(&self) -> Boot {
        let now = nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME);
        // Linux has had this clock since 2.6.39.
        let now = now.map(Duration::from).unwrap_or_default();
        Boot(nanoseconds(now))
    }
}

const fn nanoseconds(length: Duration) -> u64 {
    let all = length.as_nanos();
    if all > u64::MAX as u128 { u64::MAX } else { all as u64 }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn boot_time_arithmetic_saturates() {
        assert_eq!(Boot(u64::MAX).plus(MS), Boot(u64::MAX));
        assert_eq!(Boot(3).since(Boot(5)), Duration::ZERO);
        assert_eq!(Boot(5).since(Boot(3)), Duration::from_nanos(2));
    }
}
