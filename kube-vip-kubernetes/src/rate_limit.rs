//! How often something may happen for each object: what one of them causes is bounded, however often it changes.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

use tokio::time::Instant;

/// So many forgotten objects are looked for at a time.
const SWEEP: usize = 256;

/// How often something may happen.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rate {
    /// So often in a row.
    pub(crate) at_once: u32,
    /// Once more after each such time.
    pub(crate) one_more: Duration,
}

/// Who has used how much of it.
#[derive(Debug)]
pub(crate) struct Allowances<K> {
    rate: Rate,
    /// When all of it is there again, for those of whom it is not.
    whole: HashMap<K, Instant>,
    sweep: usize,
}

impl<K: Hash + Eq + Clone> Allowances<K> {
    pub(crate) fn new(rate: Rate) -> Self {
        Self { rate, whole: HashMap::new(), sweep: SWEEP }
    }

    /// From when on it may happen for this one again.
    pub(crate) fn next(&self, key: &K, now: Instant) -> Instant {
        let Rate { at_once, one_more } = self.rate;
        let latest = one_more * at_once.saturating_sub(1);
        self.whole
            .get(key)
            .map_or(now, |whole| (*whole).checked_sub(latest).unwrap_or(now).max(now))
    }

    /// It happens for this one, from the time on that is returned.
    pub(crate) fn take(&mut self, key: &K, now: Instant) -> Instant {
        let next = self.next(key, now);
        let whole = self.whole.entry(key.clone()).or_insert(now);
        *whole = (*whole).max(now) + self.rate.one_more;
        if self.whole.len() > self.sweep {
            self.whole.retain(|_, whole| *whole > now);
            self.sweep = SWEEP.max(2 * self.whole.len());
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_has_some_at_once_and_then_one_after_the_other() {
        let second = Duration::from_secs(1);
        let mut allowances = Allowances::new(Rate { at_once: 3, one_more: 10 * second });
        let start = Instant::now();
        let mut take =
            |key, after: u32| (allowances.take(&key, start + after * second) - start).as_secs();
        assert_eq!([0; 5].map(|at| take("a", at)), [0, 0, 0, 10, 20]);
        assert_eq!(take("b", 0), 0, "that is another one's");
        assert_eq!([60, 60, 60, 60].map(|at| take("a", at)), [60, 60, 60, 70]);
    }

    #[test]
    fn who_has_used_nothing_lately_is_forgotten() {
        let second = Duration::from_secs(1);
        let mut allowances = Allowances::new(Rate { at_once: 3, one_more: second });
        let start = Instant::now();
        for number in 0..100_000_u32 {
            allowances.take(&number, start + number * second / 100);
        }
        assert!(allowances.whole.len() < 3 * SWEEP, "{}", allowances.whole.len());
    }
}
