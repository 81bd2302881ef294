//! Runs address allocation on one host: the holder of the Lease that Go kube-vip's cloud provider also uses.
//!
//! A new holder relists everything, so it sees its predecessors' writes. Its own writes count as allocated even
//! before the watch shows them.

use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kube::api::{Patch, PatchParams, PostParams};
use kube::runtime::watcher::Config;
use kube::{Api, Client};
use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::allocation::{Allocation, allocate};
use super::fence::AllocatorFence;
use super::policy::{Policy, PolicyWatch, Sources, record};
use super::pool_status;
use super::problem::{Problem, ProblemReporter};
use super::scope::{self, CLOUD_PROVIDER_LEASE, Scope};
use super::service::{AddressFields, Service};
use crate::client::LazyClient;
use crate::error::{self, LastErrors};
use crate::events::Events;
use crate::lease::{self, Standing};
use crate::nodes::Nodes;
use crate::rate_limit::{Rate, RateLimiter};
use crate::services::Name;
use crate::write_conflict::ConflictReporter;
use crate::{cache, objects};

const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The write rate limit per Service, in case another controller keeps reverting the address.
const RATE: Rate = Rate { burst: 10, refill: Duration::from_secs(10) };

const MAX_CONCURRENT_WRITES: usize = 16;

/// Each allocation pass is followed by a pause of this many times its duration, to bound CPU use.
const PAUSE_FACTOR: u32 = 10;

/// Decides whether Services with a given `loadBalancerClass` get pool addresses.
pub type Serves = dyn Fn(Option<&str>) -> bool + Send + Sync;

/// The allocator's settings.
pub struct Settings {
    pub election: lease::Settings,
    /// This node's name, used as the reporting instance of events.
    pub node: String,
    /// The ConfigMap with the pools.
    pub config_map: Name,
    /// The cluster's Nodes, whose addresses are never allocated.
    pub nodes: watch::Receiver<Option<Nodes>>,
    /// Returns further addresses that are never allocated.
    pub reserved: Box<dyn Fn() -> Vec<IpAddr> + Send + Sync>,
    /// Selects the Services that get addresses.
    pub serves: Box<Serves>,
    /// Time since the host's boot.
    pub clock: fn() -> Duration,
}

/// A handle to the task that campaigns for the allocator Lease, and allocates while it holds it.
#[derive(Debug)]
pub struct Allocator {
    end: watch::Sender<()>,
    task: JoinHandle<()>,
    obstacles: Obstacles,
}

#[doc(hidden)]
#[derive(Clone, Debug)]
pub struct Obstacles {
    pools: PolicyWatch,
    problems: watch::Receiver<Problems>,
}

impl Obstacles {
    /// Why a Service that waits for an address gets none; `None` until the pools are known. Only
    /// the allocating host knows for certain that a pool is exhausted.
    pub fn of(&self, service: &Name) -> Option<String> {
        let policy = self.pools.policy.borrow();
        let policy = policy.as_ref()?;

        let cause = if let Some(problem) = self.problems.borrow().get(service) {
            problem.to_string()
        } else if policy.metallb.as_ref().is_some_and(|metallb| metallb.has_controller) {
            return Some("MetalLB's controller allocates while it runs".to_owned());
        } else if policy.metallb.is_some() || policy.pools().next().is_some() {
            return Some("no pool has one for it, as its events explain".to_owned());
        } else {
            match policy.by_namespace.of(&service.namespace) {
                Err(problem) => problem.to_string(),
                Ok((key, _)) => format!(
                    "address pool {key} has no free address for it, or no agent allocates; extend it, or delete Services"
                ),
            }
        };
        Some(format!("{cause} ({})", self.pools.sources))
    }
}

/// The result of the last allocation pass, while this host allocates.
type Problems = BTreeMap<Name, Problem>;

impl Allocator {
    /// Starts watching the pools in the configured ConfigMap, and spawns the task that competes for
    /// the allocator Lease and allocates addresses while it holds it.
    pub fn start(client: Client, settings: Settings) -> Self {
        let sources =
            Sources { config_map: Some(settings.config_map.clone()), ..Sources::default() };
        let pools = PolicyWatch::start(settings.election.server.clone(), sources);
        Self::with_policy(client, settings, pools)
    }

    /// Like [`Self::start`], with a watch that others use too.
    #[doc(hidden)]
    pub fn with_policy(client: Client, settings: Settings, pools: PolicyWatch) -> Self {
        Self::within(client, settings, pools, None)
    }

    /// Spawns the task that competes for the allocator Lease and allocates from `pools`. In a
    /// cluster with other load balancers, `scope` selects the Services to serve and the Lease to
    /// use.
    #[doc(hidden)]
    pub fn within(
        client: Client,
        settings: Settings,
        pools: PolicyWatch,
        scope: Option<Scope>,
    ) -> Self {
        let (end, ended) = watch::channel(());
        let (problem_sender, problems) = watch::channel(Problems::new());
        let candidate =
            Candidate { client, settings, pools: pools.clone(), scope, problems: problem_sender };
        let task = tokio::spawn(candidate.run(ended));
        Self { end, task, obstacles: Obstacles { pools, problems } }
    }

    /// Why a Service that waits for an address gets none.
    pub fn obstacle(&self, service: &Name) -> Option<String> {
        self.obstacles.of(service)
    }

    #[doc(hidden)]
    pub fn obstacles(&self) -> Obstacles {
        self.obstacles.clone()
    }

    /// Finishes the writes in flight and releases the Lease, waiting at most `time_limit`.
    pub async fn stop(self, time_limit: Duration) {
        let Self { end, mut task, .. } = self;
        drop(end);
        if timeout(time_limit, &mut task).await.is_err() {
            task.abort();
        }
    }
}

struct Candidate {
    client: Client,
    settings: Settings,
    pools: PolicyWatch,
    scope: Option<Scope>,
    problems: watch::Sender<Problems>,
}

impl Candidate {
    /// Competes for the allocator Lease until the sender of `ended` is dropped. Beside other load
    /// balancers, `scope` supplies the Lease's name: the election restarts when that changes, and
    /// pauses while there is none.
    async fn run(mut self, mut ended: watch::Receiver<()>) {
        let Some(mut leases) = self.scope.as_ref().map(|scope| scope.lease.clone()) else {
            return self.campaign(ended).await;
        };

        while ended.has_changed().is_ok() {
            let lease = leases.borrow_and_update().clone();
            let (end_campaign, campaign_ended) = watch::channel(());
            let interrupt = async {
                tokio::select! {
                    _ = ended.changed() => {}
                    Ok(()) = leases.changed() => {}
                }
                // Closing this channel makes the campaign release its Lease and return.
                drop(end_campaign);
            };

            if let Some(lease) = lease {
                self.settings.election.lease.name = lease;
                tokio::join!(interrupt, self.campaign(campaign_ended));
            } else {
                interrupt.await;
            }
        }
    }

    /// Competes for the allocator Lease until the sender of `ended` is dropped. While this host
    /// holds the Lease, it allocates addresses, updates the pools' status, and stores their last
    /// valid definitions.
    async fn campaign(&self, mut ended: watch::Receiver<()>) {
        let Self { client, settings, pools, problems, .. } = self;
        let server = &settings.election.server;

        let fence = Arc::new(AllocatorFence::new(settings.clock));
        let elector_fence = Arc::clone(&fence);
        let elector = lease::stand(client.clone(), settings.election.clone(), elector_fence);
        let events = Events::start(server.clone(), &settings.node);

        let mut state = elector.standing();
        loop {
            let standing = state.borrow_and_update().clone();
            if let Standing::Owner { epoch } = standing {
                let leader = Leader::new(epoch, &fence, &events, self);
                let services = leader.services.clone();
                tokio::select! {
                    () = pool_status::publish(server, pools.clone(), services) => {}
                    () = leader.run(state.clone(), ended.clone()) => {}
                    () = record::publish(server, &settings.node, pools.clone()) => {}
                }
                problems.send_replace(Problems::new());
            }

            tokio::select! {
                _ = ended.changed() => break,
                Ok(()) = state.changed() => {}
            }
        }
        elector.stop().await;
    }
}

/// The allocator's state during one leadership term.
struct Leader<'a> {
    epoch: u64,
    fence: &'a AllocatorFence,
    settings: &'a Settings,
    server: LazyClient,
    services: watch::Receiver<Option<BTreeMap<Name, Service>>>,
    pools: PolicyWatch,
    scope: Option<Scope>,
    problems: &'a watch::Sender<Problems>,
    nodes: watch::Receiver<Option<Nodes>>,
    /// Attempted writes that the watch has not shown yet.
    unconfirmed: BTreeMap<Name, UnconfirmedWrite>,
    limiter: RateLimiter<Name>,
    conflicts: ConflictReporter,
    reporter: ProblemReporter<'a>,
    errors: LastErrors<Name>,
}

struct UnconfirmedWrite {
    /// The `resourceVersion` that the write was based on. The write is pending while the watch shows this version.
    base_version: Option<String>,
    assignment: AddressFields,
    attempted_at: Instant,
}

impl UnconfirmedWrite {
    /// The Service as it will be after the write.
    fn applied_to(&self, service: Service) -> Service {
        match &self.assignment.status {
            Some((addresses, _)) => Service { ingress_ips: addresses.clone(), ..service },
            None => Service { assignment: self.assignment.clone(), ..service },
        }
    }
}

/// A pending update of a Service.
struct Update {
    name: Name,
    /// The `resourceVersion` precondition.
    version: Option<String>,
    assignment: AddressFields,
}

impl<'a> Leader<'a> {
    /// Sets up the state for one term as the allocating host. It lists the Services afresh, so that
    /// it sees all writes of its predecessors.
    fn new(
        epoch: u64,
        fence: &'a AllocatorFence,
        events: &'a Events,
        candidate: &'a Candidate,
    ) -> Self {
        let Candidate { settings, pools, scope, problems, .. } = candidate;
        let server = &settings.election.server;
        Self {
            epoch,
            fence,
            settings,
            server: LazyClient::new(server.clone()),
            services: cache::follow::<Service, _>(
                server.clone(),
                "Services that need addresses",
                Api::all,
                Config::default(),
            ),
            reporter: ProblemReporter::new(events, pools.sources.to_string()),
            pools: pools.clone(),
            scope: scope.clone(),
            problems,
            nodes: settings.nodes.clone(),
            unconfirmed: BTreeMap::new(),
            limiter: RateLimiter::new(RATE),
            conflicts: ConflictReporter::start(server.clone(), &settings.node, "its pool address"),
            errors: LastErrors::new(),
        }
    }

    /// Runs an allocation pass and writes its results whenever Services, pools or Nodes change.
    /// Returns when this host's election state changes, or at shutdown.
    async fn run(mut self, mut state: watch::Receiver<Standing>, mut ended: watch::Receiver<()>) {
        loop {
            let started = Instant::now();
            let (mut due, all_reported) = self.plan();
            let is_idle = due.is_empty();
            // A Service exceeds its rate limit when another controller keeps reverting its address.
            let contested = self.remove_contested(&mut due);
            self.report_contested(&contested).await;
            let pause = started.elapsed() * PAUSE_FACTOR;

            for batch in due.chunks(MAX_CONCURRENT_WRITES) {
                let may_have_lost_lease = state.has_changed().unwrap_or(true);
                let is_shutting_down = ended.has_changed().is_err();
                if may_have_lost_lease || is_shutting_down {
                    return;
                }
                self.write(batch).await;
            }

            let is_done = is_idle && self.unconfirmed.is_empty() && all_reported;
            tokio::select! {
                _ = state.changed() => return,
                _ = ended.changed() => return,
                Ok(()) = self.services.changed() => {}
                Ok(()) = self.pools.policy.changed() => {}
                Ok(()) = self.nodes.changed() => {}
                Some(()) = scope_changed(&mut self.scope) => {}
                () = sleep(RETRY_INTERVAL), if !is_done => {}
            }

            // The first change of a burst is handled immediately, and the rest in a batch.
            sleep(pause).await;
        }
    }

    /// Runs an allocation pass on the cached Services, pools and Nodes, once all are known. Returns
    /// the Service updates to write, and whether an event could be queued for every allocation
    /// failure.
    fn plan(&mut self) -> (Vec<Update>, bool) {
        let services = self.services.borrow_and_update();
        let policy = self.pools.policy.borrow_and_update();
        let nodes = self.nodes.borrow_and_update();
        let (Some(services), Some(policy @ Policy { is_current: true, .. }), Some(nodes)) =
            (&*services, &*policy, &*nodes)
        else {
            return (Vec::new(), true);
        };

        // A write is settled once the watch shows another version. Until then, the pass assumes
        // that it has succeeded.
        self.unconfirmed.retain(|name, write| {
            services.get(name).is_some_and(|service| service.version == write.base_version)
        });
        let written = written_services(&self.unconfirmed, services);
        let expected =
            services.iter().map(|(name, service)| (name, written.get(name).unwrap_or(service)));

        let Settings { serves, reserved, .. } = self.settings;
        let node_addresses = nodes.values().flat_map(|node| &node.addresses).copied();
        let reserved = node_addresses.chain(reserved());
        let admitted = self.scope.as_mut().map(|scope| admitted(scope, services));
        let is_ours = |service: &Service| {
            let is_admitted = admitted.as_ref().is_none_or(|uids| uids.contains(&service.uid));
            is_admitted && !service.ignored && serves(service.class.as_deref())
        };
        let Allocation { mut wanted, problems } = allocate(expected, policy, is_ours, reserved);

        // Unless this host holds its Lease, Go kube-vip's cloud provider may be running too. Leave
        // its Services and their finalizers to it.
        if self.settings.election.lease.name != CLOUD_PROVIDER_LEASE {
            wanted.retain(|name, _| {
                let service = &services[name];
                let releases_our_address =
                    !service.is_active_load_balancer && service.assignment.from_pool.is_some();
                is_ours(service) || releases_our_address
            });
        }

        self.errors.retain(|name| wanted.contains_key(name) || self.unconfirmed.contains_key(name));
        let due = due_updates(&self.unconfirmed, wanted, services);

        self.problems.send_replace(problems.clone());
        let all_reported = self.reporter.report(with_uids(problems, services));
        (due, all_reported)
    }

    /// Removes the updates of the Services that are over their rate limit, and returns their names.
    fn remove_contested(&self, due: &mut Vec<Update>) -> Vec<Name> {
        let now = Instant::now();
        let contested = due.extract_if(.., |update| self.limiter.next(&update.name, now) > now);
        contested.map(|update| update.name).collect()
    }

    /// Reports Services whose address another controller keeps reverting.
    async fn report_contested(&mut self, contested: &[Name]) {
        if contested.is_empty() {
            return;
        }

        let contested =
            contested.iter().filter_map(|name| Some((name.clone(), self.uid(name)?))).collect();
        if let Ok(client) = self.server.client().await {
            self.conflicts.report(&client, &contested).await;
        }
    }

    fn uid(&self, name: &Name) -> Option<Arc<str>> {
        let services = self.services.borrow();
        let service = services.as_ref()?.get(name)?;
        Some(Arc::clone(&service.uid))
    }

    /// Sends the Service updates concurrently. Sends nothing if this host's hold on the allocator
    /// Lease could expire before they time out.
    async fn write(&mut self, updates: &[Update]) {
        let client = match self.server.client().await {
            Ok(client) => client,
            Err(error) => return self.log(&updates[0].name, Err(error)),
        };
        let time_limit = self.settings.election.timing.request();
        if !self.fence.has_time(self.epoch, time_limit) {
            return;
        }

        // A write that fails may still take effect, so each counts as allocated before it is sent.
        let attempted_at = Instant::now();
        for Update { name, version, assignment } in updates {
            let write = UnconfirmedWrite {
                base_version: version.clone(),
                assignment: assignment.clone(),
                attempted_at,
            };
            self.unconfirmed.insert(name.clone(), write);
        }

        let writes =
            updates.iter().map(|update| timeout(time_limit, write(client.clone(), update)));
        let results = join_all(writes).await;
        for (update, result) in updates.iter().zip(results) {
            let result = result.unwrap_or_else(|_| {
                Err(kube::Error::Service(format!("request timed out after {time_limit:?}").into()))
            });
            self.finish_write(update, result, attempted_at);
        }
    }

    /// Logs the result of a write. A successful one counts against the Service's rate limit.
    fn finish_write(&mut self, update: &Update, result: kube::Result<()>, attempted_at: Instant) {
        let Update { name, assignment, .. } = update;
        let result = match result {
            Ok(()) => {
                self.limiter.take(name, attempted_at);
                let in_status = assignment.status.as_ref().map(|(all, _)| format!("{all:?}"));
                let addresses =
                    in_status.as_deref().or(assignment.addresses.as_deref()).unwrap_or("none");
                info!(service = %name, %addresses, "updated Service addresses");
                Ok(())
            }
            // The Service was changed or deleted concurrently; the watch triggers another pass.
            Err(kube::Error::Api(status)) if [404, 409].contains(&status.code) => Ok(()),
            Err(error) => {
                self.server.renew();
                Err(error)
            }
        };
        self.log(name, result);
    }

    /// Logs a new error from updating a Service, or the recovery once no update fails any more.
    fn log(&mut self, name: &Name, result: kube::Result<()>) {
        let error = result.err().map(|error| error::of_request(&error));
        self.errors.record(
            name,
            error,
            |error| warn!(service = %name, %error, "failed to update Service addresses"),
            || info!("resumed updating Service addresses"),
        );
    }
}

/// Adds each Service's UID to its problem.
fn with_uids(
    problems: Problems,
    services: &BTreeMap<Name, Service>,
) -> BTreeMap<Name, (Arc<str>, Problem)> {
    let mut identified = BTreeMap::new();
    for (name, problem) in problems {
        if let Some(service) = services.get(&name) {
            identified.insert(name, (Arc::clone(&service.uid), problem));
        }
    }
    identified
}

/// The Services with unconfirmed writes, as they will be after them.
fn written_services<'a>(
    unconfirmed: &'a BTreeMap<Name, UnconfirmedWrite>,
    services: &BTreeMap<Name, Service>,
) -> BTreeMap<&'a Name, Service> {
    let mut written = BTreeMap::new();
    for (name, write) in unconfirmed {
        if let Some(service) = services.get(name) {
            written.insert(name, write.applied_to(service.clone()));
        }
    }
    written
}

/// The `wanted` updates, followed by retries of the writes that have been unconfirmed for too long.
fn due_updates(
    unconfirmed: &BTreeMap<Name, UnconfirmedWrite>,
    wanted: BTreeMap<Name, AddressFields>,
    services: &BTreeMap<Name, Service>,
) -> Vec<Update> {
    let overdue =
        unconfirmed.iter().filter(|(_, write)| write.attempted_at.elapsed() >= RETRY_INTERVAL);
    let retries = overdue.map(|(name, write)| (name.clone(), write.assignment.clone()));

    let mut due = Vec::new();
    for (name, assignment) in wanted.into_iter().chain(retries) {
        if let Some(service) = services.get(&name) {
            due.push(Update { name, version: service.version.clone(), assignment });
        }
    }
    due
}

/// The UIDs of the Services that this installation serves, as opposed to another load balancer. A
/// new Service is left out until the agent's own watch has classified it.
fn admitted(scope: &mut Scope, services: &BTreeMap<Name, Service>) -> HashSet<Arc<str>> {
    let verdicts = scope.services.borrow_and_update().clone();
    let mut uids = scope::admitted(&verdicts.unwrap_or_default());

    // The agent does not classify Services outside its namespace. They get addresses only if this
    // allocator has replaced Go kube-vip's cloud provider, by using its Lease.
    if let Some(namespace) = &scope.namespace
        && scope.lease.borrow().as_deref() == Some(CLOUD_PROVIDER_LEASE)
    {
        let others = services.iter().filter(|(name, _)| *name.namespace != **namespace);
        uids.extend(others.map(|(_, service)| Arc::clone(&service.uid)));
    }
    uids
}

async fn scope_changed(scope: &mut Option<Scope>) -> Option<()> {
    scope.as_mut()?.services.changed().await.ok()
}

/// Patches the Service, unless it has changed since it was read.
async fn write(client: Client, update: &Update) -> kube::Result<()> {
    if let Some((addresses, pool)) = &update.assignment.status {
        return write_status(client, update, addresses, pool.clone()).await;
    }

    let api: Api<objects::Service> = Api::namespaced(client, &update.name.namespace);
    let patch = Patch::Merge(update.assignment.patch(update.version.as_deref()));
    api.patch(&update.name.name, &PatchParams::default(), &patch).await.map(drop)
}

/// Writes `addresses` to the Service's status and the name of their `pool` to an annotation,
/// exactly as MetalLB's controller would.
async fn write_status(
    client: Client,
    update: &Update,
    addresses: &[IpAddr],
    pool: Option<String>,
) -> kube::Result<()> {
    const FROM_POOL: &str = "metallb.io/ip-allocated-from-pool";

    let api: Api<objects::FullService> = Api::namespaced(client, &update.name.namespace);
    let mut object = api.get(&update.name.name).await?;
    // The write must fail if the Service has changed since the allocation pass saw it.
    object.metadata.resource_version.clone_from(&update.version);

    let annotations = object.metadata.annotations.get_or_insert_default();
    annotations.remove(FROM_POOL);
    if let Some(pool) = pool {
        annotations.insert(FROM_POOL.to_owned(), pool);
    }

    let ingress = Vec::from_iter(addresses.iter().map(|address| json!({ "ip": address })));
    let status = object.data.entry("status").or_insert_with(|| json!({}));
    status["loadBalancer"] = json!({ "ingress": ingress });

    api.replace_status(&update.name.name, &PostParams::default(), &object).await.map(drop)
}
