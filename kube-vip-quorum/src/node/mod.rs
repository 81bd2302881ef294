//! A quorum member: runs the state machines of [`crate::grant`] on openraft, the transport and the store.
//!
//! ```text
//! event_loop      timers: heartbeats, grant requests, elections, placement
//! handlers        RPCs from peers
//! admin           admin commands
//! membership      bootstrap, joining and leaving
//! backend_health  shared health check results
//! peer_messages   application messages
//! merge           split-brain recovery
//! links           peer clients and openraft's network
//! ```

mod admin;
mod backend_health;
mod event_loop;
#[cfg(feature = "testing")]
pub(crate) mod fuzzing;
mod handlers;
mod links;
mod membership;
mod merge;
mod peer_messages;
mod settings;
mod state;
mod wire;

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::{SnapshotPolicy, StepDownPolicy};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;

use self::links::{Links, Network};
use crate::cluster::{NodeId, Vip};
use crate::grant::{Election, Holder, LeaderState, Lease, Voter};
use crate::messaging::Receiver;
use crate::raft::{Applied, Raft};
use crate::readiness::{HealthAggregator, HealthReporter};
use crate::store::{Store, StoreError};
use crate::time::{Boot, Clock};
use crate::transport::{Limits, Server};

pub use admin::{AdminCommand, AdminError};
pub use kube_vip_types::quorum::even_number;
pub use settings::{Bootstrap, BootstrapProbe, Peer, ProbeFuture, Settings, SettingsError};
pub use state::{MemberStatus, NodeStatus, Role};

/// openraft's RPC timeout.
const REPLICATION_TIMEOUT: Duration = Duration::from_millis(100);

/// openraft accepts writes only for this long after a majority has answered, and rejects votes meanwhile. The grant
/// protocol has its own heartbeats and withholds votes itself, so this lease is never meant to end.
const LEADER_LEASE: Duration = Duration::from_hours(24);

/// Enforces VIP leases. The agent implements it in the kernel.
pub trait Fence: Send + Sync + 'static {
    /// Writes a lease, which must be in effect when this returns. Must not block for long.
    ///
    /// # Errors
    ///
    /// The previous lease remains in effect, so the VIP is not reported as released.
    fn write(&self, lease: &Lease) -> io::Result<()>;
}

/// Failure to start a quorum node.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Settings(#[from] SettingsError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(
        "failed to listen for peers at {address}: {cause}; `localPeer` must name an address \
         of this host and a free port"
    )]
    Listen { address: SocketAddr, cause: io::Error },
    #[error("failed to start Raft: {0}")]
    Raft(String),
}

/// A running quorum member. Dropping it acts like a crash: its leases expire at their deadlines.
pub struct Node {
    inner: Arc<Inner>,
    server: Server,
    tasks: JoinSet<()>,
    is_shut_down: bool,
}

/// Handle for submitting admin commands through a node. It stops working when the node stops.
#[derive(Clone)]
pub struct AdminClient(Arc<Inner>);

impl AdminClient {
    /// Gives an administrator's command to the leader, and waits for the result.
    ///
    /// # Errors
    ///
    /// There is no leader, it refused, or it did not confirm.
    pub async fn give(&self, command: AdminCommand) -> Result<(), AdminError> {
        self.0.submit(command).await
    }
}

struct Inner {
    settings: Settings,
    store: Store,
    raft: Raft,
    clock: Arc<dyn Clock>,
    fence: Arc<dyn Fence>,
    links: Arc<Links>,
    started: Boot,
    /// Locked while voting or campaigning, so that no heartbeat is acknowledged meanwhile.
    voter: tokio::sync::Mutex<Voter>,
    election: Mutex<Election>,
    leader_state: Mutex<Option<LeaderState>>,
    holder: Mutex<Holder>,
    vips: Mutex<BTreeMap<IpAddr, Vip>>,
    /// Local health check results, to be reported to the leader.
    reporter: Mutex<HealthReporter>,
    aggregator: Mutex<HealthAggregator>,
    /// When this host was last in sync with the leader; 0 if never.
    synced_at: Mutex<Boot>,
    /// Handler for application messages.
    receiver: Mutex<Option<Arc<dyn Receiver>>>,
    /// The configured peers.
    peers: Mutex<Vec<Peer>>,
    bootstrap: Mutex<Bootstrap>,
    applied: watch::Receiver<Applied>,
    status: watch::Sender<NodeStatus>,
    partial_snapshot: Mutex<Option<wire::SnapshotChunk>>,
    /// Serializes membership changes.
    membership_change: tokio::sync::Mutex<()>,
    /// Serializes the commands that change a member's record.
    host_records_lock: tokio::sync::Mutex<()>,
    /// When this host last campaigned because of a leadership transfer.
    transferred_at: Mutex<Option<Boot>>,
    wake: Notify,
    renew_now: Notify,
    /// Suppresses openraft's heartbeats before a transfer.
    raft_heartbeats_paused: AtomicBool,
    /// A graceful shutdown is in progress.
    leaving: AtomicBool,
    /// The leader rejected this host's join request, although the local log may still list it as a member.
    join_refused: AtomicBool,
    /// openraft has stopped, possibly without reporting an error.
    raft_stopped: AtomicBool,
    /// The event loop has stopped after a fatal error.
    failed: AtomicBool,
    /// Why this host has left its cluster, if it has.
    leave_reason: Mutex<Option<String>>,
    /// In-flight RPCs and proposals.
    tasks: Mutex<JoinSet<()>>,
}

impl Node {
    /// Opens the state directory, starts Raft, listens for peers, and spawns the node's background tasks.
    ///
    /// # Errors
    ///
    /// The settings are invalid, or the state directory or listen address is unusable.
    pub async fn start(
        settings: Settings,
        clock: Arc<dyn Clock>,
        fence: Arc<dyn Fence>,
    ) -> Result<Self, StartError> {
        settings.check()?;
        let store = Store::open(&settings.directory, &settings.name)?;

        // Before a restart, this host may have acknowledged a heartbeat that lets the leader grant VIPs for one lease
        // duration. It must not vote until that has passed. So the longest lease duration in use is kept on disk.
        let timing = settings.timing;
        let previous_lease_duration = store.lease();
        if timing.lease > previous_lease_duration {
            store.set_lease(timing.lease)?;
        }

        let started = clock.now();
        let voter = Voter::new(&timing, previous_lease_duration, started);
        let links = Arc::new(Links::new(&settings, store.clone()));
        let raft = start_raft(&store, Network(Arc::clone(&links))).await?;

        let inner = Arc::new(Inner {
            voter: tokio::sync::Mutex::new(voter),
            election: Mutex::new(Election::new(&timing)),
            leader_state: Mutex::default(),
            // Tracks the VIPs that this host holds.
            holder: Mutex::new(Holder::new(store.node())),
            vips: Mutex::new(settings.vips.clone()),
            reporter: Mutex::new(HealthReporter::new(random())),
            aggregator: Mutex::default(),
            synced_at: Mutex::default(),
            receiver: Mutex::default(),
            peers: Mutex::new(settings.peers.clone()),
            bootstrap: Mutex::new(settings.bootstrap),
            applied: store.machine().applied(),
            status: watch::Sender::new(NodeStatus::default()),
            partial_snapshot: Mutex::default(),
            membership_change: tokio::sync::Mutex::default(),
            host_records_lock: tokio::sync::Mutex::default(),
            // When a leader last handed its leadership to this host.
            transferred_at: Mutex::default(),
            wake: Notify::new(),
            renew_now: Notify::new(),
            raft_heartbeats_paused: AtomicBool::new(false),
            leaving: AtomicBool::new(false),
            join_refused: AtomicBool::new(false),
            raft_stopped: AtomicBool::new(false),
            failed: AtomicBool::new(false),
            leave_reason: Mutex::default(),
            tasks: Mutex::default(),
            settings,
            store,
            raft,
            clock,
            fence,
            links,
            started,
        });

        let server = listen(&inner).await?;

        let mut tasks = JoinSet::new();
        tasks.spawn(event_loop::run(Arc::clone(&inner)));
        tasks.spawn(membership::run(Arc::clone(&inner)));
        Ok(Self { inner, server, tasks, is_shut_down: false })
    }

    pub fn id(&self) -> NodeId {
        self.inner.store.node()
    }

    /// The listen address.
    pub fn address(&self) -> SocketAddr {
        self.server.address()
    }

    /// Number of rejected incoming connections.
    pub fn refused(&self) -> u64 {
        self.server.refused()
    }

    /// Watches this node's role, leases and membership.
    pub fn standing(&self) -> watch::Receiver<NodeStatus> {
        self.inner.status.subscribe()
    }

    /// Watches the locally applied cluster state.
    pub fn applied(&self) -> watch::Receiver<Applied> {
        self.inner.applied.clone()
    }

    /// Sets whether this host can serve VIPs. If not, they move to other hosts.
    pub fn set_eligible(&self, is_eligible: bool) {
        let leaving = self.inner.leaving.load(Ordering::Relaxed);
        self.inner.holder.lock().set_eligible(is_eligible && !leaving);
        self.inner.renew_now.notify_one();
    }

    /// Sets whether this host is only a reserve, which gets a VIP only if no other host can take it.
    pub fn set_reserve(&self, is_reserve: bool) {
        self.inner.holder.lock().set_reserve(is_reserve);
    }

    /// Updates this host's configured VIPs. The leader's list applies to the whole cluster.
    pub fn set_vips(&self, vips: BTreeMap<IpAddr, Vip>) {
        *self.inner.vips.lock() = vips;
        self.inner.wake.notify_one();
    }

    /// Updates the configured peers. Membership is changed separately, by [`AdminCommand::Admit`] and
    /// [`AdminCommand::Remove`].
    pub fn set_peers(&self, peers: Vec<Peer>) {
        *self.inner.peers.lock() = peers;
    }

    /// Sets whether this host may bootstrap a cluster.
    pub fn set_bootstrap(&self, bootstrap: Bootstrap) {
        *self.inner.bootstrap.lock() = bootstrap;
    }

    /// Runs a command on the leader.
    ///
    /// # Errors
    ///
    /// There is no leader, it refused, or it did not confirm.
    pub async fn order(&self, order: AdminCommand) -> Result<(), AdminError> {
        self.inner.submit(order).await
    }

    /// Returns a client that submits admin commands (orders) through this node.
    ///
    /// The client shares only the node's state. The node's tasks still stop when the node does.
    pub fn orders(&self) -> AdminClient {
        AdminClient(Arc::clone(&self.inner))
    }

    /// Shuts down gracefully: hands over the VIPs within a few milliseconds, then the leadership within a few
    /// hundred.
    pub async fn stop(mut self) {
        self.inner.leave().await;
        self.shut_down().await;
    }

    /// Stops without a handover, and unlocks the state directory before returning.
    pub async fn abort(mut self) {
        self.shut_down().await;
    }

    /// Stops the node: its tasks, its listener and Raft, and then closes the store.
    async fn shut_down(&mut self) {
        self.is_shut_down = true;
        self.tasks.abort_all();
        while self.tasks.join_next().await.is_some() {}

        self.server.close().await;
        if let Err(error) = self.inner.raft.shutdown().await {
            tracing::warn!(%error, "failed to shut down Raft");
        }
        self.inner.tasks.lock().abort_all();

        // Closing the store may block on disk I/O.
        let store = self.inner.store.clone();
        let _ = tokio::task::spawn_blocking(move || store.close()).await;
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // openraft's tasks keep running unless they are shut down explicitly.
        if !self.is_shut_down
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            self.inner.tasks.lock().abort_all();
            let raft = self.inner.raft.clone();
            runtime.spawn(async move { raft.shutdown().await });
        }
    }
}

/// Listens for peers. If that fails, stops Raft and closes the store.
async fn listen(inner: &Arc<Inner>) -> Result<Server, StartError> {
    let address = inner.settings.listen;
    let protection = inner.settings.protection.clone();
    match Server::listen(address, protection, Limits::default(), Arc::clone(inner)).await {
        Ok(server) => Ok(server),
        Err(cause) => {
            let _ = inner.raft.shutdown().await;
            inner.store.close();
            Err(StartError::Listen { address, cause })
        }
    }
}

/// Starts openraft on `store`, with its own timers turned off.
async fn start_raft(store: &Store, network: Network) -> Result<Raft, StartError> {
    let timeout_ms = REPLICATION_TIMEOUT.as_millis() as u64;
    let config = openraft::Config {
        cluster_name: String::from("kube-vip"),
        // The node's event loop triggers heartbeats and elections.
        enable_tick: false,
        enable_heartbeat: false,
        enable_elect: false,
        // So the first two durations are only RPC timeouts. openraft requires them to ascend.
        heartbeat_interval: timeout_ms,
        election_timeout_min: timeout_ms + 1,
        election_timeout_max: LEADER_LEASE.as_millis() as u64,
        removed_leader_step_down: StepDownPolicy::After(0),
        install_snapshot_timeout: 5000,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(1000),
        max_in_snapshot_log_to_keep: 200,
        purge_batch_size: 100,
        ..openraft::Config::default()
    };

    let config = config.validate().map_err(|error| StartError::Raft(error.to_string()))?;
    let raft = Raft::new(store.node(), Arc::new(config), network, store.log(), store.machine());
    raft.await.map_err(|error| StartError::Raft(error.to_string()))
}

impl Inner {
    /// Spawns a task that is aborted when the node stops.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.tasks.lock();
        // Remove finished tasks, so that the set does not grow without bound.
        while tasks.try_join_next().is_some() {}
        tasks.spawn(task);
    }

    fn configured_peers(&self) -> Vec<Peer> {
        self.peers.lock().clone()
    }

    fn bootstrap_policy(&self) -> Bootstrap {
        *self.bootstrap.lock()
    }
}

/// The leader state, if this host leads and has applied a log entry of its own term. Before that, `applied` may lack
/// entries that earlier leaders have committed.
fn caught_up_leader_state<'a>(
    leader_state: &'a mut Option<LeaderState>,
    applied: &Applied,
) -> Option<&'a mut LeaderState> {
    let term_of_last_entry = applied.tenure;
    leader_state.as_mut().filter(|state| term_of_last_entry == Some(state.id()))
}

/// A random number, or 0 if `getrandom` fails.
fn random() -> u64 {
    getrandom::u64().unwrap_or(0)
}
