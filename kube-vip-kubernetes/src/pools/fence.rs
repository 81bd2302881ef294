//! A user-space fence that stops the allocator from writing after its term has expired.

use std::io;
use std::time::Duration;

use parking_lot::Mutex;

use crate::Fence;
use crate::lease::Term;

/// Holds the allocator's current term.
#[derive(Debug)]
pub(super) struct AllocatorFence {
    /// Time since the host's boot.
    clock: fn() -> Duration,
    term: Mutex<Option<Term>>,
}

impl AllocatorFence {
    pub(super) fn new(clock: fn() -> Duration) -> Self {
        Self { clock, term: Mutex::new(None) }
    }

    /// Whether an operation that takes `length` would finish before the term `epoch` expires.
    pub(super) fn has_time(&self, epoch: u64, length: Duration) -> bool {
        let end = (self.clock)() + length;
        self.term.lock().is_some_and(|term| term.epoch == epoch && end < term.until)
    }
}

impl Fence for AllocatorFence {
    fn now(&self) -> Duration {
        (self.clock)()
    }

    /// Records that this host may allocate addresses until `term` ends.
    fn offer(&self, term: Term) -> io::Result<()> {
        *self.term.lock() = Some(term);
        Ok(())
    }

    /// Forgets the current term, so that this host may no longer allocate addresses.
    fn withdraw(&self) -> io::Result<()> {
        *self.term.lock() = None;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn no_request_starts_that_could_outlast_the_term() {
        let gate = AllocatorFence::new(|| SECOND * 100);
        assert!(!gate.has_time(1, SECOND));
        gate.offer(Term { epoch: 1, until: SECOND * 105 }).unwrap();
        assert_eq!([4, 5].map(|length| gate.has_time(1, SECOND * length)), [true, false]);
        assert!(!gate.has_time(0, SECOND), "others may have written since that tenure");
        gate.withdraw().unwrap();
        assert!(!gate.has_time(1, SECOND));
    }
}
