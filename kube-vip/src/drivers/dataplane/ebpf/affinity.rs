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
    table_state: Mutex<SessionTable>,
    /// The flow maps from which sessions are read, once set.
    records: OnceLock<Records>,
    /// Notified when `AFFINITIES` needs an update.
    strayed: Notify,
}

#[derive(Default)]
struct SessionTable {
    ports: BTreeMap<TransportAddr, Clients>,
    /// The frontends whose `AFFINITIES` entries may be out of date.
    due: BTreeSet<TransportAddr>,
    /// Local sessions that have yet to be replicated.
    news: Vec<Session>,
}

#[derive(Default)]
struct Clients {
    /// How long a session lasts, in seconds.
    timeout: u32,
    /// `None` while only a previous agent's entries are known.
    recipe: Option<Arc<TableSpec>>,
    last: HashMap<IpAddr, LastConnection>,
    /// The clients that have an entry in `AFFINITIES`.
    with_map_entry: HashSet<IpAddr>,
}

/// A client's last connection.
#[derive(Clone, Copy)]
struct LastConnection {
    server: SocketAddr,
    seen: u32,
    /// The value of `seen` when the session was last replicated.
    replicated_at: u32,
    /// The backend is on this host.
    here: bool,
}

/// What a client's latest connection does to its session.
enum Change {
    /// The backend is the same, and the session was replicated recently.
    Repeated,
    /// The backend is the same, but the session is due to be replicated again.
    Refreshed,
    /// The client is new, or has another backend.
    Moved,
}

/// The desired `AFFINITIES` entries of a frontend.
pub(crate) struct Entries {
    pub(crate) port: TransportAddr,
    /// `None` if the frontend no longer has session affinity.
    pub(crate) size: Option<TableSize>,
    pub(crate) by_client: BTreeMap<IpAddr, Affinity>,
}

impl Sessions {
    fn table_state(&self) -> MutexGuard<'_, SessionTable> {
        self.0.table_state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Enables affinity for a frontend, or updates its timeout and table.
    pub(crate) fn configure_frontend(
        &self,
        port: TransportAddr,
        timeout: Duration,
        recipe: &Arc<TableSpec>,
    ) {
        let mut table_state = self.table_state();
        let clients = table_state.ports.entry(port).or_default();
        clients.timeout = timeout.as_secs() as u32;

        let previous = clients.recipe.replace(Arc::clone(recipe));
        if previous.is_none_or(|previous| previous != *recipe) {
            table_state.due.insert(port);
        }
    }

    pub(crate) fn remove_frontend(&self, port: &TransportAddr) {
        let mut table_state = self.table_state();
        if table_state.ports.remove(port).is_some() {
            table_state.due.insert(*port);
        }
    }

    /// Restores a session from a previous agent's map entry.
    pub(crate) fn adopt(&self, Session { port, client, server, seen }: Session) {
        let last = LastConnection { server, seen, replicated_at: seen, here: false };
        self.table_state().ports.entry(port).or_default().last.insert(client, last);
    }

    /// Whether any frontend's entries need an update.
    pub(crate) fn are_due(&self) -> bool {
        !self.table_state().due.is_empty()
    }

    /// Returns the desired entries of the frontends that need an update, and marks them as up to date.
    pub(crate) fn due(&self) -> Vec<Entries> {
        let mut table_state = self.table_state();
        let due = std::mem::take(&mut table_state.due);
        let entries = due.into_iter().map(|port| match table_state.ports.get_mut(&port) {
            Some(clients) => clients.entries(port),
            None => Entries { port, size: None, by_client: BTreeMap::new() },
        });
        entries.collect()
    }

    /// Marks frontends as needing an update again, after a failed write.
    pub(crate) fn mark_due(&self, ports: impl Iterator<Item = TransportAddr>) {
        self.table_state().due.extend(ports);
    }

    /// The ports that have session affinity.
    pub fn ports(&self) -> BTreeSet<TransportAddr> {
        self.table_state().ports.keys().copied().collect()
    }

    /// Whether no port has session affinity.
    pub fn are_unused(&self) -> bool {
        self.table_state().ports.is_empty()
    }

    /// Sets the flow maps from which sessions are read.
    pub(crate) fn read_from(&self, records: Records) {
        let _ = self.0.records.set(records);
    }

    /// Scans the flow maps for new sessions, and expires old ones.
    pub fn look(&self) -> Result<(), SysError> {
        let Some(records) = self.0.records.get() else { return Ok(()) };
        let ports = self.ports();

        let is_local = true;
        let local_sessions = read_sessions(records, &ports, is_local)?;
        self.note(local_sessions, is_local);

        // NAT flows are already replicated, so their sessions are not sent again.
        let is_local = false;
        let mut nat_sessions = read_sessions(records, &ports, is_local)?;
        self.table_state().remove_superseded(&mut nat_sessions);
        self.note(nat_sessions, is_local);

        self.scan_half_open_udp(records, ports)?;
        self.expire();
        Ok(())
    }

    /// Records the sessions of half-open UDP flows. A UDP client that takes a new port for each request, as resolvers
    /// do, has only half-open flows.
    fn scan_half_open_udp(
        &self,
        records: &Records,
        mut ports: BTreeSet<TransportAddr>,
    ) -> Result<(), SysError> {
        ports.retain(|(.., protocol)| *protocol == Protocol::Udp);
        if ports.is_empty() {
            return Ok(());
        }

        let mut found = Vec::new();
        records.half_open(|flow, server, seen| {
            if let Some(session) = session(flow, server, seen)
                && ports.contains(&session.port)
            {
                found.push(session);
            }
        })?;

        self.table_state().limit_datagrams(&mut found, clock::seconds());
        let is_local = true;
        self.note(found, is_local);
        Ok(())
    }

    /// Records the session of a flow. Returns false unless the flow has a local backend and affinity is in use.
    pub fn follow_up(&self, key: &Key) -> bool {
        let Some(records) = self.0.records.get() else { return false };
        if self.are_unused() {
            return false;
        }

        let Ok(Some((flow, server, seen))) = records.delivery(key) else { return false };
        let Some(session) = session(&flow, server, seen) else { return false };
        self.note([session], true);
        true
    }

    /// Records sessions. `here` is true if their backends are on this host.
    pub fn note(&self, found: impl IntoIterator<Item = Session>, here: bool) {
        let mut table_state = self.table_state();
        let sessions = table_state.with_shared(found);
        if table_state.record_sessions(sessions, here) {
            self.0.strayed.notify_one();
        }
    }

    /// Takes the sessions that have yet to be replicated.
    pub fn news(&self) -> Vec<Session> {
        std::mem::take(&mut self.table_state().news)
    }

    /// The sessions whose backend is on this host.
    pub fn delivered(&self) -> Vec<Session> {
        let table_state = self.table_state();
        let mut sessions = Vec::new();
        for (port, clients) in &table_state.ports {
            for (client, last) in &clients.last {
                if last.here {
                    sessions.push(last.to_session(*port, *client));
                }
            }
        }
        sessions
    }

    /// Removes timed-out sessions.
    fn expire(&self) {
        if self.table_state().expire(clock::seconds()) {
            self.0.strayed.notify_one();
        }
    }

    /// Waits until `AFFINITIES` needs an update.
    pub async fn strayed(&self) {
        self.0.strayed.notified().await;
    }
}

impl SessionTable {
    /// Repeats each session for the other ports of its address that [share it](crate::plan::shares_sessions).
    fn with_shared(&self, found: impl IntoIterator<Item = Session>) -> Vec<Session> {
        let mut sessions = Vec::new();
        let mut last_seen_by_pod = BTreeMap::new();
        for session in found {
            let is_shared = self.ports.get(&session.port).and_then(Clients::shared_table).is_some();
            if is_shared {
                let (vip, ..) = session.port;
                let pod = session.server.ip();
                let seen = last_seen_by_pod.entry((vip, session.client, pod)).or_default();
                *seen = session.seen.max(*seen);
            }
            sessions.push(session);
        }

        for ((vip, client, pod), seen) in last_seen_by_pod {
            for (port, clients) in self.ports_of(vip) {
                if let Some(table) = clients.shared_table()
                    && let Some(entry) = table.entries().find(|entry| entry.address == pod)
                {
                    let server = SocketAddr::new(pod, entry.port);
                    sessions.push(Session { port: *port, client, server, seen });
                }
            }
        }
        sessions
    }

    fn ports_of(&self, vip: IpAddr) -> impl Iterator<Item = (&TransportAddr, &Clients)> {
        // The map is sorted by address, so the VIP's ports follow its lowest possible key.
        let ports = self.ports.range((vip, 0, Protocol::Tcp)..);
        ports.take_while(move |((address, ..), _)| *address == vip)
    }

    /// Removes the NAT sessions that would move a known client away from a serving backend, or to one that does not
    /// serve. A NAT flow has the time of its last packet, so an old connection looks like the latest.
    fn remove_superseded(&self, nat_sessions: &mut Vec<Session>) {
        let mut serving_by_port = BTreeMap::new();
        nat_sessions.retain(|session| {
            let Some(clients) = self.ports.get(&session.port) else { return true };
            let Some(last) = clients.last.get(&session.client) else { return true };

            let serving =
                serving_by_port.entry(session.port).or_insert_with(|| clients.serving_backends());
            let leaves_serving_backend =
                last.server != session.server && serving.contains(&last.server);
            !leaves_serving_backend && serving.contains(&session.server)
        });
    }

    /// Removes the sessions of single datagrams that have expired, or for which there is no room.
    fn limit_datagrams(&self, found: &mut Vec<Session>, now: u32) {
        let room = MAX_SESSIONS_FOR_DATAGRAMS.saturating_sub(self.count());
        let mut admitted_clients = HashSet::new();

        found.retain(|session| {
            let Some(clients) = self.ports.get(&session.port) else { return false };
            if now.saturating_sub(session.seen) > clients.timeout {
                return false;
            }
            if clients.last.contains_key(&session.client) {
                return true;
            }

            if admitted_clients.len() < room {
                admitted_clients.insert((session.port, session.client));
            }
            admitted_clients.contains(&(session.port, session.client))
        });
    }

    fn count(&self) -> usize {
        self.ports.values().map(|clients| clients.last.len()).sum()
    }

    /// Records sessions, and returns whether `AFFINITIES` needs an update. If `is_local`, their backends are on this
    /// host, and they are queued for replication.
    fn record_sessions(
        &mut self,
        found: impl IntoIterator<Item = Session>,
        is_local: bool,
    ) -> bool {
        let mut moved = BTreeMap::<TransportAddr, Vec<Session>>::new();
        let mut needs_update = false;

        for session in found {
            let Some(clients) = self.ports.get_mut(&session.port) else { continue };
            let Some(change) = clients.record(&session, is_local) else { continue };

            match change {
                Change::Repeated => continue,
                Change::Refreshed => {}
                Change::Moved => moved.entry(session.port).or_default().push(session),
            }
            if is_local {
                self.news.push(session);
            }

            // Refresh the entry's timestamp, from which a restarted agent restores the session.
            if clients.with_map_entry.contains(&session.client) {
                self.due.insert(session.port);
                needs_update = true;
            }
        }

        // A moved client needs an entry only if the table would send it to another backend.
        for (port, sessions) in moved {
            if self.ports.get(&port).is_some_and(|clients| clients.would_remap(&sessions)) {
                self.due.insert(port);
                needs_update = true;
            }
        }

        self.evict_oldest();
        needs_update
    }

    /// Once there are more than [`MAX_SESSIONS`], evicts the oldest until about three quarters of that number remain.
    fn evict_oldest(&mut self) {
        // Without peers, this queue is never drained.
        self.news.truncate(MAX_SESSIONS);

        let count = self.count();
        if count <= MAX_SESSIONS {
            return;
        }

        // Break ties by frontend and client, so that all hosts evict the same sessions.
        let mut ranks = Vec::new();
        for (port, clients) in &self.ports {
            ranks.extend(clients.last.iter().map(|(client, last)| (last.seen, *port, *client)));
        }
        let excess = count - MAX_SESSIONS * 3 / 4;
        let (_, youngest_evicted, _) = ranks.select_nth_unstable(excess);

        for (port, clients) in &mut self.ports {
            clients.last.retain(|client, last| (last.seen, *port, *client) > *youngest_evicted);
        }
    }

    /// Removes timed-out sessions, and returns whether any had a map entry.
    fn expire(&mut self, now: u32) -> bool {
        let mut needs_update = false;
        for (port, clients) in &mut self.ports {
            // A frontend that is not configured yet has no timeout.
            if clients.recipe.is_none() {
                continue;
            }

            let Clients { last, with_map_entry, timeout, .. } = clients;
            last.retain(|_, last| now.saturating_sub(last.seen) <= *timeout);
            if with_map_entry.iter().any(|client| !last.contains_key(client)) {
                self.due.insert(*port);
                needs_update = true;
            }
        }
        needs_update
    }
}

/// The sessions at `ports`: those of the flows to local backends if `is_local`, otherwise those of the NAT flows.
fn read_sessions(
    records: &Records,
    ports: &BTreeSet<TransportAddr>,
    is_local: bool,
) -> Result<Vec<Session>, SysError> {
    let mut found = Vec::new();
    records.visits(is_local, |flow, server, seen| {
        if let Some(session) = session(flow, server, seen)
            && ports.contains(&session.port)
        {
            found.push(session);
        }
    })?;
    Ok(found)
}

/// `None` if the flow's protocol is not one that is balanced.
fn session(flow: &Flow, server: SocketAddr, seen: u32) -> Option<Session> {
    // Treat a flow without a start time as current.
    let seen = if seen == 0 { clock::seconds() } else { seen };
    Some(Session { port: flow.port()?, client: flow.client.ip(), server, seen })
}

impl LastConnection {
    fn to_session(self, port: TransportAddr, client: IpAddr) -> Session {
        Session { port, client, server: self.server, seen: self.seen }
    }
}

impl Clients {
    fn shared_table(&self) -> Option<&TableSpec> {
        self.recipe.as_deref().filter(|table| table.ignores_ports)
    }

    fn serving_backends(&self) -> HashSet<SocketAddr> {
        let entries = self.recipe.iter().flat_map(|recipe| recipe.entries());
        let serving = entries.filter(|entry| entry.weight > 0 && !entry.is_down);
        serving.map(|entry| SocketAddr::new(entry.address, entry.port)).collect()
    }

    /// Stores a session as its client's last connection; `None` if the known one takes precedence. `here` is true if
    /// its backend is on this host.
    fn record(&mut self, session: &Session, here: bool) -> Option<Change> {
        let Session { client, server, seen, .. } = *session;
        let previous = self.last.get(&client).copied();
        if previous.is_some_and(|last| !self.is_later(session, here, &last)) {
            return None;
        }

        let mut connection = LastConnection { server, seen, replicated_at: seen, here };
        let change = match previous {
            Some(previous) if previous.server == server => {
                let refresh_interval = (self.timeout / REFRESHES_PER_TIMEOUT).max(1);
                if seen >= previous.replicated_at + refresh_interval {
                    Change::Refreshed
                } else {
                    connection.replicated_at = previous.replicated_at;
                    Change::Repeated
                }
            }
            // Flow records outlive their Pod, and must not displace a session with a live one.
            _ if here && !self.has_backend(server) => return None,
            _ => Change::Moved,
        };

        self.last.insert(client, connection);
        Some(change)
    }

    /// Whether `session` supersedes `last`. Times are whole seconds. Within one, a client has moved to the backend that
    /// still serves. The address decides otherwise, so that all hosts agree.
    fn is_later(&self, session: &Session, here: bool, last: &LastConnection) -> bool {
        if session.seen != last.seen || session.server == last.server {
            return (session.seen, here) > (last.seen, last.here);
        }

        let serving = self.serving_backends();
        let rank = |server| (serving.contains(&server), server);
        rank(session.server) > rank(last.server)
    }

    fn has_backend(&self, server: SocketAddr) -> bool {
        let Some(recipe) = &self.recipe else { return true };
        recipe.entries().any(|entry| SocketAddr::new(entry.address, entry.port) == server)
    }

    /// Computes the entries of the clients that the table would move, and remembers those clients in `with_map_entry`.
    fn entries(&mut self, port: TransportAddr) -> Entries {
        let mut by_client = BTreeMap::new();
        if let Some(recipe) = &self.recipe
            && !self.last.is_empty()
        {
            let sessions = self.last.iter().map(|(client, last)| last.to_session(port, *client));
            for (Session { client, .. }, slot) in remapped_sessions(recipe, sessions) {
                let seen = self.last.get(&client).map_or(0, |last| last.replicated_at);
                by_client.insert(client, Affinity { slot, seen });
            }
        }

        self.with_map_entry = by_client.keys().copied().collect();
        Entries { port, size: self.recipe.as_ref().map(|recipe| recipe.size), by_client }
    }

    /// Whether the table maps any of these clients to a different backend.
    fn would_remap(&self, sessions: &[Session]) -> bool {
        let Some(recipe) = &self.recipe else { return false };
        remapped_sessions(recipe, sessions.iter().copied()).next().is_some()
    }
}

/// The sessions whose backend is healthy but no longer in the client's slot, each with a slot value for that backend.
fn remapped_sessions(
    recipe: &TableSpec,
    sessions: impl Iterator<Item = Session>,
) -> impl Iterator<Item = (Session, Slot)> {
    let mut serving = HashMap::new();
    for entry in recipe.entries().filter(|entry| entry.weight > 0 && !entry.is_down) {
        let server = SocketAddr::new(entry.address, entry.port);
        serving.insert(server, Slot::on_any_node(entry.backend, entry.node));
    }

    let slots = recipe.table().slots;
    sessions.filter_map(move |session| {
        let slot = *serving.get(&session.server)?;
        let index = hash::of_client(recipe.seed, session.client).slot(recipe.size.slots());
        let hashed = slots.get(index as usize)?;

        if hashed.backend() == slot.backend() {
            return None;
        }

        // The hashed slot's host may have older connections of the client, so unknown segments must look there.
        let was_here = false;
        Some((session, slot.with_history(was_here)))
    })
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

    fn recipe(servers: &[u8]) -> Arc<TableSpec> {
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
    fn selected_backend(recipe: &TableSpec, entries: &Entries, client: IpAddr) -> u32 {
        let own = hash::of_client(recipe.seed, client).slot(recipe.size.slots());
        let own = recipe.table().slots[own as usize];
        entries.by_client.get(&client).map_or(own, |entry| entry.slot.instead_of(own)).backend()
    }

    /// Creates 100 sessions, each with the backend in its client's slot.
    fn visited(servers: &[u8]) -> (Sessions, Vec<Session>) {
        let sessions = Sessions::default();
        let recipe = recipe(servers);
        sessions.configure_frontend(PORT, DAY, &recipe);
        let nobody = sessions.due().remove(0);
        let came = (0..100).map(|number| {
            let client = client(number);
            let server = server(selected_backend(&recipe, &nobody, client) as u8);
            Session { port: PORT, client, server, seen: 100 }
        });
        let came: Vec<_> = came.collect();
        sessions.note(came.clone(), true);
        assert_eq!(sessions.news().len(), 100);
        assert!(sessions.due().is_empty(), "no client is displaced");
        (sessions, came)
    }

    #[test]
    fn a_client_keeps_its_backend_while_others_change() {
        let (sessions, came) = visited(&[1, 2, 3, 4]);
        for servers in [&[1, 2, 3, 4, 5][..], &[1, 3, 4, 5], &[1, 3, 4, 6, 7, 8], &[1, 2, 3, 4]] {
            let recipe = recipe(servers);
            sessions.configure_frontend(PORT, DAY, &recipe);
            let entries = sessions.due().remove(0);
            let is_there =
                |it: &&Session| servers.iter().any(|number| server(*number) == it.server);
            for session in came.iter().filter(is_there) {
                let there = server(selected_backend(&recipe, &entries, session.client) as u8);
                assert_eq!(there, session.server, "{servers:?}");
            }
            assert!(entries.by_client.len() < 100, "most slots stay");
            assert!(entries.by_client.values().all(|entry| entry.slot.has_history()));
        }
        let same = recipe(&[1, 2, 3, 4]);
        sessions.configure_frontend(PORT, DAY, &same);
        assert!(sessions.due().is_empty(), "nothing has changed");
    }

    #[test]
    fn latest_connection_wins_and_only_changes_are_replicated() {
        let (sessions, came) = visited(&[1, 2, 3]);
        let first = came[0];
        let others = [1, 2, 3].map(server).into_iter().find(|it| *it != first.server).unwrap();
        sessions.note([first], true);
        let earlier = Session { server: others, seen: 99, ..first };
        sessions.note([earlier], true);
        assert!(sessions.due().is_empty() && sessions.news().is_empty());
        let later = Session { seen: 101, ..earlier };
        sessions.note([later], false);
        assert_eq!(sessions.news(), [], "remote sessions are not replicated again");
        let entries = sessions.due().remove(0);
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

        sessions.configure_frontend(PORT, DAY, &recipe(&[1]));
        sessions.note([Session { server: server(1), ..first }], true);

        let both = recipe(&[1, 2]);
        sessions.configure_frontend(PORT, DAY, &both);
        let entries = sessions.due().remove(0);
        assert_eq!(selected_backend(&both, &entries, first.client), 1);
    }

    #[test]
    fn a_nat_flow_moves_a_client_only_off_a_backend_that_does_not_serve() {
        let (sessions, came) = visited(&[1]);
        let [stayed, moved] =
            [1, 2].map(|number| Session { server: server(number), seen: 200, ..came[0] });

        for (servers, expected) in [(&[1, 2][..], stayed), (&[2], moved)] {
            sessions.configure_frontend(PORT, DAY, &recipe(servers));
            let mut found = vec![stayed, moved];
            sessions.table_state().remove_superseded(&mut found);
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
        sessions.configure_frontend(PORT, DAY, &recipe(&[1, 2, 3, 4]));
        let (client, entry) = sessions.due().remove(0).by_client.pop_first().unwrap();
        assert_eq!(entry.seen, 100);
        let came = sessions.delivered().into_iter().find(|it| it.client == client).unwrap();
        sessions.note([Session { seen: 101, ..came }], true);
        assert!(sessions.due().is_empty(), "one second is below the refresh interval");
        let eighth = 100 + 86400 / REFRESHES_PER_TIMEOUT;
        sessions.note([Session { seen: eighth, ..came }], true);
        assert_eq!(sessions.due().remove(0).by_client[&client].seen, eighth);
    }

    #[test]
    fn sessions_expire_and_removed_ports_are_cleared() {
        let (sessions, _) = visited(&[1, 2, 3]);
        sessions.configure_frontend(PORT, Duration::from_secs(50), &recipe(&[1, 2, 3, 4]));
        assert!(!sessions.due().remove(0).by_client.is_empty());
        assert!(!sessions.table_state().expire(150));
        assert!(sessions.table_state().expire(151), "some had entries");
        assert!(sessions.due().remove(0).by_client.is_empty());
        sessions.remove_frontend(&PORT);
        assert!(sessions.due().remove(0).size.is_none() && sessions.are_unused());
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

        sessions.table_state().limit_datagrams(&mut found, 200);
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
