//! Why a connection ended, and what that means for the status and the next session.

use std::io;
use std::time::Duration;

use kube_vip_bgp::{End, Notification, State};

use super::{CEASE, ShutdownReason, Task};

/// Delay before announcing after a partition: the host needs two peer probes to rebuild the same forwarding tables.
const HOLD_DOWN: Duration = Duration::from_secs(2);

/// Why a connection ended.
pub(super) enum Outcome {
    StoppedByThisHost(ShutdownReason),
    /// A NOTIFICATION was sent or received.
    EndedByNotification(End),
    /// The router closed the connection without a NOTIFICATION.
    ClosedByRouter,
    /// The connection failed or could not be established.
    ConnectionFailed(String),
}

impl Task {
    /// Records how a connection has ended while the BGP session was in `state`, and returns the error message for the
    /// status. Returns `None` if this host stopped the session.
    pub(super) fn record_outcome(&mut self, outcome: Outcome, state: State) -> Option<String> {
        // Unless the router has ended the session on purpose, this host may have been cut off from the network. The
        // next session then delays its routes (`hold_down`), so that the host can first rebuild its forwarding tables.
        if state == State::Established && !outcome.is_deliberate_cease() {
            self.hold_down = HOLD_DOWN;
        }

        let message = match (outcome, state) {
            (Outcome::StoppedByThisHost(_), _) => return None,
            (Outcome::EndedByNotification(end), _) => {
                let message = end.to_string();
                self.last_notification = Some(end);
                message
            }
            (Outcome::ClosedByRouter, State::Established) => {
                "the router closed the connection".to_owned()
            }
            // Routers refuse connections for a while after an error, so report that error.
            (Outcome::ClosedByRouter, _) => match &self.last_notification {
                Some(end) => format!("{end}; since then the router refuses connections"),
                None => {
                    "the router closed the connection at once; is this node one of its neighbours?"
                        .to_owned()
                }
            },
            (Outcome::ConnectionFailed(error), _) => error,
        };
        Some(message)
    }
}

impl Outcome {
    /// Whether the router has ended the session on purpose: with a Cease NOTIFICATION that reports no BFD failure.
    fn is_deliberate_cease(&self) -> bool {
        let Self::EndedByNotification(End::Received(notification)) = self else { return false };
        let Notification(code, _subcode) = *notification;
        code == CEASE && *notification != Notification::BFD_DOWN
    }

    pub(super) fn from_io_error(error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::ConnectionReset
            | io::ErrorKind::BrokenPipe
            | io::ErrorKind::NotConnected => Self::ClosedByRouter,
            _ => Self::ConnectionFailed(format!("connection lost: {error}")),
        }
    }
}
