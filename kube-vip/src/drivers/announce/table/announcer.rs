//! Reconciles the routing table. Correct routes are not rewritten, because FRR's `import-table` drops a replaced
//! route.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use anyhow::bail;
use futures_util::future::{BoxFuture, join_all};
use rtnetlink::MulticastGroup;
use rtnetlink::packet_route::RouteNetlinkMessage;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::warn;

use super::ledger::Ledger;
use super::routes::{self, Key, Route};
use crate::config::RoutingTable;
use crate::drivers::announce::Announcer;
use crate::linux::netlink::{EVENT_BUFFER, Event, Events, NetlinkError, Requests};
use crate::plan::{Announcements, Routing};

/// How long a previous agent's routes are retained, since this agent may be about to own their VIPs again.
const GRACE: Duration = Duration::from_secs(3);

/// Interval between reconciliations in the absence of events.
const RESYNC: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_secs(1);

/// Minimum time between event-driven reconciliations, in case another program keeps changing a route.
const MIN_INTERVAL: Duration = Duration::from_millis(50);

/// Time for the daemon and its routers to follow the last withdrawal, while the data plane still serves.
const WITHDRAWAL_DELAY: Duration = Duration::from_millis(300);

/// Maximum number of netlink requests in flight.
const MAX_CONCURRENT_REQUESTS: usize = 64;

/// `RTPROT_BOOT`, the protocol of manually added routes and those of old Go kube-vip versions.
const BOOT: u8 = 3;

/// The two realms between which rewritten routes alternate.
const FIRST_REALM: u16 = 1;
const SECOND_REALM: u16 = 2;

/// Announces VIPs by writing host routes to a kernel routing table.
pub(crate) struct TableAnnouncer {
    /// Dropping the sender makes the task remove its routes and exit.
    routing_sender: Option<watch::Sender<Routing>>,
    error: watch::Receiver<Option<String>>,
    task: Option<JoinHandle<()>>,
}

impl TableAnnouncer {
    /// Spawns the task that keeps the VIPs' routes in `table`. Fails if it cannot subscribe to netlink events.
    ///
    /// `run_dir` and `instance` locate the file in which this agent records its routes.
    pub(crate) fn new(
        table: RoutingTable,
        run_dir: &Path,
        instance: &str,
    ) -> Result<Self, NetlinkError> {
        use MulticastGroup::{Ipv4Ifaddr, Ipv4Route, Ipv6Route, Link};
        let events = Events::open(&[Ipv4Route, Ipv6Route, Link, Ipv4Ifaddr], EVENT_BUFFER)?;
        let (routing_sender, desired_receiver) = watch::channel(Routing::default());
        let (error_sender, error) = watch::channel(None);

        // The ledger is a file that lists the routes that this instance has added, also before a restart.
        let ledger = Ledger::open(run_dir, instance);
        let writer = Writer {
            previous_agents_routes: ledger.keys().clone(),
            ledger,
            // The option `cleans` asks to remove other programs' stale routes once, at startup.
            is_cleanup_pending: table.cleans,
            table,
            // A realm is a route tag. It alternates whenever all routes are written again, because the kernel tells
            // routing daemons only of routes that have changed.
            realm: FIRST_REALM,
        };

        Ok(Self {
            routing_sender: Some(routing_sender),
            error,
            task: Some(tokio::spawn(writer.run(desired_receiver, events, error_sender))),
        })
    }
}

impl Announcer for TableAnnouncer {
    /// Passes the desired routes to the writer task, and wakes it only if they have changed.
    fn apply(&mut self, desired: &Announcements) {
        if let Some(sender) = &self.routing_sender
            && let Some(new) = &desired.routing
        {
            sender.send_if_modified(|current| {
                let old = std::mem::replace(current, new.clone());
                old != *new
            });
        }
    }

    fn trouble(&self) -> Option<String> {
        self.error.borrow().clone()
    }

    /// Whether the last update of the routing table has succeeded.
    fn is_heard(&self) -> bool {
        self.error.borrow().is_none()
    }

    /// Closes the channel to the writer task, which makes that task withdraw the routes and exit.
    fn leave(&mut self, _keeps_data_plane: bool) {
        self.routing_sender = None;
    }

    /// Makes the writer task remove its routes, by closing its channel, and waits until it has ended.
    fn stop(&mut self) -> BoxFuture<'_, ()> {
        self.routing_sender = None;
        Box::pin(async {
            if let Some(task) = self.task.take() {
                let _ = task.await;
            }
        })
    }
}

/// Removes the routes that a killed agent left behind, and returns a description of each.
pub(crate) async fn remove_left(
    run_dir: &Path,
    instance: &str,
) -> Result<Vec<String>, NetlinkError> {
    let removed = remove_recorded_routes(&mut Ledger::open(run_dir, instance)).await?;
    Ok(removed
        .iter()
        .map(|key| format!("route to {} in table {}", key.address, key.table))
        .collect())
}

/// Removes all routes that `ledger`, the file of this instance's routes, lists, and then empties it. Returns the routes
/// that were still in the kernel.
async fn remove_recorded_routes(ledger: &mut Ledger) -> Result<Vec<Key>, NetlinkError> {
    let mut removed = Vec::new();
    if !ledger.keys().is_empty() {
        let requests = Requests::open()?;
        let routes = routes::list(&requests).await?;
        for route in routes.iter().filter(|route| ledger.keys().contains(&route.key)) {
            route.remove(&requests).await?;
            removed.push(route.key);
        }
    }

    ledger.set(BTreeSet::new());
    Ok(removed)
}

struct Writer {
    table: RoutingTable,
    ledger: Ledger,
    /// A previous agent's routes that no plan has included yet.
    previous_agents_routes: BTreeSet<Key>,
    /// Whether the one-time cleanup of [`RoutingTable::cleans`] is still pending.
    is_cleanup_pending: bool,
    /// The realm with which the routes were last rewritten.
    realm: u16,
}

impl Writer {
    /// Keeps the kernel's routes in line with `desired` until its sender is dropped, and then removes them.
    ///
    /// It begins only once the host is ready for traffic (`converged`) or drained. Errors are published on
    /// `error_sender`.
    async fn run(
        mut self,
        mut desired: watch::Receiver<Routing>,
        mut events: Events,
        error_sender: watch::Sender<Option<String>>,
    ) {
        if desired.wait_for(|routing| routing.converged || routing.drained).await.is_ok() {
            self.reconcile_continuously(&mut desired, &mut events, &error_sender).await;
        }

        match remove_recorded_routes(&mut self.ledger).await {
            Ok(removed) if removed.is_empty() => {}
            // Give the routing daemon and its routers time to follow the withdrawal.
            Ok(_) => sleep(WITHDRAWAL_DELAY).await,
            Err(error) => warn!(%error, "failed to remove routes"),
        }
    }

    /// Keeps the routing table up to date until the sender of `desired` is dropped.
    ///
    /// It reconciles after each change of the plan or of a route, and periodically. If the `reassert` option is set, it
    /// also rewrites all routes at that interval, so that a routing daemon sees them again.
    async fn reconcile_continuously(
        &mut self,
        desired: &mut watch::Receiver<Routing>,
        events: &mut Events,
        error_sender: &watch::Sender<Option<String>>,
    ) {
        // A previous agent's routes stay for a grace period, since this agent may be about to want them too.
        let grace_ends = Instant::now() + GRACE;
        let mut next_rewrite = self.table.reassert.map(|period| Instant::now() + period);

        loop {
            let now = Instant::now();
            let wanted = self.wanted_routes(&desired.borrow_and_update());
            let is_grace_over = now >= grace_ends;
            let rewrites_all = next_rewrite.is_some_and(|time| time <= now);
            if rewrites_all {
                next_rewrite = self.table.reassert.map(|period| now + period);
                // The kernel tells routing daemons of a rewritten route only if it differs, so change its tag (realm).
                self.switch_realm();
            }

            let result = self.reconcile(&wanted, is_grace_over, rewrites_all).await;
            let pause = if result.is_ok() { RESYNC } else { RETRY };
            publish_error(error_sender, result.err().map(|error| error.to_string()));

            let mut wake_at = now + pause;
            if let Some(next_rewrite) = next_rewrite {
                wake_at = wake_at.min(next_rewrite);
            }
            if !is_grace_over {
                wake_at = wake_at.min(grace_ends);
            }

            tokio::select! {
                changed = desired.changed() => if changed.is_err() { break },
                () = route_changed(events, &wanted) => sleep_until(now + MIN_INTERVAL).await,
                () = sleep_until(wake_at) => {}
            }
        }
    }

    /// Changes the realm with which routes are rewritten. The realm is a tag that does not affect forwarding, but the
    /// kernel tells routing daemons of a replaced route only if it differs.
    fn switch_realm(&mut self) {
        self.realm = if self.realm == FIRST_REALM { SECOND_REALM } else { FIRST_REALM };
    }

    /// Returns the host routes that the table should have for the VIPs. There are none while this host is drained, or
    /// not yet ready for traffic (`converged`).
    fn wanted_routes(&self, routing: &Routing) -> BTreeMap<Key, Route> {
        let mut routes = BTreeMap::new();
        if !routing.converged || routing.drained {
            return routes;
        }

        let RoutingTable { id: table, protocol, kind, .. } = self.table;
        for &(address, interface) in routing.table_routes.iter() {
            let key = Key { table, address, protocol };
            routes.insert(key, Route::new(key, kind, interface));
        }
        routes
    }

    /// Adds the `wanted` routes that the kernel lacks, and then removes stale ones. Continues after errors, and returns
    /// the first.
    ///
    /// A previous agent's routes are kept until `is_grace_over`. With `rewrites_all`, correct routes are written again
    /// too.
    async fn reconcile(
        &mut self,
        wanted: &BTreeMap<Key, Route>,
        is_grace_over: bool,
        rewrites_all: bool,
    ) -> anyhow::Result<()> {
        let requests = Requests::open()?;
        let present = routes::list(&requests).await?;

        let (missing, mut errors) = self.find_missing(&present, wanted, rewrites_all);

        self.stop_protecting_previous_agents_routes(wanted, is_grace_over);
        // If configured, leftover routes of other programs are removed too, but only once, after the grace period.
        // `take` clears the flag, and runs only once that period is over.
        let removes_foreign_leftovers =
            is_grace_over && std::mem::take(&mut self.is_cleanup_pending);
        let stale = self.find_stale(present, wanted, removes_foreign_leftovers);

        // The ledger is a file that lists our routes, for the cleanup after a crash. It must list each route before
        // that is added, and until it is removed.
        let mut remaining: BTreeSet<Key> =
            wanted.keys().chain(&self.previous_agents_routes).copied().collect();
        let stale_keys = stale.iter().map(|route| route.key);
        self.ledger.set(remaining.iter().copied().chain(stale_keys).collect());

        // Only a rewrite sets a realm, which is a route tag. The caller has changed it, so that the kernel reports each
        // route as changed, and routing daemons see it again.
        let realm = rewrites_all.then_some(self.realm);
        errors.extend(add_routes(&requests, &missing, realm).await);

        for route in stale {
            if let Err(error) = route.remove(&requests).await {
                errors.push(error.to_string());
                remaining.insert(route.key);
            }
        }
        self.ledger.set(remaining);

        match errors.into_iter().next() {
            Some(first) => bail!(first),
            None => Ok(()),
        }
    }

    /// Stops protecting a previous agent's routes from removal: those that this agent adopts because it wants them too,
    /// and all of them once the grace period after the start is over.
    fn stop_protecting_previous_agents_routes(
        &mut self,
        wanted: &BTreeMap<Key, Route>,
        is_grace_over: bool,
    ) {
        if is_grace_over {
            self.previous_agents_routes.clear();
        } else {
            self.previous_agents_routes.retain(|key| !wanted.contains_key(key));
        }
    }

    /// Returns the `wanted` routes that are not among the kernel's (`present`), or all of them with `rewrites_all`.
    ///
    /// A route that would replace another program's is left out. The second result has an error message for each.
    fn find_missing(
        &self,
        present: &[Route],
        wanted: &BTreeMap<Key, Route>,
        rewrites_all: bool,
    ) -> (Vec<Route>, Vec<String>) {
        let mut missing = wanted.clone();
        let mut conflicts = Vec::new();

        for route in present {
            let is_correct = wanted.get(&route.key) == Some(route);
            if is_correct && !rewrites_all {
                missing.remove(&route.key);
                continue;
            }

            // Writing our route to the same address would replace this one. That is acceptable for a route that was
            // added by hand or by Go kube-vip (`BOOT`), but not for one of another protocol.
            let Key { table, address, protocol } = route.key;
            let is_foreign = protocol != self.table.protocol && protocol != BOOT;
            let our_key = Key { table, address, protocol: self.table.protocol };
            if is_foreign && missing.contains_key(&our_key) {
                missing.remove(&our_key);
                conflicts.push(format!(
                    "table {table} has a route to {address} of protocol {protocol}; not \
                     replacing it"
                ));
            }
        }

        (missing.into_values().collect(), conflicts)
    }

    /// Selects the kernel's routes (`present`) that are neither `wanted` nor kept for a previous agent, for removal.
    ///
    /// Only the routes that this instance has recorded in its ledger file count. With `removes_unrecorded`, so do all
    /// others that have our table and protocol.
    fn find_stale(
        &self,
        present: Vec<Route>,
        wanted: &BTreeMap<Key, Route>,
        removes_unrecorded: bool,
    ) -> Vec<Route> {
        let mut stale = Vec::new();
        for route in present {
            let key = route.key;
            let is_recorded = self.ledger.keys().contains(&key);
            let has_our_table_and_protocol =
                key.table == self.table.id && key.protocol == self.table.protocol;
            let may_remove = is_recorded || (removes_unrecorded && has_our_table_and_protocol);

            let is_needed = wanted.contains_key(&key) || self.previous_agents_routes.contains(&key);
            if may_remove && !is_needed {
                stale.push(route);
            }
        }
        stale
    }
}

/// Adds or replaces `routes`, many at a time, and returns the messages of all errors.
async fn add_routes(requests: &Requests, routes: &[Route], realm: Option<u16>) -> Vec<String> {
    let mut errors = Vec::new();
    for chunk in routes.chunks(MAX_CONCURRENT_REQUESTS) {
        let results = join_all(chunk.iter().map(|route| route.write(requests, realm))).await;
        for error in results.into_iter().filter_map(Result::err) {
            errors.push(error.to_string());
        }
    }
    errors
}

/// Publishes the error of the last reconciliation, or `None` after a success. An error is logged unless it repeats the
/// previous one.
fn publish_error(sender: &watch::Sender<Option<String>>, error: Option<String>) {
    let has_changed = error != *sender.borrow();
    if has_changed && let Some(error) = &error {
        warn!(%error, "failed to update the routing table");
    }
    sender.send_replace(error);
}

/// Waits for a netlink event after which one of the `wanted` routes may be gone or different. Lost events count too.
async fn route_changed(events: &mut Events, wanted: &BTreeMap<Key, Route>) {
    let interfaces: BTreeSet<u32> = wanted.values().filter_map(|route| route.interface).collect();
    while let Some(event) = events.next().await {
        let Event::Message(message) = event else { return };
        if may_affect_routes(&message, wanted, &interfaces) {
            return;
        }
    }

    // The event stream has ended, so fall back to polling.
    sleep(RETRY).await;
}

/// Whether a netlink event may mean that one of the `wanted` routes is gone or different. `interfaces` are their output
/// interfaces.
fn may_affect_routes(
    event: &RouteNetlinkMessage,
    wanted: &BTreeMap<Key, Route>,
    interfaces: &BTreeSet<u32>,
) -> bool {
    match event {
        RouteNetlinkMessage::DelRoute(message) => {
            Route::read(message).is_some_and(|deleted| wanted.contains_key(&deleted.key))
        }
        RouteNetlinkMessage::NewRoute(message) => {
            let Some(written) = Route::read(message) else { return false };
            wanted.get(&written.key).is_some_and(|expected| *expected != written)
        }
        // When an interface goes down or loses its last address, the kernel drops its IPv4 routes without an event.
        RouteNetlinkMessage::NewLink(link) => interfaces.contains(&link.header.index),
        RouteNetlinkMessage::DelAddress(address) => interfaces.contains(&address.header.index),
        _ => false,
    }
}
