//! Per-peer queue of records to replicate. No I/O.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

use kube_vip_base::Symbol;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::udp_sessions::UdpReports;
use crate::drivers::dataplane::{Flow, Key, Recorded, Session};

/// Maximum queued changes per peer. An overflow triggers a full sync instead.
const MAX_QUEUED_CHANGES: usize = 1 << 16;

/// The records waiting to be sent to one peer.
#[derive(Default)]
pub(super) struct Outbox {
    state: Mutex<State>,
    /// Wakes the sending task when something has been queued.
    pub(super) work_queued: Notify,
    /// The peer has sent a greeting, as a new agent does.
    pub(super) greeted: Notify,
}

#[derive(Default)]
struct State {
    nat_changes: HashSet<Key>,
    /// When the oldest queued change was noticed.
    oldest_change: Option<Instant>,
    /// When the oldest change of the in-flight message was noticed.
    oldest_in_flight: Option<Instant>,
    connection_locations: Vec<Recorded>,
    udp_locations: UdpReports,
    /// The reports of silent hosts, by host.
    relayed_locations: BTreeMap<Symbol, UdpReports>,
    /// The peer's connections about which to ask whether they have ended.
    flows_to_ask_about: Vec<Flow>,
    /// This host's connections that have ended, in answer to the peer's question.
    ended: Vec<Flow>,
    affinities: Vec<Session>,
    excluded_backends: Option<BTreeSet<String>>,
    pending_scan: Option<NatScan>,
    is_scanning: bool,
    is_reachable: bool,
    /// The ID of the peer's agent, which changes when it restarts or wants everything again.
    incarnation: Option<u64>,
    lag: Duration,
    nat_flows_sent: u64,
    locations_sent: u64,
}

/// Selects the NAT flows that a table scan replicates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum NatScan {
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
    NatChanges(Vec<Key>),
    FlowLocations(Vec<Recorded>),
    RelayedLocations(Symbol, Vec<Recorded>),
    AskWhichEnded(Vec<Flow>),
    Ended(Vec<Flow>),
    Sessions(Vec<Session>),
    ExcludedBackends(BTreeSet<String>),
    NatScan(NatScan),
}

/// Removes up to `limit` items from the end of `queue`. Frees the queue's memory with its last batch.
fn take_last<T>(queue: &mut Vec<T>, limit: usize) -> Vec<T> {
    if queue.len() <= limit {
        return std::mem::take(queue);
    }
    queue.split_off(queue.len() - limit)
}

impl State {
    /// Whether UDP sessions wait to be reported to the peer on behalf of a host that has stopped answering.
    fn has_queued_relayed_locations(&self) -> bool {
        self.relayed_locations.values().any(|reports| !reports.is_empty())
    }

    /// Discards all records that wait to be sent to the peer, and the times from which their lag is measured.
    fn clear_queues(&mut self) {
        self.nat_changes.clear();
        self.connection_locations.clear();
        self.udp_locations = UdpReports::default();
        self.relayed_locations.clear();
        self.flows_to_ask_about = Vec::new();
        self.ended = Vec::new();
        self.affinities.clear();
        self.excluded_backends = None;

        self.oldest_change = None;
        self.oldest_in_flight = None;
    }

    /// Dequeues up to `limit` UDP sessions of one silent host, which this host reports in its place.
    fn take_relayed_locations(&mut self, limit: usize) -> Option<Next> {
        let (host, reports) =
            self.relayed_locations.iter_mut().find(|(_, reports)| !reports.is_empty())?;
        Some(Next::RelayedLocations(*host, reports.take(limit)))
    }

    /// Dequeues up to `limit` changed NAT flows for the next message.
    ///
    /// The time of the oldest change moves to `oldest_in_flight`, to measure the replication lag once the peer answers.
    fn take_nat_changes(&mut self, limit: usize) -> Vec<Key> {
        let keys: Vec<_> = self.nat_changes.iter().take(limit).copied().collect();
        for key in &keys {
            self.nat_changes.remove(key);
        }

        self.oldest_in_flight = self.oldest_change;
        if self.nat_changes.is_empty() {
            self.oldest_change = None;
        }
        keys
    }
}

impl Outbox {
    /// Queues changed NAT flows for the peer, unless it is unreachable. `noticed` is when this agent learned of the
    /// change, from which the replication lag is measured.
    pub(super) fn queue_nat_changes(&self, keys: &[Key], noticed: Instant) {
        let mut state = self.state.lock();
        // An unreachable peer gets a full sync when it returns.
        if !state.is_reachable {
            return;
        }

        if state.nat_changes.len() + keys.len() > MAX_QUEUED_CHANGES {
            // A full sync replaces a queue that would overflow.
            state.nat_changes.clear();
            state.pending_scan = Some(NatScan::All);
        } else {
            state.nat_changes.extend(keys);
        }
        state.oldest_change.get_or_insert(noticed);

        drop(state);
        self.work_queued.notify_one();
    }

    /// Replaces the queue of connections to report to the peer: those that live on this host, although the balancing
    /// table now sends their packets to the peer.
    pub(super) fn set_connection_locations(&self, records: Vec<Recorded>) {
        let has_work = !records.is_empty();
        self.state.lock().connection_locations = records;
        if has_work {
            self.work_queued.notify_one();
        }
    }

    /// Sets which of this host's UDP `sessions` the peer should know. Those that were not reported to it lately are
    /// queued.
    pub(super) fn set_udp_locations(&self, sessions: Vec<Recorded>, now: u32) {
        let mut state = self.state.lock();
        state.udp_locations.set(sessions, now);
        let has_queued_reports = !state.udp_locations.is_empty();
        if has_queued_reports {
            self.work_queued.notify_one();
        }
    }

    /// Sets the UDP sessions to report to the peer on behalf of hosts that have stopped answering. `by_host` has each
    /// such host's sessions.
    pub(super) fn set_relayed_locations(&self, by_host: BTreeMap<Symbol, Vec<Recorded>>, now: u32) {
        let mut state = self.state.lock();
        state.relayed_locations.retain(|host, _| by_host.contains_key(host));
        for (host, sessions) in by_host {
            state.relayed_locations.entry(host).or_default().set(sessions, now);
        }

        if state.has_queued_relayed_locations() {
            self.work_queued.notify_one();
        }
    }

    /// Queues a question to the peer: which of these connections, which it has reported as its own, have ended? It
    /// replaces any such question that is still queued.
    pub(super) fn ask_which_ended(&self, flows: Vec<Flow>) {
        if !flows.is_empty() {
            self.state.lock().flows_to_ask_about = flows;
            self.work_queued.notify_one();
        }
    }

    /// Queues the connections that have ended, in answer to the peer's question about them.
    ///
    /// They are dropped if the queue is full, since the peer repeats its question periodically.
    pub(super) fn report_ended(&self, flows: Vec<Flow>) {
        let mut state = self.state.lock();
        if !flows.is_empty() && state.ended.len() < MAX_QUEUED_CHANGES {
            state.ended.extend(flows);
            self.work_queued.notify_one();
        }
    }

    /// Queues reports of connections that are newer than the peer's, and reuse their addresses and ports. The peer can
    /// then replace its outdated entries.
    pub(super) fn queue_newer_connections(&self, connections: Vec<Recorded>) {
        self.state.lock().connection_locations.extend(connections);
        self.work_queued.notify_one();
    }

    /// Queues session affinity entries, unless the peer is unreachable.
    pub(super) fn queue_affinities(&self, sessions: &[Session]) {
        let mut state = self.state.lock();
        if state.is_reachable {
            state.affinities.extend(sessions);
            drop(state);
            self.work_queued.notify_one();
        }
    }

    /// Queues the list of backends that this host excludes as the owner.
    pub(super) fn report_excluded(&self, excluded_backends: BTreeSet<String>) {
        self.state.lock().excluded_backends = Some(excluded_backends);
        self.work_queued.notify_one();
    }

    /// Schedules a full sync of NAT flows.
    pub(super) fn schedule_full_nat_sync(&self) {
        self.schedule_nat_scan(NatScan::All);
    }

    /// Schedules a scan of the NAT table, which sends the peer the flows that `scan` selects.
    ///
    /// If a scan is pending already, only the greater of the two is kept, in the order of [`NatScan`]. So `All` is
    /// never replaced.
    pub(super) fn schedule_nat_scan(&self, scan: NatScan) {
        let mut state = self.state.lock();
        state.pending_scan = state.pending_scan.max(Some(scan));
        drop(state);
        self.work_queued.notify_one();
    }

    /// Dequeues the next batch of up to `limit` records, from the most urgent queue that has any.
    ///
    /// Changed NAT flows come first, because a failover breaks those that the peer has not received yet. The queues
    /// that only help to remove outdated entries come last.
    pub(super) fn next(&self, limit: usize) -> Option<Next> {
        let mut state = self.state.lock();
        if !state.nat_changes.is_empty() {
            return Some(Next::NatChanges(state.take_nat_changes(limit)));
        }

        if let Some(excluded_backends) = state.excluded_backends.take() {
            return Some(Next::ExcludedBackends(excluded_backends));
        }
        if !state.connection_locations.is_empty() {
            return Some(Next::FlowLocations(take_last(&mut state.connection_locations, limit)));
        }
        if let Some(batch) = state.take_relayed_locations(limit) {
            return Some(batch);
        }
        if !state.affinities.is_empty() {
            return Some(Next::Sessions(take_last(&mut state.affinities, limit)));
        }
        if !state.udp_locations.is_empty() {
            return Some(Next::FlowLocations(state.udp_locations.take(limit)));
        }

        // Only one scan of the NAT table runs at a time.
        if !state.is_scanning
            && let Some(scan) = state.pending_scan.take()
        {
            state.is_scanning = true;
            return Some(Next::NatScan(scan));
        }

        if !state.ended.is_empty() {
            return Some(Next::Ended(take_last(&mut state.ended, limit)));
        }
        if !state.flows_to_ask_about.is_empty() {
            return Some(Next::AskWhichEnded(take_last(&mut state.flows_to_ask_about, limit)));
        }
        None
    }

    /// Records that the peer has accepted a message with this many NAT flows and flow locations, which also shows that
    /// it is reachable.
    ///
    /// Returns true if the peer's `incarnation` ID is new, which means that it has restarted or wants everything again.
    pub(super) fn record_accepted(
        &self,
        incarnation: u64,
        nat_flows: usize,
        locations: usize,
    ) -> bool {
        let mut state = self.state.lock();
        state.nat_flows_sent += nat_flows as u64;
        state.locations_sent += locations as u64;
        if let Some(oldest_change_in_message) = state.oldest_in_flight.take() {
            state.lag = oldest_change_in_message.elapsed();
        }
        state.is_reachable = true;

        let has_restarted = state.incarnation != Some(incarnation);
        state.incarnation = Some(incarnation);
        if has_restarted {
            // Forget which UDP sessions were sent, so that they are all sent again.
            state.udp_locations = UdpReports::default();
            state.relayed_locations.clear();
        }
        has_restarted
    }

    /// Marks the table scan as complete.
    pub(super) fn finish_nat_scan(&self) {
        self.state.lock().is_scanning = false;
    }

    /// Marks the peer as unreachable. Discards everything that is queued for it, forgets what is known about its agent,
    /// and schedules a scan of all NAT flows for when it answers again.
    pub(super) fn mark_unreachable(&self) {
        let mut state = self.state.lock();
        state.clear_queues();
        state.pending_scan = Some(NatScan::All);
        state.is_scanning = false;

        state.is_reachable = false;
        state.incarnation = None;
    }

    /// Whether any report is queued that tells the peer on which host a connection or UDP session lives.
    pub(super) fn has_flow_locations(&self) -> bool {
        let state = self.state.lock();
        !state.connection_locations.is_empty()
            || !state.udp_locations.is_empty()
            || state.has_queued_relayed_locations()
    }

    /// Whether the host has answered the last message.
    pub(super) fn is_reachable(&self) -> bool {
        self.state.lock().is_reachable
    }

    /// Whether the peer has all NAT flows, or is unreachable.
    pub(super) fn is_settled(&self) -> bool {
        let state = self.state.lock();
        let has_changes = !state.nat_changes.is_empty() || state.oldest_in_flight.is_some();
        let is_scanning = state.pending_scan.is_some() || state.is_scanning;
        !state.is_reachable || (!has_changes && !is_scanning)
    }

    /// Returns how far replication to this peer has come, for status reports.
    pub(super) fn progress(&self) -> Progress {
        let state = self.state.lock();
        // A change is pending until the peer accepts it, whether it has been sent or is still queued.
        let oldest_pending = state.oldest_in_flight.or(state.oldest_change);
        let oldest_pending_age = oldest_pending.map_or(Duration::ZERO, |since| since.elapsed());

        Progress {
            reached: state.is_reachable,
            translations: state.nat_flows_sent,
            // The number of sent reports that a flow lives on a certain host.
            strays: state.locations_sent,
            // The number of changes that are still queued.
            behind: state.nat_changes.len() as u64,
            sweeping: state.is_scanning || state.pending_scan.is_some(),
            lag: state.lag.max(oldest_pending_age),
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
        outbox.set_connection_locations(vec![flow(1), flow(2), flow(3)]);
        outbox.schedule_full_nat_sync();
        outbox.queue_nat_changes(&[key(1), key(2), key(1)], Instant::now());
        let Some(Next::NatChanges(keys)) = outbox.next(10) else { panic!("no changes") };
        assert_eq!(keys.len(), 2);
        assert_eq!(outbox.next(2), Some(Next::FlowLocations(vec![flow(2), flow(3)])));
        assert_eq!(outbox.next(2), Some(Next::FlowLocations(vec![flow(1)])));
        assert_eq!(outbox.next(2), Some(Next::NatScan(NatScan::All)));
        assert_eq!(outbox.next(2), None);
        outbox.schedule_nat_scan(NatScan::Since(7));
        assert_eq!(outbox.next(2), None, "one at a time");
        outbox.finish_nat_scan();
        assert_eq!(outbox.next(2), Some(Next::NatScan(NatScan::Since(7))));
    }

    #[tokio::test(start_paused = true)]
    async fn lag_is_that_of_the_oldest_change() {
        let outbox = reached();
        outbox.queue_nat_changes(&[key(1), key(2)], Instant::now());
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
        outbox.queue_nat_changes(&[key(1)], Instant::now());
        outbox.mark_unreachable();
        assert!(outbox.is_settled(), "nothing helps a host that is gone");
        outbox.queue_nat_changes(&[key(2)], Instant::now());
        assert_eq!(outbox.next(9), Some(Next::NatScan(NatScan::All)));
        assert_eq!(outbox.next(9), None);
        assert!(outbox.record_accepted(1, 0, 0), "perhaps another agent");
        outbox.finish_nat_scan();
        let many: Vec<_> = (0..=u16::MAX).map(key).collect();
        outbox.queue_nat_changes(&many, Instant::now());
        outbox.queue_nat_changes(&[Key::V6(Default::default())], Instant::now());
        assert_eq!(outbox.next(9), Some(Next::NatScan(NatScan::All)));
    }
}
