//! Finds stray flows, local connections whose table slot now maps to another host, and reports them to that host.
//! [UDP sessions](super::udp_sessions) are reported before their slot moves, and relayed while their host is silent.

use std::collections::{BTreeMap, BTreeSet, HashMap};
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

/// Any peer can get a slot or a VIP while this host is silent, so all are told of its flows within these limits. More
/// reports would fill the peers' tables, and more peers would keep too many connections open.
const MAX_REPORTS_TO_ALL: usize = 131_072;
const MAX_PEERS_TO_TELL: usize = 64;

/// The peers that are told of a session for which no other host has a part yet.
const FALLBACK_PEERS: usize = 2;
/// The `NODES` index in a slot that names no host.
const NO_NODE: u16 = 0;

/// The delay of a scan that is not needed.
const FAR_FUTURE: Duration = Duration::from_secs(3600);

/// Runs the scans that tell peers which flows live on this host. A peer needs to know that if the balancing tables send
/// a flow's packets to it, or soon might, so that it can forward them here.
///
/// A full scan runs after each change of the tables. A second one follows shortly, to find the flows that peers
/// forwarded before their own tables changed. While there are UDP frontends, a scan of only the UDP sessions also runs
/// periodically.
pub(super) async fn run(shared: Arc<Shared>) {
    let mut second_full_scan_at = Instant::now() + FAR_FUTURE;
    let mut udp_scan_at = second_full_scan_at;
    let mut has_udp = false;

    loop {
        let next_scan_at = second_full_scan_at.min(udp_scan_at);
        // Wait for a signal that the tables have changed, or for the next scan that is due anyway.
        let have_tables_changed =
            timeout_at(next_scan_at, shared.location_scan_needed.notified()).await.is_ok();

        let began = Instant::now();
        let is_second_scan_due = began >= second_full_scan_at;
        let is_full_scan = have_tables_changed || is_second_scan_due;
        if is_full_scan {
            let rescan_delay = if have_tables_changed { RESCAN_DELAY } else { FAR_FUTURE };
            second_full_scan_at = began + rescan_delay;
            has_udp = has_udp_frontend(&shared.snapshot());
        }

        let task_shared = Arc::clone(&shared);
        let cpu_time = spawn_blocking(move || timed_scan(&task_shared, is_full_scan))
            .await
            .unwrap_or_default();

        udp_scan_at = next_udp_scan(began, cpu_time, has_udp);
        // The pause limits the CPU time of scans while the tables keep changing.
        if is_full_scan {
            sleep(MIN_SCAN_DELAY.max(cpu_time * SCAN_DELAY_FACTOR)).await;
        }
    }
}

/// When the next periodic scan of UDP sessions is due, after a scan that `began` then and took `cpu_time`.
///
/// Expensive scans run less often. The time is aligned with the agent's other periodic work, to save wakeups.
fn next_udp_scan(began: Instant, cpu_time: Duration, has_udp_frontend: bool) -> Instant {
    let min_interval = if has_udp_frontend { UDP_SCAN_INTERVAL } else { FAR_FUTURE };
    beat::after(began, min_interval.max(cpu_time * UDP_SCAN_DELAY_FACTOR))
}

fn has_udp_frontend(snapshot: &MapSnapshot) -> bool {
    snapshot.frontends.keys().any(|(_, _, protocol)| *protocol == Protocol::Udp)
}

/// Runs a [`scan`] of the local flows, logs any error, and returns the CPU time that it took.
fn timed_scan(shared: &Shared, is_full: bool) -> Duration {
    let (result, cpu_time) = timed(|| scan(shared, is_full));
    if let Err(error) = result {
        tracing::warn!("failed to scan for stray flows: {error:#}");
    }
    cpu_time
}

/// Reads the flows that live on this host, and queues a report of each for the peers that may receive its packets.
///
/// Every scan covers the UDP sessions. A full scan adds the TCP connections whose packets now go to another host. It
/// also passes on the earlier reports of peers that have stopped answering.
fn scan(shared: &Shared, is_full: bool) -> Result<(), SysError> {
    let Some(records) = &shared.records else { return Ok(()) };
    if shared.outboxes.lock().is_empty() {
        return Ok(());
    }

    let snapshot = shared.snapshot();
    let mut lookup = HostLookup::new(&snapshot);

    // Group the TCP connections by the peers to tell, and set the UDP flows aside.
    let mut connections_by_host = HashMap::<Symbol, Vec<Recorded>>::new();
    let mut udp_flows = Vec::new();
    records.open_flows(|record, is_left_to_service_proxy| {
        if record.flow.is_udp() {
            udp_flows.push(record);
        } else if is_full {
            for host in lookup.peers_to_tell_of_connection(&record.flow, is_left_to_service_proxy) {
                connections_by_host.entry(host).or_default().push(record);
            }
        }
    })?;

    // A UDP session is a flow with its start time, which is known from earlier scans. Update the sessions, and group
    // them by the peers to tell as well.
    let now = Records::now();
    let local_sessions = shared.udp_sessions.lock().update(&udp_flows, now);
    let mut sessions_by_host = group_sessions(shared, &mut lookup, local_sessions);

    for (name, outbox) in shared.outboxes.lock().values() {
        let host = Symbol::from(name);
        if is_full {
            outbox.set_connection_locations(connections_by_host.remove(&host).unwrap_or_default());
        }
        outbox.set_udp_locations(sessions_by_host.remove(&host).unwrap_or_default(), now);
    }

    if is_full {
        relay_for_silent_hosts(shared, records, &mut lookup)?;
    }
    Ok(())
}

/// Groups this host's UDP sessions by the peers that must be told of them.
fn group_sessions(
    shared: &Shared,
    lookup: &mut HostLookup<'_>,
    sessions: Vec<Recorded>,
) -> HashMap<Symbol, Vec<Recorded>> {
    let peer_count = shared.outboxes.lock().len();
    // Tell every peer of every session, unless that would take too many connections or reports.
    let tells_all_peers =
        peer_count <= MAX_PEERS_TO_TELL && peer_count * sessions.len() <= MAX_REPORTS_TO_ALL;
    let fallback_peers = fallback_peers(shared);

    let mut sessions_by_host = HashMap::<Symbol, Vec<Recorded>>::new();
    for session in sessions {
        for host in lookup.peers_to_tell_of_session(&session.flow, tells_all_peers, &fallback_peers)
        {
            sessions_by_host.entry(host).or_default().push(session);
        }
    }
    sessions_by_host
}

/// Picks a few reachable peers. They are told of each local UDP session whose packets no other host would get, so that
/// they can inform a successor if this host stops answering.
fn fallback_peers(shared: &Shared) -> Vec<Symbol> {
    let outboxes = shared.outboxes.lock();
    let reachable = outboxes.values().filter(|(_, outbox)| outbox.is_reachable());
    reachable.take(FALLBACK_PEERS).map(|(name, _)| name.into()).collect()
}

/// Passes on the UDP sessions that peers had reported before they stopped answering.
///
/// When the balancing tables or a VIP's owner change, other hosts get those sessions' packets. A silent peer cannot
/// tell them where to forward the packets, so this host does.
fn relay_for_silent_hosts(
    shared: &Shared,
    records: &Records,
    lookup: &mut HostLookup<'_>,
) -> Result<(), SysError> {
    let silent_hosts = shared.silent_hosts.borrow().clone();
    let mut sessions_by_peer = sessions_to_relay(records, lookup, &silent_hosts)?;

    let now = Records::now();
    for (peer, outbox) in shared.outboxes.lock().values() {
        let sessions = sessions_by_peer.remove(&Symbol::from(peer)).unwrap_or_default();
        outbox.set_relayed_locations(sessions, now);
    }
    Ok(())
}

/// UDP sessions, by the host on which they live.
type SessionsByHost = BTreeMap<Symbol, Vec<Recorded>>;

/// Finds the UDP sessions that `silent_hosts` had reported to this host before they stopped answering.
///
/// The result is grouped by the peer to tell. That is each answering peer that receives a session's packets, or would
/// if this host failed.
fn sessions_to_relay(
    records: &Records,
    lookup: &mut HostLookup<'_>,
    silent_hosts: &BTreeSet<Symbol>,
) -> Result<HashMap<Symbol, SessionsByHost>, SysError> {
    const UNKNOWN_START: u32 = 0;

    let mut sessions_by_peer = HashMap::<Symbol, SessionsByHost>::new();
    if silent_hosts.is_empty() {
        return Ok(sessions_by_peer);
    }

    // Strays are the flows that peers have reported as their own.
    records.strays(|flow, node| {
        let Some(session_host) = lookup.name(node) else { return };
        if !flow.is_udp() || !silent_hosts.contains(&session_host) {
            return;
        }

        let session = Recorded { flow, since: UNKNOWN_START };
        for peer in lookup.current_and_failover_receivers(&flow) {
            if !silent_hosts.contains(&peer) {
                let sessions_by_host = sessions_by_peer.entry(peer).or_default();
                sessions_by_host.entry(session_host).or_default().push(session);
            }
        }
    })?;
    Ok(sessions_by_peer)
}

/// Where a frontend's balancing table sends a flow.
struct Selection {
    /// An index into the eBPF map `NODES`.
    node: u16,
    /// The VIP is routed, so that its packets may arrive at any host.
    is_routed: bool,
}

/// Maps flows to the hosts that the current tables select.
struct HostLookup<'a> {
    snapshot: &'a MapSnapshot,
    /// Cache of each frontend's slot table, filled on demand.
    tables: HashMap<TransportAddr, Vec<u16>>,
    /// Like `tables`, without this host.
    tables_without_this_host: HashMap<TransportAddr, Vec<u16>>,
    peers_by_index: BTreeMap<u16, Symbol>,
}

impl<'a> HostLookup<'a> {
    fn new(snapshot: &'a MapSnapshot) -> Self {
        Self {
            snapshot,
            tables: HashMap::new(),
            tables_without_this_host: HashMap::new(),
            peers_by_index: snapshot.all_names(),
        }
    }

    fn all_peers(&self) -> impl Iterator<Item = Symbol> {
        self.snapshot.nodes.keys().map(Symbol::from)
    }

    /// The peer at an index of `NODES`.
    fn name(&self, node: u32) -> Option<Symbol> {
        self.peers_by_index.get(&node.try_into().ok()?).copied()
    }

    /// Returns the peers at which a flow's packets end up, according to the current balancing table of its frontend.
    fn current_packet_receivers(&mut self, flow: &Flow) -> Vec<Symbol> {
        let Some(Selection { node, is_routed }) = self.selected_node(flow) else {
            return Vec::new();
        };
        match self.peers_by_index.get(&node) {
            Some(peer) => vec![*peer],
            // This host is not among its own peers.
            None if node == THIS_NODE => Vec::new(),
            // The table selects no host with an agent, so the packets stay where they enter the cluster. For a routed
            // VIP that can be any host, and otherwise it is the VIP's owner.
            None if is_routed => self.all_peers().collect(),
            None => self.snapshot.owner(&flow.vip.ip()).into_iter().collect(),
        }
    }

    /// Returns the peers that may receive the packets of a TCP connection that lives on this host, and so must be told
    /// to forward them here. `is_proxied` means that the service proxy (kube-proxy) handles the connection.
    fn peers_to_tell_of_connection(&mut self, flow: &Flow, is_proxied: bool) -> Vec<Symbol> {
        // The two special cases below concern only connections that kube-vip has balanced itself.
        if is_proxied {
            return self.current_packet_receivers(flow);
        }

        // Routers may send a routed VIP's packets to any host. If the port was handed over to the service proxies, any
        // host would serve them itself. So all hosts must know of this connection, which began before the handover.
        let entry = flow.port().and_then(|port| self.snapshot.frontends.get(&port));
        let is_served_by_every_proxy =
            entry.is_some_and(|entry| entry.frontend.delegated.is_some() && entry.frontend.routed);

        // If the balancing table selects no host with an agent, as when the port has no backends, the packets go to
        // whichever host owns the VIP. Any peer can become the owner later, perhaps while this host cannot send
        // reports. So all peers are told in advance, except in a large cluster.
        let concerns_future_owners =
            self.snapshot.nodes.len() <= MAX_PEERS_TO_TELL && self.table_selects_no_agent(flow);

        if is_served_by_every_proxy || concerns_future_owners {
            return self.all_peers().collect();
        }
        self.current_packet_receivers(flow)
    }

    /// Whether the table selects no host with an agent for a flow, as when its port has no backends.
    fn table_selects_no_agent(&mut self, flow: &Flow) -> bool {
        let Some(Selection { node, .. }) = self.selected_node(flow) else { return false };
        node != THIS_NODE && !self.peers_by_index.contains_key(&node)
    }

    /// The peers that receive a flow's packets now, or would if this host failed.
    ///
    /// There are none if the port is left to the service proxy of the VIP's owner, since no table then applies.
    fn current_and_failover_receivers(&mut self, flow: &Flow) -> Vec<Symbol> {
        if self.is_served_by_owners_proxy(flow) {
            return Vec::new();
        }

        let mut hosts = self.current_packet_receivers(flow);
        hosts.extend(self.failover_receiver(flow));
        // The VIP's owner is always included, because it keeps any packet for which the table selects no other agent.
        hosts.extend(self.snapshot.owner(&flow.vip.ip()));
        hosts.sort_unstable();
        hosts.dedup();
        hosts
    }

    /// Returns the names of the peers that must be told that a UDP session lives on this host: all that could come to
    /// receive its packets.
    ///
    /// If there is no such peer, `fallback_peers` are told, so that they can pass the news on if this host fails.
    ///
    /// With `tells_all_peers`, all other hosts are included, unless the VIP owner's service proxy serves the port.
    fn peers_to_tell_of_session(
        &mut self,
        flow: &Flow,
        tells_all_peers: bool,
        fallback_peers: &[Symbol],
    ) -> Vec<Symbol> {
        // Without a balancing table for the flow's frontend, there is nobody to tell.
        let Some(Selection { is_routed, .. }) = self.selected_node(flow) else { return Vec::new() };

        // Tell only the VIP's present owner. A future owner must not forward the packets to this host, which may be
        // dead by then. Its own service proxy can serve the client.
        if self.is_served_by_owners_proxy(flow) {
            return self.current_packet_receivers(flow);
        }

        let mut hosts = self.current_and_failover_receivers(flow);
        if hosts.is_empty() {
            hosts.extend_from_slice(fallback_peers);
        }

        if tells_all_peers {
            hosts.extend(self.all_peers());
        } else if is_routed {
            // The packets of a routed VIP may enter at any host. To limit the number of reports, only some are told.
            hosts.extend(self.all_peers().take(MAX_ENTRY_HOSTS));
        }

        hosts.sort_unstable();
        hosts.dedup();
        hosts
    }

    /// Whether the flow's port is left to the service proxy (such as kube-proxy) of the one host that owns the VIP.
    fn is_served_by_owners_proxy(&self, flow: &Flow) -> bool {
        let Some(entry) = flow.port().and_then(|port| self.snapshot.frontends.get(&port)) else {
            return false;
        };
        let is_left_to_service_proxy = entry.frontend.delegated.is_some();
        // A routed VIP's packets arrive at any host, and not only at an owner.
        let arrives_only_at_owner = !entry.frontend.routed;
        is_left_to_service_proxy && arrives_only_at_owner
    }

    /// The peer that would get a flow's packets if this host failed and the others rebuilt the table without it.
    fn failover_receiver(&mut self, flow: &Flow) -> Option<Symbol> {
        let port = flow.port()?;
        let entry = self.snapshot.frontends.get(&port)?;
        // `standby_nodes` builds the balancing table without this host.
        let table =
            self.tables_without_this_host.entry(port).or_insert_with(|| entry.standby_nodes());

        let slot = entry.slot(flow)?;
        let node = table.get(slot)?;
        self.peers_by_index.get(node).copied()
    }

    /// Looks up the host that a frontend's balancing table selects for a flow. Returns `None` if the frontend or the
    /// flow's slot is unknown.
    fn selected_node(&mut self, flow: &Flow) -> Option<Selection> {
        let port = flow.port()?;
        let entry = self.snapshot.frontends.get(&port)?;
        // Routers may send the packets of a routed VIP to any host, and not only to one owner.
        let is_routed = entry.frontend.routed;

        // The packets of such a port stay at the VIP's owner, so no node is selected. The local table does not apply:
        // it names this host's own service proxy. Such a port is never routed.
        if self.is_served_by_owners_proxy(flow) {
            return Some(Selection { node: NO_NODE, is_routed: false });
        }

        let table = self.tables.entry(port).or_insert_with(|| entry.nodes());
        let slot = entry.slot(flow)?;
        let node = *table.get(slot)?;
        Some(Selection { node, is_routed })
    }
}
