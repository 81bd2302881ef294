//! A map for thousands of entries of which one changes at a time.
//!
//! Existing crates do not fit: `imbl` because of its licence, `rpds` because it allocates for each entry.

use std::fmt;
use std::ops::Index;
use std::sync::Arc;

/// A page that has grown to twice as many entries becomes two.
const PAGE: usize = 64;

/// A map in order that is copied on write, page by page: a copy costs next to nothing, and so does comparing two that
/// have most pages in common.
#[derive(Clone)]
pub struct CowMap<K, V> {
    /// In order, and none of them is empty.
    pages: Vec<Arc<Vec<(K, V)>>>,
}

impl<K, V> CowMap<K, V> {
    /// How many entries there are.
    pub fn len(&self) -> usize {
        self.pages.iter().map(|page| page.len()).sum()
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    /// All entries in order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &V)> + Clone {
        entries(&self.pages)
    }

    /// What is in each of two maps between the first and the last page that they do not have in common: all that is
    /// different, and little else where one comes from the other.
    pub fn unshared<'a>(
        &'a self,
        other: &'a Self,
    ) -> [impl DoubleEndedIterator<Item = (&'a K, &'a V)> + Clone; 2] {
        let (mut one, mut two) = (&self.pages[..], &other.pages[..]);
        while let ([first, one_rest @ ..], [second, two_rest @ ..]) = (one, two)
            && Arc::ptr_eq(first, second)
        {
            (one, two) = (one_rest, two_rest);
        }
        while let ([one_rest @ .., first], [two_rest @ .., second]) = (one, two)
            && Arc::ptr_eq(first, second)
        {
            (one, two) = (one_rest, two_rest);
        }
        [one, two].map(entries)
    }

    /// All keys in order.
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &K> + Clone {
        self.iter().map(|(key, _)| key)
    }

    /// All values in the order of their keys.
    pub fn values(&self) -> impl DoubleEndedIterator<Item = &V> + Clone {
        self.iter().map(|(_, value)| value)
    }
}

impl<K: Ord, V> CowMap<K, V> {
    /// The value of a key.
    pub fn get(&self, key: &K) -> Option<&V> {
        let (page, place) = self.place(key);
        place.ok().map(|place| &self.pages[page][place].1)
    }

    /// Whether there is such a key.
    pub fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    /// All entries from a key on, in order.
    pub fn starting_at(&self, key: &K) -> impl Iterator<Item = (&K, &V)> + use<'_, K, V> {
        let (page, Ok(place) | Err(place)) = self.place(key);
        entries(self.pages.get(page..).unwrap_or_default()).skip(place)
    }

    /// The page that a key is on, or would be, and its place there.
    fn place(&self, key: &K) -> (usize, Result<usize, usize>) {
        let after = self.pages.partition_point(|page| page.first().is_some_and(|it| it.0 <= *key));
        let page = after.saturating_sub(1);
        let entries = self.pages.get(page).map_or(&[][..], |page| page);
        (page, entries.binary_search_by(|it| it.0.cmp(key)))
    }
}

impl<K: Ord + Clone, V: Clone> CowMap<K, V> {
    /// The value of a key, to be changed.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let (page, Ok(place)) = self.place(key) else { return None };
        Some(&mut Arc::make_mut(&mut self.pages[page])[place].1)
    }

    /// All values, to be changed.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.pages.iter_mut().flat_map(Arc::make_mut).map(|(_, value)| value)
    }

    /// Has the map say this of a key.
    pub fn insert(&mut self, key: K, value: V) {
        let (number, place) = self.place(&key);
        let Some(page) = self.pages.get_mut(number) else {
            return self.pages.push(Arc::new(vec![(key, value)]));
        };
        let page = Arc::make_mut(page);
        match place {
            Ok(place) => page[place].1 = value,
            Err(place) => page.insert(place, (key, value)),
        }
        if page.len() == 2 * PAGE {
            let second = page.split_off(PAGE);
            self.pages.insert(number + 1, Arc::new(second));
        }
    }

    /// Has the map say nothing of a key.
    pub fn remove(&mut self, key: &K) {
        let (number, Ok(place)) = self.place(key) else { return };
        let page = Arc::make_mut(&mut self.pages[number]);
        page.remove(place);
        if page.is_empty() {
            self.pages.remove(number);
        }
    }
}

fn entries<K, V>(pages: &[Arc<Vec<(K, V)>>]) -> impl DoubleEndedIterator<Item = (&K, &V)> + Clone {
    pages.iter().flat_map(|page| page.iter()).map(|(key, value)| (key, value))
}

/// Of entries with the same key the last one counts.
impl<K: Ord, V> FromIterator<(K, V)> for CowMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut entries: Vec<_> = entries.into_iter().collect();
        entries.sort_by(|one, other| one.0.cmp(&other.0));
        entries.dedup_by(|next, kept| {
            let is_same = next.0 == kept.0;
            if is_same {
                std::mem::swap(next, kept);
            }
            is_same
        });
        let mut entries = entries.into_iter();
        let page = || Some(Vec::from_iter(entries.by_ref().take(PAGE))).filter(|it| !it.is_empty());
        Self { pages: std::iter::from_fn(page).map(Arc::new).collect() }
    }
}

impl<K: Ord + Clone, V: Clone> Extend<(K, V)> for CowMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        entries.into_iter().for_each(|(key, value)| self.insert(key, value));
    }
}

/// The value of a key that is known to be there.
impl<K: Ord, V> Index<&K> for CowMap<K, V> {
    type Output = V;

    fn index(&self, key: &K) -> &V {
        self.get(key).expect("there is such a key")
    }
}

impl<K: Ord, V, const N: usize> From<[(K, V); N]> for CowMap<K, V> {
    fn from(entries: [(K, V); N]) -> Self {
        entries.into_iter().collect()
    }
}

impl<K, V> Default for CowMap<K, V> {
    fn default() -> Self {
        Self { pages: Vec::new() }
    }
}

impl<K: Eq, V: Eq> PartialEq for CowMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        let [one, two] = self.unshared(other);
        one.eq(two)
    }
}

impl<K: Eq, V: Eq> Eq for CowMap<K, V> {}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for CowMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_says_what_another_map_says_and_its_copies_stay_as_they_were(
            first in proptest::collection::vec((0u16..900, 0u8..3), 0..900),
            changes in proptest::collection::vec((0u16..900, proptest::option::of(0u8..3)), 0..900),
        ) {
            let mut known: BTreeMap<u16, u8> = first.iter().copied().collect();
            let mut map: CowMap<u16, u8> = first.into_iter().collect();
            let (before, copy) = (known.clone(), map.clone());
            for (key, value) in changes {
                let last = map.clone();
                match value {
                    Some(value) => { known.insert(key, value); map.insert(key, value); }
                    None => { known.remove(&key); map.remove(&key); }
                }
                prop_assert_eq!(map.get(&key), known.get(&key));
                prop_assert_eq!(last == map, last.iter().eq(map.iter()));
                prop_assert!(map.starting_at(&key).eq(known.range(key..)));
            }
            prop_assert!(map.iter().eq(&known));
            prop_assert!(map.iter().rev().eq(known.iter().rev()));
            prop_assert_eq!(map.len(), known.len());
            prop_assert_eq!(&map, &known.iter().map(|(key, value)| (*key, *value)).collect());
            prop_assert!(copy.iter().eq(&before));
            prop_assert!(map.pages.iter().all(|page| (1..2 * PAGE).contains(&page.len())));
        }
    }
}
