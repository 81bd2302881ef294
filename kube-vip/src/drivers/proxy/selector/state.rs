//! The backends, clients and queue of one load balancer. No I/O.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::ServerReservation;
use super::affinity::{Clients, Groups, ServerId};
use super::backend::{self, Backend, Server};
use crate::config::{Algorithm, HttpBackend};
use crate::drivers::proxy::settings::Settings;
use crate::plan::{Proxy, Upstream};
use crate::view::Health;

#[derive(Default)]
pub(super) struct State {
    pub(super) settings: Arc<Settings>,
    /// In the file's order, followed by removed ones that still have connections.
    pub(super) backends: Vec<Backend>,
    pub(super) affinity_table: Arc<Mutex<Clients>>,
    /// The server of the last connection of any client.
    pub(super) last_server: Option<ServerId>,
    queue: VecDeque<Waiter>,
}

pub(super) enum Choice {
    /// It already counts the connection.
    Server(Arc<Server>),
    /// There is no room yet, on the `required_server` if the client belongs to one.
    Full {
        required_server: Option<SocketAddr>,
    },
    NoServer,
}

pub(super) struct Waiter {
    pub(super) client: IpAddr,
    pub(super) avoided: Vec<Arc<Server>>,
    /// As in [`Choice::Full`].
    pub(super) required_server: Option<SocketAddr>,
    pub(super) sender: oneshot::Sender<ServerReservation>,
}

impl Waiter {
    /// Whether the queued client would take any server: it neither requires a particular one, nor avoids any that have
    /// failed.
    fn takes_any_server(&self) -> bool {
        self.required_server.is_none() && self.avoided.is_empty()
    }

    /// Whether the client waits for one particular server, which is not `server`.
    fn awaits_other_than(&self, server: &Server) -> bool {
        self.required_server.is_some_and(|required_server| required_server != server.target.address)
    }

    fn has_stopped_waiting(&self) -> bool {
        self.sender.is_closed()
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
    /// (`previous_id`) if that is still usable, and the other backends with a weight above zero.
    ///
    /// A backend without weight stays usable for its previous clients if it is configured to keep them, unless its
    /// connections are being ended (revoked) or the algorithm is `single`.
    fn among(
        backends: &'a mut [Backend],
        previous_id: Option<ServerId>,
        avoided: &[Arc<Server>],
        settings: &Settings,
    ) -> Self {
        let is_single = settings.options.algorithm == Algorithm::Single;
        let mut eligible = Self { previous: None, candidates: Vec::new(), has_pending: false };

        for backend in backends {
            if is_avoided(backend, avoided) {
                continue;
            }

            let is_previous = Some(backend.id) == previous_id && eligible.previous.is_none();
            let takes_new_clients = backend.weight > 0;
            let keeps_clients = backend.keeps_clients && !backend.is_revoked && !is_single;
            if is_previous && (takes_new_clients || keeps_clients) {
                eligible.previous = Some(backend);
            } else if takes_new_clients {
                eligible.candidates.push(backend);
            } else if backend.is_pending {
                // It has no weight only because it awaits its first health check.
                eligible.has_pending = true;
            }
        }
        eligible
    }
}

pub(super) fn is_candidate(backend: &Backend, avoided: &[Arc<Server>]) -> bool {
    backend.weight > 0 && !is_avoided(backend, avoided)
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
            self.affinity_table = match group {
                Some(name) => groups.join(name),
                None => Arc::default(),
            };
        }
        self.affinity_table.lock().remove_expired(now);

        self.settings = settings;
        self.set_backends(proxy, now);
        self.end_expired_drains(now);
    }

    /// Replaces the backends with those that the plan lists for `proxy`. Known ones keep their state, and removed ones
    /// stay to drain while they have connections.
    fn set_backends(&mut self, proxy: &Proxy, now: Instant) {
        let mut old_backends = BTreeMap::new();
        for backend in self.backends.drain(..) {
            // A backend is identified by its URL and by the settings with which its TLS certificate is verified.
            let key = (backend.server.target.clone(), backend.server.trust.clone());
            old_backends.insert(key, backend);
        }

        for upstream in &proxy.upstreams {
            // The key omits the weight, because a change of weight does not make it another backend.
            let target = HttpBackend { weight: 0, ..upstream.backend.clone() };
            let key = (target, proxy.trust.clone());
            let known = old_backends.remove(&key);

            let (target, trust) = key;
            let mut backend = known.unwrap_or_else(|| Backend::new(target, trust));
            update_backend(&mut backend, upstream, &self.settings, now);
            self.backends.push(backend);
        }
        assign_ids(&mut self.backends, &self.settings);

        for mut removed in
            old_backends.into_values().filter(|backend| backend.open_connections() > 0)
        {
            // It gets no new connections, not even from clients with session affinity, and awaits no health check.
            removed.set_weight(0);
            removed.keeps_clients = false;
            removed.is_pending = false;
            removed.draining_since.get_or_insert(now);
            self.backends.push(removed);
        }
    }

    /// Ends the open connections of each backend that has been draining for longer than the drain timeout, if one is
    /// set.
    pub(super) fn end_expired_drains(&mut self, now: Instant) {
        let Some(limit) = self.settings.drain_timeout else { return };
        for backend in &mut self.backends {
            if backend.draining_since.is_some_and(|since| now >= since + limit) {
                backend.end_connections();
            }
        }
    }

    /// Picks a server for `client`, other than the `avoided` ones, counts the connection, and remembers the choice. The
    /// client's previous server wins while it is usable.
    ///
    /// Returns `Full` if the client should queue, with the address of the server if it must wait for a particular one,
    /// and `NoServer` if no server is usable.
    pub(super) fn choose(&mut self, client: IpAddr, avoided: &[Arc<Server>]) -> Choice {
        let settings = &*self.settings;
        // The table of each client's server is used only with session affinity.
        let mut affinity_table = settings.affinity.map(|_| self.affinity_table.lock());
        let previous_id = if settings.options.algorithm == Algorithm::Single {
            // With this algorithm, all clients stay on the server of the last connection.
            self.last_server
        } else {
            affinity_table.as_ref().and_then(|table| table.get(client))
        };

        let eligible = Eligible::among(&mut self.backends, previous_id, avoided, settings);
        let backend = if let Some(previous) = eligible.previous {
            previous
        } else if eligible.candidates.is_empty() && !eligible.has_pending {
            return Choice::NoServer;
        } else if let Some(chosen) = backend::choose(eligible.candidates, settings, client) {
            chosen
        } else {
            // All candidates are at their limit, or a backend still awaits its first health check.
            return Choice::Full { required_server: None };
        };
        if !backend.has_room() {
            return Choice::Full { required_server: Some(backend.address()) };
        }

        self.last_server = Some(backend.id);
        if let Some(table) = &mut affinity_table
            && let Some(lifetime) = settings.affinity
        {
            table.insert(client, backend.id, lifetime);
        }
        backend.server.open_connections.fetch_add(1, Ordering::Relaxed);
        Choice::Server(Arc::clone(&backend.server))
    }

    /// Reassigns a client with session affinity from the `failed` server to the next one in the list that has a weight.
    /// Does nothing if the client has connected to its server before, and so is bound to it.
    pub(super) fn move_new_client(&mut self, client: IpAddr, failed: &Arc<Server>) {
        let Some(lifetime) = self.settings.affinity else { return };
        let Some(position) = self.position_of(failed) else { return };
        let failed_id = self.backends[position].id;

        // Another connection of the client may have reached the server, or moved the client, meanwhile.
        let mut table = self.affinity_table.lock();
        if table.is_confirmed(client) || table.get(client) != Some(failed_id) {
            return;
        }

        let after_failed = &self.backends[position + 1..];
        let before_failed = &self.backends[..position];
        if let Some(next) =
            after_failed.iter().chain(before_failed).find(|backend| backend.weight > 0)
        {
            table.insert(client, next.id, lifetime);
        }
    }

    /// The index of `server` in `backends`.
    fn position_of(&self, server: &Arc<Server>) -> Option<usize> {
        self.backends.iter().position(|backend| Arc::ptr_eq(&backend.server, server))
    }

    /// Appends a client to the queue, after removing those at its front that have stopped waiting.
    pub(super) fn enqueue(&mut self, waiter: Waiter) {
        // Clients that have timed out are the oldest, so they are at the front.
        while self.queue.pop_front_if(|first| first.has_stopped_waiting()).is_some() {}
        self.queue.push_back(waiter);
    }

    pub(super) fn queued(&self) -> usize {
        self.queue.iter().filter(|waiter| !waiter.has_stopped_waiting()).count()
    }

    /// Finds servers for the queued clients, in their order, and removes and returns those that get one. Clients that
    /// have stopped waiting are discarded on the way.
    ///
    /// `freed` is the server that has room for one more connection. With `None`, any server may have room.
    pub(super) fn take_served(&mut self, freed: Option<&Server>) -> Vec<(Waiter, Arc<Server>)> {
        let was_only_one_slot_freed = freed.is_some();
        let mut served = Vec::new();
        let mut index = 0;

        while let Some(waiter) = self.queue.get(index) {
            if freed.is_some_and(|freed| waiter.awaits_other_than(freed)) {
                index += 1;
                continue;
            }

            // Take the waiter out, since `choose` needs `self`. If it must go on waiting, it returns to the same place.
            let Some(mut waiter) = self.queue.remove(index) else { break };
            if waiter.has_stopped_waiting() {
                continue;
            }

            match self.choose(waiter.client, &waiter.avoided) {
                Choice::Server(server) => {
                    served.push((waiter, server));
                    if was_only_one_slot_freed {
                        break;
                    }
                }
                Choice::Full { required_server } => {
                    waiter.required_server = required_server;
                    // If a waiter that takes any server finds no room, the one freed slot is gone, and those behind it
                    // will find none either.
                    let are_all_servers_full = waiter.takes_any_server();
                    self.queue.insert(index, waiter);
                    index += 1;
                    if was_only_one_slot_freed && are_all_servers_full {
                        break;
                    }
                }
                // No server is usable at all. A waiter that takes any stays queued until one returns, as in HAProxy.
                Choice::NoServer if waiter.takes_any_server() => {
                    self.queue.insert(index, waiter);
                    index += 1;
                }
                // This waiter requires a particular server, or avoids failed ones. Dropping it fails its request.
                Choice::NoServer => drop(waiter),
            }
        }
        served
    }
}

/// Gives each backend its id, by which session affinity and the algorithm `source` assign clients to it.
///
/// The id is normally the backend's IP address and port. But in an affinity group, or with `source`, load balancers
/// with different ports must agree on the ids. The port is then replaced by the backend's position, from 1, among those
/// with the same IP address.
fn assign_ids(backends: &mut [Backend], settings: &Settings) {
    let options = &settings.options;
    let uses_position = options.affinity_group.is_some() || options.algorithm == Algorithm::Source;

    let mut backends_per_ip = BTreeMap::new();
    for backend in backends {
        let address = backend.address();
        let position: &mut u16 = backends_per_ip.entry(address.ip()).or_default();
        *position = position.saturating_add(1);

        let port_or_position = if uses_position { *position } else { address.port() };
        backend.id = (address.ip(), port_or_position);
    }
}

/// Applies the plan's weight and health (`upstream`) and the configured options to a backend. Ends its open connections
/// if it has failed or is an unused backup, and an option asks for that.
fn update_backend(backend: &mut Backend, upstream: &Upstream, settings: &Settings, now: Instant) {
    let options = &settings.options;
    let own_options = options.backends.get(&backend.address());
    let fails_health_check = upstream.excluded;
    let is_drained = upstream.backend.weight == 0;

    let effective_weight = upstream.share();
    backend.set_weight(effective_weight);
    backend.max_connections =
        own_options.and_then(|own| own.max_connections).or(options.proxy.max_connections);
    backend.keeps_clients = own_options.is_some_and(|own| own.keeps_clients) && !fails_health_check;

    if is_drained {
        backend.is_pending = false;
        backend.draining_since.get_or_insert(now);
    } else {
        // A pending backend awaits its first health check.
        backend.is_pending = upstream.health.as_ref().is_some_and(Health::is_pending);
        backend.draining_since = None;
    }

    let is_backup = own_options.is_some_and(|own| own.backup_rank.is_some());
    let closes_as_failed = options.closes_failed && fails_health_check;
    // The plan sets the weight of a backup to 0 while it is not needed.
    let closes_as_unused_backup = options.closes_backups && is_backup && is_drained;
    if closes_as_failed || closes_as_unused_backup {
        backend.end_connections();
    } else {
        backend.is_revoked = false;
    }
}
