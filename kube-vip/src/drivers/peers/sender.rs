//! Sends one peer's outbox, one message at a time and rate-limited.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use kube_vip_common::nat;
use kube_vip_quorum::cluster::NodeId;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::Shared;
use super::message::{
    AffinityRecord, FlowLocation, MAX_BATCH, Message, NatRecord, Outcome, Response, UNKNOWN_AGE,
};
use super::outbox::{NatScan, Next, Outbox};
use crate::drivers::dataplane::{Key, Link, MapSnapshot, Recorded, Records, Translation, Uplink};
use crate::linux::beat;
use crate::plan::Pace;
use crate::view::Mac;

/// Rate limits as time per record: 20,000 NAT flows or 100,000 flow locations per second.
const TIME_PER_TRANSLATION: Duration = Duration::from_micros(50);
const TIME_PER_LOCATION: Duration = Duration::from_micros(10);

/// Keepalive interval, which detects the restart of an idle peer. In a large cluster only entry hosts send them, so
/// that the other connections close.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);

/// After this many keepalives in a row, the next one also waits for the peer's greeting, or for [`IDLE_DELAY`].
const IDLE_AFTER: u32 = 20;
const IDLE_DELAY: Duration = Duration::from_millis(2500);

const RPC_TIMEOUT: Duration = Duration::from_secs(2);

/// Retry delay after a peer was unreachable or not ready.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// In a large cluster, a host that owns nothing doubles that delay up to this factor. Peers reject it until they have
/// read its key, and the handshakes would otherwise take the CPU time that they need for that.
const MAX_BACKOFF: u32 = 32;

/// Retry delay after a protocol version mismatch.
const INCOMPATIBLE_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Interval at which active flows are resent to refresh their timestamps.
const REFRESH_INTERVAL: Duration = Duration::from_secs(15);

/// The numbers of rate-limited records in a message.
#[derive(Clone, Copy)]
struct RecordCounts {
    translations: usize,
    locations: usize,
}

impl RecordCounts {
    /// Counts the records of the two kinds that have a rate limit: NAT flows (`translations`), and reports of the host
    /// on which a connection or UDP session lives (`locations`).
    fn in_message(message: &Message) -> Self {
        match message {
            Message::Translations(records) => Self { translations: records.len(), locations: 0 },
            Message::FlowLocations(records)
            | Message::RelayedLocations { sessions: records, .. } => {
                Self { translations: 0, locations: records.len() }
            }
            _ => Self { translations: 0, locations: 0 },
        }
    }

    /// How long the rate limits make the next message wait.
    fn rate_limit_delay(self) -> Duration {
        TIME_PER_TRANSLATION * self.translations as u32 + TIME_PER_LOCATION * self.locations as u32
    }
}

/// Sends the records in `outbox` to the peer `node`, one message at a time, until the task is aborted. It first waits
/// for `delay`, unless there is urgent work.
pub(super) async fn run(shared: Arc<Shared>, node: NodeId, outbox: Arc<Outbox>, delay: Duration) {
    let mut sender = PeerSender::new(shared, node, outbox);
    sender.wait_before_connect(delay).await;

    let mut refresh_at = Instant::now() + REFRESH_INTERVAL;
    let mut backoff = Backoff::default();
    // Greet first. The response has an ID of the peer's agent, from which a restart of it can be detected.
    let mut next_message = Some(Message::Greeting);

    loop {
        if let Some(message) = next_message.take()
            && let Err(retry_delay) = sender.send_message(message).await
        {
            sender.back_off(retry_delay, &mut backoff).await;
        }

        // Only greetings are sent until the peer accepts one.
        if !sender.outbox.is_reachable() {
            next_message = Some(Message::Greeting);
            continue;
        }
        backoff = Backoff::default();

        if Instant::now() >= refresh_at {
            refresh_at = Instant::now() + REFRESH_INTERVAL;
            sender.schedule_nat_refresh();
        }
        next_message = sender.next_message().await;
    }
}

/// The further delay between attempts to reach a peer in a large cluster.
#[derive(Default)]
struct Backoff {
    failures: u32,
}

impl Backoff {
    /// Counts a failure to reach the peer, and returns how long to wait in addition to the normal retry delay.
    ///
    /// `cluster_size_factor` is 1 in a small cluster, which needs no extra delay, and grows with the cluster. The extra
    /// delay doubles with each failure, unless this host `needs_peers_promptly`.
    fn next_delay(&mut self, cluster_size_factor: u32, needs_peers_promptly: bool) -> Duration {
        if needs_peers_promptly {
            self.failures = 0;
        }

        let backoff_factor = 2_u32.saturating_pow(self.failures).min(MAX_BACKOFF);
        self.failures = self.failures.saturating_add(1);
        let extra_delay = RETRY_DELAY * (cluster_size_factor - 1);
        extra_delay * backoff_factor
    }
}

struct PeerSender {
    shared: Arc<Shared>,
    node: NodeId,
    outbox: Arc<Outbox>,
    pace: watch::Receiver<Pace>,
    /// Batches from the running NAT table scan.
    running_scan: Option<mpsc::Receiver<Vec<NatRecord>>>,
    /// Start of the last scan, in seconds of the data plane clock.
    last_scan_at: u32,
    /// Greetings since the last message of another kind.
    keepalives_in_a_row: u32,
    /// Earliest send time that the rate limit allows.
    earliest_send: Instant,
}

impl PeerSender {
    fn new(shared: Arc<Shared>, node: NodeId, outbox: Arc<Outbox>) -> Self {
        let pace = shared.pace.subscribe();
        Self {
            shared,
            node,
            outbox,
            pace,
            running_scan: None,
            last_scan_at: 0,
            keepalives_in_a_row: 0,
            earliest_send: Instant::now(),
        }
    }

    /// If this host owns a VIP, schedules a resend of the NAT flows that were used since the last scan, so that the
    /// peer's copies do not expire.
    fn schedule_nat_refresh(&self) {
        if self.shared.snapshot().owns_any() {
            self.outbox.schedule_nat_scan(NatScan::Since(self.last_scan_at));
        }
    }

    /// Handles a failed send: discards the queued work, and waits until the next attempt to reach the peer is due. The
    /// peer gets a full sync when it answers again.
    ///
    /// The wait is `retry_delay`, plus an extra delay in a large cluster, which `backoff` computes.
    async fn back_off(&mut self, retry_delay: Duration, backoff: &mut Backoff) {
        // Dropping the receiver stops any running scan of the NAT table.
        self.running_scan = None;
        self.outbox.mark_unreachable();
        sleep(retry_delay).await;

        // The extra delay grows with the size of the cluster, and urgent work may cut it short. It also grows with each
        // failure, unless this host is "attentive": the cluster is small, or clients send to this host.
        let pace = self.pace.borrow_and_update().clone();
        let needs_peers_promptly = pace.is_attentive();
        let cluster_size_factor = pace.usual_factor();
        let extra_delay = backoff.next_delay(cluster_size_factor, needs_peers_promptly);
        self.wait_before_connect(extra_delay).await;
    }

    /// Makes a message of the outbox's next batch, or waits for work. Returns `None` if there is nothing to send yet.
    async fn next_message(&mut self) -> Option<Message> {
        let Some(next) = self.outbox.next(MAX_BATCH) else { return self.wait_for_work().await };

        let message = match next {
            Next::NatChanges(keys) => self.read_changed_flows(keys).await,
            Next::FlowLocations(records) => Message::FlowLocations(with_ages(&records)),
            Next::RelayedLocations(host, udp_sessions) => Message::RelayedLocations {
                host: host.to_string(),
                sessions: with_ages(&udp_sessions),
            },
            Next::AskWhichEnded(flows) => Message::AskWhichEnded(flows),
            Next::Ended(flows) => Message::Ended(flows),
            Next::Sessions(sessions) => {
                let now = Records::now();
                let records =
                    sessions.iter().map(|session| AffinityRecord::from_session(session, now));
                Message::Sessions(records.collect())
            }
            Next::ExcludedBackends(check_keys) => Message::ExcludedBackends(check_keys),
            Next::NatScan(scan) => {
                // The scan's batches arrive later, through `wait_for_work`.
                self.start_nat_scan(scan);
                return None;
            }
        };
        Some(message)
    }

    /// Waits for `time` before connecting to the peer.
    ///
    /// The wait ends early if the peer must be told where some flows live, or if this host becomes attentive. An
    /// attentive host contacts its peers at the highest rate. In a large cluster, a host is attentive only while it
    /// receives the packets of clients.
    async fn wait_before_connect(&mut self, time: Duration) {
        let deadline = Instant::now() + time;
        let was_attentive = self.pace.borrow().is_attentive();
        while !self.outbox.has_flow_locations() && Instant::now() < deadline {
            tokio::select! {
                _ = timeout_at(deadline, self.outbox.work_queued.notified()) => {}
                Ok(_) = self.pace.wait_for(Pace::is_attentive), if !was_attentive => return,
            }
        }
    }

    /// Builds a message from the current state of the changed flows.
    async fn read_changed_flows(&self, keys: Vec<Key>) -> Message {
        let shared = Arc::clone(&self.shared);
        let records = tokio::task::spawn_blocking(move || read_translations(&shared, &keys)).await;
        Message::Translations(records.unwrap_or_default())
    }

    /// Starts a scan of the NAT table on a blocking thread. Its batches arrive through a small bounded channel, so that
    /// it runs no faster than they are sent.
    fn start_nat_scan(&mut self, scan: NatScan) {
        const QUEUED_BATCHES: usize = 2;
        const BACKDATE_SECONDS: u32 = 2;

        let (sender, batches) = mpsc::channel(QUEUED_BATCHES);
        // Backdate the start, so that the next refresh covers flows used during this scan.
        self.last_scan_at = Records::now().wrapping_sub(BACKDATE_SECONDS);

        let shared = Arc::clone(&self.shared);
        tokio::task::spawn_blocking(move || scan_translations(&shared, scan, &sender));
        self.running_scan = Some(batches);
    }

    /// Waits while the outbox is empty. Returns `None` as soon as the caller should look again, because work was queued
    /// or the keepalive interval may have changed.
    ///
    /// Otherwise it returns a message to send: a batch of flows from a running NAT table scan, or a `Greeting`. That is
    /// the keepalive, and also marks the end of a scan.
    async fn wait_for_work(&mut self) -> Option<Message> {
        let interval = self.read_keepalive_interval();
        // After many keepalives in a row, the connection is idle, and the timer waits longer.
        let is_idle = self.keepalives_in_a_row >= IDLE_AFTER;
        let keepalive_timer =
            interval.map(|interval| keepalive_due(&self.outbox, interval, is_idle));

        tokio::select! {
            biased;
            () = self.outbox.work_queued.notified() => None,
            batch = next_scan_batch(&mut self.running_scan) => {
                if let Some(batch) = batch {
                    return Some(Message::Translations(batch));
                }
                // The scan is complete, which a greeting tells the peer.
                self.running_scan = None;
                self.outbox.finish_nat_scan();
                Some(Message::Greeting)
            }
            Some(()) = OptionFuture::from(keepalive_timer) => Some(Message::Greeting),
            Ok(()) = self.pace.changed() => None,
        }
    }

    /// Returns the interval between keepalives, or `None` if none should be sent now.
    fn read_keepalive_interval(&mut self) -> Option<Duration> {
        // `pace` says how often peers are contacted. Marking it as seen lets the caller wait for its next change.
        let pace = self.pace.borrow_and_update();

        // A keepalive is the same message that ends a scan of the NAT table, so none may be sent during a scan.
        if self.running_scan.is_some() {
            return None;
        }

        // In a small cluster, every host sends keepalives. In a large one, only the hosts that receive the packets of
        // clients do, and the interval grows with the cluster.
        let sends_keepalives = pace.is_attentive();
        let cluster_size_factor = pace.entry_factor();
        sends_keepalives.then(|| KEEPALIVE_INTERVAL * cluster_size_factor)
    }

    /// Sends a message once the rate limit allows it, and handles the response. On failure, returns how long to wait
    /// before starting over with a full sync.
    async fn send_message(&mut self, message: Message) -> Result<(), Duration> {
        // A greeting is a keepalive once the peer answers, and an attempt to connect before that. A long run of
        // keepalives shows that the connection is idle.
        let is_keepalive = matches!(message, Message::Greeting) && self.outbox.is_reachable();
        self.keepalives_in_a_row =
            if is_keepalive { self.keepalives_in_a_row.saturating_add(1) } else { 0 };

        // The more records this message has, the longer the next one must wait.
        sleep_until(self.earliest_send).await;
        let counts = RecordCounts::in_message(&message);
        self.earliest_send = Instant::now() + counts.rate_limit_delay();

        let messenger = self.shared.messenger().ok_or(RETRY_DELAY)?;
        match messenger.send(self.node, message.encode(), RPC_TIMEOUT).await {
            Ok(response) => self.handle_response(&response, counts),
            Err(error) => {
                let peer = messenger.hosts().get(&self.node).cloned();
                tracing::debug!(peer, %error, "failed to send a replication message");
                Err(RETRY_DELAY)
            }
        }
    }

    /// Acts on the peer's `response` to a message that had `counts` records. An error holds the delay before
    /// replication starts over with a full sync.
    fn handle_response(&self, response: &[u8], counts: RecordCounts) -> Result<(), Duration> {
        // The peer may run an incompatible version, for example during a rolling upgrade.
        let response = Response::decode(response).ok_or(INCOMPATIBLE_RETRY_DELAY)?;

        match response.outcome {
            Outcome::Accepted => {
                let needs_full_sync = self.outbox.record_accepted(
                    response.incarnation,
                    counts.translations,
                    counts.locations,
                );
                if needs_full_sync {
                    self.queue_full_sync();
                }
                Ok(())
            }
            Outcome::RetryLater => Err(RETRY_DELAY),
            Outcome::Unsupported => Err(INCOMPATIBLE_RETRY_DELAY),
        }
    }

    /// Queues all state for a peer that has none: NAT flows, session affinity, flow locations and excluded backends.
    fn queue_full_sync(&self) {
        self.outbox.schedule_full_nat_sync();
        let affinities_of_local_backends = self.shared.sessions.delivered();
        self.outbox.queue_affinities(&affinities_of_local_backends);
        // The scanning task queues the flow locations.
        self.shared.location_scan_needed.notify_one();
        if let Some(excluded) = self.shared.excluded_backends() {
            self.outbox.report_excluded(excluded);
        }
    }
}

/// Waits for the next batch of flows from a running NAT table scan, and returns `None` at its end. Without a scan, it
/// waits for ever.
async fn next_scan_batch(
    running_scan: &mut Option<mpsc::Receiver<Vec<NatRecord>>>,
) -> Option<Vec<NatRecord>> {
    match running_scan {
        Some(batches) => batches.recv().await,
        None => std::future::pending().await,
    }
}

/// Waits until the next keepalive is due.
///
/// That is normally after `interval`. An idle connection waits up to about [`IDLE_DELAY`] longer, unless the peer sends
/// a greeting after `interval` has passed, as it does when it has restarted.
async fn keepalive_due(outbox: &Outbox, interval: Duration, is_idle: bool) {
    if !is_idle {
        return sleep(interval).await;
    }

    let earliest = Instant::now() + interval;
    let greeting_after_earliest = async {
        // Earlier greetings are ignored, so that keepalives are never closer than `interval`.
        while Instant::now() < earliest {
            outbox.greeted.notified().await;
        }
    };
    // The deadline is aligned with the agent's other periodic work, to save wakeups.
    let latest = beat::after(earliest, IDLE_DELAY);
    let _ = timeout_at(latest, greeting_after_earliest).await;
}

/// Reads the NAT flows with these `keys` from the eBPF maps, for replication. Skips those that are gone, and those that
/// no peer could take over because their NAT source is this host's own address.
fn read_translations(shared: &Shared, keys: &[Key]) -> Vec<NatRecord> {
    let snapshot = shared.snapshot();
    let Some(records) = &shared.records else { return Vec::new() };

    let mut nat_records = Vec::new();
    for key in keys {
        match records.translation(key) {
            Ok(Some(translation)) if can_peer_take_over(&translation, &snapshot) => {
                nat_records.push(to_nat_record(&snapshot, &translation));
            }
            Ok(_) => {}
            Err(error) => tracing::warn!("failed to read a NAT flow for replication: {error:#}"),
        }
    }
    nat_records
}

/// Scans the NAT table, and sends the flows to replicate to `batches`, until that is closed. Does nothing unless this
/// host owns a VIP. Blocks the thread.
fn scan_translations(shared: &Shared, scan: NatScan, batches: &mpsc::Sender<Vec<NatRecord>>) {
    let snapshot = shared.snapshot();
    let Some(records) = &shared.records else { return };
    if !snapshot.owns_any() {
        return;
    }

    let result = records.translations(|scanned| {
        let mut selected = Vec::new();
        for translation in &scanned {
            if should_replicate(translation, scan, &snapshot) {
                selected.push(to_nat_record(&snapshot, translation));
            }
        }

        // The scan goes on only while this closure returns true.
        for batch in selected.chunks(MAX_BATCH) {
            let is_receiver_gone = batches.blocking_send(batch.to_vec()).is_err();
            if is_receiver_gone {
                return false;
            }
        }
        true
    });
    if let Err(error) = result {
        tracing::warn!("failed to scan the NAT table; flow replication is incomplete: {error:#}");
    }
}

/// Converts the flows' start times to ages in seconds, which are meaningful to a peer with another clock. A start time
/// of 0 means that it is unknown.
fn with_ages(records: &[Recorded]) -> Vec<FlowLocation> {
    let now = Records::now();
    let locations = records.iter().map(|&Recorded { flow, since }| {
        let age = if since == 0 { UNKNOWN_AGE } else { now.saturating_sub(since) };
        FlowLocation { flow, age }
    });
    locations.collect()
}

/// Whether a peer could take over the flow. It cannot if the NAT source is this host's own address.
fn can_peer_take_over(translation: &Translation, snapshot: &MapSnapshot) -> bool {
    let frontend = translation.flow.port().and_then(|port| snapshot.frontends.get(&port));
    frontend.is_none_or(|frontend| !frontend.from_node)
}

/// Whether a NAT flow should be sent to peers: this host owns its VIP, `scan` covers the time of its last use, a peer
/// could take it over, and it has not timed out.
fn should_replicate(translation: &Translation, scan: NatScan, snapshot: &MapSnapshot) -> bool {
    let is_owned = snapshot.owns(&translation.flow.vip.ip());
    let is_selected = match scan {
        NatScan::All => true,
        NatScan::Since(second) => is_at_or_after(translation.seen, second),
    };
    if !is_owned || !is_selected || !can_peer_take_over(translation, snapshot) {
        return false;
    }

    let is_tcp = translation.flow.protocol == TCP;
    !nat::is_idle(translation.seen, Records::now(), translation.state, is_tcp)
}

/// Whether `time >= reference` on a clock that wraps around.
fn is_at_or_after(time: u32, reference: u32) -> bool {
    time.wrapping_sub(reference) < u32::MAX / 2
}

/// IP protocol number (RFC 9293).
const TCP: u8 = 6;

/// Converts an entry of the local NAT table to the record that peers get. It has an idle time instead of a timestamp,
/// and MAC addresses instead of interfaces, so that it means the same on every host.
fn to_nat_record(snapshot: &MapSnapshot, translation: &Translation) -> NatRecord {
    NatRecord {
        flow: translation.flow,
        port: translation.port,
        server: translation.server,
        state: translation.state,
        idle: Records::now().saturating_sub(translation.seen),
        to_client: next_hop(translation.to_client, snapshot.uplink_of(translation.flow.vip.ip())),
        to_server: next_hop(translation.to_server, snapshot.uplink),
    }
}

/// The MAC address of a NAT flow's next hop, as it is replicated to peers.
///
/// Peers share only the uplink's network. For a next hop elsewhere this returns all zeros, and they use their own
/// route.
fn next_hop(link: Option<Link>, uplink: Option<Uplink>) -> Mac {
    if let Some(Link { interface, there: next_hop_mac, .. }) = link
        && let Some((uplink_index, _own_mac)) = uplink
        && interface == uplink_index
    {
        return next_hop_mac;
    }
    Mac::default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delays(pace_factor: u32, needs_peers_promptly: bool) -> Vec<u128> {
        let mut backoff = Backoff::default();
        (0..7).map(|_| backoff.next_delay(pace_factor, needs_peers_promptly).as_millis()).collect()
    }

    #[test]
    fn only_a_host_that_owns_nothing_in_a_large_cluster_backs_off() {
        assert_eq!(delays(2, false), [200, 400, 800, 1600, 3200, 6400, 6400]);
        assert_eq!(delays(2, true), [200; 7]);
        assert_eq!(delays(1, false), [0; 7]);
    }
}
