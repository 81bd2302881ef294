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

use kube_vip_base::cadence::rounds;
use kube_vip_kubernetes::lease::Liveness;
use rtnetlink::MulticastGroup;
#[cfg(feature = "testing")]
use rtnetlink::packet_route::RouteNetlinkMessage;
use tokio::sync::watch;
use tokio::time::{Instant, Interval, sleep, sleep_until};
use tracing::{debug, warn};

use self::query::Query;
pub(crate) use self::query::{default_router, gateways, has_dead_gateway, list};
use self::table::{Effect, Neighbour, Route, Table, Target};
use super::throttle;
use crate::linux::beat;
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
const CONFIRM_INTERVAL: Duration = rounds(2.0);
/// A neighbour that answers heartbeats is probed this many times less often, just to keep its entries reachable.
const SLOWDOWN_WITH_HEARTBEATS: u32 = 5;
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
pub(crate) type Hops = BTreeMap<IpAddr, Hop>;

/// What the failure detector knows, which saves probes.
pub(crate) struct Peers {
    pub(crate) pace: watch::Receiver<Pace>,
    pub(crate) liveness: watch::Receiver<BTreeMap<IpAddr, Liveness>>,
}

impl Peers {
    /// Returns the inputs for a tracker that runs without a failure detector. They keep their default values for ever.
    fn none() -> Self {
        Self {
            pace: watch::Sender::default().subscribe(),
            liveness: watch::Sender::default().subscribe(),
        }
    }
}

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
pub(crate) async fn follow(
    wanted: watch::Receiver<BTreeSet<IpAddr>>,
) -> Result<watch::Receiver<Hops>, NetlinkError> {
    follow_paced(wanted, Peers::none()).await
}

/// Like [`follow`], but at a lower rate of probes where that is enough. `peers` says how large the cluster is, and
/// which hosts answer heartbeats anyway.
pub(crate) async fn follow_paced(
    wanted: watch::Receiver<BTreeSet<IpAddr>>,
    peers: Peers,
) -> Result<watch::Receiver<Hops>, NetlinkError> {
    follow_with(wanted, peers, EVENT_BUFFER, CONFIRM_INTERVAL).await
}

/// Spawns a task that tracks the next hop and MAC address of each `wanted` address, and returns a channel with the
/// results once all have been looked up.
///
/// `buffer` is the size of the buffer for netlink events, and `probe_interval` the time between probes of a
/// known neighbour.
async fn follow_with(
    mut wanted: watch::Receiver<BTreeSet<IpAddr>>,
    peers: Peers,
    buffer: usize,
    probe_interval: Duration,
) -> Result<watch::Receiver<Hops>, NetlinkError> {
    // Subscribe first, so that no change during the initial lookup is missed.
    let events = Events::open(&GROUPS, buffer)?;
    let mut table = Table::default();
    table.set_targets(&wanted.borrow_and_update());

    let (hops, receiver) = watch::channel(Hops::new());
    let mut tracker = Tracker {
        table,
        hops,
        peers,
        buffer,
        refresh_at: Instant::now(),
        first_of_next_batch: None,
    };
    look_up_dirty(&mut tracker.table).await?;
    tracker.publish();

    tokio::spawn(tracker.run(events, wanted, delayed_interval(probe_interval)));
    Ok(receiver)
}

struct Tracker {
    table: Table,
    hops: watch::Sender<Hops>,
    peers: Peers,
    /// Size of the event buffer.
    buffer: usize,
    /// The earliest time of the next lookup.
    refresh_at: Instant,
    /// The round-robin position among unresolved neighbours.
    first_of_next_batch: Option<Target>,
}

impl Tracker {
    /// Keeps the published next hops up to date, until all receivers are dropped. Applies netlink events, looks up the
    /// entries that those have made outdated ("dirty"), and periodically retries unresolved neighbours and probes known
    /// ones.
    async fn run(
        mut self,
        mut events: Events,
        mut wanted: watch::Receiver<BTreeSet<IpAddr>>,
        mut probe_timer: Interval,
    ) {
        let mut resolve_timer = delayed_interval(RESOLVE_INTERVAL);
        let mut resync_timer = delayed_interval(RESYNC_INTERVAL);
        let mut mtu_timer = delayed_interval(PMTU_POLL_INTERVAL);
        let mut probe_round = 0;
        let mut mtu_round = 0;

        loop {
            // The pace says how much less often to probe in a large cluster.
            let pace = self.peers.pace.borrow().clone();
            tokio::select! {
                () = self.hops.closed() => return,
                Ok(()) = wanted.changed() => {
                    self.table.set_targets(&wanted.borrow_and_update());
                    self.refresh_at = Instant::now();
                }
                event = events.next() => match event {
                    Some(event) => self.handle_events(event, &mut events).await,
                    None => events = self.resubscribe().await,
                },
                () = sleep_until(self.refresh_at), if self.table.is_dirty() => self.refresh().await,
                _ = resolve_timer.tick(), if self.table.has_unresolved() => self.retry_unresolved().await,
                _ = probe_timer.tick() => {
                    probe_round += 1;
                    self.probe_known(&pace, probe_round).await;
                }
                _ = resync_timer.tick() => self.table.mark_all_dirty(),
                _ = mtu_timer.tick() => {
                    mtu_round += 1;
                    self.schedule_mtu_lookups(&pace, mtu_round);
                    // Marking entries as dirty changes no next hop, so there is nothing to publish.
                    continue;
                }
            }

            self.publish();
            // In a large cluster, a pause collects the events into batches.
            if !pace.pause().is_zero() {
                sleep(pace.pause()).await;
            }
        }
    }

    /// Applies `event` and all queued netlink events to the table, and starts to resolve the neighbours whose kernel
    /// entries were deleted.
    async fn handle_events(&mut self, event: Event, events: &mut Events) {
        let vanished = self.apply_events(event, events);
        if vanished.is_empty() {
            return;
        }

        let Ok(query) = Query::open() else { return };
        for target in vanished {
            // If the kernel's table is full, restoring one entry at once would only evict another.
            if !self.table.is_under_eviction_pressure(target) {
                start_resolution(&query, &self.table, target).await;
            }
        }
    }

    /// Applies `first` and all queued netlink events to the table. Returns the neighbours whose kernel entries were
    /// deleted.
    fn apply_events(&mut self, first: Event, events: &mut Events) -> BTreeSet<Target> {
        let mut vanished = BTreeSet::new();
        let mut next = Some(first);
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
        vanished
    }

    /// Marks routed addresses for a new route lookup if it is their turn in this `round`. They are polled because a
    /// change of the path MTU raises no netlink event.
    fn schedule_mtu_lookups(&mut self, pace: &Pace, round: u64) {
        self.table.mark_routed_dirty(|target| is_due(target, round, pace.factor(&target.address)));
    }

    /// Subscribes to the netlink events again, retrying until that succeeds. Events may have been missed, so all
    /// entries are then marked for a new lookup.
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

    /// Looks up the outdated entries of the table, and sets the earliest time for the next lookup, so as to limit the
    /// CPU load.
    async fn refresh(&mut self) {
        let started = Instant::now();
        self.refresh_at = match look_up_dirty(&mut self.table).await {
            Ok(()) => Instant::now() + throttle::pause_after(started.elapsed(), self.table.len()),
            Err(error) => {
                warn!(%error, "failed to look up next hops");
                Instant::now() + RETRY
            }
        };
    }

    /// Retries ARP or NDP resolution for up to [`MAX_RESOLVE_BATCH`] unresolved neighbours. Successive calls go round
    /// robin through all of them.
    async fn retry_unresolved(&mut self) {
        let unresolved = self.table.unresolved();

        // Find the index at which the last batch has stopped. The list may have changed since, but it is sorted.
        let start = self
            .first_of_next_batch
            .map_or(0, |next| unresolved.partition_point(|target| *target < next));
        // The batch wraps around at the end of the list.
        let count = unresolved.len().min(MAX_RESOLVE_BATCH);
        let batch = unresolved.iter().cycle().skip(start).take(count).copied().collect();
        // `max(1)` avoids a division by zero if the list is empty.
        let next_start = (start + count) % unresolved.len().max(1);
        self.first_of_next_batch = unresolved.get(next_start).copied();

        if let Err(error) = self.resolve_batch(batch).await {
            debug!(%error, "failed to query unresolved neighbours");
        }
    }

    /// Reads the kernel's neighbour entry of each on-link target, and starts ARP or NDP resolution for those that need
    /// it.
    async fn resolve_batch(&mut self, targets: Vec<Target>) -> Result<(), NetlinkError> {
        let query = Query::open()?;
        for target in targets {
            let Some(interface) = self.table.on_link_interface(target) else { continue };
            let neighbour = query.neighbour(interface, target.address).await?;
            self.table.record_lookup(target, Route::OnLink { interface }, neighbour);
            if neighbour.needs_resolution() {
                start_resolution(&query, &self.table, target).await;
            }
        }
        Ok(())
    }

    /// Has the kernel probe the known neighbours, and resolve again those whose entries it has evicted from a full
    /// table.
    ///
    /// `round` counts the calls. A neighbour has its turn only in every n-th round, where `pace` makes n grow with the
    /// size of the cluster.
    async fn probe_known(&mut self, pace: &Pace, round: u64) {
        let mut evicted = self.table.evicted();
        evicted.retain(|target| is_due(*target, round, pace.factor(&target.address)));
        let known = self.due_for_probe(pace, round);
        if evicted.is_empty() && known.is_empty() {
            return;
        }

        let Ok(query) = Query::open() else { return };
        for target in evicted {
            start_resolution(&query, &self.table, target).await;
        }
        for (target, interface) in known {
            // This fails if the kernel has meanwhile deleted the entry, or marked it as failed.
            if let Err(error) = query.probe(interface, target.address).await {
                debug!(%error, "failed to probe a neighbour; looking it up again");
                self.table.mark_dirty(target);
            }
        }
    }

    /// Returns the resolved neighbours whose turn it is to be probed in this `round`, with their interfaces. A
    /// neighbour has its turn less often in a large cluster, or if it answers heartbeats anyway.
    fn due_for_probe(&self, pace: &Pace, round: u64) -> Vec<(Target, u32)> {
        let alive = self.alive_by_heartbeat();
        let mut known = self.table.known_neighbours();
        known.retain(|(target, _)| {
            let mut slowdown = pace.factor(&target.address);
            if alive.contains(&target.address) {
                slowdown = slowdown.max(SLOWDOWN_WITH_HEARTBEATS);
            }
            is_due(*target, round, slowdown)
        });
        known
    }

    /// Returns the addresses of the neighbours that are known to be alive from heartbeats. Addresses with the same
    /// interface and MAC address belong to one host, so an answer at one of them counts for all.
    fn alive_by_heartbeat(&self) -> BTreeSet<IpAddr> {
        let mut addresses_by_host = BTreeMap::<_, Vec<IpAddr>>::new();
        for (address, hop) in self.hops.borrow().iter() {
            if let Hop::Neighbour { mac, interface } = *hop {
                addresses_by_host.entry((interface, mac)).or_default().push(*address);
            }
        }

        let liveness = self.peers.liveness.borrow();
        addresses_by_host.retain(|_, addresses| {
            addresses.iter().any(|address| liveness.get(address) == Some(&Liveness::Up))
        });
        addresses_by_host.into_values().flatten().collect()
    }

    /// Publishes the table's next hops, if they differ from the published ones.
    fn publish(&self) {
        if !self.table.hops_equal(&self.hops.borrow()) {
            self.hops.send_replace(self.table.hops());
        }
    }
}

/// Looks up the route and the neighbour entry of each outdated ("dirty") target in the kernel, and records them in
/// `table`. Starts ARP or NDP resolution for up to [`MAX_RESOLVE_BURST`] neighbours that need it.
async fn look_up_dirty(table: &mut Table) -> Result<(), NetlinkError> {
    let query = Query::open()?;
    let mut resolutions = 0;

    for target in table.dirty_targets() {
        // A router is on the link of the route that names it, so it needs no route lookup.
        let route = match target.router_interface {
            Some(interface) => Route::OnLink { interface },
            None => query.route(target.address).await?,
        };
        let Route::OnLink { interface } = route else {
            table.record_lookup(target, route, Neighbour::Missing);
            continue;
        };

        let kernel_entry = query.neighbour(interface, target.address).await?;
        let should_resolve = record_neighbour(table, target, interface, kernel_entry);
        if should_resolve && resolutions < MAX_RESOLVE_BURST {
            resolutions += 1;
            start_resolution(&query, table, target).await;
        }
    }

    table.drop_unused_routers();
    Ok(())
}

/// Records the state of the kernel's neighbour entry for `target`, which is on the link of `interface`. Returns whether
/// ARP or NDP resolution should be started at once.
fn record_neighbour(
    table: &mut Table,
    target: Target,
    interface: u32,
    kernel_entry: Neighbour,
) -> bool {
    // If the kernel has deleted the entry, its last MAC address stays in use while it is being resolved again.
    let entry_to_use = match kernel_entry {
        Neighbour::Incomplete | Neighbour::Missing => {
            let last_known = table.last_known_if_deleted(target, interface);
            last_known.unwrap_or(kernel_entry)
        }
        _ => kernel_entry,
    };
    table.record_lookup(target, Route::OnLink { interface }, entry_to_use);

    // Restoring an entry that was evicted from a full table would evict another, so that is left for later.
    let was_evicted =
        matches!(entry_to_use, Neighbour::Vanished(_)) && table.is_under_eviction_pressure(target);
    kernel_entry.needs_resolution() && !was_evicted
}

/// Whether a target that is checked every `factor` rounds has its turn in this `round`. A router is checked in every
/// round.
fn is_due(target: Target, round: u64, factor: u32) -> bool {
    // An offset for each address spreads the targets over the rounds. It has only 32 bits, so the sum below cannot
    // overflow.
    let offset = BuildHasherDefault::<DefaultHasher>::new().hash_one(target.address) >> 32;
    target.is_router() || (round + offset).is_multiple_of(factor.into())
}

/// Triggers ARP or NDP resolution of a neighbour.
async fn start_resolution(query: &Query, table: &Table, target: Target) {
    if let Some(interface) = table.on_link_interface(target)
        && let Err(error) = query.resolve(interface, target.address).await
    {
        // If the interface went down, its link event triggers a new lookup.
        debug!(%error, "failed to resolve a neighbour");
    }
}

/// Returns a periodic timer whose first tick comes after about one `period`, instead of at once.
fn delayed_interval(period: Duration) -> Interval {
    let mut interval = beat::interval(period);
    interval.reset_at(beat::after(Instant::now(), period));
    interval
}

#[cfg(test)]
mod tests;
