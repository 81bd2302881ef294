//! Shutdown signal handling.

use std::io;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// Listener for SIGTERM and SIGINT. It must span the agent's lifetime: PID 1 in a container ignores unhandled
/// signals, so one that arrived between two listeners would be lost.
pub(super) struct Signals {
    /// The first signal received.
    received: watch::Receiver<Option<SignalKind>>,
}

impl Signals {
    /// Installs the signal handlers.
    pub(super) fn listen() -> io::Result<Self> {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;

        let (sender, received) = watch::channel(None);
        tokio::spawn(async move {
            let kind = tokio::select! {
                _ = terminate.recv() => SignalKind::terminate(),
                _ = interrupt.recv() => SignalKind::interrupt(),
            };
            sender.send_replace(Some(kind));
        });
        Ok(Self { received })
    }

    /// Waits for a shutdown signal and returns it.
    pub(super) async fn end(&mut self) -> SignalKind {
        let received = self.received.wait_for(Option::is_some).await.ok().and_then(|kind| *kind);
        // The sender is dropped early only when the runtime shuts down.
        received.unwrap_or(SignalKind::terminate())
    }

    /// A receiver that lets long operations notice a shutdown signal.
    pub(super) fn received(&self) -> watch::Receiver<Option<SignalKind>> {
        self.received.clone()
    }
}
