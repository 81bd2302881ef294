//! Shares one allocation between equal values.

use std::sync::Arc;

/// Returns `old` if it equals `new`, which saves memory and lets other holders compare by pointer.
pub fn reuse<T: PartialEq>(old: Option<&Arc<T>>, new: T) -> Arc<T> {
    match old {
        Some(old) if **old == new => Arc::clone(old),
        _ => Arc::new(new),
    }
}
