//! Replicates flow state between agents, so that connections survive failovers and table changes. Messages use the
//! quorum's encrypted transport ([`Messenger`]); with a Lease election, agents discover each other through Node
//! annotations.
//!
//! ```text
//! eBPF ─> NAT_CHANGES ─> ring_buffer ─> outbox per peer ───> sender ══════> inbox ─> NAT4, NAT6
//! FLOWS4, FLOWS6 ─┬──────> strays ───────────┤                                ├─> STRAYS4, STRAYS6
//!                 └──> agent/sessions ───────┘                                └─> AFFINITIES
//! ```
//!
//! The inbox accepts a record only from a host with the role for it (`authority`); the others wait in
//! `quarantine`.
//!
//! VIP ownership and load balancing do not depend on replication. If it lags or fails, only the affected connections
//! break. `kube-vip status` shows the lag.

mod authority;
mod bulletin;
mod caught_up;
mod departed;
mod discovery;
#[cfg(feature = "testing")]
pub(crate) mod fuzzing;
mod inbox;
mod message;
mod outbox;
mod quarantine;
mod readiness;
mod ring_buffer;
mod sender;
mod stray_audit;
mod strays;
mod udp_sessions;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kube_vip_base::Symbol;
use kube_vip_quorum::cluster::NodeId;
use kube_vip_quorum::messaging::{Messenger, Receiver};
use parking_lot::Mutex;
use tokio::sync::{Notify, broadcast, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};

use self::authority::Authority;
pub(crate) use self::bulletin::Bulletin;
use self::caught_up::CaughtUp;
use self::departed::{Departed, Effects};
pub(crate) use self::discovery::Discovery;
use self::discovery::DiscoveryTask;
pub(crate) use self::discovery::Identity;
use self::outbox::Outbox;
pub(crate) use self::outbox::Progress;
use self::quarantine::Quarantine;
pub(crate) use self::readiness::OwnerReadiness;
use self::udp_sessions::UdpSessions;
use crate::drivers::dataplane::{MapSnapshot, Records, ReplicationMaps, Sessions};
use crate::linux::beat;
use crate::plan::Pace;
use crate::view::SilentHosts;

/// Poll interval of the peer list.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// In a large cluster, that interval grows by this multiple of [`Pace::pause`].
const LARGE_CLUSTER_PAUSE_FACTOR: u32 = 8;

/// How a change of the peer list is noticed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PeerChanges {
    Polled,
    /// Discovery publishes the messenger again after each change.
    SignalledByDiscovery,
}

/// Flow replication between this agent and its peers.
pub struct Peers {
    shared: Arc<Shared>,
    /// Peer discovery, if there is no quorum.
    discovery: Option<DiscoveryTask>,
    departed: Mutex<Departed>,
    _tasks: JoinSet<()>,
}

/// State shared by the replication tasks.
struct Shared {
    /// `None` while the transport is not running.
    messenger: watch::Receiver<Option<Messenger>>,
    /// `None` without eBPF; the agent then only sends keepalives.
    records: Option<Records>,
    sessions: Sessions,
    snapshot: watch::Sender<Arc<MapSnapshot>>,
    pace: watch::Sender<Pace>,
    authority: Mutex<Authority>,
    /// Unauthorized records by sender. Locked while records are written, to keep them in order.
    quarantines: Mutex<BTreeMap<String, Quarantine>>,
    outboxes: Mutex<BTreeMap<NodeId, (String, Arc<Outbox>)>>,
    /// Random ID of this process, from which peers detect a restart and resend their state.
    incarnation: u64,
    /// Triggers a scan for local flows whose packets now go to other hosts, which must then be told where they live.
    location_scan_needed: Notify,
    udp_sessions: Mutex<UdpSessions>,
    /// The silent peers that keep their connections.
    silent_hosts: watch::Sender<BTreeSet<Symbol>>,
    counters: Counters,
    caught_up: CaughtUp,
    /// The backends that this host excludes as the owner, as last sent to peers.
    last_sent_excluded: Mutex<Option<BTreeSet<String>>>,
    owner_readiness: watch::Sender<OwnerReadiness>,
    /// Received bulletins with their senders.
    received_broadcasts: broadcast::Sender<(String, Vec<u8>)>,
}

/// Counters of received records.
#[derive(Default)]
struct Counters {
    translations: AtomicU64,
    flow_locations: AtomicU64,
    refused: AtomicU64,
}

/// Replication status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Send progress by peer name.
    pub sent: BTreeMap<String, Progress>,
    /// NAT flow records received, including repeats.
    pub translations: u64,
    /// Stray flow records received, including repeats.
    pub strays: u64,
    /// Records rejected on arrival: unauthorized, for unknown frontends, or conflicting with local flows.
    pub refused: u64,
    /// The peer discovery error, if any.
    pub trouble: Option<String>,
}

impl Peers {
    /// Starts replication. No records are accepted before the first [`set_snapshot`](Self::set_snapshot).
    pub fn start(
        messenger: watch::Receiver<Option<Messenger>>,
        replication_maps: ReplicationMaps,
    ) -> Self {
        Self::spawn(messenger, Some(replication_maps), PeerChanges::Polled)
    }

    /// Starts the tasks that replicate flows to and from the peers. Without `replication_maps`, that is without eBPF,
    /// only the task that keeps a sender running for each peer starts.
    fn spawn(
        messenger: watch::Receiver<Option<Messenger>>,
        replication_maps: Option<ReplicationMaps>,
        peer_changes: PeerChanges,
    ) -> Self {
        let (records, ring_buffers, sessions) = match replication_maps {
            Some(ReplicationMaps { records, changes: ring_buffers, sessions }) => {
                (Some(records), Some(ring_buffers), sessions)
            }
            None => (None, None, Sessions::default()),
        };
        let shared = Arc::new(Shared::new(messenger, records, sessions));

        let mut tasks = JoinSet::new();
        if let Some(ring_buffers) = ring_buffers {
            tasks.spawn(ring_buffer::run(Arc::clone(&shared), ring_buffers));
            tasks.spawn(ring_buffer::watch_overflows(Arc::clone(&shared)));
            // A stray is a flow that lives on another host than the one that the balancing table selects. These tasks
            // report this host's strays, and remove the peers' strays once they have ended.
            tasks.spawn(strays::run(Arc::clone(&shared)));
            tasks.spawn(stray_audit::run(Arc::clone(&shared)));

            // This one stores held-back records once their sender is authorized to send them.
            tasks.spawn(inbox::recheck_quarantines(Arc::clone(&shared)));
        }
        tasks.spawn(manage_senders(Arc::clone(&shared), peer_changes));
        Self { shared, discovery: None, departed: Mutex::new(Departed::new()), _tasks: tasks }
    }

    /// Starts replication with peers discovered through Node annotations.
    pub fn discover(
        discovery: Discovery,
        replication_maps: impl Into<Option<ReplicationMaps>>,
    ) -> Self {
        Self::discover_with_key(discovery, replication_maps.into(), None)
    }

    /// Starts replication with peers discovered through Node annotations. `identity` has keys that outlast a restart of
    /// the agent. Without it, random keys are used.
    pub(crate) fn discover_with_key(
        discovery: Discovery,
        replication_maps: Option<ReplicationMaps>,
        identity: Option<Identity>,
    ) -> Self {
        let (messenger_sender, messenger) = watch::channel(None);
        let peers = Self::spawn(messenger, replication_maps, PeerChanges::SignalledByDiscovery);
        let discovery = Some(discovery.start(messenger_sender, peers.receiver(), identity));
        Self { discovery, ..peers }
    }

    /// Removes this agent's Node annotation. It consumes `self`, which stops the replication tasks.
    pub async fn leave(self) {
        if let Some(discovery) = self.discovery {
            discovery.stop().await;
        }
    }

    /// Broadcasts this host's new session affinity entries to all peers.
    pub fn tell_sessions(&self) {
        self.shared.broadcast_sessions();
    }

    /// The handler for incoming replication messages.
    pub fn receiver(&self) -> Arc<dyn Receiver> {
        Arc::new(inbox::Inbox(Arc::clone(&self.shared)))
    }

    /// Sends peers the backends that this host excludes as the VIP owner; `None` if it is not the owner. Used without
    /// a quorum.
    pub fn report_excluded(&self, unready: Option<BTreeSet<String>>) {
        self.shared.report_excluded(unready);
    }

    /// Watches which backends are unready according to the VIP's owner. The value is the last list that an owner has
    /// sent.
    pub fn owner_readiness(&self) -> watch::Receiver<OwnerReadiness> {
        self.shared.owner_readiness.subscribe()
    }

    /// Sets how often peers are contacted, which is less often in a large cluster. The senders wake only on a change.
    pub(crate) fn set_pace(&self, pace: &Pace) {
        if *self.shared.pace.borrow() != *pace {
            self.shared.pace.send_replace(pace.clone());
        }
    }

    /// Sets the peers that have stopped answering.
    ///
    /// Some of them may still have their connections, but cannot tell other hosts where their UDP sessions live. This
    /// host does that for them, so a change of that set triggers a scan of the flows.
    pub(crate) fn set_silent_hosts(&self, hosts: &SilentHosts) {
        let with_connections = hosts.iter().filter(|(_, host)| host.keeps_connections());
        let names: BTreeSet<Symbol> = with_connections.map(|(name, _)| name.into()).collect();

        if *self.shared.silent_hosts.borrow() != names {
            self.shared.silent_hosts.send_replace(names);
            self.shared.location_scan_needed.notify_one();
        }
    }

    /// Updates the data plane state that replication works from, and starts the scans that the change requires.
    pub fn set_snapshot(&self, snapshot: MapSnapshot) {
        // `authority` decides which of the peers' records are accepted, and the snapshot is used to write them. Hold
        // the lock until both are updated, so that no record is accepted by the new state and written with the old one.
        let mut authority = self.shared.authority.lock();
        let snapshot = Arc::new(snapshot);
        authority.observe(&snapshot);
        let before = self.shared.snapshot.send_replace(Arc::clone(&snapshot));
        drop(authority);

        // Compare the two states. That needs the frontends that were removed earlier (`departed`), because one that
        // returns may still have flows.
        let mut departed = self.departed.lock();
        let Effects { needs_location_scan, needs_nat_sync } =
            departed.record_changes(&before, &snapshot);
        if needs_nat_sync {
            // This host has taken over a VIP, whose previous owner may not have replicated all flows to all peers.
            self.shared.for_each_outbox(Outbox::schedule_full_nat_sync);
        }
        if needs_location_scan {
            // The tables may send some local flows to other hosts, which must be told to forward them here.
            self.shared.location_scan_needed.notify_one();
        }
    }

    /// Triggers a scan for stray connections, which live on this host although the balancing table sends their packets
    /// to another. The scan then tells that host about them.
    ///
    /// A change of the tables triggers the scan by itself, so this is for other causes.
    pub(crate) fn report_strays(&self) {
        self.shared.location_scan_needed.notify_one();
    }

    /// Whether the initial NAT flow sync from any of `owners` is pending. False after a timeout, since some peers
    /// never sync.
    pub fn awaits<'a>(&self, owners: impl Iterator<Item = &'a str>) -> bool {
        self.shared.caught_up.is_sync_pending(owners)
    }

    /// Returns the replication status: the progress towards each peer, and the counts of received records.
    pub fn report(&self) -> Report {
        let outboxes = self.shared.outboxes.lock();
        let counters = &self.shared.counters;
        let discovery_error = self.discovery.as_ref().and_then(DiscoveryTask::last_error);
        Report {
            sent: outboxes
                .values()
                .map(|(name, outbox)| (name.clone(), outbox.progress()))
                .collect(),
            // The number of received NAT flows.
            translations: counters.translations.load(Ordering::Relaxed),
            // The number of received reports that a flow lives on their sender.
            strays: counters.flow_locations.load(Ordering::Relaxed),
            refused: counters.refused.load(Ordering::Relaxed),
            trouble: discovery_error,
        }
    }

    /// Waits up to `within` until all earlier NAT flow changes are replicated.
    pub async fn flush(&self, within: Duration) {
        const CHECK_INTERVAL: Duration = Duration::from_millis(2);

        let deadline = Instant::now() + within;
        // Give the latest changes time to get from the eBPF ring buffers into each peer's queue (outbox).
        sleep(2 * ring_buffer::BATCH_WINDOW).await;

        while Instant::now() < deadline {
            if self.shared.outboxes.lock().values().all(|(_, outbox)| outbox.is_settled()) {
                return;
            }
            sleep(CHECK_INTERVAL).await;
        }
        tracing::warn!("timed out replicating NAT flows; some connections may break on failover");
    }
}

impl Shared {
    /// Creates the replication state of an agent that has just started. `records` gives access to the flows in the eBPF
    /// maps, and is `None` without eBPF.
    fn new(
        messenger: watch::Receiver<Option<Messenger>>,
        records: Option<Records>,
        sessions: Sessions,
    ) -> Self {
        let has_flows_of_earlier_agent =
            records.as_ref().is_some_and(|records| records.is_inherited);
        let random_id = fastrand::u64(..);

        Self {
            messenger,
            records,
            sessions,
            snapshot: watch::Sender::new(Arc::default()),
            // How often peers are contacted.
            pace: watch::Sender::default(),
            // Which records each peer may send, and the records that wait for that permission.
            authority: Mutex::default(),
            quarantines: Mutex::default(),
            outboxes: Mutex::default(),
            incarnation: random_id,
            location_scan_needed: Notify::new(),
            udp_sessions: Mutex::new(UdpSessions::new(has_flows_of_earlier_agent)),
            silent_hosts: watch::Sender::default(),
            counters: Counters::default(),
            // The peers whose flows this host has received in full.
            caught_up: CaughtUp::new(),
            last_sent_excluded: Mutex::default(),
            owner_readiness: watch::Sender::default(),
            received_broadcasts: broadcast::Sender::new(bulletin::QUEUE_LEN),
        }
    }

    fn snapshot(&self) -> Arc<MapSnapshot> {
        Arc::clone(&self.snapshot.borrow())
    }

    fn messenger(&self) -> Option<Messenger> {
        self.messenger.borrow().clone()
    }

    /// Takes the session affinity entries that are not replicated yet, and queues them for all peers.
    fn broadcast_sessions(&self) {
        let new_affinities = self.sessions.news();
        if !new_affinities.is_empty() {
            self.for_each_outbox(|outbox| outbox.queue_affinities(&new_affinities));
        }
    }

    fn for_each_outbox(&self, mut work: impl FnMut(&Outbox)) {
        for (_, outbox) in self.outboxes.lock().values() {
            work(outbox);
        }
    }

    /// Calls `work` with the queue of messages to `peer`, unless that peer is unknown.
    fn with_outbox(&self, peer: &str, work: impl FnOnce(&Outbox)) {
        if let Some((_, outbox)) = self.outboxes.lock().values().find(|(name, _)| name == peer) {
            work(outbox);
        }
    }
}

/// The tasks that send queued records to the peers, one for each peer.
#[derive(Default)]
struct SenderTasks {
    tasks: JoinSet<()>,
    by_peer: BTreeMap<NodeId, AbortHandle>,
}

impl SenderTasks {
    /// Stops the tasks of the peers that are not among `peers` any more, and drops their queues (outboxes).
    fn stop_departed(&mut self, shared: &Shared, peers: &BTreeMap<NodeId, String>) {
        for (_, task) in self.by_peer.extract_if(.., |node, _| !peers.contains_key(node)) {
            task.abort();
        }
        // Reap the tasks that have ended.
        while self.tasks.try_join_next().is_some() {}

        shared.outboxes.lock().retain(|node, _| peers.contains_key(node));
    }

    /// Creates a queue (outbox) and a sending task for each of `peers` that has none. Their start is staggered, so that
    /// they do not all connect at once.
    fn start_missing(&mut self, shared: &Arc<Shared>, peers: BTreeMap<NodeId, String>) {
        let mut started = 0;
        for (node, name) in peers {
            if self.by_peer.contains_key(&node) {
                continue;
            }

            let outbox = Arc::new(Outbox::default());
            shared.outboxes.lock().insert(node, (name, Arc::clone(&outbox)));

            started += 1;
            let delay = Pace::stagger(started);
            let task = self.tasks.spawn(sender::run(Arc::clone(shared), node, outbox, delay));
            self.by_peer.insert(node, task);
        }
    }
}

/// Keeps one sender task running per peer. `peer_changes` says whether changes of the peer list are signalled, or must
/// be polled for.
async fn manage_senders(shared: Arc<Shared>, peer_changes: PeerChanges) {
    let mut messenger_updates = shared.messenger.clone();
    let mut senders = SenderTasks::default();

    loop {
        let peers = shared.messenger().map(|messenger| messenger.hosts()).unwrap_or_default();
        senders.stop_departed(&shared, &peers);
        senders.start_missing(&shared, peers);

        // `pace` slows periodic work down as the cluster grows. In a small cluster, its pause is zero.
        let extra_pause = LARGE_CLUSTER_PAUSE_FACTOR * shared.pace.borrow().pause();
        // This sleep ends together with the agent's other periodic work, to save wakeups.
        beat::sleep(POLL_INTERVAL + extra_pause).await;
        if peer_changes == PeerChanges::SignalledByDiscovery {
            // Wait for discovery to signal a change. The wait fails once discovery has ended. That is ignored, because
            // returning would abort the senders while they still have flows to send.
            let _ = messenger_updates.changed().await;
        }
    }
}
