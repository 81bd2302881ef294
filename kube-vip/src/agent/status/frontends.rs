//! The status of balanced and proxied ports, and their backends.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Snapshot;
use super::services::is_delegated;
use crate::agent::state::State;
use crate::config::{Config, TransportAddr};
use crate::connections::{Port, Verdict};
use crate::drivers::dataplane::{self, Balancer};
use crate::plan::{self, ForwardingPath, Frontend, Proxy, Upstream};
use crate::status::{
    BackendPath, BackendState, BackendStatus, Code, ConnectionStatus, FrontendStatus, HealthStatus,
    ProxyBackendStatus, ProxyStatus,
};
use crate::view::Health;

/// Builds the status of each `planned` frontend, which is a balanced address and port, with its traffic counters and
/// backends.
pub(super) fn frontends<'a>(
    snapshot: &Snapshot,
    planned: impl Iterator<Item = (&'a TransportAddr, &'a Arc<Frontend>)>,
) -> Vec<FrontendStatus> {
    let mut all = Vec::new();
    for (key, frontend) in planned {
        let (address, port, protocol) = *key;
        let traffic = snapshot.traffic.frontend(*key, frontend.size);

        all.push(FrontendStatus {
            name: frontend.name.to_string(),
            address,
            port,
            protocol: protocol.name().to_owned(),
            packets: traffic.packets,
            bytes: traffic.bytes,
            backends: backends(snapshot, key, frontend),
        });
    }
    all
}

/// Returns a warning if all backends of the frontend fail their health checks. "Failing open" means that they still get
/// connections.
pub(super) fn all_down_warning(
    (port, frontend): (&TransportAddr, &Arc<Frontend>),
) -> Option<String> {
    let backends = &frontend.backends;
    // `all_down` is set only if the frontend goes on using its unhealthy backends.
    let is_failing_open = frontend.all_down;
    let effect = if is_failing_open {
        "failing open"
    } else if !backends.is_empty() && backends.values().all(fails_health_check) {
        "new connections fail"
    } else {
        return None;
    };

    let (vip, number, _) = *port;
    let address = SocketAddr::new(vip, number);
    Some(format!("{} at {address}: {}; {effect}", frontend.name, all_down_cause(frontend)))
}

pub(in crate::agent) fn all_down_cause(frontend: &Frontend) -> &'static str {
    if frontend.backends.values().any(is_down_only_elsewhere) {
        "all backends are reported down, but this host reaches some"
    } else {
        "all backends are unhealthy"
    }
}

fn fails_health_check(backend: &plan::Backend) -> bool {
    let is_checked = backend.health.as_deref().is_some_and(|health| !health.is_pending());
    is_checked && backend.excluded
}

/// Whether the hosts' shared verdict says that the backend is down, although this host's own check passes.
fn is_down_only_elsewhere(backend: &plan::Backend) -> bool {
    let health = backend.health.as_deref();
    backend.agreed == Some(false)
        && health.is_some_and(|health| health.up && health.error.is_none())
}

/// Returns a warning if a user-space proxy has no healthy backend. "Failing open" means that the unhealthy ones are
/// still used.
pub(super) fn proxy_down_warning((address, proxy): (&SocketAddr, &Proxy)) -> Option<String> {
    let name = &proxy.name;
    let is_failing_open = proxy.all_down;
    if is_failing_open {
        return Some(format!("{name} at {address}: all backends are unhealthy; failing open"));
    }
    // A backend's share is its weight, or 0 if it is excluded.
    let has_usable_backend = proxy.upstreams.iter().any(|upstream| upstream.share() > 0);
    if has_usable_backend {
        return None;
    }

    // Only the backends of an HTTP proxy have a URL, and so an authority (`host:port`).
    let is_tcp = proxy.upstreams.first()?.backend.authority.is_empty();
    let answer = if is_tcp { "a reset" } else { "503" };
    Some(format!("{name} at {address}: no backend available; clients get {answer}"))
}

pub(super) fn proxies(state: &State) -> Vec<ProxyStatus> {
    state
        .desired
        .proxies
        .iter()
        .map(|(address, proxy)| proxy_status(state, address, proxy))
        .collect()
}

/// Builds the status of the user-space proxy that listens on `address`.
fn proxy_status(state: &State, address: &SocketAddr, proxy: &Proxy) -> ProxyStatus {
    // Only a proxy that listens has traffic counters.
    let traffic = state.drivers.proxies.traffic(address);
    let listening = traffic.is_some();
    let traffic = traffic.unwrap_or_default();

    let total_weight: u32 =
        proxy.upstreams.iter().map(|upstream| u32::from(upstream.share())).sum();
    let backends = proxy
        .upstreams
        .iter()
        .map(|upstream| upstream_status(state, proxy, upstream, total_weight));

    ProxyStatus {
        name: proxy.name.clone(),
        address: address.ip(),
        port: address.port(),
        listening,
        connections: traffic.connections.load(Ordering::Relaxed),
        requests: traffic.requests.load(Ordering::Relaxed),
        failed: traffic.failed.load(Ordering::Relaxed),
        backends: backends.collect(),
    }
}

/// Why a healthy backend gets no connections, if it is a backup.
fn standby_reason(
    config: &Config,
    balancer: &str,
    backend: &SocketAddr,
    weight: u16,
) -> Option<String> {
    let is_backup = config.options_of(balancer).backup_rank(backend).is_some();
    (is_backup && weight == 0).then(|| "backup, not in use".to_owned())
}

/// Why a health check does not pass: its last error, or that it has not run yet.
fn check_failure(health: &Health) -> Option<String> {
    if health.error.is_none() && health.is_pending() {
        return Some("not checked yet".to_owned());
    }
    health.error.clone()
}

/// Builds the status of one backend of a user-space proxy. `total_weight` is the sum over all of that proxy's backends.
fn upstream_status(
    state: &State,
    proxy: &Proxy,
    upstream: &Upstream,
    total_weight: u32,
) -> ProxyBackendStatus {
    let backend = &upstream.backend;
    let reason = exclusion_reason(upstream)
        .or_else(|| standby_reason(&state.config, &proxy.name, &backend.address, backend.weight));

    ProxyBackendStatus {
        url: backend.url(),
        address: backend.address,
        state: if upstream.excluded { BackendState::NotReady } else { BackendState::Ready },
        reason,
        health: upstream.health.as_ref().map(health_status),
        weight: backend.weight,
        share: f64::from(upstream.share()) / f64::from(total_weight.max(1)),
    }
}

/// Why a proxy sends nothing to this backend; `None` unless it is excluded.
fn exclusion_reason(upstream: &Upstream) -> Option<String> {
    if !upstream.excluded {
        return None;
    }

    match &upstream.health {
        Some(health) if !health.up => check_failure(health),
        _ => Some("this address leads back to the proxy itself".to_owned()),
    }
}

fn health_status(health: &Health) -> HealthStatus {
    HealthStatus {
        up: health.up,
        for_seconds: health.since.elapsed().as_secs(),
        error: health.error.clone(),
    }
}

/// Builds the status of each backend of the frontend at `key`.
fn backends(snapshot: &Snapshot, key: &TransportAddr, frontend: &Frontend) -> Vec<BackendStatus> {
    let backends = frontend.served_by();
    let total_weight: u32 = backends.values().map(effective_weight).sum();
    let common_fault = frontend_fault(snapshot, key, frontend);

    let mut all = Vec::new();
    for (address, backend) in backends.iter() {
        let fault = backend_fault(snapshot, backend, common_fault.as_ref());
        all.push(backend_status(
            snapshot,
            key,
            &frontend.name,
            *address,
            backend,
            fault,
            total_weight,
        ));
    }
    all
}

/// Builds the status of the backend at `address`: its readiness, its share of the connections and its traffic.
///
/// `fault` is the reason why the plan gives it no new connections, if any. `total_weight` is the sum over all backends
/// of its frontend.
fn backend_status(
    snapshot: &Snapshot,
    frontend_key: &TransportAddr,
    frontend_name: &str,
    address: SocketAddr,
    backend: &plan::Backend,
    fault: Option<Fault>,
    total_weight: u32,
) -> BackendStatus {
    let (connections, unready_reason) = connection_status(snapshot, frontend_key, address, fault);
    let is_ready = unready_reason.is_none() && !backend.excluded;
    let reason = unready_reason
        .or_else(|| standby_reason(&snapshot.config, frontend_name, &address, backend.weight));

    let (_, _, protocol) = *frontend_key;
    let traffic = snapshot.traffic.backend(&dataplane::server(protocol, address));

    BackendStatus {
        address: address.ip(),
        port: address.port(),
        node: backend.node.as_deref().map(str::to_owned),
        way: backend_path(&backend.way),
        state: if is_ready { BackendState::Ready } else { BackendState::NotReady },
        reason,
        health: backend.health.as_deref().map(health_status),
        // The hosts' shared verdict on whether the backend is up, if they have one.
        agreed: backend.agreed,
        weight: backend.weight,
        share: f64::from(effective_weight(backend)) / f64::from(total_weight.max(1)),
        packets: traffic.sent.packets,
        bytes: traffic.sent.bytes,
        reply_packets: traffic.replies.packets,
        reply_bytes: traffic.replies.bytes,
        connections,
    }
}

/// The backend's weight for new connections, which is 0 if this host has no path to it.
fn effective_weight(backend: &plan::Backend) -> u32 {
    match backend.way {
        ForwardingPath::None(_) => 0,
        _ => backend.share().into(),
    }
}

fn backend_path(path: &ForwardingPath) -> BackendPath {
    match path {
        ForwardingPath::Here => BackendPath::Here,
        ForwardingPath::Peer | ForwardingPath::Link(_) => BackendPath::Peer,
        ForwardingPath::Tunnel => BackendPath::Tunnel,
        ForwardingPath::Nat(_) | ForwardingPath::Kernel(_) => BackendPath::Nat,
        ForwardingPath::None(_) => BackendPath::None,
    }
}

/// Why the plan gives a backend no new connections.
type Fault = (Code, String);

/// A reason why no backend of the frontend gets new connections: nothing balances on this host, or the Service has no
/// serving Pod of the VIP's IP family.
fn frontend_fault(snapshot: &Snapshot, key: &TransportAddr, frontend: &Frontend) -> Option<Fault> {
    if let Balancer::Nobody(reason) = &snapshot.balancer {
        return Some((Code::BackendUnreachable, reason.clone()));
    }

    // Only the frontend of a Service has Pods.
    let (vip, ..) = key;
    let service_port = &frontend.pods.as_ref()?.balancer;
    let mut endpoints = service_port.serving_endpoints();
    if endpoints.any(|pod| pod.address.is_ipv4() == vip.is_ipv4()) {
        return None;
    }

    // A Service that is left to the service proxy, such as kube-proxy, has a placeholder backend instead of Pods.
    let inputs = snapshot.connections.inputs();
    let service = Port::of(key).and_then(|port| inputs.service(port));
    if service.is_some_and(|service| is_delegated(service)) {
        return None;
    }

    // No Pod serves. The text is in the singular, because it is shown in each Pod's row.
    let reason = "the Pod does not serve; only its open sessions continue";
    Some((Code::BackendNotServing, reason.to_owned()))
}

/// Why the plan gives this backend no new connections. `common_fault` is that of all backends of its frontend.
fn backend_fault(
    snapshot: &Snapshot,
    backend: &plan::Backend,
    common_fault: Option<&Fault>,
) -> Option<Fault> {
    if let ForwardingPath::None(reason) = &backend.way {
        return Some((Code::BackendUnreachable, reason.clone()));
    }
    if let Some(fault) = common_fault {
        return Some(fault.clone());
    }
    if !backend.excluded {
        return None;
    }

    let reason = unhealthy_reason(snapshot, backend)?;
    if is_down_only_elsewhere(backend) {
        return Some((Code::BackendDownElsewhere, reason));
    }
    Some((Code::BackendUnhealthy, reason))
}

/// Why a backend counts as unhealthy: the error of this host's own health check, or else the verdict that the hosts
/// have agreed on.
fn unhealthy_reason(snapshot: &Snapshot, backend: &plan::Backend) -> Option<String> {
    let own_check = backend.health.as_deref();
    let is_down_here = own_check.is_some_and(|health| !health.up);

    // `agreed` is the hosts' shared verdict on whether the backend is up.
    let is_reported_down = backend.agreed == Some(false);

    let is_down_only_by_report = is_reported_down && !is_down_here;
    if !is_down_only_by_report {
        // Use the error of this host's own check, if there is one.
        return check_failure(own_check?);
    }

    if snapshot.summary.quorum.is_some() {
        Some("reported down by a majority of hosts".to_owned())
    } else {
        Some("reported down by the owner".to_owned())
    }
}

/// Returns what the connection monitor knows of `backend`, and why the backend is not ready, if it is not.
///
/// `plan_fault` is the code and text of the plan's reason to exclude the backend. A failed probe is more specific, and
/// replaces it.
fn connection_status(
    snapshot: &Snapshot,
    key: &TransportAddr,
    backend: SocketAddr,
    plan_fault: Option<Fault>,
) -> (ConnectionStatus, Option<String>) {
    let monitor = &snapshot.connections;
    let port = Port::of(key);
    let has_failed_probe = port.is_some_and(|port| {
        matches!(monitor.verdicts().verdict(port, backend), Some(Verdict::Fails(_)))
    });

    // The monitor's lesser problems are shown only for a backend that has no other fault.
    let problem = match port {
        Some(port) if has_failed_probe || plan_fault.is_none() => monitor.problem(port, backend),
        _ => None,
    };
    // After a failed probe, no code is stored separately, because `problem` has its own.
    let (fault_code, unready_reason) = match &problem {
        Some(problem) if has_failed_probe => (None, Some(problem.message.clone())),
        _ => plan_fault.unzip(),
    };

    let (_, _, protocol) = *key;
    let server = dataplane::server(protocol, backend);
    let status = ConnectionStatus {
        handshakes: monitor.handshakes(&server),
        // Other frontends may use this backend too, and then add to its counters.
        shared: snapshot.traffic.is_shared(&server),
        // The problem is stored twice: in the short form of the JSON status, and as the whole condition.
        problem: problem.clone().map(Into::into),
        probed: problem.map(Box::new),
        cause: fault_code,
    };
    (status, unready_reason)
}
