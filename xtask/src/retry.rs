//! Lab tests that have failed are run once more, each by itself.
//!
//! They measure time on real hosts, links and processes, and a machine with other work to do can make one
//! of a thousand late. What fails twice has failed. Two owners of one address are never a matter of time:
//! for those there is no second try.

use crate::runner::Outcome;

/// More than this are no accident. On a slow machine with cold caches one in twenty-five is late.
const MOST: usize = 16;

/// What a test says that has seen two owners.
const NEVER: [&str; 2] = ["two owners", "two hosts answered"];

/// The tests that are worth a second try: none where the whole has failed anyway.
pub(crate) fn worth_another(outcomes: &[Outcome]) -> Vec<&Outcome> {
    let failed: Vec<&Outcome> = outcomes.iter().filter(|outcome| !outcome.passed).collect();
    let is_final = |outcome: &&Outcome| NEVER.iter().any(|it| outcome.said.contains(it));
    let lost = failed.len() > MOST || failed.iter().any(is_final);
    if lost { Vec::new() } else { failed }
}

#[cfg(test)]
mod tests {
    use super::{MOST, Outcome, worth_another};

    fn count(said: &[&str]) -> usize {
        let mut passed = Outcome::failed("two owners were looked for");
        passed.passed = true;
        let failed = said.iter().map(|said| Outcome::failed(said));
        let outcomes: Vec<_> = failed.chain([passed]).collect();
        worth_another(&outcomes).len()
    }

    #[test]
    fn a_few_are_tried_again() {
        assert_eq!(count(&[]), 0);
        assert_eq!(count(&["late"; 1]), 1);
        assert_eq!(count(&["late"; MOST]), MOST);
        assert_eq!(count(&["late"; MOST + 1]), 0);
    }

    #[test]
    fn two_owners_are_final() {
        assert_eq!(count(&["late", "Error: two owners for 3ms: Interval {}"]), 0);
    }
}
