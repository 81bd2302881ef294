//! Reconciles the routing table. Correct routes are not rewritten, because FRR's `import-table` drops a replaced
//! route.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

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

/// Announces VIPs by writing host routes to a kernel routing table.
pub struct TableAnnouncer {
    /// Dropping the sender makes the task remove its routes and exit.
    desired: Option<watch::Sender<Routing>>,
    trouble: watch::Receiver<Option<String>>,
    task: Option<JoinHandle<()>>,
}

impl TableAnnouncer {
    /// Starts the route writer. Fails if it cannot subscribe to netlink events.
    pub fn new(table: RoutingTable, run_dir: &Path, instance: &str) -> Result<Self, NetlinkError> {
        use MulticastGroup::{Ipv4Ifaddr, Ipv4Route, Ipv6Route, Link};
        let events = Events::open(&[Ipv4Route, Ipv6Route, Link, Ipv4Ifaddr], EVENT_BUFFER)?;
        let (desired, updates) = watch::channel(Routing::default());
        let (error_sender, error) = watch::channel(None);

        let ledger = Ledger::open(run_dir, instance);
        let writer = Writer {
            inherited: ledger.keys().clone(),
            ledger,
            cleans: table.cleans,
            table,
            realm: 1,
        };

        Ok(Self {
            desired: Some(desired),
            trouble: error,
            task: Some(tokio::spawn(writer.run(updates, events, error_sender))),
        })
    }
}

impl Announcer for TableAnnouncer {
    fn apply(&mut self, desired: &Announcements) {
        if let Some(sender) = &self.desired
            && let Some(new) = &desired.routing
        {
            sender.send_if_modified(|old| std::mem::replace(old, new.clone()) != *new);
        }
    }

    fn trouble(&self) -> Option<String> {
        self.trouble.borrow().clone()
    }

    fn is_heard(&self) -> bool {
        self.trouble.borrow().is_none()
    }

    fn leave(&mut self, _keeps_data_plane: bool) {
        self.desired = None;
    }

    fn stop(&mut self) -> BoxFuture<'_, ()> {
        self.desired = None;
        Box::pin(async {
            if let Some(task) = self.task.take() {
                let _ = task.await;
            }
        })
    }
}

/// Removes the routes that a killed agent left behind, and returns a description of each.
pub async fn remove_left(run_dir: &Path, instance: &str) -> Result<Vec<String>, NetlinkError> {
    let removed = clear(&mut Ledger::open(run_dir, instance)).await?;
    Ok(removed
        .iter()
        .map(|key| format!("route to {} in table {}", key.address, key.table))
        .collect())
}

/// Removes the routes that the ledger lists, empties it, and returns those that were in the kernel.
async fn clear(ledger: &mut Ledger) -> Result<Vec<Key>, NetlinkError> {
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
    inherited: BTreeSet<Key>,
    /// Whether the one-time cleanup of [`RoutingTable::cleans`] is still pending.
    cleans: bool,
    /// The realm of the last reassertion: 1 or 2.
    realm: u16,
}

/// How the kernel's routes differ from the wanted ones.
struct Difference {
    missing: Vec<Route>,
    stale: Vec<Route>,
    /// A message for each wanted route whose place another protocol has taken.
    conflicts: Vec<String>,
}

impl Writer {
    /// Follows `desired` from the first converged or drained plan until its sender is dropped, then removes the routes.
    async fn run(
        mut self,
        mut desired: watch::Receiver<Routing>,
        mut events: Events,
        trouble: watch::Sender<Option<String>>,
    ) {
        if desired.wait_for(|routing| routing.converged || routing.drained).await.is_ok() {
            self.follow(&mut desired, &mut events, &trouble).await;
        }

        match clear(&mut self.ledger).await {
            Ok(removed) if removed.is_empty() => {}
            Ok(_) => sleep(WITHDRAWAL_DELAY).await,
            Err(error) => warn!(%error, "failed to remove routes"),
        }
    }

    /// Keeps the table up to date until the sender of `desired` is dropped.
    async fn follow(
        &mut self,
        desired: &mut watch::Receiver<Routing>,
        events: &mut Events,
        trouble: &watch::Sender<Option<String>>,
    ) {
        let grace_ends = Instant::now() + GRACE;
        let mut reassert_at = self.table.reassert.map(|period| Instant::now() + period);

        loop {
            let now = Instant::now();
            let wanted = self.wanted(&desired.borrow_and_update());
            let reasserts = reassert_at.is_some_and(|time| time <= now);
            if reasserts {
                reassert_at = self.table.reassert.map(|period| now + period);
                // The kernel reports a replaced route only if it differs, so the realm alternates.
                self.realm = if self.realm == 1 { 2 } else { 1 };
            }

            let is_grace_over = now >= grace_ends;
            let error = self.write(&wanted, is_grace_over, reasserts).await.err();
            if error != *trouble.borrow()
                && let Some(error) = &error
            {
                warn!(%error, "failed to update the routing table");
            }
            let resync = now + if error.is_some() { RETRY } else { RESYNC };
            trouble.send_replace(error);

            let mut wake = reassert_at.map_or(resync, |time| time.min(resync));
            if !is_grace_over {
                wake = wake.min(grace_ends);
            }
            tokio::select! {
                changed = desired.changed() => if changed.is_err() { break },
                () = route_changed(events, &wanted) => sleep_until(now + MIN_INTERVAL).await,
                () = sleep_until(wake) => {}
            }
        }
    }

    fn wanted(&self, routing: &Routing) -> BTreeMap<Key, Route> {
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

    /// Adds missing routes, then removes stale ones. Continues after errors and returns the first. Once
    /// `is_grace_over`, a previous agent's routes count as stale. `reasserts` rewrites correct routes too.
    async fn write(
        &mut self,
        wanted: &BTreeMap<Key, Route>,
        is_grace_over: bool,
        reasserts: bool,
    ) -> Result<(), String> {
        let requests = Requests::open().map_err(|error| error.to_string())?;
        let present = routes::list(&requests).await.map_err(|error| error.to_string())?;

        if is_grace_over {
            self.inherited.clear();
        } else {
            self.inherited.retain(|key| !wanted.contains_key(key));
        }
        let cleans = is_grace_over && std::mem::take(&mut self.cleans);
        let Difference { missing, stale, conflicts: mut errors } =
            self.compare(present, wanted, cleans, reasserts);

        let mut recorded: BTreeSet<Key> = wanted.keys().chain(&self.inherited).copied().collect();
        // Record the routes before adding them, so that a crash cannot leak any.
        let stale_keys = stale.iter().map(|route| route.key);
        self.ledger.set(recorded.iter().copied().chain(stale_keys).collect());

        let realm = reasserts.then_some(self.realm);
        for chunk in missing.chunks(MAX_CONCURRENT_REQUESTS) {
            let results = join_all(chunk.iter().map(|route| route.write(&requests, realm))).await;
            for error in results.into_iter().filter_map(Result::err) {
                errors.push(error.to_string());
            }
        }

        for route in stale {
            if let Err(error) = route.remove(&requests).await {
                errors.push(error.to_string());
                recorded.insert(route.key);
            }
        }
        self.ledger.set(recorded);

        match errors.into_iter().next() {
            Some(first) => Err(first),
            None => Ok(()),
        }
    }

    /// Compares the kernel's routes with the wanted ones. With `cleans`, any unwanted route of our table and protocol
    /// is stale. With `reasserts`, correct routes count as missing.
    fn compare(
        &self,
        present: Vec<Route>,
        wanted: &BTreeMap<Key, Route>,
        cleans: bool,
        reasserts: bool,
    ) -> Difference {
        let mut missing = wanted.clone();
        let mut stale = Vec::new();
        let mut conflicts = Vec::new();

        for route in present {
            let Key { table, address, protocol } = route.key;
            let our_key = Key { protocol: self.table.protocol, ..route.key };
            let is_foreign = protocol != our_key.protocol && protocol != BOOT;
            let is_correct = wanted.get(&route.key) == Some(&route);
            if is_correct && !reasserts {
                missing.remove(&route.key);
            } else if is_foreign && missing.contains_key(&our_key) {
                missing.remove(&our_key);
                conflicts.push(format!(
                    "table {table} has a route to {address} of protocol {protocol}; not \
                     replacing it"
                ));
            }

            let is_covered_by_cleanup =
                cleans && table == self.table.id && protocol == our_key.protocol;
            let is_ours = self.ledger.keys().contains(&route.key) || is_covered_by_cleanup;
            let is_needed = wanted.contains_key(&route.key) || self.inherited.contains(&route.key);
            if is_ours && !is_needed {
                stale.push(route);
            }
        }

        Difference { missing: missing.into_values().collect(), stale, conflicts }
    }
}

/// Waits until a wanted route may be gone or different. The kernel drops the IPv4 routes of an interface that goes down,
/// or loses its last address, without an event for them.
async fn route_changed(events: &mut Events, wanted: &BTreeMap<Key, Route>) {
    let interfaces: BTreeSet<u32> = wanted.values().filter_map(|route| route.interface).collect();
    while let Some(event) = events.next().await {
        let Event::Message(message) = event else { return };
        let is_relevant = match &message {
            RouteNetlinkMessage::DelRoute(route) => {
                Route::read(route).is_some_and(|deleted| wanted.contains_key(&deleted.key))
            }
            RouteNetlinkMessage::NewRoute(route) => Route::read(route)
                .is_some_and(|new| wanted.get(&new.key).is_some_and(|expected| *expected != new)),
            RouteNetlinkMessage::NewLink(link) => interfaces.contains(&link.header.index),
            RouteNetlinkMessage::DelAddress(address) => interfaces.contains(&address.header.index),
            _ => false,
        };
        if is_relevant {
            return;
        }
    }

    // The event stream has ended, so fall back to polling.
    sleep(RETRY).await;
}
