//! A thread with a Tokio runtime of its own.

use std::io;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// Dropping this ends the thread, and all its tasks.
pub(crate) struct RuntimeThread {
    handle: Handle,
    _lifeline: oneshot::Sender<()>,
}

impl RuntimeThread {
    /// Starts a thread with a single-threaded Tokio runtime of its own, and waits until that is ready. The thread ends
    /// when the returned value is dropped.
    pub(crate) fn spawn(name: &str) -> io::Result<Self> {
        // Nothing is sent on this channel. Dropping the sender completes `end`.
        let (lifeline, end) = oneshot::channel();
        let (started, result) = std::sync::mpsc::channel();

        // The thread builds the runtime, because Tokio forbids dropping one in an async context.
        std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            match Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => {
                    let _ = started.send(Ok(runtime.handle().clone()));
                    let _ = runtime.block_on(end);
                }
                Err(error) => drop(started.send(Err(error))),
            }
        })?;

        let handle = result.recv().map_err(io::Error::other)??;
        Ok(Self { handle, _lifeline: lifeline })
    }

    pub(crate) fn handle(&self) -> &Handle {
        &self.handle
    }
}
