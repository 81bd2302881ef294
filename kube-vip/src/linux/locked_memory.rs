//! The limit on locked memory, which Linux before 5.11 charges eBPF maps and programs to.

use std::fs;

use nix::sys::resource::{RLIM_INFINITY, Resource, getrlimit, setrlimit};

/// Lifts `RLIMIT_MEMLOCK` if this kernel charges eBPF maps to it. Without `CAP_SYS_RESOURCE` that fails, and the limit
/// is only raised to the hard limit.
pub(crate) fn raise_limit() {
    if binding_limit().is_none() {
        return;
    }

    let is_lifted = setrlimit(Resource::RLIMIT_MEMLOCK, RLIM_INFINITY, RLIM_INFINITY).is_ok();
    if !is_lifted && let Ok((_, hard)) = getrlimit(Resource::RLIMIT_MEMLOCK) {
        let _ = setrlimit(Resource::RLIMIT_MEMLOCK, hard, hard);
    }
}

/// Returns the limit on locked memory in bytes, if there is one and it applies to eBPF, as it does before Linux 5.11.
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
