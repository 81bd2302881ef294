//! Runs a stoppable task on its own thread and collects its result.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use anyhow::{Context, Result};

/// A task that runs until it is finished or dropped.
#[derive(Debug)]
pub(crate) struct Background<T> {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<Result<T>>>,
    joins_on_drop: bool,
}

impl<T: Send + 'static> Background<T> {
    /// Spawns `work`, which must poll the stop flag.
    pub(crate) fn start(
        name: String,
        work: impl FnOnce(&AtomicBool) -> Result<T> + Send + 'static,
    ) -> Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = std::thread::Builder::new().name(name).spawn(move || work(&stopped));
        Ok(Self { stop, thread: Some(thread.context("starting a thread")?), joins_on_drop: false })
    }

    /// Like [`start`](Self::start), but a panic of the work reaches the test even without `finish`.
    pub(crate) fn observe(
        name: String,
        work: impl FnOnce(&AtomicBool) -> Result<T> + Send + 'static,
    ) -> Result<Self> {
        let mut background = Self::start(name, work)?;
        background.joins_on_drop = true;
        Ok(background)
    }

    /// Stops the task and returns its result.
    pub(crate) fn finish(mut self) -> Result<T> {
        self.stop.store(true, Ordering::Relaxed);
        let thread = self.thread.take().context("it has ended already")?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

impl<T> Drop for Background<T> {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if self.joins_on_drop
            && let Some(Err(panic)) = self.thread.take().map(JoinHandle::join)
            && !std::thread::panicking()
        {
            std::panic::resume_unwind(panic);
        }
    }
}
