//! Raises the limit on open files.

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
