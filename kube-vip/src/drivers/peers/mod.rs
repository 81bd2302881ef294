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
use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kube_vip_base::Symbol;
use kube_vip_quorum::cluster::NodeId;
use kube_vip_quorum::messaging::{Messenger, Receiver};
use tokio::sync::{Notify, broadcast, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};

use self::authority::Authority;
pub(crate) use self::bulletin::Bulletin;
use self::caught_up::CaughtUp;
use self::departed::{Departed, Effects};
pub use self::discovery::Discovery;
use self::discovery::DiscoveryTask;
pub(crate) use self::discovery::Identity;
use self::outbox::Outbox;
pub use self::outbox::Progress;
use self::quarantine::Quarantine;
pub use self::readiness::OwnerReadiness;
use self::udp_sessions::UdpSessions;
use crate::drivers::dataplane::{MapSnapshot, Records, ReplicationMaps, Sessions};
use crate::linux::beat;
use crate::plan::Pace;
use crate::view::SilentHosts;

/// Poll interval of the peer list.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How a change of the peer list is noticed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PeerList {
    Polled,
    /// The messenger is published again.
    Announced,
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
    post: watch::Receiver<Option<Messenger>>,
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
    life: u64,
    /// Triggers a scan for stray flows.
    moved: Notify,
    udp_sessions: Mutex<UdpSessions>,
    /// The silent peers that keep their connections.
    silent_hosts: watch::Sender<BTreeSet<Symbol>>,
    counters: Counters,
    caught_up: CaughtUp,
    /// The backends that this host excludes as the owner, as last sent to peers.
    unready: Mutex<Option<BTreeSet<String>>>,
    owner_readiness: watch::Sender<OwnerReadiness>,
    /// Received bulletins with their senders.
    bulletins: broadcast::Sender<(String, Vec<u8>)>,
}

/// Counters of received records.
#[derive(Default)]
struct Counters {
    translations: AtomicU64,
    strays: AtomicU64,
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
        post: watch::Receiver<Option<Messenger>>,
        replication_maps: ReplicationMaps,
    ) -> Self {
        Self::spawn(post, Some(replication_maps), PeerList::Polled)
    }

    /// Starts the replication tasks. Without `replication_maps`, only the senders run.
    fn spawn(
        post: watch::Receiver<Option<Messenger>>,
        replication_maps: Option<ReplicationMaps>,
        list: PeerList,
    ) -> Self {
        let (records, changes, sessions) = match replication_maps {
            Some(ReplicationMaps { records, changes, sessions }) => {
                (Some(records), Some(changes), sessions)
            }
            None => Default::default(),
        };
        let is_inherited = records.as_ref().is_some_and(|records| records.is_inherited);

        let shared = Arc::new(Shared {
            post,
            records,
            sessions,
            snapshot: watch::Sender::new(Arc::default()),
            pace: watch::Sender::default(),
            authority: Mutex::default(),
            quarantines: Mutex::default(),
            outboxes: Mutex::default(),
            life: RandomState::new().build_hasher().finish(),
            moved: Notify::new(),
            udp_sessions: Mutex::new(UdpSessions::new(is_inherited)),
            silent_hosts: watch::Sender::default(),
            counters: Counters::default(),
            caught_up: CaughtUp::new(),
            unready: Mutex::default(),
            owner_readiness: watch::Sender::default(),
            bulletins: broadcast::Sender::new(bulletin::QUEUE_LEN),
        });

        let mut tasks = JoinSet::new();
        if let Some(changes) = changes {
            tasks.spawn(ring_buffer::run(Arc::clone(&shared), changes));
            tasks.spawn(ring_buffer::watch_overflows(Arc::clone(&shared)));
            tasks.spawn(strays::run(Arc::clone(&shared)));
            tasks.spawn(stray_audit::run(Arc::clone(&shared)));
            tasks.spawn(inbox::recheck_quarantines(Arc::clone(&shared)));
        }
        tasks.spawn(manage_senders(Arc::clone(&shared), list));
        Self { shared, discovery: None, departed: Mutex::new(Departed::new()), _tasks: tasks }
    }

    /// Starts replication with peers discovered through Node annotations.
    pub fn discover(
        discovery: Discovery,
        replication_maps: impl Into<Option<ReplicationMaps>>,
    ) -> Self {
        Self::discover_with_key(discovery, replication_maps.into(), None)
    }

    /// Like [`Self::discover`], with the keys of an election's member.
    pub(crate) fn discover_with_key(
        discovery: Discovery,
        replication_maps: Option<ReplicationMaps>,
        identity: Option<Identity>,
    ) -> Self {
        let (post, found) = watch::channel(None);
        let peers = Self::spawn(found, replication_maps, PeerList::Announced);
        let discovery = Some(discovery.start(post, peers.receiver(), identity));
        Self { discovery, ..peers }
    }

    /// Removes this agent's Node annotation and stops replication.
    pub async fn leave(self) {
        if let Some(discovery) = self.discovery {
            discovery.stop().await;
        }
    }

    /// Sends new session affinity entries to all peers.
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

    /// Watches the last list of excluded backends received from an owner.
    pub fn owner_readiness(&self) -> watch::Receiver<OwnerReadiness> {
        self.shared.owner_readiness.subscribe()
    }

    pub(crate) fn set_pace(&self, pace: &Pace) {
        if *self.shared.pace.borrow() != *pace {
            self.shared.pace.send_replace(pace.clone());
        }
    }

    /// Names the peers whose UDP sessions this host must report in their place.
    pub(crate) fn set_silent_hosts(&self, hosts: &SilentHosts) {
        let keeping = hosts.iter().filter(|(_, host)| host.keeps_connections());
        let names: BTreeSet<Symbol> = keeping.map(|(name, _)| name.into()).collect();

        if *self.shared.silent_hosts.borrow() != names {
            self.shared.silent_hosts.send_replace(names);
            self.shared.moved.notify_one();
        }
    }

    /// Updates the data plane state that replication works from.
    pub fn set_snapshot(&self, snapshot: MapSnapshot) {
        // Hold the lock until the new state is published, because authorized records are written against it.
        let mut authority = self.shared.authority();
        let snapshot = Arc::new(snapshot);
        authority.observe(&snapshot);
        let before = self.shared.snapshot.send_replace(Arc::clone(&snapshot));
        drop(authority);

        let mut departed = self.departed.lock().unwrap_or_else(PoisonError::into_inner);
        let Effects { strays, takeover } = departed.record_changes(&before, &snapshot);
        if takeover {
            // The previous owner may not have replicated all flows to all peers.
            self.shared.for_each_outbox(Outbox::sweep);
        }
        if strays {
            self.shared.moved.notify_one();
        }
    }

    /// Reports stray connections although no table has changed.
    pub(crate) fn report_strays(&self) {
        self.shared.moved.notify_one();
    }

    /// Whether the initial NAT flow sync from any of `owners` is pending. False after a timeout, since some peers
    /// never sync.
    pub fn awaits<'a>(&self, owners: impl Iterator<Item = &'a str>) -> bool {
        self.shared.caught_up.is_sync_pending(owners)
    }

    pub fn report(&self) -> Report {
        let outboxes = self.shared.outboxes();
        let counters = &self.shared.counters;
        Report {
            sent: outboxes
                .values()
                .map(|(name, outbox)| (name.clone(), outbox.progress()))
                .collect(),
            translations: counters.translations.load(Ordering::Relaxed),
            strays: counters.strays.load(Ordering::Relaxed),
            refused: counters.refused.load(Ordering::Relaxed),
            trouble: self.discovery.as_ref().and_then(DiscoveryTask::last_error),
        }
    }

    /// Waits up to `within` until all earlier NAT flow changes are replicated.
    pub async fn flush(&self, within: Duration) {
        let deadline = Instant::now() + within;
        // Let the latest ring buffer events reach the outboxes.
        sleep(2 * ring_buffer::BATCH_WINDOW).await;
        while Instant::now() < deadline {
            if self.shared.outboxes().values().all(|(_, outbox)| outbox.is_settled()) {
                return;
            }
            sleep(Duration::from_millis(2)).await;
        }
        tracing::warn!("timed out replicating NAT flows; some connections may break on failover");
    }
}

impl Shared {
    fn snapshot(&self) -> Arc<MapSnapshot> {
        Arc::clone(&self.snapshot.borrow())
    }

    fn messenger(&self) -> Option<Messenger> {
        self.post.borrow().clone()
    }

    fn authority(&self) -> MutexGuard<'_, Authority> {
        self.authority.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn quarantines(&self) -> MutexGuard<'_, BTreeMap<String, Quarantine>> {
        self.quarantines.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn udp_sessions(&self) -> MutexGuard<'_, UdpSessions> {
        self.udp_sessions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn outboxes(&self) -> MutexGuard<'_, BTreeMap<NodeId, (String, Arc<Outbox>)>> {
        self.outboxes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn broadcast_sessions(&self) {
        let changes = self.sessions.news();
        if !changes.is_empty() {
            self.for_each_outbox(|outbox| outbox.sessions(&changes));
        }
    }

    fn for_each_outbox(&self, mut work: impl FnMut(&Outbox)) {
        for (_, outbox) in self.outboxes().values() {
            work(outbox);
        }
    }
}

/// Keeps one sender task running per peer.
async fn manage_senders(shared: Arc<Shared>, list: PeerList) {
    let mut post = shared.post.clone();
    let mut senders = JoinSet::new();
    let mut running = BTreeMap::<NodeId, AbortHandle>::new();

    loop {
        let hosts = shared.messenger().map(|post| post.hosts()).unwrap_or_default();
        for (_, sender) in running.extract_if(.., |node, _| !hosts.contains_key(node)) {
            sender.abort();
        }
        // Reap the tasks that have ended.
        while senders.try_join_next().is_some() {}
        shared.outboxes().retain(|node, _| hosts.contains_key(node));

        let mut started = 0;
        for (node, name) in hosts {
            if running.contains_key(&node) {
                continue;
            }

            let outbox = Arc::new(Outbox::default());
            shared.outboxes().insert(node, (name, Arc::clone(&outbox)));
            started += 1;
            let sender = sender::run(Arc::clone(&shared), node, outbox, Pace::stagger(started));
            running.insert(node, senders.spawn(sender));
        }

        // A large cluster checks its list of peers less often.
        let pause = shared.pace.borrow().pause();
        beat::sleep(POLL_INTERVAL + 8 * pause).await;
        if list == PeerList::Announced {
            // After discovery has ended, the senders still have flows to flush.
            let _ = post.changed().await;
        }
    }
}
