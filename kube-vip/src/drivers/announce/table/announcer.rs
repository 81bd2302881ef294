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
        let ((desired, updates), (error_sender, error)) =
            (watch::channel(Routing::default()), watch::channel(None));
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
        if let Some((sender, new)) = self.desired.as_ref().zip(desired.routing.as_ref()) {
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
    Ok(removed.iter().map(|it| format!("route to {} in table {}", it.address, it.table)).collect())
}

async fn clear(ledger: &mut Ledger) -> Result<Vec<Key>, NetlinkError> {
    let mut removed = Vec::new();
    if !ledger.keys().is_empty() {
        let requests = Requests::open()?;
        for route in
            routes::list(&requests).await?.iter().filter(|it| ledger.keys().contains(&it.key))
        {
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

impl Writer {
    async fn run(
        mut self,
        mut desired: watch::Receiver<Routing>,
        mut events: Events,
        problem: watch::Sender<Option<String>>,
    ) {
        if desired.wait_for(|it| it.converged || it.drained).await.is_ok() {
            let grace_ends = Instant::now() + GRACE;
            let mut reassert_at = self.table.reassert.map(|period| Instant::now() + period);
            loop {
                let (now, wanted) = (Instant::now(), self.wanted(&desired.borrow_and_update()));
                let reasserts = reassert_at.is_some_and(|at| at <= now);
                if reasserts {
                    (reassert_at, self.realm) =
                        (self.table.reassert.map(|it| now + it), 3 - self.realm);
                }
                let error = self.write(&wanted, now >= grace_ends, reasserts).await.err();
                if let Some(error) = error.as_ref().filter(|_| error != *problem.borrow()) {
                    warn!(%error, "failed to update the routing table");
                }
                let resync = now + if error.is_some() { RETRY } else { RESYNC };
                problem.send_replace(error);
                let due = [reassert_at, Some(grace_ends).filter(|at| now < *at)];
                tokio::select! {
                    changed = desired.changed() => if changed.is_err() { break },
                    () = route_changed(&mut events, &wanted) => sleep_until(now + MIN_INTERVAL).await,
                    () = sleep_until(due.into_iter().flatten().fold(resync, Instant::min)) => {}
                }
            }
        }
        match clear(&mut self.ledger).await {
            Ok(removed) if removed.is_empty() => {}
            Ok(_) => sleep(WITHDRAWAL_DELAY).await,
            Err(error) => warn!(%error, "failed to remove routes"),
        }
    }

    fn wanted(&self, routing: &Routing) -> BTreeMap<Key, Route> {
        let RoutingTable { id: table, protocol, kind, .. } = self.table;
        let routes = routing.table_routes.iter().filter(|_| routing.converged && !routing.drained);
        let route =
            |&(address, interface)| Route::new(Key { table, address, protocol }, kind, interface);
        routes.map(route).map(|route| (route.key, route)).collect()
    }

    /// Adds missing routes, then removes stale ones. Continues after errors and returns the first.
    async fn write(
        &mut self,
        wanted: &BTreeMap<Key, Route>,
        sweeps: bool,
        reasserts: bool,
    ) -> Result<(), String> {
        let requests = Requests::open().map_err(|error| error.to_string())?;
        let present = routes::list(&requests).await.map_err(|error| error.to_string())?;
        self.inherited.retain(|key| !sweeps && !wanted.contains_key(key));
        let cleans = sweeps && std::mem::take(&mut self.cleans);
        let (mut missing, mut stale, mut errors) = (wanted.clone(), Vec::new(), Vec::new());
        for route in present {
            let Key { table, address, protocol } = route.key;
            let ours = Key { protocol: self.table.protocol, ..route.key };
            if wanted.get(&route.key) == Some(&route) && !reasserts {
                missing.remove(&route.key);
            } else if ![ours.protocol, BOOT].contains(&protocol) && missing.remove(&ours).is_some()
            {
                errors.push(format!(
                    "table {table} has a route to {address} of protocol {protocol}; not \
                     replacing it"
                ));
            }
            let is_ours = self.ledger.keys().contains(&route.key)
                || cleans && (table, protocol) == (self.table.id, ours.protocol);
            if is_ours && !wanted.contains_key(&route.key) && !self.inherited.contains(&route.key) {
                stale.push(route);
            }
        }
        let mut kept: BTreeSet<Key> = wanted.keys().chain(&self.inherited).copied().collect();
        // Record the routes before adding them, so that a crash cannot leak any.
        self.ledger.set(kept.iter().copied().chain(stale.iter().map(|it| it.key)).collect());
        let (missing, realm) =
            (Vec::from_iter(missing.into_values()), reasserts.then_some(self.realm));
        for some in missing.chunks(MAX_CONCURRENT_REQUESTS) {
            let results = join_all(some.iter().map(|route| route.write(&requests, realm))).await;
            errors.extend(results.into_iter().filter_map(|result| Some(result.err()?.to_string())));
        }
        for route in stale {
            if let Err(error) = route.remove(&requests).await {
                errors.push(error.to_string());
                kept.insert(route.key);
            }
        }
        self.ledger.set(kept);
        errors.into_iter().next().map_or(Ok(()), Err)
    }
}

/// Waits until a wanted route may be gone or different. The kernel drops the IPv4 routes of an interface that goes down,
/// or loses its last address, without an event for them.
async fn route_changed(events: &mut Events, wanted: &BTreeMap<Key, Route>) {
    let interfaces: BTreeSet<u32> = wanted.values().filter_map(|route| route.interface).collect();
    while let Some(event) = events.next().await {
        let Event::Message(message) = event else { return };
        let concerns = match &message {
            RouteNetlinkMessage::DelRoute(it) => {
                Route::read(it).is_some_and(|it| wanted.contains_key(&it.key))
            }
            RouteNetlinkMessage::NewRoute(it) => Route::read(it)
                .is_some_and(|new| wanted.get(&new.key).is_some_and(|right| *right != new)),
            RouteNetlinkMessage::NewLink(link) => interfaces.contains(&link.header.index),
            RouteNetlinkMessage::DelAddress(address) => interfaces.contains(&address.header.index),
            _ => false,
        };
        if concerns {
            return;
        }
    }
    sleep(RETRY).await;
}
