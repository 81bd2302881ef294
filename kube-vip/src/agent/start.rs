//! Startup: preflight checks and locks, then data plane, sources, election, drivers and tasks.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, bail};
use kube_vip_kubernetes::annotation::SERVICES_PEER;
use kube_vip_kubernetes::client::Access;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{Mutex, Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::warn;

use super::backlog::Collector;
use super::conflict_detection::ConflictDetector;
use super::convergence::Convergence;
use super::diagnose;
use super::drivers::{self, Drivers};
use super::handover::Handover;
use super::inheritance::Inheritance;
use super::kubernetes::{Cluster, saved};
use super::local_connections::LocalConnections;
use super::main_loop::{Events, Tasks};
use super::peers::PeerVerdicts;
use super::preload::{Preload, likely_hook};
use super::pruning::prune;
use super::rollback::{Rollback, RunDir};
use super::signals::Signals;
use super::sources::Sources;
use super::state::{Agent, Phase, State};
use super::status::SavedSnapshot;
use super::{affinity, clock, nat_next_hops, requests};
use crate::config::{self, Config};
use crate::connections::Monitor;
use crate::drivers::addresses::Addresses;
use crate::drivers::conntrack::Conntrack;
use crate::drivers::dataplane::ebpf::attach::egress_attach_error;
use crate::drivers::dataplane::ebpf::hidden_pins;
use crate::drivers::dataplane::{Driver, Ipv6Upgrade, Sysctls};
use crate::drivers::peers::{Discovery, Identity, Peers};
use crate::drivers::proxy::Proxies;
use crate::election::fixed::Fixed;
use crate::election::kubernetes::group::GroupTasks;
use crate::election::kubernetes::{Candidacy, Candidates, ElectionStore};
use crate::election::quorum::Member;
use crate::election::vrrp::Groups;
use crate::election::{self, Election, LoopIteration, STALL_TIMEOUT};
use crate::features::{self, Startup};
use crate::linux::{capabilities, descriptors, memory, run_dir};
use crate::plan::{HeldAddress, Pace};
use crate::settings::LinkDownPolicy;
use crate::sources::Source;
use crate::sources::links::{self, Links};
use crate::sources::preflight::{
    add_backend_links, check_host, check_host_ports, use_primary_names,
};
use crate::status::api::ConnectionEvents;
use crate::status::history::conflicts::Claim;
use crate::status::{AgentSocket, HttpQuery, HttpServer, VipLocks};
use crate::view::View;

/// Queue length for eBPF events.
const EVENT_QUEUE_LEN: usize = 64;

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

/// Runs an agent until shutdown. A startup error leaves the host unchanged.
pub(super) async fn run(
    setup: Setup,
    preload: &mut Preload,
    signals: &mut Signals,
) -> anyhow::Result<()> {
    let Setup { source, keep_on_exit, candidacy, discovery, mut cluster, api } = setup;
    let Source { name, mut config, ports, changes } = source;
    let collector = Collector::start(config.clone(), ports.clone(), changes);
    capabilities::check()?;
    preload.resize(&config.limits);
    descriptors::raise_limit();
    let links = links::snapshot().await.context("failed to list network interfaces")?;
    let dir = RunDir::of(run_dir());
    let mut locks = VipLocks::acquire(&dir, &config.instance, [])?;
    let read = config.clone();
    let is_pruned = prune(&mut config, &links, &mut locks);
    check(&config, &links)?;
    let _lock = preload.lock(&dir, &config.instance)?;
    locks.change(config.vips.addresses().copied())?;
    let socket = AgentSocket::bind(&dir, &config.instance).await?;
    let dump = signal(SignalKind::user_defined1())?;
    config.warnings().iter().for_each(|warning| warn!("{warning}"));
    let config = Arc::new(config);

    let uplinks =
        config.interfaces().filter_map(|name| Some((name.clone(), links.get(name)?.index)));
    let uplinks: BTreeMap<String, u32> = uplinks.collect();
    let hook = likely_hook(config.xdp_mode, config.interfaces(), &links);
    let preloaded = preload.programs().await;
    let mut addresses = Addresses::new(&config.instance);
    remove_unfenced(&mut addresses, &config).await;
    let obstacle = match hidden_pins::find(&config.instance, uplinks.values().copied()).await {
        Some(reason) => Some(reason.to_owned()),
        None => uplinks.iter().find_map(|(name, index)| egress_attach_error(name, *index)),
    };
    let dataplane = match obstacle {
        Some(reason) => {
            drop(preloaded);
            Driver::without_ebpf(&config.instance, reason)
        }
        None => Driver::open_for(hook, &config.instance, &config.limits, preloaded),
    };
    let mut dataplane = Rollback::of(dataplane, &config.vips, &links);
    // Until the clock is set, the eBPF programs report to peers that no agent is running.
    let mut clock_writer = dataplane.clock_writer();
    clock_writer.set()?;
    // A previous agent has already run conflict detection for inherited VIPs. A Lease records which ones.
    let is_inherited = dataplane.unavailable.is_none() && !dataplane.started_empty();
    let has_lease = matches!(candidacy, Some(Candidacy { by: ElectionStore::Lease { .. }, .. }));
    let conflict_detector =
        (has_lease || !is_inherited).then(|| ConflictDetector::start(&config, &links));
    if config.election.fails_over() {
        dataplane.expire_rules();
    }
    dataplane.silence(uplinks, config.vips.elected())?;
    let parameters = parameters(&dir, &config, &dataplane);
    let heartbeat = watch::Sender::new(Instant::now());
    let progress = heartbeat.clone();
    dataplane.set_progress(move || {
        progress.send_replace(Instant::now());
    });

    let mut sources = Sources::start(&config, &ports).await?;
    // A service proxy learns a Service's address from its status.
    if let Some(cluster) = &cluster
        && cluster.manager.services.as_ref().is_some_and(|it| it.writes)
    {
        sources.look_for_service_proxy(cluster.server.clone());
    }
    let view = View::beginning(Arc::clone(&config), ports, links);
    if is_inherited {
        // The first plan must not return to a node that the previous agent knew to be dead.
        if cluster.is_some() && Pace::of(&view).is_small() {
            super::peers::monitor(&view, &sources);
        }
        sources.start_probes(&view).await;
    }
    let (backlog, mut changes) = collector.finish().await?;
    // The backlog is not validated yet, and a changed instance name will be refused.
    let mut newest = backlog.config.clone();
    newest.instance.clone_from(&config.instance);
    let features = features::start(Startup {
        config: &newest,
        changes: &mut changes,
        cluster: cluster.as_ref().map(Cluster::access),
        wake: &sources.features,
    })?;
    let unlinked = cluster.as_ref().map(|cluster| cluster.manager.unlinked).unwrap_or_default();
    let (conflicts, contested) = mpsc::channel(EVENT_QUEUE_LEN);
    let group = match (&mut cluster, &candidacy) {
        (Some(cluster), Some(Candidacy { by: ElectionStore::Lease { settings, .. }, .. })) => {
            cluster.start_group(&config, settings, &mut sources, conflicts)?
        }
        _ => None,
    };
    let identity = group.as_ref().map(|group| Identity {
        claim_key: group.handle.public_key(),
        mesh_keys: group.mesh_keys.clone(),
    });
    let leases = candidacy.map(|candidacy| (candidacy, group));
    let mut election =
        election(&config, leases, unlinked, &dataplane, &sources, heartbeat.subscribe()).await?;
    let peers = match election.vrrp().filter(|_| config.election.secret().is_some()) {
        Some(groups) => groups.replicate(&config, dataplane.travels()).await?.map(Arc::new),
        None => peers(election.member(), discovery, identity, &mut dataplane),
    };
    if let Some(peers) = &peers {
        sources.owner_readiness = peers.owner_readiness();
    }
    addresses.set_progress(heartbeat.clone());
    addresses.end_with(signals.received());
    let (sessions, announcers) = (
        dataplane.sessions().unwrap_or_default(),
        drivers::announcers(&config, &dataplane, heartbeat.subscribe())?,
    );
    let drivers = Drivers {
        addresses,
        conntrack: Conntrack::default(),
        proxies: Proxies::default(),
        dataplane: dataplane.commit(),
        announcers,
        features,
        peers,
    };

    sources.start_checks(&config).await;
    let has_many = view.ports.len() > PREBUILD_THRESHOLD;
    let inheritance = Inheritance::new(&view, Instant::now());
    let saved_state = api.as_ref().map(|it| it.saved().clone()).unwrap_or_default();
    let instance = config.instance.clone();
    saved_state.start_saving();
    let (connections, monitoring) = Monitor::new(
        &view,
        sources.links.clone(),
        drivers.dataplane.handshakes(),
        drivers.peers.as_deref().map(Peers::bulletin),
    );
    let state = State::new(&name, view, sources.probes.clone(), connections, drivers, cluster, api);
    let (ask, queries) = mpsc::channel(QUERY_QUEUE_LEN);
    let mut agent = Agent {
        state: Arc::new(Mutex::new(state)),
        snapshot: SavedSnapshot::default(),
        sources,
        election,
        conflict_detector,
        convergence: Convergence::default(),
        local_connections: LocalConnections::default(),
        peers: PeerVerdicts::default(),
        inheritance,
        connection_events: ConnectionEvents::default(),
        handover: Handover::default(),
        parameters,
        locks,
        http: HttpServer::new(ask, heartbeat.subscribe(), STALL_TIMEOUT),
        sessions,
        ipv6_upgrade: Ipv6Upgrade::default(),
        heartbeat,
        last_turn: LoopIteration::since(Instant::now()),
        written: config,
        read,
        is_pruned,
        is_audit_due: true,
        deferred: None,
        next_ports: None,
        has_planned: false,
        phase: Phase::Serving,
    };
    let (mut tasks, claims) = agent.spawn_tasks(socket, queries, dump).await;
    tasks.set.spawn(monitoring);
    let ordered = Arc::clone(&agent.state.lock().await.ordered);
    let mut events = Events { changes, claims, contested, late: Arc::new(Notify::new()), ordered };
    tokio::spawn(clock::advance(
        clock_writer,
        agent.heartbeat.subscribe(),
        Arc::clone(&events.late),
    ));
    for update in backlog.into_updates() {
        agent.apply_change(update).await;
    }
    if has_many {
        agent.prepare().await;
    }

    let mode = agent.main_loop(&mut events, &mut tasks, signals, keep_on_exit).await;
    tasks.set.shutdown().await;
    agent.shut_down(mode).await;
    saved::close(&saved_state, &instance, mode).await;
    Ok(())
}

/// Removes the addresses of a killed agent that the new fence will not cover, while its own fence still does.
async fn remove_unfenced(addresses: &mut Addresses, config: &Config) {
    if config.is_only_routed() || !config.election.fails_over() {
        return;
    }
    let is_fenced = |HeldAddress { interface, address }: &HeldAddress| {
        let own_device = config.vips.macvlan(address).is_some() || config.tunnel(address).is_some();
        config.vips.contains(address)
            && (own_device || config.interfaces().any(|name| name == interface.as_str()))
    };
    for error in addresses.retain(is_fenced).await.errors {
        warn!("{error}");
    }
}

fn check(config: &Config, links: &Links) -> anyhow::Result<()> {
    check_host(config, links)?;
    check_host_ports(config)?;
    if let Some(error) = features::ALL.iter().find_map(|feature| (feature.check)(config, links)) {
        anyhow::bail!(error);
    }
    check_secret(config)
}

fn check_secret(config: &Config) -> anyhow::Result<()> {
    config.election.secret().map_or(Ok(()), |secret| election::protection(secret).map(drop))
}

/// Runs the startup checks of a plain host, and changes nothing.
pub(crate) async fn check_file(mut config: Config) -> anyhow::Result<()> {
    if config.election.witness().is_some() {
        return check_secret(&config);
    }
    let links = links::snapshot().await.context("failed to list network interfaces")?;
    use_primary_names(&mut config, &links);
    add_backend_links(&mut config, &links);
    check(&config, &links)
}

fn parameters(dir: &Path, config: &Config, dataplane: &Driver) -> Sysctls {
    let mut parameters = Sysctls::new(dir, &config.instance);
    if !dataplane.has_rules() {
        // An earlier agent without programs may have switched forwarding on.
        parameters.close();
    }
    parameters
}

async fn election(
    config: &Config,
    leases: Option<(Candidacy, Option<GroupTasks>)>,
    unlinked: LinkDownPolicy,
    dataplane: &Driver,
    sources: &Sources,
    heartbeat: watch::Receiver<Instant>,
) -> anyhow::Result<Box<dyn Election>> {
    let fence = dataplane.fence();
    Ok(match (&config.election, leases) {
        (config::Election::File, _) => Box::new(Fixed::start(config, fence, heartbeat)),
        (config::Election::Quorum(quorum), _) => {
            Box::new(Member::start(config, quorum, fence, unlinked, heartbeat).await?)
        }
        (config::Election::Vrrp(_), _) => Box::new(Groups::start(config, fence, heartbeat)?),
        (config::Election::Lease { .. }, Some((mut candidacy, group))) => {
            if let ElectionStore::Lease { settings, .. } = &mut candidacy.by {
                settings.fenced = dataplane.unavailable.is_none()
                    || dataplane.strength(&config.interface).keeps_deadlines();
            }
            let links = sources.links.clone();
            Box::new(Candidates::in_group(
                config, candidacy, fence, unlinked, links, heartbeat, group,
            )?)
        }
        (config::Election::Lease { .. }, None) => {
            bail!("no Lease is configured for leader election")
        }
    })
}

/// Starts flow replication if another agent can take over this host's VIPs.
fn peers(
    member: Option<&mut Member>,
    discovery: Option<Discovery>,
    identity: Option<Identity>,
    dataplane: &mut Driver,
) -> Option<Arc<Peers>> {
    let peers = match member {
        Some(member) => {
            let peers = Peers::start(member.post(), dataplane.travels()?);
            member.set_receiver(peers.receiver());
            peers
        }
        None => {
            // To place Service Leases, agents must know which of them are alive, even with nothing to replicate.
            let replication_maps = dataplane.travels();
            let discovery =
                discovery.filter(|it| replication_maps.is_some() || it.key == SERVICES_PEER)?;
            Peers::discover_with_key(discovery, replication_maps, identity)
        }
    };
    Some(Arc::new(peers))
}

impl Agent {
    /// Spawns the background tasks. Also returns the channel on which they report foreign claims to VIPs.
    async fn spawn_tasks(
        &mut self,
        socket: AgentSocket,
        queries: mpsc::Receiver<HttpQuery>,
        dump: Signal,
    ) -> (Tasks, mpsc::Receiver<Claim>) {
        let ((claims, heard), (moved, to_verify)) =
            (mpsc::channel(EVENT_QUEUE_LEN), mpsc::channel(EVENT_QUEUE_LEN));
        let refused = self.state.lock().await.connections.refusal_signal();
        let mut tasks = Tasks { set: JoinSet::new(), claims, moved, refused };
        let Drivers { dataplane, peers, .. } = &mut self.state.lock().await.drivers;
        tasks.spawn_event_listener(dataplane);
        if let Some(records) = dataplane.records() {
            tasks.set.spawn(nat_next_hops::verify_moved_clients(
                records,
                self.sources.links.clone(),
                to_verify,
            ));
        }
        tasks.set.spawn(affinity::replicate_sessions(
            self.sessions.clone(),
            peers.as_ref().map(Arc::downgrade),
        ));
        tasks.set.spawn(memory::release_startup_pages());
        let (reader, heartbeat) = (self.snapshot.reader(&self.state), self.heartbeat.subscribe());
        let orders = self.election.member().map(|member| member.orders());
        tasks.set.spawn(async move {
            tokio::join!(
                socket.serve_with_doctor(
                    |request| requests::reply(&reader, &heartbeat, orders.as_ref(), request),
                    |name| diagnose::steps(reader.clone(), name),
                    |scope| diagnose::conditions(reader.clone(), scope),
                ),
                requests::serve_queries(&reader, queries),
                requests::dump(&reader, dump),
            );
        });
        (tasks, heard)
    }

    /// Builds the tables before any VIP is acquired; otherwise the kernel would answer for the VIP and refuse
    /// clients. An inherited data plane already has tables.
    async fn prepare(&mut self) {
        self.sources.resolved(&self.written).await;
        if self.state.lock().await.drivers.dataplane.started_empty() {
            self.phase = Phase::Preparing;
            self.reconcile().await;
            self.phase = Phase::Serving;
        }
    }
}
