//! The limit on open files, and other resources that this process can run out of.

use std::io;

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// The usual soft limit, assumed if the query fails.
const DEFAULT_LIMIT: usize = 1024;

/// Raises `RLIMIT_NOFILE` to its hard limit, and returns the resulting limit. Each VIP needs a lock file and each
/// proxied connection two sockets, so 1024 is too few.
pub(crate) fn raise_limit() -> usize {
    let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) else { return DEFAULT_LIMIT };
    let limit = match setrlimit(Resource::RLIMIT_NOFILE, hard, hard) {
        Ok(()) => hard,
        Err(_) => soft,
    };
    // The limit may be `RLIM_INFINITY`.
    usize::try_from(limit).unwrap_or(usize::MAX)
}

/// Whether this host lacks descriptors, memory, processes or ports.
pub(crate) fn is_shortage(error: &io::Error) -> bool {
    use libc::{EADDRNOTAVAIL, EAGAIN, EMFILE, ENFILE, ENOBUFS, ENOMEM};

    matches!(
        error.raw_os_error(),
        Some(EMFILE | ENFILE | ENOBUFS | ENOMEM | EADDRNOTAVAIL | EAGAIN)
    )
}
