//! Startup: preflight checks and locks, then data plane, sources, election, drivers and tasks.

mod checks;
mod dataplane;
mod election;

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use kube_vip_kubernetes::client::Access;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{Mutex, Notify, mpsc, watch};
use tokio::time::Instant;
use tracing::warn;

pub(crate) use self::checks::check_file;
use self::dataplane::FencedHost;
use self::election::ElectionSetup;
use super::backlog::Collector;
use super::clock::{self, SharedWriter};
use super::configuration::Configs;
use super::conflict_detection::ConflictDetector;
use super::convergence::Convergence;
use super::drivers::{self, Drivers};
use super::handover::Handover;
use super::inheritance::Inheritance;
use super::kubernetes::{Cluster, saved};
use super::local_connections::LocalConnections;
use super::main_loop::{Events, Exit};
use super::peers::{self, PeerVerdicts};
use super::preload::{self, Preload};
use super::reconcile::Planner;
use super::rollback::RunDir;
use super::signals::Signals;
use super::sources::Sources;
use super::state::{Agent, Phase, State};
use super::status::SavedSnapshot;
use super::tasks::{EVENT_QUEUE_LEN, Tasks};
use super::upgrade::{Link, Predecessor};
use crate::config::{Config, ConfigError};
use crate::connections::Monitor;
use crate::drivers::conntrack::Conntrack;
use crate::drivers::dataplane::{Ipv6Upgrade, Sessions, Sysctls};
use crate::drivers::peers::{Discovery, Peers};
use crate::drivers::proxy::Proxies;
use crate::election::kubernetes::{Candidacy, ElectionStore};
use crate::election::{Election, LoopIteration, STALL_TIMEOUT};
use crate::features::{self, Startup};
use crate::linux::{capabilities, descriptors, run_dir};
use crate::plan::Pace;
use crate::sources::links::{self, Links};
use crate::sources::{Change, Source};
use crate::status::api::ConnectionEvents;
use crate::status::{AgentSocket, HttpQuery, HttpServer, InstanceLock, VipLocks};
use crate::view::View;

/// Queue length for queries from the HTTP endpoints.
const QUERY_QUEUE_LEN: usize = 16;

/// With more Service ports than this, building the tables is slow, so it is done once, before any VIP is acquired.
const PREBUILD_THRESHOLD: usize = 50;

/// Startup parameters of an agent.
pub(crate) struct Setup {
    pub(crate) source: Source,
    /// Keep the data plane on SIGTERM, regardless of the configuration.
    pub(crate) keep_on_exit: bool,
    /// Parameters for Lease or etcd election.
    pub(crate) candidacy: Option<Candidacy>,
    /// Peer discovery, with Lease election.
    pub(crate) discovery: Option<Discovery>,
    pub(crate) cluster: Option<Cluster>,
    pub(crate) api: Option<Access>,
}

/// How this process takes part in upgrades.
pub(super) enum UpgradeRole {
    /// A Pod, or another program's library, cannot be replaced.
    NotUpgradable,
    First,
    Successor(Link),
}

impl UpgradeRole {
    /// The link to the agent that this one replaces, in an upgrade.
    fn predecessor(&self) -> Option<&Link> {
        match self {
            Self::Successor(link) => Some(link),
            Self::NotUpgradable | Self::First => None,
        }
    }
}

/// Starts all parts of an agent, runs its main loop, and shuts it down. A startup error leaves the host unchanged.
/// `preload` loads the eBPF programs in the background.
///
/// Returns `Some` if an upgrade has ended the agent: the part that must still hand over to the new process.
pub(super) async fn run(
    setup: Setup,
    upgrade_role: UpgradeRole,
    preload: &mut Preload,
    signals: &mut Signals,
) -> anyhow::Result<Option<Predecessor>> {
    let Setup { source, keep_on_exit, candidacy, discovery, mut cluster, api } = setup;
    let Source { name, config, ports, changes } = source;

    // The start takes seconds. Collect the configuration changes that arrive meanwhile.
    let collector = Collector::start(config.clone(), ports.clone(), changes);

    let CheckedHost { links, dir, mut configs } = check_host(config, preload).await?;
    let config = Arc::clone(&configs.active);

    // In an upgrade, wait until the predecessor has released the locks. It answers whether it had eBPF programs, in
    // which case this agent needs them too.
    let predecessor = upgrade_role.predecessor();
    let needs_programs = match predecessor {
        Some(link) => link.await_release()?,
        None => false,
    };

    let (_instance_lock, socket) =
        claim_instance(&config, &dir, &mut configs.locks, preload).await?;
    let dump_signal = signal(SignalKind::user_defined1())?;
    for warning in config.warnings() {
        warn!("{warning}");
    }

    // Open the data plane. It answers for no elected VIP until this host wins it.
    let has_lease = matches!(candidacy, Some(Candidacy { by: ElectionStore::Lease { .. }, .. }));
    let mut host =
        FencedHost::open(&config, &links, &dir, preload, has_lease, needs_programs).await?;
    let heartbeat = watch::Sender::new(Instant::now());
    host.report_progress_to(heartbeat.clone());

    // Adding thousands of addresses takes seconds, so a shutdown signal interrupts it.
    host.addresses.end_with(signals.received());

    let view = View::beginning(Arc::clone(&config), ports, links);
    let mut sources = start_sources(&view, cluster.as_ref(), &host).await?;

    // Start the optional features from the newest configuration. That one is not validated yet. Validation would refuse
    // a changed instance name, so the original name is used.
    let (backlog, mut changes) = collector.finish().await?;
    let features = features::start(Startup {
        config: &Config { instance: config.instance.clone(), ..backlog.config.clone() },
        changes: &mut changes,
        cluster: cluster.as_ref().map(Cluster::access),
        // Through this, a feature wakes the main loop.
        wake: &sources.features,
    })?;

    // Start the election. It reports the VIPs of this host for which another agent answers too, as "contested".
    let (contested_sender, contested_vips) = mpsc::channel(EVENT_QUEUE_LEN);
    let election_setup = ElectionSetup {
        config: &config,
        candidacy,
        discovery,
        cluster: cluster.as_mut(),
        dataplane: &mut host.dataplane,
        sources: &mut sources,
        heartbeat: heartbeat.subscribe(),
        contested: contested_sender,
        is_successor: predecessor.is_some(),
    };
    let (election, peers) = election_setup.start().await?;
    let sessions = host.dataplane.sessions().unwrap_or_default();
    let announcers = drivers::announcers(&config, &host.dataplane, heartbeat.subscribe())?;

    // Nothing fails from here on, so `commit` disarms the data plane's rollback.
    let drivers = Drivers {
        addresses: host.addresses,
        conntrack: Conntrack::default(),
        proxies: Proxies::default(),
        dataplane: host.dataplane.commit(),
        announcers,
        features,
        peers,
    };
    sources.start_checks(&config).await;

    // In Kubernetes, start to save the watched objects to disk.
    let saved_state = api.as_ref().map(|api| api.saved().clone()).unwrap_or_default();
    saved_state.start_saving();
    let instance = config.instance.clone();

    // Do not keep the first configuration in memory for the agent's whole life.
    drop(config);

    // Assemble the agent. The connection monitor exchanges its results with the peers over a `bulletin` channel.
    let (connections, monitor_task) = Monitor::new(
        &view,
        sources.links.clone(),
        drivers.dataplane.handshakes(),
        drivers.peers.as_deref().map(Peers::bulletin),
    );
    // Many tables take long to build, so that is done before this host acquires any VIP.
    let needs_prebuild = view.ports.len() > PREBUILD_THRESHOLD;
    let state = State::new(&name, view, sources.probes.clone(), connections, drivers, cluster, api);
    let plan_requested = Arc::clone(&state.plan_requested);

    let (query_sender, queries) = mpsc::channel(QUERY_QUEUE_LEN);
    let components = Components {
        configs,
        sources,
        election,
        conflict_detector: host.conflict_detector,
        sysctls: host.sysctls,
        sessions,
        heartbeat,
    };
    let mut agent = Agent::new(components, state, query_sender);

    let inputs = Inputs { socket, queries, dump_signal, changes, contested_vips, plan_requested };
    let clock_writer = Arc::new(Mutex::new(host.clock_writer));
    let (mut tasks, mut events) =
        agent.start_serving(inputs, monitor_task, &clock_writer, &upgrade_role).await;

    // Catch up with the configuration changes that arrived during the start.
    for update in backlog.into_updates() {
        agent.apply_change(update).await;
    }
    if needs_prebuild {
        agent.prebuild_tables().await;
    }

    let exit = agent.main_loop(&mut events, &mut tasks, signals, keep_on_exit).await;
    tasks.set.shutdown().await;

    match exit {
        Exit::Shutdown(mode) => {
            agent.shut_down(mode).await;
            saved::close(&saved_state, &instance, mode).await;
            Ok(None)
        }
        Exit::Upgrade(upgrade) => Ok(Some(agent.retire(upgrade, clock_writer).await)),
    }
}

/// A host that can run the configuration, and on which nothing is claimed yet.
struct CheckedHost {
    links: Links,
    dir: RunDir,
    configs: Configs,
}

/// Checks this process's capabilities, and `config` against the host. The eBPF programs start loading meanwhile.
async fn check_host(config: Config, preload: &mut Preload) -> anyhow::Result<CheckedHost> {
    capabilities::check()?;
    preload.start(&config.limits);
    descriptors::raise_limit();

    let links = links::snapshot().await.context("failed to list network interfaces")?;
    let dir = RunDir::new(run_dir());
    // This only creates the empty set of locks. `Configs::new` locks the VIPs.
    let no_vips_yet = [];
    let locks = VipLocks::acquire(&dir, &config.instance, no_vips_yet)?;

    // `configs.active` is `config` without the VIPs that this host cannot serve, such as those that another instance
    // has locked.
    let configs = Configs::new(config, &links, locks);
    checks::check(&configs.active, &links)?;
    Ok(CheckedHost { links, dir, configs })
}

/// Locks the instance and its VIPs against other agents on this host, and binds the control socket in `dir`.
async fn claim_instance(
    config: &Config,
    dir: &Path,
    vip_locks: &mut VipLocks,
    preload: &mut Preload,
) -> anyhow::Result<(InstanceLock, AgentSocket)> {
    let instance_lock = preload.lock(dir, &config.instance)?;
    vip_locks.change(config.vips.addresses().copied())?;
    let socket = AgentSocket::bind(dir, &config.instance).await?;
    Ok((instance_lock, socket))
}

/// Starts the background tasks that observe the network for this agent. If traffic may arrive at once, also waits
/// briefly for the first probes of the peers.
async fn start_sources(
    view: &View,
    cluster: Option<&Cluster>,
    host: &FencedHost,
) -> anyhow::Result<Sources> {
    let mut sources = Sources::start(&view.config, &view.ports).await?;
    sources.expects_services =
        cluster.is_some_and(|cluster| preload::balances_services(&cluster.manager));

    // The host's firewall rules affect the plan only in Kubernetes. On a plain host they merely cause warnings, because
    // its administrator is expected to have adapted the rules to kube-vip's eBPF forwarding.
    let firewall_affects_plan = cluster.is_some_and(has_load_balancers);
    sources.watch_firewall(firewall_affects_plan).await;

    // A service proxy, such as kube-proxy, learns the Services' addresses from their status. So it matters only if this
    // agent writes the Services' status.
    if let Some(cluster) = cluster
        && cluster.manager.services.as_ref().is_some_and(|services| services.writes)
    {
        sources.look_for_service_proxy(cluster.server.clone());
    }

    // An inherited data plane may be avoiding a dead node. Start the heartbeats early, so that this agent finds that
    // node dead too before its first plan. This is limited to small clusters, in which every host checks all peers at
    // the full rate.
    let inherits_data_plane = host.is_inherited;
    if inherits_data_plane && cluster.is_some() && Pace::of(view).is_small() {
        peers::update_heartbeat_targets(view, &sources);
    }

    let has_programs = host.dataplane.unavailable.is_none();
    if has_programs && sources.expects_services {
        sources.watch_routes().await?;
    }

    // Clients may already be arriving, as on a node where Go kube-vip has just exited.
    let forwards_services = has_programs && sources.expects_services && !view.ports.is_empty();
    if inherits_data_plane || forwards_services {
        sources.await_next_hops(&view.config).await;
        sources.start_probes(view).await;
    }
    Ok(sources)
}

/// Whether this agent serves Services or balances the control plane.
fn has_load_balancers(Cluster { manager, .. }: &Cluster) -> bool {
    let control_plane = manager.control_plane.as_ref();
    manager.services.is_some() || control_plane.is_some_and(|plane| plane.balancer.is_some())
}

/// The parts of an [`Agent`] that are started before it.
struct Components {
    configs: Configs,
    sources: Sources,
    election: Box<dyn Election>,
    conflict_detector: Option<ConflictDetector>,
    sysctls: Sysctls,
    sessions: Sessions,
    heartbeat: watch::Sender<Instant>,
}

/// Where an agent's requests and events come from.
struct Inputs {
    socket: AgentSocket,
    queries: mpsc::Receiver<HttpQuery>,
    dump_signal: Signal,
    changes: mpsc::Receiver<Result<Change, ConfigError>>,
    contested_vips: mpsc::Receiver<Vec<IpAddr>>,
    plan_requested: Arc<Notify>,
}

impl Agent {
    /// Assembles an agent that has made no plan yet. Its HTTP endpoints send their queries to `query_sender`.
    fn new(components: Components, state: State, query_sender: mpsc::Sender<HttpQuery>) -> Self {
        Self {
            phase: Phase::Serving,
            last_iteration: LoopIteration::since(Instant::now()),
            configs: components.configs,
            sources: components.sources,
            peers: PeerVerdicts::new(&state.config.instance),
            convergence: Convergence::default(),
            inheritance: Inheritance::new(&state.view, Instant::now()),

            election: components.election,
            conflict_detector: components.conflict_detector,
            local_connections: LocalConnections::default(),
            handover: Handover::default(),

            planner: Planner::new(state.connections.inputs()),
            sysctls: components.sysctls,
            sessions: components.sessions,
            ipv6_upgrade: Ipv6Upgrade::default(),
            is_audit_due: true,

            snapshot: SavedSnapshot::default(),
            has_untested_ipv6: false,
            connection_events: ConnectionEvents::default(),
            http: HttpServer::new(query_sender, components.heartbeat.subscribe(), STALL_TIMEOUT),
            heartbeat: components.heartbeat,
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// Starts the tasks that run beside the main loop, including the `connection_monitor`. In an upgrade, also takes
    /// over from the old agent. Returns those tasks, and the events for which the main loop must wait.
    async fn start_serving(
        &mut self,
        inputs: Inputs,
        connection_monitor: impl Future<Output = ()> + Send + 'static,
        clock_writer: &SharedWriter,
        upgrade_role: &UpgradeRole,
    ) -> (Tasks, Events) {
        let Inputs { socket, queries, dump_signal, changes, contested_vips, plan_requested } =
            inputs;
        let (claim_sender, claims) = mpsc::channel(EVENT_QUEUE_LEN);
        let mut tasks = self.spawn_tasks(claim_sender).await;

        let (upgrade_sender, upgrades) = mpsc::channel(1);
        let is_upgradable = !matches!(upgrade_role, UpgradeRole::NotUpgradable);
        let upgrade_sender = is_upgradable.then_some(upgrade_sender);
        let request_server = self.serve_requests(socket, queries, dump_signal, upgrade_sender);
        tasks.set.spawn(connection_monitor);

        // This task shows the peers that the agent is alive, so that they keep forwarding to this host. It is not one
        // of `tasks`, because it must also run during the shutdown.
        let clock_stalled = self.spawn_clock(clock_writer);

        // In an upgrade, requests are served only after the takeover, so that they never see an agent without VIPs.
        if let Some(old_agent) = upgrade_role.predecessor() {
            self.complete_upgrade(old_agent).await;
        }
        tasks.set.spawn(request_server);

        let events =
            Events { changes, claims, contested_vips, clock_stalled, plan_requested, upgrades };
        (tasks, events)
    }

    /// Spawns the task that advances the eBPF programs' clock, and returns the signal that the clock has stalled.
    fn spawn_clock(&self, writer: &SharedWriter) -> Arc<Notify> {
        let stalled = Arc::new(Notify::new());
        tokio::spawn(clock::advance(
            Arc::clone(writer),
            self.heartbeat.subscribe(),
            Arc::clone(&stalled),
        ));
        stalled
    }

    /// Completes an upgrade: takes over from the old agent, and applies the first plan. `old_agent` is the socket to
    /// that process.
    async fn complete_upgrade(&mut self, old_agent: &Link) {
        self.take_over(old_agent).await;
        self.reconcile().await;
        // Tell the old agent to stop accepting, and track its open connections until the last one has ended.
        self.state.lock().await.draining.follow(old_agent.clone());
    }

    /// Builds the load balancing tables before this host acquires any VIP. Otherwise the kernel would answer for the
    /// VIP, and refuse clients, until they are ready. A data plane inherited from a previous agent already has them.
    async fn prebuild_tables(&mut self) {
        self.sources.await_next_hops(&self.configs.active).await;

        if self.state.lock().await.drivers.dataplane.started_empty() {
            self.phase = Phase::Preparing;
            self.reconcile().await;
            self.phase = Phase::Serving;
        }
    }
}
