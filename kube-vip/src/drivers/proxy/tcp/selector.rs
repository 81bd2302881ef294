//! Chooses the backend for each connection of one load balancer, across all its addresses.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use ipnet::IpNet;
use tokio::sync::watch;

use super::affinity::{Clients, Groups, ServerId};
use crate::config::{Affinity, Algorithm, BalancerOptions, Config, LoadBalancer, ProxyProtocol};
use crate::plan::{self, Proxy};

#[derive(Default)]
pub(in super::super) struct Selector(Mutex<State>);

#[derive(Default)]
struct State {
    algorithm: Algorithm,
    proxy_protocol: Option<ProxyProtocol>,
    affinity: Option<Duration>,
    sources: Option<Vec<IpNet>>,
    /// In the file's order, followed by removed ones that still have connections.
    backends: Vec<Backend>,
    group: Option<String>,
    clients: Arc<Mutex<Clients>>,
    last: Option<ServerId>,
    is_ipv6_only: bool,
}

struct Backend {
    address: SocketAddr,
    id: ServerId,
    share: u16,
    /// For smooth weighted round robin.
    credit: i64,
    draining_since: Option<Instant>,
    /// Each connection holds a receiver, and ends at a message.
    connections: watch::Sender<()>,
}

/// Counts as a connection of its backend until it is dropped.
pub(super) struct Assignment {
    pub(super) address: SocketAddr,
    pub(super) proxy_protocol: Option<ProxyProtocol>,
    end: watch::Receiver<()>,
}

impl Assignment {
    pub(super) async fn revoked(&mut self) {
        let _ = self.end.changed().await;
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Selector {
    pub(in super::super) fn is_ipv6_only(&self) -> bool {
        lock(&self.0).is_ipv6_only
    }

    pub(in super::super) fn update(
        &self,
        proxy: &Proxy,
        balancer: &LoadBalancer,
        config: &Config,
        groups: &mut Groups,
    ) {
        let mut state = lock(&self.0);
        let options = config.options_of(&balancer.name);
        let now = Instant::now();

        state.algorithm = options.algorithm;
        state.proxy_protocol = options.proxy_protocol;
        state.is_ipv6_only = options.is_ipv6_only;
        state.affinity = (balancer.affinity != Affinity::None).then_some(balancer.affinity_timeout);
        state.sources.clone_from(&balancer.source_ranges);

        if state.group != options.affinity_group {
            state.group.clone_from(&options.affinity_group);
            state.clients = state.group.as_ref().map(|name| groups.join(name)).unwrap_or_default();
        }
        lock(&state.clients).remove_expired(now);

        state.set_backends(proxy, options, now);
        for backend in &state.backends {
            if let Some(since) = backend.draining_since
                && config.drain_timeout.is_some_and(|limit| now >= since + limit)
            {
                backend.connections.send_replace(());
            }
        }
    }

    /// `None` if the client is not allowed, or no backend is left.
    pub(super) fn assign(&self, client: IpAddr, tried: &[SocketAddr]) -> Option<Assignment> {
        let state = &mut *lock(&self.0);
        let is_single = state.algorithm == Algorithm::Single;

        // With `single`, a second backend would get writes beside the first, which has not failed its check.
        if !state.admits(client) || is_single && !tried.is_empty() {
            return None;
        }

        let mut clients = lock(&state.clients);
        let known = if is_single { state.last } else { state.affinity.and(clients.get(client)) };

        let mut candidates = Vec::from_iter(&mut state.backends);
        candidates.retain(|backend| backend.share > 0 && !tried.contains(&backend.address));
        let backend = match candidates.iter().position(|backend| Some(backend.id) == known) {
            Some(index) => candidates.swap_remove(index),
            None => choose(candidates, state.algorithm, state.affinity.map(|_| client))?,
        };

        state.last = Some(backend.id);
        if let Some(lifetime) = state.affinity {
            clients.insert(client, backend.id, lifetime);
        }
        Some(Assignment {
            address: backend.address,
            proxy_protocol: state.proxy_protocol,
            end: backend.connections.subscribe(),
        })
    }
}

impl State {
    fn admits(&self, client: IpAddr) -> bool {
        let Some(ranges) = &self.sources else { return true };
        client.is_loopback() || ranges.iter().any(|range| range.contains(&client))
    }

    fn set_backends(&mut self, proxy: &Proxy, options: &BalancerOptions, now: Instant) {
        let mut old =
            BTreeMap::from_iter(self.backends.drain(..).map(|backend| (backend.address, backend)));
        let mut counts = BTreeMap::new();

        for upstream in &proxy.upstreams {
            let address = upstream.backend.address;
            let mut backend = old.remove(&address).unwrap_or_else(|| Backend::new(address));

            let count: &mut u16 = counts.entry(address.ip()).or_default();
            *count = count.saturating_add(1);
            backend.id = (address.ip(), if self.group.is_some() { *count } else { address.port() });

            let is_drained = upstream.backend.weight == 0;
            backend.draining_since = is_drained.then(|| backend.draining_since.unwrap_or(now));
            if options.closes_failed && upstream.excluded
                || options.closes_backups && is_drained && options.backup_rank(&address).is_some()
            {
                backend.connections.send_replace(());
            }

            // Credit from other weights would give one backend a long run.
            if backend.share != upstream.share() {
                backend.share = upstream.share();
                backend.credit = 0;
            }
            self.backends.push(backend);
        }

        for mut removed in old.into_values().filter(|backend| !backend.connections.is_closed()) {
            removed.share = 0;
            removed.draining_since.get_or_insert(now);
            self.backends.push(removed);
        }
    }
}

/// `client` is set with session affinity.
fn choose(
    mut candidates: Vec<&mut Backend>,
    algorithm: Algorithm,
    client: Option<IpAddr>,
) -> Option<&mut Backend> {
    match (algorithm, client) {
        (Algorithm::Single, _) => candidates.into_iter().next(),
        (Algorithm::LeastConnections, _) => {
            let least = candidates.iter().map(|backend| backend.load()).min()?;
            candidates.retain(|backend| backend.load() == least);
            round_robin(candidates)
        }
        (_, Some(client)) => candidates.into_iter().min_by_key(|backend| backend.distance(client)),
        (_, None) => round_robin(candidates),
    }
}

fn round_robin(mut candidates: Vec<&mut Backend>) -> Option<&mut Backend> {
    let mut total = 0;
    for backend in &mut candidates {
        backend.credit += i64::from(backend.share);
        total += i64::from(backend.share);
    }
    let chosen = candidates.into_iter().min_by_key(|it| -it.credit)?;
    chosen.credit -= total;
    Some(chosen)
}

impl Backend {
    fn new(address: SocketAddr) -> Self {
        Self {
            address,
            id: (address.ip(), address.port()),
            share: 0,
            credit: 0,
            draining_since: None,
            connections: watch::Sender::new(()),
        }
    }

    fn load(&self) -> u64 {
        ((self.connections.receiver_count() as u64) << 16) / u64::from(self.share)
    }

    /// Weighted rendezvous hashing, so that every host gives a new client the same backend.
    fn distance(&self, client: IpAddr) -> u64 {
        let hash = plan::seed(format!("{client} {}", SocketAddr::from(self.id)).as_bytes());
        // Positive floats are ordered like their bits.
        ((hash as f64 / u64::MAX as f64).ln().abs() / f64::from(self.share)).to_bits()
    }
}
