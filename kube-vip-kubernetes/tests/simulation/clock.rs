//! A simulated host's drifting boot clock and steppable wall clock.

use std::time::Duration;

use kube_vip_kubernetes::lease::Now;

use crate::rng::Rng;

pub(crate) const MS: u64 = 1_000_000;
pub(crate) const SECOND: u64 = 1000 * MS;

/// Converts simulation time, in nanoseconds, to a host's clock readings.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    /// The host's uptime at the start of the simulation.
    offset: u64,
    /// Host nanoseconds per 1,000 true nanoseconds.
    rate: u64,
    /// The host's wall clock at the start of the simulation, in Unix microseconds.
    pub(crate) wall: i64,
}

impl Clock {
    /// At most one percent slow or fast.
    pub(crate) fn new(rng: &mut Rng) -> Self {
        Self {
            offset: rng.between(SECOND, 100_000 * SECOND),
            rate: if rng.permille(500) { rng.between(0, 2) * 20 + 990 } else { 1000 },
            wall: 1_700_000_000_000_000 + rng.between(0, 10_000_000) as i64,
        }
    }

    pub(crate) fn boot(&self, time: u64) -> u64 {
        self.offset + time / 1000 * self.rate
    }

    pub(crate) fn now(&self, time: u64) -> Now {
        let wall = self.wall + (time / 1000) as i64;
        Now { boot: Duration::from_nanos(self.boot(time)), wall }
    }

    /// The simulation time at which the boot clock has just reached `boot`.
    pub(crate) fn time(&self, boot: Duration) -> u64 {
        let counted =
            u64::try_from(boot.as_nanos()).unwrap_or(u64::MAX).saturating_sub(self.offset);
        (counted / self.rate + 1).saturating_mul(1000)
    }
}
