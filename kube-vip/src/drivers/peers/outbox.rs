//! Per-peer queue of records to replicate. No I/O.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kube_vip_base::Symbol;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::udp_sessions::UdpReports;
use crate::drivers::dataplane::{Flow, Key, Recorded, Session};

/// Maximum queued changes per peer. An overflow triggers a full sync instead.
const MAX_QUEUED_CHANGES: usize = 1 << 16;

/// The records waiting to be sent to one peer.
#[derive(Default)]
pub(super) struct Outbox {
    inner: Mutex<Inner>,
    pub(super) work: Notify,
    /// The peer has sent a greeting, as a new agent does.
    pub(super) greeted: Notify,
}

#[derive(Default)]
struct Inner {
    changes: HashSet<Key>,
    /// When the oldest queued change was noticed.
    oldest_change: Option<Instant>,
    /// When the oldest change of the in-flight message was noticed.
    oldest_in_flight: Option<Instant>,
    strays: Vec<Recorded>,
    udp_reports: UdpReports,
    /// The reports of silent hosts, by host.
    relayed: BTreeMap<Symbol, UdpReports>,
    /// The peer's strays to ask about, and this host's that have ended.
    audited: Vec<Flow>,
    ended: Vec<Flow>,
    sessions: Vec<Session>,
    /// The peer's version does not support session affinity records.
    knows_no_sessions: bool,
    unready: Option<BTreeSet<String>>,
    pending_sweep: Option<Sweep>,
    is_sweeping: bool,
    is_reachable: bool,
    /// The ID of the peer's agent, which changes when it restarts or wants everything again.
    incarnation: Option<u64>,
    lag: Duration,
    translations_sent: u64,
    strays_sent: u64,
}

/// Selects the NAT flows that a table scan replicates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Sweep {
    /// Flows used since this second of the data plane clock.
    Since(u32),
    All,
}

/// Replication progress towards one peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The peer is reachable.
    pub reached: bool,
    /// NAT flow records sent, including repeats.
    pub translations: u64,
    /// Stray flow records sent, including repeats.
    pub strays: u64,
    /// Number of queued changes.
    pub behind: u64,
    /// A scan of the NAT table is pending or running.
    pub sweeping: bool,
    /// Replication delay of the last change, or the age of the oldest pending change if that is greater.
    pub lag: Duration,
}

/// The next batch to send.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next {
    Changes(Vec<Key>),
    Strays(Vec<Recorded>),
    Relayed(Symbol, Vec<Recorded>),
    Audit(Vec<Flow>),
    Ended(Vec<Flow>),
    Sessions(Vec<Session>),
    Unready(BTreeSet<String>),
    Sweep(Sweep),
}

/// Removes up to `most` items from the end of `queue`. Frees the queue's memory with its last batch.
fn take_last<T>(queue: &mut Vec<T>, most: usize) -> Vec<T> {
    if queue.len() <= most {
        return std::mem::take(queue);
    }
    queue.split_off(queue.len() - most)
}

impl Inner {
    fn has_relayed_reports(&self) -> bool {
        self.relayed.values().any(|reports| !reports.is_empty())
    }

    /// Dequeues up to `most` changed flows, which then count as in flight.
    fn take_changes(&mut self, most: usize) -> Vec<Key> {
        let keys: Vec<_> = self.changes.iter().take(most).copied().collect();
        for key in &keys {
            self.changes.remove(key);
        }

        self.oldest_in_flight = self.oldest_change;
        if self.changes.is_empty() {
            self.oldest_change = None;
        }
        keys
    }
}

impl Outbox {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues changed NAT flows.
    pub(super) fn changed(&self, keys: &[Key], noticed: Instant) {
        let mut inner = self.lock();
        // An unreachable peer gets a full sync when it returns.
        if !inner.is_reachable {
            return;
        }

        if inner.changes.len() + keys.len() > MAX_QUEUED_CHANGES {
            // A full sync replaces a queue that would overflow.
            inner.changes.clear();
            inner.pending_sweep = Some(Sweep::All);
        } else {
            inner.changes.extend(keys);
        }
        inner.oldest_change.get_or_insert(noticed);

        drop(inner);
        self.work.notify_one();
    }

    /// Replaces the queued stray flows.
    pub(super) fn strays(&self, records: Vec<Recorded>) {
        let has_work = !records.is_empty();
        self.lock().strays = records;
        if has_work {
            self.work.notify_one();
        }
    }

    /// Sets the UDP sessions that the peer should know.
    pub(super) fn udp_sessions(&self, sessions: Vec<Recorded>, now: u32) {
        let mut inner = self.lock();
        inner.udp_reports.set(sessions, now);
        if !inner.udp_reports.is_empty() {
            self.work.notify_one();
        }
    }

    /// Sets the UDP sessions of silent hosts that the peer should know.
    pub(super) fn relay(&self, by_host: BTreeMap<Symbol, Vec<Recorded>>, now: u32) {
        let mut inner = self.lock();
        inner.relayed.retain(|host, _| by_host.contains_key(host));
        for (host, sessions) in by_host {
            inner.relayed.entry(host).or_default().set(sessions, now);
        }

        if inner.has_relayed_reports() {
            self.work.notify_one();
        }
    }

    /// Replaces the peer's strays that it is asked about.
    pub(super) fn ask_about(&self, flows: Vec<Flow>) {
        if !flows.is_empty() {
            self.lock().audited = flows;
            self.work.notify_one();
        }
    }

    /// Queues the answer to an audit. What does not fit is asked again.
    pub(super) fn report_ended(&self, flows: Vec<Flow>) {
        let mut inner = self.lock();
        if !flows.is_empty() && inner.ended.len() < MAX_QUEUED_CHANGES {
            inner.ended.extend(flows);
            self.work.notify_one();
        }
    }

    /// Queues flows for which the peer has outdated records.
    pub(super) fn queue_corrections(&self, records: Vec<Recorded>) {
        self.lock().strays.extend(records);
        self.work.notify_one();
    }

    /// Queues session affinity entries.
    pub(super) fn sessions(&self, sessions: &[Session]) {
        let mut inner = self.lock();
        if inner.is_reachable && !inner.knows_no_sessions {
            inner.sessions.extend(sessions);
            drop(inner);
            self.work.notify_one();
        }
    }

    /// Stops sending session affinity entries, which the peer does not support.
    pub(super) fn disable_sessions(&self) {
        let mut inner = self.lock();
        inner.sessions.clear();
        inner.knows_no_sessions = true;
    }

    /// Queues the list of backends that this host excludes as the owner.
    pub(super) fn report_excluded(&self, unready: BTreeSet<String>) {
        self.lock().unready = Some(unready);
        self.work.notify_one();
    }

    /// Schedules a full sync of NAT flows.
    pub(super) fn sweep(&self) {
        self.sweep_by(Sweep::All);
    }

    pub(super) fn sweep_by(&self, sweep: Sweep) {
        let mut inner = self.lock();
        inner.pending_sweep = inner.pending_sweep.max(Some(sweep));
        drop(inner);
        self.work.notify_one();
    }

    /// Dequeues the next batch of up to `most` records. NAT changes come first, because they determine the lag.
    pub(super) fn next(&self, most: usize) -> Option<Next> {
        let mut inner = self.lock();
        if !inner.changes.is_empty() {
            return Some(Next::Changes(inner.take_changes(most)));
        }

        if let Some(unready) = inner.unready.take() {
            return Some(Next::Unready(unready));
        }
        if !inner.strays.is_empty() {
            return Some(Next::Strays(take_last(&mut inner.strays, most)));
        }
        if let Some((host, reports)) =
            inner.relayed.iter_mut().find(|(_, reports)| !reports.is_empty())
        {
            return Some(Next::Relayed(*host, reports.take(most)));
        }
        if !inner.sessions.is_empty() {
            return Some(Next::Sessions(take_last(&mut inner.sessions, most)));
        }
        if !inner.udp_reports.is_empty() {
            return Some(Next::Strays(inner.udp_reports.take(most)));
        }

        if !inner.is_sweeping
            && let Some(sweep) = inner.pending_sweep.take()
        {
            inner.is_sweeping = true;
            return Some(Next::Sweep(sweep));
        }

        if !inner.ended.is_empty() {
            return Some(Next::Ended(take_last(&mut inner.ended, most)));
        }
        if !inner.audited.is_empty() {
            return Some(Next::Audit(take_last(&mut inner.audited, most)));
        }
        None
    }

    /// Records an accepted message. Returns true if the peer's incarnation ID is new.
    pub(super) fn record_accepted(
        &self,
        incarnation: u64,
        translations: usize,
        strays: usize,
    ) -> bool {
        let mut inner = self.lock();
        inner.translations_sent += translations as u64;
        inner.strays_sent += strays as u64;
        if let Some(since) = inner.oldest_in_flight.take() {
            inner.lag = since.elapsed();
        }
        inner.is_reachable = true;

        let has_restarted = inner.incarnation != Some(incarnation);
        inner.incarnation = Some(incarnation);
        // A new agent knows no earlier report, and may be of another version.
        if has_restarted {
            inner.knows_no_sessions = false;
            inner.udp_reports = UdpReports::default();
            inner.relayed.clear();
        }
        has_restarted
    }

    /// Marks the table scan as complete.
    pub(super) fn swept(&self) {
        self.lock().is_sweeping = false;
    }

    /// Marks the peer as unreachable: clears the queue and schedules a full sync.
    pub(super) fn mark_unreachable(&self) {
        let mut inner = self.lock();

        inner.changes.clear();
        inner.strays.clear();
        inner.udp_reports = UdpReports::default();
        inner.relayed.clear();
        inner.audited = Vec::new();
        inner.ended = Vec::new();
        inner.sessions.clear();
        inner.knows_no_sessions = false;
        inner.unready = None;
        inner.oldest_change = None;
        inner.oldest_in_flight = None;

        inner.pending_sweep = Some(Sweep::All);
        inner.is_sweeping = false;
        inner.is_reachable = false;
        inner.incarnation = None;
    }

    pub(super) fn has_strays(&self) -> bool {
        let inner = self.lock();
        !inner.strays.is_empty() || !inner.udp_reports.is_empty() || inner.has_relayed_reports()
    }

    /// Whether the host has answered the last message.
    pub(super) fn is_reachable(&self) -> bool {
        self.lock().is_reachable
    }

    /// Whether the peer has all NAT flows, or is unreachable.
    pub(super) fn is_settled(&self) -> bool {
        let inner = self.lock();
        let has_changes = !inner.changes.is_empty() || inner.oldest_in_flight.is_some();
        let is_sweeping = inner.pending_sweep.is_some() || inner.is_sweeping;
        !inner.is_reachable || (!has_changes && !is_sweeping)
    }

    pub(super) fn progress(&self) -> Progress {
        let inner = self.lock();
        let oldest = inner
            .oldest_in_flight
            .or(inner.oldest_change)
            .map_or(Duration::ZERO, |since| since.elapsed());
        Progress {
            reached: inner.is_reachable,
            translations: inner.translations_sent,
            strays: inner.strays_sent,
            behind: inner.changes.len() as u64,
            sweeping: inner.is_sweeping || inner.pending_sweep.is_some(),
            lag: inner.lag.max(oldest),
        }
    }
}

#[cfg(test)]
mod tests {
    use kube_vip_common::flow::Tuple4;

    use super::*;
    use crate::drivers::dataplane::Flow;

    fn key(port: u16) -> Key {
        Key::V4(Tuple4 { source_port: port, ..Tuple4::default() })
    }

    fn flow(port: u16) -> Recorded {
        let at = |port| ([10, 0, 0, 1], port).into();
        Recorded { flow: Flow { client: at(port), vip: at(80), protocol: 6 }, since: 7 }
    }

    fn reached() -> Outbox {
        let outbox = Outbox::default();
        assert!(outbox.record_accepted(1, 0, 0), "the first time");
        outbox
    }

    #[tokio::test(start_paused = true)]
    async fn changes_are_sent_first_and_once() {
        let outbox = reached();
        outbox.strays(vec![flow(1), flow(2), flow(3)]);
        outbox.sweep();
        outbox.changed(&[key(1), key(2), key(1)], Instant::now());
        let Some(Next::Changes(keys)) = outbox.next(10) else { panic!("no changes") };
        assert_eq!(keys.len(), 2);
        assert_eq!(outbox.next(2), Some(Next::Strays(vec![flow(2), flow(3)])));
        assert_eq!(outbox.next(2), Some(Next::Strays(vec![flow(1)])));
        assert_eq!(outbox.next(2), Some(Next::Sweep(Sweep::All)));
        assert_eq!(outbox.next(2), None);
        outbox.sweep_by(Sweep::Since(7));
        assert_eq!(outbox.next(2), None, "one at a time");
        outbox.swept();
        assert_eq!(outbox.next(2), Some(Next::Sweep(Sweep::Since(7))));
    }

    #[tokio::test(start_paused = true)]
    async fn lag_is_that_of_the_oldest_change() {
        let outbox = reached();
        outbox.changed(&[key(1), key(2)], Instant::now());
        tokio::time::advance(Duration::from_millis(5)).await;
        outbox.next(1);
        assert!(!outbox.is_settled());
        tokio::time::advance(Duration::from_millis(2)).await;
        assert_eq!(outbox.progress().lag, Duration::from_millis(7));
        assert!(!outbox.record_accepted(1, 1, 0), "the same agent");
        tokio::time::advance(Duration::from_millis(3)).await;
        let progress = outbox.progress();
        assert_eq!((progress.behind, progress.lag), (1, Duration::from_millis(10)));
        outbox.next(1);
        outbox.record_accepted(1, 1, 0);
        assert!(outbox.is_settled());
        tokio::time::advance(Duration::from_secs(1)).await;
        let progress = outbox.progress();
        assert_eq!((progress.behind, progress.lag), (0, Duration::from_millis(10)));
        assert_eq!(progress.translations, 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_lost_or_lagging_peer_gets_a_full_sync() {
        let outbox = reached();
        outbox.changed(&[key(1)], Instant::now());
        outbox.mark_unreachable();
        assert!(outbox.is_settled(), "nothing helps a host that is gone");
        outbox.changed(&[key(2)], Instant::now());
        assert_eq!(outbox.next(9), Some(Next::Sweep(Sweep::All)));
        assert_eq!(outbox.next(9), None);
        assert!(outbox.record_accepted(1, 0, 0), "perhaps another agent");
        outbox.swept();
        let many: Vec<_> = (0..=u16::MAX).map(key).collect();
        outbox.changed(&many, Instant::now());
        outbox.changed(&[Key::V6(Default::default())], Instant::now());
        assert_eq!(outbox.next(9), Some(Next::Sweep(Sweep::All)));
    }
}
