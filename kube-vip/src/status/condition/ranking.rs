//! Orders conditions for a reader.

use std::collections::BTreeMap;

use super::{Code, Condition, HOST};

/// A fault that affects every Service would otherwise hide all others.
const MAX_PER_TOPIC: usize = 10;

impl Condition {
    /// Sorts by severity and cause, and shortens long runs. A common code does not displace a rare one.
    pub(crate) fn rank(mut conditions: Vec<Self>) -> Vec<Self> {
        conditions.sort();
        conditions.dedup();

        // Conditions are numbered within their code, so that the first of every code precedes the second of any.
        let mut occurrences = BTreeMap::new();
        let mut by_topic = BTreeMap::<_, Vec<_>>::new();
        for condition in conditions {
            let occurrence = occurrences.entry(condition.code).or_insert(0);
            *occurrence += 1;
            by_topic.entry(condition.topic).or_default().push((*occurrence, condition));
        }

        let mut kept = Vec::new();
        let mut notes = Vec::new();
        for (topic, mut all) in by_topic {
            if all.len() > MAX_PER_TOPIC {
                let message = format!("only {MAX_PER_TOPIC} are listed, some of each kind");
                notes.push(Code::NotAllListed.about(HOST, message).under(topic));
            }

            all.sort();
            kept.extend(all.into_iter().take(MAX_PER_TOPIC).map(|(_, condition)| condition));
        }

        kept.sort();
        // The outage of a port follows the failures of its backends, which name the cause.
        kept.sort_by_key(|each| (each.severity, each.topic, each.code == Code::AllBackendsDown));
        kept.extend(notes);
        kept
    }
}
