//! Follows the slices that Services ask for.
//!
//! Mostly a Service is there before its slices are. Where it comes later, or asks for more ports, its slices are listed
//! once more: what the watch tells then of the time before is followed by all that has happened since.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use kube::api::ListParams;
use kube::runtime::watcher::{Config, Event};
use kube::{Api, Client};
use tokio::sync::watch;
use tokio::time::{Instant, interval, sleep_until};
use tracing::debug;

use super::slices::{self, Labelled, SERVICE};
use super::{Name, Services, Slices, api};
use crate::cache::{self, Keeper, SMALL_PAGE};
use crate::client::{Access, Occasional};
use crate::error;
use crate::objects::EndpointSlice;
use crate::rate_limit::{Allowances, Rate};

/// So many Services' slices are listed at once.
const AT_ONCE: usize = 16;

/// After a try that has failed.
const RETRY: Duration = Duration::from_secs(1);

/// Where there was no room for slices, they are asked for again after this time.
const ROOM: Duration = Duration::from_secs(60);

/// To compare thousands of Services takes at most one part in this many of the time.
const SHARE: u32 = 10;

/// How often one Service may have its slices listed.
const RATE: Rate = Rate { at_once: 5, one_more: Duration::from_secs(10) };

/// Follows the slices of a namespace, or of all, as far as these Services ask for them.
pub fn follow_slices(
    server: Access,
    namespace: Option<&str>,
    services: watch::Receiver<Option<Services>>,
) -> watch::Receiver<Option<Slices>> {
    let (keeper, receiver) = Keeper::new("EndpointSlices");
    tokio::spawn(run(server, namespace.map(str::to_owned), services, keeper));
    receiver
}

async fn run(
    server: Access,
    namespace: Option<String>,
    mut services: watch::Receiver<Option<Services>>,
    mut keeper: Keeper<Slices>,
) {
    // Before that nobody knows what can be left out.
    tokio::select! {
        () = keeper.known.closed() => return,
        known = services.wait_for(Option::is_some) => if known.is_err() { return },
    }
    let events = cache::events(server.clone(), api(namespace.as_deref()), Config::default());
    let (mut events, mut server) = (pin!(events), Occasional::new(server));
    let (mut due, mut allowances) = (BTreeMap::new(), Allowances::new(RATE));
    let (mut room, mut rested) = (interval(ROOM), Instant::now());
    let mut compared = None;
    loop {
        let rests = !keeper.is_listing();
        let compares = rests && Instant::now() >= rested;
        let next: Option<Instant> = due.values().min().copied().filter(|_| rests);
        let retry = tokio::select! {
            () = keeper.known.closed() => return,
            event = events.next() => match event {
                Some(event) => {
                    keeper.hear::<Labelled>(event.map(|it| asked(it, &services)));
                    continue;
                }
                None => return,
            },
            () = sleep_until(rested), if rests && !compares => continue,
            changed = services.changed(), if compares => match changed {
                Ok(()) => false,
                Err(_) => return,
            },
            _ = room.tick(), if rests => true,
            () = sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {
                for slice in list(&mut server, &mut due).await {
                    keeper.hear::<Labelled>(Ok(asked(Event::Apply(slice), &services)));
                }
                continue;
            }
        };
        let (begun, mut lacking) = (Instant::now(), Vec::new());
        {
            // In this order, as everybody who looks at both.
            let services = services.borrow_and_update();
            keeper.known.send_if_modified(|known| {
                if let (Some(known), Some(services)) = (known, &*services) {
                    let changed = compared.take().filter(|_| !retry);
                    lacking = match changed.and_then(|it| changed_since(&it, services, known)) {
                        Some(names) => known.lacking_of(&names, services, false),
                        None => known.lacking(services, retry),
                    };
                    compared = Some((services.clone(), known.changes()));
                }
                false
            });
        }
        let now = Instant::now();
        rested = now + (now - begun) * SHARE;
        let new = lacking.into_iter().filter(|name| !due.contains_key(name)).collect::<Vec<_>>();
        due.extend(new.into_iter().map(|name| {
            let at = allowances.take(&name, now);
            (name, at)
        }));
    }
}

/// The Services that have changed since a comparison, or whose slices have; nothing where that cannot be told.
fn changed_since(
    (before, changes): &(Services, u64),
    services: &Services,
    slices: &Slices,
) -> Option<Vec<Name>> {
    let changed = before.changes(services).map(|it| it.key).chain(slices.changed_since(*changes)?);
    Some(changed.collect::<BTreeSet<_>>().into_iter().cloned().collect())
}

/// Says which Service a slice is of.
fn asked(
    mut event: Event<EndpointSlice>,
    services: &watch::Receiver<Option<Services>>,
) -> Event<EndpointSlice> {
    if let Event::Apply(slice) | Event::InitApply(slice) = &mut event
        && let Some(name) = slices::service(slice)
    {
        let name = Name { name: name.into(), ..Name::of(slice) };
        slice.service = services.borrow().as_ref().and_then(|all| all.get(&name).cloned());
    }
    event
}

/// Lists the slices of some of the Services that are due.
async fn list(server: &mut Occasional, due: &mut BTreeMap<Name, Instant>) -> Vec<EndpointSlice> {
    let now = Instant::now();
    let names = due.iter().filter(|(_, at)| **at <= now).map(|(name, _)| name.clone());
    let names: Vec<Name> = names.take(AT_ONCE).collect();
    let found = match server.client().await {
        Ok(client) => join_all(names.iter().map(|name| of(client.clone(), name))).await,
        Err(error) => vec![Err(error)],
    };
    for found in &found {
        if let Err(error) = found {
            debug!("slices are not listed: {}", error::of_request(error));
            server.renew();
            due.extend(names.iter().map(|name| (name.clone(), now + RETRY)));
            return Vec::new();
        }
    }
    due.retain(|name, _| !names.contains(name));
    found.into_iter().flatten().flatten().collect()
}

async fn of(client: Client, service: &Name) -> kube::Result<Vec<EndpointSlice>> {
    let api: Api<EndpointSlice> = Api::namespaced(client, &service.namespace);
    let label = format!("{SERVICE}={}", service.name);
    let mut page = ListParams::default().labels(&label).limit(SMALL_PAGE);
    let mut all = Vec::new();
    loop {
        let list = api.list(&page).await?;
        all.extend(list.items);
        match list.metadata.continue_.filter(|next| !next.is_empty()) {
            Some(next) => page = page.continue_token(&next),
            None => return Ok(all),
        }
    }
}
