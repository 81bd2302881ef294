//! Creates aya's loader without parsing the kernel's BTF.

use std::{io, thread};

use aya::EbpfLoader;

/// Returns a loader without kernel BTF, since our programs need no CO-RE relocations.
///
/// aya's constructor always parses it, which costs 100 ms and tens of megabytes. So the constructor runs in a thread
/// that seccomp prevents from opening files. If seccomp is unavailable, the BTF is parsed and discarded.
pub(crate) fn loader() -> EbpfLoader<'static> {
    let thread = thread::Builder::new().name("loader".to_owned()).spawn(|| {
        let _ = deny_openat();
        EbpfLoader::new()
    });

    let mut loader = thread.ok().and_then(|thread| thread.join().ok()).unwrap_or_default();
    loader.btf(None);
    loader
}

/// Installs a seccomp filter that makes every later `openat` in this thread fail with `ENOENT`.
fn deny_openat() -> io::Result<()> {
    /// The offset of the system call number in `struct seccomp_data` (include/uapi/linux/seccomp.h).
    const SYSCALL_NUMBER_OFFSET: u32 = 0;

    // This classic BPF program loads the system call number, refuses `openat`, and allows everything else.
    let refusal = libc::SECCOMP_RET_ERRNO | libc::ENOENT as u32;
    let mut filter = [
        instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, SYSCALL_NUMBER_OFFSET),
        libc::sock_filter {
            // `jf` is the jump if the comparison is false: any other system call skips the refusal.
            jf: 1,
            ..instruction(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, libc::SYS_openat as u32)
        },
        instruction(libc::BPF_RET | libc::BPF_K, refusal),
        instruction(libc::BPF_RET | libc::BPF_K, libc::SECCOMP_RET_ALLOW),
    ];
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };

    // An unprivileged thread may install a filter only after setting `no_new_privs`. Each call returns 0 on success.
    // SAFETY: the only pointer is to the filter, which outlives the call that copies it.
    let results = unsafe {
        [
            libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0),
            libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program),
        ]
    };
    if results == [0, 0] { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// A classic BPF instruction that does not jump.
fn instruction(opcode: u32, operand: u32) -> libc::sock_filter {
    libc::sock_filter { code: opcode as u16, jt: 0, jf: 0, k: operand }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deny_openat_affects_only_the_calling_thread() {
        let opened = thread::spawn(|| {
            deny_openat().unwrap();
            std::fs::read("/proc/version").map_err(|error| error.kind())
        });
        assert_eq!(opened.join().unwrap(), Err(io::ErrorKind::NotFound));
        assert!(std::fs::read("/proc/version").is_ok());
    }
}
