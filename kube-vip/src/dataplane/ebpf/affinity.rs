//! Session affinity: which backend a client came to last, and who is to stay with one that is not in its
//! slot any more.
//!
//! Clients are read from the records of connections, and other hosts tell of theirs, so all hosts know
//! the same of them. A new table is put in place after the clients that would lose their backend by it
//! have got their entries in `AFFINITIES`.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use kube_vip_common::affinity::Affinity;
use kube_vip_common::hash;
use kube_vip_common::table::{Slot, TableSize};
use tokio::sync::Notify;

use super::clock;
use super::records::{Flow, Key, Records};
use super::sys::SysError;
use super::tables::Recipe;
use crate::config::TransportAddr;

/// Clients that are remembered, of all ports together. Of more those are forgotten that came longest ago.
const MOST: usize = 1 << 16;

/// After this part of its time a session is news once more.
const AGAIN: u32 = 8;

/// A client came to a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Session {
    /// The port it connected to.
    pub port: TransportAddr,
    /// Its address.
    pub client: IpAddr,
    /// The backend.
    pub server: SocketAddr,
    /// Second of `CLOCK` in which its last connection began.
    pub seen: u32,
}

/// All of them. Copies are the same.
#[derive(Clone, Default)]
pub struct Sessions(Arc<Shared>);

#[derive(Default)]
struct Shared {
    book: Mutex<Book>,
    /// Where connections are recorded; nothing where nobody follows them.
    records: OnceLock<Records>,
    /// Somebody is to have an entry who has none.
    strayed: Notify,
}

#[derive(Default)]
struct Book {
    ports: BTreeMap<TransportAddr, Clients>,
    /// Ports whose clients' entries may be others by now.
    due: BTreeSet<TransportAddr>,
    /// Of clients that came here, what other hosts have yet to be told.
    news: Vec<Session>,
}

/// The clients of a port.
#[derive(Default)]
struct Clients {
    /// How long a session lasts, in seconds.
    timeout: u32,
    /// Nothing where only an earlier agent's entries are known.
    recipe: Option<Arc<Recipe>>,
    last: HashMap<IpAddr, Last>,
    /// Who has an entry.
    entered: HashSet<IpAddr>,
}

/// A client's last connection.
#[derive(Clone, Copy)]
struct Last {
    server: SocketAddr,
    seen: u32,
    /// What `seen` was when this was news.
    told: u32,
    /// The connection was delivered here.
    here: bool,
}

/// The entries that clients of a port are to have.
pub(crate) struct Entries {
    pub(crate) port: TransportAddr,
    /// Nothing where the port has no session affinity any more.
    pub(crate) size: Option<TableSize>,
    pub(crate) by_client: BTreeMap<IpAddr, Affinity>,
}

impl Sessions {
    fn book(&self) -> MutexGuard<'_, Book> {
        self.0.book.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Has clients of a port stay with their backends for so long, by this table.
    pub(crate) fn follow(&self, port: TransportAddr, timeout: Duration, recipe: &Arc<Recipe>) {
        let mut book = self.book();
        let clients = book.ports.entry(port).or_default();
        clients.timeout = timeout.as_secs() as u32;
        let same = clients.recipe.replace(Arc::clone(recipe)).is_some_and(|known| known == *recipe);
        if !same {
            book.due.insert(port);
        }
    }

    /// Forgets a port.
    pub(crate) fn forget(&self, port: &TransportAddr) {
        let mut book = self.book();
        if book.ports.remove(port).is_some() {
            book.due.insert(*port);
        }
    }

    /// Takes up an entry of an earlier agent.
    pub(crate) fn adopt(&self, Session { port, client, server, seen }: Session) {
        let last = Last { server, seen, told: seen, here: false };
        self.book().ports.entry(port).or_default().last.insert(client, last);
    }

    /// Whether there are any.
    pub(crate) fn are_due(&self) -> bool {
        !self.book().due.is_empty()
    }

    /// The entries that may be others than before. They are given once.
    pub(crate) fn due(&self) -> Vec<Entries> {
        let mut book = self.book();
        let due = std::mem::take(&mut book.due);
        let entries = due.into_iter().map(|port| match book.ports.get_mut(&port) {
            Some(clients) => clients.entries(port),
            None => Entries { port, size: None, by_client: BTreeMap::new() },
        });
        entries.collect()
    }

    /// Has these given once more: they could not be written.
    pub(crate) fn remain_due(&self, ports: impl Iterator<Item = TransportAddr>) {
        self.book().due.extend(ports);
    }

    /// The ports that have session affinity.
    pub fn ports(&self) -> BTreeSet<TransportAddr> {
        self.book().ports.keys().copied().collect()
    }

    /// Whether no port has session affinity.
    pub fn are_unused(&self) -> bool {
        self.book().ports.is_empty()
    }

    /// Has who comes here followed in these records.
    pub(crate) fn read_from(&self, records: Records) {
        let _ = self.0.records.set(records);
    }

    /// Looks who has come.
    ///
    /// # Errors
    ///
    /// The kernel's answer.
    pub fn look(&self) -> Result<(), SysError> {
        let (Some(records), ports) = (self.0.records.get(), self.ports()) else { return Ok(()) };
        // Of those translated here all hosts know already.
        for delivered in [true, false] {
            let mut found = Vec::new();
            records.visits(delivered, |flow, server, seen| {
                found.extend(session(flow, server, seen).filter(|it| ports.contains(&it.port)));
            })?;
            self.note(found, delivered);
        }
        self.expire();
        Ok(())
    }

    /// Takes in one whose connection is delivered here. Whether it is.
    pub fn follow_up(&self, key: &Key) -> bool {
        let records = self.0.records.get().filter(|_| !self.are_unused());
        let found = records.and_then(|records| records.delivery(key).ok().flatten());
        let found = found.and_then(|(flow, server, seen)| session(&flow, server, seen));
        found.is_some_and(|session| {
            self.note([session], true);
            true
        })
    }

    /// Takes in who came to which backend, `here` or elsewhere.
    pub fn note(&self, found: impl IntoIterator<Item = Session>, here: bool) {
        if self.book().note(found, here) {
            self.0.strayed.notify_one();
        }
    }

    /// What other hosts have yet to be told. They are given once.
    pub fn news(&self) -> Vec<Session> {
        std::mem::take(&mut self.book().news)
    }

    /// All whose last connection was delivered here.
    pub fn delivered(&self) -> Vec<Session> {
        let book = self.book();
        let all = book.ports.iter().flat_map(|(port, clients)| {
            let here = clients.last.iter().filter(|(_, last)| last.here);
            here.map(|(client, last)| last.of(*port, *client))
        });
        all.collect()
    }

    /// Forgets whose time is over.
    fn expire(&self) {
        if self.book().expire(clock::seconds()) {
            self.0.strayed.notify_one();
        }
    }

    /// Waits until entries are to be written.
    pub async fn strayed(&self) {
        self.0.strayed.notified().await;
    }
}

impl Book {
    /// Whether somebody is to have an entry who has none.
    fn note(&mut self, found: impl IntoIterator<Item = Session>, here: bool) -> bool {
        let mut moved = BTreeMap::<TransportAddr, Vec<Session>>::new();
        let mut strayed = false;
        for session in found {
            let Some(clients) = self.ports.get_mut(&session.port) else { continue };
            let Session { port, client, server, seen } = session;
            let before = clients.last.get(&client).copied();
            // All hosts come to the same where two of them tell of the same second.
            if before.is_some_and(|it| (seen, server, here) <= (it.seen, it.server, it.here)) {
                continue;
            }
            let same = before.filter(|before| before.server == server);
            let is_news = same.is_none_or(|it| seen >= it.told + (clients.timeout / AGAIN).max(1));
            let told = if is_news { seen } else { same.map_or(seen, |it| it.told) };
            clients.last.insert(client, Last { server, seen, told, here });
            if same.is_none() {
                moved.entry(port).or_default().push(session);
            }
            if is_news && here {
                self.news.push(session);
            }
            // The next agent reads from the entry when its client came.
            if is_news && clients.entered.contains(&client) {
                self.due.insert(port);
                strayed = true;
            }
        }
        for (port, some) in moved {
            if self.ports.get(&port).is_some_and(|clients| clients.would_lose(&some)) {
                self.due.insert(port);
                strayed = true;
            }
        }
        self.make_room();
        strayed
    }

    fn make_room(&mut self) {
        let count: usize = self.ports.values().map(|clients| clients.last.len()).sum();
        // Where there are no other hosts nobody asks for it.
        self.news.truncate(MOST);
        if count <= MOST {
            return;
        }
        // Of those that came in the same second all hosts forget the same ones.
        let all = self.ports.iter().flat_map(|(port, clients)| {
            clients.last.iter().map(|(client, last)| (last.seen, *port, *client))
        });
        let mut all: Vec<_> = all.collect();
        let (_, youngest, _) = all.select_nth_unstable(count - MOST * 3 / 4);
        for (port, clients) in &mut self.ports {
            clients.last.retain(|client, last| (last.seen, *port, *client) > *youngest);
        }
    }

    /// Whether somebody with an entry may have gone.
    fn expire(&mut self, now: u32) -> bool {
        let mut gone = false;
        for (port, clients) in self.ports.iter_mut().filter(|(_, it)| it.recipe.is_some()) {
            let Clients { last, entered, timeout, .. } = clients;
            last.retain(|_, last| now.saturating_sub(last.seen) <= *timeout);
            if entered.iter().any(|client| !last.contains_key(client)) {
                self.due.insert(*port);
                gone = true;
            }
        }
        gone
    }
}

/// Nothing where no frontend has such connections.
fn session(flow: &Flow, server: SocketAddr, seen: u32) -> Option<Session> {
    // Where it is not known when a connection began, it goes on.
    let seen = if seen == 0 { clock::seconds() } else { seen };
    Some(Session { port: flow.port()?, client: flow.client.ip(), server, seen })
}

impl Last {
    fn of(self, port: TransportAddr, client: IpAddr) -> Session {
        Session { port, client, server: self.server, seen: self.seen }
    }
}

impl Clients {
    fn entries(&mut self, port: TransportAddr) -> Entries {
        let by_client = match &self.recipe {
            Some(recipe) if !self.last.is_empty() => {
                let last = self.last.iter().map(|(client, last)| last.of(port, *client));
                let told = |client: &IpAddr| self.last.get(client).map_or(0, |last| last.told);
                strays(recipe, last)
                    .map(|(it, slot)| (it.client, Affinity { slot, seen: told(&it.client) }))
                    .collect()
            }
            _ => BTreeMap::new(),
        };
        self.entered = by_client.keys().copied().collect();
        Entries { port, size: self.recipe.as_ref().map(|recipe| recipe.size), by_client }
    }

    /// Whether the table leads any of these to another backend than they had.
    fn would_lose(&self, some: &[Session]) -> bool {
        let recipe = self.recipe.as_ref();
        recipe.is_some_and(|recipe| strays(recipe, some.iter().copied()).next().is_some())
    }
}

/// Those whose backend still serves, but not in their own slot; and a slot with it.
fn strays(
    recipe: &Recipe,
    sessions: impl Iterator<Item = Session>,
) -> impl Iterator<Item = (Session, Slot)> {
    let serving = recipe.entries().filter(|it| it.weight > 0 && !it.is_down);
    let serving: HashMap<_, _> = serving
        .map(|it| (SocketAddr::new(it.address, it.port), Slot::new(it.backend, it.node)))
        .collect();
    let (slots, seed, size) = (recipe.table().slots, recipe.seed, recipe.size.slots());
    sessions.filter_map(move |session| {
        let slot = *serving.get(&session.server)?;
        let own = slots.get(hash::of_client(seed, session.client).slot(size) as usize)?;
        (own.backend() != slot.backend()).then_some((session, slot))
    })
}

#[cfg(test)]
mod tests {
    use kube_vip_common::frontend::Protocol;

    use super::*;
    use crate::dataplane::ebpf::tables::Entry;

    const PORT: TransportAddr =
        (IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 100)), 80, Protocol::Tcp);
    const DAY: Duration = Duration::from_secs(86400);

    fn server(number: u8) -> SocketAddr {
        ([10, 1, 0, number], 8080).into()
    }

    fn client(number: u8) -> IpAddr {
        [10, 9, 0, number].into()
    }

    fn recipe(servers: &[u8]) -> Arc<Recipe> {
        let entry = |number: &u8| Entry {
            address: server(*number).ip(),
            port: 8080,
            weight: 1,
            is_down: false,
            backend: (*number).into(),
            node: 1 + u16::from(number % 3),
        };
        let entries: Vec<_> = servers.iter().map(entry).collect();
        Arc::new(Recipe::new(TableSize::default(), 7, &entries, None))
    }

    /// Whom the maps lead a client to.
    fn led(recipe: &Recipe, entries: &Entries, client: IpAddr) -> u32 {
        let own = hash::of_client(recipe.seed, client).slot(recipe.size.slots());
        let own = recipe.table().slots[own as usize];
        entries.by_client.get(&client).map_or(own, |entry| entry.slot.instead_of(own)).backend()
    }

    /// A hundred clients, each of whom came to the backend in its slot.
    fn visited(servers: &[u8]) -> (Sessions, Vec<Session>) {
        let sessions = Sessions::default();
        let recipe = recipe(servers);
        sessions.follow(PORT, DAY, &recipe);
        let nobody = sessions.due().remove(0);
        let came = (0..100).map(|number| {
            let client = client(number);
            let server = server(led(&recipe, &nobody, client) as u8);
            Session { port: PORT, client, server, seen: 100 }
        });
        let came: Vec<_> = came.collect();
        sessions.note(came.clone(), true);
        assert_eq!(sessions.news().len(), 100);
        assert!(sessions.due().is_empty(), "all are where their slots lead");
        (sessions, came)
    }

    #[test]
    fn a_client_keeps_its_backend_while_that_serves_whatever_comes_and_goes() {
        let (sessions, came) = visited(&[1, 2, 3, 4]);
        for servers in [&[1, 2, 3, 4, 5][..], &[1, 3, 4, 5], &[1, 3, 4, 6, 7, 8], &[1, 2, 3, 4]] {
            let recipe = recipe(servers);
            sessions.follow(PORT, DAY, &recipe);
            let entries = sessions.due().remove(0);
            let is_there =
                |it: &&Session| servers.iter().any(|number| server(*number) == it.server);
            for session in came.iter().filter(is_there) {
                let there = server(led(&recipe, &entries, session.client) as u8);
                assert_eq!(there, session.server, "{servers:?}");
            }
            assert!(entries.by_client.len() < 100, "most slots stay");
        }
        let same = recipe(&[1, 2, 3, 4]);
        sessions.follow(PORT, DAY, &same);
        assert!(sessions.due().is_empty(), "nothing has changed");
    }

    #[test]
    fn whoever_came_last_decides_and_only_news_are_told() {
        let (sessions, came) = visited(&[1, 2, 3]);
        let first = came[0];
        let others = [1, 2, 3].map(server).into_iter().find(|it| *it != first.server).unwrap();
        sessions.note([first], true);
        let earlier = Session { server: others, seen: 99, ..first };
        sessions.note([earlier], true);
        assert!(sessions.due().is_empty() && sessions.news().is_empty());
        let later = Session { seen: 101, ..earlier };
        sessions.note([later], false);
        assert_eq!(sessions.news(), [], "that host has told everybody");
        let entries = sessions.due().remove(0);
        assert_eq!(entries.by_client.keys().copied().collect::<Vec<_>>(), [first.client]);
        assert_eq!(sessions.delivered().len(), 99);
        let again = Session { seen: 200_000, ..first };
        sessions.note([again], true);
        assert_eq!(sessions.news(), [again]);
    }

    #[test]
    fn an_entry_says_when_its_client_came_so_that_the_next_agent_knows() {
        let (sessions, _) = visited(&[1, 2, 3]);
        sessions.follow(PORT, DAY, &recipe(&[1, 2, 3, 4]));
        let (client, entry) = sessions.due().remove(0).by_client.pop_first().unwrap();
        assert_eq!(entry.seen, 100);
        let came = sessions.delivered().into_iter().find(|it| it.client == client).unwrap();
        sessions.note([Session { seen: 101, ..came }], true);
        assert!(sessions.due().is_empty(), "a second is no news");
        let eighth = 100 + 86400 / AGAIN;
        sessions.note([Session { seen: eighth, ..came }], true);
        assert_eq!(sessions.due().remove(0).by_client[&client].seen, eighth);
    }

    #[test]
    fn sessions_end_and_ports_are_forgotten() {
        let (sessions, _) = visited(&[1, 2, 3]);
        sessions.follow(PORT, Duration::from_secs(50), &recipe(&[1, 2, 3, 4]));
        assert!(!sessions.due().remove(0).by_client.is_empty());
        assert!(!sessions.book().expire(150));
        assert!(sessions.book().expire(151), "some had entries");
        assert!(sessions.due().remove(0).by_client.is_empty());
        sessions.forget(&PORT);
        assert!(sessions.due().remove(0).size.is_none() && sessions.are_unused());
    }

    #[test]
    fn the_oldest_go_where_there_are_too_many() {
        for a_second in [1, MOST as u32 * 2] {
            let (sessions, _) = visited(&[1, 2, 3]);
            let many = (0..MOST as u32).map(|number| Session {
                port: PORT,
                client: std::net::Ipv4Addr::from_bits(0x0b00_0000 | number).into(),
                server: server(1),
                seen: 1000 + number / a_second,
            });
            sessions.note(many, true);
            let left = sessions.delivered();
            assert!((MOST / 2..=MOST).contains(&left.len()), "{a_second}: {}", left.len());
            assert!(left.iter().all(|it| it.seen >= 1000));
        }
    }
}
