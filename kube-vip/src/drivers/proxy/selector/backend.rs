//! A backend as the selector sees it, and the algorithms that choose among several.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Instant;

use tokio::sync::watch;

use super::affinity::ServerId;
use crate::config::{Algorithm, HttpBackend, Trust};
use crate::drivers::proxy::settings::Settings;
use crate::drivers::proxy::socket::Client;
use crate::plan;

/// What connections need to know of their backend.
pub(in crate::drivers::proxy) struct Server {
    /// Without its weight.
    pub(in crate::drivers::proxy) target: HttpBackend,
    pub(in crate::drivers::proxy) trust: Option<Trust>,
    /// The address may be this host's.
    pub(in crate::drivers::proxy) is_local: bool,
    /// Connections, or requests in progress.
    pub(super) open_connections: AtomicU32,
    /// A connection attempt has timed out, and none has succeeded since.
    is_unresponsive: AtomicBool,
    /// Each connection holds a receiver, and ends at a message.
    end_connections_signal: watch::Sender<()>,
}

pub(super) struct Backend {
    pub(super) server: Arc<Server>,
    pub(super) id: ServerId,
    /// The effective weight: 0 while the backend is drained or fails its health check.
    pub(super) weight: u16,
    pub(super) max_connections: Option<u32>,
    /// It has no weight, but clients with session affinity still get it.
    pub(super) keeps_clients: bool,
    /// It has no weight until its first check has passed.
    pub(super) is_pending: bool,
    /// Its connections are being ended.
    pub(super) is_revoked: bool,
    pub(super) draining_since: Option<Instant>,
    /// For smooth weighted round robin.
    round_robin_credit: i64,
}

impl Server {
    /// Returns the address at which to connect to this server for `client`. If the backend is configured to follow the
    /// client's port, that is the port to which the client has connected.
    pub(in crate::drivers::proxy) fn address_for(
        &self,
        client: Client,
        settings: &Settings,
    ) -> SocketAddr {
        let mut address = self.target.address;
        if settings.options.backends.get(&address).is_some_and(|backend| backend.follows_port) {
            address.set_port(client.destination.port());
        }
        address
    }

    pub(in crate::drivers::proxy) fn is_unresponsive(&self) -> bool {
        self.is_unresponsive.load(Ordering::Relaxed)
    }

    pub(in crate::drivers::proxy) fn mark_unresponsive(&self) {
        self.is_unresponsive.store(true, Ordering::Relaxed);
    }

    pub(in crate::drivers::proxy) fn mark_responsive(&self) {
        self.is_unresponsive.store(false, Ordering::Relaxed);
    }

    /// Returns a future that completes at the server's next revocation, which orders its open connections to end. It
    /// never completes if the server is dropped without one.
    pub(in crate::drivers::proxy) fn revoked(&self) -> impl Future<Output = ()> + use<> {
        let mut end_connections_signal = self.end_connections_signal.subscribe();
        async move {
            if end_connections_signal.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }
}

impl Backend {
    /// Creates the selector's state for the server `target`, whose TLS certificate is verified with `trust`. Its weight
    /// is 0, so it gets no connections yet.
    pub(super) fn new(target: HttpBackend, trust: Option<Trust>) -> Self {
        let address = target.address;
        // Binding succeeds only for this host's own addresses, unless `ip_nonlocal_bind` is set.
        let is_local = UdpSocket::bind((address.ip(), 0)).is_ok();
        let server = Server {
            target,
            trust,
            is_local,
            open_connections: AtomicU32::new(0),
            is_unresponsive: AtomicBool::new(false),
            end_connections_signal: watch::Sender::new(()),
        };

        Self {
            server: Arc::new(server),
            id: (address.ip(), address.port()),
            weight: 0,
            max_connections: None,
            // Whether clients with session affinity still get it while its weight is 0.
            keeps_clients: false,
            // Whether it awaits its first health check.
            is_pending: false,
            // Whether its connections are being ended.
            is_revoked: false,
            draining_since: None,
            round_robin_credit: 0,
        }
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.server.target.address
    }

    pub(super) fn open_connections(&self) -> u32 {
        self.server.open_connections.load(Ordering::Relaxed)
    }

    pub(super) fn has_room(&self) -> bool {
        self.max_connections.is_none_or(|limit| self.open_connections() < limit)
    }

    /// Sets the backend's effective weight. A change resets its credit in the smooth weighted round robin.
    pub(super) fn set_weight(&mut self, weight: u16) {
        // Credit that was earned with the old weight could make one backend win many times in a row.
        if self.weight != weight {
            self.weight = weight;
            self.round_robin_credit = 0;
        }
    }

    /// Orders all open connections to this backend to end. Each of them waits for the signal that this sends.
    pub(super) fn end_connections(&mut self) {
        self.is_revoked = true;
        self.server.end_connections_signal.send_replace(());
    }

    /// Open connections per unit of weight, in fixed point.
    fn load(&self) -> u64 {
        (u64::from(self.open_connections()) << 16) / u64::from(self.weight)
    }

    /// The backend's score for a client in weighted rendezvous hashing. The backend with the lowest score wins, so
    /// every host gives a client the same one.
    fn rendezvous_score(&self, client: IpAddr) -> u64 {
        let backend_id = SocketAddr::from(self.id);
        // `plan::seed` is a hash function that gives the same result on all hosts.
        let hash = plan::seed(format!("{client} {backend_id}").as_bytes());
        let uniform = hash as f64 / u64::MAX as f64;
        // With -ln(uniform) / weight, each backend wins in proportion to its weight.
        let score = uniform.ln().abs() / f64::from(self.weight);
        // Positive floats are ordered like their bits, which, unlike floats, are `Ord`.
        score.to_bits()
    }
}

/// Chooses one of the `candidates` by the configured algorithm. They must all have a weight above zero.
///
/// Backends at their connection limit are skipped, except by the algorithms `source` and `single`, for which the client
/// has to wait for one particular backend.
pub(super) fn choose<'a>(
    mut candidates: Vec<&'a mut Backend>,
    settings: &Settings,
    client: IpAddr,
) -> Option<&'a mut Backend> {
    let algorithm = settings.options.algorithm;
    if !matches!(algorithm, Algorithm::Source | Algorithm::Single) {
        candidates.retain(|backend| backend.has_room());
    }

    match algorithm {
        Algorithm::Single | Algorithm::First => candidates.into_iter().next(),
        Algorithm::LeastConnections => {
            // The backends with the fewest connections for their weight take turns.
            let lowest_load = candidates.iter().map(|backend| backend.load()).min()?;
            candidates.retain(|backend| backend.load() <= lowest_load);
            round_robin(candidates)
        }
        // With the algorithm `source` or session affinity, a hash of the client's address decides.
        _ if settings.is_sticky() => {
            candidates.into_iter().min_by_key(|backend| backend.rendezvous_score(client))
        }
        _ => round_robin(candidates),
    }
}

/// Picks a backend by smooth weighted round robin.
///
/// Each candidate's credit grows by its weight. The first one with the most credit wins, and its credit is
/// reduced by the sum of all weights.
fn round_robin(mut candidates: Vec<&mut Backend>) -> Option<&mut Backend> {
    let mut total_weight = 0;
    for backend in &mut candidates {
        backend.round_robin_credit += i64::from(backend.weight);
        total_weight += i64::from(backend.weight);
    }

    // Unlike `max_by_key`, `min_by_key` returns the first of several equals.
    let chosen = candidates.into_iter().min_by_key(|backend| -backend.round_robin_credit)?;
    chosen.round_robin_credit -= total_weight;
    Some(chosen)
}
