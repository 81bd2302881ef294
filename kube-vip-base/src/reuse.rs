//! Shares one allocation between equal values.

use std::sync::Arc;

/// Returns `old` if it equals `new`, which saves memory and lets other holders compare by pointer.
pub fn reuse<T: PartialEq>(old: Option<&Arc<T>>, new: T) -> Arc<T> {
    old.filter(|old| ***old == new).map_or_else(|| Arc::new(new), Arc::clone)
}
