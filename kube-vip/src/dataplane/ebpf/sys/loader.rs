//! aya's loader, without the types of the whole kernel.

use std::{io, thread};

use aya::EbpfLoader;

/// A loader that relocates nothing by the kernel's types, which none of our programs asks for.
///
/// aya reads them before anybody can tell it so: a tenth of a second and tens of megabytes at the start
/// of each agent. A thread that can open no file spares that; where the kernel knows no seccomp, or refuses,
/// they are read and thrown away.
pub(crate) fn loader() -> EbpfLoader<'static> {
    let begin = || {
        let _ = open_nothing();
        EbpfLoader::new()
    };
    let made = thread::Builder::new().name("loader".to_owned()).spawn(begin);
    let made = made.ok().and_then(|thread| thread.join().ok());
    let mut loader = made.unwrap_or_default();
    loader.btf(None);
    loader
}

/// Has every `openat` of this thread fail from now on.
fn open_nothing() -> io::Result<()> {
    /// `struct seccomp_data` begins with the number of the call (include/uapi/linux/seccomp.h).
    const NUMBER: u32 = 0;
    let step = |code: u32, k: u32| libc::sock_filter { code: code as u16, jt: 0, jf: 0, k };
    let refused = libc::SECCOMP_RET_ERRNO | libc::ENOENT as u32;
    let mut filter = [
        step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, NUMBER),
        libc::sock_filter {
            jf: 1,
            ..step(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, libc::SYS_openat as u32)
        },
        step(libc::BPF_RET | libc::BPF_K, refused),
        step(libc::BPF_RET | libc::BPF_K, libc::SECCOMP_RET_ALLOW),
    ];
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    // SAFETY: numbers, and a filter that lives until the kernel has copied it.
    let results = unsafe {
        [
            libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0),
            libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program),
        ]
    };
    if results == [0, 0] { Ok(()) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_thread_that_asks_for_it_can_open_nothing() {
        let opened = thread::spawn(|| {
            open_nothing().unwrap();
            std::fs::read("/proc/version").map_err(|error| error.kind())
        });
        assert_eq!(opened.join().unwrap(), Err(io::ErrorKind::NotFound));
        assert!(std::fs::read("/proc/version").is_ok());
    }
}
