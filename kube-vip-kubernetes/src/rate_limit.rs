//! A token bucket per object, which bounds the API traffic that one object can cause.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

use tokio::time::Instant;

/// The number of buckets above which full ones are pruned.
const SWEEP_THRESHOLD: usize = 256;

/// Token bucket parameters.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rate {
    /// The bucket size.
    pub(crate) burst: u32,
    /// The time to refill one token.
    pub(crate) refill: Duration,
}

/// One token bucket per key.
#[derive(Debug)]
pub(crate) struct RateLimiter<K> {
    rate: Rate,
    /// When each bucket is full again. A missing key has a full bucket.
    full_at: HashMap<K, Instant>,
    sweep_threshold: usize,
}

impl<K: Hash + Eq + Clone> RateLimiter<K> {
    pub(crate) fn new(rate: Rate) -> Self {
        Self { rate, full_at: HashMap::new(), sweep_threshold: SWEEP_THRESHOLD }
    }

    /// When the next token for `key` is available.
    pub(crate) fn next_token_at(&self, key: &K, now: Instant) -> Instant {
        let Rate { burst, refill } = self.rate;
        let Some(full_at) = self.full_at.get(key) else { return now };

        // One token is available as soon as only `burst - 1` remain to be refilled.
        let refill_of_others = refill * burst.saturating_sub(1);
        full_at.checked_sub(refill_of_others).unwrap_or(now).max(now)
    }

    /// Reserves a token from the bucket of `key`, and returns when it may be used. A bucket is stored as the time at
    /// which it is full again, so each token postpones that time by one refill period.
    pub(crate) fn take(&mut self, key: &K, now: Instant) -> Instant {
        let usable_at = self.next_token_at(key, now);
        let full_at = self.full_at.entry(key.clone()).or_insert(now);
        *full_at = (*full_at).max(now) + self.rate.refill;

        // Full buckets need no entry. Doubling the threshold keeps the sweeps rare.
        if self.full_at.len() > self.sweep_threshold {
            self.full_at.retain(|_, full_at| *full_at > now);
            self.sweep_threshold = SWEEP_THRESHOLD.max(2 * self.full_at.len());
        }
        usable_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_gets_a_burst_and_then_the_refill_rate() {
        let second = Duration::from_secs(1);
        let mut limiter = RateLimiter::new(Rate { burst: 3, refill: 10 * second });
        let start = Instant::now();
        let mut take =
            |key, after: u32| (limiter.take(&key, start + after * second) - start).as_secs();
        assert_eq!([0; 5].map(|at| take("a", at)), [0, 0, 0, 10, 20]);
        assert_eq!(take("b", 0), 0, "buckets are per key");
        assert_eq!([60, 60, 60, 60].map(|at| take("a", at)), [60, 60, 60, 70]);
    }

    #[test]
    fn idle_entries_are_forgotten() {
        let second = Duration::from_secs(1);
        let mut limiter = RateLimiter::new(Rate { burst: 3, refill: second });
        let start = Instant::now();
        for number in 0..100_000_u32 {
            limiter.take(&number, start + number * second / 100);
        }
        assert!(limiter.full_at.len() < 3 * SWEEP_THRESHOLD, "{}", limiter.full_at.len());
    }
}
