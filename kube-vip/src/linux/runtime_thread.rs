//! A thread with a Tokio runtime of its own.

use std::io;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// Dropping this ends the thread, and all its tasks.
pub(crate) struct RuntimeThread {
    handle: Handle,
    _stop_on_drop: oneshot::Sender<()>,
}

impl RuntimeThread {
    /// Starts a thread with a single-threaded Tokio runtime of its own, and waits until that is ready. The thread ends
    /// when the returned value is dropped.
    pub(crate) fn spawn(name: &str) -> io::Result<Self> {
        // Nothing is sent on this channel. Dropping `stop_on_drop` completes the future `stopped`.
        let (stop_on_drop, stopped) = oneshot::channel();
        let (handle_sender, handle_receiver) = std::sync::mpsc::channel();

        // The thread builds the runtime, because Tokio forbids dropping one in an async context.
        std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            match Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => {
                    let _ = handle_sender.send(Ok(runtime.handle().clone()));
                    let _ = runtime.block_on(stopped);
                }
                Err(error) => {
                    let _ = handle_sender.send(Err(error));
                }
            }
        })?;

        let handle = handle_receiver.recv().map_err(io::Error::other)??;
        Ok(Self { handle, _stop_on_drop: stop_on_drop })
    }

    pub(crate) fn handle(&self) -> &Handle {
        &self.handle
    }
}
