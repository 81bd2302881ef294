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
const POD_REMOVAL_DELAY: Duration = Duration::from_millis(1200);

/// A backend fails only if all attempts do, because packets get lost.
const ATTEMPTS: u32 = 3;
const SPACING: Duration = Duration::from_millis(300);
const TCP_TIMEOUT: Duration = Duration::from_secs(1);

const SHORT_REPLY_TIMEOUT: Duration = Duration::from_millis(150);

/// Linux sends one ICMP error per second, and gives up on a neighbour after three.
const LONG_UDP_TIMEOUT: Duration = Duration::from_millis(3600);
const UDP_SPACING: Duration = Duration::from_millis(1200);

/// As a probe's source address, this lets the kernel pick one of the host's own.
const HOST_SOURCE: Option<IpAddr> = None;

/// Checks that a backend listens, by a TCP handshake or by empty datagrams.
///
/// With `is_expected_to_fail`, a UDP probe waits longer for an ICMP error.
pub(super) async fn probe(
    inputs: &Inputs,
    port: Port,
    backend: Backend,
    is_expected_to_fail: bool,
) -> Result<(), Fault> {
    // If IP forwarding is off, fail at once for a local Pod whose packets the kernel must forward.
    if let Some(fault) = forwarding::sysctl_fault(inputs, port.address().ip())
        && forwarding::is_forwarded(&backend)
    {
        return Err(fault);
    }

    // A quick result helps only if the clients can be sent elsewhere.
    let is_first_refusal_final = can_use_other_backend(inputs, port);
    let result = match port {
        // This backend sees its clients come from the VIP, so the probe comes from there too.
        Port::Tcp(vip)
            if backend.route == Route::RemoteViaNat && inputs.translates_from_vip(port) =>
        {
            return probe_from_vip(backend.address, vip.ip(), is_first_refusal_final).await;
        }
        Port::Tcp(_) => probe_tcp(backend.address, HOST_SOURCE, is_first_refusal_final).await,
        Port::Udp(_) => probe_udp(backend.address, is_expected_to_fail).await,
    };

    result.or_else(|error| fail_if_backend_is_to_blame(&error, backend.address.ip()))
}

/// Whether a failing backend of `port` may be excluded, and another one could take over its clients.
fn can_use_other_backend(inputs: &Inputs, port: Port) -> bool {
    inputs.may_exclude(port)
        && inputs.backends(port).len() + inputs.fallback_backends(port).len() > 1
}

/// Probes a TCP backend with `vip` as the source address. Fails with `IgnoresVip` if the backend ignores that address,
/// but answers the host's own address.
///
/// If `is_urgent`, the first refusal is final.
async fn probe_from_vip(backend: SocketAddr, vip: IpAddr, is_urgent: bool) -> Result<(), Fault> {
    let mut result = probe_tcp(backend, Some(vip), is_urgent).await;

    let answers_only_host = is_silent(&result) && accepts_connection(backend).await;
    if answers_only_host {
        // Try again before blaming the backend, because this host may have dropped the reply. For a second after taking
        // over the VIP, it drops packets that match no NAT flow, since the flows may still be replicating.
        result = probe_tcp(backend, Some(vip), is_urgent).await;
        if is_silent(&result) {
            return Err(Fault::IgnoresVip);
        }
    }

    result.or_else(|error| fail_if_backend_is_to_blame(&error, backend.ip()))
}

/// Turns a probe's error into the fault of the backend at `address`; `Ok` if the backend is not to blame.
fn fail_if_backend_is_to_blame(error: &io::Error, address: IpAddr) -> Result<(), Fault> {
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
    matches!(timeout(SHORT_REPLY_TIMEOUT, half_open(address, HOST_SOURCE)).await, Ok(Ok(())))
}

/// Probes a backend on another host from this one, for use when that host's agent cannot be asked. Returns the problem,
/// if any.
///
/// A Pod that does not answer is not reported as an error, because a NetworkPolicy may block other hosts on purpose.
pub(crate) async fn probe_remotely(
    inputs: &Inputs,
    port: Port,
    backend: Backend,
) -> Option<Condition> {
    // No failure is expected, so a UDP probe waits only briefly for an ICMP error.
    let is_suspect = false;
    let fault = probe(inputs, port, backend, is_suspect).await.err()?;
    let finding = fault.describe(inputs.name(port), port, &backend, inputs.host());
    let may_be_network_policy = fault == Fault::Silent && backend.is_pod;
    Some(finding.error_if(!may_be_network_policy))
}

/// Extends the `verdict` of a packet trace with checks of the service proxy, if the port's clients pass through that.
/// Returns the verdict together with the Pods that do not answer.
///
/// A trace follows packets only within this host. So this picks one Pod per remote node, checks that there is a route
/// to each, and probes a few of them.
pub(super) async fn probe_behind_proxy(
    inputs: &Inputs,
    port: Port,
    backend: Backend,
    verdict: Verdict,
) -> Evidence {
    if verdict == Verdict::Fails(Fault::NoProxy) && accepts_connection(port.address()).await {
        // The trace has found no proxy rule, yet the port accepts connections. So the proxy works outside netfilter,
        // and all that is known is that the port listens.
        return Verdict::Listens.into();
    }

    let clients_use_proxy =
        backend.route == Route::Proxy || matches!(verdict, Verdict::NeedsProxy(_));
    // With `externalTrafficPolicy: Local`, the proxy needs no other node. A UDP Pod need not answer a probe.
    if !clients_use_proxy || port.is_udp() || inputs.has_local_policy(port) {
        return verdict.into();
    }

    let pods = one_pod_per_remote_node(inputs, port);
    let pod_without_route = pods.iter().find(|pod| !forwarding::has_route(pod.ip()));
    if let Some(pod) = pod_without_route
        && verdict.failure().is_none()
    {
        return Verdict::Fails(Fault::NoRouteTo(pod.ip())).into();
    }

    let unreachable = find_silent_pods(pods).await;
    Evidence { unreachable, ..verdict.into() }
}

/// Probes the first few of `pods` concurrently over TCP, and returns those that do not answer this host.
async fn find_silent_pods(pods: Vec<SocketAddr>) -> Vec<SocketAddr> {
    const SAMPLES: usize = 4;

    let is_urgent = false;
    let probes: Vec<_> =
        pods.iter().take(SAMPLES).map(|pod| probe_tcp(*pod, HOST_SOURCE, is_urgent)).collect();
    let results = join_all(probes).await;

    let mut silent_pods = Vec::new();
    for (pod, result) in pods.into_iter().zip(results) {
        if is_silent(&result) {
            silent_pods.push(pod);
        }
    }
    silent_pods
}

/// Picks one of the port's Pods from each other node.
fn one_pod_per_remote_node(inputs: &Inputs, port: Port) -> Vec<SocketAddr> {
    let mut first_pod_by_node = BTreeMap::new();
    for backend in inputs.backends(port).into_values() {
        let is_remote_pod = backend.is_pod && backend.route == Route::Peer;
        if is_remote_pod {
            first_pod_by_node.entry(backend.node).or_insert(backend.address);
        }
    }
    first_pod_by_node.into_values().collect()
}

/// Makes staggered connection attempts, and succeeds if any does.
///
/// If `is_urgent`, the first refusal is final. Otherwise a later attempt must confirm it.
async fn probe_tcp(address: SocketAddr, source: Option<IpAddr>, is_urgent: bool) -> io::Result<()> {
    let start = Instant::now();
    let mut attempts: FuturesUnordered<_> =
        (0..ATTEMPTS).map(|number| tcp_attempt(address, source, SPACING * number)).collect();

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
        // Confirm the refusal later, since a stopping Pod may refuse for a moment before it is removed.
        sleep_until(start + POD_REMOVAL_DELAY).await;
        return tcp_attempt(address, source, Duration::ZERO).await;
    }
    Err(error)
}

/// Makes one TCP connection attempt after `delay`. Its timeout is shortened by the delay, so that staggered attempts
/// all end at about the same moment.
async fn tcp_attempt(
    address: SocketAddr,
    source: Option<IpAddr>,
    delay: Duration,
) -> io::Result<()> {
    sleep(delay).await;

    // Each attempt has its own timer. With one deadline for all, a pause of this process could fail an attempt before
    // it has sent anything.
    let time_left = TCP_TIMEOUT.saturating_sub(delay);
    let result = timeout(time_left, half_open(address, source)).await;
    result.unwrap_or_else(|_| Err(io::Error::from_raw_os_error(libc::ETIMEDOUT)))
}

/// Probes a UDP port with empty datagrams. Only an ICMP error is a failure, because a working server need not reply.
///
/// If a failure is expected (`is_suspect`), the probe starts after a delay, so that a stopping Pod can be removed
/// first. It also waits longer, because Linux limits the rate of ICMP errors.
async fn probe_udp(address: SocketAddr, is_suspect: bool) -> io::Result<()> {
    if is_suspect {
        sleep(POD_REMOVAL_DELAY).await;
    }

    let socket = UdpSocket::bind(forwarding::unspecified(address.ip())).await?;
    set_probe_options(&socket, address)?;
    socket.connect(address).await?;

    // Send datagrams until a reply or an ICMP error arrives, or the time is up.
    let max_wait = if is_suspect { LONG_UDP_TIMEOUT } else { SHORT_REPLY_TIMEOUT };
    let end = Instant::now() + max_wait;
    while Instant::now() < end {
        socket.send(&[]).await?;
        let ready = socket.ready(Interest::READABLE | Interest::ERROR);
        let next_send = end.min(Instant::now() + UDP_SPACING);
        if timeout_at(next_send, ready).await.is_ok() {
            break;
        }
    }

    match socket.take_error()? {
        Some(icmp_error) => Err(icmp_error),
        None => Ok(()),
    }
}

/// Prepares a UDP socket for probing `destination`: makes it report all ICMP errors, and sets the priority and TTL that
/// mark its packets as the agent's own, which exempts them from load balancing.
fn set_probe_options(socket: &UdpSocket, destination: SocketAddr) -> io::Result<()> {
    let options = SockRef::from(socket);
    let _ = options.set_priority(PROBE_PRIORITY);

    if destination.is_ipv4() {
        options.set_ttl_v4(PROBE_TTL.into())?;
        setsockopt(socket, sockopt::Ipv4RecvErr, &true)?;
    } else {
        options.set_unicast_hops_v6(PROBE_TTL.into())?;
        setsockopt(socket, sockopt::Ipv6RecvErr, &true)?;
    }
    Ok(())
}
