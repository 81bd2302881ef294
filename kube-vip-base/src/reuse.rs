//! One copy of what several parts of the agent keep.

use std::sync::Arc;

/// What there was before, if it is equal: others keep that, and compare by address first.
pub fn reuse<T: PartialEq>(old: Option<&Arc<T>>, new: T) -> Arc<T> {
    old.filter(|old| ***old == new).map_or_else(|| Arc::new(new), Arc::clone)
}
