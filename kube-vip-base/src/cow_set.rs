//! The set that goes with [`CowMap`].

use std::fmt;

use crate::CowMap;

/// A set in order that is copied on write, page by page.
#[derive(Clone)]
pub struct CowSet<T>(CowMap<T, ()>);

impl<T> CowSet<T> {
    /// An empty set.
    pub fn new() -> Self {
        Self(CowMap::new())
    }

    /// How many members there are.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// All members in order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &T> + Clone {
        self.0.keys()
    }
}

impl<T: Ord> CowSet<T> {
    /// Whether this is a member.
    pub fn contains(&self, member: &T) -> bool {
        self.0.contains_key(member)
    }

    /// All members from this one on, in order.
    pub fn starting_at(&self, first: &T) -> impl Iterator<Item = &T> + use<'_, T> {
        self.0.starting_at(first).map(|(member, ())| member)
    }

    /// The members that another set lacks, in order. Pages that both have in common are skipped.
    pub fn difference<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a T> {
        self.0.changes(&other.0).filter(|it| it.new.is_none()).map(|it| it.key)
    }
}

impl<T: Ord + Clone> CowSet<T> {
    /// Adds a member.
    pub fn insert(&mut self, member: T) {
        if !self.contains(&member) {
            self.0.insert(member, ());
        }
    }

    /// Takes a member out.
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
