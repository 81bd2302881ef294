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
    taken: BTreeMap<u32, FrontendKey>,
    /// The maps may differ from `taken`.
    unknown: bool,
}

impl FrontendCache {
    /// The initial state for maps inherited from a previous agent.
    pub(crate) fn unknown() -> Self {
        Self { unknown: true, ..Self::default() }
    }

    /// Whether the maps' contents are unknown, after a restart or a failed update. If so, the next update must
    /// include all frontends.
    pub(crate) fn are_unknown(&self) -> bool {
        self.unknown
    }

    /// Releases spare memory after a bulk update.
    pub(crate) fn pack(&mut self) {
        pack(&mut self.taken);
    }

    /// Applies a change of `FRONTENDS` to the cache.
    pub(crate) fn update(
        &mut self,
        maps: &Maps,
        changed: &[(FrontendKey, Frontend)],
        gone: &[FrontendKey],
    ) -> Result<(), SysError> {
        let ids = |places: &[u32], ids: &[u32]| {
            update_batch(maps.frontend_ids_fd.as_fd(), "FRONTEND_IDS", places, ids)
        };
        if std::mem::replace(&mut self.unknown, true) {
            self.taken.clear();
            let all: Vec<u32> = (0..CACHE_BUCKETS as u32).collect();
            ids(&all, &vec![0; CACHE_BUCKETS])?;
        }
        let of = |key: &FrontendKey| place(key.words());
        let moving = gone.iter().chain(changed.iter().map(|(key, _)| key));
        let vacated: Vec<u32> =
            moving.filter(|key| self.taken.get(&of(key)) == Some(key)).map(of).collect();
        ids(&vacated, &vec![0; vacated.len()])?;
        for place in vacated {
            self.taken.remove(&place);
        }

        let (mut numbers, mut listed) = (Vec::new(), Vec::new());
        let (mut places, mut leads_to) = (Vec::new(), Vec::new());
        for (key, frontend) in changed {
            // On a collision, the later frontend stays uncached.
            if let Entry::Vacant(place) = self.taken.entry(of(key)) {
                numbers.push(frontend.id);
                listed.push(Listed { key: *key, frontend: *frontend });
                places.push(*place.key());
                leads_to.push(frontend.id + 1);
                place.insert(*key);
            }
        }
        update_batch(maps.frontend_list_fd.as_fd(), "FRONTEND_LIST", &numbers, &listed)?;
        ids(&places, &leads_to)?;
        self.unknown = false;
        Ok(())
    }
}
