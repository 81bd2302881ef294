//! One flow table: access to its entries, and the steps that replace its map.

use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aya::Pod;
use kube_vip_common::growth::{CURRENT, PREVIOUS};
use parking_lot::RwLock;

use super::sizes::Spec;
use crate::drivers::dataplane::ebpf::sys::{self, MapTemplate, RawMap, SysError};

/// The accessors treat the current and the previous map as the programs do.
pub(crate) struct FlowTable {
    pub(super) spec: Spec,
    outer_map: OwnedFd,
    maps: RwLock<Generations>,
}

#[derive(Clone)]
struct Generations {
    current: Arc<RawMap>,
    previous: Option<Arc<RawMap>>,
}

impl Generations {
    fn oldest_first(&self) -> impl DoubleEndedIterator<Item = BorrowedFd<'_>> {
        self.previous.iter().chain([&self.current]).map(|map| map.map().as_fd())
    }
}

impl FlowTable {
    pub(super) fn new(spec: Spec, outer_map: OwnedFd, map: OwnedFd) -> Result<Self, SysError> {
        let maps = Generations { current: Arc::new(RawMap::of(map, spec.name)?), previous: None };
        Ok(Self { spec, outer_map, maps: RwLock::new(maps) })
    }

    fn set_maps(&self, maps: Generations) {
        *self.maps.write() = maps;
    }

    pub(super) fn current(&self) -> Arc<RawMap> {
        Arc::clone(&self.maps.read().current)
    }

    /// The number of flows that fit.
    pub(super) fn capacity(&self) -> u32 {
        self.max_entries() / self.spec.entries_per_flow
    }

    pub(super) fn max_entries(&self) -> u32 {
        self.maps.read().current.info.max_entries
    }

    /// Looks up `key` in the current map and, while a resize is in progress, then in the previous one.
    pub(crate) fn lookup<K: Pod, V: Pod + Default>(&self, key: &K) -> Result<Option<V>, SysError> {
        let maps = self.maps.read();
        for map in maps.oldest_first().rev() {
            if let Some(value) = sys::lookup(map, self.spec.name, key)? {
                return Ok(Some(value));
            }
        }
        Ok(None)
    }

    /// Adds an entry and returns true, unless its key already exists.
    pub(crate) fn insert<K: Pod, V: Pod + Default>(
        &self,
        key: &K,
        value: &V,
    ) -> Result<bool, SysError> {
        if self.lookup::<K, V>(key)?.is_some() {
            return Ok(false);
        }
        sys::insert(self.maps.read().current.map().as_fd(), self.spec.name, key, value)
    }

    pub(crate) fn update<K: Pod, V: Pod>(&self, key: &K, value: &V) -> Result<(), SysError> {
        sys::update(self.maps.read().current.map().as_fd(), self.spec.name, key, value)
    }

    /// Like [`Self::update`], but does not bring back an entry that the programs have just removed.
    pub(super) fn replace<K: Pod, V: Pod>(&self, key: &K, value: &V) -> Result<(), SysError> {
        sys::replace(self.maps.read().current.map().as_fd(), self.spec.name, key, value)
    }

    pub(crate) fn update_batch<K: Pod, V: Pod>(
        &self,
        keys: &[K],
        values: &[V],
    ) -> Result<(), SysError> {
        sys::update_batch(self.maps.read().current.map().as_fd(), self.spec.name, keys, values)
    }

    pub(crate) fn remove<K: Pod>(&self, key: &K) -> Result<(), SysError> {
        self.maps.read().oldest_first().try_for_each(|map| sys::remove(map, self.spec.name, key))
    }

    /// Passes all keys and values to `each`, in batches. During a resize, an entry may be seen twice, with the newer
    /// value last.
    pub(crate) fn read_batches<K: Pod + Default, V: Pod + Default>(
        &self,
        mut each: impl FnMut(&[K], &[V]),
    ) -> Result<(), SysError> {
        let maps = self.maps.read().clone();
        maps.oldest_first().try_for_each(|map| sys::read_batches(map, self.spec.name, &mut each))
    }

    /// Passes the bytes of each key and value in the current map to `each`.
    pub(super) fn for_each_raw(
        &self,
        mut each: impl FnMut(&[u8], &[u8]) -> Result<(), SysError>,
    ) -> Result<(), SysError> {
        let map = self.current();
        let (key_size, value_size) = map.sizes();
        map.read(|keys, values| {
            for (key, value) in keys.chunks(key_size).zip(values.chunks(value_size)) {
                each(key, value)?;
            }
            Ok(())
        })
    }

    /// The entries that match.
    pub(crate) fn filter<K: Pod + Default, V: Pod + Default>(
        &self,
        mut matches: impl FnMut(&K, &V) -> bool,
    ) -> Result<Vec<(K, V)>, SysError> {
        let mut found = Vec::new();
        self.read_batches(|keys: &[K], values: &[V]| {
            for (key, value) in keys.iter().zip(values) {
                if matches(key, value) {
                    found.push((*key, *value));
                }
            }
        })?;
        Ok(found)
    }

    /// Removes the entries that match. Each is read again, because a new flow may have taken its key.
    pub(crate) fn remove_if<K: Pod + Default, V: Pod + Default>(
        &self,
        matches: impl Fn(&K, &V) -> bool,
    ) -> Result<(), SysError> {
        for (key, _) in self.filter(&matches)? {
            if self.lookup(&key)?.is_some_and(|value| matches(&key, &value)) {
                self.remove(&key)?;
            }
        }
        Ok(())
    }

    /// Stores `maps` at these `indices` of the outer map, the array of maps through which the programs reach this
    /// table.
    ///
    /// The kernel completes such a write only when all program runs that began before it have finished (Linux
    /// kernel/bpf/syscall.c, `maybe_wait_bpf_programs`).
    fn set_inner_maps<const N: usize>(
        &self,
        indices: [u32; N],
        maps: [&RawMap; N],
    ) -> Result<(), SysError> {
        let fds = maps.map(|map| sys::fd_number(map.map().as_fd()));
        sys::update_batch(self.outer_map.as_fd(), self.spec.outer_name, &indices, &fds)
    }

    /// Makes the table available to newly loaded programs, which reach it through index [`CURRENT`] of an outer array
    /// of maps. Does nothing if a previous agent has filled that index.
    pub(super) fn install(&self) -> Result<(), SysError> {
        let installed_map_id =
            sys::inner_id(self.outer_map.as_fd(), self.spec.outer_name, CURRENT)?;
        if installed_map_id.is_some() {
            return Ok(());
        }
        self.set_inner_maps([CURRENT], [&self.current()])
    }

    /// Creates a map with room for `entries`, and makes it receive the table's new entries. If the maps are pinned in
    /// the directory `pins`, the new one gets a temporary pin there. [`finish_resize`](Self::finish_resize) must
    /// follow.
    pub(super) fn begin_resize(&self, entries: u32, pins: Option<&Path>) -> Result<(), SysError> {
        let what = self.spec.name;
        let template = MapTemplate::of(self.current().map().as_fd(), what)?;

        // `Length::Fixed` just creates the map without `BPF_F_INNER_MAP`. Only arrays need that flag to vary in size,
        // and this is a hash map.
        let map = template.create(entries, sys::Length::Fixed)?;

        if let Some(pins) = pins {
            let error = |source| SysError { call: "BPF_OBJ_PIN", what, source };
            sys::pin(&self.temporary_pin(pins), map.as_fd()).map_err(error)?;
        }
        self.switch_to(RawMap::of(map, what)?)
    }

    /// Makes `new` the map that receives new entries, both for the agent and for the eBPF programs. The old map remains
    /// readable as the previous one until its entries are copied.
    fn switch_to(&self, new: RawMap) -> Result<(), SysError> {
        let old = self.current();
        let new = Arc::new(new);
        self.set_maps(Generations { current: Arc::clone(&new), previous: Some(Arc::clone(&old)) });
        self.set_inner_maps([PREVIOUS, CURRENT], [&old, &new])
    }

    /// Completes a resize, if one has begun: copies the entries of the previous map into the current one, lets the
    /// current map take over the previous one's pin in `pins`, and removes the previous map from the outer array
    /// through which the programs reach both.
    pub(super) fn finish_resize(&self, pins: Option<&Path>) -> Result<(), SysError> {
        let Generations { current, previous: Some(previous) } = self.maps.read().clone() else {
            return Ok(());
        };

        let key_size = previous.info.key_size as usize;
        previous.read(|keys, _| {
            for key in keys.chunks(key_size) {
                copy_entry(key, &previous, &current)?;
            }
            Ok(())
        })?;

        // A running program may have looked in the current map before an entry was copied, and be about to try the
        // previous one. This write changes nothing, but the kernel completes it only when all running programs have
        // finished.
        self.set_inner_maps([CURRENT], [&current])?;

        if let Some(pins) = pins {
            let what = self.spec.name;
            let error = |source| SysError { call: "rename", what, source };
            std::fs::rename(self.temporary_pin(pins), pins.join(what)).map_err(error)?;
        }

        self.set_maps(Generations { current, previous: None });
        sys::remove(self.outer_map.as_fd(), self.spec.outer_name, &PREVIOUS)
    }

    /// Completes a resize during which the previous agent exited.
    ///
    /// A resize pins a new map under a temporary name, and makes the programs use both maps through an outer array,
    /// with the old one at index [`PREVIOUS`]. It then copies the entries, renames the pin, and clears that index.
    pub(super) fn recover(spec: Spec, pins: &Path) -> Result<(), SysError> {
        let Ok(outer_map) = sys::open_pinned(&pins.join(spec.outer_name)) else { return Ok(()) };
        let Ok(map) = sys::open_pinned(&pins.join(spec.name)) else { return Ok(()) };
        let table = Self::new(spec, outer_map, map)?;

        if let Ok(new) = RawMap::open_pinned(&table.temporary_pin(pins), spec.name) {
            // The temporary pin still exists, so the copy may be incomplete.
            table.switch_to(new)?;
            table.finish_resize(Some(pins))?;
        } else if sys::inner_id(table.outer_map.as_fd(), spec.outer_name, PREVIOUS)?.is_some() {
            // Only the last step is missing.
            sys::remove(table.outer_map.as_fd(), spec.outer_name, &PREVIOUS)?;
        }
        Ok(())
    }

    fn temporary_pin(&self, pins: &Path) -> PathBuf {
        pins.join(format!("{}_NEW", self.spec.name))
    }
}

/// Copies the entry for `key` from a flow table's old map to its new one, unless that already has the key. The eBPF
/// programs may change or remove the old entry until the copy exists, so it is read again afterwards.
fn copy_entry(key: &[u8], from: &RawMap, to: &RawMap) -> Result<(), SysError> {
    let Some(value) = from.get(key)? else { return Ok(()) };
    let is_inserted = to.insert(key, &value)?;
    if !is_inserted {
        return Ok(());
    }

    let latest = from.get(key)?;
    let is_original_unchanged = latest.as_ref() == Some(&value);
    if is_original_unchanged {
        return Ok(());
    }
    // A change that the programs have made to the copy takes precedence.
    let has_copy_changed = to.get(key)? != Some(value);
    if has_copy_changed {
        return Ok(());
    }

    match latest {
        Some(latest) => to.write(key, &latest),
        None => to.remove(key),
    }
}
