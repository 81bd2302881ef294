//! Tracks the next hop of each peer and backend: local, on-link with a MAC address, or through a router.
//!
//! The data plane bypasses the kernel's stack, so these neighbour entries would go stale. This module has the kernel
//! probe them with its own ARP and NDP. The entries are ordinary ones, which age out after the agent stops.

mod query;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::net::IpAddr;
use std::time::Duration;

use rtnetlink::MulticastGroup;
#[cfg(feature = "testing")]
use rtnetlink::packet_route::RouteNetlinkMessage;
use tokio::sync::watch;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, sleep, sleep_until};
use tracing::{debug, warn};

use self::query::Query;
pub(crate) use self::query::{default_router, gateways, list};
use self::table::{Effect, Neighbour, Route, Table, Target};
use super::throttle;
use crate::linux::netlink::{EVENT_BUFFER, Event, Events, NetlinkError};
use crate::plan::Pace;
use crate::view::Hop;

// Nexthop objects are not watched: replacing one also emits route events, and if net.ipv4.nexthop_compat_mode is off,
// the periodic resync picks it up.
const GROUPS: [MulticastGroup; 8] = [
    MulticastGroup::Neigh,
    MulticastGroup::Link,
    MulticastGroup::Ipv4Ifaddr,
    MulticastGroup::Ipv6Ifaddr,
    MulticastGroup::Ipv4Route,
    MulticastGroup::Ipv6Route,
    MulticastGroup::Ipv4Rule,
    MulticastGroup::Ipv6Rule,
];

/// Probe interval for known neighbours. It keeps entries reachable (they last at least half of `base_reachable_time`,
/// 15 s), and detects a dead neighbour after three solicitations (`ucast_solicit`, 1 s apart).
const CONFIRM_INTERVAL: Duration = Duration::from_secs(2);
/// Retry interval for unresolved neighbours; equal to the kernel's `retrans_time`.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(1);
/// Unresolved neighbours retried per round; the others follow in later rounds.
const MAX_RESOLVE_BATCH: usize = 64;
/// Neighbours that one lookup starts to resolve; the others wait for those rounds. The kernel's table has 1,024
/// entries by default (`gc_thresh3`), which the node needs for its own traffic too.
const MAX_RESOLVE_BURST: usize = 512;
/// Interval between full lookups in the absence of events.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);
/// Polling interval for routed addresses, because path MTU changes raise no event.
const PMTU_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay after a failed lookup or subscription.
const RETRY: Duration = Duration::from_secs(1);

/// The next hop of each wanted address.
pub type Hops = BTreeMap<IpAddr, Hop>;

/// Parses a route or neighbour message and returns the result in `Debug` format.
#[cfg(feature = "testing")]
pub(crate) fn read(message: &RouteNetlinkMessage) -> Option<String> {
    match message {
        RouteNetlinkMessage::NewRoute(route) => Some(format!("{:?}", query::read_route(route))),
        RouteNetlinkMessage::NewNeighbour(entry) | RouteNetlinkMessage::DelNeighbour(entry) => {
            Some(format!("{:?}", Neighbour::read(entry)))
        }
        _ => None,
    }
}

/// Tracks the next hops of the wanted addresses until all receivers are dropped. Fails only on netlink errors; an
/// unreachable address is a normal entry.
pub async fn follow(
    wanted: watch::Receiver<BTreeSet<IpAddr>>,
) -> Result<watch::Receiver<Hops>, NetlinkError> {
    follow_at(wanted, watch::Sender::default().subscribe()).await
}

/// Like [`follow`], but confirms next hops at a cluster's pace.
pub(crate) async fn follow_at(
    wanted: watch::Receiver<BTreeSet<IpAddr>>,
    pace: watch::Receiver<Pace>,
) -> Result<watch::Receiver<Hops>, NetlinkError> {
    follow_with(wanted, pace, EVENT_BUFFER, CONFIRM_INTERVAL).await
}

async fn follow_with(
    mut wanted: watch::Receiver<BTreeSet<IpAddr>>,
    pace: watch::Receiver<Pace>,
    buffer: usize,
    confirm: Duration,
) -> Result<watch::Receiver<Hops>, NetlinkError> {
    // Subscribe first, so that no change during the initial lookup is missed.
    let events = Events::open(&GROUPS, buffer)?;
    let mut table = Table::default();
    table.set_targets(&wanted.borrow_and_update());
    let (hops, receiver) = watch::channel(Hops::new());
    let mut tracker = Tracker { table, hops, pace, buffer, refresh_at: Instant::now(), next: None };
    refresh(&mut tracker.table).await?;
    tracker.publish();
    tokio::spawn(tracker.run(events, wanted, delayed_interval(confirm)));
    Ok(receiver)
}

struct Tracker {
    table: Table,
    hops: watch::Sender<Hops>,
    pace: watch::Receiver<Pace>,
    /// Size of the event buffer.
    buffer: usize,
    /// The earliest time of the next lookup.
    refresh_at: Instant,
    /// The round-robin position among unresolved neighbours.
    next: Option<Target>,
}

impl Tracker {
    async fn run(
        mut self,
        mut events: Events,
        mut wanted: watch::Receiver<BTreeSet<IpAddr>>,
        mut confirm: Interval,
    ) {
        let mut resolve = delayed_interval(RESOLVE_INTERVAL);
        let mut everything = delayed_interval(RESYNC_INTERVAL);
        let mut behind = delayed_interval(PMTU_POLL_INTERVAL);
        let (mut confirmations, mut polls) = (0, 0);
        loop {
            let pace = self.pace.borrow().clone();
            tokio::select! {
                () = self.hops.closed() => return,
                Ok(()) = wanted.changed() => {
                    self.table.set_targets(&wanted.borrow_and_update());
                    self.refresh_at = Instant::now();
                }
                event = events.next() => match event {
                    Some(event) => self.handle(event, &mut events).await,
                    None => events = self.resubscribe().await,
                },
                () = sleep_until(self.refresh_at), if self.table.is_dirty() => self.refresh().await,
                _ = resolve.tick(), if self.table.has_unresolved() => self.resolve().await,
                _ = confirm.tick() => self.confirm(next_round(&pace, &mut confirmations)).await,
                _ = everything.tick() => self.table.mark_all_dirty(),
                _ = behind.tick() => {
                    self.table.dirty_routed(next_round(&pace, &mut polls));
                    continue;
                }
            }
            self.publish();
            if !pace.pause().is_zero() {
                sleep(pace.pause()).await;
            }
        }
    }

    async fn handle(&mut self, event: Event, events: &mut Events) {
        let mut vanished = BTreeSet::new();
        let mut next = Some(event);
        while let Some(event) = next {
            match event {
                Event::Lost => {
                    debug!(
                        "lost netlink neighbour or route events; looking up all next hops again"
                    );
                    self.table.mark_all_dirty();
                }
                Event::Message(message) => {
                    if let Effect::Vanished(targets) = self.table.apply(&message) {
                        vanished.extend(targets);
                    }
                }
            }
            next = events.try_next();
        }
        if !vanished.is_empty()
            && let Ok(query) = Query::open()
        {
            for target in vanished.into_iter().filter(|it| !self.table.is_crowded(*it)) {
                resolve(&query, &self.table, target).await;
            }
        }
    }

    async fn resubscribe(&mut self) -> Events {
        warn!("netlink neighbour event stream closed; resubscribing");
        loop {
            sleep(RETRY).await;
            match Events::open(&GROUPS, self.buffer) {
                Ok(events) => {
                    self.table.mark_all_dirty();
                    return events;
                }
                Err(error) => warn!(%error, "failed to subscribe to netlink neighbour events"),
            }
        }
    }

    async fn refresh(&mut self) {
        let started = Instant::now();
        self.refresh_at = match refresh(&mut self.table).await {
            Ok(()) => Instant::now() + throttle::pause_after(started.elapsed(), self.table.len()),
            Err(error) => {
                warn!(%error, "failed to look up next hops");
                Instant::now() + RETRY
            }
        };
    }

    /// Retries the next batch of unresolved neighbours.
    async fn resolve(&mut self) {
        let unresolved = self.table.unresolved();
        let start = self.next.map_or(0, |next| unresolved.partition_point(|one| *one < next));
        let count = unresolved.len().min(MAX_RESOLVE_BATCH);
        let turn = unresolved.iter().cycle().skip(start).take(count).copied().collect();
        self.next = unresolved.get((start + count) % unresolved.len().max(1)).copied();
        if let Err(error) = self.resolve_batch(turn).await {
            debug!(%error, "failed to query unresolved neighbours");
        }
    }

    async fn resolve_batch(&mut self, targets: Vec<Target>) -> Result<(), NetlinkError> {
        let query = Query::open()?;
        for target in targets {
            let Some(interface) = self.table.on_link(target) else { continue };
            let neighbour = query.neighbour(interface, target.address).await?;
            self.table.record_lookup(target, Route::OnLink { interface }, neighbour);
            if neighbour.needs_resolution() {
                resolve(&query, &self.table, target).await;
            }
        }
        Ok(())
    }

    /// Has the kernel probe the neighbours that are known.
    async fn confirm(&mut self, is_due: impl Fn(Target) -> bool) {
        let Ok(query) = Query::open() else { return };
        for target in self.table.deferred().into_iter().filter(|it| is_due(*it)) {
            resolve(&query, &self.table, target).await;
        }
        for (target, interface) in self.table.confirmable().into_iter().filter(|it| is_due(it.0)) {
            // The entry went away or failed meanwhile.
            if let Err(error) = query.probe(interface, target.address).await {
                debug!(%error, "failed to probe a neighbour; looking it up again");
                self.table.mark_dirty(target);
            }
        }
    }

    fn publish(&self) {
        if !self.table.has_hops(&self.hops.borrow()) {
            self.hops.send_replace(self.table.hops());
        }
    }
}

/// Looks up the route and neighbour entry of each dirty target.
async fn refresh(table: &mut Table) -> Result<(), NetlinkError> {
    let (query, mut asked) = (Query::open()?, 0);
    for target in table.dirty_targets() {
        let path = match target.router_on {
            Some(interface) => Route::OnLink { interface },
            None => query.path(target.address).await?,
        };
        let Route::OnLink { interface } = path else {
            table.record_lookup(target, path, Neighbour::Missing);
            continue;
        };
        let mut neighbour = query.neighbour(interface, target.address).await?;
        let ask = neighbour.needs_resolution();
        if let (Some(vanished), Neighbour::Incomplete | Neighbour::Missing) =
            (table.vanished(target, interface), neighbour)
        {
            neighbour = vanished;
        }
        table.record_lookup(target, path, neighbour);
        let is_deferred = matches!(neighbour, Neighbour::Vanished(_)) && table.is_crowded(target);
        if ask && !is_deferred && asked < MAX_RESOLVE_BURST {
            asked += 1;
            resolve(&query, table, target).await;
        }
    }
    table.drop_unused_routers();
    Ok(())
}

/// Starts the next round, and selects the targets that are checked in it. Routers always are.
fn next_round<'a>(pace: &'a Pace, round: &mut u64) -> impl Fn(Target) -> bool + use<'a> {
    *round += 1;
    let round = *round;
    move |Target { address, router_on }| {
        let offset = BuildHasherDefault::<DefaultHasher>::new().hash_one(address) >> 32;
        router_on.is_some() || (round + offset).is_multiple_of(pace.factor(&address).into())
    }
}

/// Triggers ARP or NDP resolution of a neighbour.
async fn resolve(query: &Query, table: &Table, target: Target) {
    if let Some(interface) = table.on_link(target)
        && let Err(error) = query.resolve(interface, target.address).await
    {
        // If the interface went down, its link event triggers a new lookup.
        debug!(%error, "failed to resolve a neighbour");
    }
}

fn delayed_interval(period: Duration) -> Interval {
    let mut interval = interval_at(Instant::now() + period, period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    interval
}

#[cfg(test)]
mod tests;
