//! A Tokio runtime on a thread inside a host's network namespace.

use std::future::Future;
use std::sync::mpsc;
use std::thread::JoinHandle;

use anyhow::{Context, Result};
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

use crate::host::Host;

/// An event loop in a host's network; its tasks end when it is dropped.
#[derive(Debug)]
pub struct NetRuntime {
    handle: Handle,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl NetRuntime {
    /// Uses the current namespace if `host` is `None`.
    pub fn start(host: Option<&Host>) -> Result<Self> {
        let (ready, started) = mpsc::channel();
        let (stop, stopped) = oneshot::channel();
        let inside = host.cloned();
        let thread = std::thread::Builder::new()
            .name(format!("in {}", host.map_or("place", Host::name)))
            .spawn(move || {
                let made = inside.as_ref().map_or(Ok(()), Host::enter_net).and_then(|()| {
                    Builder::new_current_thread().enable_all().build().context("making a runtime")
                });
                match made {
                    Ok(runtime) => {
                        let _ = ready.send(Ok(runtime.handle().clone()));
                        let _ = runtime.block_on(stopped);
                    }
                    Err(error) => {
                        let _ = ready.send(Err(error));
                    }
                }
            })
            .context("starting a thread")?;
        let handle = started.recv().context("the thread of a host died at its start")??;
        Ok(Self { handle, stop: Some(stop), thread: Some(thread) })
    }

    /// Starts `work` on the host's thread.
    pub fn spawn<F>(&self, work: F) -> tokio::task::JoinHandle<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        self.handle.spawn(work)
    }

    /// Runs `work` to its end on the host's thread.
    pub fn run<T, F>(&self, work: F) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let (done, result) = mpsc::channel();
        self.handle.spawn(async move {
            let _ = done.send(work.await);
        });
        result.recv().context("a task inside a host's network panicked")?
    }
}

impl Drop for NetRuntime {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
