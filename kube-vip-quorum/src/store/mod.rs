//! Persistent Raft state: node ID, vote, log and last snapshot.
//!
//! ```text
//! lock       held by the one process that uses the directory
//! identity   node ID, host name and cluster ID; one record, replaced atomically
//! log        votes and entries in the order they were made; records, appended and synced
//! snapshot   the state up to some entry; one record, replaced atomically
//! ```
//!
//! A vote or entry counts only once it is synced. A host that has lost data must not continue under the same node ID,
//! so a missing or corrupt file is fatal. If the whole directory is gone, the host gets a new ID, which has never
//! voted.

mod files;
#[cfg(feature = "testing")]
pub(crate) mod fuzzing;
mod log;
mod record;
#[cfg(test)]
mod tests;
mod writer;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use self::files::Files;
use self::log::State;
use self::writer::Writer;
use crate::cluster::{LeaderTerm, NodeId};
use crate::raft::{Machine, elected};
use crate::transport::ClusterId;

pub use self::files::StoreError;
pub use self::log::LogStore;
pub use self::record::Corruption;

const FORMAT: u32 = 1;
const IDENTITY: &str = "identity";
const LOG: &str = "log";
const SNAPSHOT: &str = "snapshot";

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Identity {
    format: u32,
    node: NodeId,
    name: String,
    cluster: Option<ClusterId>,
    /// Lease duration under which this host has acknowledged heartbeats, in nanoseconds.
    #[serde(default)]
    lease: u64,
}

/// An open state directory. Clones share it, and dropping the last one unlocks it.
#[derive(Clone, Debug)]
pub struct Store {
    files: Arc<Files>,
    identity: Arc<Mutex<Identity>>,
    log: LogStore,
    machine: Machine,
    snapshots: Snapshots,
}

/// Storage for the latest snapshot.
#[derive(Clone, Debug)]
pub struct Snapshots {
    files: Arc<Files>,
    current: Arc<Mutex<Current>>,
}

#[derive(Debug, Default)]
struct Current {
    bytes: Option<Vec<u8>>,
    closed: bool,
}

impl Store {
    /// Opens the state directory of the host `name`, creating it if needed.
    ///
    /// # Errors
    ///
    /// The directory is inaccessible, locked, corrupt, or belongs to another host.
    pub fn open(directory: &Path, name: &str) -> Result<Self, StoreError> {
        let files = Arc::new(Files::lock(directory)?);
        let identity = match files.read_single_record(IDENTITY)? {
            Some(bytes) => load_identity(&files, &bytes, name)?,
            None => create_identity(&files, name)?,
        };
        let log = open_log(&files, identity.node)?;

        let current = Current { bytes: files.read_single_record(SNAPSHOT)?, closed: false };
        let current = Arc::new(Mutex::new(current));
        let snapshots = Snapshots { files: Arc::clone(&files), current };
        let machine = Machine::new(snapshots.clone())
            .map_err(|why| StoreError::Unreadable { path: files.path(SNAPSHOT), why })?;

        Ok(Self { files, identity: Arc::new(Mutex::new(identity)), log, machine, snapshots })
    }

    pub fn node(&self) -> NodeId {
        self.identity.lock().node
    }

    /// Path of the state directory.
    pub fn path(&self) -> PathBuf {
        self.files.path("")
    }

    /// The cluster that this host belongs to, if it belongs to one yet.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.identity.lock().cluster
    }

    /// Persists the cluster ID.
    pub fn set_cluster(&self, cluster: ClusterId) -> Result<(), StoreError> {
        self.change_identity(|identity| identity.cluster = Some(cluster))
    }

    /// The lease duration with which this host has been running, as stored in its identity file; zero if none is
    /// stored.
    pub fn lease(&self) -> Duration {
        Duration::from_nanos(self.identity.lock().lease)
    }

    /// Persists the lease duration, from which a restarted host derives how long to withhold its vote.
    ///
    /// The caller must store a longer one before it acknowledges a leader's heartbeat, and a shorter one only after the
    /// earlier VIP grants have expired.
    pub fn set_lease(&self, lease: Duration) -> Result<(), StoreError> {
        let lease = u64::try_from(lease.as_nanos()).unwrap_or(u64::MAX);
        self.change_identity(|identity| identity.lease = lease)
    }

    /// Applies `change` to this host's identity, and writes it to disk. If that fails, the copy in memory stays
    /// unchanged.
    fn change_identity(&self, change: impl FnOnce(&mut Identity)) -> Result<(), StoreError> {
        let mut identity = self.identity.lock();
        let mut next = identity.clone();
        change(&mut next);
        write_identity(&self.files, &next)?;
        *identity = next;
        Ok(())
    }

    /// Returns the leader that this host follows, with its term: the elected leader in the persisted vote. That may be
    /// this host itself.
    pub fn follows(&self) -> Option<LeaderTerm> {
        self.log.vote().and_then(|vote| elected(&vote))
    }

    pub fn log(&self) -> LogStore {
        self.log.clone()
    }

    pub fn machine(&self) -> Machine {
        self.machine.clone()
    }

    /// Waits for pending writes, then closes the store for all clones and unlocks the directory.
    pub fn close(&self) {
        self.log.close();
        self.snapshots.current.lock().closed = true;
        self.files.unlock();
    }

    /// Closes the store and removes the directory atomically. The next start generates a new node ID.
    pub fn forget(&self) -> Result<(), StoreError> {
        self.close();
        self.files.discard()
    }
}

impl Snapshots {
    /// Returns the serialized form of the latest snapshot, if there is one.
    pub(crate) fn last(&self) -> Option<Vec<u8>> {
        self.current.lock().bytes.clone()
    }

    /// Persists a snapshot, then makes it the current one.
    pub(crate) async fn save(&self, bytes: Vec<u8>) -> Result<(), StoreError> {
        let snapshots = self.clone();
        let saving = tokio::task::spawn_blocking(move || snapshots.save_blocking(bytes));
        let saved = saving.await.unwrap_or_else(|error| Err(error.into()));
        saved.map_err(|error| {
            let path = self.files.path(SNAPSHOT);
            files::io_error("write", &path)(std::io::Error::other(error.to_string()))
        })
    }

    /// Writes a snapshot to disk, and then makes it the current one. Fails if the store has been closed.
    fn save_blocking(&self, bytes: Vec<u8>) -> anyhow::Result<()> {
        let mut current = self.current.lock();
        ensure!(!current.closed, "the state directory has been closed");

        self.files.replace(SNAPSHOT, &record::encode(0, &bytes))?;
        current.bytes = Some(bytes);
        Ok(())
    }
}

/// Replays the Raft log file of `node` into memory, and starts the thread that appends to it.
fn open_log(files: &Arc<Files>, node: NodeId) -> Result<LogStore, StoreError> {
    let bytes = files.read(LOG)?.ok_or_else(|| StoreError::Missing(files.path(LOG)))?;
    let (records, valid_length) = record::decode(&bytes)
        .map_err(|damage| StoreError::Damaged { path: files.path(LOG), damage })?;
    let state = State::replay(&records, node).map_err(|error| StoreError::Unreadable {
        path: files.path(LOG),
        why: error.to_string(),
    })?;

    let writer = Writer::open(files, valid_length as u64, records.len() as u32)?;
    Ok(LogStore::new(node, state, writer))
}

/// Parses the identity file, and checks that its format is supported and that it belongs to the host `name`.
fn load_identity(files: &Files, bytes: &[u8], name: &str) -> Result<Identity, StoreError> {
    let path = files.path(IDENTITY);
    let identity: Identity = serde_json::from_slice(bytes)
        .map_err(|error| StoreError::Unreadable { path: path.clone(), why: error.to_string() })?;
    if identity.format > FORMAT {
        let why = format!("unsupported format {}, expected at most {FORMAT}", identity.format);
        return Err(StoreError::Unreadable { path, why });
    }
    if identity.name != name {
        return Err(StoreError::OtherHost { path, theirs: identity.name, ours: name.to_owned() });
    }
    Ok(identity)
}

/// Initializes a state directory that has no identity file: draws a node ID, and writes an empty log and the identity.
/// Fails if the directory has been used before, because it has then lost its identity.
fn create_identity(files: &Files, name: &str) -> Result<Identity, StoreError> {
    if has_been_used(files)? {
        return Err(StoreError::Missing(files.path(IDENTITY)));
    }

    let node =
        random_node_id().map_err(files::io_error("generate a node ID", &files.path(IDENTITY)))?;
    let identity =
        Identity { format: FORMAT, node, name: name.to_owned(), cluster: None, lease: 0 };

    files.replace(LOG, &log::empty_file(node))?;
    write_identity(files, &identity)?;
    Ok(identity)
}

/// Whether a state directory has a snapshot, or a log that is corrupt or has more than its header record.
fn has_been_used(files: &Files) -> Result<bool, StoreError> {
    if files.read(SNAPSHOT)?.is_some() {
        return Ok(true);
    }

    // The log is created before the identity file, so an interrupted first start may have left its header.
    let Some(log) = files.read(LOG)? else { return Ok(false) };
    let has_only_header = record::decode(&log).is_ok_and(|(records, _)| records.len() <= 1);
    Ok(!has_only_header)
}

fn random_node_id() -> std::io::Result<NodeId> {
    let mut bytes = [0; 8];
    getrandom::fill(&mut bytes).map_err(|error| std::io::Error::other(error.to_string()))?;
    // Node ID 0 is reserved.
    Ok(u64::from_le_bytes(bytes).max(1))
}

fn write_identity(files: &Files, identity: &Identity) -> Result<(), StoreError> {
    let bytes = serde_json::to_vec(identity).expect("the identity serializes to JSON");
    files.replace(IDENTITY, &record::encode(0, &bytes)).map(drop)
}
