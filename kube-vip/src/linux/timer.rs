//! A timer for the heartbeats. Tokio's own wakes the process twice for a deadline more than 64 ms away, first to move
//! it to a finer level of its timer wheel.

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};

use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use tokio::io::unix::AsyncFd;
use tokio::time::Instant;

use super::poll::poll as register_with_runtime;

/// Falls back to Tokio's timer if the kernel's is not available.
pub(crate) struct Timer {
    kernel_timer: Option<KernelTimer>,
}

struct KernelTimer {
    timer: TimerFd,
    expiry: AsyncFd<OwnedFd>,
    /// The deadline that the kernel is waiting for.
    armed: Option<Instant>,
}

impl Timer {
    pub(crate) fn new() -> Self {
        Self { kernel_timer: KernelTimer::open().ok() }
    }

    /// Sleeps until `deadline`, on the kernel's timer if possible. Cancel safe.
    pub(crate) async fn sleep_until(&mut self, deadline: Instant) {
        if let Some(kernel_timer) = &mut self.kernel_timer
            && Instant::now() < deadline
        {
            let result = kernel_timer.sleep_until(deadline).await;
            if result.is_ok() {
                return;
            }
        }

        // Tokio's timer is the fallback. It also handles deadlines in the past, because it yields to other tasks now
        // and then, so that a caller that is always late cannot starve them.
        tokio::time::sleep_until(deadline).await;
    }
}

impl KernelTimer {
    fn open() -> io::Result<Self> {
        let flags = TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC;
        let timer = TimerFd::new(ClockId::CLOCK_MONOTONIC, flags)?;
        let expiry = register_with_runtime(timer.as_fd().try_clone_to_owned()?)?;
        Ok(Self { timer, expiry, armed: None })
    }

    /// Sleeps until `deadline` on the `timerfd`. Cancel safe: a later call with the same deadline does not arm it
    /// again.
    async fn sleep_until(&mut self, deadline: Instant) -> io::Result<()> {
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Ok(());
            }

            // A `timerfd` is usually read to reset it after it has fired. That is not needed here, because arming
            // resets it too (`timerfd_setup`, fs/timerfd.c).
            if self.armed != Some(deadline) {
                self.timer
                    .set(Expiration::OneShot(remaining.into()), TimerSetTimeFlags::empty())?;
                self.armed = Some(deadline);
            }
            self.expiry.readable().await?.clear_ready();
            self.armed = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt as _;
    use tokio::time::{sleep, timeout};

    use super::*;

    const STEP: Duration = Duration::from_millis(20);

    #[tokio::test]
    async fn a_cancelled_deadline_neither_ends_nor_prolongs_the_next_sleep() {
        let mut timer = Timer { kernel_timer: Some(KernelTimer::open().unwrap()) };
        for cancelled in [STEP, 100_000 * STEP] {
            timer.sleep_until(Instant::now() + cancelled).now_or_never();
            sleep(2 * STEP).await;

            let deadline = Instant::now() + STEP;
            timeout(1000 * STEP, timer.sleep_until(deadline)).await.unwrap();
            assert!(deadline <= Instant::now());
        }
    }
}
