//! Chooses the backend for each connection or request of one load balancer, and queues those that find no room.

mod affinity;
mod backend;
mod state;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::timeout;

pub(super) use self::affinity::Groups;
use self::affinity::ServerId;
use self::backend::Backend;
pub(super) use self::backend::Server;
use self::state::{Choice, State, Waiter};
use super::Load;
use super::access_log::End;
use super::settings::Settings;
use crate::config::HttpBackend;
use crate::plan::Proxy;

#[derive(Default)]
pub(super) struct Selector {
    state: Mutex<State>,
}

/// Counts as a connection of its server until it is dropped.
pub(super) struct ServerReservation {
    pub(super) server: Arc<Server>,
    selector: Arc<Selector>,
}

/// Which clients belong to which server.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Sessions {
    clients: Vec<(IpAddr, ServerId, Duration)>,
    /// The server of the algorithm `single`.
    last: Option<ServerId>,
}

/// What the plan has decided for a server.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Verdict {
    share: u16,
    /// Its open connections must end.
    is_revoked: bool,
    #[serde(default)]
    is_pending: bool,
    /// The parts of its URL, with `type: http`.
    #[serde(default)]
    authority: String,
    #[serde(default)]
    prefix: String,
    #[serde(default)]
    tls: bool,
}

impl Selector {
    pub(super) fn settings(&self) -> Arc<Settings> {
        Arc::clone(&self.state.lock().settings)
    }

    /// Applies a load balancer's new backends and settings, and then serves the queued clients for which there is room
    /// now.
    pub(super) fn update(
        self: &Arc<Self>,
        proxy: &Proxy,
        settings: Arc<Settings>,
        groups: &mut Groups,
    ) {
        let mut state = self.state.lock();
        state.update(proxy, settings, groups, Instant::now());

        let freed_server = None;
        self.serve_queue(state, freed_server);
    }

    /// Drains all backends of a load balancer that was removed. The first call starts the `drainTimeout`, and a call
    /// after it has passed ends the remaining connections.
    pub(super) fn drain(&self) {
        let mut state = self.state.lock();
        let now = Instant::now();
        for backend in &mut state.backends {
            backend.draining_since.get_or_insert(now);
        }
        state.end_expired_drains(now);
    }

    /// Reserves a place for `client` on a server other than the `avoided` ones.
    ///
    /// If the suitable servers are at their connection limits, the client waits in the queue, up to the queue timeout.
    pub(super) async fn assign(
        self: &Arc<Self>,
        client: IpAddr,
        avoided: &[Arc<Server>],
    ) -> Result<ServerReservation, End> {
        // The lock must be released before the wait.
        let (receiver, queue_timeout) = {
            let mut state = self.state.lock();
            // `required_server` is the one server that the client must wait for, if it cannot take any other.
            let required_server = match state.choose(client, avoided) {
                Choice::Server(server) => return Ok(self.reservation(server)),
                Choice::NoServer => return Err(End::NoServer),
                Choice::Full { required_server } => required_server,
            };

            let (sender, receiver) = oneshot::channel();
            state.enqueue(Waiter { client, avoided: avoided.to_vec(), required_server, sender });
            (receiver, state.settings.queue_timeout())
        };

        match timeout(queue_timeout, receiver).await {
            Ok(Ok(reservation)) => Ok(reservation),
            // The queue drops a waiter for which no server is left.
            Ok(Err(_sender_dropped)) => Err(End::NoServer),
            Err(_elapsed) => Err(End::QueueTimeout),
        }
    }

    /// Whether a server other than the `avoided` ones could take a connection.
    pub(super) fn has_other_server(&self, avoided: &[Arc<Server>]) -> bool {
        self.state.lock().backends.iter().any(|backend| state::is_candidate(backend, avoided))
    }

    /// Whether a client with session affinity has not yet connected successfully to the server that was chosen for it.
    /// Until it has, it may be moved to another.
    pub(super) fn is_new_client(&self, client: IpAddr) -> bool {
        let state = self.state.lock();
        // The table has a lock of its own, because the load balancers of an affinity group share it.
        let affinity_table = state.affinity_table.lock();
        !affinity_table.is_confirmed(client)
    }

    /// Notes that a client with session affinity has reached a server.
    pub(super) fn confirm(&self, client: IpAddr, server: &Arc<Server>) {
        let state = self.state.lock();
        let mut backends = state.backends.iter();
        if let Some(backend) = backends.find(|backend| Arc::ptr_eq(&backend.server, server)) {
            state.affinity_table.lock().confirm(client, backend.id);
        }
    }

    /// Assigns a client with session affinity to the server after `failed`, unless it has connected to its server
    /// before.
    ///
    /// Without this, the client's hash would select the failed server again.
    pub(super) fn move_new_client(&self, client: IpAddr, failed: &Arc<Server>) {
        self.state.lock().move_new_client(client, failed);
    }

    /// Counts a request that must use this server, whatever its state.
    pub(super) fn assign_to(self: &Arc<Self>, server: &Arc<Server>) -> ServerReservation {
        server.open_connections.fetch_add(1, Ordering::Relaxed);
        self.reservation(Arc::clone(server))
    }

    fn reservation(self: &Arc<Self>, server: Arc<Server>) -> ServerReservation {
        ServerReservation { server, selector: Arc::clone(self) }
    }

    /// Hands server reservations to the queued clients for which there is room now. `freed` is the only server that has
    /// gained room, if that is known.
    fn serve_queue(self: &Arc<Self>, mut state: MutexGuard<'_, State>, freed: Option<&Server>) {
        let served = state.take_served(freed);

        // Unlock first. If a client has stopped waiting, its reservation is dropped here, which takes the lock.
        drop(state);
        for (waiter, server) in served {
            let _ = waiter.sender.send(self.reservation(server));
        }
    }

    /// Returns the number of open connections of each server, and the number of queued clients.
    pub(super) fn load(&self) -> Load {
        let state = self.state.lock();
        let mut load = Load { queued: state.queued() as u64, ..Load::default() };
        for backend in &state.backends {
            *load.open.entry(backend.address()).or_default() +=
                u64::from(backend.open_connections());
        }
        load
    }

    /// Exports which clients are bound to which server, for the agent that replaces this one.
    pub(super) fn sessions(&self) -> Sessions {
        let state = self.state.lock();
        let clients = state.affinity_table.lock().entries();
        Sessions { clients, last: state.last_server }
    }

    /// Imports which clients are bound to which server, as the previous agent has exported it with [`Self::sessions`].
    pub(super) fn restore(&self, sessions: Sessions) {
        let mut state = self.state.lock();
        state.last_server = sessions.last;

        let mut affinity_table = state.affinity_table.lock();
        for (client, server, lifetime) in sessions.clients {
            affinity_table.insert(client, server, lifetime);
            affinity_table.confirm(client, server);
        }
    }

    /// Exports each server's current weight, state and URL. A previous agent that is still draining its connections
    /// applies them with [`Self::follow`], because it runs no health checks of its own.
    pub(super) fn verdicts(&self) -> BTreeMap<SocketAddr, Verdict> {
        let mut verdicts = BTreeMap::new();
        for backend in &self.state.lock().backends {
            let HttpBackend { authority, prefix, tls, .. } = backend.server.target.clone();
            let Backend { weight, is_revoked, is_pending, .. } = *backend;
            let verdict = Verdict { share: weight, is_revoked, is_pending, authority, prefix, tls };
            verdicts.insert(backend.address(), verdict);
        }
        verdicts
    }

    /// Adopts the servers, weights and health that another selector has exported with [`Self::verdicts`], and then
    /// serves the queued clients for which there is room.
    ///
    /// After an upgrade, the old agent runs no health checks of its own, and follows its successor this way.
    pub(super) fn follow(self: &Arc<Self>, server_states: &BTreeMap<SocketAddr, Verdict>) {
        let mut state = self.state.lock();
        add_missing_backends(&mut state.backends, server_states);

        for backend in &mut state.backends {
            // A backend that the other selector no longer has gets no new connections.
            let Some(server_state) = server_states.get(&backend.address()) else {
                backend.set_weight(0);
                backend.is_pending = false;
                continue;
            };

            let weight = server_state.share;
            backend.set_weight(weight);
            // A pending backend awaits its first health check.
            backend.is_pending = server_state.is_pending;
            if server_state.is_revoked {
                // End its open connections.
                backend.end_connections();
            }
        }

        // Any server may have gained room, not one in particular.
        let freed_server = None;
        self.serve_queue(state, freed_server);
    }
}

/// Adds to `backends` each server that is only in `server_states`, which the agent that replaces this one has exported.
/// It gets the same TLS trust settings as the existing ones, and no weight until the caller sets one.
fn add_missing_backends(
    backends: &mut Vec<Backend>,
    server_states: &BTreeMap<SocketAddr, Verdict>,
) {
    let trust = backends.first().and_then(|backend| backend.server.trust.clone());
    for (&address, server_state) in server_states {
        if backends.iter().any(|backend| backend.address() == address) {
            continue;
        }

        let Verdict { authority, prefix, tls, .. } = server_state.clone();
        let target = HttpBackend { address, authority, tls, prefix, weight: 0 };
        backends.push(Backend::new(target, trust.clone()));
    }
}

impl Drop for ServerReservation {
    /// Frees the place on the server, and offers it to the queued clients.
    fn drop(&mut self) {
        let state = self.selector.state.lock();
        self.server.open_connections.fetch_sub(1, Ordering::Relaxed);
        self.selector.serve_queue(state, Some(&self.server));
    }
}
