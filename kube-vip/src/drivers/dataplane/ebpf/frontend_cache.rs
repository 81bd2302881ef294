//! Maintains `FRONTEND_IDS` and `FRONTEND_LIST`, a direct-mapped cache of `FRONTENDS`.
//!
//! A miss falls back to `FRONTENDS`, so only the write order matters: a bucket is cleared while its entry is
//! rewritten.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::os::fd::AsFd as _;

use kube_vip_common::frontend::{CACHE_BUCKETS, Frontend, FrontendKey, Listed, place};

use super::maps::Maps;
use super::sys::{SysError, update_batch};
use crate::linux::memory::pack;

/// Tracks the frontend in each cache bucket.
#[derive(Default)]
pub(crate) struct FrontendCache {
    frontend_by_bucket: BTreeMap<u32, FrontendKey>,
    /// The maps may differ from `frontend_by_bucket`.
    is_unknown: bool,
}

impl FrontendCache {
    /// Creates the state for a cache that a previous agent has left, and whose contents are therefore unknown.
    pub(crate) fn with_unknown_contents() -> Self {
        Self { is_unknown: true, ..Self::default() }
    }

    /// Whether the maps' contents are unknown, after a restart or a failed update. If so, the next update must
    /// include all frontends.
    pub(crate) fn are_unknown(&self) -> bool {
        self.is_unknown
    }

    /// Releases spare memory after a bulk update.
    pub(crate) fn pack(&mut self) {
        pack(&mut self.frontend_by_bucket);
    }

    /// Updates the direct-mapped cache in front of the eBPF map `FRONTENDS`, after the frontends in `changed` were
    /// written to that map and those in `gone` were removed.
    pub(crate) fn update(
        &mut self,
        maps: &Maps,
        changed: &[(FrontendKey, Frontend)],
        gone: &[FrontendKey],
    ) -> Result<(), SysError> {
        // Mark the cache's contents as unknown until all writes have succeeded. An unknown cache is emptied first.
        let was_unknown = std::mem::replace(&mut self.is_unknown, true);
        if was_unknown {
            self.evict_all(maps)?;
        }

        // Changed frontends are evicted too, so that the programs never read a half-written entry.
        let changed_keys = changed.iter().map(|(key, _)| key);
        self.evict(maps, gone.iter().chain(changed_keys))?;
        self.insert(maps, changed)?;

        self.is_unknown = false;
        Ok(())
    }

    fn evict_all(&mut self, maps: &Maps) -> Result<(), SysError> {
        self.frontend_by_bucket.clear();
        let all_buckets: Vec<u32> = (0..CACHE_BUCKETS as u32).collect();
        clear_buckets(maps, &all_buckets)
    }

    /// Removes the frontends with these keys from the cache. A hash bucket that holds another frontend stays as it is.
    fn evict<'a>(
        &mut self,
        maps: &Maps,
        keys: impl Iterator<Item = &'a FrontendKey>,
    ) -> Result<(), SysError> {
        let mut buckets = Vec::new();
        for key in keys {
            let bucket = bucket_of(key);
            let is_cached = self.frontend_by_bucket.get(&bucket) == Some(key);
            if is_cached {
                buckets.push(bucket);
            }
        }

        clear_buckets(maps, &buckets)?;
        for bucket in buckets {
            self.frontend_by_bucket.remove(&bucket);
        }
        Ok(())
    }

    /// Adds each frontend whose hash bucket is free to the cache. A bucket in `FRONTEND_IDS` points to the frontend's
    /// entry in `FRONTEND_LIST`, so the list is written first.
    fn insert(
        &mut self,
        maps: &Maps,
        frontends: &[(FrontendKey, Frontend)],
    ) -> Result<(), SysError> {
        let mut ids = Vec::new();
        let mut list_entries = Vec::new();
        let mut buckets = Vec::new();
        let mut bucket_values = Vec::new();

        for (key, frontend) in frontends {
            // On a collision, the later frontend stays uncached.
            if let Entry::Vacant(bucket) = self.frontend_by_bucket.entry(bucket_of(key)) {
                ids.push(frontend.id);
                list_entries.push(Listed { key: *key, frontend: *frontend });
                buckets.push(*bucket.key());
                // A bucket holds the id plus one, because 0 marks it as empty.
                bucket_values.push(frontend.id + 1);
                bucket.insert(*key);
            }
        }

        update_batch(maps.frontend_list_fd.as_fd(), "FRONTEND_LIST", &ids, &list_entries)?;
        write_buckets(maps, &buckets, &bucket_values)
    }
}

fn bucket_of(key: &FrontendKey) -> u32 {
    place(key.words())
}

fn clear_buckets(maps: &Maps, buckets: &[u32]) -> Result<(), SysError> {
    write_buckets(maps, buckets, &vec![0; buckets.len()])
}

fn write_buckets(maps: &Maps, buckets: &[u32], values: &[u32]) -> Result<(), SysError> {
    update_batch(maps.frontend_ids_fd.as_fd(), "FRONTEND_IDS", buckets, values)
}
