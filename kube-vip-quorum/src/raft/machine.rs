//! The Raft state machine: applies entries, notifies watchers and manages snapshots.

use std::io;
use std::sync::Arc;

use anyhow::ensure;
use futures_util::{Stream, TryStreamExt as _};
use openraft::alias::StoredMembershipOf;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, RaftSnapshotBuilder, StoredMembership};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::{LogId, Snapshot, SnapshotMeta, Types};
use crate::cluster::{Cluster, LeaderTerm};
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
    membership: StoredMembershipOf<Types>,
    cluster: Cluster,
}

/// The state machine. Clones share one state.
#[derive(Clone, Debug)]
pub struct Machine {
    state: Arc<Mutex<State>>,
    snapshots: Snapshots,
    applied: watch::Sender<Applied>,
}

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
}

impl State {
    fn meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.last, last_membership: self.membership.clone() }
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

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembershipOf<Types>)> {
        let state = self.state.lock();
        Ok((state.last, state.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        let entries: Vec<_> = entries.try_collect().await?;
        let mut responses = Vec::new();
        for (entry, responder) in entries {
            let mut state = self.state.lock();
            state.last = Some(entry.log_id);
            let result = match entry.payload {
                EntryPayload::Blank => Ok(()),
                EntryPayload::Normal(command) => state.cluster.apply(&command),
                EntryPayload::Membership(membership) => {
                    state.membership = StoredMembership::new(Some(entry.log_id), membership);
                    Ok(())
                }
            };
            responses.extend(responder.map(|responder| (responder, result)));
        }

        // A writer that has its response must find its command applied.
        self.publish_applied();
        for (responder, result) in responses {
            responder.send(result);
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, bytes: Vec<u8>) -> io::Result<()> {
        let mut state = decode(&bytes).map_err(io::Error::other)?;
        state.last = meta.last_log_id;
        state.membership = meta.last_membership.clone();

        self.snapshots.save(serde_json::to_vec(&state)?).await.map_err(io::Error::other)?;
        *self.state.lock() = state;
        self.publish_applied();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let Some(bytes) = self.snapshots.last() else { return Ok(None) };
        let state = decode(&bytes).map_err(io::Error::other)?;
        Ok(Some(Snapshot { meta: state.meta(), snapshot: bytes }))
    }
}

impl RaftSnapshotBuilder<Types> for Machine {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let state = self.state.lock().clone();
        let bytes = serde_json::to_vec(&state)?;
        self.snapshots.save(bytes.clone()).await.map_err(io::Error::other)?;
        Ok(Snapshot { meta: state.meta(), snapshot: bytes })
    }
}
