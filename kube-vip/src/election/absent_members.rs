//! Hosts that take part and that nobody names any more, where the others are found and not written
//! down. Pure.
//!
//! A node that was deleted must not count for a majority for ever. But a list of nodes can be wrong
//! for a while, or empty, and that must not take a vote from anybody. So an absence has to last, and
//! the leader asks whether the host is silent too.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// So long a host has to be missing. After another such time it is asked for again.
pub(super) const LASTING: Duration = Duration::from_secs(600);

/// Since when which hosts are missing.
#[derive(Clone, Debug, Default)]
pub(super) struct Absences(BTreeMap<String, Instant>);

impl Absences {
    /// Notes who is missing now. Those that have been for long enough are returned, once.
    pub(super) fn note(&mut self, missing: &[String], now: Instant) -> Vec<String> {
        self.0.retain(|name, _| missing.contains(name));
        let mut lasting = Vec::new();
        for name in missing {
            let since = self.0.entry(name.clone()).or_insert(now);
            if now.duration_since(*since) >= LASTING {
                *since = now;
                lasting.push(name.clone());
            }
        }
        lasting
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
            absences.note(&missing, start + Duration::from_secs(seconds)).join(" ")
        };
        assert_eq!(at(0, &["n2", "n3"]), "");
        assert_eq!(at(300, &["n3"]), "");
        // n2 was there in between.
        assert_eq!(at(301, &["n2", "n3"]), "");
        assert_eq!(at(600, &["n2", "n3"]), "n3");
        assert_eq!(at(900, &["n2", "n3"]), "");
        assert_eq!(at(901, &["n2", "n3"]), "n2");
        assert_eq!(at(1200, &["n2", "n3"]), "n3", "asked again if it was not silent");
    }
}
