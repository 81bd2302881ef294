//! Watches EndpointSlices, caching only the parts that LoadBalancer Services use.
//!
//! A Service usually exists before its slices. If it appears later or gains ports, its slices are listed again. The
//! watch may then deliver older versions, but always follows them with the newer ones.

mod core_endpoints;
mod source;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use kube::runtime::watcher::Event;
use tokio::sync::watch;
use tokio::time::{Instant, interval, sleep_until};
use tracing::debug;

use self::source::Source;
use super::slices::{self, SliceWithService};
use super::{Name, Services, Slices, name_of};
use crate::cache::Reflector;
use crate::client::{Access, LazyClient};
use crate::error;
use crate::objects::EndpointSlice;
use crate::rate_limit::{Rate, RateLimiter};
use crate::relist::{self, Connection};
use crate::saved::{Spec, format};

const MAX_CONCURRENT_REQUESTS: usize = 16;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The interval for retrying slices that exceeded a cache limit.
const CAPACITY_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Each comparison of Services and slices is followed by a pause of this many times its duration.
const PAUSE_FACTOR: u32 = 10;

/// The relist rate limit per Service.
const RATE: Rate = Rate { burst: 5, refill: Duration::from_secs(10) };

/// Watches the slices of `services`, in one or all namespaces.
pub fn follow_slices(
    server: Access,
    namespace: Option<&str>,
    services: watch::Receiver<Option<Services>>,
) -> watch::Receiver<Option<Slices>> {
    // A start without the API server needs the saved copy of this cache. While that copy is in use, the API resource is
    // reported as stale.
    let saved_as = Spec::required(/* name on disk */ "endpointslices")
        .of(/* API resource */ "endpointslices");
    let (reflector, receiver) = Reflector::saved(
        /* name in logs */ "EndpointSlices",
        &server,
        saved_as,
        format::SLICES,
    );
    tokio::spawn(run(server, namespace.map(str::to_owned), services, reflector));
    receiver
}

/// Watches EndpointSlices and applies them to the cache, until all receivers are dropped.
///
/// The cache holds only what the current Services use. So after Services change, and periodically,
/// this compares the two and lists a Service's slices again (a relist) if the cached ones lack what it needs.
async fn run(
    server: Access,
    namespace: Option<String>,
    mut services: watch::Receiver<Option<Services>>,
    mut reflector: Reflector<Slices>,
) {
    // Slices can only be filtered once the Services are known.
    tokio::select! {
        () = reflector.cache.closed() => return,
        known = services.wait_for(Option::is_some) => if known.is_err() { return },
    }

    let source = Source::new(namespace);
    let watched = Arc::clone(&source);
    let mut events = pin!(relist::watch(server.clone(), Connection::Shared, move |client| {
        Arc::clone(&watched).watch(client)
    }));

    let mut client = LazyClient::new(server);
    let mut relists = Relists::new();
    // The cache limits the slices per Service and the endpoints per namespace. Those that did not fit are retried.
    let mut capacity_retry = interval(CAPACITY_RETRY_INTERVAL);

    loop {
        // Comparisons and relists wait while the watch itself lists all slices.
        let is_list_complete = !reflector.is_listing();
        // `paused_until` limits how often the Services are compared with the cache.
        let may_compare = is_list_complete && Instant::now() >= relists.paused_until;
        let next_relist = relists.due.values().min().copied();
        let may_relist = is_list_complete && next_relist.is_some();

        tokio::select! {
            () = reflector.cache.closed() => return,
            event = events.next() => {
                let Some(event) = event else { return };
                reflector.handle::<SliceWithService>(event.map(|event| with_service(event, &services)));
            }
            // Wake up when the next comparison is allowed.
            () = sleep_until(relists.paused_until), if is_list_complete && !may_compare => {}
            changed = services.changed(), if may_compare => {
                if changed.is_err() {
                    return;
                }
                relists.compare_and_schedule(&mut services, &reflector, Comparison::Changes);
            }
            _ = capacity_retry.tick(), if is_list_complete => {
                relists.compare_and_schedule(&mut services, &reflector, Comparison::RetryOverLimit);
            }
            () = sleep_until(next_relist.unwrap_or_else(Instant::now)), if may_relist => {
                for slice in list_due(&source, &mut client, &mut relists.due).await {
                    reflector.handle::<SliceWithService>(Ok(with_service(Event::Apply(slice), &services)));
                }
            }
        }
    }
}

/// What a comparison of the Services with their slices covers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Comparison {
    /// What has changed since the last one.
    Changes,
    /// Everything, including the slices that exceeded a cache limit.
    RetryOverLimit,
}

/// Decides which Services' slices are listed again, and when.
struct Relists {
    due: BTreeMap<Name, Instant>,
    limiter: RateLimiter<Name>,
    last_comparison: Option<Snapshot>,
    /// Until then, a change of the Services starts no comparison.
    paused_until: Instant,
}

/// What a comparison has seen.
struct Snapshot {
    services: Services,
    /// The slices' change counter.
    slice_changes: u64,
}

impl Relists {
    fn new() -> Self {
        Self {
            due: BTreeMap::new(),
            limiter: RateLimiter::new(RATE),
            last_comparison: None,
            paused_until: Instant::now(),
        }
    }

    /// Compares the cached slices with the Services, and schedules a new list for each Service whose slices are
    /// incomplete. Then pauses comparisons in proportion to this one's duration, to bound their CPU use.
    fn compare_and_schedule(
        &mut self,
        services: &mut watch::Receiver<Option<Services>>,
        reflector: &Reflector<Slices>,
        comparison: Comparison,
    ) {
        let started = Instant::now();
        let to_relist = self.compare(services, reflector, comparison);
        let now = Instant::now();

        self.paused_until = now + (now - started) * PAUSE_FACTOR;
        self.schedule(to_relist, now);
    }

    /// Compares the cached slices with the Services: frees slices that no Service uses, and returns
    /// the Services whose slices must be listed again. Where possible, it looks only at what has
    /// changed since the last comparison.
    ///
    /// With `RetryOverLimit`, it looks at everything, and also returns the Services whose slices did not fit into the
    /// cache.
    fn compare(
        &mut self,
        services: &mut watch::Receiver<Option<Services>>,
        reflector: &Reflector<Slices>,
        comparison: Comparison,
    ) -> Vec<Name> {
        let retry_over_limit = comparison == Comparison::RetryOverLimit;
        let mut to_relist = Vec::new();

        // Lock order: Services before slices.
        let services = services.borrow_and_update();
        // `send_if_modified` only serves to get write access. The closure returns false, because freeing unused slices
        // need not wake the readers.
        reflector.cache.send_if_modified(|slices| {
            let Some(slices) = slices else { return false };
            let Some(services) = &*services else { return false };

            // Check only the changed Services if they are known, and otherwise all.
            to_relist = if let Some(last) = self.last_comparison.take()
                && !retry_over_limit
                && let Some(changed) = changed_since(&last, services, slices)
            {
                slices.free_unused_and_find_incomplete_among(&changed, services, retry_over_limit)
            } else {
                slices.free_unused_and_find_incomplete(services, retry_over_limit)
            };

            self.last_comparison =
                Some(Snapshot { services: services.clone(), slice_changes: slices.changes() });
            false
        });
        to_relist
    }

    /// Schedules a new list of each Service's slices, as early as its rate limit allows, unless one
    /// is scheduled already.
    fn schedule(&mut self, services: Vec<Name>, now: Instant) {
        for name in services {
            if let Entry::Vacant(entry) = self.due.entry(name) {
                let at = self.limiter.take(entry.key(), now);
                entry.insert(at);
            }
        }
    }
}

/// The names of the Services that have changed, or whose slices have, since the `last` comparison. `None` if the
/// slices' change log does not reach back that far.
fn changed_since(last: &Snapshot, services: &Services, slices: &Slices) -> Option<Vec<Name>> {
    let changed_services = last.services.changes(services).map(|change| change.key);
    let with_changed_slices = slices.changed_since(last.slice_changes)?;

    let names: BTreeSet<&Name> = changed_services.chain(with_changed_slices).collect();
    Some(names.into_iter().cloned().collect())
}

/// Looks up the Service that an added or updated slice belongs to, and stores it in the slice, so that the cache can
/// drop what that Service does not use.
fn with_service(
    mut event: Event<EndpointSlice>,
    services: &watch::Receiver<Option<Services>>,
) -> Event<EndpointSlice> {
    if let Event::Apply(slice) | Event::InitApply(slice) = &mut event
        && let Some(name) = slices::service(slice)
    {
        let name = Name { name: name.into(), ..name_of(slice) };
        slice.service = services.borrow().as_ref().and_then(|all| all.get(&name).cloned());
    }
    event
}

/// Takes a batch of Services that are `due`, lists their slices, and removes those Services from `due`. If any request
/// fails, the whole batch is rescheduled and nothing is returned.
async fn list_due(
    source: &Source,
    server: &mut LazyClient,
    due: &mut BTreeMap<Name, Instant>,
) -> Vec<EndpointSlice> {
    let now = Instant::now();
    let due_names = due.iter().filter(|(_, due_at)| **due_at <= now).map(|(name, _)| name.clone());
    let batch: Vec<Name> = due_names.take(MAX_CONCURRENT_REQUESTS).collect();

    let results = match server.client().await {
        Ok(client) => join_all(batch.iter().map(|name| source.list(client.clone(), name))).await,
        Err(error) => vec![Err(error)],
    };

    let mut slices = Vec::new();
    for result in results {
        match result {
            Ok(listed) => slices.extend(listed),
            Err(error) => {
                debug!(error = %error::of_request(&error), "failed to list EndpointSlices");
                // Drop the API client, so that the retry builds a new one.
                server.renew();
                due.extend(batch.iter().map(|name| (name.clone(), now + RETRY_INTERVAL)));
                return Vec::new();
            }
        }
    }

    due.retain(|name, _| !batch.contains(name));
    slices
}
