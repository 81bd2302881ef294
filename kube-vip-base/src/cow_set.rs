//! A copy-on-write ordered set, built on [`CowMap`].

use std::fmt;

use crate::CowMap;

/// An ordered set whose pages are copied on write.
#[derive(Clone)]
pub struct CowSet<T>(CowMap<T, ()>);

impl<T> CowSet<T> {
    pub fn new() -> Self {
        Self(CowMap::new())
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates in ascending order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &T> + Clone {
        self.0.keys()
    }
}

impl<T: Ord> CowSet<T> {
    pub fn contains(&self, member: &T) -> bool {
        self.0.contains_key(member)
    }

    /// The members at or after `first`, in order.
    pub fn starting_at(&self, first: &T) -> impl Iterator<Item = &T> + use<'_, T> {
        self.0.starting_at(first).map(|(member, ())| member)
    }

    /// The members that `other` lacks, in order. This is fast for related sets, because it skips the memory that they
    /// share.
    pub fn difference<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a T> {
        // A change's `old` side is from `self`, and its `new` side from `other`.
        self.0.changes(&other.0).filter(|change| change.new.is_none()).map(|change| change.key)
    }
}

impl<T: Ord + Clone> CowSet<T> {
    pub fn insert(&mut self, member: T) {
        if !self.contains(&member) {
            self.0.insert(member, ());
        }
    }

    pub fn remove(&mut self, member: &T) {
        self.0.remove(member);
    }
}

impl<T: Ord> FromIterator<T> for CowSet<T> {
    fn from_iter<I: IntoIterator<Item = T>>(members: I) -> Self {
        Self(members.into_iter().map(|member| (member, ())).collect())
    }
}

impl<T> Default for CowSet<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T: Ord> PartialEq for CowSet<T> {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl<T: Ord> Eq for CowSet<T> {}

impl<T: fmt::Debug> fmt::Debug for CowSet<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}
