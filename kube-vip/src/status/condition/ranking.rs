//! Orders conditions for a reader.

use std::collections::BTreeMap;

use super::{Code, Condition, HOST};
use crate::status::Topic;

/// A fault that affects every Service would otherwise hide all others.
const MAX_PER_TOPIC: usize = 10;

impl Condition {
    /// Sorts by severity and cause, and shortens long runs. A common code does not displace a rare one.
    pub(crate) fn rank(mut conditions: Vec<Self>) -> Vec<Self> {
        conditions.sort();
        conditions.dedup();

        let mut kept = Vec::new();
        let mut notes = Vec::new();
        for (topic, mut numbered) in number_by_topic(conditions) {
            if numbered.len() > MAX_PER_TOPIC {
                let message = format!("only {MAX_PER_TOPIC} are listed, some of each kind");
                notes.push(Code::NotAllListed.about(HOST, message).under(topic));
            }

            // The first of every code precedes the second of any.
            numbered.sort();
            kept.extend(numbered.into_iter().take(MAX_PER_TOPIC).map(|(_, condition)| condition));
        }

        kept.sort();
        // The outage of a port follows the failures of its backends, which name the cause.
        kept.sort_by_key(|each| (each.severity, each.topic, each.code == Code::AllBackendsDown));
        kept.extend(notes);
        kept
    }
}

/// Groups conditions by topic, each after its ordinal number among those with the same code.
fn number_by_topic(conditions: Vec<Condition>) -> BTreeMap<Topic, Vec<(u32, Condition)>> {
    let mut counts_by_code = BTreeMap::new();
    let mut by_topic = BTreeMap::<_, Vec<_>>::new();
    for condition in conditions {
        let count = counts_by_code.entry(condition.code).or_insert(0);
        *count += 1;
        by_topic.entry(condition.topic).or_default().push((*count, condition));
    }
    by_topic
}
