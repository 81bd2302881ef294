//! Applies a health check's `fall` and `rise` thresholds to consecutive probe results.

/// A health state transition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Up,
    Down,
}

/// The state of one check.
#[derive(Clone, Debug)]
pub(crate) struct Threshold {
    up: bool,
    /// Consecutive results that contradict `up`.
    opposite_results: u32,
    fall: u32,
    rise: u32,
}

impl Threshold {
    pub(crate) fn new(up: bool, fall: u32, rise: u32) -> Self {
        Self { up, opposite_results: 0, fall, rise }
    }

    /// Records a probe result, and returns the change of state if it causes one. That takes `fall` failures in a row
    /// for a backend that is up, and `rise` successes in a row for one that is down.
    pub(crate) fn record(&mut self, passed: bool) -> Option<Change> {
        if passed == self.up {
            self.opposite_results = 0;
            return None;
        }

        self.opposite_results += 1;
        let (needed, change) =
            if self.up { (self.fall, Change::Down) } else { (self.rise, Change::Up) };
        if self.opposite_results < needed {
            return None;
        }

        self.up = !self.up;
        self.opposite_results = 0;
        Some(change)
    }

    /// Marks the backend down immediately, bypassing the threshold.
    pub(crate) fn force_down(&mut self) -> Option<Change> {
        self.opposite_results = 0;
        std::mem::replace(&mut self.up, false).then_some(Change::Down)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Reference model: down after `fall` consecutive failures and up after `rise` consecutive successes, counted
    /// since the last transition.
    fn by_definition(results: &[bool], fall: usize, rise: usize) -> Vec<bool> {
        let mut up = true;
        let mut since = 0;
        let mut states = Vec::new();
        for end in 1..=results.len() {
            let needed = if up { fall } else { rise };
            let last = &results[since..end];
            let tail = &last[last.len().saturating_sub(needed)..];
            if tail.len() == needed && tail.iter().all(|passed| *passed != up) {
                up = !up;
                since = end;
            }
            states.push(up);
        }
        states
    }

    proptest! {
        #[test]
        fn thresholds_match_their_definition(
            results in proptest::collection::vec(any::<bool>(), 0..200),
            fall in 1u32..6,
            rise in 1u32..6,
        ) {
            let mut tally = Threshold::new(true, fall, rise);
            let mut up = true;
            let states: Vec<_> = results
                .iter()
                .map(|passed| {
                    if let Some(change) = tally.record(*passed) {
                        prop_assert_ne!(change == Change::Up, up, "a transition must change the state");
                        up = change == Change::Up;
                    }
                    Ok(up)
                })
                .collect::<Result<_, TestCaseError>>()?;
            prop_assert_eq!(states, by_definition(&results, fall as usize, rise as usize));
        }

        #[test]
        fn failures_below_the_threshold_change_nothing(
            runs in proptest::collection::vec(0u32..3, 1..50),
        ) {
            let mut tally = Threshold::new(true, 3, 2);
            for run in runs {
                for _ in 0..run {
                    prop_assert_eq!(tally.record(false), None);
                }
                prop_assert_eq!(tally.record(true), None);
            }
        }
    }
}
