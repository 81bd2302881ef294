//! Wraps the `bpf` commands that aya lacks: batch operations, creating maps with another map's BTF, and link updates.

mod bytes;
mod elements;
mod probe;

use std::ffi::{CString, c_long};
use std::fs;
use std::io;
use std::net::UdpSocket;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use aya::Pod;

pub(crate) use crate::linux::poll::poll;

pub(crate) use self::bytes::RawMap;
pub(crate) use self::elements::{
    insert, lookup, read_batches, remove, remove_batch, replace, update, update_batch,
};
pub(crate) use self::probe::{load_btf, load_program};

/// `enum bpf_cmd` (include/uapi/linux/bpf.h). The values must be `c_long`: on 32-bit targets a wider type would shift
/// the following system call arguments.
mod command {
    use std::ffi::c_long;

    pub(crate) const MAP_CREATE: c_long = 0;
    pub(crate) const MAP_LOOKUP_ELEM: c_long = 1;
    pub(crate) const MAP_UPDATE_ELEM: c_long = 2;
    pub(crate) const MAP_DELETE_ELEM: c_long = 3;
    pub(crate) const MAP_GET_NEXT_KEY: c_long = 4;
    pub(crate) const PROG_LOAD: c_long = 5;
    pub(crate) const OBJ_PIN: c_long = 6;
    pub(crate) const OBJ_GET: c_long = 7;
    pub(crate) const MAP_GET_FD_BY_ID: c_long = 14;
    pub(crate) const OBJ_GET_INFO_BY_FD: c_long = 15;
    pub(crate) const PROG_QUERY: c_long = 16;
    pub(crate) const BTF_LOAD: c_long = 18;
    pub(crate) const BTF_GET_FD_BY_ID: c_long = 19;
    pub(crate) const MAP_LOOKUP_BATCH: c_long = 24;
    pub(crate) const MAP_UPDATE_BATCH: c_long = 26;
    pub(crate) const MAP_DELETE_BATCH: c_long = 27;
    pub(crate) const LINK_CREATE: c_long = 28;
    pub(crate) const LINK_UPDATE: c_long = 29;
}

/// `BPF_MAP_TYPE_ARRAY`.
const ARRAY: u32 = 2;
/// `BPF_MAP_TYPE_LPM_TRIE`.
const TRIE: u32 = 11;
/// `BPF_F_INNER_MAP`: arrays of different lengths fit into one outer map. Minimum kernel: 5.10.
const INNER_MAP: u32 = 0x1000;

/// A failed system call on an eBPF object.
#[derive(Debug, thiserror::Error)]
#[error("{call} failed on {what}")]
pub struct SysError {
    /// The name of the `bpf` command or system call.
    pub call: &'static str,
    /// The name or description of the object.
    pub what: &'static str,
    pub source: io::Error,
}

/// `union bpf_attr` for `BPF_MAP_CREATE`, up to the fields used here.
#[repr(C)]
#[derive(Default)]
struct MapCreate {
    map_type: u32,
    key_size: u32,
    value_size: u32,
    max_entries: u32,
    map_flags: u32,
    inner_map_fd: u32,
    numa_node: u32,
    map_name: [u8; 16],
    map_ifindex: u32,
    btf_fd: u32,
    btf_key_type_id: u32,
    btf_value_type_id: u32,
}

/// `union bpf_attr` for `BPF_OBJ_GET_INFO_BY_FD`.
#[repr(C)]
struct GetInfo {
    fd: u32,
    length: u32,
    info: u64,
}

/// `union bpf_attr` for `BPF_MAP_GET_FD_BY_ID` and `BPF_BTF_GET_FD_BY_ID`.
#[repr(C)]
struct GetById {
    id: u32,
    next_id: u32,
    open_flags: u32,
}

/// `union bpf_attr` for `BPF_OBJ_PIN` and `BPF_OBJ_GET`.
#[repr(C)]
struct GetPinned {
    path: u64,
    fd: u32,
    flags: u32,
}

/// `union bpf_attr` for `BPF_LINK_UPDATE`.
#[repr(C)]
struct LinkUpdate {
    link_fd: u32,
    program_fd: u32,
    flags: u32,
    old_program_fd: u32,
}

/// `struct bpf_map_info`, up to the fields used here (all there since Linux 4.18).
#[repr(C)]
#[derive(Clone, Copy, Default)]
pub(crate) struct MapInfo {
    /// `enum bpf_map_type`.
    pub kind: u32,
    /// Unique while the map exists.
    pub id: u32,
    pub key_size: u32,
    pub value_size: u32,
    pub max_entries: u32,
    pub flags: u32,
    pub name: [u8; 16],
    ifindex: u32,
    vmlinux_value_type_id: u32,
    netns_dev: u64,
    netns_inode: u64,
    btf_id: u32,
    /// The BTF type id of the key; 0 without BTF.
    pub btf_key_type_id: u32,
    /// The BTF type id of the value; 0 without BTF.
    pub btf_value_type_id: u32,
}

impl MapInfo {
    /// The properties that must match for a pinned map to be reused.
    pub(crate) fn shape(&self) -> impl PartialEq + use<> {
        (self.kind, self.key_size, self.value_size, self.max_entries, self.flags, self.name)
    }
}

/// Makes the `bpf` system call. `attr` must be the variant of `union bpf_attr` for `command`.
fn bpf<T>(command: c_long, attr: &mut T) -> io::Result<c_long> {
    // SAFETY: `attr` is this command's variant of `bpf_attr`, passed with its size; the kernel zero-fills the rest.
    // Callers keep the pointers in it valid for the call.
    let result =
        unsafe { libc::syscall(libc::SYS_bpf, command, std::ptr::from_mut(attr), size_of::<T>()) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

fn into_owned_fd(fd: c_long) -> OwnedFd {
    // SAFETY: the kernel has just returned this descriptor, so it has no other owner.
    unsafe { OwnedFd::from_raw_fd(fd as i32) }
}

/// A descriptor as the `u32` that `bpf_attr` uses.
pub(crate) fn fd_number(fd: BorrowedFd<'_>) -> u32 {
    fd.as_raw_fd().cast_unsigned()
}

/// Queries a map's metadata.
pub(crate) fn map_info(map: BorrowedFd<'_>, what: &'static str) -> Result<MapInfo, SysError> {
    let mut info = MapInfo::default();
    let mut attr = GetInfo {
        fd: fd_number(map),
        length: size_of::<MapInfo>() as u32,
        info: std::ptr::from_mut(&mut info) as u64,
    };

    let error = |source| SysError { call: "BPF_OBJ_GET_INFO_BY_FD", what, source };
    bpf(command::OBJ_GET_INFO_BY_FD, &mut attr).map_err(error)?;
    Ok(info)
}

/// The kernel's id of a program, unique while it is loaded.
pub(crate) fn program_id(program: BorrowedFd<'_>) -> Result<u32, SysError> {
    // `struct bpf_prog_info` begins with the type and the id.
    let mut info = [0_u32; 2];
    let mut attr = GetInfo {
        fd: fd_number(program),
        length: size_of_val(&info) as u32,
        info: std::ptr::from_mut(&mut info) as u64,
    };

    let error = |source| SysError { call: "BPF_OBJ_GET_INFO_BY_FD", what: "a program", source };
    bpf(command::OBJ_GET_INFO_BY_FD, &mut attr).map_err(error)?;

    let [_program_type, id] = info;
    Ok(id)
}

/// A template for creating maps with the same BTF, so that bpftool can decode them.
pub(crate) struct MapTemplate {
    btf: Option<OwnedFd>,
    info: MapInfo,
}

/// Whether the inner arrays of an outer map may differ in length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Length {
    /// All arrays have the same length.
    Fixed,
    /// Lengths may vary (`BPF_F_INNER_MAP`).
    Any,
}

impl MapTemplate {
    /// Creates a template from an existing map.
    pub(crate) fn of(map: BorrowedFd<'_>, what: &'static str) -> Result<Self, SysError> {
        let info = map_info(map, what)?;
        // BTF is optional; it only helps debugging.
        let btf = if info.btf_id == 0 { None } else { open_btf_by_id(info.btf_id) };
        Ok(Self { btf, info })
    }

    /// Creates an inner map like the template, with `entries` elements. `length_policy` says whether the arrays in its
    /// outer map may differ in length.
    ///
    /// Minimum kernel: 5.10 for [`Length::Any`].
    ///
    /// # Errors
    ///
    /// `E2BIG` or `ENOMEM` if the map is too large.
    pub(crate) fn create(&self, entries: u32, length_policy: Length) -> Result<OwnedFd, SysError> {
        let mut attr = MapCreate {
            map_type: self.info.kind,
            key_size: self.info.key_size,
            value_size: self.info.value_size,
            max_entries: entries,
            map_flags: if length_policy == Length::Any { INNER_MAP } else { 0 },
            map_name: self.info.name,
            ..MapCreate::default()
        };
        if let Some(btf) = &self.btf {
            attr.btf_fd = btf.as_raw_fd().cast_unsigned();
            attr.btf_key_type_id = self.info.btf_key_type_id;
            attr.btf_value_type_id = self.info.btf_value_type_id;
        }

        let error = |source| SysError { call: "BPF_MAP_CREATE", what: "a table", source };
        bpf(command::MAP_CREATE, &mut attr).map(into_owned_fd).map_err(error)
    }
}

/// Opens a BTF object by id. Without `CAP_SYS_ADMIN`, duplicates the descriptor that this process has from loading
/// the programs.
fn open_btf_by_id(id: u32) -> Option<OwnedFd> {
    let mut attr = GetById { id, next_id: 0, open_flags: 0 };
    if let Ok(btf_fd) = bpf(command::BTF_GET_FD_BY_ID, &mut attr) {
        return Some(into_owned_fd(btf_fd));
    }

    let own_fd = find_btf_descriptor(id)?;
    // SAFETY: the call takes no pointers, and fails if the descriptor has been closed.
    let copy = unsafe { libc::fcntl(own_fd, libc::F_DUPFD_CLOEXEC, 0) };
    (copy >= 0).then(|| into_owned_fd(copy.into()))
}

/// This process's descriptor of the BTF object with this id.
fn find_btf_descriptor(id: u32) -> Option<RawFd> {
    let wanted = format!("btf_id:\t{id}");
    for entry in fs::read_dir("/proc/self/fdinfo").ok()?.flatten() {
        let Ok(info) = fs::read_to_string(entry.path()) else { continue };
        if info.lines().any(|line| line == wanted) {
            return entry.file_name().to_str()?.parse().ok();
        }
    }
    None
}

/// The id of the inner map at an index of an array of maps, if any.
pub(crate) fn inner_id(
    map: BorrowedFd<'_>,
    what: &'static str,
    key: u32,
) -> Result<Option<u32>, SysError> {
    lookup(map, what, &key)
}

/// Opens a map by id. Needs `CAP_SYS_ADMIN`.
pub(crate) fn map_by_id(id: u32) -> io::Result<OwnedFd> {
    let mut attr = GetById { id, next_id: 0, open_flags: 0 };
    bpf(command::MAP_GET_FD_BY_ID, &mut attr).map(into_owned_fd)
}

/// Opens a pinned map, program or link.
pub(crate) fn open_pinned(path: &Path) -> io::Result<OwnedFd> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    let mut attr = GetPinned { path: path.as_ptr() as u64, fd: 0, flags: 0 };
    bpf(command::OBJ_GET, &mut attr).map(into_owned_fd)
}

/// Pins a map or program. The path must not exist.
pub(crate) fn pin(path: &Path, object: BorrowedFd<'_>) -> io::Result<()> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    let mut attr = GetPinned { path: path.as_ptr() as u64, fd: fd_number(object), flags: 0 };
    bpf(command::OBJ_PIN, &mut attr).map(drop)
}

/// Attaches a program to a cgroup by a link. aya does so only if `uname` shows Linux 5.7, and it reads that of Raspberry
/// Pi OS as 1.6.
pub(crate) fn link_to_cgroup(
    program: BorrowedFd<'_>,
    cgroup: BorrowedFd<'_>,
    attach_type: u32,
) -> io::Result<OwnedFd> {
    let mut attr = [fd_number(program), fd_number(cgroup), attach_type];
    bpf(command::LINK_CREATE, &mut attr).map(into_owned_fd)
}

/// Atomically replaces the program of a pinned link.
///
/// Minimum kernel: 5.7.
///
/// # Errors
///
/// The pin does not exist, or the link's target is gone (`ENOLINK`).
pub(crate) fn update_link(pin: &Path, program: BorrowedFd<'_>) -> Result<(), SysError> {
    let error = |call, source| SysError { call, what: "a link", source };
    let link = open_pinned(pin).map_err(|source| error("BPF_OBJ_GET", source))?;

    let mut attr = LinkUpdate {
        link_fd: fd_number(link.as_fd()),
        program_fd: fd_number(program),
        flags: 0,
        old_program_fd: 0,
    };
    bpf(command::LINK_UPDATE, &mut attr).map_err(|source| error("BPF_LINK_UPDATE", source))?;
    Ok(())
}

/// Lists the ids of the programs at an interface's TCX hook, in the order in which they run.
///
/// Unlike aya's query, this does not open the programs, and so works without `CAP_SYS_ADMIN`.
pub(crate) fn tcx_programs(ifindex: u32, ingress: bool) -> io::Result<Vec<u32>> {
    /// `union bpf_attr` for `BPF_PROG_QUERY`.
    #[repr(C)]
    #[derive(Default)]
    struct Query {
        ifindex: u32,
        attach_type: u32,
        flags: [u32; 2],
        ids: u64,
        count: u32,
        /// Unused, but must be present: the kernel writes to the last field even if it is given a shorter struct.
        remaining_fields: [u32; 9],
    }
    const TCX_INGRESS: u32 = 46;
    const TCX_EGRESS: u32 = 47;
    /// `BPF_MPROG_MAX`.
    const MAX_PROGRAMS: u32 = 64;

    let mut ids = vec![0; MAX_PROGRAMS as usize];
    let attach_type = if ingress { TCX_INGRESS } else { TCX_EGRESS };
    let mut attr = Query {
        ifindex,
        attach_type,
        ids: ids.as_mut_ptr() as u64,
        count: MAX_PROGRAMS,
        ..Query::default()
    };
    bpf(command::PROG_QUERY, &mut attr)?;

    // The kernel has replaced `attr.count` with the number of attached programs.
    ids.truncate(attr.count as usize);
    Ok(ids)
}

/// The cookie of the calling thread's network namespace, as `bpf_get_netns_cookie` returns it.
///
/// `None` before Linux 5.14.
pub(crate) fn network_namespace_cookie() -> Option<u64> {
    // The cookie is read from a socket, and any socket of this namespace will do.
    let socket = UdpSocket::bind((std::net::Ipv4Addr::LOCALHOST, 0)).ok()?;
    let mut cookie = 0_u64;
    let mut length = size_of::<u64>() as libc::socklen_t;

    // SAFETY: the kernel writes at most `length` bytes, the size of `cookie`.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_NETNS_COOKIE,
            (&raw mut cookie).cast(),
            &raw mut length,
        )
    };
    (result == 0).then_some(cookie)
}

/// Reads a value from bytes; `None` if there are too few.
pub(crate) fn read<T: Pod>(bytes: &[u8]) -> Option<T> {
    if bytes.len() < size_of::<T>() {
        return None;
    }
    // SAFETY: the length is checked above, any bit pattern is a valid `Pod`, and the read is unaligned.
    Some(unsafe { bytes.as_ptr().cast::<T>().read_unaligned() })
}

pub(crate) fn bytes<T: Pod>(value: &T) -> &[u8] {
    // SAFETY: the slice covers exactly the value, and a `Pod` has no padding.
    unsafe { std::slice::from_raw_parts(std::ptr::from_ref(value).cast(), size_of::<T>()) }
}

/// Reinterprets a table line as raw words.
#[cfg(test)]
pub(crate) fn words(line: &kube_vip_common::table::Line) -> super::history::Words {
    // SAFETY: the sizes are equal, and every variant of the union fills it with integers.
    unsafe { std::mem::transmute(*line) }
}
