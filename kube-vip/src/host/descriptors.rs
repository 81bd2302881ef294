//! How many files an agent may have open.

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// What every system allows.
const USUAL: usize = 1024;

/// Raises the limit as far as the system lets this process, and says where it is then. Each VIP is a locked file, and
/// each connection through a proxy two sockets, where shells and services are given a thousand.
pub(crate) fn allow_all() -> usize {
    let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) else { return USUAL };
    let limit = match setrlimit(Resource::RLIMIT_NOFILE, hard, hard) {
        Ok(()) => hard,
        Err(_) => soft,
    };
    // It may be said to be endless.
    usize::try_from(limit).unwrap_or(usize::MAX)
}
