//! RPC messages between quorum members. Variant and field names are part of the JSON wire format.

use openraft::error::{InstallSnapshotError, RaftError};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use serde::{Deserialize, Serialize};

use super::admin::{AdminCommand, AdminError};
use crate::cluster::{Host, LeaderTerm, NodeId};
use crate::grant::{GrantRequest, GrantResponse};
use crate::raft::{LogId, Types};
use crate::readiness::HealthReport;
use crate::transport::ClusterId;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Request {
    Append(AppendEntriesRequest<Types>),
    /// Raft vote request. `claim` is the leader that transferred leadership to the candidate.
    Vote {
        request: VoteRequest<NodeId>,
        claim: Option<LeaderTerm>,
    },
    Snapshot(InstallSnapshotRequest<Types>),
    /// Pre-vote request, with the candidate's last log ID.
    Canvass {
        last: Option<LogId>,
    },
    /// Leader heartbeat of the grant protocol.
    Heartbeat {
        tenure: LeaderTerm,
    },
    /// Grant request with a backend health report.
    Ask(RenewRequest),
    /// Prompts the recipient to send a grant request now.
    Nudge,
    /// Transfers leadership to the recipient. The sender has stopped issuing grants.
    Successor {
        tenure: LeaderTerm,
    },
    /// Request to join the cluster.
    Join {
        node: NodeId,
        host: Host,
    },
    /// Admin command for the leader.
    Order(AdminCommand),
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Response {
    Append(Result<AppendEntriesResponse<NodeId>, RaftError<NodeId>>),
    Vote(Result<VoteResponse<NodeId>, RaftError<NodeId>>),
    Snapshot(Result<InstallSnapshotResponse<NodeId>, RaftError<NodeId, InstallSnapshotError>>),
    /// Whether the pre-vote is granted.
    Canvassed(bool),
    /// Whether the heartbeat is acknowledged.
    Acknowledged(bool),
    Answer(RenewResponse),
    Joined(JoinResponse),
    Ordered(Result<(), AdminError>),
    /// Empty response.
    Done,
}

/// A periodic grant request, with a piggybacked health report.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RenewRequest {
    #[serde(flatten)]
    pub(super) ask: GrantRequest,
    #[serde(default, skip_serializing_if = "HealthReport::is_empty")]
    pub(super) news: HealthReport,
}

/// The leader's response to a grant request and its health report.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RenewResponse {
    #[serde(flatten)]
    pub(super) answer: GrantResponse,
    /// Acknowledged sequence number of the health report.
    #[serde(default)]
    pub(super) heard: u64,
    /// The leader's applied log index; `None` if it has no majority.
    #[serde(default)]
    pub(super) agreed: Option<u64>,
    /// Hash seed of the Maglev tables, if the hosts share a secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) seed: Option<u64>,
}

/// Response to a join request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum JoinResponse {
    /// The leader accepted the request.
    Welcome { cluster: ClusterId },
    /// The leader rejected the request, with this reason.
    Refused(String),
    /// The responder is not the leader, or belongs to no cluster.
    Elsewhere { cluster: Option<ClusterId> },
}
