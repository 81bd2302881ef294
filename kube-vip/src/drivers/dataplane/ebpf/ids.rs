//! Allocates the ids of frontends, backends, nodes and leases.

use std::collections::{BTreeSet, VecDeque};

use kube_vip_base::CowMap;

/// Assigns each key an id below a limit, which is stable until released.
#[derive(Clone, Debug)]
pub(crate) struct Ids<K> {
    first: u32,
    limit: u32,
    /// The lowest id that has never been used. All higher ones are unused too.
    next_unused: u32,
    taken: CowMap<K, u32>,
    free: BTreeSet<u32>,
    /// The most recently released ids, oldest first. They are reused only if no other id is left.
    quarantined: VecDeque<u32>,
    quarantine_size: u32,
    /// Reused ids whose counters have not been reset yet.
    reused: BTreeSet<u32>,
    /// A previous process may have used any id.
    is_inherited: bool,
}

/// All ids are in use.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("the limit of {limit} {what} is reached; {}", self.remedy())]
pub struct CapacityError {
    pub limit: u32,
    /// The resource's key under `limits` in the configuration.
    pub what: &'static str,
}

impl CapacityError {
    /// The advice in the error message. The limits on nodes and VIPs are fixed, and the others are configurable.
    fn remedy(&self) -> String {
        match self.what {
            "nodes" | "VIPs" => "use fewer".to_owned(),
            key => format!("raise `limits.{key}` and restart"),
        }
    }
}

impl<K: Ord + Clone> Ids<K> {
    /// Allocates from `first..limit`.
    pub(crate) fn new(first: u32, limit: u32) -> Self {
        Self {
            first,
            limit,
            next_unused: first,
            taken: CowMap::new(),
            free: BTreeSet::new(),
            quarantined: VecDeque::new(),
            quarantine_size: 0,
            reused: BTreeSet::new(),
            is_inherited: false,
        }
    }

    /// Delays the reuse of an id until `size` more have been released.
    pub(crate) fn with_quarantine(mut self, size: u32) -> Self {
        self.quarantine_size = size;
        self
    }

    pub(crate) fn get(&self, key: &K) -> Option<u32> {
        self.taken.get(key).copied()
    }

    /// Returns the id of `key`, allocating one if needed. `resource_name` names the kind of key in the error if all ids
    /// are in use.
    pub(crate) fn get_or_take(
        &mut self,
        key: &K,
        resource_name: &'static str,
    ) -> Result<u32, CapacityError> {
        match self.get(key) {
            Some(id) => Ok(id),
            None => self.take(key.clone(), resource_name),
        }
    }

    /// Allocates an id for a key that has none. It prefers the lowest free id, then a new one, and last an id in
    /// quarantine, which was released only recently. `what` names the resource in the error if all ids are in use.
    pub(crate) fn take(&mut self, key: K, what: &'static str) -> Result<u32, CapacityError> {
        let id = if self.free.is_empty() && self.next_unused < self.limit {
            let new_id = self.next_unused;
            self.next_unused += 1;
            new_id
        } else {
            let released_id = self.free.pop_first().or_else(|| self.quarantined.pop_front());
            let released_id = released_id.ok_or(CapacityError { limit: self.limit, what })?;
            self.reused.insert(released_id);
            released_id
        };

        self.taken.insert(key, id);
        Ok(id)
    }

    /// Whether the id's counters may hold a previous key's values. That holds for an id that was released and allocated
    /// again, and for every id if the maps were inherited from a previous process. Clears the id's reuse flag.
    pub(crate) fn take_reuse_flag(&mut self, id: u32) -> bool {
        self.reused.remove(&id) || self.is_inherited
    }

    /// Notes that the maps come from a previous process. Any id may then have old counters, so
    /// [`take_reuse_flag`](Self::take_reuse_flag) tells the caller to clear them.
    pub(crate) fn mark_inherited(&mut self) {
        self.is_inherited = true;
    }

    /// Gives `key` the id that it had before a restart. Does nothing if the id is out of range or in use, or if the key
    /// has one already.
    pub(crate) fn adopt(&mut self, key: K, id: u32) {
        // During a restart, every id below `next_unused` is either in `free` or taken.
        let is_taken = id < self.next_unused && !self.free.contains(&id);
        let is_in_range = (self.first..self.limit).contains(&id);
        if !is_in_range || is_taken || self.taken.contains_key(&key) {
            return;
        }

        // Any ids that `next_unused` skips to get past this one become free.
        self.free.extend(self.next_unused..id);
        self.free.remove(&id);
        self.next_unused = self.next_unused.max(id + 1);
        self.taken.insert(key, id);
    }

    /// Fills the quarantine, which delays the reuse of ids, with the lowest unused ids. A previous process has most
    /// likely released those last. Call this after adopting the ids that it still used.
    pub(crate) fn quarantine_inherited(&mut self) {
        while self.quarantined.len() < self.quarantine_size as usize {
            if let Some(id) = self.free.pop_first() {
                self.quarantined.push_back(id);
            } else if self.next_unused < self.limit {
                self.quarantined.push_back(self.next_unused);
                self.next_unused += 1;
            } else {
                break;
            }
        }
    }

    /// Takes a key's id away and returns it. The id enters the quarantine, which delays its reuse. If that overflows,
    /// its oldest id becomes free.
    pub(crate) fn release(&mut self, key: &K) -> Option<u32> {
        let id = self.get(key)?;
        self.taken.remove(key);

        self.quarantined.push_back(id);
        if self.quarantined.len() > self.quarantine_size as usize {
            self.free.extend(self.quarantined.pop_front());
        }
        Some(id)
    }

    /// The number of ids in use, and of all.
    pub(crate) fn usage(&self) -> (u64, u64) {
        (self.taken.len() as u64, (self.limit - self.first).into())
    }

    /// A cheap copy of the assignments.
    pub(crate) fn all(&self) -> CowMap<K, u32> {
        self.taken.clone()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, u32)> {
        self.taken.iter().map(|(key, id)| (key, *id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_stable_and_reused() {
        let mut ids = Ids::new(1, 4);
        assert_eq!(ids.get_or_take(&"a", "backends"), Ok(1));
        assert_eq!(ids.get_or_take(&"b", "backends"), Ok(2));
        assert_eq!(ids.get_or_take(&"a", "backends"), Ok(1));
        assert_eq!(ids.release(&"a"), Some(1));
        assert_eq!(ids.get_or_take(&"c", "backends"), Ok(1));
        assert_eq!(ids.get_or_take(&"d", "backends"), Ok(3));
        assert_eq!(
            ids.get_or_take(&"e", "backends"),
            Err(CapacityError { limit: 4, what: "backends" })
        );
    }

    #[test]
    fn a_quarantined_id_is_reused_last() {
        let mut ids = Ids::new(1, 5).with_quarantine(2);
        for key in ["a", "b", "c"] {
            ids.get_or_take(&key, "backends").unwrap();
        }
        for key in ["c", "b", "a"] {
            ids.release(&key);
        }

        let taken = ["d", "e", "f", "g"].map(|key| ids.get_or_take(&key, "backends"));
        assert_eq!(taken, [Ok(3), Ok(4), Ok(2), Ok(1)]);
    }

    #[test]
    fn the_lowest_unused_ids_are_quarantined_after_a_restart() {
        let mut ids = Ids::new(1, 10).with_quarantine(2);
        ids.adopt("a", 2);
        ids.quarantine_inherited();
        assert_eq!(ids.get_or_take(&"b", "backends"), Ok(4));
    }

    #[test]
    fn adopted_ids_are_not_allocated_again() {
        let mut ids = Ids::new(1, 10);
        ids.adopt("c", 3);
        let more: Vec<_> =
            ["a", "b", "d"].iter().map(|key| ids.get_or_take(key, "backends")).collect();
        assert_eq!(more, [Ok(1), Ok(2), Ok(4)]);
    }
}
