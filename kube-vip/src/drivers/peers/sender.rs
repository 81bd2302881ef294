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
    AffinityRecord, MAX_BATCH, Message, NatRecord, Outcome, Response, Stray, UNKNOWN_AGE,
};
use super::outbox::{Next, Outbox, Sweep};
use crate::drivers::dataplane::{Key, Link, MapSnapshot, Recorded, Records, Translation, Uplink};
use crate::linux::beat;
use crate::plan::Pace;
use crate::view::Mac;

/// Rate limits as time per record: 20,000 NAT flows or 100,000 stray flows per second.
const EACH_TRANSLATION: Duration = Duration::from_micros(50);
const EACH_STRAY: Duration = Duration::from_micros(10);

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
    strays: usize,
}

impl RecordCounts {
    fn of(message: &Message) -> Self {
        match message {
            Message::Translations(records) => Self { translations: records.len(), strays: 0 },
            Message::Strays(records) | Message::Relayed { sessions: records, .. } => {
                Self { translations: 0, strays: records.len() }
            }
            _ => Self { translations: 0, strays: 0 },
        }
    }

    /// How long the rate limits make the next message wait.
    fn send_time(self) -> Duration {
        EACH_TRANSLATION * self.translations as u32 + EACH_STRAY * self.strays as u32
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
        sweep: None,
        last_sweep_at: 0,
        keepalives: 0,
        earliest_send: Instant::now(),
    };
    sender.wait_before_connect(delay).await;

    let mut refresh_at = Instant::now() + REFRESH_INTERVAL;
    // Greet first, to learn the peer's incarnation ID.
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
        // An owner resends the flows in use, so that the peer's copies do not expire.
        if Instant::now() >= refresh_at {
            refresh_at = Instant::now() + REFRESH_INTERVAL;
            if sender.shared.snapshot().owns_any() {
                sender.outbox.sweep_by(Sweep::Since(sender.last_sweep_at));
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
    /// `pace_factor` is 1 in a small cluster.
    fn next_delay(&mut self, pace_factor: u32, is_attentive: bool) -> Duration {
        if is_attentive {
            self.failures = 0;
        }

        let factor = 2_u32.saturating_pow(self.failures).min(MAX_BACKOFF);
        self.failures = self.failures.saturating_add(1);
        RETRY_DELAY * (pace_factor - 1) * factor
    }
}

struct PeerSender {
    shared: Arc<Shared>,
    node: NodeId,
    outbox: Arc<Outbox>,
    pace: watch::Receiver<Pace>,
    /// Batches from the running NAT table scan.
    sweep: Option<mpsc::Receiver<Vec<NatRecord>>>,
    /// Start of the last scan, in seconds of the data plane clock.
    last_sweep_at: u32,
    /// Greetings since the last message of another kind.
    keepalives: u32,
    /// Earliest send time that the rate limit allows.
    earliest_send: Instant,
}

impl PeerSender {
    /// Schedules a full sync, and waits until the next attempt to reach the peer is due.
    async fn back_off(&mut self, pause: Duration, backoff: &mut Backoff) {
        self.sweep = None;
        self.outbox.mark_unreachable();
        sleep(pause).await;

        let pace = self.pace.borrow_and_update().clone();
        let delay = backoff.next_delay(pace.usual_factor(), pace.is_attentive());
        self.wait_before_connect(delay).await;
    }

    /// Makes a message of the outbox's next batch, or waits for work. Returns `None` if there is nothing to send yet.
    async fn next_message(&mut self) -> Option<Message> {
        let Some(next) = self.outbox.next(MAX_BATCH) else { return self.wait_for_work().await };

        let message = match next {
            Next::Changes(keys) => self.read(keys).await,
            Next::Strays(records) => Message::Strays(strays(&records)),
            Next::Relayed(host, records) => {
                Message::Relayed { host: host.to_string(), sessions: strays(&records) }
            }
            Next::Audit(flows) => Message::Audit(flows),
            Next::Ended(flows) => Message::Ended(flows),
            Next::Sessions(sessions) => {
                let now = Records::now();
                let records = sessions.iter().map(|session| AffinityRecord::of(session, now));
                Message::Sessions(records.collect())
            }
            Next::Unready(questions) => Message::Unready(questions),
            Next::Sweep(sweep) => {
                self.start_sweep(sweep);
                return None;
            }
        };
        Some(message)
    }

    /// Waits before connecting, unless stray flows need the peer or this host becomes an owner.
    async fn wait_before_connect(&mut self, time: Duration) {
        let deadline = Instant::now() + time;
        let was_attentive = self.pace.borrow().is_attentive();
        while !self.outbox.has_strays() && Instant::now() < deadline {
            tokio::select! {
                _ = timeout_at(deadline, self.outbox.work.notified()) => {}
                Ok(_) = self.pace.wait_for(Pace::is_attentive), if !was_attentive => return,
            }
        }
    }

    /// Builds a message from the current state of the changed flows.
    async fn read(&self, keys: Vec<Key>) -> Message {
        let shared = Arc::clone(&self.shared);
        let records = tokio::task::spawn_blocking(move || read_translations(&shared, &keys)).await;
        Message::Translations(records.unwrap_or_default())
    }

    /// Starts a NAT table scan, which a bounded channel paces to the send rate.
    fn start_sweep(&mut self, sweep: Sweep) {
        let (sender, batches) = mpsc::channel(2);
        // Backdate the start, so that the next refresh covers flows used during this scan.
        self.last_sweep_at = Records::now().wrapping_sub(2);

        let shared = Arc::clone(&self.shared);
        tokio::task::spawn_blocking(move || scan_translations(&shared, sweep, &sender));
        self.sweep = Some(batches);
    }

    /// Waits for the next scan batch or keepalive. Returns `None` if the outbox may have new work.
    async fn wait_for_work(&mut self) -> Option<Message> {
        // A greeting marks the end of a sync, so none is sent during a scan.
        let keepalive = {
            let pace = self.pace.borrow_and_update();
            let is_needed = self.sweep.is_none() && pace.is_attentive();
            let interval = KEEPALIVE_INTERVAL * pace.entry_factor();
            let is_idle = self.keepalives >= IDLE_AFTER;
            is_needed.then(|| keepalive_due(&self.outbox, interval, is_idle))
        };

        let sweep = &mut self.sweep;
        let batch = async {
            match sweep {
                Some(sweep) => sweep.recv().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = self.outbox.work.notified() => None,
            batch = batch => {
                if let Some(batch) = batch {
                    return Some(Message::Translations(batch));
                }
                // The scan is complete, which a greeting tells the peer.
                self.sweep = None;
                self.outbox.swept();
                Some(Message::Greeting)
            }
            Some(()) = OptionFuture::from(keepalive) => Some(Message::Greeting),
            Ok(()) = self.pace.changed() => None,
        }
    }

    /// Sends a message. An error holds the delay before a full resync.
    async fn send_message(&mut self, message: Message) -> Result<(), Duration> {
        let is_keepalive = matches!(message, Message::Greeting) && self.outbox.is_reachable();
        self.keepalives = if is_keepalive { self.keepalives.saturating_add(1) } else { 0 };

        sleep_until(self.earliest_send).await;
        let counts = RecordCounts::of(&message);
        self.earliest_send = Instant::now() + counts.send_time();

        let post = self.shared.messenger().ok_or(RETRY_DELAY)?;
        let answer = post.send(self.node, message.encode(), RPC_TIMEOUT).await;
        let answer = answer.map_err(|error| {
            let peer = post.hosts().remove(&self.node);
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
            Some(Response { outcome: Outcome::Accepted, life }) => {
                let is_new_agent =
                    self.outbox.record_accepted(life, counts.translations, counts.strays);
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

    /// Queues all state, for a peer that has none.
    fn queue_full_sync(&self) {
        self.outbox.sweep();
        self.outbox.sessions(&self.shared.sessions.delivered());
        self.shared.moved.notify_one();
        if let Some(unready) = self.shared.excluded_backends() {
            self.outbox.report_excluded(unready);
        }
    }
}

/// Waits for `interval`. On an idle connection, it then also waits for the peer's greeting, or for about
/// [`IDLE_DELAY`].
async fn keepalive_due(outbox: &Outbox, interval: Duration, is_idle: bool) {
    if !is_idle {
        return sleep(interval).await;
    }

    let earliest = Instant::now() + interval;
    let greeting = async {
        while Instant::now() < earliest {
            outbox.greeted.notified().await;
        }
    };
    let _ = timeout_at(beat::after(earliest, IDLE_DELAY), greeting).await;
}

/// The current state of those of the flows that a peer could take over.
fn read_translations(shared: &Shared, keys: &[Key]) -> Vec<NatRecord> {
    let snapshot = shared.snapshot();
    let Some(records) = &shared.records else { return Vec::new() };

    let mut movable = Vec::new();
    for key in keys {
        match records.translation(key) {
            Ok(Some(known)) if can_move(&known, &snapshot) => {
                movable.push(translated(&snapshot, &known));
            }
            Ok(_) => {}
            Err(error) => tracing::warn!("failed to read a NAT flow for replication: {error:#}"),
        }
    }
    movable
}

/// Passes the flows that `sweep` selects to `batches`, until that is closed.
fn scan_translations(shared: &Shared, sweep: Sweep, batches: &mpsc::Sender<Vec<NatRecord>>) {
    let snapshot = shared.snapshot();
    let Some(records) = &shared.records else { return };
    if !snapshot.owns_any() {
        return;
    }

    let result = records.translations(|scanned| {
        let selected = scanned.iter().filter(|known| should_replicate(known, sweep, &snapshot));
        let selected: Vec<_> = selected.map(|known| translated(&snapshot, known)).collect();
        // Returning false, once the receiver is gone, stops the scan.
        selected.chunks(MAX_BATCH).all(|chunk| batches.blocking_send(chunk.to_vec()).is_ok())
    });
    if let Err(error) = result {
        tracing::warn!("failed to scan the NAT table; flow replication is incomplete: {error:#}");
    }
}

/// Converts timestamps to ages.
fn strays(records: &[Recorded]) -> Vec<Stray> {
    let now = Records::now();
    let strays = records.iter().map(|&Recorded { flow, since }| {
        let age = if since == 0 { UNKNOWN_AGE } else { now.saturating_sub(since) };
        Stray { flow, age }
    });
    strays.collect()
}

/// Whether a peer could take over the flow. It cannot if the NAT source is this host's own address.
fn can_move(known: &Translation, snapshot: &MapSnapshot) -> bool {
    let frontend = known.flow.port().and_then(|port| snapshot.frontends.get(&port));
    frontend.is_none_or(|frontend| !frontend.from_node)
}

/// Whether a scanned flow should be replicated.
fn should_replicate(known: &Translation, sweep: Sweep, snapshot: &MapSnapshot) -> bool {
    let is_owned = snapshot.owns(&known.flow.vip.ip());
    let is_selected = match sweep {
        Sweep::All => true,
        // This is `seen >= second` on a clock that wraps around.
        Sweep::Since(second) => known.seen.wrapping_sub(second) < u32::MAX / 2,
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
fn translated(snapshot: &MapSnapshot, known: &Translation) -> NatRecord {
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

fn next_hop(link: Option<Link>, uplink: Option<Uplink>) -> Mac {
    match (link, uplink) {
        (Some(link), Some((interface, _))) if link.interface == interface => link.there,
        // The next hop is on another network, so the peer uses its own route.
        _ => Mac::default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delays(pace_factor: u32, is_attentive: bool) -> Vec<u128> {
        let mut backoff = Backoff::default();
        (0..7).map(|_| backoff.next_delay(pace_factor, is_attentive).as_millis()).collect()
    }

    #[test]
    fn only_a_host_that_owns_nothing_in_a_large_cluster_backs_off() {
        assert_eq!(delays(2, false), [200, 400, 800, 1600, 3200, 6400, 6400]);
        assert_eq!(delays(2, true), [200; 7]);
        assert_eq!(delays(1, false), [0; 7]);
    }
}
