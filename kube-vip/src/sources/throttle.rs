//! Computes the pause between netlink dumps, to bound their CPU use.

use std::time::Duration;

/// The minimum pause, which coalesces bursts of events. The first event is handled immediately.
const DEBOUNCE: Duration = Duration::from_millis(10);

/// The pause is this multiple of a dump's duration.
const PAUSE_FACTOR: u32 = 20;

/// The maximum time counted per entry. Any more is spent waiting for the RTNL lock, which all network namespaces
/// share and which a Pod's teardown holds for hundreds of milliseconds.
const MAX_TIME_PER_ENTRY: Duration = Duration::from_micros(250);

/// Returns how long to pause after a netlink dump, to bound the CPU use of dumps. The dump `took` this long, and listed
/// `entries` links, addresses or routes.
pub(super) fn pause_after(took: Duration, entries: usize) -> Duration {
    // Time beyond this cap was spent waiting for the kernel's RTNL lock, and cost no CPU.
    let work = took.min(MAX_TIME_PER_ENTRY.saturating_mul(entries.try_into().unwrap_or(u32::MAX)));
    DEBOUNCE.max(work * PAUSE_FACTOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_scales_with_work_and_excludes_lock_waits() {
        let ms = Duration::from_millis;
        assert_eq!(pause_after(ms(0), 8), ms(10));
        assert_eq!(pause_after(ms(250), 8), ms(40));
        assert_eq!(pause_after(ms(250), 10_000), ms(5000));
    }
}
