//! Session affinity: tracks each client's last backend, and keeps the client there when its Maglev slot changes.
//!
//! Sessions are read from the flow tables and replicated, so all hosts agree on them. Clients that a new table would
//! move get an entry in `AFFINITIES` before the table is installed.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use kube_vip_common::affinity::{Affinity, CLIENTS};
use kube_vip_common::hash;
use kube_vip_common::table::{Slot, TableSize};
use tokio::sync::Notify;

use super::clock;
use super::records::{Flow, Key, Records};
use super::sys::SysError;
use super::tables::TableSpec;
use crate::config::{Protocol, TransportAddr};

/// The limit on sessions across all frontends. The least recently seen are evicted.
const MAX_SESSIONS: usize = 1 << 16;

/// A single datagram, whose source may be forged, starts a session only while there are fewer. A flood thus leaves half
/// of `AFFINITIES` to other clients.
const MAX_SESSIONS_FOR_DATAGRAMS: usize = CLIENTS / 2;

/// An active session is replicated again this many times per affinity timeout.
const REFRESHES_PER_TIMEOUT: u32 = 8;

/// A client's most recent connection to a frontend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Session {
    /// The frontend.
    pub port: TransportAddr,
    pub client: IpAddr,
    pub server: SocketAddr,
    /// The `CLOCK` second in which the connection began.
    pub seen: u32,
}

/// A shared handle to all affinity sessions.
#[derive(Clone, Default)]
pub struct Sessions(Arc<Shared>);

#[derive(Default)]
struct Shared {
    session_table: Mutex<SessionTable>,
    /// The flow maps from which sessions are read, once set.
    flow_maps: OnceLock<Records>,
    /// Notified when `AFFINITIES` needs an update.
    update_needed: Notify,
}

#[derive(Default)]
struct SessionTable {
    frontends: BTreeMap<TransportAddr, FrontendSessions>,
    /// The frontends whose `AFFINITIES` entries may be out of date.
    outdated_frontends: BTreeSet<TransportAddr>,
    /// Local sessions that have yet to be replicated.
    unreplicated: Vec<Session>,
}

#[derive(Default)]
struct FrontendSessions {
    /// How long a session lasts, in seconds.
    timeout: u32,
    /// `None` while only a previous agent's entries are known.
    table_spec: Option<Arc<TableSpec>>,
    last_connections: HashMap<IpAddr, LastConnection>,
    /// The clients that have an entry in `AFFINITIES`.
    clients_in_map: HashSet<IpAddr>,
}

/// A client's last connection.
#[derive(Clone, Copy)]
struct LastConnection {
    server: SocketAddr,
    seen: u32,
    /// The value of `seen` when the session was last replicated.
    replicated_at: u32,
    /// The backend is on this host.
    is_local: bool,
}

/// What a client's latest connection does to its session.
enum Change {
    /// The backend is the same, and the session was replicated recently.
    Unchanged,
    /// The backend is the same, but the session is due to be replicated again.
    NeedsReplication,
    /// The client is new, or has another backend.
    NewBackend,
}

/// The flows from which sessions are read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FlowKind {
    /// Flows to backends on this host.
    Local,
    /// Flows with a NAT record.
    Nat,
}

/// The desired `AFFINITIES` entries of a frontend.
pub(crate) struct Entries {
    pub(crate) port: TransportAddr,
    /// `None` if the frontend no longer has session affinity.
    pub(crate) size: Option<TableSize>,
    pub(crate) by_client: BTreeMap<IpAddr, Affinity>,
}

impl Sessions {
    fn session_table(&self) -> MutexGuard<'_, SessionTable> {
        self.0.session_table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Enables session affinity for a frontend, or updates its settings. `table_spec` has the inputs of its Maglev
    /// table. If those have changed, the frontend's entries in the eBPF map `AFFINITIES` are marked as outdated.
    pub(crate) fn configure_frontend(
        &self,
        frontend: TransportAddr,
        timeout: Duration,
        table_spec: &Arc<TableSpec>,
    ) {
        let mut state = self.session_table();
        let frontend_sessions = state.frontends.entry(frontend).or_default();
        frontend_sessions.timeout = timeout.as_secs() as u32;

        let previous = frontend_sessions.table_spec.replace(Arc::clone(table_spec));
        if previous.is_none_or(|previous| previous != *table_spec) {
            state.outdated_frontends.insert(frontend);
        }
    }

    /// Disables session affinity for a frontend, and marks its entries in the eBPF map `AFFINITIES` for removal.
    pub(crate) fn remove_frontend(&self, port: &TransportAddr) {
        let mut session_table = self.session_table();
        if session_table.frontends.remove(port).is_some() {
            session_table.outdated_frontends.insert(*port);
        }
    }

    /// Restores a session from a previous agent's map entry.
    pub(crate) fn adopt(&self, Session { port, client, server, seen }: Session) {
        let last = LastConnection { server, seen, replicated_at: seen, is_local: false };
        self.session_table()
            .frontends
            .entry(port)
            .or_default()
            .last_connections
            .insert(client, last);
    }

    /// Whether any frontend's entries need an update.
    pub(crate) fn has_outdated_entries(&self) -> bool {
        !self.session_table().outdated_frontends.is_empty()
    }

    /// Returns the desired entries of the eBPF map `AFFINITIES` for each frontend that needs an update, and marks those
    /// frontends as up to date. A frontend that no longer has session affinity gets an empty set of entries.
    pub(crate) fn take_outdated_entries(&self) -> Vec<Entries> {
        let mut session_table = self.session_table();
        let outdated_frontends = std::mem::take(&mut session_table.outdated_frontends);

        let mut all_entries = Vec::with_capacity(outdated_frontends.len());
        for port in outdated_frontends {
            let entries = match session_table.frontends.get_mut(&port) {
                Some(clients) => clients.rebuild_map_entries(port),
                None => Entries { port, size: None, by_client: BTreeMap::new() },
            };
            all_entries.push(entries);
        }
        all_entries
    }

    /// Marks frontends as needing an update again, after a failed write.
    pub(crate) fn mark_outdated(&self, ports: impl Iterator<Item = TransportAddr>) {
        self.session_table().outdated_frontends.extend(ports);
    }

    /// The ports that have session affinity.
    pub fn ports(&self) -> BTreeSet<TransportAddr> {
        self.session_table().frontends.keys().copied().collect()
    }

    /// Whether session affinity is unused, because no frontend has it.
    pub fn are_unused(&self) -> bool {
        self.session_table().frontends.is_empty()
    }

    /// Sets the flow maps from which sessions are read.
    pub(crate) fn set_flow_maps(&self, flow_maps: Records) {
        let _ = self.0.flow_maps.set(flow_maps);
    }

    /// Refreshes the affinity sessions: scans the eBPF flow maps for each client's latest backend, and expires old
    /// sessions. Does nothing until the flow maps have been set.
    pub fn look(&self) -> Result<(), SysError> {
        let Self(shared) = self;
        let Some(flow_maps) = shared.flow_maps.get() else { return Ok(()) };
        let ports = self.ports();

        self.scan_flows(flow_maps, &ports, FlowKind::Local)?;
        self.scan_flows(flow_maps, &ports, FlowKind::Nat)?;
        self.scan_half_open_udp(flow_maps, ports)?;
        self.expire();
        Ok(())
    }

    /// Records the backend of each flow as its client's affinity session. Reads only the flows of one `kind` to the
    /// frontends in `ports`. A known client's flow is ignored if its backend accepts no connections, or if it would
    /// move the client away from one that does.
    fn scan_flows(
        &self,
        flow_maps: &Records,
        ports: &BTreeSet<TransportAddr>,
        kind: FlowKind,
    ) -> Result<(), SysError> {
        let mut sessions = read_sessions(flow_maps, ports, kind)?;
        self.session_table().remove_superseded(&mut sessions);

        // Store the sessions. Only those with a local backend are sent to the peers, which get the NAT flows anyway.
        let has_local_backends = kind == FlowKind::Local;
        self.note(sessions, has_local_backends);
        Ok(())
    }

    /// Records the affinity sessions of half-open UDP flows, whose client has usually sent only one datagram.
    ///
    /// Some clients, such as DNS resolvers, take a new port for each request. All their flows stay half-open, so their
    /// sessions would otherwise never be recorded.
    fn scan_half_open_udp(
        &self,
        flow_maps: &Records,
        mut ports: BTreeSet<TransportAddr>,
    ) -> Result<(), SysError> {
        ports.retain(|(.., protocol)| *protocol == Protocol::Udp);
        if ports.is_empty() {
            return Ok(());
        }

        let mut sessions = Vec::new();
        flow_maps.for_each_half_open_flow(|flow, server, timestamp| {
            if let Some(session) = session_of_flow(flow, server, timestamp)
                && ports.contains(&session.port)
            {
                sessions.push(session);
            }
        })?;

        // The source of a single datagram may be forged, so only a limited number of new clients is admitted.
        self.session_table().limit_half_open_sessions(&mut sessions, clock::seconds());

        // Store the sessions, and queue them for the peers, because half-open flows lead to backends on this host.
        let has_local_backends = true;
        self.note(sessions, has_local_backends);
        Ok(())
    }

    /// Stores the affinity session of the flow `key`, which leads to a backend on this host. Returns false if no
    /// frontend uses session affinity, or if there is no such flow.
    pub fn follow_up(&self, key: &Key) -> bool {
        let Some(flow_maps) = self.0.flow_maps.get() else { return false };
        let is_affinity_unused = self.are_unused();
        if is_affinity_unused {
            return false;
        }

        let flow_to_local_backend = flow_maps.delivery(key);
        let Ok(Some((flow, server, started_at))) = flow_to_local_backend else { return false };
        let Some(session) = session_of_flow(&flow, server, started_at) else { return false };

        // Store the session.
        let has_local_backend = true;
        self.note([session], has_local_backend);
        true
    }

    /// Stores `sessions`, each a client's latest backend. Wakes the waiting task if the eBPF map `AFFINITIES` then
    /// needs an update. `is_local` is true if the backends are on this host.
    pub fn note(&self, sessions: impl IntoIterator<Item = Session>, is_local: bool) {
        let mut session_table = self.session_table();
        // Some Services must give a client the same Pod at every port, so their sessions are copied to those ports.
        let with_copies = session_table.copy_to_sibling_ports(sessions);
        let needs_map_update = session_table.record_sessions(with_copies, is_local);
        if needs_map_update {
            self.0.update_needed.notify_one();
        }
    }

    /// Drains the queue of sessions that have yet to be sent to the peers.
    pub fn news(&self) -> Vec<Session> {
        std::mem::take(&mut self.session_table().unreplicated)
    }

    /// Lists the affinity sessions whose backend is on this host.
    pub fn delivered(&self) -> Vec<Session> {
        let session_table = self.session_table();
        let mut local_sessions = Vec::new();
        for (port, clients) in &session_table.frontends {
            for (client, last) in &clients.last_connections {
                if last.is_local {
                    local_sessions.push(last.to_session(*port, *client));
                }
            }
        }
        local_sessions
    }

    /// Removes timed-out sessions, and wakes the waiting task if their entries must leave the eBPF map `AFFINITIES`.
    fn expire(&self) {
        let needs_map_update = self.session_table().expire(clock::seconds());
        if needs_map_update {
            self.0.update_needed.notify_one();
        }
    }

    /// Waits until the eBPF map `AFFINITIES` needs an update.
    pub async fn strayed(&self) {
        self.0.update_needed.notified().await;
    }
}

impl SessionTable {
    /// Returns the `originals`, which are affinity sessions, followed by copies of them for the other ports of the same
    /// VIP.
    ///
    /// Copies are made only among frontends that [share sessions](crate::plan::shares_sessions), where a client must
    /// reach the same Pod at every port.
    fn copy_to_sibling_ports(&self, originals: impl IntoIterator<Item = Session>) -> Vec<Session> {
        let mut sessions = Vec::new();
        let mut last_seen_by_pod = BTreeMap::new();
        for session in originals {
            if self.shares_sessions(&session.port) {
                let (vip, _port_number, _protocol) = session.port;
                let pod = session.server.ip();
                let seen = last_seen_by_pod.entry((vip, session.client, pod)).or_default();
                *seen = session.seen.max(*seen);
            }
            sessions.push(session);
        }

        // The original's own frontend gets a copy too, so that all ports have the latest time.
        for ((vip, client, pod), seen) in last_seen_by_pod {
            for (port, sibling_frontend) in self.ports_of(vip) {
                if let Some(server) = sibling_frontend.shared_backend_of_pod(pod) {
                    sessions.push(Session { port: *port, client, server, seen });
                }
            }
        }
        sessions
    }

    /// Whether this frontend shares its affinity sessions with the other ports of its VIP.
    fn shares_sessions(&self, port: &TransportAddr) -> bool {
        let Some(clients) = self.frontends.get(port) else { return false };
        clients.table_if_sessions_are_shared().is_some()
    }

    /// The frontends with session affinity at one VIP, each with its clients.
    fn ports_of(&self, vip: IpAddr) -> impl Iterator<Item = (&TransportAddr, &FrontendSessions)> {
        // The map is sorted by address, so the VIP's ports follow its lowest possible key.
        let ports = self.frontends.range((vip, 0, Protocol::Tcp)..);
        ports.take_while(move |((address, ..), _)| *address == vip)
    }

    /// Filters the `candidates`, which are affinity sessions that were read from flow records. A new client's session
    /// is always kept. A known client's session is kept only if its backend accepts connections ("serves"), and if it
    /// does not move the client away from another backend that serves.
    ///
    /// The timestamps cannot decide this: a NAT or UDP flow has the time of its last packet, and a closed connection
    /// that of its end. An old flow would thus seem newer than the client's latest one.
    fn remove_superseded(&self, candidates: &mut Vec<Session>) {
        let mut serving_by_port = BTreeMap::new();
        candidates.retain(|session| {
            let Some(frontend) = self.frontends.get(&session.port) else { return true };
            let Some(last) = frontend.last_connections.get(&session.client) else { return true };

            let serving =
                serving_by_port.entry(session.port).or_insert_with(|| frontend.serving_backends());
            let may_replace_last = session.server == last.server || !serving.contains(&last.server);
            may_replace_last && serving.contains(&session.server)
        });
    }

    /// Removes the expired `candidates`, and limits the number of new clients among the rest.
    ///
    /// All candidates are affinity sessions of half-open UDP flows. Such a flow may be a single datagram with a forged
    /// source. New clients are therefore admitted only until there are [`MAX_SESSIONS_FOR_DATAGRAMS`] sessions.
    fn limit_half_open_sessions(&self, candidates: &mut Vec<Session>, now: u32) {
        let room = MAX_SESSIONS_FOR_DATAGRAMS.saturating_sub(self.count());
        let mut admitted_clients = HashSet::new();

        candidates.retain(|session| {
            let Some(frontend) = self.frontends.get(&session.port) else { return false };
            if now.saturating_sub(session.seen) > frontend.timeout {
                return false;
            }
            let is_known_client = frontend.last_connections.contains_key(&session.client);
            if is_known_client {
                return true;
            }

            let new_client = (session.port, session.client);
            if admitted_clients.len() < room {
                admitted_clients.insert(new_client);
                return true;
            }
            // There is no room left, but a client that was admitted earlier may appear again.
            admitted_clients.contains(&new_client)
        });
    }

    fn count(&self) -> usize {
        self.frontends.values().map(|clients| clients.last_connections.len()).sum()
    }

    /// Stores `sessions`, each a client's latest backend, and evicts the oldest if there are too many. If `is_local`,
    /// the backends are on this host, and new or refreshed sessions are queued for the peers.
    ///
    /// Returns whether the eBPF map `AFFINITIES`, which overrides the Maglev table for single clients, needs an update.
    fn record_sessions(
        &mut self,
        sessions: impl IntoIterator<Item = Session>,
        is_local: bool,
    ) -> bool {
        let mut with_new_backend = BTreeMap::<TransportAddr, Vec<Session>>::new();
        let mut needs_map_update = false;

        for session in sessions {
            let Some(clients) = self.frontends.get_mut(&session.port) else { continue };
            match clients.record(&session, is_local) {
                // The session is outdated, or the peers know it already.
                None | Some(Change::Unchanged) => continue,
                // The backend is the same, but the peers need the new timestamp.
                Some(Change::NeedsReplication) => {}
                Some(Change::NewBackend) => {
                    with_new_backend.entry(session.port).or_default().push(session);
                }
            }

            if is_local {
                self.unreplicated.push(session);
            }
            // An existing map entry needs the new timestamp, from which a restarted agent restores the session.
            if clients.clients_in_map.contains(&session.client) {
                self.outdated_frontends.insert(session.port);
                needs_map_update = true;
            }
        }
        // A client with a new backend needs a map entry if the Maglev table selects another one.
        needs_map_update |= self.mark_outdated_if_remapped(with_new_backend);

        // Without peers, the replication queue is never drained.
        self.unreplicated.truncate(MAX_SESSIONS);
        self.evict_oldest();
        needs_map_update
    }

    /// Schedules a rewrite of the `AFFINITIES` entries of each frontend that needs a new one. A client needs an entry
    /// if the Maglev table selects another backend than the one in its session. Returns whether any rewrite was
    /// scheduled.
    fn mark_outdated_if_remapped(
        &mut self,
        sessions_by_port: BTreeMap<TransportAddr, Vec<Session>>,
    ) -> bool {
        let mut has_marked = false;
        for (port, sessions) in sessions_by_port {
            if self.frontends.get(&port).is_some_and(|clients| clients.would_remap(&sessions)) {
                self.outdated_frontends.insert(port);
                has_marked = true;
            }
        }
        has_marked
    }

    /// Once there are more than [`MAX_SESSIONS`], evicts the oldest until about three quarters of that number remain.
    fn evict_oldest(&mut self) {
        let count = self.count();
        if count <= MAX_SESSIONS {
            return;
        }

        // Sessions are ranked by time. The frontend and the client break ties, so that all hosts evict the same ones.
        let mut ranks = Vec::new();
        for (port, clients) in &self.frontends {
            for (client, last) in &clients.last_connections {
                ranks.push((last.seen, *port, *client));
            }
        }
        let excess = count - MAX_SESSIONS * 3 / 4;
        let (_older, youngest_evicted, _younger) = ranks.select_nth_unstable(excess);

        for (port, clients) in &mut self.frontends {
            clients
                .last_connections
                .retain(|client, last| (last.seen, *port, *client) > *youngest_evicted);
        }
    }

    /// Removes timed-out sessions, and returns whether entries must be removed from the eBPF map `AFFINITIES`.
    fn expire(&mut self, now: u32) -> bool {
        let mut needs_update = false;
        for (port, clients) in &mut self.frontends {
            // A frontend that is known only from a previous agent's entries has no timeout yet.
            let is_configured = clients.table_spec.is_some();
            if !is_configured {
                continue;
            }

            let FrontendSessions { last_connections, clients_in_map, timeout, .. } = clients;
            last_connections
                .retain(|_, connection| now.saturating_sub(connection.seen) <= *timeout);

            let has_stale_entry =
                clients_in_map.iter().any(|client| !last_connections.contains_key(client));
            if has_stale_entry {
                self.outdated_frontends.insert(*port);
                needs_update = true;
            }
        }
        needs_update
    }
}

/// Reads the flows of one `kind` from the eBPF maps, and returns an affinity session (a client and its backend) for
/// each flow to one of the frontends in `ports`.
fn read_sessions(
    flow_maps: &Records,
    ports: &BTreeSet<TransportAddr>,
    kind: FlowKind,
) -> Result<Vec<Session>, SysError> {
    let mut sessions = Vec::new();
    let to_local_backends = kind == FlowKind::Local;

    // Iterate over the flows to local backends, or else over the NAT flows.
    flow_maps.visits(to_local_backends, |flow, server, timestamp| {
        if let Some(session) = session_of_flow(flow, server, timestamp)
            && ports.contains(&session.port)
        {
            sessions.push(session);
        }
    })?;
    Ok(sessions)
}

/// Builds the affinity session for a flow to `server`. Returns `None` unless the flow is TCP, UDP or SCTP.
///
/// `started_at` is the record's timestamp in seconds since boot. For a NAT flow, an established UDP flow or a closed
/// connection, that is the time of its last packet instead of its start.
fn session_of_flow(flow: &Flow, server: SocketAddr, started_at: u32) -> Option<Session> {
    // Treat a flow without a start time as current.
    let seen = if started_at == 0 { clock::seconds() } else { started_at };
    let frontend = flow.port()?;
    Some(Session { port: frontend, client: flow.client.ip(), server, seen })
}

impl LastConnection {
    fn to_session(self, port: TransportAddr, client: IpAddr) -> Session {
        Session { port, client, server: self.server, seen: self.seen }
    }
}

impl FrontendSessions {
    /// The inputs of the frontend's Maglev table, if it shares sessions with the other ports of its VIP. Only such
    /// tables ignore the backends' ports, so that each of them selects the same Pod for a client.
    fn table_if_sessions_are_shared(&self) -> Option<&TableSpec> {
        self.table_spec.as_deref().filter(|table| table.ignores_ports)
    }

    /// The address and port at which `pod` is a backend of this frontend. Returns `None` if it is not one, or if the
    /// frontend does not share its sessions with the other ports of its VIP.
    fn shared_backend_of_pod(&self, pod: IpAddr) -> Option<SocketAddr> {
        let table_spec = self.table_if_sessions_are_shared()?;
        let backend = table_spec.entries().find(|entry| entry.address == pod)?;
        Some(SocketAddr::new(pod, backend.port))
    }

    /// The backends that accept new connections: those that have a weight and are not down.
    fn serving_backends(&self) -> HashSet<SocketAddr> {
        let entries = self.table_spec.iter().flat_map(|table_spec| table_spec.entries());
        let serving = entries.filter(|entry| entry.weight > 0 && !entry.is_down);
        serving.map(|entry| SocketAddr::new(entry.address, entry.port)).collect()
    }

    /// Stores a session as its client's last connection, and returns how that changes the client's affinity. `is_local`
    /// is true if the session's backend is on this host.
    ///
    /// Returns `None`, and stores nothing, if the session is no more recent than the stored one, or if it would move
    /// the client to a local backend that the frontend no longer has.
    fn record(&mut self, session: &Session, is_local: bool) -> Option<Change> {
        let Session { client, server, seen, .. } = *session;
        let previous = self.last_connections.get(&client).copied();
        if previous.is_some_and(|previous| !self.is_later(session, is_local, &previous)) {
            return None;
        }

        let mut connection = LastConnection { server, seen, replicated_at: seen, is_local };
        let change = match previous {
            Some(previous) if previous.server == server => {
                // Peers expire a session unless it is sent to them again from time to time.
                let refresh_interval = (self.timeout / REFRESHES_PER_TIMEOUT).max(1);
                if seen >= previous.replicated_at + refresh_interval {
                    Change::NeedsReplication
                } else {
                    connection.replicated_at = previous.replicated_at;
                    Change::Unchanged
                }
            }
            // A flow record can outlive its backend. Such a record must not replace the client's session.
            _ if is_local && !self.has_backend(server) => return None,
            _ => Change::NewBackend,
        };

        self.last_connections.insert(client, connection);
        Some(change)
    }

    /// Whether `session` is more recent than the client's `last` connection. `is_local` is true if the session's
    /// backend is on this host.
    fn is_later(&self, session: &Session, is_local: bool, last: &LastConnection) -> bool {
        if session.seen != last.seen {
            return session.seen > last.seen;
        }
        if session.server == last.server {
            // Both are the same connection. The only possible news is that its backend is on this host.
            return is_local && !last.is_local;
        }

        // Timestamps are whole seconds, so two backends can tie. The client has presumably moved to the one that still
        // serves. If both or neither do, the higher address wins, so that all hosts agree.
        let serving = self.serving_backends();
        let rank = |server| (serving.contains(&server), server);
        rank(session.server) > rank(last.server)
    }

    /// Whether `server` is one of the frontend's backends. True for any server while those are not known yet.
    fn has_backend(&self, server: SocketAddr) -> bool {
        let Some(table_spec) = &self.table_spec else { return true };
        table_spec.entries().any(|entry| SocketAddr::new(entry.address, entry.port) == server)
    }

    /// Computes this frontend's entries for the eBPF map `AFFINITIES`: one for each client whose last backend is not
    /// the one that the Maglev table selects. Remembers those clients in `clients_in_map`.
    fn rebuild_map_entries(&mut self, port: TransportAddr) -> Entries {
        let by_client = self.table_overrides(port);
        self.clients_in_map = by_client.keys().copied().collect();

        let size = self.table_spec.as_ref().map(|table_spec| table_spec.size);
        Entries { port, size, by_client }
    }

    /// Returns a map entry for each client of the frontend `port` that must bypass the Maglev table, because the table
    /// would move it away from its last backend.
    fn table_overrides(&self, port: TransportAddr) -> BTreeMap<IpAddr, Affinity> {
        let mut overrides = BTreeMap::new();
        let Some(table_spec) = &self.table_spec else { return overrides };
        if self.last_connections.is_empty() {
            return overrides;
        }

        let sessions =
            self.last_connections.iter().map(|(client, last)| last.to_session(port, *client));
        for (Session { client, .. }, slot) in remapped_sessions(table_spec, sessions) {
            // The entry holds the time at which the session was last replicated. That changes less often than the time
            // of the last connection, so the entry needs fewer writes.
            let seen = self.last_connections.get(&client).map_or(0, |last| last.replicated_at);
            overrides.insert(client, Affinity { slot, seen });
        }
        overrides
    }

    /// Whether the table maps any of these clients to a different backend.
    fn would_remap(&self, sessions: &[Session]) -> bool {
        let Some(table_spec) = &self.table_spec else { return false };
        remapped_sessions(table_spec, sessions.iter().copied()).next().is_some()
    }
}

/// Selects the sessions whose backend still accepts connections, but is not the one that the Maglev table selects for
/// the client. Each comes with a [`Slot`], a table entry that points to the session's backend.
fn remapped_sessions(
    table_spec: &TableSpec,
    sessions: impl Iterator<Item = Session>,
) -> impl Iterator<Item = (Session, Slot)> {
    let entry_by_backend = slots_of_serving_backends(table_spec);
    let table_entries = table_spec.table().slots;

    sessions.filter_map(move |session| {
        let session_entry = *entry_by_backend.get(&session.server)?;
        let table_length = table_spec.size.slots();
        let index = hash::of_client(table_spec.seed, session.client).slot(table_length);
        let table_entry = table_entries.get(index as usize)?;
        if table_entry.backend() == session_entry.backend() {
            return None;
        }

        // The client may still have connections on the host that the table selects. A slot with a history makes the
        // programs search other hosts for an unknown connection.
        let may_have_local_connections = false;
        Some((session, session_entry.with_history(may_have_local_connections)))
    })
}

/// For each backend that accepts new connections, the value of a Maglev table slot that selects it.
fn slots_of_serving_backends(table_spec: &TableSpec) -> HashMap<SocketAddr, Slot> {
    let mut slot_by_backend = HashMap::new();
    for entry in table_spec.entries().filter(|entry| entry.weight > 0 && !entry.is_down) {
        let server = SocketAddr::new(entry.address, entry.port);
        // "Any node" means that the node index may have any size.
        slot_by_backend.insert(server, Slot::on_any_node(entry.backend, entry.node));
    }
    slot_by_backend
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::drivers::dataplane::ebpf::tables::Entry;

    const PORT: TransportAddr =
        (IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 100)), 80, Protocol::Tcp);
    const DAY: Duration = Duration::from_secs(86400);

    fn server(number: u8) -> SocketAddr {
        ([10, 1, 0, number], 8080).into()
    }

    fn client(number: u8) -> IpAddr {
        [10, 9, 0, number].into()
    }

    fn table_spec(servers: &[u8]) -> Arc<TableSpec> {
        let entry = |number: &u8| Entry {
            address: server(*number).ip(),
            port: 8080,
            weight: 1,
            is_down: false,
            backend: (*number).into(),
            node: 1 + u16::from(number % 3),
        };
        let entries: Vec<_> = servers.iter().map(entry).collect();
        Arc::new(TableSpec::new(TableSize::default(), 7, &entries, None))
    }

    /// The backend that the maps select for a client.
    fn selected_backend(table_spec: &TableSpec, entries: &Entries, client: IpAddr) -> u32 {
        let own = hash::of_client(table_spec.seed, client).slot(table_spec.size.slots());
        let own = table_spec.table().slots[own as usize];
        entries.by_client.get(&client).map_or(own, |entry| entry.slot.instead_of(own)).backend()
    }

    /// Creates 100 sessions, each with the backend in its client's slot.
    fn visited(servers: &[u8]) -> (Sessions, Vec<Session>) {
        let sessions = Sessions::default();
        let table_spec = table_spec(servers);
        sessions.configure_frontend(PORT, DAY, &table_spec);
        let nobody = sessions.take_outdated_entries().remove(0);
        let came = (0..100).map(|number| {
            let client = client(number);
            let server = server(selected_backend(&table_spec, &nobody, client) as u8);
            Session { port: PORT, client, server, seen: 100 }
        });
        let came: Vec<_> = came.collect();
        sessions.note(came.clone(), true);
        assert_eq!(sessions.news().len(), 100);
        assert!(sessions.take_outdated_entries().is_empty(), "no client is displaced");
        (sessions, came)
    }

    #[test]
    fn a_client_keeps_its_backend_while_others_change() {
        let (sessions, came) = visited(&[1, 2, 3, 4]);
        for servers in [&[1, 2, 3, 4, 5][..], &[1, 3, 4, 5], &[1, 3, 4, 6, 7, 8], &[1, 2, 3, 4]] {
            let table_spec = table_spec(servers);
            sessions.configure_frontend(PORT, DAY, &table_spec);
            let entries = sessions.take_outdated_entries().remove(0);
            let is_there =
                |it: &&Session| servers.iter().any(|number| server(*number) == it.server);
            for session in came.iter().filter(is_there) {
                let there = server(selected_backend(&table_spec, &entries, session.client) as u8);
                assert_eq!(there, session.server, "{servers:?}");
            }
            assert!(entries.by_client.len() < 100, "most slots stay");
            assert!(entries.by_client.values().all(|entry| entry.slot.has_history()));
        }
        let same = table_spec(&[1, 2, 3, 4]);
        sessions.configure_frontend(PORT, DAY, &same);
        assert!(sessions.take_outdated_entries().is_empty(), "nothing has changed");
    }

    #[test]
    fn latest_connection_wins_and_only_changes_are_replicated() {
        let (sessions, came) = visited(&[1, 2, 3]);
        let first = came[0];
        let others = [1, 2, 3].map(server).into_iter().find(|it| *it != first.server).unwrap();
        sessions.note([first], true);
        let earlier = Session { server: others, seen: 99, ..first };
        sessions.note([earlier], true);
        assert!(sessions.take_outdated_entries().is_empty() && sessions.news().is_empty());
        let later = Session { seen: 101, ..earlier };
        sessions.note([later], false);
        assert_eq!(sessions.news(), [], "remote sessions are not replicated again");
        let entries = sessions.take_outdated_entries().remove(0);
        assert_eq!(entries.by_client.keys().copied().collect::<Vec<_>>(), [first.client]);
        assert_eq!(sessions.delivered().len(), 99);
        let again = Session { seen: 200_000, ..first };
        sessions.note([again], true);
        assert_eq!(sessions.news(), [again]);
    }

    #[test]
    fn a_client_that_moves_within_a_second_keeps_its_new_backend() {
        let (sessions, came) = visited(&[1, 2]);
        let first = *came.iter().find(|session| session.server == server(2)).unwrap();

        sessions.configure_frontend(PORT, DAY, &table_spec(&[1]));
        sessions.note([Session { server: server(1), ..first }], true);

        let both = table_spec(&[1, 2]);
        sessions.configure_frontend(PORT, DAY, &both);
        let entries = sessions.take_outdated_entries().remove(0);
        assert_eq!(selected_backend(&both, &entries, first.client), 1);
    }

    #[test]
    fn a_nat_flow_moves_a_client_only_off_a_backend_that_does_not_serve() {
        let (sessions, came) = visited(&[1]);
        let [stayed, moved] =
            [1, 2].map(|number| Session { server: server(number), seen: 200, ..came[0] });

        for (servers, expected) in [(&[1, 2][..], stayed), (&[2], moved)] {
            sessions.configure_frontend(PORT, DAY, &table_spec(servers));
            let mut found = vec![stayed, moved];
            sessions.session_table().remove_superseded(&mut found);
            assert_eq!(found, [expected]);
        }
    }

    #[test]
    fn a_flow_to_a_deleted_pod_displaces_no_session() {
        let (sessions, came) = visited(&[1, 2, 3]);
        sessions.note([Session { server: server(9), seen: 200, ..came[0] }], true);
        assert!(sessions.delivered().contains(&came[0]));
        assert_eq!(sessions.news(), []);
    }

    #[test]
    fn entries_carry_their_last_use_for_the_next_agent() {
        let (sessions, _) = visited(&[1, 2, 3]);
        sessions.configure_frontend(PORT, DAY, &table_spec(&[1, 2, 3, 4]));
        let (client, entry) =
            sessions.take_outdated_entries().remove(0).by_client.pop_first().unwrap();
        assert_eq!(entry.seen, 100);
        let came = sessions.delivered().into_iter().find(|it| it.client == client).unwrap();
        sessions.note([Session { seen: 101, ..came }], true);
        assert!(
            sessions.take_outdated_entries().is_empty(),
            "one second is below the refresh interval"
        );
        let eighth = 100 + 86400 / REFRESHES_PER_TIMEOUT;
        sessions.note([Session { seen: eighth, ..came }], true);
        assert_eq!(sessions.take_outdated_entries().remove(0).by_client[&client].seen, eighth);
    }

    #[test]
    fn sessions_expire_and_removed_ports_are_cleared() {
        let (sessions, _) = visited(&[1, 2, 3]);
        sessions.configure_frontend(PORT, Duration::from_secs(50), &table_spec(&[1, 2, 3, 4]));
        assert!(!sessions.take_outdated_entries().remove(0).by_client.is_empty());
        assert!(!sessions.session_table().expire(150));
        assert!(sessions.session_table().expire(151), "some had entries");
        assert!(sessions.take_outdated_entries().remove(0).by_client.is_empty());
        sessions.remove_frontend(&PORT);
        assert!(sessions.take_outdated_entries().remove(0).size.is_none() && sessions.are_unused());
    }

    #[test]
    fn a_flood_of_datagrams_starts_few_sessions_and_crowds_out_no_known_client() {
        let (sessions, came) = visited(&[1, 2, 3]);
        let mut found = Vec::new();
        for number in 0..MAX_SESSIONS as u32 {
            let client = std::net::Ipv4Addr::from_bits(0x0b00_0000 | number).into();
            found.push(Session { client, seen: 200, ..came[0] });
        }
        found.extend(&came);

        sessions.session_table().limit_half_open_sessions(&mut found, 200);
        assert_eq!(found.len(), MAX_SESSIONS_FOR_DATAGRAMS);
        assert!(found.ends_with(&came));
    }

    #[test]
    fn the_oldest_sessions_are_evicted_at_the_limit() {
        for a_second in [1, MAX_SESSIONS as u32 * 2] {
            let (sessions, _) = visited(&[1, 2, 3]);
            let many = (0..MAX_SESSIONS as u32).map(|number| Session {
                port: PORT,
                client: std::net::Ipv4Addr::from_bits(0x0b00_0000 | number).into(),
                server: server(1),
                seen: 1000 + number / a_second,
            });
            sessions.note(many, true);
            let left = sessions.delivered();
            assert!(
                (MAX_SESSIONS / 2..=MAX_SESSIONS).contains(&left.len()),
                "{a_second}: {}",
                left.len()
            );
            assert!(left.iter().all(|it| it.seen >= 1000));
        }
    }
}
