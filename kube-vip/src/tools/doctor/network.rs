//! Probes for duplicate addresses and blocked ports.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::Subject;
use crate::config::{Election, Peer, Protocol};
use crate::sources::duplicates::{self, Segment};
use crate::sources::health::half_open;
use crate::sources::neighbours;
use crate::status::{Code, Condition, HOST, Severity, Topic, diagnosis};
use crate::view::Mac;

/// Allows for one retransmitted SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Targets per check. This bounds the traffic, and the descriptors that a running agent needs.
pub(super) const MAX_TARGETS: usize = 64;

pub(super) async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await?
}

async fn probe_listener(address: SocketAddr) -> io::Result<()> {
    timeout(CONNECT_TIMEOUT, half_open(address, None)).await?
}

/// A finding that tells the user that a check has probed only [`MAX_TARGETS`] of its `total` addresses; `None` if it
/// has probed all.
pub(super) fn truncation_notice(topic: Topic, total: usize) -> Option<Condition> {
    (total > MAX_TARGETS).then(|| {
        Code::NotChecked
            .condition(HOST, format!("probed {MAX_TARGETS} of {total} addresses"), "none needed")
            .under(topic)
    })
}

/// Probes by ARP or NDP for other devices that use one of the VIPs, and returns a finding for each. At most
/// [`MAX_TARGETS`] VIPs are probed.
pub(super) async fn duplicates(subject: &Subject) -> anyhow::Result<Vec<Condition>> {
    let vips = vips_to_probe(subject);
    let mut found = Vec::from_iter(truncation_notice(Topic::DuplicateAddress, vips.len()));

    let targets = vips.into_iter().take(MAX_TARGETS).collect();
    let allowed_peers = peers_that_may_answer(subject);
    for (vip, mac) in duplicates::find_in_use(targets, allowed_peers).await? {
        let is_own_mac = subject.links.values().any(|link| link.mac == mac);
        if !is_own_mac {
            found.push(conflict(subject, vip, mac));
        }
    }
    Ok(found)
}

/// The VIPs to probe for duplicates, each with its network segment. A running agent probes those that it owns. Without
/// an agent, the owners are unknown, so all are probed.
fn vips_to_probe(subject: &Subject) -> Vec<(IpAddr, Segment)> {
    let mut vips = Vec::new();
    for vip in subject.config.vips.addresses() {
        let may_be_owner =
            subject.running.as_ref().is_none_or(|running| running.owned.contains(vip));
        if may_be_owner && let Some(segment) = segment(subject, *vip) {
            vips.push((*vip, segment));
        }
    }
    vips
}

/// The addresses of the peers that may answer ARP or NDP for this host's VIPs without that being a conflict.
///
/// That is all peers if no agent runs here, since one of them may be the owner, or if VIPs are routed, since several
/// hosts then have them. Otherwise a peer that answers would be a second owner.
fn peers_that_may_answer(subject: &Subject) -> BTreeSet<IpAddr> {
    let Subject { config, running, .. } = subject;
    if running.is_some() && config.routing.is_none() {
        return BTreeSet::new();
    }
    config.remote_peers.iter().flat_map(|peer| peer.addresses.clone()).collect()
}

/// The finding that another device, with the address `mac`, answers for `vip`.
fn conflict(subject: &Subject, vip: IpAddr, mac: Mac) -> Condition {
    let Subject { config, running, kubernetes, .. } = subject;
    let uses_vrrp = config.election.vrrp().is_some();
    let fix = if uses_vrrp && running.is_some() {
        diagnosis::TWO_MASTERS.to_owned()
    } else {
        format!(
            "unless {mac} is the VIP's current owner, run there: ip address del {vip} dev INTERFACE"
        )
    };
    let condition = Code::VirtualIPConflict.condition(vip, format!("{mac} answers for {vip}"), fix);

    // Before its agent starts, a host in Kubernetes or under VRRP may not know its peers. The device that answers may
    // then be the rightful owner, so the finding is only a warning.
    let knows_peers = running.is_some() || (kubernetes.is_none() && !uses_vrrp);
    condition.error_if(knows_peers)
}

/// The network segment on which this host can ask for a VIP.
pub(super) fn segment(subject: &Subject, vip: IpAddr) -> Option<Segment> {
    let interface = subject.config.interface_of(&vip)?;
    let link = subject.links.get(interface)?;

    // Without a carrier, silence says nothing about the other hosts.
    if !link.carrier {
        return None;
    }
    Segment::of(vip, link)
}

/// In a quorum election, connects to the agent's port on up to [`MAX_TARGETS`] peers, and returns a finding for each
/// that cannot be reached.
pub(super) async fn peer_ports(subject: &Subject) -> Vec<Condition> {
    if !matches!(subject.config.election, Election::Quorum(_)) {
        return Vec::new();
    }

    let peers = &subject.config.remote_peers;
    let probes: Vec<_> =
        peers.iter().take(MAX_TARGETS).map(|peer| peer_port(subject, peer)).collect();
    let mut found = Vec::from_iter(join_all(probes).await.into_iter().flatten());

    // Before installation, these findings are errors. A running agent reports an error itself if it lacks a majority.
    if subject.running.is_none() {
        for condition in &mut found {
            condition.severity = Severity::Error;
        }
    }

    found.extend(truncation_notice(Topic::PeerPort, peers.len()));
    found
}

/// Connects to a peer's port. If that cannot be reached, returns a finding with the most specific cause.
async fn peer_port(subject: &Subject, peer: &Peer) -> Option<Condition> {
    let Peer { id, port, .. } = peer;
    let address = *peer.socket_addresses().first()?;
    let error = connect(address).await.err()?;
    // A refusal proves that the port is reachable, even if the peer's agent is not running yet.
    if error.kind() == ErrorKind::ConnectionRefused {
        return None;
    }

    let failure = format!("failed to connect to {id} at {address}");
    if let Some(interface) = unplugged_interface(subject) {
        let message = format!("{failure}: {interface} has no carrier");
        let remedy = format!("reconnect {interface}");
        return Some(Code::PeerUnreachable.condition(id, message, remedy));
    }
    if error.kind() == ErrorKind::NetworkUnreachable {
        let remedy = format!("add a route to {}", address.ip());
        return Some(Code::PeerUnreachable.condition(id, format!("{failure}: {error}"), remedy));
    }
    if is_unresolved_neighbour(address.ip()).await {
        let message = format!("{failure}: no ARP/NDP reply");
        let remedy = format!("start {id}, or check the cables and switch ports of both hosts");
        return Some(Code::PeerUnreachable.condition(id, message, remedy));
    }

    Some(Code::PeerPortBlocked.condition(
        id,
        format!("{failure}: {error}"),
        format!("start {id}, or open the port there: nft insert rule inet filter input meta l4proto '{{ tcp, udp }}' th dport {port} accept"),
    ))
}

/// The interface with this host's peer address, if it has no carrier.
fn unplugged_interface(subject: &Subject) -> Option<&str> {
    let address = subject.config.local_peer.addresses.first()?;
    for (name, link) in &subject.links {
        if !link.carrier && link.addresses.iter().any(|net| net.addr() == *address) {
            return Some(name);
        }
    }
    None
}

/// Whether the neighbour table shows that a host on the link does not answer ARP or NDP. The error of a connection
/// cannot tell that, because a firewall can cause the same one.
async fn is_unresolved_neighbour(address: IpAddr) -> bool {
    let mut entries = neighbours::list().await.unwrap_or_default();
    entries.retain(|entry| entry.address == address);
    !entries.is_empty() && entries.iter().all(|entry| !entry.is_resolved)
}

/// The result of connecting to a backend.
struct BackendProbe<'a> {
    balancer: &'a str,
    address: SocketAddr,
    error: Option<String>,
}

/// Connects to up to [`MAX_TARGETS`] TCP backends that no agent is checking, and returns a finding for each that fails.
pub(super) async fn backends(subject: &Subject) -> Vec<Condition> {
    let targets = unchecked_backends(subject);
    let mut found = Vec::from_iter(truncation_notice(Topic::Backend, targets.len()));

    let attempts: Vec<_> =
        targets.iter().take(MAX_TARGETS).map(|(_, address)| probe_listener(*address)).collect();
    let outcomes = join_all(attempts).await;

    let mut probes = Vec::new();
    for ((balancer, address), outcome) in targets.into_iter().zip(outcomes) {
        let error = outcome.err().map(|error| format!("failed to connect: {error}"));
        probes.push(BackendProbe { balancer, address, error });
    }

    for probes_of_balancer in probes.chunk_by(|one, next| one.balancer == next.balancer) {
        found.extend(failed_backends(probes_of_balancer));
    }
    found
}

/// A finding for each failure among the `probes` of one load balancer's backends.
fn failed_backends(probes: &[BackendProbe<'_>]) -> Vec<Condition> {
    let Some(first) = probes.first() else { return Vec::new() };

    let mut failures = Vec::new();
    for probe in probes {
        if let Some(error) = &probe.error {
            failures.push((probe.address, Code::BackendUnhealthy, error.as_str()));
        }
    }
    diagnosis::backends(first.balancer, &failures, probes.len())
}

/// The TCP backends that no agent is checking, each with the name of its load balancer. That is all of them if the
/// agent is not running, and otherwise those of proxies without a health check.
fn unchecked_backends(subject: &Subject) -> Vec<(&str, SocketAddr)> {
    let mut targets = Vec::new();
    for balancer in &subject.config.load_balancers {
        if balancer.protocol == Protocol::Tcp && subject.running.is_none() {
            for backend in balancer.backends.iter() {
                targets.push((&*balancer.name, SocketAddr::new(backend.address, backend.port)));
            }
        }
    }

    for proxy in &subject.config.http_balancers {
        if subject.running.is_none() || proxy.health_check.is_none() {
            targets.extend(proxy.backends.iter().map(|backend| (&*proxy.name, backend.address)));
        }
    }
    targets
}
