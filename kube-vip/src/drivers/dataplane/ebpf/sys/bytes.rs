//! Untyped access to maps, whose layout may be that of another version.

use std::ffi::c_long;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;

use super::elements::{BATCH_SIZE, Batch, ElementAttr, NO_EXIST, is_unsupported, lookup_batch};
use super::{
    ARRAY, MapCreate, MapInfo, SysError, TRIE, bpf, command, fd_number, into_owned_fd, map_info,
    open_pinned,
};

/// A map whose keys and values are raw bytes.
pub(crate) struct RawMap {
    map: OwnedFd,
    what: &'static str,
    pub info: MapInfo,
    /// For a per-CPU map, that of all CPUs' values together.
    value_size: usize,
}

impl RawMap {
    /// Opens a pinned map.
    pub(crate) fn open_pinned(path: &Path, what: &'static str) -> Result<Self, SysError> {
        let error = |source| SysError { call: "BPF_OBJ_GET", what, source };
        Self::of(open_pinned(path).map_err(error)?, what)
    }

    /// Wraps a map's descriptor for access with raw bytes. `what` names the map in errors.
    pub(crate) fn of(map: OwnedFd, what: &'static str) -> Result<Self, SysError> {
        /// `BPF_MAP_TYPE_PERCPU_HASH`.
        const PER_CPU_HASH: u32 = 5;

        let info = map_info(map.as_fd(), what)?;
        let mut value_size = info.value_size as usize;
        // A per-CPU map has a value for each possible CPU, padded to 8 bytes.
        if info.kind == PER_CPU_HASH {
            let cpus =
                aya::util::nr_cpus().map_err(|(call, source)| SysError { call, what, source })?;
            value_size = value_size.next_multiple_of(8) * cpus.get() as usize;
        }
        Ok(Self { map, what, info, value_size })
    }

    /// Creates an array with one element of `length` bytes.
    pub(crate) fn single(name: &'static str, length: usize) -> Result<Self, SysError> {
        let max_entries = 1;
        let map_flags = 0;
        Self::array(name, length, max_entries, map_flags)
    }

    /// Creates an array whose elements have `length` bytes.
    pub(crate) fn array(
        name: &'static str,
        length: usize,
        max_entries: u32,
        map_flags: u32,
    ) -> Result<Self, SysError> {
        let mut map_name = [0; 16];
        map_name[..name.len()].copy_from_slice(name.as_bytes());
        let mut attr = MapCreate {
            map_type: ARRAY,
            key_size: size_of::<u32>() as u32,
            value_size: length as u32,
            max_entries,
            map_flags,
            map_name,
            ..MapCreate::default()
        };

        let error = |source| SysError { call: "BPF_MAP_CREATE", what: name, source };
        let map = bpf(command::MAP_CREATE, &mut attr).map(into_owned_fd).map_err(error)?;
        Self::of(map, name)
    }

    pub(crate) fn map(&self) -> &OwnedFd {
        &self.map
    }

    pub(crate) fn is_array(&self) -> bool {
        self.info.kind == ARRAY
    }

    /// The key and value sizes in bytes.
    pub(crate) fn sizes(&self) -> (usize, usize) {
        (self.info.key_size as usize, self.value_size)
    }

    fn error(&self, call: &'static str, source: io::Error) -> SysError {
        SysError { call, what: self.what, source }
    }

    /// Reads the map in batches, passing packed keys and values to `each`. Entries that change concurrently may be
    /// missed or seen twice.
    pub(crate) fn read(
        &self,
        mut each: impl FnMut(&[u8], &[u8]) -> Result<(), SysError>,
    ) -> Result<(), SysError> {
        // LPM tries may lack batch operations.
        if self.info.kind == TRIE {
            return self.read_singly(each);
        }

        let (key_size, value_size) = self.sizes();
        let capacity = self.entries_per_batch();
        let mut keys = vec![0_u8; key_size * capacity];
        let mut values = vec![0_u8; value_size * capacity];

        let map = self.map.as_fd();
        let mut cursor = None;
        loop {
            let batch = lookup_batch(map, self.what, cursor, &mut keys, &mut values, capacity)?;
            each(&keys[..batch.count * key_size], &values[..batch.count * value_size])?;
            if batch.is_last {
                return Ok(());
            }
            cursor = Some(batch.next_cursor);
        }
    }

    /// How many entries are read at once. Per-CPU values are large, and are read often, so their batches are smaller.
    fn entries_per_batch(&self) -> usize {
        let is_per_cpu = self.value_size > self.info.value_size as usize;
        let limit = if is_per_cpu { BATCH_SIZE / 32 } else { BATCH_SIZE };
        limit.min(self.info.max_entries as usize)
    }

    pub(crate) fn count(&self) -> Result<u32, SysError> {
        let mut count = 0;
        self.read(|keys, _| {
            count += keys.len() as u32 / self.info.key_size;
            Ok(())
        })?;
        Ok(count)
    }

    /// Reads the map one entry at a time, passing each key and value to `each`. This is for LPM tries, which lack batch
    /// operations before Linux 5.13.
    fn read_singly(
        &self,
        mut each: impl FnMut(&[u8], &[u8]) -> Result<(), SysError>,
    ) -> Result<(), SysError> {
        let mut previous_key: Option<Vec<u8>> = None;
        let mut key = vec![0_u8; self.info.key_size as usize];

        loop {
            // For this command, `value` receives the next key, and a null key asks for the first.
            let mut attr = ElementAttr {
                map_fd: fd_number(self.map.as_fd()),
                pad: 0,
                key: previous_key.as_ref().map_or(0, |previous| previous.as_ptr() as u64),
                value: key.as_mut_ptr() as u64,
                flags: 0,
            };
            match bpf(command::MAP_GET_NEXT_KEY, &mut attr) {
                Ok(_) => {}
                Err(error) if error.raw_os_error() == Some(libc::ENOENT) => return Ok(()),
                Err(source) => return Err(self.error("BPF_MAP_GET_NEXT_KEY", source)),
            }

            // The entry may have been removed since its key was read.
            if let Some(value) = self.get(&key)? {
                each(&key, &value)?;
            }
            previous_key = Some(key.clone());
        }
    }

    /// Inserts or overwrites entries, whose keys and values are each packed into one byte slice.
    ///
    /// # Errors
    ///
    /// The kernel rejected an entry. The preceding entries are written.
    pub(crate) fn write(&self, keys: &[u8], values: &[u8]) -> Result<(), SysError> {
        let (key_size, value_size) = self.sizes();
        let count = keys.len() / key_size;
        assert_eq!(
            (keys.len(), values.len()),
            (count * key_size, count * value_size),
            "whole elements"
        );
        if count == 0 {
            return Ok(());
        }

        let mut attr = Batch {
            keys: keys.as_ptr() as u64,
            values: values.as_ptr() as u64,
            count: count as u32,
            map_fd: fd_number(self.map.as_fd()),
            ..Batch::default()
        };
        match bpf(command::MAP_UPDATE_BATCH, &mut attr) {
            Ok(_) => Ok(()),
            Err(error) if is_unsupported(&error) => self.write_singly(keys, values),
            Err(source) => Err(self.error("BPF_MAP_UPDATE_BATCH", source)),
        }
    }

    /// Writes packed entries one at a time, for map types without batch operations.
    fn write_singly(&self, keys: &[u8], values: &[u8]) -> Result<(), SysError> {
        let (key_size, value_size) = self.sizes();
        for (key, value) in keys.chunks(key_size).zip(values.chunks(value_size)) {
            self.element(command::MAP_UPDATE_ELEM, key, value.as_ptr() as u64, 0)
                .map_err(|source| self.error("BPF_MAP_UPDATE_ELEM", source))?;
        }
        Ok(())
    }

    /// Runs a command on one entry. `value` is the address of a value-sized buffer, or 0 if the command needs none.
    fn element(&self, call: c_long, key: &[u8], value: u64, flags: u64) -> io::Result<c_long> {
        assert_eq!(key.len(), self.info.key_size as usize, "a whole key");

        let map_fd = fd_number(self.map.as_fd());
        bpf(call, &mut ElementAttr { map_fd, pad: 0, key: key.as_ptr() as u64, value, flags })
    }

    /// Inserts an entry; returns false if the key exists.
    pub(crate) fn insert(&self, key: &[u8], value: &[u8]) -> Result<bool, SysError> {
        assert_eq!(value.len(), self.value_size, "a whole value");
        match self.element(command::MAP_UPDATE_ELEM, key, value.as_ptr() as u64, NO_EXIST) {
            Ok(_) => Ok(true),
            Err(error) if error.raw_os_error() == Some(libc::EEXIST) => Ok(false),
            Err(source) => Err(self.error("BPF_MAP_UPDATE_ELEM", source)),
        }
    }

    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, SysError> {
        let mut value = vec![0_u8; self.value_size];
        match self.element(command::MAP_LOOKUP_ELEM, key, value.as_mut_ptr() as u64, 0) {
            Ok(_) => Ok(Some(value)),
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(None),
            Err(source) => Err(self.error("BPF_MAP_LOOKUP_ELEM", source)),
        }
    }

    /// Removes an entry. A missing key is not an error.
    pub(crate) fn remove(&self, key: &[u8]) -> Result<(), SysError> {
        match self.element(command::MAP_DELETE_ELEM, key, 0, 0) {
            Err(source) if source.raw_os_error() != Some(libc::ENOENT) => {
                Err(self.error("BPF_MAP_DELETE_ELEM", source))
            }
            _ => Ok(()),
        }
    }
}
