//! Estimates how many flows began within the last [`LIFETIME`]. No I/O.

use std::time::Instant;

use super::LIFETIME;

/// A sliding window, made of two fixed ones.
#[derive(Default)]
pub(super) struct RecentFlows {
    /// When the current window began.
    since: Option<Instant>,
    current: u32,
    previous: u32,
}

impl RecentFlows {
    /// Adds the `flows` that began since the last call, and estimates how many began within the last [`LIFETIME`]. That
    /// sliding window is approximated by two fixed ones, the current and the previous.
    pub(super) fn add(&mut self, flows: u32, now: Instant) -> u32 {
        let since = self.since.get_or_insert(now);
        if now - *since >= 2 * LIFETIME {
            *since = now;
            self.previous = 0;
            self.current = 0;
        } else if now - *since >= LIFETIME {
            *since += LIFETIME;
            self.previous = self.current;
            self.current = 0;
        }
        self.current = self.current.saturating_add(flows);

        // The previous window counts for the part of it that the sliding window still covers.
        let overlap = 1.0 - (now - *since).div_duration_f64(LIFETIME);
        self.current.saturating_add((f64::from(self.previous) * overlap) as u32)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// The estimates after each of these pairs of seconds and new flows.
    fn estimates(additions: &[(u64, u32)]) -> Vec<u32> {
        let start = Instant::now();
        let mut recent = RecentFlows::default();
        let add = |&(at, flows)| recent.add(flows, start + Duration::from_secs(at));
        additions.iter().map(add).collect()
    }

    #[test]
    fn a_burst_of_any_size_is_forgotten_after_two_minutes() {
        let burst = [(0, 1_000_000), (59, 0), (90, 0), (120, 0)];
        assert_eq!(estimates(&burst), [1_000_000, 1_000_000, 500_000, 0]);
        assert_eq!(estimates(&[(0, 1_000_000), (300, 0)]), [1_000_000, 0]);
    }

    #[test]
    fn a_steady_rate_counts_for_about_a_minute() {
        let steady: Vec<_> = (0..300).map(|second| (second, 100)).collect();
        assert!(estimates(&steady)[60..].iter().all(|flows| (5900..=6100).contains(flows)));
    }
}
