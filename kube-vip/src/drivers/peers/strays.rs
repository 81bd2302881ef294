//! Finds stray flows, local connections whose table slot now maps to another host, and reports them to that host.
//! [UDP sessions](super::udp_sessions) are reported before their slot moves, and relayed while their host is silent.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use kube_vip_base::Symbol;
use kube_vip_common::node::THIS_NODE;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout_at};

use super::Shared;
use crate::config::{Protocol, TransportAddr};
use crate::drivers::dataplane::{Flow, MapSnapshot, Recorded, Records, SysError};
use crate::linux::beat;
use crate::linux::cpu_time::timed;

/// Minimum delay between scans, since tables may change many times a second.
const MIN_SCAN_DELAY: Duration = Duration::from_millis(200);

/// After a scan, pause for this multiple of its duration to limit CPU use.
const SCAN_DELAY_FACTOR: u32 = 10;

/// Delay of a second scan after a change, which finds flows that peers forwarded before their tables converged.
const RESCAN_DELAY: Duration = Duration::from_secs(3);

/// Interval of the scans for new UDP sessions.
const UDP_SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// Like [`SCAN_DELAY_FACTOR`], for the scans that no change has caused.
const UDP_SCAN_DELAY_FACTOR: u32 = 50;

/// Every host of a routed VIP has an owner's part. This many are told of each UDP session in advance.
const MAX_ENTRY_HOSTS: usize = 16;

/// Any peer can get a slot while this host is silent, so all are told of its UDP sessions within these limits. More
/// reports would fill the peers' tables, and more peers would keep too many connections open.
const MAX_REPORTS_TO_ALL: usize = 131_072;
const MAX_PEERS_TO_TELL: usize = 64;

/// The peers that are told of a session for which no other host has a part yet.
const WITNESSES: usize = 2;
/// The `NODES` index in a slot that names no host.
const EMPTY_SLOT: u16 = 0;

/// How long the task sleeps if no scan is due.
const IDLE: Duration = Duration::from_secs(3600);

/// Scans for stray flows after each change, and periodically for UDP sessions.
pub(super) async fn run(shared: Arc<Shared>) {
    let mut rescan_at = Instant::now() + IDLE;
    let mut udp_scan_at = rescan_at;
    let mut has_udp = false;

    loop {
        let has_changed =
            timeout_at(rescan_at.min(udp_scan_at), shared.moved.notified()).await.is_ok();

        let began = Instant::now();
        // A full scan covers TCP connections too. It follows each change, and is repeated once after it.
        let is_full = has_changed || began >= rescan_at;
        if is_full {
            rescan_at = began + if has_changed { RESCAN_DELAY } else { IDLE };
            has_udp = has_udp_frontend(&shared.snapshot());
        }

        let scanner = Arc::clone(&shared);
        let duration =
            spawn_blocking(move || timed_scan(&scanner, is_full)).await.unwrap_or_default();

        let interval = if has_udp { UDP_SCAN_INTERVAL } else { IDLE };
        udp_scan_at = beat::after(began, interval.max(duration * UDP_SCAN_DELAY_FACTOR));
        // The pause limits the CPU time of scans while the tables keep changing.
        if is_full {
            sleep(MIN_SCAN_DELAY.max(duration * SCAN_DELAY_FACTOR)).await;
        }
    }
}

fn has_udp_frontend(snapshot: &MapSnapshot) -> bool {
    snapshot.frontends.keys().any(|(_, _, protocol)| *protocol == Protocol::Udp)
}

/// Returns the scan's CPU time.
fn timed_scan(shared: &Shared, is_full: bool) -> Duration {
    let (result, cost) = timed(|| scan(shared, is_full));
    if let Err(error) = result {
        tracing::warn!("failed to scan for stray flows: {error:#}");
    }
    cost
}

/// Queues the reports of UDP sessions, and with `is_full` those of stray connections.
fn scan(shared: &Shared, is_full: bool) -> Result<(), SysError> {
    let Some(records) = &shared.records else { return Ok(()) };
    if shared.outboxes().is_empty() {
        return Ok(());
    }

    let snapshot = shared.snapshot();
    let mut finder = Finder::new(&snapshot);

    let mut connections_by_host = HashMap::<Symbol, Vec<Recorded>>::new();
    let mut udp_flows = Vec::new();
    records.open_flows(|record, is_proxied| {
        if record.flow.is_udp() {
            udp_flows.push(record);
        } else if is_full {
            for host in finder.connection_hosts(&record.flow, is_proxied) {
                connections_by_host.entry(host).or_default().push(record);
            }
        }
    })?;

    let now = Records::now();
    let local_sessions = shared.udp_sessions().update(&udp_flows, now);
    let mut sessions_by_host = group_sessions(shared, &mut finder, local_sessions);

    for (name, outbox) in shared.outboxes().values() {
        let host = Symbol::from(name);
        if is_full {
            outbox.strays(connections_by_host.remove(&host).unwrap_or_default());
        }
        outbox.udp_sessions(sessions_by_host.remove(&host).unwrap_or_default(), now);
    }

    if is_full {
        relay(shared, records, &mut finder)?;
    }
    Ok(())
}

/// Groups this host's UDP sessions by the peers that must be told of them.
fn group_sessions(
    shared: &Shared,
    finder: &mut Finder<'_>,
    sessions: Vec<Recorded>,
) -> HashMap<Symbol, Vec<Recorded>> {
    let peers = shared.outboxes().len();
    let tells_all = peers <= MAX_PEERS_TO_TELL && peers * sessions.len() <= MAX_REPORTS_TO_ALL;
    finder.witnesses = witnesses(shared);

    let mut sessions_by_host = HashMap::<Symbol, Vec<Recorded>>::new();
    for session in sessions {
        for host in finder.possible_hosts(&session.flow, tells_all) {
            sessions_by_host.entry(host).or_default().push(session);
        }
    }
    sessions_by_host
}

fn witnesses(shared: &Shared) -> Vec<Symbol> {
    let outboxes = shared.outboxes();
    let reachable = outboxes.values().filter(|(_, outbox)| outbox.is_reachable());
    reachable.take(WITNESSES).map(|(name, _)| name.into()).collect()
}

/// Passes on the reports of silent hosts, which cannot tell a slot's new host or a new owner themselves.
fn relay(shared: &Shared, records: &Records, finder: &mut Finder<'_>) -> Result<(), SysError> {
    let silent_hosts = shared.silent_hosts.borrow().clone();
    let mut by_peer = HashMap::<Symbol, BTreeMap<Symbol, Vec<Recorded>>>::new();

    if !silent_hosts.is_empty() {
        records.strays(|flow, node| {
            let Some(host) = finder.name(node) else { return };
            if !flow.is_udp() || !silent_hosts.contains(&host) {
                return;
            }

            for peer in finder.next_hosts(&flow) {
                if !silent_hosts.contains(&peer) {
                    let sessions = by_peer.entry(peer).or_default().entry(host).or_default();
                    sessions.push(Recorded { flow, since: 0 });
                }
            }
        })?;
    }

    let now = Records::now();
    for (name, outbox) in shared.outboxes().values() {
        outbox.relay(by_peer.remove(&Symbol::from(name)).unwrap_or_default(), now);
    }
    Ok(())
}

/// Maps flows to the hosts that the current tables select.
struct Finder<'a> {
    snapshot: &'a MapSnapshot,
    /// Cache of each frontend's slot table, filled on demand.
    tables: HashMap<TransportAddr, Vec<u16>>,
    /// Like `tables`, without this host.
    standby_tables: HashMap<TransportAddr, Vec<u16>>,
    names: BTreeMap<u16, Symbol>,
    witnesses: Vec<Symbol>,
}

impl<'a> Finder<'a> {
    fn new(snapshot: &'a MapSnapshot) -> Self {
        Self {
            snapshot,
            tables: HashMap::new(),
            standby_tables: HashMap::new(),
            names: snapshot.all_names(),
            witnesses: Vec::new(),
        }
    }

    /// The peer at an index of `NODES`.
    fn name(&self, node: u32) -> Option<Symbol> {
        self.names.get(&node.try_into().ok()?).copied()
    }

    /// The peers that receive a flow's packets: normally one, but all if the VIP is routed and the slot's host has no
    /// agent.
    fn hosts(&mut self, flow: &Flow) -> Vec<Symbol> {
        let Some((node, is_routed)) = self.slot(flow) else { return Vec::new() };
        match self.names.get(&node) {
            Some(name) => vec![*name],
            None if node == THIS_NODE => Vec::new(),
            None if is_routed => self.snapshot.nodes.keys().map(Symbol::from).collect(),
            None => self.snapshot.owner(&flow.vip.ip()).into_iter().collect(),
        }
    }

    /// Like [`Self::hosts`], for TCP. Once a routed port is left to the service proxy, each host keeps the packets that
    /// it receives, so all must know the connections from before. A slot's history may lead to a silent host first.
    fn connection_hosts(&mut self, flow: &Flow, is_proxied: bool) -> Vec<Symbol> {
        let entry = flow.port().and_then(|port| self.snapshot.frontends.get(&port));
        let is_left_to_each_proxy =
            entry.is_some_and(|entry| entry.frontend.delegated.is_some() && entry.frontend.routed);

        if is_left_to_each_proxy && !is_proxied {
            return self.snapshot.nodes.keys().map(Symbol::from).collect();
        }
        self.hosts(flow)
    }

    /// The peers that receive a flow's packets now, or would without this host.
    fn next_hosts(&mut self, flow: &Flow) -> Vec<Symbol> {
        if self.is_left_to_owners_proxy(flow) {
            return Vec::new();
        }

        let mut hosts = self.hosts(flow);
        hosts.extend(self.standby(flow));
        // The owner keeps the packets of empty slots, and those for NAT or the service proxy.
        hosts.extend(self.snapshot.owner(&flow.vip.ip()));
        hosts.sort_unstable();
        hosts.dedup();
        hosts
    }

    /// The peers to tell of a local session.
    fn possible_hosts(&mut self, flow: &Flow, tells_all: bool) -> Vec<Symbol> {
        let Some((_, is_routed)) = self.slot(flow) else { return Vec::new() };

        // A successor's own proxy can serve the client at once. A report would lead it to this host, which may be dead.
        if self.is_left_to_owners_proxy(flow) {
            return self.hosts(flow);
        }

        let mut hosts = self.next_hosts(flow);
        // No other host would get its packets, so the witnesses keep the report and can relay it.
        if hosts.is_empty() {
            hosts.clone_from(&self.witnesses);
        }
        if tells_all {
            hosts.extend(self.snapshot.nodes.keys().map(Symbol::from));
        } else if is_routed {
            hosts.extend(self.snapshot.nodes.keys().take(MAX_ENTRY_HOSTS).map(Symbol::from));
        }
        hosts.sort_unstable();
        hosts.dedup();
        hosts
    }

    fn is_left_to_owners_proxy(&self, flow: &Flow) -> bool {
        let Some(entry) = flow.port().and_then(|port| self.snapshot.frontends.get(&port)) else {
            return false;
        };
        entry.frontend.delegated.is_some() && !entry.frontend.routed
    }

    /// The host of a flow's slot in the table without this host.
    fn standby(&mut self, flow: &Flow) -> Option<Symbol> {
        let port = flow.port()?;
        let frontend = self.snapshot.frontends.get(&port)?;
        let slots = self.standby_tables.entry(port).or_insert_with(|| frontend.standby_nodes());
        self.names.get(slots.get(frontend.slot(flow)?)?).copied()
    }

    /// The `NODES` index of a flow's slot, and whether its frontend is routed.
    fn slot(&mut self, flow: &Flow) -> Option<(u16, bool)> {
        let port = flow.port()?;
        let frontend = self.snapshot.frontends.get(&port)?;
        // Each node's table points to its own service proxy, so packets stay on the owner, as with an empty slot.
        if self.is_left_to_owners_proxy(flow) {
            return Some((EMPTY_SLOT, false));
        }
        let slots = self.tables.entry(port).or_insert_with(|| frontend.nodes());
        Some((*slots.get(frontend.slot(flow)?)?, frontend.frontend.routed))
    }
}
