//! A copy-on-write ordered map for thousands of entries that change one at a time.
//!
//! Existing crates do not fit: `imbl` because of its licence, `rpds` because it allocates for each entry.

use std::cmp::Ordering;
use std::fmt;
use std::ops::Index;
use std::sync::Arc;

/// Entries per page. A page splits at twice this size.
const PAGE_SIZE: usize = 64;

/// Capacity added to a full page.
const GROWTH: usize = 8;

type Page<K, V> = Arc<Vec<(K, V)>>;

/// An ordered map whose pages are copied on write. Cloning is cheap, and so is finding the [changes](Self::changes)
/// between two maps that share most pages.
#[derive(Clone)]
pub struct CowMap<K, V> {
    /// Sorted by key; no page is empty.
    pages: Arc<Vec<Page<K, V>>>,
    len: usize,
}

/// A key whose value differs between two maps.
#[derive(Debug, PartialEq, Eq)]
pub struct Change<'a, K, V> {
    pub key: &'a K,
    /// `None` if the key was added.
    pub old: Option<&'a V>,
    /// `None` if the key was removed.
    pub new: Option<&'a V>,
}

impl<'a, K, V> Change<'a, K, V> {
    /// The old and the new value, if present.
    pub fn values(&self) -> impl Iterator<Item = &'a V> + use<'a, K, V> {
        self.old.into_iter().chain(self.new)
    }
}

impl<K, V> CowMap<K, V> {
    pub fn new() -> Self {
        Self { pages: Arc::default(), len: 0 }
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Iterates in key order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &V)> + Clone {
        entries(&self.pages)
    }

    /// Whether the maps are unmodified clones of each other.
    pub fn ptr_eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.pages, &other.pages)
    }

    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &K> + Clone {
        self.iter().map(|(key, _)| key)
    }

    pub fn values(&self) -> impl DoubleEndedIterator<Item = &V> + Clone {
        self.iter().map(|(_, value)| value)
    }
}

impl<K: Ord, V> CowMap<K, V> {
    pub fn get(&self, key: &K) -> Option<&V> {
        let (page, index) = self.search(key);
        let index = index.ok()?;
        let (_, value) = &self.pages[page][index];
        Some(value)
    }

    pub fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    /// The entries with keys at or after `key`, in order.
    pub fn starting_at(&self, key: &K) -> impl Iterator<Item = (&K, &V)> + use<'_, K, V> {
        let (page, Ok(index) | Err(index)) = self.search(key);
        entries(self.pages.get(page..).unwrap_or_default()).skip(index)
    }

    /// The entries that a `later` map has added, removed or changed, in key order. Pages (chunks of entries) that both
    /// maps share are skipped without comparing their entries.
    pub fn changes<'a>(&'a self, later: &'a Self) -> impl Iterator<Item = Change<'a, K, V>>
    where
        V: PartialEq,
    {
        // Unmodified clones have no changes, so their cursors get no pages.
        let is_same = self.ptr_eq(later);
        let mut old = Cursor::new(if is_same { &[] } else { &self.pages[..] });
        let mut new = Cursor::new(if is_same { &[] } else { &later.pages[..] });

        std::iter::from_fn(move || {
            loop {
                old.skip_shared_pages(&mut new);
                let change = take_smallest_key(&mut old, &mut new)?;
                if change.old != change.new {
                    return Some(change);
                }
            }
        })
    }

    /// Finds the page (a sorted chunk of entries) to which `key` belongs. Returns its index, and the key's position in
    /// it as [`slice::binary_search`] would: `Ok` if the key is there, and otherwise `Err` with where to insert it.
    fn search(&self, key: &K) -> (usize, Result<usize, usize>) {
        // Maps are often filled in key order, so first check whether the key comes after all others.
        if let Some(last_page) = self.pages.last()
            && last_page.last().is_some_and(|(last_key, _)| last_key < key)
        {
            return (self.pages.len() - 1, Err(last_page.len()));
        }

        // The key belongs to the last page that starts at or before it.
        let next_page_index = self
            .pages
            .partition_point(|page| page.first().is_some_and(|(first_key, _)| first_key <= key));
        let Some(page_index) = next_page_index.checked_sub(1) else {
            // The key comes before all others, or the map is empty.
            return (0, Err(0));
        };
        (page_index, self.pages[page_index].binary_search_by(|(entry_key, _)| entry_key.cmp(key)))
    }
}

impl<K: Ord + Clone, V: Clone> CowMap<K, V> {
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let (page, Ok(index)) = self.search(key) else { return None };
        let pages = Arc::make_mut(&mut self.pages);
        let (_, value) = &mut Arc::make_mut(&mut pages[page])[index];
        Some(value)
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        Arc::make_mut(&mut self.pages).iter_mut().flat_map(Arc::make_mut).map(|(_, value)| value)
    }

    /// Inserts or replaces an entry. Entries are stored in sorted pages: a page that another map shares is copied
    /// first, and one that grows too large is split in two.
    pub fn insert(&mut self, key: K, value: V) {
        let (page_index, position) = self.search(&key);
        let pages = Arc::make_mut(&mut self.pages);
        let is_new = position.is_err();
        if is_new {
            self.len += 1;
        }

        // Only an empty map has no page.
        let Some(page) = pages.get_mut(page_index) else {
            pages.push(Arc::new(vec![(key, value)]));
            return;
        };

        let page = Arc::make_mut(page);
        match position {
            Ok(index) => {
                let (_, stored_value) = &mut page[index];
                *stored_value = value;
            }
            Err(index) => {
                // Grow in small steps, because doubling would leave the map half empty.
                if page.len() == page.capacity() {
                    page.reserve_exact(GROWTH);
                }
                page.insert(index, (key, value));
            }
        }

        if page.len() == 2 * PAGE_SIZE {
            let upper_half = page.split_off(PAGE_SIZE);
            page.shrink_to_fit();
            pages.insert(page_index + 1, Arc::new(upper_half));
        }
    }

    /// Removes the entry for `key`, if there is one. Its page is copied first if another map shares it, and dropped if
    /// it becomes empty.
    pub fn remove(&mut self, key: &K) {
        let (page_index, Ok(index)) = self.search(key) else { return };

        let pages = Arc::make_mut(&mut self.pages);
        let page = Arc::make_mut(&mut pages[page_index]);
        page.remove(index);
        if page.is_empty() {
            pages.remove(page_index);
        }
        self.len -= 1;
    }

    /// Inserts `Some` or removes on `None`, and returns whether the map changed. A no-op keeps the pages shared.
    pub fn set(&mut self, key: &K, value: Option<V>) -> bool
    where
        V: PartialEq,
    {
        if self.get(key) == value.as_ref() {
            return false;
        }
        match value {
            Some(value) => self.insert(key.clone(), value),
            None => self.remove(key),
        }
        true
    }
}

fn entries<K, V>(pages: &[Page<K, V>]) -> impl DoubleEndedIterator<Item = (&K, &V)> + Clone {
    pages.iter().flat_map(|page| page.iter()).map(|(key, value)| (key, value))
}

/// An iteration position that can skip whole pages.
struct Cursor<'a, K, V> {
    /// The rest of the current page.
    entries: &'a [(K, V)],
    pages: &'a [Page<K, V>],
}

impl<'a, K, V> Cursor<'a, K, V> {
    fn new(pages: &'a [Page<K, V>]) -> Self {
        Self { entries: &[], pages }
    }

    /// Skips the pages that both maps share, if both cursors are at the start of a page.
    fn skip_shared_pages(&mut self, other: &mut Self) {
        if !self.entries.is_empty() || !other.entries.is_empty() {
            return;
        }

        while let Some((own_page, own_rest)) = self.pages.split_first()
            && let Some((other_page, other_rest)) = other.pages.split_first()
            && Arc::ptr_eq(own_page, other_page)
        {
            self.pages = own_rest;
            other.pages = other_rest;
        }
    }

    fn peek_key(&self) -> Option<&'a K> {
        self.entries.first().or_else(|| self.pages.first()?.first()).map(|(key, _)| key)
    }

    /// Returns the next entry, and moves on to the next page when the current one is used up.
    fn next(&mut self) -> Option<&'a (K, V)> {
        if self.entries.is_empty() {
            self.entries = self.pages.split_off_first()?;
        }
        self.entries.split_off_first()
    }
}

/// One step in merging two maps: consumes the smallest key at either cursor, and returns it with its value in each map.
/// The two values may be equal. Returns `None` when both maps are exhausted.
fn take_smallest_key<'a, K: Ord, V>(
    old: &mut Cursor<'a, K, V>,
    new: &mut Cursor<'a, K, V>,
) -> Option<Change<'a, K, V>> {
    let order = match (old.peek_key(), new.peek_key()) {
        (Some(old_key), Some(new_key)) => old_key.cmp(new_key),
        (Some(_), None) => Ordering::Less,
        (None, Some(_)) => Ordering::Greater,
        (None, None) => return None,
    };

    match order {
        Ordering::Less => {
            let (key, removed) = old.next()?;
            Some(Change { key, old: Some(removed), new: None })
        }
        Ordering::Greater => {
            let (key, added) = new.next()?;
            Some(Change { key, old: None, new: Some(added) })
        }
        Ordering::Equal => {
            let (key, old_value) = old.next()?;
            let (_, new_value) = new.next()?;
            Some(Change { key, old: Some(old_value), new: Some(new_value) })
        }
    }
}

/// For duplicate keys, the last entry wins.
impl<K: Ord, V> FromIterator<(K, V)> for CowMap<K, V> {
    /// Builds a map from entries in any order. Of entries with equal keys, the last one wins.
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut entries: Vec<_> = entries.into_iter().collect();
        sort_and_keep_last(&mut entries);

        let len = entries.len();
        let mut entries = entries.into_iter();
        let mut pages = Vec::new();
        for _ in 0..len.div_ceil(PAGE_SIZE) {
            let page: Vec<_> = entries.by_ref().take(PAGE_SIZE).collect();
            pages.push(Arc::new(page));
        }
        Self { pages: Arc::new(pages), len }
    }
}

/// Sorts entries by key. Of entries with equal keys, only the last one is kept.
fn sort_and_keep_last<K: Ord, V>(entries: &mut Vec<(K, V)>) {
    entries.sort_by(|(key, _), (other_key, _)| key.cmp(other_key));

    // `dedup_by` keeps the earlier of two equal entries, so the swap puts the later one in its place.
    entries.dedup_by(|later, earlier| {
        let (later_key, _) = &*later;
        let (earlier_key, _) = &*earlier;
        let is_duplicate = later_key == earlier_key;
        if is_duplicate {
            std::mem::swap(later, earlier);
        }
        is_duplicate
    });
}

impl<K: Ord + Clone, V: Clone> Extend<(K, V)> for CowMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

/// Panics if the key is missing.
impl<K: Ord, V> Index<&K> for CowMap<K, V> {
    type Output = V;

    fn index(&self, key: &K) -> &V {
        self.get(key).expect("key not found")
    }
}

impl<K: Ord, V, const N: usize> From<[(K, V); N]> for CowMap<K, V> {
    fn from(entries: [(K, V); N]) -> Self {
        entries.into_iter().collect()
    }
}

impl<K, V> Default for CowMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: Ord, V: Eq> PartialEq for CowMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.changes(other).next().is_none()
    }
}

impl<K: Ord, V: Eq> Eq for CowMap<K, V> {}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for CowMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn behaves_like_a_btree_map_and_copies_are_independent(
            first in proptest::collection::vec((0u16..900, 0u8..3), 0..900),
            changes in proptest::collection::vec((0u16..900, proptest::option::of(0u8..3)), 0..900),
        ) {
            let mut known: BTreeMap<u16, u8> = first.iter().copied().collect();
            let mut map: CowMap<u16, u8> = first.into_iter().collect();
            let before = known.clone();
            let copy = map.clone();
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
            let all = (0..900).map(|key| (key, before.get(&key), known.get(&key)));
            let found = copy.changes(&map).map(|it| (*it.key, it.old, it.new));
            prop_assert!(found.eq(all.filter(|(_, old, new)| old != new)));
            prop_assert!(map.pages.iter().all(|page| (1..2 * PAGE_SIZE).contains(&page.len())));
        }
    }

    #[test]
    fn diff_skips_shared_pages() {
        thread_local!(static COMPARED: Cell<usize> = const { Cell::new(0) });
        #[derive(Clone)]
        struct Counted;
        impl PartialEq for Counted {
            fn eq(&self, _: &Self) -> bool {
                COMPARED.set(COMPARED.get() + 1);
                true
            }
        }
        let old: CowMap<u32, Counted> = (0..10_000).map(|key| (2 * key, Counted)).collect();
        let mut new = old.clone();
        new.remove(&0);
        new.insert(9_999, Counted);
        new.insert(30_000, Counted);
        assert!(old.changes(&new).map(|it| *it.key).eq([0, 9_999, 30_000]));
        assert!(COMPARED.get() <= 3 * PAGE_SIZE, "{}", COMPARED.get());
    }
}
