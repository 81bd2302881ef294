//! Loads hand-written programs, to learn what the verifier accepts.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};

use kube_vip_base::btf::MAGIC;

use super::{bpf, command, fd_number, into_owned_fd};

/// Loads BTF from its type and string sections.
pub(crate) fn load_btf(types: &[u32], names: &[u8]) -> io::Result<OwnedFd> {
    const HEADER_LENGTH: u32 = 24;

    let types_length = size_of_val(types) as u32;
    let header = [MAGIC, HEADER_LENGTH, 0, types_length, types_length, names.len() as u32];
    let words = header.iter().chain(types).flat_map(|word| word.to_ne_bytes());
    let btf: Vec<u8> = words.chain(names.iter().copied()).collect();

    /// `union bpf_attr` for `BPF_BTF_LOAD`.
    #[repr(C)]
    struct BtfLoad {
        btf: u64,
        log: u64,
        length: u32,
        log_length: u32,
    }
    let mut attr =
        BtfLoad { btf: btf.as_ptr() as u64, log: 0, length: btf.len() as u32, log_length: 0 };
    bpf(command::BTF_LOAD, &mut attr).map(into_owned_fd)
}

/// Loads a TC program. Each of its `functions` is given by its first instruction and its type in `btf`.
pub(crate) fn load_program(
    instructions: &[[u8; 8]],
    btf: BorrowedFd<'_>,
    functions: &[[u32; 2]],
) -> io::Result<OwnedFd> {
    const SCHED_CLS: u32 = 3;

    /// `union bpf_attr` for `BPF_PROG_LOAD`.
    #[repr(C)]
    struct ProgramLoad {
        kind: u32,
        instruction_count: u32,
        instructions: u64,
        license: u64,
        /// From `log_level` to `expected_attach_type`.
        unused: [u32; 12],
        btf_fd: u32,
        function_size: u32,
        functions: u64,
        function_count: u32,
        line_size: u32,
    }
    let mut attr = ProgramLoad {
        kind: SCHED_CLS,
        instruction_count: instructions.len() as u32,
        instructions: instructions.as_ptr() as u64,
        license: c"".as_ptr() as u64,
        unused: [0; 12],
        btf_fd: fd_number(btf),
        function_size: size_of::<[u32; 2]>() as u32,
        functions: functions.as_ptr() as u64,
        function_count: functions.len() as u32,
        line_size: 0,
    };
    bpf(command::PROG_LOAD, &mut attr).map(into_owned_fd)
}
