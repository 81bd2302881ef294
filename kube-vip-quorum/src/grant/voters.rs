//! Voter sets and majority calculation, including joint consensus.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::cluster::NodeId;

/// One set of voters, or several during a membership change, when each set needs a majority.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Voters(Vec<BTreeSet<NodeId>>);

impl Voters {
    /// Empty sets are ignored.
    pub fn new(sets: impl IntoIterator<Item = BTreeSet<NodeId>>) -> Self {
        Self(sets.into_iter().filter(|set| !set.is_empty()).collect())
    }

    /// The joint configuration of `self` and `others`.
    pub fn and(&self, others: &Self) -> Self {
        let mut sets = self.0.clone();
        sets.extend(others.0.iter().filter(|set| !self.0.contains(set)).cloned());
        Self(sets)
    }

    pub fn sets(&self) -> &[BTreeSet<NodeId>] {
        &self.0
    }

    /// The union of all voter sets.
    pub fn all(&self) -> BTreeSet<NodeId> {
        self.0.iter().flatten().copied().collect()
    }

    pub fn contains(&self, node: NodeId) -> bool {
        self.0.iter().any(|set| set.contains(&node))
    }

    /// Whether `condition` holds for a majority of the voters. During a membership change, that needs a majority of
    /// both the old and the new voters.
    pub fn agree(&self, condition: impl Fn(NodeId) -> bool) -> bool {
        // Give a value only to the voters that meet the condition. `agreed` returns `Some` if a majority has one.
        self.agreed(|node| condition(node).then_some(())).is_some()
    }

    /// The greatest value that a majority of every voter set has reached or exceeded, like Raft's commit index.
    /// `reached` returns a voter's value, if it has one.
    pub fn agreed<T: Ord>(&self, reached: impl Fn(NodeId) -> Option<T>) -> Option<T> {
        let per_set = self.sets().iter().map(|set| majority_value(set, &reached));
        // `None` sorts first, so one set without a majority makes the result `None`.
        per_set.min().flatten()
    }
}

/// The greatest value that a majority of the non-empty `set` has reached or exceeded.
fn majority_value<T: Ord>(
    set: &BTreeSet<NodeId>,
    reached: impl Fn(NodeId) -> Option<T>,
) -> Option<T> {
    let mut values: Vec<_> = set.iter().map(|node| reached(*node)).collect();
    values.sort_unstable();

    // The values are ascending, so the last `majority` voters have all reached the one at this index.
    let majority = set.len() / 2 + 1;
    values.swap_remove(set.len() - majority)
}
