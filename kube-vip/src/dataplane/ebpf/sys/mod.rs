//! The parts of the `bpf` system call that aya has no function for: batches, maps made with the types
//! of another map, and another program for a cgroup's link.

mod bytes;
mod elements;
mod loader;

use std::ffi::{CString, c_long};
use std::fs::{self, DirEntry};
use std::io;
use std::net::UdpSocket;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use aya::Pod;

pub use crate::host::poll::poll;

pub(crate) use self::bytes::Bytes;
pub(crate) use self::elements::{insert, lookup, read_batches, remove, update, update_batch};
pub(crate) use self::loader::loader;

/// Commands (`enum bpf_cmd`, include/uapi/linux/bpf.h), as wide as the arguments of a system call: on 32 bits a wider
/// one shifts all that follow.
mod command {
    use std::ffi::c_long;

    pub(crate) const MAP_CREATE: c_long = 0;
    pub(crate) const MAP_LOOKUP_ELEM: c_long = 1;
    pub(crate) const MAP_UPDATE_ELEM: c_long = 2;
    pub(crate) const MAP_DELETE_ELEM: c_long = 3;
    pub(crate) const MAP_GET_NEXT_KEY: c_long = 4;
    pub(crate) const OBJ_PIN: c_long = 6;
    pub(crate) const OBJ_GET: c_long = 7;
    pub(crate) const MAP_GET_FD_BY_ID: c_long = 14;
    pub(crate) const OBJ_GET_INFO_BY_FD: c_long = 15;
    pub(crate) const PROG_QUERY: c_long = 16;
    pub(crate) const BTF_GET_FD_BY_ID: c_long = 19;
    pub(crate) const MAP_LOOKUP_BATCH: c_long = 24;
    pub(crate) const MAP_UPDATE_BATCH: c_long = 26;
    pub(crate) const LINK_UPDATE: c_long = 29;
}

/// `BPF_MAP_TYPE_ARRAY`.
const ARRAY: u32 = 2;
/// `BPF_MAP_TYPE_LPM_TRIE`.
const TRIE: u32 = 11;
/// `BPF_F_INNER_MAP`: arrays of different lengths fit into one outer map. Minimum kernel: 5.10.
const INNER_MAP: u32 = 0x1000;

/// A failed call, with its name and what it was about.
#[derive(Debug, thiserror::Error)]
#[error("{call} on {what}")]
pub struct SysError {
    /// The command.
    pub call: &'static str,
    /// The map.
    pub what: &'static str,
    /// The kernel's answer.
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

/// … for `BPF_OBJ_GET_INFO_BY_FD`.
#[repr(C)]
struct GetInfo {
    fd: u32,
    length: u32,
    info: u64,
}

/// … for `BPF_MAP_GET_FD_BY_ID` and `BPF_BTF_GET_FD_BY_ID`.
#[repr(C)]
struct GetById {
    id: u32,
    next_id: u32,
    open_flags: u32,
}

/// … for `BPF_OBJ_PIN` and `BPF_OBJ_GET`.
#[repr(C)]
struct GetPinned {
    path: u64,
    fd: u32,
    flags: u32,
}

/// … for `BPF_LINK_UPDATE`.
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
    /// Bytes of a key.
    pub key_size: u32,
    /// Bytes of a value.
    pub value_size: u32,
    /// Most elements.
    pub max_entries: u32,
    /// Flags it was made with.
    pub flags: u32,
    /// Its name.
    pub name: [u8; 16],
    ifindex: u32,
    vmlinux_value_type_id: u32,
    netns_dev: u64,
    netns_inode: u64,
    btf_id: u32,
    /// The type of its keys in the types it was made with; 0 where there are none.
    pub btf_key_type_id: u32,
    /// The same of its values.
    pub btf_value_type_id: u32,
}

impl MapInfo {
    /// What must be equal for one map to take another's place.
    pub(crate) fn shape(&self) -> impl PartialEq + use<> {
        (self.kind, self.key_size, self.value_size, self.max_entries, self.flags, self.name)
    }
}

fn bpf<T>(command: c_long, attr: &mut T) -> io::Result<c_long> {
    // SAFETY: `attr` is the union's variant for this command, as long as it says; the kernel takes
    // the rest of the union as zeros. Pointers in it are valid for the call, by the callers below.
    let result =
        unsafe { libc::syscall(libc::SYS_bpf, command, std::ptr::from_mut(attr), size_of::<T>()) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

fn owned(fd: c_long) -> OwnedFd {
    // SAFETY: a new descriptor from the kernel, that nobody else has.
    unsafe { OwnedFd::from_raw_fd(fd as i32) }
}

/// A descriptor as the kernel takes it.
pub(crate) fn number(fd: BorrowedFd<'_>) -> u32 {
    fd.as_raw_fd().cast_unsigned()
}

/// What the kernel says of a map.
///
/// # Errors
///
/// The kernel's answer.
pub(crate) fn map_info(map: BorrowedFd<'_>, what: &'static str) -> Result<MapInfo, SysError> {
    let mut info = MapInfo::default();
    let mut attr = GetInfo {
        fd: number(map),
        length: size_of::<MapInfo>() as u32,
        info: std::ptr::from_mut(&mut info) as u64,
    };
    bpf(command::OBJ_GET_INFO_BY_FD, &mut attr).map_err(|source| SysError {
        call: "BPF_OBJ_GET_INFO_BY_FD",
        what,
        source,
    })?;
    Ok(info)
}

/// The kernel's number of a program, unique while it exists.
///
/// # Errors
///
/// The kernel's answer.
pub(crate) fn program_id(program: BorrowedFd<'_>) -> Result<u32, SysError> {
    // Its type and number, with which `struct bpf_prog_info` begins.
    let mut info = [0_u32; 2];
    let mut attr = GetInfo {
        fd: number(program),
        length: size_of_val(&info) as u32,
        info: std::ptr::from_mut(&mut info) as u64,
    };
    bpf(command::OBJ_GET_INFO_BY_FD, &mut attr).map_err(|source| SysError {
        call: "BPF_OBJ_GET_INFO_BY_FD",
        what: "a program",
        source,
    })?;
    Ok(info[1])
}

/// The types that a map shows to bpftool, to make others that show the same.
pub(crate) struct Pattern {
    btf: Option<OwnedFd>,
    info: MapInfo,
}

/// How long the arrays in an outer map are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Length {
    /// All the same.
    One,
    /// Each as it comes.
    Any,
}

impl Pattern {
    /// The types of that map.
    ///
    /// # Errors
    ///
    /// The kernel's answer.
    pub(crate) fn of(map: BorrowedFd<'_>, what: &'static str) -> Result<Self, SysError> {
        let info = map_info(map, what)?;
        // Without types the maps work just as well.
        let btf = if info.btf_id == 0 { None } else { types_by_id(info.btf_id) };
        Ok(Self { btf, info })
    }

    /// A new array of the same type with `entries` elements, for an outer map: one whose arrays are
    /// all as long as this, or of any length.
    ///
    /// Minimum kernel: 5.10 for any length.
    ///
    /// # Errors
    ///
    /// The kernel's answer; `E2BIG` or `ENOMEM` where it is too large.
    pub(crate) fn create(&self, entries: u32, length: Length) -> Result<OwnedFd, SysError> {
        let mut attr = MapCreate {
            map_type: ARRAY,
            key_size: size_of::<u32>() as u32,
            value_size: self.info.value_size,
            max_entries: entries,
            map_flags: if length == Length::Any { INNER_MAP } else { 0 },
            map_name: self.info.name,
            ..MapCreate::default()
        };
        if let Some(btf) = &self.btf {
            attr.btf_fd = btf.as_raw_fd().cast_unsigned();
            attr.btf_key_type_id = self.info.btf_key_type_id;
            attr.btf_value_type_id = self.info.btf_value_type_id;
        }
        bpf(command::MAP_CREATE, &mut attr).map(owned).map_err(|source| SysError {
            call: "BPF_MAP_CREATE",
            what: "a table",
            source,
        })
    }
}

/// Types by their number, for who may do everything (`CAP_SYS_ADMIN`), or has them open: this process has those
/// of the object that it has loaded.
fn types_by_id(id: u32) -> Option<OwnedFd> {
    let mut attr = GetById { id, next_id: 0, open_flags: 0 };
    if let Ok(types) = bpf(command::BTF_GET_FD_BY_ID, &mut attr) {
        return Some(owned(types));
    }
    let line = format!("btf_id:\t{id}");
    let is_it = |entry: &DirEntry| {
        fs::read_to_string(entry.path()).is_ok_and(|text| text.lines().any(|it| it == line))
    };
    let open = fs::read_dir("/proc/self/fdinfo").ok()?.flatten().find(is_it)?;
    let number = open.file_name().to_str()?.parse().ok()?;
    // SAFETY: no memory is touched; a number that is closed meanwhile is refused.
    let copy = unsafe { libc::fcntl(number, libc::F_DUPFD_CLOEXEC, 0) };
    (copy >= 0).then(|| owned(copy.into()))
}

/// The number of the map at a place of an array of maps; nothing where there is none.
///
/// # Errors
///
/// The kernel's answer.
pub(crate) fn inner_id(
    map: BorrowedFd<'_>,
    what: &'static str,
    key: u32,
) -> Result<Option<u32>, SysError> {
    lookup(map, what, &key)
}

/// The map with that number, for who may do everything (`CAP_SYS_ADMIN`).
pub(crate) fn map_by_id(id: u32) -> io::Result<OwnedFd> {
    let mut attr = GetById { id, next_id: 0, open_flags: 0 };
    bpf(command::MAP_GET_FD_BY_ID, &mut attr).map(owned)
}

/// What is pinned there.
pub(crate) fn pinned(path: &Path) -> io::Result<OwnedFd> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    let mut attr = GetPinned { path: path.as_ptr() as u64, fd: 0, flags: 0 };
    bpf(command::OBJ_GET, &mut attr).map(owned)
}

/// Pins a map or a program where nothing is yet.
pub(crate) fn pin(path: &Path, object: BorrowedFd<'_>) -> io::Result<()> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    let mut attr = GetPinned { path: path.as_ptr() as u64, fd: number(object), flags: 0 };
    bpf(command::OBJ_PIN, &mut attr).map(drop)
}

/// Has a descriptor lead to another map from now on, whoever may be using it.
///
/// # Errors
///
/// The kernel's answer.
pub(crate) fn replace(
    old: &OwnedFd,
    new: BorrowedFd<'_>,
    what: &'static str,
) -> Result<(), SysError> {
    // SAFETY: both are open, and stay so; a map is no memory of this process.
    let result = unsafe { libc::dup3(new.as_raw_fd(), old.as_raw_fd(), libc::O_CLOEXEC) };
    if result < 0 {
        return Err(SysError { call: "dup3", what, source: io::Error::last_os_error() });
    }
    Ok(())
}

/// Puts a program in the place of the one that a pinned link attaches; there is no moment without.
///
/// Minimum kernel: 5.7.
///
/// # Errors
///
/// Nothing is pinned there, or what it was attached to is gone (`ENOLINK`).
pub(crate) fn update_link(pin: &Path, program: BorrowedFd<'_>) -> Result<(), SysError> {
    let error = |call| move |source| SysError { call, what: "a link", source };
    let link = pinned(pin).map_err(error("BPF_OBJ_GET"))?;
    let mut attr = LinkUpdate {
        link_fd: number(link.as_fd()),
        program_fd: number(program),
        flags: 0,
        old_program_fd: 0,
    };
    bpf(command::LINK_UPDATE, &mut attr).map(drop).map_err(error("BPF_LINK_UPDATE"))
}

/// The ids of the programs at an interface's TCX hook, in the order in which they run. aya's query opens each
/// program, which needs `CAP_SYS_ADMIN`.
pub(crate) fn tcx_programs(ifindex: u32, ingress: bool) -> io::Result<Vec<u32>> {
    /// `union bpf_attr` for `BPF_PROG_QUERY`. The kernel writes its last field whatever length it is given.
    #[repr(C)]
    #[derive(Default)]
    struct Query {
        ifindex: u32,
        attach_type: u32,
        flags: [u32; 2],
        ids: u64,
        count: u32,
        rest: [u32; 9],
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
    ids.truncate(attr.count as usize);
    Ok(ids)
}

/// The kernel's number of the calling thread's network namespace, as `bpf_get_netns_cookie` gives it.
///
/// Minimum kernel: 5.14. On older ones there is none.
pub(crate) fn network_namespace() -> Option<u64> {
    let socket = UdpSocket::bind((std::net::Ipv4Addr::LOCALHOST, 0)).ok()?;
    let mut cookie = 0_u64;
    let mut length = size_of::<u64>() as libc::socklen_t;
    // SAFETY: the kernel writes at most `length` bytes, which the number has.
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

/// A value out of bytes, where they are enough.
pub(crate) fn read<T: Pod>(bytes: &[u8]) -> Option<T> {
    if bytes.len() < size_of::<T>() {
        return None;
    }
    // SAFETY: long enough by the check above; any bytes are a value of a `Pod`; read unaligned.
    Some(unsafe { bytes.as_ptr().cast::<T>().read_unaligned() })
}

/// The bytes of a value.
pub(crate) fn bytes<T: Pod>(value: &T) -> &[u8] {
    // SAFETY: as long as the value, which is plain data without gaps, as every `Pod`.
    unsafe { std::slice::from_raw_parts(std::ptr::from_ref(value).cast(), size_of::<T>()) }
}

/// A line of a table as numbers.
#[cfg(test)]
pub(crate) fn words(line: &kube_vip_common::table::Line) -> super::history::Words {
    // SAFETY: of the same size; every view of a line is plain numbers that fill it.
    unsafe { std::mem::transmute(*line) }
}
