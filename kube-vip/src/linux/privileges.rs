//! Permanently drops unneeded capabilities, since the agent is long-lived and listens on the network.

use std::collections::HashSet;

use caps::{CapSet, Capability};
use tracing::debug;

/// The capabilities to keep if present. Containers and systemd grant a sufficient subset.
const NEEDED: [Capability; 8] = [
    Capability::CAP_NET_ADMIN,
    Capability::CAP_NET_RAW,
    Capability::CAP_BPF,
    Capability::CAP_PERFMON,
    // For proxying ports below 1024.
    Capability::CAP_NET_BIND_SERVICE,
    // For raising the open file limit and, before Linux 5.11, the locked memory limit for maps.
    Capability::CAP_SYS_RESOURCE,
    // For files owned by other users.
    Capability::CAP_DAC_OVERRIDE,
    Capability::CAP_FOWNER,
];

/// Drops unneeded capabilities in this thread and those that it spawns. Set `keep_sys_admin` if the kernel may
/// require `CAP_SYS_ADMIN` despite the narrower ones.
pub(crate) fn drop_unneeded(keep_sys_admin: bool) {
    keep_only(&needed(keep_sys_admin));
}

/// Like [`drop_unneeded`], but lets commands such as `killall -0` look for other users' processes.
pub(crate) fn drop_unneeded_except_kill(keep_sys_admin: bool) {
    let mut needed = needed(keep_sys_admin);
    needed.insert(Capability::CAP_KILL);
    keep_only(&needed);
}

/// Returns the capabilities that the agent keeps. They include `CAP_SYS_ADMIN` only on request, or if the kernel is too
/// old to have `CAP_BPF`.
fn needed(keep_sys_admin: bool) -> HashSet<Capability> {
    let mut needed: HashSet<Capability> = NEEDED.into();
    if keep_sys_admin || !caps::runtime::thread_all_supported().contains(&Capability::CAP_BPF) {
        needed.insert(Capability::CAP_SYS_ADMIN);
    }
    needed
}

pub(crate) fn drop_all() {
    keep_only(&HashSet::new());
}

fn keep_only(needed: &HashSet<Capability>) {
    if let Err(error) = try_keep_only(needed) {
        // Not fatal: the process keeps the capabilities that it started with.
        debug!(%error, "failed to drop capabilities");
    }
}

/// Removes all capabilities but the `needed` ones from the calling thread, and clears its ambient and inheritable sets.
fn try_keep_only(needed: &HashSet<Capability>) -> Result<(), caps::errors::CapsError> {
    const THIS_THREAD: Option<i32> = None;

    let supported = caps::runtime::thread_all_supported();
    // Shrink the bounding set first, because that needs `CAP_SETPCAP`. A process without it is already restricted.
    for unneeded in supported.difference(needed) {
        let _ = caps::drop(THIS_THREAD, CapSet::Bounding, *unneeded);
    }

    for set in [CapSet::Ambient, CapSet::Inheritable] {
        caps::clear(THIS_THREAD, set)?;
    }

    let permitted = &caps::read(THIS_THREAD, CapSet::Permitted)? & needed;
    let effective = &caps::read(THIS_THREAD, CapSet::Effective)? & needed;
    caps::set(THIS_THREAD, CapSet::Effective, &effective)?;
    caps::set(THIS_THREAD, CapSet::Permitted, &permitted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unneeded_privileges_are_dropped() {
        let before = caps::read(None, CapSet::Permitted).unwrap();
        // Capabilities are per thread.
        let after = std::thread::spawn(|| {
            drop_unneeded(false);
            [CapSet::Permitted, CapSet::Effective].map(|set| caps::read(None, set).unwrap())
        });
        let needed: HashSet<_> = NEEDED.into();
        for after in after.join().unwrap() {
            assert_eq!(after, &before & &needed);
        }
        assert_eq!(caps::read(None, CapSet::Permitted).unwrap(), before);
    }
}
