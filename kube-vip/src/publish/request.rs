//! What an agent can be asked on its socket, and what it answers.

use std::pin::Pin;
use std::time::Duration;

use kube_vip_quorum::node::{Order, OrderError};
use serde::{Deserialize, Serialize};

use super::status::Status;
use super::stream::LongStatus;

/// What an agent is asked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Request {
    /// How it is.
    Status,
    /// How one Service is: `NAMESPACE/NAME`, or `NAME` in any namespace.
    Service(String),
    /// Whether it hangs.
    Silence,
    /// To have the leader of the hosts do something.
    Order(Order),
}

/// What it answers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Answer {
    /// How it is.
    Status(Box<Status>),
    /// How long ago its main loop came round.
    Silence(Duration),
    /// What became of the order.
    Ordered(Result<(), OrderError>),
    /// It does not do that.
    Refused(String),
}

/// An answer now, or one that takes its time.
pub enum Reply {
    /// The answer.
    Now(Answer),
    /// What comes to the answer.
    Later(Pin<Box<dyn Future<Output = Answer> + Send>>),
    /// [`Answer::Status`], part by part.
    Long(Box<LongStatus>),
}
