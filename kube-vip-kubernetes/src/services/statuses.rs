//! Writes each Service's load balancer status and owner annotation.
//!
//! The owner of the Service's address does this, or one chosen node if it has no owner. Values that already match are
//! not rewritten, so an idle cluster sees no writes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kube::api::PostParams;
use kube::{Api, Client, ResourceExt as _};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};
use tracing::{info, warn};

use super::{Ingress, Name, Service, Services, Wanted};
use crate::CowMap;
use crate::client::{Access, LazyClient};
use crate::error::{self, LastErrors};
use crate::objects::FullService;
use crate::rate_limit::{Rate, RateLimiter};
use crate::write_conflict::ConflictReporter;

/// The Services that hit the write rate limit, with their UIDs.
type Contested = BTreeMap<Name, Arc<str>>;

/// The annotation that names the owner.
const HOST: &str = "vipHost";

/// The delay before repeating a write that failed, or that the watch has not shown.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The write rate limit per Service.
const RATE: Rate = Rate { burst: 10, refill: Duration::from_secs(10) };

const MAX_CONCURRENT_WRITES: usize = 16;

/// More than [`MAX_CONCURRENT_WRITES`] pending writes indicate a failover. They wait this long, so that Lease writes go
/// first.
const FAILOVER_DELAY: Duration = Duration::from_secs(2);

/// A handle to the task that reconciles Service statuses.
#[derive(Debug)]
pub struct Statuses<W> {
    wanted: watch::Sender<CowMap<Name, W>>,
    task: JoinHandle<()>,
}

impl<W: Wanted> Statuses<W> {
    /// Starts the task. `services` supplies the current state, and `node` is the reporting instance of events.
    pub fn start(server: Access, node: &str, services: watch::Receiver<Option<Services>>) -> Self {
        Self::start_with(server, node, services, /* allocator_owns_status */ false)
    }

    /// Starts the task that writes Service statuses, like [`Self::start`]. With
    /// `allocator_owns_status`, the address allocator stores its results in the status, so a
    /// Service without [its own addresses](Service::has_own_addresses) gets only annotations.
    pub fn start_with(
        server: Access,
        node: &str,
        services: watch::Receiver<Option<Services>>,
        allocator_owns_status: bool,
    ) -> Self {
        let (wanted, updates) = watch::channel(CowMap::default());
        let conflicts = ConflictReporter::start(server.clone(), node, "its status");

        let writer = Writer {
            server: LazyClient::new(server),
            services,
            allocator_owns_status,
            last_comparison: Compared::default(),
            last_attempts: BTreeMap::new(),
            limiter: RateLimiter::new(RATE),
            conflicts,
            errors: LastErrors::new(),
        };
        Self { wanted, task: tokio::spawn(writer.run(updates)) }
    }

    /// Sets the desired statuses of the Services that this host is responsible for. Other Services are not touched.
    pub fn set(&self, wanted: &CowMap<Name, W>) {
        self.wanted.send_if_modified(|old| {
            let changed = old != wanted;
            *old = wanted.clone();
            changed
        });
    }
}

impl<W> Drop for Statuses<W> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Writer<W> {
    server: LazyClient,
    services: watch::Receiver<Option<Services>>,
    allocator_owns_status: bool,
    last_comparison: Compared<W>,
    /// The last attempted write and its time, for each Service that does not match yet.
    last_attempts: BTreeMap<Name, (W, Instant)>,
    limiter: RateLimiter<Name>,
    conflicts: ConflictReporter,
    errors: LastErrors<Name>,
}

/// What a comparison of the statuses leaves to do.
struct WritePlan<W> {
    due: Vec<W>,
    /// When the next rate-limited write may be sent.
    rate_limit_ends: Option<Instant>,
    /// The rate-limited Services.
    contested: Contested,
}

/// The last comparison of desired and actual statuses.
struct Compared<W> {
    wanted: CowMap<Name, W>,
    services: Services,
    outdated: BTreeSet<Name>,
}

impl<W> Default for Compared<W> {
    fn default() -> Self {
        Self { wanted: CowMap::new(), services: Services::new(), outdated: BTreeSet::new() }
    }
}

impl<W: Wanted> Compared<W> {
    /// Updates the set of Services whose status or annotations differ from the `wanted` ones. Only
    /// Services that have changed on either side since the last call are compared.
    fn update(
        &mut self,
        wanted: &CowMap<Name, W>,
        services: Services,
        allocator_owns_status: bool,
    ) {
        let changed_wanted = self.wanted.changes(wanted).map(|change| change.key);
        let changed_services = self.services.changes(&services).map(|change| change.key);
        for name in changed_wanted.chain(changed_services) {
            if let Some(wanted) = wanted.get(name)
                && let Some(service) = services.get(name)
                && !is_up_to_date(service, wanted, allocator_owns_status)
            {
                self.outdated.insert(name.clone());
            } else {
                self.outdated.remove(name);
            }
        }

        self.wanted = wanted.clone();
        self.services = services;
    }
}

impl<W: Wanted> Writer<W> {
    /// Writes the Service statuses that differ from the desired ones in `updates`, and then waits for a change or the
    /// next retry. A large backlog is postponed briefly, and Services that another controller keeps reverting are
    /// reported.
    async fn run(mut self, mut updates: watch::Receiver<CowMap<Name, W>>) {
        let mut backlog_since = None;
        loop {
            let WritePlan { due, rate_limit_ends, contested } =
                self.plan_writes(&updates.borrow_and_update());
            self.report_conflicts(contested).await;

            if let Some(until) = self.postpone_backlog(due.len(), &mut backlog_since) {
                sleep_until(until).await;
                continue;
            }

            self.write_in_batches(&due, &updates).await;

            let next_attempt = self.next_retry().into_iter().chain(rate_limit_ends).min();
            tokio::select! {
                changed = updates.changed() => if changed.is_err() { return },
                Ok(()) = self.services.changed() => {}
                () = sleep_until(next_attempt.unwrap_or_else(Instant::now)), if next_attempt.is_some() => {}
            }
        }
    }

    /// Writes the `due` statuses one batch after the other. Stops early once `updates` has new desired statuses,
    /// because another host may be responsible for the Services by then.
    async fn write_in_batches(&mut self, due: &[W], updates: &watch::Receiver<CowMap<Name, W>>) {
        for batch in due.chunks(MAX_CONCURRENT_WRITES) {
            self.write_batch(batch).await;
            if updates.has_changed().unwrap_or(true) {
                break;
            }
        }

        if due.len() > 1 {
            // Dropping the client closes the HTTP/1 connections that it has opened for concurrent writes.
            self.server.renew();
        }
    }

    /// Returns until when the due writes must wait, or `None` if they may be sent now.
    ///
    /// More than one batch of writes is a backlog. It indicates a failover, whose Lease writes must go first, so it
    /// waits for [`FAILOVER_DELAY`]. `backlog_since` is set to the start of the backlog, and cleared at its end.
    fn postpone_backlog(
        &mut self,
        due_writes: usize,
        backlog_since: &mut Option<Instant>,
    ) -> Option<Instant> {
        if due_writes <= MAX_CONCURRENT_WRITES {
            *backlog_since = None;
            return None;
        }

        // Drop the cached comparison of desired and actual statuses. During a backlog it would keep the old version of
        // each updated Service in memory.
        self.last_comparison = Compared::default();
        let failover_settled = *backlog_since.get_or_insert_with(Instant::now) + FAILOVER_DELAY;
        (Instant::now() < failover_settled).then_some(failover_settled)
    }

    /// When the first of the attempted writes may be repeated.
    fn next_retry(&self) -> Option<Instant> {
        let now = Instant::now();
        let retries = self
            .last_attempts
            .iter()
            .map(|(name, (_, at))| self.limiter.next_token_at(name, now).max(*at + RETRY_INTERVAL));
        retries.min()
    }

    /// Finds the Services whose status must be written now. Those over their rate limit are
    /// returned as `contested`, since another controller probably keeps reverting them. One that
    /// was just written waits for `RETRY_INTERVAL`.
    fn plan_writes(&mut self, wanted: &CowMap<Name, W>) -> WritePlan<W> {
        self.update_outdated(wanted);
        let Compared { services, outdated, .. } = &self.last_comparison;

        let now = Instant::now();
        let mut plan =
            WritePlan { due: Vec::new(), rate_limit_ends: None, contested: Contested::new() };
        for status in outdated.iter().filter_map(|name| wanted.get(name)) {
            let name = status.name();
            let allowed_at = self.limiter.next_token_at(name, now);

            let is_rate_limited = allowed_at > now;
            if is_rate_limited {
                if plan.rate_limit_ends.is_none_or(|earliest| allowed_at < earliest) {
                    plan.rate_limit_ends = Some(allowed_at);
                }
                if let Some(service) = services.get(name) {
                    plan.contested.insert(name.clone(), Arc::clone(&service.uid));
                }
            } else if !self.was_recently_attempted(name) {
                plan.due.push(status.clone());
            }
        }
        plan
    }

    /// Finds out which Services differ from their `wanted` status, and forgets the write attempts and errors of the
    /// others. An attempt is also forgotten if another status is wanted by now. Where the allocator writes a Service's
    /// status, only the annotations are compared.
    fn update_outdated(&mut self, wanted: &CowMap<Name, W>) {
        let services = self.services.borrow_and_update().clone();
        self.last_comparison.update(
            wanted,
            services.unwrap_or_default(),
            self.allocator_owns_status,
        );

        let outdated = &self.last_comparison.outdated;
        self.last_attempts.retain(|name, (attempted, _)| {
            wanted.get(name) == Some(attempted) && outdated.contains(name)
        });
        self.errors.retain(|name| outdated.contains(name));
    }

    fn was_recently_attempted(&self, name: &Name) -> bool {
        self.last_attempts
            .get(name)
            .is_some_and(|(_, attempted_at)| attempted_at.elapsed() < RETRY_INTERVAL)
    }

    /// Reports the Services whose status another controller keeps reverting.
    async fn report_conflicts(&mut self, contested: Contested) {
        if contested.is_empty() {
            return;
        }
        // A client error is logged by the next write instead.
        if let Ok(client) = self.server.client().await {
            self.conflicts.report(&client, &contested).await;
        }
    }

    /// Writes a batch of statuses concurrently, and logs new errors. Each write that does not fail counts against its
    /// Service's rate limit. After a failure, the next batch uses a new client.
    async fn write_batch(&mut self, due: &[W]) {
        // Record the attempt first, so that a failure to create the client is retried too.
        let now = Instant::now();
        for wanted in due {
            self.last_attempts.insert(wanted.name().clone(), (wanted.clone(), now));
        }

        let client = match self.server.client().await {
            Ok(client) => client,
            // The error affects all Services alike, so it is logged only for the first.
            Err(error) => return self.log_result(due[0].name(), Err(error)),
        };

        let writes = due
            .iter()
            .map(|wanted| write_with_retries(&client, wanted, self.allocator_owns_status));
        for (wanted, result) in due.iter().zip(join_all(writes).await) {
            let result = match result {
                // A Service that was deleted, or keeps changing, does not count as a failure.
                Err(kube::Error::Api(status)) if [404, 409].contains(&status.code) => Ok(()),
                result => result,
            };
            if result.is_ok() {
                // Use up one token of the Service's rate limit.
                self.limiter.take(wanted.name(), now);
            } else {
                // Drop the API client.
                self.server.renew();
            }
            self.log_result(wanted.name(), result);
        }
    }

    /// Logs a new error from writing a Service's status, or the recovery once no write fails any
    /// more.
    fn log_result(&mut self, name: &Name, result: kube::Result<()>) {
        let error = result.err().map(|error| error::of_request(&error));
        self.errors.record(
            name,
            error,
            |error| warn!(service = %name, %error, "failed to update Service status"),
            || info!("resumed updating Service statuses"),
        );
    }
}

/// Whether the Service has the desired annotations and status. The status is not compared if the allocator writes it.
fn is_up_to_date(service: &Service, wanted: &impl Wanted, allocator_owns_status: bool) -> bool {
    let has_annotations =
        annotations(wanted).all(|(name, value)| service.annotations.get(name) == value.as_deref());
    // The allocator leaves the status alone if the Service names its addresses in the `loadbalancerIPs` annotation.
    let is_allocators_status = allocator_owns_status && !service.has_own_addresses();
    has_annotations && (is_allocators_status || service.ingress == wanted.ingress())
}

/// Returns the annotations to write on a Service, without their prefix. The value `None` removes one.
fn annotations(wanted: &impl Wanted) -> impl Iterator<Item = (&'static str, Option<String>)> {
    // Without a host, that annotation is left as it is.
    let host = wanted.host().map(|host| (HOST, Some(host.to_string())));
    wanted.annotations().into_iter().chain(host)
}

/// Sets the desired annotations on the object, and returns whether any has changed.
fn set_annotations(object: &mut FullService, wanted: &impl Wanted) -> bool {
    let all = object.metadata.annotations.get_or_insert_default();

    let mut is_changed = false;
    for (name, value) in annotations(wanted) {
        let key = format!("kube-vip.io/{name}");
        let previous = all.remove(&key);
        is_changed |= previous != value;
        if let Some(value) = value {
            all.insert(key, value);
        }
    }
    is_changed
}

/// Writes a Service's status, and retries at once after a conflict with another edit. The write is
/// urgent, because kube-proxy refuses clients until the status has the address.
async fn write_with_retries(
    client: &Client,
    wanted: &impl Wanted,
    allocator_owns_status: bool,
) -> kube::Result<()> {
    const RETRIES: usize = 3;
    for _ in 0..RETRIES {
        match write(client.clone(), wanted, allocator_owns_status).await {
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            result => return result,
        }
    }
    write(client.clone(), wanted, allocator_owns_status).await
}

/// Writes a Service's annotations and its load balancer status. With `allocator_owns_status`, the status is written
/// only if an annotation names the Service's addresses.
///
/// Replaces the whole object, because Go kube-vip's RBAC rules grant `update` but not `patch`. Unknown fields are
/// preserved.
async fn write(
    client: Client,
    wanted: &impl Wanted,
    allocator_owns_status: bool,
) -> kube::Result<()> {
    let name = wanted.name();
    let api: Api<FullService> = Api::namespaced(client, &name.namespace);
    let mut object = api.get(&name.name).await?;

    // A new Service of the same name must not get the old one's address, which it would then keep.
    let is_recreated = wanted.uid().is_some() && wanted.uid() != object.metadata.uid.as_deref();
    if is_recreated {
        return Ok(());
    }

    set_annotations(&mut object, wanted);
    // The allocator leaves the status alone if the Service names its addresses in this annotation.
    let annotated_addresses = object.annotations().get("kube-vip.io/loadbalancerIPs");
    let has_annotated_addresses = annotated_addresses.is_some_and(|text| !text.trim().is_empty());
    if !allocator_owns_status || has_annotated_addresses {
        set_load_balancer_status(&mut object, wanted);
    }

    // A status update also writes annotations (k8s.io/kubernetes, pkg/registry/core/service/strategy.go,
    // `serviceStatusStrategy`). Fall back to a regular update if the server ignores them.
    let mut object = api.replace_status(&name.name, &PostParams::default(), &object).await?;
    // `set_annotations` returns whether it had to change any.
    let were_annotations_ignored = set_annotations(&mut object, wanted);
    if were_annotations_ignored {
        api.replace(&name.name, &PostParams::default(), &object).await?;
    }
    Ok(())
}

/// Replaces the object's `status.loadBalancer` with the desired one.
fn set_load_balancer_status(object: &mut FullService, wanted: &impl Wanted) {
    let mut entries = Vec::new();
    for ingress in wanted.ingress() {
        entries.push(ingress_entry(&ingress, wanted.is_proxied(&ingress)));
    }

    let status = object.data.entry("status").or_insert_with(|| json!({}));
    status["loadBalancer"] = json!({ "ingress": entries });
}

/// An entry of `status.loadBalancer.ingress` as JSON. With `is_proxied`, it has `ipMode: Proxy`.
fn ingress_entry(ingress: &Ingress, is_proxied: bool) -> Value {
    let ports =
        ingress.ports.iter().map(|port| json!({ "port": port.port, "protocol": &*port.protocol }));
    let ports: Vec<Value> = ports.collect();
    let field_name = if ingress.address().is_some() { "ip" } else { "hostname" };

    let ip_or_hostname = &ingress.place;
    let mut entry = json!({ field_name: ip_or_hostname, "ports": ports });
    if is_proxied {
        entry["ipMode"] = "Proxy".into();
    }
    entry
}
