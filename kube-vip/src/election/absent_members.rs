//! Tracks quorum members that peer discovery no longer lists. No I/O.
//!
//! A deleted node must not count towards the majority forever. But the node list can be briefly wrong or empty, so a
//! member is removed only after a long absence, and only if the leader finds it unresponsive.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// How long a member must be missing before its removal is requested; also the retry interval.
pub(super) const ABSENCE_TIMEOUT: Duration = Duration::from_secs(600);

/// The time since which each member has been missing.
#[derive(Clone, Debug, Default)]
pub(super) struct Absences {
    since: BTreeMap<String, Instant>,
}

impl Absences {
    /// Records which quorum members are `missing` from peer discovery, and returns those that have been missing for
    /// [`ABSENCE_TIMEOUT`]. Their timer then restarts, so that a failed removal is retried.
    pub(super) fn update(&mut self, missing: &[String], now: Instant) -> Vec<String> {
        self.since.retain(|name, _| missing.contains(name));

        let mut expired = Vec::new();
        for name in missing {
            let since = self.since.entry(name.clone()).or_insert(now);
            if now.duration_since(*since) >= ABSENCE_TIMEOUT {
                *since = now;
                expired.push(name.clone());
            }
        }
        expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_absence_counts() {
        let start = Instant::now();
        let mut absences = Absences::default();
        let mut at = |seconds, missing: &[&str]| {
            let missing: Vec<_> = missing.iter().map(|name| (*name).to_owned()).collect();
            absences.update(&missing, start + Duration::from_secs(seconds)).join(" ")
        };
        assert_eq!(at(0, &["n2", "n3"]), "");
        assert_eq!(at(300, &["n3"]), "");
        // n2 reappeared at 300 s, which reset its timer.
        assert_eq!(at(301, &["n2", "n3"]), "");
        assert_eq!(at(600, &["n2", "n3"]), "n3");
        assert_eq!(at(900, &["n2", "n3"]), "");
        assert_eq!(at(901, &["n2", "n3"]), "n2");
        assert_eq!(at(1200, &["n2", "n3"]), "n3", "asked again if it was not silent");
    }
}
