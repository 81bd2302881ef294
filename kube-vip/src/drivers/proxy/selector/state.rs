//! The backends, clients and queue of one load balancer. No I/O.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use tokio::sync::oneshot;

use super::ServerReservation;
use super::affinity::{Clients, Groups, ServerId};
use super::backend::{self, Backend, Server};
use crate::config::{Algorithm, HttpBackend};
use crate::drivers::proxy::lock;
use crate::drivers::proxy::settings::Settings;
use crate::plan::{Proxy, Upstream};
use crate::view::Health;

#[derive(Default)]
pub(super) struct State {
    pub(super) settings: Arc<Settings>,
    /// In the file's order, followed by removed ones that still have connections.
    pub(super) backends: Vec<Backend>,
    pub(super) clients: Arc<Mutex<Clients>>,
    pub(super) last: Option<ServerId>,
    queue: VecDeque<Waiter>,
}

pub(super) enum Choice {
    /// It already counts the connection.
    Server(Arc<Server>),
    /// There is no room yet, on the given server if the client belongs to one.
    Full(Option<SocketAddr>),
    Nobody,
}

pub(super) struct Waiter {
    pub(super) client: IpAddr,
    pub(super) avoided: Vec<Arc<Server>>,
    /// As in [`Choice::Full`].
    pub(super) awaited: Option<SocketAddr>,
    pub(super) sender: oneshot::Sender<ServerReservation>,
}

impl Waiter {
    fn takes_any_server(&self) -> bool {
        self.awaited.is_none() && self.avoided.is_empty()
    }
}

/// The backends that one client may get.
struct Eligible<'a> {
    /// The client's previous backend, if it is still usable.
    previous: Option<&'a mut Backend>,
    /// The other backends that take new clients.
    candidates: Vec<&'a mut Backend>,
    /// A further backend awaits its first check.
    has_pending: bool,
}

impl<'a> Eligible<'a> {
    /// Sorts out which of the `backends`, other than the `avoided` ones, a client may get: its previous backend
    /// (`previous_id`) if that is still usable, and the candidates with a weight (`share`) above zero.
    ///
    /// A backend without weight stays usable for its previous clients if it is configured to keep them.
    fn among(
        backends: &'a mut [Backend],
        previous_id: Option<ServerId>,
        avoided: &[Arc<Server>],
        settings: &Settings,
    ) -> Self {
        let is_single = settings.options.algorithm == Algorithm::Single;
        let mut eligible = Self { previous: None, candidates: Vec::new(), has_pending: false };

        for backend in backends.iter_mut().filter(|backend| !is_avoided(backend, avoided)) {
            let keeps_client = backend.keeps_clients && !backend.is_revoked && !is_single;
            let is_previous = Some(backend.id) == previous_id && eligible.previous.is_none();
            if is_previous && (backend.share > 0 || keeps_client) {
                eligible.previous = Some(backend);
            } else if backend.share > 0 {
                eligible.candidates.push(backend);
            } else {
                eligible.has_pending |= backend.is_pending;
            }
        }
        eligible
    }
}

pub(super) fn is_candidate(backend: &Backend, avoided: &[Arc<Server>]) -> bool {
    backend.share > 0 && !is_avoided(backend, avoided)
}

fn is_avoided(backend: &Backend, avoided: &[Arc<Server>]) -> bool {
    avoided.iter().any(|server| Arc::ptr_eq(server, &backend.server))
}

impl State {
    /// Applies a load balancer's new settings and backends. Also removes expired session affinity entries, and ends the
    /// connections of backends whose drain timeout has passed.
    pub(super) fn update(
        &mut self,
        proxy: &Proxy,
        settings: Arc<Settings>,
        groups: &mut Groups,
        now: Instant,
    ) {
        // The load balancers of an affinity group share one table of clients. Without a group, the table is private.
        let group = &settings.options.affinity_group;
        if self.settings.options.affinity_group != *group {
            self.clients = group.as_ref().map(|name| groups.join(name)).unwrap_or_default();
        }
        lock(&self.clients).remove_expired(now);

        self.settings = settings;
        self.set_backends(proxy, now);
        self.end_drains(now);
    }

    /// Replaces the backends with the proxy's upstreams. Known ones keep their state, and removed ones drain while they
    /// have connections.
    fn set_backends(&mut self, proxy: &Proxy, now: Instant) {
        let mut old = BTreeMap::new();
        for backend in self.backends.drain(..) {
            old.insert((backend.server.target.clone(), backend.server.trust.clone()), backend);
        }

        // A backend's id selects it for sticky clients. In an affinity group, or with the algorithm `source`, load
        // balancers with different ports must agree on the ids. So instead of the port, the id then has the backend's
        // position among those with the same IP address.
        let options = &self.settings.options;
        let ids_use_position =
            options.affinity_group.is_some() || options.algorithm == Algorithm::Source;
        let mut backends_per_ip = BTreeMap::new();

        for upstream in &proxy.upstreams {
            // A change of weight does not make it another backend.
            let target = HttpBackend { weight: 0, ..upstream.backend.clone() };
            let key = (target, proxy.trust.clone());
            let known = old.remove(&key);
            let (target, trust) = key;
            let mut backend = known.unwrap_or_else(|| Backend::new(target, trust));

            let address = backend.address();
            let position: &mut u16 = backends_per_ip.entry(address.ip()).or_default();
            *position = position.saturating_add(1);
            let port_or_position = if ids_use_position { *position } else { address.port() };
            backend.id = (address.ip(), port_or_position);

            update_backend(&mut backend, upstream, &self.settings, now);
            self.backends.push(backend);
        }

        for mut removed in old.into_values().filter(|backend| backend.open() > 0) {
            removed.set_share(0);
            removed.keeps_clients = false;
            removed.is_pending = false;
            removed.draining_since.get_or_insert(now);
            self.backends.push(removed);
        }
    }

    /// Ends the open connections of each backend that has been draining for longer than the drain timeout, if one is
    /// set.
    pub(super) fn end_drains(&mut self, now: Instant) {
        let Some(limit) = self.settings.drain_timeout else { return };
        for backend in &mut self.backends {
            if backend.draining_since.is_some_and(|since| now >= since + limit) {
                backend.revoke();
            }
        }
    }

    /// Picks a server for `client`, other than the `avoided` ones, and counts the connection. The client's previous
    /// server wins while it is usable. With the algorithm `single`, that is the server of the last connection of any
    /// client.
    ///
    /// Returns `Full` if the client should queue, with the address of the server if it must wait for a particular one,
    /// and `Nobody` if no server is usable.
    pub(super) fn choose(&mut self, client: IpAddr, avoided: &[Arc<Server>]) -> Choice {
        let settings = &*self.settings;
        let is_single = settings.options.algorithm == Algorithm::Single;
        let mut clients = settings.affinity.map(|_| lock(&self.clients));
        let previous_id = if is_single {
            self.last
        } else {
            clients.as_ref().and_then(|clients| clients.get(client))
        };

        let Eligible { previous, candidates, has_pending } =
            Eligible::among(&mut self.backends, previous_id, avoided, settings);
        if previous.is_none() && candidates.is_empty() {
            // A backend that awaits its first check is worth queueing for.
            return if has_pending { Choice::Full(None) } else { Choice::Nobody };
        }

        let Some(backend) = previous.or_else(|| backend::choose(candidates, settings, client))
        else {
            return Choice::Full(None);
        };
        if !backend.has_room() {
            return Choice::Full(Some(backend.address()));
        }

        self.last = Some(backend.id);
        if let Some(clients) = &mut clients
            && let Some(lifetime) = settings.affinity
        {
            clients.insert(client, backend.id, lifetime);
        }
        backend.server.open.fetch_add(1, Ordering::Relaxed);
        Choice::Server(Arc::clone(&backend.server))
    }

    /// Reassigns a client with session affinity from the `failed` server to the next one in the list that has a weight.
    /// Does nothing if the client has connected to its server before, and so is bound to it.
    pub(super) fn move_new_client(&mut self, client: IpAddr, failed: &Arc<Server>) {
        let Some(lifetime) = self.settings.affinity else { return };
        let is_failed = |backend: &Backend| Arc::ptr_eq(&backend.server, failed);
        let Some(position) = self.backends.iter().position(is_failed) else { return };

        // Another connection of the client may have moved or confirmed it meanwhile.
        let mut clients = lock(&self.clients);
        if clients.is_confirmed(client) || clients.get(client) != Some(self.backends[position].id) {
            return;
        }

        let mut others = self.backends[position + 1..].iter().chain(&self.backends[..position]);
        if let Some(next) = others.find(|backend| backend.share > 0) {
            clients.insert(client, next.id, lifetime);
        }
    }

    /// Appends a client to the queue, after removing those at its front that have stopped waiting.
    pub(super) fn enqueue(&mut self, waiter: Waiter) {
        // Clients that have timed out are the oldest, so they are at the front.
        while self.queue.pop_front_if(|first| first.sender.is_closed()).is_some() {}
        self.queue.push_back(waiter);
    }

    pub(super) fn queued(&self) -> usize {
        self.queue.iter().filter(|waiter| !waiter.sender.is_closed()).count()
    }

    /// Finds servers for the queued clients, in their order, and removes and returns those that get one.
    ///
    /// `freed` is the server that has room for one more connection. With `None`, any server may have room.
    ///
    /// If no server is usable at all, a waiter that takes any server stays queued until one returns, as in HAProxy. One
    /// that waits for a particular server, or avoids some, is dropped.
    pub(super) fn take_served(&mut self, freed: Option<&Server>) -> Vec<(Waiter, Arc<Server>)> {
        let freed = freed.map(|server| server.target.address);
        let mut served = Vec::new();
        let mut index = 0;

        while let Some(waiter) = self.queue.get(index) {
            let awaits_other_server = match (freed, waiter.awaited) {
                (Some(freed), Some(awaited)) => freed != awaited,
                _ => false,
            };
            if awaits_other_server {
                index += 1;
                continue;
            }

            // Take the waiter out, since `choose` needs `self`. If it must go on waiting, it returns to the same place.
            let Some(mut waiter) = self.queue.remove(index) else { break };
            if waiter.sender.is_closed() {
                continue;
            }

            let is_no_room_left = match self.choose(waiter.client, &waiter.avoided) {
                Choice::Server(server) => {
                    served.push((waiter, server));
                    true
                }
                Choice::Nobody => {
                    // A waiter that is not put back is dropped, which fails its request.
                    if waiter.takes_any_server() {
                        self.queue.insert(index, waiter);
                        index += 1;
                    }
                    false
                }
                Choice::Full(awaited) => {
                    waiter.awaited = awaited;
                    // If a waiter that takes any server finds no room, those behind it will find none either.
                    let are_all_servers_full = waiter.takes_any_server();
                    self.queue.insert(index, waiter);
                    index += 1;
                    are_all_servers_full
                }
            };

            // A single freed place serves at most one waiter.
            if freed.is_some() && is_no_room_left {
                break;
            }
        }
        served
    }
}

/// Applies the plan's weight and health and the configured options to a backend, and ends its connections if an option
/// asks for that.
fn update_backend(backend: &mut Backend, upstream: &Upstream, settings: &Settings, now: Instant) {
    let options = &settings.options;
    let own_options = options.backends.get(&backend.address());

    backend.set_share(upstream.share());
    backend.limit =
        own_options.and_then(|own| own.max_connections).or(options.proxy.max_connections);
    backend.keeps_clients = own_options.is_some_and(|own| own.keeps_clients) && !upstream.excluded;

    let is_drained = upstream.backend.weight == 0;
    backend.is_pending = !is_drained && upstream.health.as_ref().is_some_and(Health::is_pending);
    backend.draining_since = is_drained.then(|| backend.draining_since.unwrap_or(now));

    let is_backup = own_options.is_some_and(|own| own.backup_rank.is_some());
    let closes_as_failed = options.closes_failed && upstream.excluded;
    let closes_as_unused_backup = options.closes_backups && is_backup && is_drained;
    backend.is_revoked = false;
    if closes_as_failed || closes_as_unused_backup {
        backend.revoke();
    }
}
