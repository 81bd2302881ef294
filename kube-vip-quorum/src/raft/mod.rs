//! Type configuration and state machine for openraft.

mod machine;

use std::net::SocketAddr;

use openraft::alias::{EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, VoteOf};
use serde::{Deserialize, Serialize};

use crate::cluster::{Command, LeaderTerm, NodeId, Refused};

pub use machine::{Applied, Machine};

/// Node metadata in the Raft membership, used until the host's full record is applied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Host ID from the configuration.
    pub name: String,
    pub addresses: Vec<SocketAddr>,
}

openraft::declare_raft_types!(
    /// Type configuration for openraft.
    pub Types:
        D = Command,
        R = Result<(), Refused>,
        NodeId = NodeId,
        Node = Member,
);

pub type Raft = openraft::Raft<Types, Machine>;
pub type Vote = VoteOf<Types>;
pub type LogId = LogIdOf<Types>;
pub type Entry = EntryOf<Types>;
pub type Snapshot = SnapshotOf<Types, Vec<u8>>;
pub type SnapshotMeta = SnapshotMetaOf<Types>;

/// The term and leader of a committed vote; `None` during an election.
pub fn elected(vote: &Vote) -> Option<LeaderTerm> {
    let leader = vote.leader_id();
    vote.is_committed().then_some(LeaderTerm { term: leader.term, leader: leader.node_id })
}
