//! The proxy's threads, which start with the first listener.

use std::io;

use crate::linux::runtime_thread::RuntimeThread;

const MAX_THREADS: usize = 8;

/// Each thread has its own runtime: relaying a message costs less than waking another thread to steal it.
#[derive(Default)]
pub(super) struct Threads(Vec<RuntimeThread>);

impl Threads {
    /// Returns the proxy's threads. The first call starts one for each CPU core, up to [`MAX_THREADS`].
    pub(super) fn start(&mut self) -> io::Result<&[RuntimeThread]> {
        if self.0.is_empty() {
            let cores = std::thread::available_parallelism().map_or(1, usize::from);
            for _ in 0..cores.min(MAX_THREADS) {
                self.0.push(RuntimeThread::spawn("proxy")?);
            }
        }
        Ok(&self.0)
    }
}
