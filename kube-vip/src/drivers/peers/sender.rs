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
const EACH_TRANSLATION: Duration = Duration::from_micros(50);
const EACH_LOCATION: Duration = Duration::from_micros(10);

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
    /// Counts the records of the two kinds that have a rate limit: NAT flows, and reports of the host on which a flow
    /// lives.
    fn of(message: &Message) -> Self {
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
        EACH_TRANSLATION * self.translations as u32 + EACH_LOCATION * self.locations as u32
    }
}

/// Replicates to the peer `node` until the task is aborted. Without urgent records it starts after `delay`.
pub(super) async fn run(shared: Arc<Shared>, node: NodeId, outbox: Arc<Outbox>, delay: Duration) {
    let pace = shared.pace.subscribe();
    let mut sender = PeerSender {
        shared,
        node,
        outbox,
        pace,
        running_scan: None,
        last_scan_at: 0,
        keepalives_in_a_row: 0,
        earliest_send: Instant::now(),
    };
    sender.wait_before_connect(delay).await;

    let mut refresh_at = Instant::now() + REFRESH_INTERVAL;
    // Greet first. The response has an ID of the peer's agent, from which a restart of it can be detected.
    let mut message = Some(Message::Greeting);
    let mut backoff = Backoff::default();

    loop {
        if let Some(message) = message.take()
            && let Err(pause) = sender.send_message(message).await
        {
            sender.back_off(pause, &mut backoff).await;
        }
        // Only greetings are sent until the peer accepts one.
        if !sender.outbox.is_reachable() {
            message = Some(Message::Greeting);
            continue;
        }

        backoff = Backoff::default();
        // A VIP's owner periodically resends the NAT flows in use, so that the peer's copies do not expire.
        if Instant::now() >= refresh_at {
            refresh_at = Instant::now() + REFRESH_INTERVAL;
            if sender.shared.snapshot().owns_any() {
                sender.outbox.schedule_nat_scan(NatScan::Since(sender.last_scan_at));
            }
        }

        message = sender.next_message().await;
    }
}

/// The further delay between attempts to reach a peer in a large cluster.
#[derive(Default)]
struct Backoff {
    failures: u32,
}

impl Backoff {
    /// Counts a failure to reach the peer, and returns the extra delay before the next attempt.
    ///
    /// `pace_factor` is the factor by which peers are contacted less often because of the cluster's size. It is 1 in a
    /// small cluster, where the extra delay is zero. The delay doubles with each failure, unless this host
    /// `needs_peers_promptly`.
    fn next_delay(&mut self, pace_factor: u32, needs_peers_promptly: bool) -> Duration {
        if needs_peers_promptly {
            self.failures = 0;
        }

        let backoff_factor = 2_u32.saturating_pow(self.failures).min(MAX_BACKOFF);
        self.failures = self.failures.saturating_add(1);
        RETRY_DELAY * (pace_factor - 1) * backoff_factor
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
    /// Handles a failed send: discards the queued work, and waits until the next attempt to reach the peer is due. The
    /// peer gets a full sync when it answers again.
    async fn back_off(&mut self, pause: Duration, backoff: &mut Backoff) {
        // Dropping the receiver stops the scan.
        self.running_scan = None;
        self.outbox.mark_unreachable();
        sleep(pause).await;

        // A large cluster adds a delay, which urgent work may cut short. It grows unless clients send to this host.
        let pace = self.pace.borrow_and_update().clone();
        let needs_peers_promptly = pace.is_attentive();
        let extra_delay = backoff.next_delay(pace.usual_factor(), needs_peers_promptly);
        self.wait_before_connect(extra_delay).await;
    }

    /// Makes a message of the outbox's next batch, or waits for work. Returns `None` if there is nothing to send yet.
    async fn next_message(&mut self) -> Option<Message> {
        let Some(next) = self.outbox.next(MAX_BATCH) else { return self.wait_for_work().await };

        let message = match next {
            Next::Changes(keys) => self.read_changed_flows(keys).await,
            Next::FlowLocations(records) => Message::FlowLocations(with_ages(&records)),
            Next::RelayedLocations(host, udp_sessions) => Message::RelayedLocations {
                host: host.to_string(),
                sessions: with_ages(&udp_sessions),
            },
            Next::AskWhichEnded(flows) => Message::AskWhichEnded(flows),
            Next::Ended(flows) => Message::Ended(flows),
            Next::Sessions(sessions) => {
                let now = Records::now();
                let records = sessions.iter().map(|session| AffinityRecord::of(session, now));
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
    /// The wait ends early if the peer must be told where some flows live, or if this host becomes "attentive", as it
    /// does in a large cluster when clients begin to send to it.
    async fn wait_before_connect(&mut self, time: Duration) {
        let deadline = Instant::now() + time;
        let was_attentive = self.pace.borrow().is_attentive();
        while !self.outbox.has_flow_locations() && Instant::now() < deadline {
            tokio::select! {
                _ = timeout_at(deadline, self.outbox.work.notified()) => {}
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

    /// Waits for the next message while the outbox is empty: a batch from a running NAT table scan, or a `Greeting`,
    /// which serves both as the keepalive and as the sign that a scan is complete.
    ///
    /// Returns `None` if the outbox has new work or the keepalive settings (`pace`) have changed, so that the caller
    /// should look again.
    async fn wait_for_work(&mut self) -> Option<Message> {
        let keepalive = {
            let pace = self.pace.borrow_and_update();
            // In a large cluster, only the hosts that clients send to keep their connections alive, and less often.
            let sends_keepalives = pace.is_attentive();
            let interval = KEEPALIVE_INTERVAL * pace.entry_factor();
            // During a scan, the peer would take a keepalive for the scan's end.
            let is_needed = self.running_scan.is_none() && sends_keepalives;
            let is_idle = self.keepalives_in_a_row >= IDLE_AFTER;
            is_needed.then(|| keepalive_due(&self.outbox, interval, is_idle))
        };

        let running_scan = &mut self.running_scan;
        let next_batch = async {
            match running_scan {
                Some(batches) => batches.recv().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = self.outbox.work.notified() => None,
            batch = next_batch => {
                if let Some(batch) = batch {
                    return Some(Message::Translations(batch));
                }
                // The scan is complete, which a greeting tells the peer.
                self.running_scan = None;
                self.outbox.finish_nat_scan();
                Some(Message::Greeting)
            }
            Some(()) = OptionFuture::from(keepalive) => Some(Message::Greeting),
            Ok(()) = self.pace.changed() => None,
        }
    }

    /// Sends a message once the rate limit allows it, and handles the answer. On failure, returns how long to wait
    /// before starting over with a full sync.
    async fn send_message(&mut self, message: Message) -> Result<(), Duration> {
        // A long run of keepalives shows that the connection is idle.
        let is_keepalive = matches!(message, Message::Greeting) && self.outbox.is_reachable();
        self.keepalives_in_a_row =
            if is_keepalive { self.keepalives_in_a_row.saturating_add(1) } else { 0 };

        // The more records this message has, the longer the next one must wait.
        sleep_until(self.earliest_send).await;
        let counts = RecordCounts::of(&message);
        self.earliest_send = Instant::now() + counts.rate_limit_delay();

        let messenger = self.shared.messenger().ok_or(RETRY_DELAY)?;
        let answer = messenger.send(self.node, message.encode(), RPC_TIMEOUT).await;
        let answer = answer.map_err(|error| {
            // `hosts` returns a copy of the names, from which this takes the peer's.
            let peer = messenger.hosts().remove(&self.node);
            tracing::debug!(peer, %error, "failed to send a replication message");
            RETRY_DELAY
        })?;

        self.handle_answer(&message, &answer, counts)
    }

    /// Acts on the peer's answer to `message`. An error holds the delay before a full resync.
    fn handle_answer(
        &self,
        message: &Message,
        answer: &[u8],
        counts: RecordCounts,
    ) -> Result<(), Duration> {
        match Response::decode(answer) {
            Some(Response { outcome: Outcome::Accepted, incarnation }) => {
                let is_new_agent =
                    self.outbox.record_accepted(incarnation, counts.translations, counts.locations);
                if is_new_agent {
                    self.queue_full_sync();
                }
                Ok(())
            }
            Some(Response { outcome: Outcome::Unsupported, .. })
                if matches!(message, Message::Sessions(_)) =>
            {
                self.outbox.disable_sessions();
                Ok(())
            }
            Some(Response { outcome: Outcome::Unsupported, .. }) if message.is_optional() => Ok(()),
            Some(Response { outcome: Outcome::RetryLater, .. }) => Err(RETRY_DELAY),
            // The peer runs an incompatible version, possibly during a rolling upgrade.
            _ => Err(INCOMPATIBLE_RETRY_DELAY),
        }
    }

    /// Queues all state for a peer that has none: NAT flows, session affinity, flow locations and excluded backends.
    fn queue_full_sync(&self) {
        self.outbox.schedule_full_nat_sync();
        self.outbox.queue_affinities(&self.shared.sessions.delivered());
        // The scanning task queues the flow locations.
        self.shared.location_scan_needed.notify_one();
        if let Some(excluded) = self.shared.excluded_backends() {
            self.outbox.report_excluded(excluded);
        }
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

    let mut movable = Vec::new();
    for key in keys {
        match records.translation(key) {
            Ok(Some(known)) if can_move(&known, &snapshot) => {
                movable.push(to_nat_record(&snapshot, &known));
            }
            Ok(_) => {}
            Err(error) => tracing::warn!("failed to read a NAT flow for replication: {error:#}"),
        }
    }
    movable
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
        let selected = scanned.iter().filter(|known| should_replicate(known, scan, &snapshot));
        let selected: Vec<_> = selected.map(|known| to_nat_record(&snapshot, known)).collect();
        // Returning false, once the receiver is gone, stops the scan.
        selected.chunks(MAX_BATCH).all(|chunk| batches.blocking_send(chunk.to_vec()).is_ok())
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
fn can_move(known: &Translation, snapshot: &MapSnapshot) -> bool {
    let frontend = known.flow.port().and_then(|port| snapshot.frontends.get(&port));
    frontend.is_none_or(|frontend| !frontend.from_node)
}

/// Whether a NAT flow should be sent to peers: this host owns its VIP, `scan` covers the time of its last use, a peer
/// could take it over, and it has not timed out.
fn should_replicate(known: &Translation, scan: NatScan, snapshot: &MapSnapshot) -> bool {
    let is_owned = snapshot.owns(&known.flow.vip.ip());
    let is_selected = match scan {
        NatScan::All => true,
        // This is `seen >= second` on a clock that wraps around.
        NatScan::Since(second) => known.seen.wrapping_sub(second) < u32::MAX / 2,
    };
    if !is_owned || !is_selected || !can_move(known, snapshot) {
        return false;
    }

    let is_tcp = known.flow.protocol == TCP;
    !nat::is_idle(known.seen, Records::now(), known.state, is_tcp)
}

/// IP protocol number (RFC 9293).
const TCP: u8 = 6;

/// Converts a local NAT entry to a host-independent record.
fn to_nat_record(snapshot: &MapSnapshot, known: &Translation) -> NatRecord {
    NatRecord {
        flow: known.flow,
        port: known.port,
        server: known.server,
        state: known.state,
        idle: Records::now().saturating_sub(known.seen),
        to_client: next_hop(known.to_client, snapshot.uplink_of(known.flow.vip.ip())),
        to_server: next_hop(known.to_server, snapshot.uplink),
    }
}

/// The MAC address of a NAT flow's next hop, as it is replicated to peers.
///
/// Peers share only the uplink's network. For a next hop elsewhere this returns all zeros, and they use their own
/// route.
fn next_hop(link: Option<Link>, uplink: Option<Uplink>) -> Mac {
    match (link, uplink) {
        (Some(Link { interface, there: next_hop_mac, .. }), Some((uplink_index, _)))
            if interface == uplink_index =>
        {
            next_hop_mac
        }
        _ => Mac::default(),
    }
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
