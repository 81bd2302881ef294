//! Probes a backend from this host's own address, which Kubernetes exempts from NetworkPolicies.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use kube_vip_common::mark::{PROBE_PRIORITY, PROBE_TTL};
use nix::sys::socket::{setsockopt, sockopt};
use socket2::SockRef;
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::report::Evidence;
use super::{Backend, Fault, Inputs, Port, Route, Verdict, forwarding};
use crate::sources::health::half_open;
use crate::status::Condition;

/// Where no exclusion can follow, a refusal must last this long. A Pod may stop at once, and the EndpointSlice
/// controller take a second to notice.
const REFUSAL_TIME: Duration = Duration::from_millis(1200);

/// A backend fails only if all attempts do, because packets get lost.
const ATTEMPTS: u32 = 3;
const SPACING: Duration = Duration::from_millis(300);
const TCP_TIMEOUT: Duration = Duration::from_secs(1);

const REPLY_TIMEOUT: Duration = Duration::from_millis(150);

/// Linux sends one ICMP error per second, and gives up on a neighbour after three.
const UDP_TIMEOUT: Duration = Duration::from_millis(3600);
const UDP_SPACING: Duration = Duration::from_millis(1200);

/// Checks that a backend listens, by a TCP handshake or by empty datagrams.
///
/// `is_suspect`: a UDP backend's silence is not believed at once.
pub(super) async fn probe(
    inputs: &Inputs,
    port: Port,
    backend: Backend,
    is_suspect: bool,
) -> Result<(), Fault> {
    if let Some(fault) = forwarding::disabled(inputs, port.address().ip())
        && forwarding::is_forwarded(&backend)
    {
        return Err(fault);
    }

    // A quick result helps only if another backend can take over the clients.
    let is_urgent =
        inputs.may_exclude(port) && inputs.backends(port).len() + inputs.reserves(port).len() > 1;
    let result = match port {
        Port::Tcp(vip) if backend.route == Route::Nat && inputs.translates_from_vip(port) => {
            let mut result = tcp(backend.address, Some(vip.ip()), is_urgent).await;
            if is_silent(&result) && accepts_connection(backend.address).await {
                // In its first second, an owner drops replies to the VIP, whose NAT flows may be in replication.
                result = tcp(backend.address, Some(vip.ip()), is_urgent).await;
                if is_silent(&result) {
                    return Err(Fault::IgnoresVip);
                }
            }
            result
        }
        Port::Tcp(_) => tcp(backend.address, None, is_urgent).await,
        Port::Udp(_) => udp(backend.address, is_suspect).await,
    };

    result.or_else(|error| blame_backend(&error, backend.address.ip()))
}

/// Turns a probe's error into the fault of the backend at `address`; `Ok` if the backend is not to blame.
fn blame_backend(error: &io::Error, address: IpAddr) -> Result<(), Fault> {
    match error.raw_os_error() {
        Some(libc::ECONNREFUSED) => Err(Fault::Refused),
        // The errors of a missing, unreachable, blackhole and prohibit route.
        Some(libc::ENETUNREACH | libc::EHOSTUNREACH | libc::EINVAL | libc::EACCES)
            if !forwarding::has_route(address) =>
        {
            Err(Fault::NoRoute)
        }
        _ if is_unreachable_error(error) => Err(Fault::Silent),
        // A shortage on this host says nothing about the backend.
        _ => Ok(()),
    }
}

fn is_silent(result: &io::Result<()>) -> bool {
    result.as_ref().is_err_and(is_unreachable_error)
}

fn is_unreachable_error(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error(),
        Some(libc::ENETUNREACH | libc::EHOSTUNREACH | libc::EACCES | libc::ETIMEDOUT)
    )
}

async fn accepts_connection(address: SocketAddr) -> bool {
    matches!(timeout(REPLY_TIMEOUT, half_open(address, None)).await, Ok(Ok(())))
}

/// Probes a backend whose own host's agent cannot be asked. Silence may then be due to a NetworkPolicy.
pub(crate) async fn probe_remotely(
    inputs: &Inputs,
    port: Port,
    backend: Backend,
) -> Option<Condition> {
    let fault = probe(inputs, port, backend, false).await.err()?;
    let finding = fault.describe(inputs.name(port), port, &backend, inputs.host());
    let is_certain = fault != Fault::Silent || !backend.is_pod;
    Some(finding.error_if(is_certain))
}

/// Where a port takes the service proxy's path, probes what the trace cannot see: the way to other nodes' Pods.
pub(super) async fn behind_proxy(
    inputs: &Inputs,
    port: Port,
    backend: Backend,
    verdict: Verdict,
) -> Evidence {
    const SAMPLES: usize = 4;

    if verdict == Verdict::Fails(Fault::NoProxy) && accepts_connection(port.address()).await {
        // The proxy works outside netfilter.
        return Verdict::Listens.into();
    }

    let uses_proxy = backend.route == Route::Proxy || matches!(verdict, Verdict::NeedsProxy(_));
    if !uses_proxy || port.is_udp() || inputs.has_local_policy(port) {
        return verdict.into();
    }

    let mut first_pod_by_node = BTreeMap::new();
    for other in inputs.backends(port).into_values() {
        if other.is_pod && other.route == Route::Peer {
            first_pod_by_node.entry(other.node).or_insert(other.address);
        }
    }
    let pods: Vec<SocketAddr> = first_pod_by_node.into_values().collect();

    let unrouted = pods.iter().find(|pod| !forwarding::has_route(pod.ip()));
    if let Some(pod) = unrouted
        && verdict.failure().is_none()
    {
        return Verdict::Fails(Fault::NoRouteTo(pod.ip())).into();
    }

    let probes: Vec<_> = pods.iter().take(SAMPLES).map(|pod| tcp(*pod, None, false)).collect();
    let results = join_all(probes).await;

    let mut unreachable = Vec::new();
    for (pod, result) in pods.into_iter().zip(results) {
        if is_silent(&result) {
            unreachable.push(pod);
        }
    }
    Evidence { unreachable, ..verdict.into() }
}

/// Makes staggered connection attempts, and succeeds if any does.
///
/// If `is_urgent`, the first refusal is final. Otherwise a later attempt must confirm it.
async fn tcp(address: SocketAddr, source: Option<IpAddr>, is_urgent: bool) -> io::Result<()> {
    let start = Instant::now();
    let mut attempts: FuturesUnordered<_> =
        (0..ATTEMPTS).map(|number| tcp_attempt(address, source, number)).collect();

    let mut first_error = None;
    while let Some(result) = attempts.next().await {
        let Err(error) = result else { return Ok(()) };
        if is_urgent && error.kind() == io::ErrorKind::ConnectionRefused {
            return Err(error);
        }
        first_error.get_or_insert(error);
    }

    let Some(error) = first_error else { return Ok(()) };
    if error.kind() == io::ErrorKind::ConnectionRefused {
        sleep_until(start + REFUSAL_TIME).await;
        return tcp_attempt(address, source, 0).await;
    }
    Err(error)
}

async fn tcp_attempt(address: SocketAddr, source: Option<IpAddr>, number: u32) -> io::Result<()> {
    let delay = SPACING * number;
    sleep(delay).await;

    // Each attempt has its own timeout, so that a pause of this process fails none that has not begun.
    let result = timeout(TCP_TIMEOUT.saturating_sub(delay), half_open(address, source)).await;
    result.unwrap_or_else(|_| Err(io::Error::from_raw_os_error(libc::ETIMEDOUT)))
}

/// Sends empty datagrams. Only an ICMP error is a failure.
async fn udp(address: SocketAddr, is_suspect: bool) -> io::Result<()> {
    if is_suspect {
        sleep(REFUSAL_TIME).await;
    }

    let socket = UdpSocket::bind(forwarding::unspecified(address.ip())).await?;
    let options = SockRef::from(&socket);
    // As for health checks, the balancers leave these packets alone.
    let _ = options.set_priority(PROBE_PRIORITY);
    if address.is_ipv4() {
        options.set_ttl_v4(PROBE_TTL.into())?;
        setsockopt(&socket, sockopt::Ipv4RecvErr, &true)?;
    } else {
        options.set_unicast_hops_v6(PROBE_TTL.into())?;
        setsockopt(&socket, sockopt::Ipv6RecvErr, &true)?;
    }

    socket.connect(address).await?;
    let end = Instant::now() + if is_suspect { UDP_TIMEOUT } else { REPLY_TIMEOUT };
    while Instant::now() < end {
        socket.send(&[]).await?;
        let ready = socket.ready(Interest::READABLE | Interest::ERROR);
        if timeout_at(end.min(Instant::now() + UDP_SPACING), ready).await.is_ok() {
            break;
        }
    }

    socket.take_error()?.map_or(Ok(()), Err)
}
