//! Raw `bpf(2)` calls for loading programs. aya's loader verifies a program twice, and does not return the log on
//! success.

use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd, FromRawFd as _, OwnedFd};

/// Commands (`enum bpf_cmd`, include/uapi/linux/bpf.h).
const MAP_CREATE: i32 = 0;
const MAP_UPDATE_ELEM: i32 = 2;
const PROG_LOAD: i32 = 5;
const OBJ_GET_INFO_BY_FD: i32 = 15;
const BTF_LOAD: i32 = 18;
const MAP_FREEZE: i32 = 22;

/// `union bpf_attr` for `BPF_MAP_CREATE`, up to the fields used here.
#[repr(C)]
#[derive(Debug, Default)]
pub(super) struct Map {
    pub(super) kind: u32,
    pub(super) key_size: u32,
    pub(super) value_size: u32,
    pub(super) max_entries: u32,
    pub(super) flags: u32,
    pub(super) inner: u32,
}

/// The inputs of `BPF_PROG_LOAD`.
#[derive(Debug)]
pub(super) struct Program<'a> {
    pub(super) kind: u32,
    pub(super) attach_type: u32,
    pub(super) flags: u32,
    pub(super) license: &'a std::ffi::CStr,
    /// 8 bytes each.
    pub(super) instructions: &'a [aya_obj::generated::bpf_insn],
    pub(super) types: BorrowedFd<'a>,
    /// The records and the record size.
    pub(super) functions: (&'a [u8], usize),
    pub(super) lines: (&'a [u8], usize),
}

/// `union bpf_attr` for `BPF_PROG_LOAD`.
#[repr(C)]
#[derive(Default)]
struct ProgLoad {
    kind: u32,
    instruction_count: u32,
    instructions: u64,
    license: u64,
    log_level: u32,
    log_size: u32,
    log: u64,
    kernel_version: u32,
    flags: u32,
    name: [u8; 16],
    ifindex: u32,
    attach_type: u32,
    types: u32,
    function_size: u32,
    functions: u64,
    function_count: u32,
    line_size: u32,
    lines: u64,
    line_count: u32,
    attach_btf_id: u32,
}

/// `union bpf_attr` for `BPF_BTF_LOAD`.
#[repr(C)]
#[derive(Default)]
struct BtfLoad {
    types: u64,
    log: u64,
    size: u32,
    log_size: u32,
    log_level: u32,
    /// Written by newer kernels.
    log_needed: u32,
}

/// `union bpf_attr` for `BPF_MAP_UPDATE_ELEM`; `BPF_MAP_FREEZE` reads the first field alone.
#[repr(C)]
#[derive(Default)]
struct MapElement {
    map: u32,
    key: u64,
    value: u64,
    flags: u64,
}

/// `struct bpf_prog_info` in words of eight bytes, up to the functions' records.
type ProgInfo = [u64; 19];
/// Word indices of `func_info_rec_size` (upper half), `func_info` and `nr_func_info` (lower half).
const FUNCTIONS: [usize; 3] = [16, 17, 18];

/// `union bpf_attr` for `BPF_OBJ_GET_INFO_BY_FD`.
#[repr(C)]
struct GetInfo {
    object: u32,
    length: u32,
    info: u64,
}

pub(super) fn make_map(map: &Map) -> io::Result<OwnedFd> {
    descriptor(MAP_CREATE, map)
}

/// Writes a map's only element. The verifier treats the content of a `frozen` map as constant.
pub(super) fn fill(map: BorrowedFd<'_>, value: &[u8], frozen: bool) -> io::Result<()> {
    let number = map.as_raw_fd() as u32;
    let key = 0_u32;
    let (key, value) = ((&raw const key) as u64, value.as_ptr() as u64);
    call(MAP_UPDATE_ELEM, &MapElement { map: number, key, value, flags: 0 })?;
    if frozen {
        call(MAP_FREEZE, &number)?;
    }
    Ok(())
}

/// Loads BTF.
pub(super) fn load_types(types: &[u8]) -> io::Result<OwnedFd> {
    let (size, types) = (types.len() as u32, types.as_ptr() as u64);
    descriptor(BTF_LOAD, &BtfLoad { types, size, ..BtfLoad::default() })
}

/// Loads a program and always returns the verifier log. `level` is a bit mask: 1 for the failing path, 2 for all
/// paths, and 4 for statistics.
pub(super) fn verify(program: &Program<'_>, level: u32) -> (io::Result<OwnedFd>, String) {
    let mut log = vec![0_u8; if level == 4 { 1 << 16 } else { 1 << 26 }];
    let (functions, function_size) = program.functions;
    let (lines, line_size) = program.lines;
    let attributes = ProgLoad {
        kind: program.kind,
        instruction_count: program.instructions.len() as u32,
        instructions: program.instructions.as_ptr() as u64,
        license: program.license.as_ptr() as u64,
        log_level: level,
        log_size: log.len() as u32,
        log: log.as_mut_ptr() as u64,
        flags: program.flags,
        attach_type: program.attach_type,
        types: program.types.as_raw_fd() as u32,
        function_size: function_size as u32,
        functions: functions.as_ptr() as u64,
        function_count: (functions.len() / function_size.max(1)) as u32,
        line_size: line_size as u32,
        lines: lines.as_ptr() as u64,
        line_count: (lines.len() / line_size.max(1)) as u32,
        ..ProgLoad::default()
    };
    let result = descriptor(PROG_LOAD, &attributes);
    let end = log.iter().position(|byte| *byte == 0).unwrap_or(log.len());
    (result, String::from_utf8_lossy(&log[..end]).into_owned())
}

/// The BTF type IDs of the functions that remain after dead code elimination.
pub(super) fn functions(program: BorrowedFd<'_>, most: usize) -> io::Result<Vec<u32>> {
    // `struct bpf_func_info`: instruction offset and type ID.
    let mut records = vec![[0_u32; 2]; most];
    let mut info: ProgInfo = [0; 19];
    let [size, place, count] = FUNCTIONS;
    info[size] = (size_of::<[u32; 2]>() as u64) << 32;
    info[place] = records.as_mut_ptr() as u64;
    info[count] = most as u64;
    let (object, length) = (program.as_raw_fd() as u32, size_of::<ProgInfo>() as u32);
    call(OBJ_GET_INFO_BY_FD, &GetInfo { object, length, info: (&raw mut info) as u64 })?;
    records.truncate(info[count] as u32 as usize);
    Ok(records.into_iter().map(|[_, id]| id).collect())
}

/// The commands that return a descriptor.
fn descriptor<T>(command: i32, attributes: &T) -> io::Result<OwnedFd> {
    let number = call(command, attributes)?;
    // SAFETY: the kernel has just returned this descriptor, and nobody else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(number) })
}

fn call<T>(command: i32, attributes: &T) -> io::Result<i32> {
    // SAFETY: the size matches the attributes. Their buffers outlive the call and have the stated lengths, and the
    // caller owns those that the kernel writes (the log and the program info).
    let result = unsafe {
        libc::syscall(libc::SYS_bpf, command, std::ptr::from_ref(attributes), size_of::<T>())
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result as i32) }
}
