//! openraft log storage: votes and entries, kept in memory and persisted to the log file.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use openraft::RaftLogReader;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::FORMAT;
use super::record;
use super::writer::{Callback, Writer};
use crate::cluster::NodeId;
use crate::raft::{Entry, LogId, Types, Vote};

/// A payload of the log file.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Record {
    /// File header; always the first record.
    Begin {
        format: u32,
        node: NodeId,
    },
    /// Replaces the persisted vote.
    Vote(Vote),
    Entry(Entry),
    /// Deletes the entries from this index on.
    Truncate {
        since: u64,
    },
    /// Entries up to this one are in the snapshot.
    Purge(LogId),
}

/// Contents of a new, empty log file.
pub(super) fn empty_file(node: NodeId) -> Vec<u8> {
    let header = to_json(&Record::Begin { format: FORMAT, node });
    record::encode(/* number */ 0, &header)
}

fn to_json(record: &Record) -> Vec<u8> {
    serde_json::to_vec(record).expect("log records serialize to JSON")
}

fn from_json(bytes: &[u8]) -> serde_json::Result<Record> {
    serde_json::from_slice(bytes)
}

/// Checks that the log's first record is a header of a supported format, and that it names `node` as the log's owner.
fn check_header(record: &Record, node: NodeId) -> anyhow::Result<()> {
    let &Record::Begin { format, node: owner } = record else {
        bail!("missing header record");
    };

    ensure!(format <= FORMAT, "unsupported format {format}, expected at most {FORMAT}");
    ensure!(
        owner == node,
        "the log belongs to node {owner:x}, but the identity file to node {node:x}"
    );
    Ok(())
}

/// In-memory log, rebuilt by replaying the file's records.
#[derive(Debug, Default)]
pub(super) struct State {
    vote: Option<Vote>,
    purged: Option<LogId>,
    entries: BTreeMap<u64, Entry>,
}

impl State {
    /// Rebuilds the state from the records of the log file, which must belong to `node`.
    pub(super) fn replay(records: &[&[u8]], node: NodeId) -> anyhow::Result<Self> {
        let (header, records) = records.split_first().context("the file is empty")?;
        check_header(&from_json(header)?, node)?;

        let mut state = Self::default();
        for record in records {
            match from_json(record)? {
                Record::Begin { .. } => bail!("duplicate header record"),
                Record::Vote(vote) => state.vote = Some(vote),
                Record::Entry(entry) => {
                    state.entries.insert(entry.log_id.index, entry);
                }
                Record::Truncate { since } => state.truncate(since),
                Record::Purge(upto) => state.purge(upto),
            }
        }

        // A restarted leader no longer knows which VIPs it has granted. Mark its vote as uncommitted to force a new
        // election.
        if let Some(vote) = &mut state.vote
            && vote.leader_id().node_id == node
        {
            vote.committed = false;
        }
        Ok(state)
    }

    /// Serializes the state as the records of a compacted log file.
    pub(super) fn payloads(&self, node: NodeId) -> Vec<Vec<u8>> {
        let mut payloads = vec![to_json(&Record::Begin { format: FORMAT, node })];
        if let Some(vote) = self.vote {
            payloads.push(to_json(&Record::Vote(vote)));
        }
        if let Some(upto) = self.purged {
            payloads.push(to_json(&Record::Purge(upto)));
        }
        for entry in self.entries.values() {
            payloads.push(to_json(&Record::Entry(entry.clone())));
        }
        payloads
    }

    #[cfg(feature = "testing")]
    pub(super) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.entries.values()
    }

    fn truncate(&mut self, since: u64) {
        self.entries.split_off(&since);
    }

    /// Removes the entries up to and including `upto`, and remembers that position.
    fn purge(&mut self, upto: LogId) {
        self.entries = self.entries.split_off(&upto.index);
        self.entries.remove(&upto.index);
        self.purged = self.purged.max(Some(upto));
    }
}

/// The log of a state directory. Clones share it.
#[derive(Clone, Debug)]
pub struct LogStore {
    node: NodeId,
    state: Arc<Mutex<State>>,
    writer: Writer,
}

impl LogStore {
    pub(super) fn new(node: NodeId, state: State, writer: Writer) -> Self {
        Self { node, state: Arc::new(Mutex::new(state)), writer }
    }

    /// The vote on disk.
    pub fn vote(&self) -> Option<Vote> {
        self.state.lock().vote
    }

    pub(super) fn close(&self) {
        self.writer.close();
    }

    /// The error that stopped the log writer, if any.
    pub fn failure(&self) -> Option<String> {
        self.writer.failure()
    }

    async fn append_record(&self, record: &Record) -> io::Result<()> {
        let (callback, written) = completion();
        self.writer.append(vec![to_json(record)], callback);
        written.await
    }
}

/// A callback for the writer, and a future of the result that it receives.
fn completion() -> (Callback, impl Future<Output = io::Result<()>>) {
    let (sender, receiver) = oneshot::channel();
    let callback: Callback = Box::new(|result| drop(sender.send(result)));
    let written = async {
        receiver.await.unwrap_or_else(|_| Err(io::Error::other("the Raft log writer has stopped")))
    };
    (callback, written)
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        Ok(self.state.lock().entries.range(range).map(|(_, entry)| entry.clone()).collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.vote())
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let state = self.state.lock();
        let last = state.entries.values().next_back().map(|entry| entry.log_id);
        Ok(LogState { last_purged_log_id: state.purged, last_log_id: last.or(state.purged) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.append_record(&Record::Vote(*vote)).await?;
        self.state.lock().vote = Some(*vote);
        Ok(())
    }

    /// Adds entries to the log in memory, and queues them for the writer thread. `callback` learns when they are on
    /// disk.
    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let mut payloads = Vec::new();
        {
            let mut state = self.state.lock();
            for entry in entries {
                payloads.push(to_json(&Record::Entry(entry.clone())));
                state.entries.insert(entry.log_id.index, entry);
            }
        }

        self.writer.append(payloads, Box::new(|result| callback.io_completed(result)));
        Ok(())
    }

    async fn truncate_after(&mut self, last_kept: Option<LogId>) -> io::Result<()> {
        let since = last_kept.map_or(0, |last| last.index + 1);
        self.append_record(&Record::Truncate { since }).await?;
        self.state.lock().truncate(since);
        Ok(())
    }

    /// Removes the entries up to and including `upto`, which a snapshot covers, and rewrites the log file without them.
    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        let payloads = {
            let mut state = self.state.lock();
            state.purge(upto);
            // Serialize what remains as the records of a new file, whose header names this node.
            state.payloads(self.node)
        };

        let (callback, written) = completion();
        self.writer.replace(payloads, callback);
        written.await
    }
}
