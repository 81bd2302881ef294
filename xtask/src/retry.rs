//! Decides which failed lab tests to retry in isolation.
//!
//! Lab tests depend on timing, so a loaded machine can cause rare failures. Each gets one retry. A split-brain
//! failure is never a timing problem and is not retried.

use crate::runner::Outcome;

/// With more failures than this, none is retried. On a slow machine with cold caches, about 4% of the tests time out.
const MAX_RETRIED_TESTS: usize = 16;

/// Output that identifies a split-brain failure.
const SPLIT_BRAIN_MARKERS: [&str; 2] = ["two owners", "two hosts answered"];

/// The tests to retry; empty if the run has failed regardless.
pub(crate) fn candidates(outcomes: &[Outcome]) -> Vec<&Outcome> {
    let failed: Vec<&Outcome> = outcomes.iter().filter(|outcome| !outcome.passed).collect();
    let is_final =
        |outcome: &&Outcome| SPLIT_BRAIN_MARKERS.iter().any(|it| outcome.log_text.contains(it));
    let lost = failed.len() > MAX_RETRIED_TESTS || failed.iter().any(is_final);
    if lost { Vec::new() } else { failed }
}

#[cfg(test)]
mod tests {
    use super::{MAX_RETRIED_TESTS, Outcome, candidates};

    fn count(log_text: &[&str]) -> usize {
        let mut passed = Outcome::failed("two owners were looked for");
        passed.passed = true;
        let failed = log_text.iter().map(|log_text| Outcome::failed(log_text));
        let outcomes: Vec<_> = failed.chain([passed]).collect();
        candidates(&outcomes).len()
    }

    #[test]
    fn a_few_are_tried_again() {
        assert_eq!(count(&[]), 0);
        assert_eq!(count(&["late"; 1]), 1);
        assert_eq!(count(&["late"; MAX_RETRIED_TESTS]), MAX_RETRIED_TESTS);
        assert_eq!(count(&["late"; MAX_RETRIED_TESTS + 1]), 0);
    }

    #[test]
    fn two_owners_are_final() {
        assert_eq!(count(&["late", "Error: two owners for 3ms: Interval {}"]), 0);
    }
}
