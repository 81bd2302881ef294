//! The limit on locked memory, which Linux before 5.11 charges eBPF maps and programs to.

use aya::programs::ProgramType;
use aya::sys::{BpfHelper, is_helper_supported};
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
    if soft == RLIM_INFINITY {
        return None;
    }

    // This helper came with the change to cgroup accounting, so backports have both or neither.
    let is_recent =
        is_helper_supported(ProgramType::SocketFilter, BpfHelper::BPF_FUNC_ktime_get_coarse_ns)
            .ok()?;
    (!is_recent).then_some(soft)
}
