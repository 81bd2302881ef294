//! `RATES`: per-client rate limits for new connections.
//!
//! The generic cell rate algorithm (ITU-T I.371, annex A) represents a token bucket by the time at which it is full
//! again. Each new connection advances that time by the frontend's interval, and is rejected if the result is more
//! than a second ahead.

use crate::address::Address;
use crate::assert_size;

/// Key of `RATES` and of `AFFINITIES`.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Client {
    pub address: Address,
    /// Id of the frontend.
    pub frontend: u32,
    /// Always 0.
    pub pad: u32,
}

/// Value of `RATES`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Allowance {
    /// When the token bucket is full again, in nanoseconds since boot.
    pub whole: u64,
}

assert_size!(Client: 24, Allowance: 8);

/// Burst size, as the nanoseconds needed to refill an empty bucket.
const BURST_NANOS: u64 = 1_000_000_000;

/// Returns the nanoseconds between connections at `rate` per second. `BURST_NANOS` is one second.
pub const fn interval(rate: u32) -> u32 {
    (BURST_NANOS / rate as u64) as u32
}

impl Allowance {
    /// Takes one token from a client's token bucket, and returns the new state; `None` if the bucket is empty.
    ///
    /// The bucket is stored as `whole`, the time at which it is full again. Each token moves that time on by `interval`
    /// nanoseconds, and the bucket is empty if that would be more than `BURST_NANOS` ahead.
    #[inline(always)]
    pub const fn take(self, now: u64, interval: u32) -> Option<Self> {
        let start = if self.whole > now { self.whole } else { now };
        let full_at = start + interval as u64;
        if full_at > now + BURST_NANOS { None } else { Some(Self { whole: full_at }) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allows_a_burst_then_the_steady_rate() {
        for rate in [1, 2, 3, 7, 10, 999, 100_000, 1_000_000] {
            let (interval, start) = (interval(rate), 1 << 40);
            let mut allowance = Allowance::default();
            let mut take = |now| match allowance.take(now, interval) {
                Some(after) => {
                    allowance = after;
                    true
                }
                None => false,
            };
            let at_once = (0..2 * rate).filter(|_| take(start)).count() as u32;
            // The interval is rounded down, which lets one more in at most.
            assert!((rate..=rate + 1).contains(&at_once), "{at_once} of {rate}");
            // Ten seconds at twice the limit.
            let late = (0..20 * u64::from(rate))
                .filter(|n| take(start + n * BURST_NANOS / (2 * u64::from(rate))))
                .count() as u32;
            assert!((10 * rate - 2..=10 * rate + 2).contains(&late), "{late} of {rate}");
        }
    }

    #[test]
    fn time_that_has_passed_is_not_saved_up() {
        let allowance = Allowance { whole: 5 };
        let mut after = Some(allowance);
        let mut count = 0;
        while let Some(next) = after.and_then(|one| one.take(1 << 50, interval(10))) {
            after = Some(next);
            count += 1;
        }
        assert_eq!(count, 10);
    }
}
