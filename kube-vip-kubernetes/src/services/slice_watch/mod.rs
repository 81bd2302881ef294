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
use super::slices::{self, Labelled};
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
    let spec = Spec::required("endpointslices").of("endpointslices");
    let (reflector, receiver) = Reflector::saved("EndpointSlices", &server, spec, format::SLICES);
    tokio::spawn(run(server, namespace.map(str::to_owned), services, reflector));
    receiver
}

/// Watches EndpointSlices and applies them to the cache, until all receivers are dropped.
///
/// The cache holds only what the current Services use. So after Services change, and periodically,
/// this compares the two and lists a Service's slices again if the cached ones lack what it needs.
async fn run(
    server: Access,
    namespace: Option<String>,
    mut services: watch::Receiver<Option<Services>>,
    mut reflector: Reflector<Slices>,
) {
    // Slices can only be filtered once the Services are known.
    tokio::select! {
        () = reflector.known.closed() => return,
        known = services.wait_for(Option::is_some) => if known.is_err() { return },
    }

    let source = Source::new(namespace);
    let watched = Arc::clone(&source);
    let events = relist::watch(server.clone(), Connection::Shared, move |client| {
        Arc::clone(&watched).watch(client)
    });

    let mut events = pin!(events);
    let mut server = LazyClient::new(server);
    let mut relists = Relists::new();
    let mut capacity_retry = interval(CAPACITY_RETRY_INTERVAL);
    let mut paused_until = Instant::now();

    loop {
        let is_list_complete = !reflector.is_listing();
        let may_compare = is_list_complete && Instant::now() >= paused_until;
        let next_relist = relists.due.values().min().copied();

        let comparison = tokio::select! {
            () = reflector.known.closed() => return,
            event = events.next() => {
                let Some(event) = event else { return };
                reflector.handle::<Labelled>(event.map(|event| with_service(event, &services)));
                continue;
            }
            () = sleep_until(paused_until), if is_list_complete && !may_compare => continue,
            changed = services.changed(), if may_compare => match changed {
                Ok(()) => Comparison::Changes,
                Err(_) => return,
            },
            _ = capacity_retry.tick(), if is_list_complete => Comparison::RetryOverLimit,
            () = sleep_until(next_relist.unwrap_or_else(Instant::now)),
                if is_list_complete && next_relist.is_some() =>
            {
                for slice in list(&source, &mut server, &mut relists.due).await {
                    reflector.handle::<Labelled>(Ok(with_service(Event::Apply(slice), &services)));
                }
                continue;
            }
        };

        let started = Instant::now();
        let incomplete = relists.compare(&mut services, &reflector, comparison);
        let now = Instant::now();
        // Pause in proportion to the comparison's duration, to bound its CPU use.
        paused_until = now + (now - started) * PAUSE_FACTOR;
        relists.schedule(incomplete, now);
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
    /// The Services and the slices' change counter at the last comparison.
    compared: Option<(Services, u64)>,
}

impl Relists {
    fn new() -> Self {
        Self { due: BTreeMap::new(), limiter: RateLimiter::new(RATE), compared: None }
    }

    /// Compares the cached slices with the Services: frees slices that no Service uses, and returns
    /// the Services whose slices must be listed again. Where possible, it looks only at what has
    /// changed since the last comparison.
    fn compare(
        &mut self,
        services: &mut watch::Receiver<Option<Services>>,
        reflector: &Reflector<Slices>,
        comparison: Comparison,
    ) -> Vec<Name> {
        let retry = comparison == Comparison::RetryOverLimit;
        let mut incomplete = Vec::new();

        // Lock order: Services before slices.
        let services = services.borrow_and_update();
        // The closure always returns false: freeing unused slices need not wake the readers.
        reflector.known.send_if_modified(|slices| {
            let (Some(slices), Some(services)) = (slices, &*services) else { return false };

            let changed = match self.compared.take() {
                Some(compared) if !retry => changed_since(&compared, services, slices),
                _ => None,
            };
            incomplete = match changed {
                Some(names) => {
                    slices.services_to_relist_among(&names, services, /* retry */ false)
                }
                None => slices.services_to_relist(services, retry),
            };
            self.compared = Some((services.clone(), slices.changes()));
            false
        });
        incomplete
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

/// The Services that have changed, or whose slices have, since the last comparison. The first
/// argument holds the Services and the slices' change counter at that time. `None` if the slices'
/// change log does not reach back that far.
fn changed_since(
    (before, changes): &(Services, u64),
    services: &Services,
    slices: &Slices,
) -> Option<Vec<Name>> {
    let changed_services = before.changes(services).map(|change| change.key);
    let changed: BTreeSet<&Name> =
        changed_services.chain(slices.changed_since(*changes)?).collect();
    Some(changed.into_iter().cloned().collect())
}

/// Attaches the slice's Service to a watch event.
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

/// Lists the slices of a batch of the Services that are due, and removes those from `due`. If any
/// request fails, the whole batch is rescheduled and nothing is returned.
async fn list(
    source: &Source,
    server: &mut LazyClient,
    due: &mut BTreeMap<Name, Instant>,
) -> Vec<EndpointSlice> {
    let now = Instant::now();
    let names = due.iter().filter(|(_, at)| **at <= now).map(|(name, _)| name.clone());
    let names: Vec<Name> = names.take(MAX_CONCURRENT_REQUESTS).collect();

    let results = match server.client().await {
        Ok(client) => join_all(names.iter().map(|name| source.list(client.clone(), name))).await,
        Err(error) => vec![Err(error)],
    };

    let mut slices = Vec::new();
    for result in results {
        match result {
            Ok(listed) => slices.extend(listed),
            Err(error) => {
                debug!(error = %error::of_request(&error), "failed to list EndpointSlices");
                server.renew();
                due.extend(names.iter().map(|name| (name.clone(), now + RETRY_INTERVAL)));
                return Vec::new();
            }
        }
    }

    due.retain(|name, _| !names.contains(name));
    slices
}
