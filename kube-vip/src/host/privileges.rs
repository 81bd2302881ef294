//! An agent runs for months and listens to the network: what it never does it gives up the right to, for good.

use std::collections::HashSet;

use caps::{CapSet, Capability};
use tracing::debug;

/// What is kept of what there is. Containers and systemd give less, which is enough.
const NEEDED: [Capability; 8] = [
    Capability::CAP_NET_ADMIN,
    Capability::CAP_NET_RAW,
    Capability::CAP_BPF,
    Capability::CAP_PERFMON,
    // Ports below 1024 that are proxied.
    Capability::CAP_NET_BIND_SERVICE,
    // More files than usual; before Linux 5.11 room for maps too.
    Capability::CAP_SYS_RESOURCE,
    // Files that somebody has given to another user.
    Capability::CAP_DAC_OVERRIDE,
    Capability::CAP_FOWNER,
];

/// Gives up all capabilities but those that an agent needs, for this thread and those that it begins. `anything`
/// says that the kernel may want the right to everything for what those others are enough for elsewhere.
pub(crate) fn give_up(anything: bool) {
    if let Err(error) = try_give_up(anything) {
        // It can do no more than before.
        debug!("capabilities are kept: {error}");
    }
}

fn try_give_up(anything: bool) -> Result<(), caps::errors::CapsError> {
    let supported = caps::runtime::thread_all_supported();
    let mut needed: HashSet<Capability> = NEEDED.into();
    if anything || !supported.contains(&Capability::CAP_BPF) {
        needed.insert(Capability::CAP_SYS_ADMIN);
    }
    // First, because it takes a capability that goes next; who lacks that has been given little.
    for other in supported.difference(&needed) {
        let _ = caps::drop(None, CapSet::Bounding, *other);
    }
    for set in [CapSet::Ambient, CapSet::Inheritable] {
        caps::clear(None, set)?;
    }
    let kept = &caps::read(None, CapSet::Permitted)? & &needed;
    let effective = &caps::read(None, CapSet::Effective)? & &needed;
    caps::set(None, CapSet::Effective, &effective)?;
    caps::set(None, CapSet::Permitted, &kept)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_given_up_is_gone_and_what_is_needed_is_not() {
        let before = caps::read(None, CapSet::Permitted).unwrap();
        // Capabilities are a thread's.
        let after = std::thread::spawn(|| {
            give_up(false);
            [CapSet::Permitted, CapSet::Effective].map(|set| caps::read(None, set).unwrap())
        });
        let needed: HashSet<_> = NEEDED.into();
        for after in after.join().unwrap() {
            assert_eq!(after, &before & &needed);
        }
        assert_eq!(caps::read(None, CapSet::Permitted).unwrap(), before);
    }
}
