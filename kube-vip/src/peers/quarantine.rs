//! One host's refused records. A record may arrive before the news of the owner or the backend that
//! justifies it, so it waits for a while. No I/O.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

use super::authority::Role;
use super::message::{Came, Stray, Translated};

/// Longer than a failover by Lease, after which the sender cannot repeat anything.
const EXPIRY: Duration = Duration::from_secs(30);

/// Bounds of the memory that one host can occupy.
const MOST_RECORDS: usize = 1 << 14;
const MOST_ROLES: usize = 1 << 12;

/// The part of a message that is accepted or refused as a whole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Record {
    Translated(Translated),
    Stray(Stray),
    Session(Came),
    Unready(BTreeSet<String>),
}

impl Record {
    /// The role that its sender needs; nothing where no frontend has its protocol.
    pub(super) fn role(&self) -> Option<Role> {
        Some(match self {
            Self::Translated(it) => Role::Translator(it.flow.port()?, it.server),
            Self::Stray(it) => Role::FrontendHost(it.flow.port()?),
            Self::Session(it) => Role::BackendHost(it.flow.port()?, it.server),
            Self::Unready(_) => Role::Owner,
        })
    }

    fn aged(mut self, by: Duration) -> Self {
        if let Self::Translated(Translated { idle: age, .. })
        | Self::Stray(Stray { age, .. })
        | Self::Session(Came { age, .. }) = &mut self
        {
            *age = age.saturating_add(by.as_secs() as u32);
        }
        self
    }
}

/// One host's refused records.
#[derive(Default)]
pub(super) struct Quarantine {
    queues: HashMap<Role, Queue>,
    records: usize,
    /// Records were dropped without a note of their role.
    overflowed: bool,
    /// The host has yet to be asked for all its records.
    needs_resync: bool,
    resyncs: u64,
}

#[derive(Default)]
struct Queue {
    records: VecDeque<(Instant, Record)>,
    has_dropped: bool,
}

impl Quarantine {
    /// Keeps a record until its sender has the role.
    pub(super) fn hold(&mut self, role: Role, record: Record) {
        if self.queues.len() >= MOST_ROLES && !self.queues.contains_key(&role) {
            self.overflowed = true;
            return;
        }
        let queue = self.queues.entry(role).or_default();
        // Such a list is large, and replaces the one before.
        if matches!(record, Record::Unready(_)) {
            self.records -= std::mem::take(&mut queue.records).len();
        }
        if self.records < MOST_RECORDS {
            queue.records.push_back((Instant::now(), record));
            self.records += 1;
        } else {
            queue.has_dropped = true;
        }
    }

    /// Drops the records that have waited too long.
    pub(super) fn expire(&mut self) {
        let now = Instant::now();
        for queue in self.queues.values_mut() {
            let expired = queue.records.partition_point(|(arrived, _)| now - *arrived >= EXPIRY);
            if expired > 0 {
                queue.records = queue.records.split_off(expired);
                queue.has_dropped = true;
                self.records -= expired;
            }
        }
    }

    /// The records that have waited for a role, in the order of their arrival.
    pub(super) fn release(&mut self, role: Role) -> Vec<Record> {
        let Some(Queue { records, has_dropped }) = self.queues.remove(&role) else {
            return Vec::new();
        };
        self.records -= records.len();
        self.needs_resync |= has_dropped;
        records.into_iter().map(|(arrived, record)| record.aged(arrived.elapsed())).collect()
    }

    /// The records of all roles that the host has after a change.
    pub(super) fn review(&mut self, is_granted: impl Fn(Role) -> bool) -> Vec<Record> {
        self.expire();
        if std::mem::take(&mut self.overflowed) {
            self.queues.retain(|_, queue| !queue.records.is_empty());
            self.needs_resync = true;
        }
        let granted: Vec<_> = self.queues.keys().copied().filter(|it| is_granted(*it)).collect();
        granted.into_iter().flat_map(|role| self.release(role)).collect()
    }

    /// Has the host asked for all its records.
    pub(super) fn request_resync(&mut self) {
        self.needs_resync = true;
    }

    /// Whether the next answer asks the host for all its records; true once for each request.
    pub(super) fn begin_resync(&mut self) -> bool {
        self.resyncs += u64::from(self.needs_resync);
        std::mem::take(&mut self.needs_resync)
    }

    /// How often the host was asked for all its records.
    pub(super) fn resyncs(&self) -> u64 {
        self.resyncs
    }
}
