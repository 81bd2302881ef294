//! Numbers for things the kernel knows by number only.

use std::collections::{BTreeMap, BTreeSet};

use crate::host::memory::pack;

/// Gives each key a number below a limit and keeps it as long as the key is there.
#[derive(Clone, Debug)]
pub(crate) struct Ids<K> {
    first: u32,
    limit: u32,
    next: u32,
    taken: BTreeMap<K, u32>,
    free: BTreeSet<u32>,
    /// Numbers that another key had before.
    second_hand: BTreeSet<u32>,
    /// Nobody knows who had which before this process.
    is_old: bool,
}

/// No number is left.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("all {limit} places for {what} are taken; raise `limits.{what}` and restart")]
pub struct Full {
    /// How many there are.
    pub limit: u32,
    /// What they are for, as the configuration names it.
    pub what: &'static str,
}

impl<K: Ord + Clone> Ids<K> {
    /// Numbers from `first` up to, not including, `limit`.
    pub(crate) fn new(first: u32, limit: u32) -> Self {
        Self {
            first,
            limit,
            next: first,
            taken: BTreeMap::new(),
            free: BTreeSet::new(),
            second_hand: BTreeSet::new(),
            is_old: false,
        }
    }

    /// The number of a key that has one.
    pub(crate) fn get(&self, key: &K) -> Option<u32> {
        self.taken.get(key).copied()
    }

    /// The number of a key, a new one where it has none.
    ///
    /// # Errors
    ///
    /// All numbers are taken.
    pub(crate) fn get_or_take(&mut self, key: &K, what: &'static str) -> Result<u32, Full> {
        self.get(key).map_or_else(|| self.take(key.clone(), what), Ok)
    }

    /// A number for a key that has none.
    ///
    /// # Errors
    ///
    /// All numbers are taken.
    pub(crate) fn take(&mut self, key: K, what: &'static str) -> Result<u32, Full> {
        let id = match self.free.pop_first() {
            Some(id) => {
                self.second_hand.insert(id);
                id
            }
            None if self.next < self.limit => {
                self.next += 1;
                self.next - 1
            }
            None => return Err(Full { limit: self.limit, what }),
        };
        self.taken.insert(key, id);
        Ok(id)
    }

    /// Whether counters may still have what another key with that number came to. Answered once.
    pub(crate) fn was_anothers(&mut self, id: u32) -> bool {
        self.second_hand.remove(&id) || self.is_old
    }

    /// An earlier process has given numbers too.
    pub(crate) fn grow_old(&mut self) {
        self.is_old = true;
    }

    /// Takes up a key that has that number already, after a restart.
    pub(crate) fn adopt(&mut self, key: K, id: u32) {
        // All below `next` are either free or taken.
        let is_taken = id < self.next && !self.free.contains(&id);
        if id < self.first || id >= self.limit || is_taken || self.taken.contains_key(&key) {
            return;
        }
        self.free.extend(self.next..id);
        self.free.remove(&id);
        self.next = self.next.max(id + 1);
        self.taken.insert(key, id);
    }

    /// Gives the number of a key back.
    pub(crate) fn release(&mut self, key: &K) -> Option<u32> {
        let id = self.taken.remove(key)?;
        self.free.insert(id);
        Some(id)
    }

    /// Gives spare memory back.
    pub(crate) fn pack(&mut self) {
        pack(&mut self.taken);
    }

    /// Keys and their numbers.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, u32)> {
        self.taken.iter().map(|(key, id)| (key, *id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_stay_and_come_back() {
        let mut ids = Ids::new(1, 4);
        assert_eq!(ids.get_or_take(&"a", "backends"), Ok(1));
        assert_eq!(ids.get_or_take(&"b", "backends"), Ok(2));
        assert_eq!(ids.get_or_take(&"a", "backends"), Ok(1));
        assert_eq!(ids.release(&"a"), Some(1));
        assert_eq!(ids.get_or_take(&"c", "backends"), Ok(1));
        assert_eq!(ids.get_or_take(&"d", "backends"), Ok(3));
        assert_eq!(ids.get_or_take(&"e", "backends"), Err(Full { limit: 4, what: "backends" }));
    }

    #[test]
    fn adopted_numbers_are_not_given_twice() {
        let mut ids = Ids::new(1, 10);
        ids.adopt("c", 3);
        let more: Vec<_> =
            ["a", "b", "d"].iter().map(|key| ids.get_or_take(key, "backends")).collect();
        assert_eq!(more, [Ok(1), Ok(2), Ok(4)]);
    }
}
