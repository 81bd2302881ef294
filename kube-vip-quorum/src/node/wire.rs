//! What hosts ask each other.

use openraft::error::{InstallSnapshotError, RaftError};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use serde::{Deserialize, Serialize};

use super::admin::{Order, OrderError};
use crate::cluster::{Host, NodeId, TenureId};
use crate::grant::{Answer, Ask};
use crate::raft::{LogId, Types};
use crate::readiness::News;
use crate::transport::ClusterId;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Request {
    /// Of openraft.
    Append(AppendEntriesRequest<Types>),
    /// Of openraft; with the leader that has named the candidate its successor.
    Vote { request: VoteRequest<NodeId>, claim: Option<TenureId> },
    /// Of openraft.
    Snapshot(InstallSnapshotRequest<Types>),
    /// Would you vote for one with such a log?
    Canvass { last: Option<LogId> },
    /// I lead.
    Heartbeat { tenure: TenureId },
    /// May I go on? And this is what I see of backends.
    Ask(Question),
    /// Ask me.
    Nudge,
    /// Follow me; I grant nothing more.
    Successor { tenure: TenureId },
    /// I want to take part.
    Join { node: NodeId, host: Host },
    /// Something that a leader does for a user or a host.
    Order(Order),
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Response {
    Append(Result<AppendEntriesResponse<NodeId>, RaftError<NodeId>>),
    Vote(Result<VoteResponse<NodeId>, RaftError<NodeId>>),
    Snapshot(Result<InstallSnapshotResponse<NodeId>, RaftError<NodeId, InstallSnapshotError>>),
    /// Whether it would vote.
    Canvassed(bool),
    /// Whether it follows.
    Acknowledged(bool),
    Answer(Reply),
    Joined(Joined),
    Ordered(Result<(), OrderError>),
    /// Nothing to say.
    Done,
}

/// What a host asks the leader all the time, with what travels along.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Question {
    #[serde(flatten)]
    pub(super) ask: Ask,
    #[serde(default, skip_serializing_if = "News::is_empty")]
    pub(super) news: News,
}

/// What the leader answers.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Reply {
    #[serde(flatten)]
    pub(super) answer: Answer,
    /// Up to which number it has heard the news.
    #[serde(default)]
    pub(super) heard: u64,
    /// How far it has applied the log; nothing where no majority follows it now.
    #[serde(default)]
    pub(super) agreed: Option<u64>,
    /// What the hosts' tables are seeded from, where they share a secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) seed: Option<u64>,
}

/// What a host hears that wants to take part.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Joined {
    /// The leader takes it in.
    Welcome { cluster: ClusterId },
    /// The leader does not, and why.
    Refused(String),
    /// This host does not lead, or does not know a cluster.
    Elsewhere { cluster: Option<ClusterId> },
}
