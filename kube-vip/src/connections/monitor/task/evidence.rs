//! Collects each backend's evidence from a packet trace and the checks that complete it.

use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::join_all;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::debug;

use crate::connections::monitor::Shared;
use crate::connections::path::Tracer;
use crate::connections::report::{Evidence, Target, Traffic};
use crate::connections::{Backend, Fault, Inputs, Port, Route, Verdict, listener, udp_requests};
use crate::drivers::dataplane::HandshakeCounters;
use crate::sources::links::Links;
use crate::sources::neighbours;

/// Traces the clients' path through netfilter to each backend, and returns each backend's evidence: the verdict of its
/// trace, corrected by further checks.
///
/// Those look for a dead gateway, a UDP Pod that ignores its clients, and Pods that the service proxy cannot reach.
pub(super) async fn trace(
    shared: Arc<Shared>,
    inputs: Arc<Inputs>,
    links: Links,
    counters: Option<Arc<HandshakeCounters>>,
    backends: Vec<(Port, Backend)>,
) -> Vec<(Target, Evidence)> {
    let verdicts =
        trace_on_blocking_thread(Arc::clone(&inputs), links, counters.clone(), backends.clone())
            .await;

    let mut targets = Vec::new();
    let mut checks = Vec::new();
    for ((port, backend), verdict) in backends.into_iter().zip(verdicts) {
        targets.push((port, backend.address));
        checks.push(complete_evidence(&shared, &inputs, counters.as_ref(), port, backend, verdict));
    }

    let evidence = join_all(checks).await;
    targets.into_iter().zip(evidence).collect()
}

/// Traces test packets through netfilter to each backend, and returns the verdicts in the same order.
///
/// If the trace fails, each verdict is `Listens`, which says nothing about the clients' path.
async fn trace_on_blocking_thread(
    inputs: Arc<Inputs>,
    links: Links,
    counters: Option<Arc<HandshakeCounters>>,
    backends: Vec<(Port, Backend)>,
) -> Vec<Verdict> {
    let backend_count = backends.len();
    let task = spawn_blocking(move || {
        let tracer = Tracer { inputs: &inputs, links: &links, counters: counters.as_deref() };
        tracer.judge(&backends)
    });

    let result = task.await.unwrap_or_else(|join_error| Err(join_error.into()));
    result.unwrap_or_else(|error| {
        debug!("failed to trace connections: {error:#}");
        vec![Verdict::Listens; backend_count]
    })
}

/// Completes the `verdict` of a packet trace with three checks that a trace cannot make:
///
/// * whether the gateway to the clients is dead,
/// * whether a UDP Pod answers this host but ignores its clients,
/// * whether the service proxy can reach the Pods on other nodes.
async fn complete_evidence(
    shared: &Shared,
    inputs: &Inputs,
    counters: Option<&Arc<HandshakeCounters>>,
    port: Port,
    backend: Backend,
    verdict: Verdict,
) -> Evidence {
    let traffic = shared.counts.lock().traffic(&port.backend_address(backend.address));
    let fails_real_clients =
        matches!(traffic, Some(Traffic::Unanswered { has_real_clients: true, .. }));
    // The test packets have reached the backend, yet real clients get no answer. A dead gateway has the same effect as
    // a missing route, and `NoDefaultRoute` stands for both.
    if verdict.has_trace_reached_backend()
        && fails_real_clients
        && let Some(counters) = counters
        && has_dead_gateway_to_clients(Arc::clone(counters), port, backend).await
    {
        return Verdict::Fails(Fault::NoDefaultRoute).into();
    }

    // Unless the trace has already found a definite failure, check whether a local Pod ignores its UDP clients.
    let is_local_pod = backend.is_pod && backend.route == Route::Local;
    if is_local_pod
        && verdict.failure().is_none()
        && ignores_udp_clients(shared, port, backend.address).await
    {
        return Evidence::ignored_clients(verdict);
    }

    // Check whether the service proxy can reach the Pods on other nodes.
    listener::probe_behind_proxy(inputs, port, backend, verdict).await
}

/// Whether a UDP backend answers a request from this host, although it has replied to none of its recent clients.
async fn ignores_udp_clients(shared: &Shared, port: Port, backend: SocketAddr) -> bool {
    let key = port.backend_address(backend);
    let is_silent_to_clients = shared.counts.lock().is_silent(&key);
    if !is_silent_to_clients || !udp_requests::answers(port, backend).await {
        return false;
    }

    // Wait before blaming the backend, since its replies to clients may only be slow.
    sleep(udp_requests::TIMEOUT).await;
    shared.counts.lock().is_silent(&key)
}

/// Whether the gateway to some client with an unfinished handshake does not answer ARP or neighbour discovery.
///
/// A packet trace cannot show this, because it ends before the kernel resolves the next hop.
async fn has_dead_gateway_to_clients(
    counters: Arc<HandshakeCounters>,
    port: Port,
    backend: Backend,
) -> bool {
    // Half-open flows are recorded under the backend's address, or under the frontend's if netfilter translates them.
    let servers = [backend.address, port.address()];
    let clients = spawn_blocking(move || counters.waiting_clients(servers)).await;

    let checks = clients.unwrap_or_default().into_iter().map(neighbours::has_dead_gateway);
    join_all(checks).await.iter().any(|result| matches!(result, Ok(true)))
}
