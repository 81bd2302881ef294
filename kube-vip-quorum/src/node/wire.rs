//! RPC messages between quorum members. The serialized names are part of the JSON wire format.

use openraft::raft::{AppendEntriesRequest, VoteRequest, VoteResponse};
use serde::{Deserialize, Serialize};

use super::admin::{AdminCommand, AdminError};
use crate::cluster::{Host, LeaderTerm, NodeId};
use crate::grant::{GrantRequest, GrantResponse};
use crate::raft::{LogId, SnapshotMeta, Types, Vote};
use crate::readiness::HealthReport;
use crate::transport::ClusterId;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Request {
    Append(AppendEntriesRequest<Types>),
    /// Raft vote request.
    Vote {
        request: VoteRequest<Types>,
        /// The leader that transferred leadership to the candidate.
        #[serde(rename = "claim")]
        transferred_by: Option<LeaderTerm>,
    },
    Snapshot(SnapshotChunk),
    /// Pre-vote request, with the candidate's last log ID.
    #[serde(rename = "canvass")]
    PreVote {
        last: Option<LogId>,
    },
    /// Leader heartbeat of the grant protocol.
    Heartbeat {
        #[serde(rename = "tenure")]
        leader: LeaderTerm,
    },
    /// Grant request with a backend health report.
    #[serde(rename = "ask")]
    Renew(RenewRequest),
    /// Prompts the recipient to send a grant request now.
    #[serde(rename = "nudge")]
    RenewNow,
    /// Transfers leadership to the recipient. The sender has stopped issuing grants.
    #[serde(rename = "successor")]
    TransferLeadership {
        #[serde(rename = "tenure")]
        leader: LeaderTerm,
    },
    /// Request to join the cluster.
    Join {
        node: NodeId,
        host: Host,
    },
    /// Admin command for the leader.
    #[serde(rename = "order")]
    Admin(AdminCommand),
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Response {
    Append(RaftResult<AppendResponse>),
    Vote(RaftResult<VoteResponse<Types>>),
    Snapshot(RaftResult<SnapshotResponse>),
    /// Whether the pre-vote is granted.
    #[serde(rename = "canvassed")]
    PreVote(bool),
    /// Whether the heartbeat is acknowledged.
    Acknowledged(bool),
    #[serde(rename = "answer")]
    Renew(RenewResponse),
    Joined(JoinResponse),
    #[serde(rename = "ordered")]
    Admin(Result<(), AdminError>),
    /// Empty response.
    Done,
}

/// An error says only that Raft has stopped on the peer.
type RaftResult<T> = Result<T, serde_json::Value>;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum AppendResponse {
    Success,
    Conflict,
    HigherVote(Vote),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SnapshotChunk {
    pub(super) vote: Vote,
    pub(super) meta: SnapshotMeta,
    pub(super) offset: usize,
    pub(super) data: Vec<u8>,
    pub(super) done: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SnapshotResponse {
    pub(super) vote: Vote,
}

/// A periodic grant request, with a piggybacked health report.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RenewRequest {
    #[serde(flatten)]
    pub(super) grants: GrantRequest,
    #[serde(rename = "news", default, skip_serializing_if = "HealthReport::is_empty")]
    pub(super) health: HealthReport,
}

/// The leader's response to a grant request and its health report.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RenewResponse {
    #[serde(flatten)]
    pub(super) grants: GrantResponse,
    /// Acknowledged sequence number of the health report.
    #[serde(rename = "heard", default)]
    pub(super) health_acknowledged: u64,
    /// The leader's applied log index; `None` if it has no majority.
    #[serde(rename = "agreed", default)]
    pub(super) leader_index: Option<u64>,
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
    #[serde(rename = "elsewhere")]
    NotLeader { cluster: Option<ClusterId> },
}
