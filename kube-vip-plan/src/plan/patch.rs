//! The last plan with another value in some places. What comes to the same stays the same object, which spares all that
//! comes after from comparing it.

use std::collections::BTreeSet;
use std::sync::Arc;

use kube_vip_base::CowMap;

/// Has a map say this of a key.
pub(super) fn put<K: Ord + Clone, V: PartialEq + Clone>(
    map: &mut CowMap<K, V>,
    key: &K,
    value: Option<V>,
) {
    match value {
        Some(value) if map.get(key) != Some(&value) => map.insert(key.clone(), value),
        Some(_) => {}
        None => map.remove(key),
    }
}

/// The same for what a set has of something.
pub(super) fn exchange<T: Ord + Clone>(set: &mut Arc<BTreeSet<T>>, old: Option<T>, new: Option<T>) {
    if old == new {
        return;
    }
    let set = Arc::make_mut(set);
    if let Some(old) = old {
        set.remove(&old);
    }
    set.extend(new);
}
