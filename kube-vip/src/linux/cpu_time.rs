//! Measures periodic work, whose pauses grow with its cost.
//!
//! By the wall clock, a busy host would postpone such work for minutes.

use std::time::Duration;

use nix::time::ClockId;

/// Returns the result of `work`, and the CPU time that this thread has spent on it.
pub(crate) fn timed<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let before = of_thread();
    let result = work();
    (result, of_thread().saturating_sub(before))
}

/// Returns the CPU time that all threads of this process have used so far. Use it to measure work that is spread over
/// several tasks or threads.
pub(crate) fn of_process() -> Duration {
    ClockId::CLOCK_PROCESS_CPUTIME_ID.now().map(Duration::from).unwrap_or_default()
}

fn of_thread() -> Duration {
    ClockId::CLOCK_THREAD_CPUTIME_ID.now().map(Duration::from).unwrap_or_default()
}
