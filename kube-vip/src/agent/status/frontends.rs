//! The status of balanced and proxied ports, and their backends.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::Snapshot;
use crate::agent::state::State;
use crate::config::{Config, ServiceCondition, TransportAddr};
use crate::connections::{Port, Verdict};
use crate::drivers::dataplane::{self, Balancer};
use crate::drivers::proxy::Traffic;
use crate::plan::{self, ForwardingPath, Frontend, Proxy, Upstream};
use crate::status::{
    BackendPath, BackendState, BackendStatus, Code, ConnectionStatus, FrontendStatus, HealthStatus,
    ProxyBackendStatus, ProxyStatus,
};
use crate::view::Health;

pub(super) fn frontends<'a>(
    snapshot: &Snapshot,
    planned: impl Iterator<Item = (&'a TransportAddr, &'a Arc<Frontend>)>,
) -> Vec<FrontendStatus> {
    planned
        .map(|(port, frontend)| {
            let traffic = snapshot.traffic.frontend(*port, frontend.size);
            FrontendStatus {
                name: frontend.name.to_string(),
                address: port.0,
                port: port.1,
                protocol: port.2.name().to_owned(),
                packets: traffic.packets,
                bytes: traffic.bytes,
                backends: backends(snapshot, port, frontend),
            }
        })
        .collect()
}

/// A note on a frontend whose backends all fail their checks.
pub(super) fn all_down((port, frontend): (&TransportAddr, &Arc<Frontend>)) -> Option<String> {
    let (address, name) = (SocketAddr::new(port.0, port.1), &frontend.name);
    let note = format!("{name} at {address}: all backends are unhealthy; failing open");
    frontend.all_down.then_some(note)
}

/// A note on a proxy whose backends all fail their checks.
pub(super) fn proxy_down((address, proxy): (&SocketAddr, &Proxy)) -> Option<String> {
    let (name, some) = (&proxy.name, !proxy.upstreams.is_empty());
    let unavailable = proxy.upstreams.iter().all(|upstream| upstream.share() == 0);
    match proxy.all_down {
        true => Some(format!("{name} at {address}: all backends are unhealthy; failing open")),
        false if some && unavailable => {
            let answer =
                if proxy.upstreams[0].backend.authority.is_empty() { "a reset" } else { "503" };
            Some(format!("{name} at {address}: no backend available; clients get {answer}"))
        }
        false => None,
    }
}

pub(super) fn proxies(state: &State) -> Vec<ProxyStatus> {
    let of = |(address, proxy): (&SocketAddr, &Proxy)| {
        let traffic = state.drivers.proxies.traffic(address);
        let count = |counter: fn(&Traffic) -> &AtomicU64| {
            traffic.as_ref().map_or(0, |traffic| counter(traffic).load(Ordering::Relaxed))
        };
        let total: u32 = proxy.upstreams.iter().map(|it| u32::from(it.share())).sum();
        ProxyStatus {
            name: proxy.name.clone(),
            address: address.ip(),
            port: address.port(),
            listening: traffic.is_some(),
            connections: count(|traffic| &traffic.connections),
            requests: count(|traffic| &traffic.requests),
            failed: count(|traffic| &traffic.failed),
            backends: proxy
                .upstreams
                .iter()
                .map(|upstream| proxied(state, proxy, upstream, total))
                .collect(),
        }
    };
    state.desired.proxies.iter().map(of).collect()
}

/// Why a healthy backend gets no connections, if it is a backup.
fn standby(config: &Config, balancer: &str, backend: &SocketAddr, weight: u16) -> Option<String> {
    let is_backup = config.options_of(balancer).backup_rank(backend).is_some();
    (is_backup && weight == 0).then(|| "backup, not in use".to_owned())
}

fn failure(health: &Health) -> Option<String> {
    health.error.clone().or_else(|| health.is_pending().then(|| "not checked yet".to_owned()))
}

fn proxied(state: &State, proxy: &Proxy, upstream: &Upstream, total: u32) -> ProxyBackendStatus {
    let fails = match &upstream.health {
        _ if !upstream.excluded => None,
        Some(health) if !health.up => failure(health),
        _ => Some("this address leads back to the proxy itself".to_owned()),
    };

    ProxyBackendStatus {
        url: upstream.backend.url(),
        address: upstream.backend.address,
        state: if upstream.excluded { BackendState::NotReady } else { BackendState::Ready },
        reason: fails.or_else(|| {
            standby(&state.config, &proxy.name, &upstream.backend.address, upstream.backend.weight)
        }),
        health: upstream.health.as_ref().map(health),
        weight: upstream.backend.weight,
        share: f64::from(upstream.share()) / f64::from(total.max(1)),
    }
}

fn health(health: &Health) -> HealthStatus {
    HealthStatus {
        up: health.up,
        for_seconds: health.since.elapsed().as_secs(),
        error: health.error.clone(),
    }
}

fn backends(snapshot: &Snapshot, key: &TransportAddr, frontend: &Frontend) -> Vec<BackendStatus> {
    let (port, verdicts) = (Port::of(key), snapshot.connections.verdicts());
    let weight_of = |(_, backend): (&SocketAddr, &plan::Backend)| match backend.way {
        ForwardingPath::None(_) => 0,
        ForwardingPath::Here
        | ForwardingPath::Peer
        | ForwardingPath::Tunnel
        | ForwardingPath::Link(_)
        | ForwardingPath::Kernel(_)
        | ForwardingPath::Nat(_) => u32::from(backend.share()),
    };
    let backends = frontend.served_by();
    let total: u32 = backends.iter().map(weight_of).sum();
    let has_no_endpoint = frontend.pods.as_ref().is_some_and(|pods| {
        !pods.balancer.serving_endpoints().any(|pod| pod.address.is_ipv4() == key.0.is_ipv4())
    });
    let has_placeholder = || {
        let inputs = snapshot.connections.inputs();
        let service = port.and_then(|port| inputs.service(port));
        service.is_some_and(|service| {
            service.troubles.iter().any(|it| it.reason == ServiceCondition::DELEGATED)
        })
    };
    let unavailable = match &snapshot.balancer {
        Balancer::Programs | Balancer::Rules if has_no_endpoint && !has_placeholder() => Some((
            Code::BackendNotServing,
            "the Pod does not serve; only its open sessions continue".to_owned(),
        )),
        Balancer::Programs | Balancer::Rules => None,
        Balancer::Nobody(reason) => Some((Code::BackendUnreachable, reason.clone())),
    };
    backends
        .iter()
        .map(|(address, backend)| {
            let server = dataplane::server(key.2, *address);
            let traffic = snapshot.traffic.backend(&server);
            let (path, reason) = match &backend.way {
                ForwardingPath::Here => (BackendPath::Here, None),
                ForwardingPath::Peer | ForwardingPath::Link(_) => (BackendPath::Peer, None),
                ForwardingPath::Tunnel => (BackendPath::Tunnel, None),
                ForwardingPath::Nat(_) | ForwardingPath::Kernel(_) => (BackendPath::Nat, None),
                ForwardingPath::None(reason) => {
                    (BackendPath::None, Some((Code::BackendUnreachable, reason.clone())))
                }
            };
            let reason = reason.or_else(|| unavailable.clone());
            let seen = backend.health.as_deref().filter(|health| !health.up);
            let others = match snapshot.summary.quorum {
                Some(_) => "reported down by a majority of hosts",
                None => "reported down by the owner",
            };
            let fails = || match seen {
                None if backend.agreed == Some(false) => Some(others.to_owned()),
                _ => failure(backend.health.as_deref()?),
            };
            let reason = reason.or_else(|| {
                if backend.excluded { Some((Code::BackendUnhealthy, fails()?)) } else { None }
            });
            let verdict = port.and_then(|port| verdicts.verdict(port, *address));
            let has_failed = matches!(verdict, Some(Verdict::Fails(_)));
            let problem = port.filter(|_| has_failed || reason.is_none());
            let problem = problem.and_then(|port| snapshot.connections.problem(port, *address));
            let failure = problem.as_ref().filter(|_| has_failed);
            let (cause, reason) = match failure {
                Some(condition) => (None, Some(condition.message.clone())),
                None => reason.unzip(),
            };
            let share = f64::from(weight_of((address, backend))) / f64::from(total.max(1));
            BackendStatus {
                address: address.ip(),
                port: address.port(),
                node: backend.node.as_deref().map(str::to_owned),
                way: path,
                state: if reason.is_none() && !backend.excluded {
                    BackendState::Ready
                } else {
                    BackendState::NotReady
                },
                reason: reason
                    .or_else(|| standby(&snapshot.config, &frontend.name, address, backend.weight)),
                health: backend.health.as_deref().map(health),
                agreed: backend.agreed,
                weight: backend.weight,
                share,
                packets: traffic.sent.packets,
                bytes: traffic.sent.bytes,
                reply_packets: traffic.replies.packets,
                reply_bytes: traffic.replies.bytes,
                connections: ConnectionStatus {
                    handshakes: snapshot.connections.handshakes(&server),
                    shared: snapshot.traffic.is_shared(&server),
                    problem: problem.clone().map(Into::into),
                    probed: problem.map(Box::new),
                    cause,
                },
            }
        })
        .collect()
}
