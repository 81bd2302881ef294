//! Orders conditions for a reader.

use std::collections::BTreeMap;

use super::{Code, Condition, HOST};
use crate::status::finding::Topic;

/// A fault that affects every Service would otherwise hide all others.
const MAX_PER_TOPIC: usize = 10;

/// A condition with its position among those of the same code. It sorts by that position first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct NumberedCondition {
    position_in_code: u32,
    condition: Condition,
}

impl Condition {
    /// Orders conditions for display: the most severe first, and causes before their symptoms. Drops duplicates, and
    /// lists at most [`MAX_PER_TOPIC`] of each topic, with a note at the end if there were more.
    pub(crate) fn rank(mut conditions: Vec<Self>) -> Vec<Self> {
        // Conditions compare by severity, then topic, then message.
        conditions.sort();
        conditions.dedup();

        let mut kept = Vec::new();
        let mut notes = Vec::new();
        for (topic, group) in group_by_topic(conditions) {
            if group.len() > MAX_PER_TOPIC {
                let message = format!("only {MAX_PER_TOPIC} are listed, some of each kind");
                notes.push(Code::NotAllListed.about(HOST, message).under(topic));
            }
            kept.extend(take_some_of_each_code(group));
        }

        sort_for_display(&mut kept);
        kept.extend(notes);
        kept
    }
}

/// Takes up to [`MAX_PER_TOPIC`] conditions: the first of each code, then the second of each, and so on, so that a
/// common code cannot displace a rare one.
fn take_some_of_each_code(mut group: Vec<NumberedCondition>) -> impl Iterator<Item = Condition> {
    // This sorts by each condition's position among those of its code.
    group.sort();
    group.into_iter().take(MAX_PER_TOPIC).map(|numbered| numbered.condition)
}

/// Sorts by severity, topic and message, except that the outage of a port comes last in its topic: the failures of its
/// backends name the cause.
fn sort_for_display(conditions: &mut [Condition]) {
    conditions.sort();
    // This sort is stable, so it only moves the outages.
    conditions.sort_by_key(|each| (each.severity, each.topic, each.code == Code::AllBackendsDown));
}

/// Groups conditions by topic, and numbers each among the conditions with the same code, starting at 1.
fn group_by_topic(conditions: Vec<Condition>) -> BTreeMap<Topic, Vec<NumberedCondition>> {
    let mut counts_by_code = BTreeMap::new();
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for condition in conditions {
        let count = counts_by_code.entry(condition.code).or_insert(0);
        *count += 1;

        let group = groups.entry(condition.topic).or_default();
        group.push(NumberedCondition { position_in_code: *count, condition });
    }
    groups
}
