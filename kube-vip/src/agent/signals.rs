//! The signals that end an agent.

use std::io;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// SIGTERM and SIGINT. One listener has to hear them from an agent's first moment to its last: the first
/// process of a container is not ended by those that nobody listens for, and what comes between two listeners
/// is lost.
pub(super) struct Signals {
    /// The first of them, once there is one.
    told: watch::Receiver<Option<SignalKind>>,
}

impl Signals {
    /// Listens from now on.
    ///
    /// # Errors
    /// The kernel refuses a handler.
    pub(super) fn listen() -> io::Result<Self> {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let (tell, told) = watch::channel(None);
        tokio::spawn(async move {
            let by = tokio::select! {
                _ = terminate.recv() => SignalKind::terminate(),
                _ = interrupt.recv() => SignalKind::interrupt(),
            };
            tell.send_replace(Some(by));
        });
        Ok(Self { told })
    }

    /// Waits until the agent is to end, and says by which signal.
    pub(super) async fn end(&mut self) -> SignalKind {
        let told = self.told.wait_for(Option::is_some).await.ok().and_then(|by| *by);
        // The listener ends with the runtime only.
        told.unwrap_or(SignalKind::terminate())
    }

    /// The first of them, once there is one, for whoever is in the middle of something long.
    pub(super) fn told(&self) -> watch::Receiver<Option<SignalKind>> {
        self.told.clone()
    }
}
