//! How long a source rests after it has asked the kernel. Pure.

use std::time::Duration;

/// So that a burst of events costs few looks. The first event is acted on at once.
const DEBOUNCE: Duration = Duration::from_millis(10);

/// Looks take at most one part in this many of a core, however many events there are.
const SHARE: u32 = 20;

/// The most work for one entry. The rest of a look is a wait for the RTNL lock, which all network namespaces share: the end
/// of a Pod holds it for hundreds of milliseconds.
const EACH: Duration = Duration::from_micros(250);

/// The pause after a look at so many links, addresses or routes.
pub(super) fn after(took: Duration, entries: usize) -> Duration {
    let work = took.min(EACH.saturating_mul(entries.try_into().unwrap_or(u32::MAX)));
    DEBOUNCE.max(work * SHARE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_earns_a_pause_and_waiting_for_a_lock_does_not() {
        let ms = Duration::from_millis;
        assert_eq!(after(ms(0), 8), ms(10));
        assert_eq!(after(ms(250), 8), ms(40));
        assert_eq!(after(ms(250), 10_000), ms(5000));
    }
}
