//! Probes for duplicate addresses and blocked ports.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::Subject;
use crate::config::{Election, Peer, Protocol};
use crate::sources::duplicates::{self, Segment};
use crate::sources::health::half_open;
use crate::status::{Code, Condition, HOST, Topic, diagnosis};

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

/// Says so if a check covers only some of its targets.
pub(super) fn truncation(topic: Topic, total: usize) -> Option<Condition> {
    (total > MAX_TARGETS).then(|| {
        Code::NotChecked
            .condition(HOST, format!("probed {MAX_TARGETS} of {total} addresses"), "none needed")
            .under(topic)
    })
}

/// Asks the link for VIPs that only this host or a peer may use.
pub(super) async fn duplicates(subject: &Subject) -> anyhow::Result<Vec<Condition>> {
    let Subject { config, links, running, kubernetes } = subject;
    let vips = config
        .vips
        .addresses()
        .filter(|vip| running.as_ref().is_none_or(|it| it.owned.contains(vip)));
    let targets: Vec<_> = vips
        .filter_map(|vip| Some((*vip, Segment::of(*vip, links.get(config.interface_of(vip)?)?)?)))
        .collect();
    let mut found = Vec::from_iter(truncation(Topic::DuplicateAddress, targets.len()));
    // A peer that answers for a VIP of this host is a second owner, unless VIPs are routed.
    let may_answer = running.is_none() || config.routing.is_some();
    let peers = config
        .remote_peers
        .iter()
        .filter(|_| may_answer)
        .flat_map(|it| it.addresses.clone())
        .collect();
    // A host that is about to join may not know the current owner.
    let knows_peers = running.is_some() || kubernetes.is_none() && config.election.vrrp().is_none();
    for (vip, mac) in
        duplicates::find_in_use(targets.into_iter().take(MAX_TARGETS).collect(), peers).await?
    {
        if links.values().all(|link| link.mac != mac) {
            let fix = format!(
                "unless {mac} is the VIP's current owner, run there: ip address del {vip} dev INTERFACE"
            );
            let fix = if config.election.vrrp().is_some() && running.is_some() {
                diagnosis::TWO_MASTERS.to_owned()
            } else {
                fix
            };
            found.push(
                Code::VirtualIPConflict
                    .condition(vip, format!("{mac} answers for {vip}"), fix)
                    .error_if(knows_peers),
            );
        }
    }
    Ok(found)
}

/// A refused connection proves that the port is reachable, even if the peer's agent is not running yet.
pub(super) async fn peer_ports(subject: &Subject) -> Vec<Condition> {
    if !matches!(subject.config.election, Election::Quorum(_)) {
        return Vec::new();
    }
    let peers = &subject.config.remote_peers;
    let found = join_all(peers.iter().take(MAX_TARGETS).map(peer_port)).await;
    found.into_iter().flatten().chain(truncation(Topic::PeerPort, peers.len())).collect()
}

async fn peer_port(peer: &Peer) -> Option<Condition> {
    let (id, port, address) = (&peer.id, peer.port, *peer.socket_addresses().first()?);
    let error =
        connect(address).await.err().filter(|it| it.kind() != ErrorKind::ConnectionRefused)?;
    Some(Code::PeerPortBlocked.condition(
        id,
        format!("failed to connect to {id} at {address}: {error}"),
        format!("start {id}, or open the port there: nft insert rule inet filter input meta l4proto '{{ tcp, udp }}' th dport {port} accept"),
    ))
}

/// Connects to the TCP backends that no agent is checking.
pub(super) async fn backends(subject: &Subject) -> Vec<Condition> {
    let mut targets = Vec::new();
    for balancer in &subject.config.load_balancers {
        if balancer.protocol == Protocol::Tcp && subject.running.is_none() {
            targets.extend(
                balancer
                    .backends
                    .iter()
                    .map(|it| (&*balancer.name, SocketAddr::new(it.address, it.port))),
            );
        }
    }
    for proxy in &subject.config.http_balancers {
        if subject.running.is_none() || proxy.health_check.is_none() {
            targets.extend(proxy.backends.iter().map(|it| (&*proxy.name, it.address)));
        }
    }
    let mut found = Vec::from_iter(truncation(Topic::Backend, targets.len()));
    let attempts: Vec<_> =
        targets.iter().take(MAX_TARGETS).map(|(_, address)| probe_listener(*address)).collect();
    let errors = join_all(attempts)
        .await
        .into_iter()
        .map(|it| it.err().map(|error| format!("failed to connect: {error}")));
    let results: Vec<_> = targets.into_iter().zip(errors).collect();
    for group in results.chunk_by(|a, b| a.0.0 == b.0.0) {
        let states: Vec<_> = group
            .iter()
            .filter_map(|((_, address), error)| {
                Some((*address, Code::BackendUnhealthy, error.as_deref()?))
            })
            .collect();
        found.extend(diagnosis::backends(group[0].0.0, &states, group.len()));
    }
    found
}
