//! The limit on locked memory, which Linux before 5.11 charges eBPF maps and programs to.

use std::fs;

use nix::sys::resource::{RLIM_INFINITY, Resource, getrlimit, setrlimit};

/// Removes the limit, or without `CAP_SYS_RESOURCE` raises it to the hard one.
pub(crate) fn raise_limit() {
    if binding_limit().is_some()
        && setrlimit(Resource::RLIMIT_MEMLOCK, RLIM_INFINITY, RLIM_INFINITY).is_err()
        && let Ok((_, hard)) = getrlimit(Resource::RLIMIT_MEMLOCK)
    {
        let _ = setrlimit(Resource::RLIMIT_MEMLOCK, hard, hard);
    }
}

/// The limit in bytes, if there is one and this kernel applies it to eBPF.
pub(crate) fn binding_limit() -> Option<libc::rlim_t> {
    let (soft, _) = getrlimit(Resource::RLIMIT_MEMLOCK).ok()?;
    let is_binding = soft != RLIM_INFINITY && kernel_version()? < (5, 11);
    is_binding.then_some(soft)
}

fn kernel_version() -> Option<(u32, u32)> {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").ok()?;
    let mut numbers = release.split(|character: char| !character.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}
