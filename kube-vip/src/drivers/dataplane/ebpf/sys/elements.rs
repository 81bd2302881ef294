//! Single and batch operations on map entries. aya copies entries, and lacks batch operations.

use std::io;
use std::os::fd::BorrowedFd;

use aya::Pod;

use super::{SysError, bpf, command, fd_number};

/// `ENOTSUPP`, which the kernel returns but libc does not define (include/linux/errno.h).
const NOT_SUPPORTED: i32 = 524;

/// `BPF_NOEXIST`: fail if the key exists.
pub(super) const NO_EXIST: u64 = 1;
/// `BPF_EXIST`: fail unless the key exists.
const EXIST: u64 = 2;

/// Entries read per call. This must exceed the size of any hash bucket.
pub(super) const BATCH_SIZE: usize = 4096;

/// `union bpf_attr` for `BPF_MAP_LOOKUP_ELEM`, `BPF_MAP_UPDATE_ELEM`, `BPF_MAP_DELETE_ELEM` and, with the
/// next key in the place of the value, `BPF_MAP_GET_NEXT_KEY`.
#[repr(C)]
pub(super) struct ElementAttr {
    pub(super) map_fd: u32,
    pub(super) pad: u32,
    pub(super) key: u64,
    pub(super) value: u64,
    pub(super) flags: u64,
}

/// `union bpf_attr` for `BPF_MAP_*_BATCH`.
#[repr(C)]
#[derive(Default)]
pub(super) struct Batch {
    pub(super) in_batch: u64,
    pub(super) out_batch: u64,
    pub(super) keys: u64,
    pub(super) values: u64,
    pub(super) count: u32,
    pub(super) map_fd: u32,
    pub(super) elem_flags: u64,
    pub(super) flags: u64,
}

/// Writes entries in one call, or one by one if the map type lacks batch operations.
///
/// Minimum kernel for one call: 5.6 for hashes and arrays, 5.19 for arrays of maps.
///
/// # Errors
///
/// The kernel rejected an entry. The preceding entries are written.
pub(crate) fn update_batch<K: Pod, V: Pod>(
    map: BorrowedFd<'_>,
    what: &'static str,
    keys: &[K],
    values: &[V],
) -> Result<(), SysError> {
    assert_eq!(keys.len(), values.len(), "each key has its value");
    if keys.is_empty() {
        return Ok(());
    }

    let mut attr = Batch {
        keys: keys.as_ptr() as u64,
        values: values.as_ptr() as u64,
        count: keys.len() as u32,
        map_fd: fd_number(map),
        ..Batch::default()
    };
    match bpf(command::MAP_UPDATE_BATCH, &mut attr) {
        Ok(_) => Ok(()),
        Err(error) if is_unsupported(&error) => {
            keys.iter().zip(values).try_for_each(|(key, value)| update(map, what, key, value))
        }
        Err(source) => Err(SysError { call: "BPF_MAP_UPDATE_BATCH", what, source }),
    }
}

pub(super) fn is_unsupported(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(NOT_SUPPORTED | libc::EOPNOTSUPP))
}

/// Inserts or overwrites an entry.
pub(crate) fn update<K: Pod, V: Pod>(
    map: BorrowedFd<'_>,
    what: &'static str,
    key: &K,
    value: &V,
) -> Result<(), SysError> {
    write(map, what, key, value, 0)
}

/// Overwrites an entry, if it exists.
pub(crate) fn replace<K: Pod, V: Pod>(
    map: BorrowedFd<'_>,
    what: &'static str,
    key: &K,
    value: &V,
) -> Result<(), SysError> {
    match write(map, what, key, value, EXIST) {
        Err(error) if error.source.raw_os_error() == Some(libc::ENOENT) => Ok(()),
        result => result,
    }
}

/// Writes one entry with `BPF_MAP_UPDATE_ELEM`. `flags` is 0, [`EXIST`] or [`NO_EXIST`].
fn write<K: Pod, V: Pod>(
    map: BorrowedFd<'_>,
    what: &'static str,
    key: &K,
    value: &V,
    flags: u64,
) -> Result<(), SysError> {
    let mut attr = ElementAttr {
        map_fd: fd_number(map),
        pad: 0,
        key: std::ptr::from_ref(key) as u64,
        value: std::ptr::from_ref(value) as u64,
        flags,
    };

    match bpf(command::MAP_UPDATE_ELEM, &mut attr) {
        Ok(_) => Ok(()),
        Err(source) => Err(SysError { call: "BPF_MAP_UPDATE_ELEM", what, source }),
    }
}

/// Looks up a key in a map; `None` if it does not exist. `what` names the map in errors.
pub(crate) fn lookup<K: Pod, V: Pod + Default>(
    map: BorrowedFd<'_>,
    what: &'static str,
    key: &K,
) -> Result<Option<V>, SysError> {
    let mut value = V::default();
    let mut attr = ElementAttr {
        map_fd: fd_number(map),
        pad: 0,
        key: std::ptr::from_ref(key) as u64,
        value: std::ptr::from_mut(&mut value) as u64,
        flags: 0,
    };

    match bpf(command::MAP_LOOKUP_ELEM, &mut attr) {
        Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(None),
        Err(source) => Err(SysError { call: "BPF_MAP_LOOKUP_ELEM", what, source }),
        Ok(_) => Ok(Some(value)),
    }
}

/// Inserts an entry; returns false if the key exists.
pub(crate) fn insert<K: Pod, V: Pod>(
    map: BorrowedFd<'_>,
    what: &'static str,
    key: &K,
    value: &V,
) -> Result<bool, SysError> {
    match write(map, what, key, value, NO_EXIST) {
        Err(error) if error.source.raw_os_error() == Some(libc::EEXIST) => Ok(false),
        result => result.map(|()| true),
    }
}

/// Reads a map in batches, passing the keys and values of each to `each`. Entries that change concurrently may be
/// missed or seen twice.
///
/// Minimum kernel: 5.6.
pub(crate) fn read_batches<K: Pod + Default, V: Pod + Default>(
    map: BorrowedFd<'_>,
    what: &'static str,
    mut each: impl FnMut(&[K], &[V]),
) -> Result<(), SysError> {
    // The first batch is small, because most tables are nearly empty, and some are read every second.
    let mut keys = vec![K::default(); BATCH_SIZE / 32];
    let mut values = vec![V::default(); keys.len()];

    let mut cursor = None;
    loop {
        let capacity = keys.len();
        let batch = lookup_batch(map, what, cursor, &mut keys, &mut values, capacity)?;
        each(&keys[..batch.count], &values[..batch.count]);
        if batch.is_last {
            return Ok(());
        }

        cursor = Some(batch.next_cursor);
        keys.resize(BATCH_SIZE, K::default());
        values.resize(BATCH_SIZE, V::default());
    }
}

/// The result of [`lookup_batch`].
pub(super) struct BatchRead {
    /// The number of entries that were read. The last batch may have some too.
    pub(super) count: usize,
    pub(super) is_last: bool,
    /// Where the next batch begins: an array index or a hash bucket, and so a `u32` for any key type.
    pub(super) next_cursor: u32,
}

/// Reads up to `capacity` entries of a map into `keys` and `values`, which must have room for that many. It begins at
/// `cursor`, or at the start of the map for `None`. `what` names the map in errors.
pub(super) fn lookup_batch<K: Pod, V: Pod>(
    map: BorrowedFd<'_>,
    what: &'static str,
    cursor: Option<u32>,
    keys: &mut [K],
    values: &mut [V],
    capacity: usize,
) -> Result<BatchRead, SysError> {
    let mut next_cursor = 0_u32;
    let mut attr = Batch {
        // A null pointer asks for the first batch.
        in_batch: cursor.as_ref().map_or(0, |cursor| std::ptr::from_ref(cursor) as u64),
        out_batch: std::ptr::from_mut(&mut next_cursor) as u64,
        keys: keys.as_mut_ptr() as u64,
        values: values.as_mut_ptr() as u64,
        count: capacity as u32,
        map_fd: fd_number(map),
        ..Batch::default()
    };

    // `ENOENT` marks the end of the map. That call may still return entries.
    let is_last = match bpf(command::MAP_LOOKUP_BATCH, &mut attr) {
        Ok(_) => false,
        Err(error) if error.raw_os_error() == Some(libc::ENOENT) => true,
        Err(source) => return Err(SysError { call: "BPF_MAP_LOOKUP_BATCH", what, source }),
    };

    // The kernel has replaced `attr.count` with the number of entries that it returned.
    let count = (attr.count as usize).min(capacity);
    Ok(BatchRead { count, is_last, next_cursor })
}

/// Removes an entry. A missing key is not an error.
pub(crate) fn remove<K: Pod>(
    map: BorrowedFd<'_>,
    what: &'static str,
    key: &K,
) -> Result<(), SysError> {
    let key = std::ptr::from_ref(key) as u64;
    let mut attr = ElementAttr { map_fd: fd_number(map), pad: 0, key, value: 0, flags: 0 };
    match bpf(command::MAP_DELETE_ELEM, &mut attr) {
        Err(source) if source.raw_os_error() != Some(libc::ENOENT) => {
            Err(SysError { call: "BPF_MAP_DELETE_ELEM", what, source })
        }
        _ => Ok(()),
    }
}

/// Removes entries in one call. If that fails for any reason, such as a missing key, removes them one by one.
pub(crate) fn remove_batch<K: Pod>(
    map: BorrowedFd<'_>,
    what: &'static str,
    keys: &[K],
) -> Result<(), SysError> {
    let mut attr = Batch {
        keys: keys.as_ptr() as u64,
        count: keys.len() as u32,
        map_fd: fd_number(map),
        ..Batch::default()
    };
    match bpf(command::MAP_DELETE_BATCH, &mut attr) {
        Ok(_) => Ok(()),
        Err(_) => keys.iter().try_for_each(|key| remove(map, what, key)),
    }
}
