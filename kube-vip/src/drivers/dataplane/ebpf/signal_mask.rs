//! Blocks signals while eBPF programs load.

use nix::sys::signal::{SigSet, SigmaskHow};

/// Runs `work` with all signals blocked in this thread and any that it spawns. Other threads still receive them.
///
/// A pending signal aborts the verifier (`do_check` in kernel/bpf/verifier.c). The load is then retried with full
/// logging, which takes twenty seconds.
pub(crate) fn with_signals_blocked<T>(work: impl FnOnce() -> T) -> T {
    let before = SigSet::all().thread_swap_mask(SigmaskHow::SIG_BLOCK);
    let done = work();
    if let Ok(before) = before {
        // Restoring the previous mask cannot fail.
        let _ = before.thread_set_mask();
    }
    done
}
