//! Threads that no signal comes to.

use nix::sys::signal::{SigSet, SigmaskHow};

/// Does something that a signal would break off, in this thread and those it begins. Others hear of it.
///
/// The verifier gives up where one is pending (`do_check` in kernel/bpf/verifier.c), and is then asked once more for
/// all that it thinks, which takes it twenty seconds.
pub(crate) fn undisturbed<T>(work: impl FnOnce() -> T) -> T {
    let before = SigSet::all().thread_swap_mask(SigmaskHow::SIG_BLOCK);
    let done = work();
    if let Ok(before) = before {
        // It was this thread's until now.
        let _ = before.thread_set_mask();
    }
    done
}
