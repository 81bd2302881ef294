//! Temporarily holds a peer's unauthorized records, which may arrive before the owner or backend change that
//! authorizes them. No I/O.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

use super::authority::Role;
use super::message::{AffinityRecord, FlowLocation, NatRecord};

/// How long records are held. Exceeds a Lease failover, because a failed sender cannot resend them.
const EXPIRY: Duration = Duration::from_secs(30);

/// Limits the memory that one peer can occupy.
const MAX_RECORDS: usize = 1 << 14;
const MAX_QUEUES: usize = 1 << 12;

/// The part of a message that is accepted or refused as a whole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Record {
    Translated(NatRecord),
    FlowLocation(FlowLocation),
    Session(AffinityRecord),
    ExcludedBackends(BTreeSet<String>),
}

impl Record {
    /// The role that a peer needs to send this record.
    ///
    /// Returns `None` if the record's flow has no frontend port, because kube-vip does not balance its protocol.
    pub(super) fn role(&self) -> Option<Role> {
        Some(match self {
            Self::Translated(nat) => Role::PerformsNat(nat.flow.port()?, nat.server),
            Self::FlowLocation(location) => Role::ServesFrontend(location.flow.port()?),
            Self::Session(affinity) => Role::RunsBackend(affinity.flow.port()?, affinity.server),
            Self::ExcludedBackends(_) => Role::OwnsVip,
        })
    }

    /// Adds `by`, the time for which the record was held back, to its age or idle time.
    fn aged(mut self, by: Duration) -> Self {
        if let Self::Translated(NatRecord { idle: age, .. })
        | Self::FlowLocation(FlowLocation { age, .. })
        | Self::Session(AffinityRecord { age, .. }) = &mut self
        {
            *age = age.saturating_add(by.as_secs() as u32);
        }
        self
    }
}

/// One peer's unauthorized records.
#[derive(Default)]
pub(super) struct Quarantine {
    queues: HashMap<Role, Queue>,
    /// The number of records in all queues.
    record_count: usize,
    /// Records were dropped because the limit on roles was reached.
    has_hit_queue_limit: bool,
    /// The next response must request a full resync.
    needs_resync: bool,
    resyncs: u64,
}

#[derive(Default)]
struct Queue {
    records: VecDeque<(Instant, Record)>,
    has_lost_records: bool,
}

impl Quarantine {
    /// Holds back a record that its sender is not yet authorized to send, until that peer gains `role`, such as owning
    /// a VIP or running a backend. Each peer has a quarantine of its own.
    ///
    /// If the quarantine is full, the record is dropped. The loss is noted, so that the peer can be asked to resend.
    pub(super) fn hold(&mut self, role: Role, record: Record) {
        if self.queues.len() >= MAX_QUEUES && !self.queues.contains_key(&role) {
            self.has_hit_queue_limit = true;
            return;
        }

        let queue = self.queues.entry(role).or_default();
        // A list of excluded backends is large and supersedes the previous one. Its queue holds nothing but such lists,
        // so all of it can go.
        if matches!(record, Record::ExcludedBackends(_)) {
            let superseded = std::mem::take(&mut queue.records);
            self.record_count -= superseded.len();
        }

        if self.record_count < MAX_RECORDS {
            queue.records.push_back((Instant::now(), record));
            self.record_count += 1;
        } else {
            queue.has_lost_records = true;
        }
    }

    /// Drops the held-back records that have waited too long for their sender to be authorized. The loss is noted, so
    /// that the peer can be asked to resend.
    pub(super) fn expire(&mut self) {
        let now = Instant::now();
        for queue in self.queues.values_mut() {
            // The records are in arrival order, so the expired ones are at the front.
            let expired_count =
                queue.records.partition_point(|(arrived, _)| now - *arrived >= EXPIRY);
            if expired_count > 0 {
                queue.records = queue.records.split_off(expired_count);
                queue.has_lost_records = true;
                self.record_count -= expired_count;
            }
        }
    }

    /// Removes and returns the peer's replicated records that were waiting for it to gain `role`, such as owning a VIP
    /// or running a backend.
    ///
    /// They are in arrival order, with their ages updated. If some were lost meanwhile, the peer will be asked to
    /// resend everything.
    pub(super) fn release(&mut self, role: Role) -> Vec<Record> {
        let Some(Queue { records, has_lost_records }) = self.queues.remove(&role) else {
            return Vec::new();
        };
        self.record_count -= records.len();
        self.needs_resync |= has_lost_records;
        records.into_iter().map(|(arrived, record)| record.aged(arrived.elapsed())).collect()
    }

    /// Removes and returns the held-back records that the peer is now authorized to send.
    ///
    /// There is one queue for each role that records need, such as owning a VIP or running a backend. `is_granted`
    /// tells whether the peer has a role.
    pub(super) fn release_authorized(&mut self, is_granted: impl Fn(Role) -> bool) -> Vec<Record> {
        self.expire();

        // Records were dropped, because the number of queues is limited to bound memory. Make room, and have the peer
        // resend everything.
        if self.has_hit_queue_limit {
            self.has_hit_queue_limit = false;
            self.queues.retain(|_, queue| !queue.records.is_empty());
            self.needs_resync = true;
        }

        let granted_roles: Vec<_> =
            self.queues.keys().copied().filter(|role| is_granted(*role)).collect();
        let mut released = Vec::new();
        for role in granted_roles {
            released.extend(self.release(role));
        }
        released
    }

    /// Schedules a full resync from the peer.
    pub(super) fn request_resync(&mut self) {
        self.needs_resync = true;
    }

    /// Consumes a pending resync request, and returns whether there was one.
    pub(super) fn take_resync_request(&mut self) -> bool {
        let is_needed = std::mem::take(&mut self.needs_resync);
        if is_needed {
            self.resyncs += 1;
        }
        is_needed
    }

    /// Number of resyncs requested so far.
    pub(super) fn resyncs(&self) -> u64 {
        self.resyncs
    }
}
