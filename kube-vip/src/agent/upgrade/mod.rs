//! Replaces the running agent with the installed program, without losing a VIP or a connection.
//!
//! ```text
//! predecessor                                  successor
//! starts it                                    reads the file, checks the host
//!                                <- Ready
//! keeps only VRRP and the proxy  Proceed ->    takes the locks and the data plane
//!                                <- TakeOver
//! suspends VRRP                  State ->      resumes VRRP, accepts on the same sockets
//!                                <- Serving
//! stops accepting                Loads ->      counts its connections
//! exits after the last one       <- Verdicts   tells it which servers are up
//! ```
//!
//! A successor that fails before `Ready` has changed nothing. After that, the predecessor starts its own program as
//! another successor, so no code has to undo a partial handover.

mod draining;
mod link;
mod predecessor;
mod successor;

use std::path::PathBuf;

use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tracing::warn;

pub(super) use self::draining::Draining;
pub(crate) use self::link::Link;
pub(crate) use self::predecessor::Predecessor;
use self::successor::Successor;
use crate::linux::systemd;
use crate::status::host::{HostResponse, Responder};

/// A successor that is ready, and the client that waits for the result.
pub(super) struct Upgrade {
    successor: Successor,
    responder: Responder,
}

/// Handles `kube-vip upgrade`: starts the installed program as the successor, and passes it to the main loop through
/// `upgrades` once it is ready. `upgrades` is `None` if this agent cannot be upgraded.
pub(super) async fn begin(upgrades: Option<mpsc::Sender<Upgrade>>, responder: Responder) {
    let Some(upgrades) = upgrades else {
        return responder.refuse("only `kube-vip start` on a plain host can hand over").await;
    };
    if let Some(reason) = obstacle() {
        return responder.refuse(reason).await;
    }

    // The path by which this process was started leads to the newly installed program.
    let program = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    let started = spawn_blocking(move || Successor::start(&program)).await;
    match started.unwrap_or_else(|error| Err(error.into())) {
        Ok(successor) => {
            let _ = upgrades.send(Upgrade { successor, responder }).await;
        }
        Err(error) => {
            let reason = describe_failure(&error);
            warn!("{reason}");
            responder.send(&HostResponse::Failed(reason)).await;
        }
    }
}

/// Why an upgrade in place is impossible, if it is: the new agent would be killed when this process exits.
fn obstacle() -> Option<&'static str> {
    if std::process::id() == 1 {
        return Some("the agent is the first process of a container");
    }
    systemd::ignores_notifications().then_some("the agent's systemd unit lacks NotifyAccess=main")
}

fn describe_failure(error: &anyhow::Error) -> String {
    format!("the new agent failed, so the old version goes on serving: {error:#}")
}
