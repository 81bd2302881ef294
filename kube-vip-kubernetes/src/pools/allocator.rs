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

impl Settings {
    /// Whether this allocator is responsible for the Service. If the cluster may have other load balancers,
    /// `served_uids` lists the Services that belong to this installation.
    fn is_ours(&self, service: &Service, served_uids: Option<&HashSet<Arc<str>>>) -> bool {
        let is_in_scope = served_uids.is_none_or(|uids| uids.contains(&service.uid));
        let accepts_class = &self.serves;
        is_in_scope && !service.ignored && accepts_class(service.class.as_deref())
    }
}

/// A handle to the task that campaigns for the allocator Lease, and allocates while it holds it.
#[derive(Debug)]
pub struct Allocator {
    shutdown_sender: watch::Sender<()>,
    task: JoinHandle<()>,
    obstacles: Obstacles,
}

#[derive(Clone, Debug)]
pub struct Obstacles {
    pools: PolicyWatch,
    problems: watch::Receiver<Problems>,
}

impl Obstacles {
    /// Explains why a Service that waits for an address gets none; `None` until the pools are known. The allocating
    /// host returns the problem that it has found. Other hosts derive a likely cause from the pools.
    pub fn of(&self, service: &Name) -> Option<String> {
        let policy = self.pools.policy.borrow();
        let policy = policy.as_ref()?;
        // The message ends with where the pools are read from, so that the user knows what to edit.
        let sources = &self.pools.sources;

        if let Some(problem) = self.problems.borrow().get(service) {
            return Some(format!("{problem} ({sources})"));
        }
        if policy.metallb.as_ref().is_some_and(|metallb| metallb.has_controller) {
            return Some("MetalLB's controller allocates while it runs".to_owned());
        }

        let uses_named_pools = policy.metallb.is_some() || policy.pools().next().is_some();
        if uses_named_pools {
            return Some("no pool has one for it, as its events explain".to_owned());
        }

        let cause = match policy.by_namespace.pool_for(&service.namespace) {
            Err(problem) => problem.to_string(),
            Ok((key, _)) => format!(
                "address pool {key} has no free address for it, or no agent allocates; extend it, or delete Services"
            ),
        };
        Some(format!("{cause} ({sources})"))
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

    /// Spawns the allocator's task like [`Self::start`], but reads the address pools from an existing watch.
    pub fn with_policy(client: Client, settings: Settings, pools: PolicyWatch) -> Self {
        // Without a scope, no Service is left to another load balancer.
        let scope = None;
        Self::within(client, settings, pools, scope)
    }

    /// Spawns the task that competes for the allocator Lease and allocates from `pools`. In a
    /// cluster with other load balancers, `scope` selects the Services to serve and the Lease to
    /// use.
    pub fn within(
        client: Client,
        settings: Settings,
        pools: PolicyWatch,
        scope: Option<Scope>,
    ) -> Self {
        // Dropping the sender stops the task.
        let (shutdown_sender, shutdown_receiver) = watch::channel(());
        let (problem_sender, problems) = watch::channel(Problems::new());
        let candidate =
            Candidate { client, settings, pools: pools.clone(), scope, problems: problem_sender };
        let task = tokio::spawn(candidate.run(shutdown_receiver));

        // `obstacles` lets callers ask why a Service gets no address.
        Self { shutdown_sender, task, obstacles: Obstacles { pools, problems } }
    }

    /// Why a Service that waits for an address gets none.
    pub fn obstacle(&self, service: &Name) -> Option<String> {
        self.obstacles.of(service)
    }

    /// Returns a handle through which callers can ask why a Service gets no address.
    pub fn obstacles(&self) -> Obstacles {
        self.obstacles.clone()
    }

    /// Finishes the writes in flight and releases the Lease, waiting at most `time_limit`.
    pub async fn stop(self, time_limit: Duration) {
        let Self { shutdown_sender, mut task, .. } = self;
        // Closing the channel tells the task to finish.
        drop(shutdown_sender);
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
        let Some(mut lease_names) = self.scope.as_ref().map(|scope| scope.lease.clone()) else {
            return self.campaign(ended).await;
        };

        // `has_changed` fails once the sender is dropped.
        while ended.has_changed().is_ok() {
            let lease_name = lease_names.borrow_and_update().clone();
            let (end_campaign, campaign_ended) = watch::channel(());
            let end_campaign_on_change = async {
                tokio::select! {
                    _ = ended.changed() => {}
                    Ok(()) = lease_names.changed() => {}
                }
                // Closing this channel makes the campaign release its Lease and return.
                drop(end_campaign);
            };

            if let Some(lease_name) = lease_name {
                self.settings.election.lease.name = lease_name;
                tokio::join!(end_campaign_on_change, self.campaign(campaign_ended));
            } else {
                end_campaign_on_change.await;
            }
        }
    }

    /// Competes for the allocator Lease until the sender of `ended` is dropped. While this host
    /// holds the Lease, it allocates addresses, updates the pools' status, and stores their last
    /// valid definitions.
    async fn campaign(&self, mut ended: watch::Receiver<()>) {
        let Self { client, settings, pools, problems, .. } = self;
        let server = &settings.election.server;

        // Join the election. The fence holds the time at which this host's lease ends, and with it the right to write.
        let fence = Arc::new(AllocatorFence::new(settings.clock));
        let elector_fence = Arc::clone(&fence);
        let elector = lease::stand(client.clone(), settings.election.clone(), elector_fence);
        let events = Events::start(server.clone(), &settings.node);

        // A host's `Standing` is its current role in the election.
        let mut roles = elector.standing();
        loop {
            let role = roles.borrow_and_update().clone();
            if let Standing::Owner { epoch } = role {
                let leader = Leader::new(epoch, &fence, &events, self);
                let services = leader.services.clone();
                // Only `leader.run` returns, when the Lease is lost or at shutdown. That cancels the other two.
                tokio::select! {
                    () = pool_status::publish(server, pools.clone(), services) => {}
                    () = leader.run(roles.clone(), ended.clone()) => {}
                    // This stores the pools' last valid definitions.
                    () = record::publish(server, &settings.node, pools.clone()) => {}
                }
                problems.send_replace(Problems::new());
            }

            tokio::select! {
                _ = ended.changed() => break,
                Ok(()) = roles.changed() => {}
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
    unconfirmed_writes: BTreeMap<Name, UnconfirmedWrite>,
    limiter: RateLimiter<Name>,
    conflicts: ConflictReporter,
    reporter: ProblemReporter<'a>,
    errors: LastErrors<Name>,
}

struct UnconfirmedWrite {
    /// The `resourceVersion` that the write was based on. The write is pending while the watch shows this version.
    base_version: Option<String>,
    address_fields: AddressFields,
    attempted_at: Instant,
}

impl UnconfirmedWrite {
    /// Returns the Service as it will be after this write. A write changes either the status or the other address
    /// fields, never both.
    fn applied_to(&self, service: Service) -> Service {
        match &self.address_fields.status {
            Some((addresses, _pool)) => Service { ingress_ips: addresses.clone(), ..service },
            None => Service { address_fields: self.address_fields.clone(), ..service },
        }
    }
}

/// A pending update of a Service.
struct Update {
    name: Name,
    /// The `resourceVersion` precondition.
    version: Option<String>,
    address_fields: AddressFields,
}

/// The result of an allocation pass.
struct Plan {
    updates: Vec<Update>,
    /// The event queue was full, so some allocation failures must be reported later.
    has_unreported_problems: bool,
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
            unconfirmed_writes: BTreeMap::new(),
            limiter: RateLimiter::new(RATE),
            // This reports that "another controller keeps reverting its pool address" on a Service.
            conflicts: ConflictReporter::start(server.clone(), &settings.node, "its pool address"),
            errors: LastErrors::new(),
        }
    }

    /// Runs an allocation pass and writes its results whenever Services, pools or Nodes change, and periodically while
    /// work is left over. Returns when this host's role in the election changes, or at shutdown.
    async fn run(
        mut self,
        mut standings: watch::Receiver<Standing>,
        mut ended: watch::Receiver<()>,
    ) {
        loop {
            let started = Instant::now();
            let Plan { mut updates, has_unreported_problems } = self.plan();
            let has_updates = !updates.is_empty();

            // A Service exceeds its rate limit when another controller keeps reverting its address.
            let rate_limited = self.remove_rate_limited(&mut updates);
            self.report_conflicts(&rate_limited).await;

            // Pausing in proportion to the duration of a pass bounds the CPU use.
            let pause = started.elapsed() * PAUSE_FACTOR;

            for batch in updates.chunks(MAX_CONCURRENT_WRITES) {
                let may_have_lost_lease = standings.has_changed().unwrap_or(true);
                let is_shutting_down = ended.has_changed().is_err();
                if may_have_lost_lease || is_shutting_down {
                    return;
                }
                self.write_batch(batch).await;
            }

            let needs_retry =
                has_updates || !self.unconfirmed_writes.is_empty() || has_unreported_problems;
            tokio::select! {
                _ = standings.changed() => return,
                _ = ended.changed() => return,
                Ok(()) = self.services.changed() => {}
                Ok(()) = self.pools.policy.changed() => {}
                Ok(()) = self.nodes.changed() => {}
                Some(()) = scope_changed(&mut self.scope) => {}
                () = sleep(RETRY_INTERVAL), if needs_retry => {}
            }

            // Changes that arrive during the pause are handled together in the next pass.
            sleep(pause).await;
        }
    }

    /// Runs an allocation pass on the cached Services, pools and Nodes, and returns the Service updates to write.
    /// Allocation failures are published and reported as events.
    ///
    /// Does nothing while any of the three is unknown, or while the pools come from saved state instead of the API
    /// server.
    fn plan(&mut self) -> Plan {
        let services = self.services.borrow_and_update();
        let policy = self.pools.policy.borrow_and_update();
        let nodes = self.nodes.borrow_and_update();
        let (Some(services), Some(policy @ Policy { is_current: true, .. }), Some(nodes)) =
            (&*services, &*policy, &*nodes)
        else {
            return Plan { updates: Vec::new(), has_unreported_problems: false };
        };

        // The watch lags behind this host's own writes. Assume that those have succeeded.
        forget_settled_writes(&mut self.unconfirmed_writes, services);
        let written = written_services(&self.unconfirmed_writes, services);
        let expected_services =
            services.iter().map(|(name, service)| (name, written.get(name).unwrap_or(service)));

        let settings = self.settings;
        let node_addresses = nodes.values().flat_map(|node| &node.addresses).copied();
        let reserved = node_addresses.chain((settings.reserved)());
        // There is a `scope` if the cluster may have other load balancers. It says which Services are ours.
        let served_uids = self.scope.as_mut().map(|scope| served_uids(scope, services));
        let is_ours = |service: &Service| settings.is_ours(service, served_uids.as_ref());

        let Allocation { mut updates, problems } =
            allocate(expected_services, policy, is_ours, reserved);

        // `allocate` may also return updates for Services that are not ours, such as to their finalizers. Keep those
        // only if we hold the Lease of Go kube-vip's cloud provider. Otherwise that provider may be running, and they
        // are its job.
        if settings.election.lease.name != CLOUD_PROVIDER_LEASE {
            retain_own_updates(&mut updates, services, is_ours);
        }

        // `errors` are failed writes. Forget those of Services that need no write any more.
        self.errors.retain(|name| {
            updates.contains_key(name) || self.unconfirmed_writes.contains_key(name)
        });
        let updates = due_updates(&self.unconfirmed_writes, updates, services);

        self.problems.send_replace(problems.clone());
        let all_reported = self.reporter.report(with_uids(problems, services));
        Plan { updates, has_unreported_problems: !all_reported }
    }

    /// Removes the updates of the Services that are over their rate limit, and returns their names.
    fn remove_rate_limited(&self, due: &mut Vec<Update>) -> Vec<Name> {
        let now = Instant::now();
        let rate_limited =
            due.extract_if(.., |update| self.limiter.next_token_at(&update.name, now) > now);
        rate_limited.map(|update| update.name).collect()
    }

    /// Reports Services whose address another controller keeps reverting.
    async fn report_conflicts(&mut self, rate_limited: &[Name]) {
        if rate_limited.is_empty() {
            return;
        }

        let rate_limited =
            rate_limited.iter().filter_map(|name| Some((name.clone(), self.uid(name)?))).collect();
        if let Ok(client) = self.server.client().await {
            self.conflicts.report(&client, &rate_limited).await;
        }
    }

    fn uid(&self, name: &Name) -> Option<Arc<str>> {
        let services = self.services.borrow();
        let service = services.as_ref()?.get(name)?;
        Some(Arc::clone(&service.uid))
    }

    /// Sends the Service updates concurrently. Sends nothing if this host's hold on the allocator
    /// Lease could expire before they time out.
    async fn write_batch(&mut self, updates: &[Update]) {
        let client = match self.server.client().await {
            Ok(client) => client,
            // The error affects all updates alike, so it is logged only for the first.
            Err(error) => return self.log_result(&updates[0].name, Err(error)),
        };
        let time_limit = self.settings.election.timing.request();
        if !self.fence.has_time(self.epoch, time_limit) {
            return;
        }

        // A write that fails may still take effect, so each counts as allocated before it is sent.
        let attempted_at = Instant::now();
        self.record_unconfirmed(updates, attempted_at);

        let writes =
            updates.iter().map(|update| timeout(time_limit, write_update(client.clone(), update)));
        let results = join_all(writes).await;
        for (update, result) in updates.iter().zip(results) {
            let result = result.unwrap_or_else(|_| {
                Err(kube::Error::Service(format!("request timed out after {time_limit:?}").into()))
            });
            self.finish_write(update, result, attempted_at);
        }
    }

    /// Remembers `updates` as attempted writes that the watch has not shown yet.
    fn record_unconfirmed(&mut self, updates: &[Update], attempted_at: Instant) {
        for Update { name, version, address_fields } in updates {
            let write = UnconfirmedWrite {
                base_version: version.clone(),
                address_fields: address_fields.clone(),
                attempted_at,
            };
            self.unconfirmed_writes.insert(name.clone(), write);
        }
    }

    /// Logs the result of a write. A successful one counts against the Service's rate limit. After a failure, the next
    /// write uses a new client.
    fn finish_write(&mut self, update: &Update, result: kube::Result<()>, attempted_at: Instant) {
        let name = &update.name;
        let result = match result {
            Ok(()) => {
                // Use up one token of the Service's rate limit.
                self.limiter.take(name, attempted_at);
                let addresses = describe_addresses(&update.address_fields);
                info!(service = %name, %addresses, "updated Service addresses");
                Ok(())
            }
            // A Service that was deleted or changed meanwhile is no failure: the watch triggers another pass.
            Err(kube::Error::Api(status)) if [404, 409].contains(&status.code) => Ok(()),
            Err(error) => {
                // Drop the API client.
                self.server.renew();
                Err(error)
            }
        };
        self.log_result(name, result);
    }

    /// Logs a new error from updating a Service, or the recovery once no update fails any more.
    fn log_result(&mut self, name: &Name, result: kube::Result<()>) {
        let error = result.err().map(|error| error::of_request(&error));
        self.errors.record(
            name,
            error,
            |error| warn!(service = %name, %error, "failed to update Service addresses"),
            || info!("resumed updating Service addresses"),
        );
    }
}

/// The addresses that `fields` write to a Service's status or annotation, for the log.
fn describe_addresses(fields: &AddressFields) -> String {
    if let Some((status_addresses, _)) = &fields.status {
        return format!("{status_addresses:?}");
    }
    fields.addresses.as_deref().unwrap_or("none").to_owned()
}

/// Forgets the writes to Services that the watch shows in another version, or no longer at all.
fn forget_settled_writes(
    unconfirmed_writes: &mut BTreeMap<Name, UnconfirmedWrite>,
    services: &BTreeMap<Name, Service>,
) {
    unconfirmed_writes.retain(|name, write| {
        services.get(name).is_some_and(|service| service.version == write.base_version)
    });
}

/// Keeps only the updates of Services that `is_ours` accepts, and of those that have an address from this allocator
/// but are no longer active load balancers. Other Services, and their finalizers, are left to their own controller.
fn retain_own_updates(
    updates: &mut BTreeMap<Name, AddressFields>,
    services: &BTreeMap<Name, Service>,
    is_ours: impl Fn(&Service) -> bool,
) {
    updates.retain(|name, _| {
        let service = &services[name];
        let releases_our_address =
            !service.is_active_load_balancer && service.address_fields.from_pool.is_some();
        is_ours(service) || releases_our_address
    });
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
    unconfirmed_writes: &'a BTreeMap<Name, UnconfirmedWrite>,
    services: &BTreeMap<Name, Service>,
) -> BTreeMap<&'a Name, Service> {
    let mut written = BTreeMap::new();
    for (name, write) in unconfirmed_writes {
        if let Some(service) = services.get(name) {
            written.insert(name, write.applied_to(service.clone()));
        }
    }
    written
}

/// The `wanted` updates, followed by retries of the writes that have been unconfirmed for too long.
fn due_updates(
    unconfirmed_writes: &BTreeMap<Name, UnconfirmedWrite>,
    wanted: BTreeMap<Name, AddressFields>,
    services: &BTreeMap<Name, Service>,
) -> Vec<Update> {
    let overdue = unconfirmed_writes
        .iter()
        .filter(|(_, write)| write.attempted_at.elapsed() >= RETRY_INTERVAL);
    let retries = overdue.map(|(name, write)| (name.clone(), write.address_fields.clone()));

    let mut due = Vec::new();
    for (name, address_fields) in wanted.into_iter().chain(retries) {
        if let Some(service) = services.get(&name) {
            due.push(Update { name, version: service.version.clone(), address_fields });
        }
    }
    due
}

/// Returns the UIDs of the Services that belong to this installation, and not to another load balancer. The agent's own
/// Service watch decides that, so a new Service is left out until that watch has seen it.
fn served_uids(scope: &mut Scope, services: &BTreeMap<Name, Service>) -> HashSet<Arc<str>> {
    let agent_services = scope.services.borrow_and_update().clone();
    let mut uids = scope::admitted(&agent_services.unwrap_or_default());

    // The agent may watch only one namespace. Services in the other namespaces get addresses only if we use the Lease
    // of Go kube-vip's cloud provider, and so have replaced that provider.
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

/// Writes the Service's status if the update is for that, and otherwise patches its metadata and spec. Fails if the
/// Service has changed since it was read.
async fn write_update(client: Client, update: &Update) -> kube::Result<()> {
    if let Some((addresses, pool)) = &update.address_fields.status {
        return write_status(client, update, addresses, pool.clone()).await;
    }

    let api: Api<objects::Service> = Api::namespaced(client, &update.name.namespace);
    let patch = Patch::Merge(update.address_fields.patch(update.version.as_deref()));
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
