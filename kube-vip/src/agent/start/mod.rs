//! Startup: preflight checks and locks, then data plane, sources, election, drivers and tasks.

mod checks;
mod dataplane;
mod election;

use std::sync::Arc;

use anyhow::Context as _;
use kube_vip_kubernetes::client::Access;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Mutex, Notify, mpsc, watch};
use tokio::time::Instant;
use tracing::warn;

pub(crate) use self::checks::check_file;
use self::dataplane::FencedHost;
use self::election::ElectionSetup;
use super::backlog::Collector;
use super::clock::{self, SharedWriter};
use super::configuration::Configs;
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
use super::tasks::EVENT_QUEUE_LEN;
use super::upgrade::{Link, Predecessor};
use crate::config::Config;
use crate::connections::Monitor;
use crate::drivers::conntrack::Conntrack;
use crate::drivers::dataplane::Ipv6Upgrade;
use crate::drivers::peers::{Discovery, Peers};
use crate::drivers::proxy::Proxies;
use crate::election::kubernetes::{Candidacy, ElectionStore};
use crate::election::{LoopIteration, STALL_TIMEOUT};
use crate::features::{self, Startup};
use crate::linux::{capabilities, descriptors, run_dir};
use crate::plan::Pace;
use crate::sources::Source;
use crate::sources::links::{self, Links};
use crate::status::api::ConnectionEvents;
use crate::status::{AgentSocket, HttpServer, VipLocks};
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
    let collector = Collector::start(config.clone(), ports.clone(), changes);

    let CheckedHost { links, dir, mut configs } = check_host(config, preload).await?;
    let config = Arc::clone(&configs.active);

    let predecessor = upgrade_role.predecessor();
    // In an upgrade, the predecessor must release the locks first. If it had eBPF programs, this agent needs them too.
    let needs_programs = match predecessor {
        Some(link) => link.await_release()?,
        None => false,
    };

    // Claim the instance and its VIPs.
    let _lock = preload.lock(&dir, &config.instance)?;
    configs.locks.change(config.vips.addresses().copied())?;
    let socket = AgentSocket::bind(&dir, &config.instance).await?;
    let dump = signal(SignalKind::user_defined1())?;
    for warning in config.warnings() {
        warn!("{warning}");
    }

    // Open the data plane. It answers for no elected VIP until this host wins it.
    let has_lease = matches!(candidacy, Some(Candidacy { by: ElectionStore::Lease { .. }, .. }));
    let mut host =
        FencedHost::open(&config, &links, &dir, preload, has_lease, needs_programs).await?;
    let heartbeat = watch::Sender::new(Instant::now());
    host.report_progress_to(heartbeat.clone());
    host.addresses.end_with(signals.received());

    let view = View::beginning(Arc::clone(&config), ports, links);
    let mut sources = start_sources(&view, cluster.as_ref(), &host).await?;

    // Start the optional features from the newest configuration. It is not validated yet, so keep the instance name,
    // whose change will be refused.
    let (backlog, mut changes) = collector.finish().await?;
    let features = features::start(Startup {
        config: &Config { instance: config.instance.clone(), ..backlog.config.clone() },
        changes: &mut changes,
        cluster: cluster.as_ref().map(Cluster::access),
        wake: &sources.features,
    })?;

    // Start the election.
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

    // Nothing fails from here on.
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

    let saved_state = api.as_ref().map(|api| api.saved().clone()).unwrap_or_default();
    saved_state.start_saving();
    let instance = config.instance.clone();
    drop(config);

    // Assemble the agent.
    let (connections, monitoring) = Monitor::new(
        &view,
        sources.links.clone(),
        drivers.dataplane.handshakes(),
        drivers.peers.as_deref().map(Peers::bulletin),
    );
    let needs_prebuild = view.ports.len() > PREBUILD_THRESHOLD;
    let state = State::new(&name, view, sources.probes.clone(), connections, drivers, cluster, api);
    let plan_requested = Arc::clone(&state.plan_requested);

    let (query_sender, queries) = mpsc::channel(QUERY_QUEUE_LEN);
    let mut agent = Agent {
        phase: Phase::Serving,
        last_iteration: LoopIteration::since(Instant::now()),
        configs,
        sources,
        peers: PeerVerdicts::new(&instance),
        convergence: Convergence::default(),
        inheritance: Inheritance::new(&state.view, Instant::now()),
        election,
        conflict_detector: host.conflict_detector,
        local_connections: LocalConnections::default(),
        handover: Handover::default(),
        planner: Planner::new(state.connections.inputs()),
        sysctls: host.sysctls,
        sessions,
        ipv6_upgrade: Ipv6Upgrade::default(),
        is_audit_due: true,
        snapshot: SavedSnapshot::default(),
        has_untested_ipv6: false,
        connection_events: ConnectionEvents::default(),
        http: HttpServer::new(query_sender, heartbeat.subscribe(), STALL_TIMEOUT),
        heartbeat,
        state: Arc::new(Mutex::new(state)),
    };

    // Start the background tasks.
    let (claim_sender, claims) = mpsc::channel(EVENT_QUEUE_LEN);
    let mut tasks = agent.spawn_tasks(claim_sender).await;
    let (upgrade_sender, upgrades) = mpsc::channel(1);
    let is_upgradable = !matches!(upgrade_role, UpgradeRole::NotUpgradable);
    let upgrade_sender = is_upgradable.then_some(upgrade_sender);
    let requests = agent.serve_requests(socket, queries, dump, upgrade_sender);
    tasks.set.spawn(monitoring);

    // The clock outlives the other tasks, because peers forward to this host until it has left.
    let clock_writer = Arc::new(Mutex::new(host.clock_writer));
    let clock_stalled = agent.spawn_clock(&clock_writer);

    // In an upgrade, status requests are served only after the takeover, so that they never see an agent without VIPs.
    if let Some(link) = predecessor {
        agent.succeed(link).await;
    }
    tasks.set.spawn(requests);

    // Catch up with the configuration changes that arrived during the start.
    for update in backlog.into_updates() {
        agent.apply_change(update).await;
    }
    if needs_prebuild {
        agent.prebuild_tables().await;
    }

    let mut events =
        Events { changes, claims, contested_vips, clock_stalled, plan_requested, upgrades };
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
    let locks = VipLocks::acquire(&dir, &config.instance, [])?;
    let configs = Configs::new(config, &links, locks);
    checks::check(&configs.active, &links)?;
    Ok(CheckedHost { links, dir, configs })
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

    // Firewall rules affect the plan only in Kubernetes. A plain host keeps the fast path, for which its rules were
    // written.
    sources.watch_firewall(cluster.is_some_and(has_load_balancers)).await;

    // A service proxy, such as kube-proxy, learns a Service's address from the status that this agent writes.
    if let Some(cluster) = cluster
        && cluster.manager.services.as_ref().is_some_and(|services| services.writes)
    {
        sources.look_for_service_proxy(cluster.server.clone());
    }

    // The first plan must not return to a node that the previous agent knew to be dead.
    if host.is_inherited && cluster.is_some() && Pace::of(view).is_small() {
        peers::monitor(view, &sources);
    }

    let has_programs = host.dataplane.unavailable.is_none();
    if has_programs && sources.expects_services {
        sources.watch_routes().await?;
    }

    // Clients may already be arriving, as on a node where Go kube-vip has just exited.
    let forwards_services = has_programs && sources.expects_services && !view.ports.is_empty();
    if host.is_inherited || forwards_services {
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

impl Agent {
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

    /// Completes an upgrade: takes over from the old agent at `link`, and applies the first plan. The old agent is then
    /// told to stop accepting, and is followed until its last connection has ended.
    async fn succeed(&mut self, link: &Link) {
        self.take_over(link).await;
        self.reconcile().await;
        self.state.lock().await.draining.follow(link.clone());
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
