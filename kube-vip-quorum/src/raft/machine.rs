//! The Raft state machine: applies entries, notifies watchers and manages snapshots.

use std::fmt::Display;
use std::io::Cursor;
use std::sync::Arc;

use anyhow::ensure;
use openraft::storage::RaftStateMachine;
use openraft::{
    AnyError, EntryPayload, OptionalSend, RaftSnapshotBuilder, Snapshot, SnapshotMeta,
    StorageIOError, StoredMembership,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::{Entry, LogId, Member, Types};
use crate::cluster::{Cluster, LeaderTerm, NodeId, Refused};
use crate::store::Snapshots;

/// Version of the snapshots that are written. One with a higher version is refused.
const VERSION: u32 = 1;

/// The cluster state after the last applied log entry.
#[derive(Clone, Debug, Default)]
pub struct Applied {
    pub cluster: Arc<Cluster>,
    /// Index of the last entry.
    pub index: u64,
    /// Term and leader of the last entry.
    pub tenure: Option<LeaderTerm>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct State {
    version: u32,
    last: Option<LogId>,
    membership: StoredMembership<NodeId, Member>,
    cluster: Cluster,
}

/// The state machine. Clones share one state.
#[derive(Clone, Debug)]
pub struct Machine {
    state: Arc<Mutex<State>>,
    snapshots: Snapshots,
    applied: watch::Sender<Applied>,
}

type StorageError = openraft::StorageError<NodeId>;

impl Machine {
    /// Restores the state machine from the last snapshot.
    ///
    /// # Errors
    ///
    /// The snapshot is malformed or has a newer version.
    pub fn new(snapshots: Snapshots) -> Result<Self, String> {
        let state = match snapshots.last() {
            Some(bytes) => decode(&bytes).map_err(|error| error.to_string())?,
            None => State { version: VERSION, ..State::default() },
        };
        let (applied, _) = watch::channel(Applied::default());
        let machine = Self { state: Arc::new(Mutex::new(state)), snapshots, applied };
        machine.publish_applied();
        Ok(machine)
    }

    /// Watches the applied state.
    pub fn applied(&self) -> watch::Receiver<Applied> {
        self.applied.subscribe()
    }

    /// Publishes the applied state to its watchers, with the index and the leadership term of the last log entry.
    fn publish_applied(&self) {
        let state = self.state.lock();
        let applied = Applied {
            cluster: Arc::new(state.cluster.clone()),
            index: state.last.map_or(0, |last| last.index),
            tenure: state.last.map(|last| LeaderTerm {
                term: last.leader_id.term,
                leader: last.leader_id.node_id,
            }),
        };
        // Send under the lock, so that updates stay in order.
        self.applied.send_replace(applied);
    }

    fn meta(state: &State) -> SnapshotMeta<NodeId, Member> {
        SnapshotMeta {
            last_log_id: state.last,
            last_membership: state.membership.clone(),
            snapshot_id: state.last.map_or_else(String::new, |last| last.to_string()),
        }
    }
}

/// Parses a snapshot. The version is read first, so that a newer format is reported as such and not as a syntax error.
fn decode(bytes: &[u8]) -> anyhow::Result<State> {
    #[derive(Deserialize)]
    struct Versioned {
        version: u32,
    }

    let Versioned { version } = serde_json::from_slice(bytes)?;
    ensure!(version <= VERSION, "unsupported version {version}, expected at most {VERSION}");
    Ok(serde_json::from_slice(bytes)?)
}

fn storage_error(error: impl Display) -> StorageError {
    StorageIOError::write_state_machine(AnyError::error(error)).into()
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotBuilder = Self;

    async fn applied_state(
        &mut self,
    ) -> Result<(Option<LogId>, StoredMembership<NodeId, Member>), StorageError> {
        let state = self.state.lock();
        Ok((state.last, state.membership.clone()))
    }

    /// Applies committed log entries, publishes the new state, and returns for each entry whether it was accepted.
    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Result<(), Refused>>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut results = Vec::new();
        {
            let mut state = self.state.lock();
            for entry in entries {
                state.last = Some(entry.log_id);
                let result = match entry.payload {
                    EntryPayload::Blank => Ok(()),
                    EntryPayload::Normal(command) => state.cluster.apply(&command),
                    EntryPayload::Membership(membership) => {
                        state.membership = StoredMembership::new(Some(entry.log_id), membership);
                        Ok(())
                    }
                };
                results.push(result);
            }
        }

        self.publish_applied();
        Ok(results)
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Cursor<Vec<u8>>>, StorageError> {
        Ok(Box::default())
    }

    /// Replaces the state with a snapshot from the leader, after writing it to disk with the position from `meta`.
    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<NodeId, Member>,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> Result<(), StorageError> {
        let bytes = snapshot.into_inner();
        let mut state = decode(&bytes).map_err(storage_error)?;
        state.last = meta.last_log_id;
        state.membership = meta.last_membership.clone();

        let bytes = serde_json::to_vec(&state).map_err(storage_error)?;
        self.snapshots.save(bytes).await.map_err(storage_error)?;
        *self.state.lock() = state;
        self.publish_applied();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<Types>>, StorageError> {
        let Some(bytes) = self.snapshots.last() else { return Ok(None) };
        let state = decode(&bytes).map_err(storage_error)?;
        let meta = Self::meta(&state);
        Ok(Some(Snapshot { meta, snapshot: Box::new(Cursor::new(bytes)) }))
    }
}

impl RaftSnapshotBuilder<Types> for Machine {
    async fn build_snapshot(&mut self) -> Result<Snapshot<Types>, StorageError> {
        let state = self.state.lock().clone();
        let bytes = serde_json::to_vec(&state).map_err(storage_error)?;
        self.snapshots.save(bytes.clone()).await.map_err(storage_error)?;
        let meta = Self::meta(&state);
        Ok(Snapshot { meta, snapshot: Box::new(Cursor::new(bytes)) })
    }
}
