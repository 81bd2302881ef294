//! Request and response types of the control socket.

use std::pin::Pin;
use std::time::Duration;

use kube_vip_quorum::node::{AdminCommand, AdminError};
use serde::{Deserialize, Serialize};

use super::condition::Scope;
use super::host::HostCommand;
use super::model::Status;
use super::stream::LongStatus;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Request {
    Status,
    /// The status of one Service: `NAMESPACE/NAME`, or `NAME` in any namespace.
    Service(String),
    /// The age of the main loop's heartbeat, for liveness probes.
    Silence,
    /// An admin command for the quorum leader.
    Order(AdminCommand),
}

/// A request of any kind. Those beside a basic [`Request`] have response types of their own.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum AnyRequest {
    Brief(()),
    /// The steps that a connection to this Service or load balancer must pass.
    Steps(String),
    Conditions(Scope),
    Host(HostCommand),
    #[serde(skip)]
    Basic(Request),
}

/// The response to a [`Request`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Answer {
    Status(Box<Status>),
    /// Time since the main loop's last heartbeat.
    Silence(Duration),
    /// The result of an admin command.
    Ordered(Result<(), AdminError>),
    /// The request was rejected for this reason.
    Refused(String),
}

/// An immediate, deferred or streamed response.
pub(crate) enum Reply {
    Now(Answer),
    Later(Pin<Box<dyn Future<Output = Answer> + Send>>),
    /// [`Answer::Status`], streamed in chunks.
    Long(Box<LongStatus>),
}
